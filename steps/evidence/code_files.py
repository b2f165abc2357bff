"""Lists the files of code below a folder, without reading all of the data folders that may lie beside them.

docs/spec/evidence.md, section 1.1, says which files count, and which folders are taken for data.
"""

from __future__ import annotations

import functools
import hashlib
import os
import re
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final, TypeVar

PYTHON_SUFFIX: Final = ".py"
CODE_SUFFIXES: Final = (
    ".py", ".sql", ".SQL", ".j2", ".jinja", ".jinja2", ".yaml", ".yml",
    ".sh", ".bash", ".R", ".r", ".Rmd", ".ipynb", ".jl", ".js", ".sas", ".scala",
)  # fmt: skip
"""The endings of the files that the source of an asset can have."""
FOLDERS_WITHOUT_CODE_MAX: Final = 100
"""Folders in a row without code, after which the other folders beside them are taken for data."""
UUID_ENTRIES_MAX: Final = 500
"""Entries with a UUID in one folder, after which the folder is taken for an orchestrator's store of runs."""
_CACHEABLE_AGE_NS: Final = 3_000_000_000
"""The age from which the times of a file show every further change. Some file systems count in steps of 2 s."""
_DBT_PROJECT: Final = "dbt_project.yml"
_DBT_SUFFIXES: Final = (PYTHON_SUFFIX, ".sql", ".yml", ".yaml")
_SKIP_MARKERS: Final = ("pyvenv.cfg",)
"""Files that mark a directory without code: here a virtual environment."""
_DBT_SKIP_MARKERS: Final = (*_SKIP_MARKERS, "manifest.json")
"""The directory in which dbt puts its results has such a file."""
_IGNORED_FOLDERS: Final = frozenset({"__pycache__", "node_modules"})
_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_GENERATED_NAME: Final = re.compile(r".*=.*|(?=[0-9]|.{8})[-0-9a-fTZ_.:+ ]+")
"""A name that a program has made: a partition such as `year=2024`, a number, a date or a hash."""

_T = TypeVar("_T")


def cache_until_changed(read: Callable[[str], _T]) -> Callable[[str], _T]:
    """Remember the result of reading a file or folder, until the file system says that anything was done to it."""

    @functools.lru_cache(maxsize=16_384)
    def read_cached(path: str, *_state: int) -> _T:
        return read(path)

    def read_current(path: str) -> _T:
        # A network file system asks its server for the times only when the file is opened.
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        try:
            status = os.fstat(descriptor)
        finally:
            os.close(descriptor)
        if time.time_ns() - status.st_ctime_ns < _CACHEABLE_AGE_NS:
            return read(path)
        return read_cached(path, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)

    return read_current


def find_code_files(
    root: Path, in_use: Collection[str], suffixes: tuple[str, ...] = (PYTHON_SUFFIX,)
) -> dict[str, Path]:
    """The code below `root`, by relative path. A folder with a path of `in_use` is never taken for data."""
    files: dict[str, Path] = {}
    _collect_code_files(root, "", in_use, files, suffixes, in_dbt=False)
    return files


def _collect_code_files(
    folder: Path,
    prefix: str,
    in_use: Collection[str],
    files: dict[str, Path],
    suffixes: tuple[str, ...],
    *,
    in_dbt: bool,
) -> int:
    """Add the code in and below a folder to `files`. Returns the number of folders that were read."""
    if prefix and any(
        os.path.exists(folder / marker) for marker in (_DBT_SKIP_MARKERS if in_dbt else _SKIP_MARKERS)
    ):  # noqa: PTH110
        return 1
    try:
        names, folders = (_scan_unknown_folder if prefix and not in_use else _scan_code_folder)(str(folder))
    except OSError:
        return 1
    in_dbt = in_dbt or _DBT_PROJECT in names
    code = (name for name in names if name.endswith(suffixes + _DBT_SUFFIXES * in_dbt))
    files |= {prefix + name: folder / name for name in code if (folder / name).is_file()}
    in_use_by_folder: dict[str, list[str]] = {}
    for path in in_use:
        name, _, rest = path.partition(os.sep)
        in_use_by_folder.setdefault(name, []).append(rest)
    folders_read, without_code = 1, 0
    for name in folders:
        if without_code >= FOLDERS_WITHOUT_CODE_MAX and name not in in_use_by_folder:
            continue
        count_before = len(files)
        subtree_size = _collect_code_files(
            folder / name,
            f"{prefix}{name}{os.sep}",
            in_use_by_folder.get(name, ()),
            files,
            suffixes,
            in_dbt=in_dbt,
        )
        folders_read += subtree_size
        # A large `data` counts once, so that it does not hide `src`. A year counts with all of its months and days.
        weight = subtree_size if _GENERATED_NAME.fullmatch(name) else 1
        without_code = 0 if len(files) > count_before else without_code + weight
    return folders_read


def _scan_folder(folder: str, uuid_entries_max: int | None = None) -> tuple[list[str], list[str]]:
    """The names in a folder that may be code, and its folders. Names that a person may have chosen come first."""
    names: list[str] = []
    folders: list[str] = []
    uuid_count = 0
    with os.scandir(folder) as entries:
        for entry in entries:
            name = entry.name
            uuid_count += _UUID.match(name) is not None
            if uuid_count == uuid_entries_max and not Path(folder, "__init__.py").exists():
                return [], []
            if not entry.is_dir(follow_symlinks=False):
                if name.endswith(CODE_SUFFIXES):
                    names.append(name)
            elif not name.startswith(".") and name not in _IGNORED_FOLDERS:
                folders.append(name)
    folders.sort(
        key=lambda name: (_GENERATED_NAME.fullmatch(name) is not None, sum(map(str.isdigit, name)), name)
    )
    return names, folders


_scan_code_folder: Final = cache_until_changed(_scan_folder)
_scan_unknown_folder: Final = cache_until_changed(
    functools.partial(_scan_folder, uuid_entries_max=UUID_ENTRIES_MAX)
)


def hash_text_file(path: Path) -> str:
    """The digest (hex) of a file in a source. Git may change the ends of lines."""
    return hashlib.sha256(path.read_bytes().replace(b"\r\n", b"\n")).hexdigest()
