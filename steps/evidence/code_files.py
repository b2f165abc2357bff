"""Finds the code files under a directory, without scanning all of the data directories next to them.

Section 1.1 of docs/spec/evidence.md specifies which files count and which directories are treated as data.
"""

from __future__ import annotations

import functools
import hashlib
import os
import re
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Final

PYTHON_SUFFIX: Final = ".py"
CODE_SUFFIXES: Final = (
    ".py", ".sql", ".SQL", ".j2", ".jinja", ".jinja2", ".yaml", ".yml",
    ".sh", ".bash", ".R", ".r", ".Rmd", ".ipynb", ".jl", ".js", ".sas", ".scala",
)  # fmt: skip
"""The extensions of files that can be part of an asset's source code."""
FOLDERS_WITHOUT_CODE_MAX: Final = 100
"""After this many consecutive directories without code, their remaining siblings are treated as data."""
UUID_ENTRIES_MAX: Final = 500
"""A directory with this many UUID-named entries is treated as an orchestrator's run storage and skipped."""
_CACHEABLE_AGE_NS: Final = 3_000_000_000
"""The age after which a file's timestamps reveal any further change. Some file systems have a resolution of 2 s."""
_DBT_PROJECT: Final = "dbt_project.yml"
DBT_JINJA_SUFFIXES: Final = (".sql.j2", ".sql.jinja", ".sql.jinja2")
"""The other extensions of SQL files, which dbt 1.12 reads if the project sets `allow_jinja_file_extensions`."""
_DBT_SUFFIXES: Final = (PYTHON_SUFFIX, ".sql", ".yml", ".yaml", *DBT_JINJA_SUFFIXES)
_SKIP_MARKERS: Final = ("pyvenv.cfg",)
"""Files that mark a directory as containing no project code. `pyvenv.cfg` marks a virtual environment."""
_DBT_SKIP_MARKERS: Final = (*_SKIP_MARKERS, "manifest.json", "partial_parse.msgpack")
"""Inside a dbt project, these files also mark dbt's output directory."""
_DBT_USER_FILE: Final = ".user.yml"
"""The file in which dbt saves a random ID, next to `profiles.yml`."""
_IGNORED_FOLDERS: Final = frozenset({"__pycache__", "node_modules"})
_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_GENERATED_NAME: Final = re.compile(r".*=.*|(?=[0-9]|.{8})[-0-9a-fTZ_.:+ ]+")
"""Matches a machine-generated name: a partition such as `year=2024`, a number, a date, or a hash."""


def cache_until_changed[T](read: Callable[[str], T]) -> Callable[[str], T]:
    """Wrap a function that reads a path, caching each result until the file or directory changes on disk."""

    @functools.lru_cache(maxsize=16_384)
    def read_cached(path: str, *_state: int) -> T:
        return read(path)

    def read_current(path: str) -> T:
        # A network file system refreshes timestamps from its server only when the file is opened.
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
    """Return the code files under `root`, keyed by relative path.

    Directories that appear to contain data are skipped, unless they contain one of the paths in `in_use`.
    """
    files: dict[str, Path] = {}
    _collect_code_files(root, "", in_use, files, suffixes, in_dbt=False)
    for project in [file.parent for file in files.values() if file.name == _DBT_PROJECT]:
        files |= {os.path.relpath(file, root): file for file in _list_javascript_functions(project)}
    return files


def _list_javascript_functions(project: Path) -> list[Path]:
    """List the JavaScript files in a dbt project's function directories. dbt ignores any others."""
    folders = ["functions"]
    # dbt reports a project file that it can't read.
    with suppress(Exception):
        if b"function-paths" in (settings := (project / _DBT_PROJECT).read_bytes()):
            folders = list(map(str, import_module("yaml").safe_load(settings)["function-paths"]))
    return [file for folder in folders for file in sorted((project / folder).rglob("*.js")) if file.is_file()]


def _collect_code_files(
    folder: Path,
    prefix: str,
    in_use: Collection[str],
    files: dict[str, Path],
    suffixes: tuple[str, ...],
    *,
    in_dbt: bool,
) -> int:
    """Add the code files under a directory to `files`, recursively, and return the number of directories read."""
    if prefix and any(
        os.path.exists(folder / marker)  # noqa: PTH110
        for marker in (_DBT_SKIP_MARKERS if in_dbt else _SKIP_MARKERS)
    ):
        return 1
    try:
        names, folders = (_scan_unknown_folder if prefix and not in_use else _scan_code_folder)(str(folder))
    except OSError:
        return 1
    in_dbt = in_dbt or _DBT_PROJECT in names
    code_suffixes = suffixes + _DBT_SUFFIXES if in_dbt else suffixes
    code = (name for name in names if name.endswith(code_suffixes) and name != _DBT_USER_FILE)
    files |= {prefix + name: file for name in code if (file := folder / name).is_file()}
    in_use_by_folder: dict[str, list[str]] = {}
    for path in in_use:
        name, _, rest = path.partition(os.sep)
        in_use_by_folder.setdefault(name, []).append(rest)
    folders_read = 1
    without_code = 0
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
        # A large `data` directory counts once, so that it doesn't hide `src`. A generated name, such as a year, counts
        # together with all of its subdirectories.
        weight = subtree_size if _GENERATED_NAME.fullmatch(name) else 1
        without_code = 0 if len(files) > count_before else without_code + weight
    return folders_read


def _scan_folder(folder: str, uuid_entries_max: int | None = None) -> tuple[list[str], list[str]]:
    """Return the names of a directory's possible code files and of its subdirectories.

    Subdirectories with human-chosen names sort before those with generated names.
    """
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
    """Return the hex SHA-256 of a source file after normalizing its line endings, which Git may change."""
    return hash_text(path.read_bytes())


def hash_text(data: bytes) -> str:
    """Return the digest that `hash_text_file` returns for a file with the given content."""
    return hashlib.sha256(data.replace(b"\r\n", b"\n")).hexdigest()
