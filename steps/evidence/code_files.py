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
SUFFIXES: Final = (
    ".py", ".sql", ".SQL", ".j2", ".jinja", ".jinja2", ".yaml", ".yml",
    ".sh", ".bash", ".R", ".r", ".Rmd", ".ipynb", ".jl", ".js", ".sas", ".scala",
)  # fmt: skip
"""The endings of the files that the source of an asset can have."""
WITHOUT_CODE_MAX: Final = 100
"""Folders in a row without code, after which the other folders beside them are taken for data."""
RUNS_MAX: Final = 500
"""Entries with a UUID in one folder, after which the folder is taken for an orchestrator's store of runs."""
_SETTLED_NS: Final = 3_000_000_000
"""The age from which the times of a file show every further change. Some file systems count in steps of 2 s."""
_DBT_PROJECT: Final = "dbt_project.yml"
_DBT_SUFFIXES: Final = (PYTHON_SUFFIX, ".sql", ".yml", ".yaml")
_MARKS: Final = ("pyvenv.cfg",)
"""Files that mark a directory without code: here a virtual environment."""
_DBT_MARKS: Final = (*_MARKS, "manifest.json")
"""The directory in which dbt puts its results has such a file."""
_NOT_CODE: Final = frozenset({"__pycache__", "node_modules"})
_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_GENERATED: Final = re.compile(r".*=.*|(?=[0-9]|.{8})[-0-9a-fTZ_.:+ ]+")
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
        if time.time_ns() - status.st_ctime_ns < _SETTLED_NS:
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
    if prefix and any(os.path.exists(folder / mark) for mark in (_DBT_MARKS if in_dbt else _MARKS)):  # noqa: PTH110
        return 1
    try:
        names, folders = (_entries_of_any if prefix and not in_use else _entries_of_code)(str(folder))
    except OSError:
        return 1
    in_dbt = in_dbt or _DBT_PROJECT in names
    code = (name for name in names if name.endswith(suffixes + _DBT_SUFFIXES * in_dbt))
    files |= {prefix + name: folder / name for name in code if (folder / name).is_file()}
    used: dict[str, list[str]] = {}
    for path in in_use:
        name, _, rest = path.partition(os.sep)
        used.setdefault(name, []).append(rest)
    read, without_code = 1, 0
    for name in folders:
        if without_code >= WITHOUT_CODE_MAX and name not in used:
            continue
        known = len(files)
        below = _collect_code_files(
            folder / name, f"{prefix}{name}{os.sep}", used.get(name, ()), files, suffixes, in_dbt=in_dbt
        )
        read += below
        # A large `data` counts once, so that it does not hide `src`. A year counts with all of its months and days.
        weight = below if _GENERATED.fullmatch(name) else 1
        without_code = 0 if len(files) > known else without_code + weight
    return read


def _scan_folder(folder: str, runs_max: int | None = None) -> tuple[list[str], list[str]]:
    """The names in a folder that may be code, and its folders. Names that a person may have chosen come first."""
    names: list[str] = []
    folders: list[str] = []
    runs = 0
    with os.scandir(folder) as entries:
        for entry in entries:
            name = entry.name
            runs += _UUID.match(name) is not None
            if runs == runs_max and not Path(folder, "__init__.py").exists():
                return [], []
            if not entry.is_dir(follow_symlinks=False):
                if name.endswith(SUFFIXES):
                    names.append(name)
            elif not name.startswith(".") and name not in _NOT_CODE:
                folders.append(name)
    folders.sort(key=lambda name: (_GENERATED.fullmatch(name) is not None, sum(map(str.isdigit, name)), name))
    return names, folders


_entries_of_code: Final = cache_until_changed(_scan_folder)
_entries_of_any: Final = cache_until_changed(functools.partial(_scan_folder, runs_max=RUNS_MAX))


def hash_text_file(path: Path) -> str:
    """The digest (hex) of a file in a source. Git may change the ends of lines."""
    return hashlib.sha256(path.read_bytes().replace(b"\r\n", b"\n")).hexdigest()
