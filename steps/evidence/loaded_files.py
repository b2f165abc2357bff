"""Detects changes to loaded code files during a step, and finds project code outside the measured directory.

A changed file is reported with the cause `context_drifted`.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import os
import sys
import sysconfig
import time
from collections.abc import Iterable, Iterator
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Final

from comity.node.client import CodedReason
from comity.protocol.errors import ConfigError
from comity.steps.evidence.code_files import cache_until_changed
from comity.steps.evidence.measurement import (
    FILE_CLOCK_LAG_NS,
    FILES_MAX,
    CodeMeasurement,
    get_loaded_module_files,
    get_process_distributions,
    hash_file,
    is_changed_since,
    measure_distributions,
    resolve_parent_symlinks,
)
from comity.steps.evidence.source_scanner import FILE_BYTES_MAX, ScannedFile, scan_file, scan_notebook_cells
from comity.steps.tables.formats import UnwritableError

CHECK_INTERVAL_S: Final = 1.0
"""The minimum time between two checks in one step. A check takes milliseconds, but a step may write thousands of
outputs.
"""
_INSTALL_DIRS: Final = (f"{os.sep}site-packages{os.sep}", f"{os.sep}dist-packages{os.sep}")
_LIBRARY_DIRS: Final = tuple(
    f"{folder}{os.sep}"
    for folder in (sysconfig.get_path("stdlib"), Path(os.__file__).parent, Path(__file__).parents[2])
)
"""The directories of the standard library, and of Comity itself in case it runs from a checkout."""
_hash_file_cached: Final = cache_until_changed(hash_file)


class LoadedFileMonitor:
    """A monitor that detects changes to the files that this process has loaded, after the monitor was created.

    A file is read only if its timestamps show that it was touched. A file of an installed package is then compared with
    the hash in the package's `RECORD` file. Any other file is compared with the digest that it had when monitoring
    began.
    """

    def __init__(self) -> None:
        self._since_ns = (
            get_process_distributions().parent_measured_at_ns or time.time_ns() - FILE_CLOCK_LAG_NS
        )
        self._checked_at = -CHECK_INTERVAL_S
        self._changed_file = ""
        _, other_files = _split_installed_files(get_loaded_module_files())
        self._digests = {path: digest for path in other_files if (digest := try_hash_file(path))}

    def find_changed_file(self) -> str:
        """Return a loaded file that was modified or removed since monitoring began, or an empty string.

        Raises:
            `ConfigError`: if `measure_distributions` fails.
        """
        if not self._changed_file and time.monotonic() - self._checked_at >= CHECK_INTERVAL_S:
            self._changed_file, self._checked_at = (
                min(self._iter_changed_files(), default=""),
                time.monotonic(),
            )
        return self._changed_file

    def _iter_changed_files(self) -> Iterator[str]:
        yield from (path for path, digest in self._digests.items() if try_hash_file(path) != digest)
        installed, _ = _split_installed_files(get_loaded_module_files())
        touched = [path for path in installed if is_changed_since(path, self._since_ns)]
        suspects = {os.path.realpath(path) for path in touched}
        yield from (path for path in touched if not Path(path).exists())
        if touched and measure_distributions(sys.path, suspects) != get_process_distributions():
            yield from touched


def require_code_unchanged(code: CodeMeasurement, monitor: LoadedFileMonitor | None) -> None:
    """Raise `UnwritableError` if a step's code has changed since it was measured.

    Before the step runs, pass `None` as `monitor` to check the code that is about to run. Afterward, pass the step's
    `LoadedFileMonitor` to check the code that has run.
    """
    try:
        if changed_file := code.find_changed_file(after_run=monitor is not None):
            raise ConfigError(
                f"{changed_file} was modified after the definitions were loaded from {code.root}."
            )
        if monitor is not None and (changed_file := monitor.find_changed_file()):
            raise ConfigError(
                f"{changed_file}, which this process had loaded, was modified while the step was running."
            )
    except ConfigError as exc:
        raise UnwritableError(CodedReason("context_drifted", message=str(exc))) from exc


@functools.lru_cache(maxsize=1)
def _split_installed_files(paths: frozenset[str]) -> tuple[list[str], list[str]]:
    """Split paths into installed package files and all other files, leaving out the standard library."""
    installed = list(filter(is_installed, paths))
    library = f"{sysconfig.get_path('stdlib')}{os.sep}"
    return installed, [path for path in paths.difference(installed) if not path.startswith(library)]


def is_installed(path: str) -> bool:
    return _INSTALL_DIRS[0] in path or _INSTALL_DIRS[1] in path


def try_hash_file(path: str) -> bytes:
    """Return the SHA-256 of a file, or empty bytes if the file can't be read."""
    try:
        return _hash_file_cached(path)
    except OSError:
        return b""


def add_project_modules(
    code: CodeMeasurement, loaded_files: Iterable[str], cells: list[str]
) -> CodeMeasurement:
    """Extend a code measurement to cover the project's modules outside the measured directory.

    It adds the project modules listed in `loaded_files`, and the project files that the code imports. Imports are found
    by scanning the source. A module that is imported inside a function therefore counts even if the function hasn't
    been called yet.

    Raises:
        `ConfigError`: if a file can't be read, or there are too many files.
    """
    files = set[str]()
    files_under_root = code.get_runnable_paths()
    try:
        new_files = (
            files_under_root
            | _filter_project_files(loaded_files)
            | _filter_project_files(_iter_imported_files(scan_notebook_cells(cells), code.root / "cells"))
        )
        while new_files and len(files) <= FILES_MAX:
            files |= new_files
            new_files = {
                file for path in new_files if path.endswith(".py") for file in _find_project_imports(path)
            } - files
    except OSError as exc:
        raise ConfigError(f"Cannot hash the code imported by {code.root}: {exc}") from exc
    return code.with_external_files(files - files_under_root) if files != files_under_root else code


def _find_project_imports(path: str) -> set[str]:
    if Path(path).stat().st_size > FILE_BYTES_MAX:
        return set()
    return _filter_project_files(_iter_imported_files(scan_file(path), Path(path)))


def _iter_imported_files(scanned_file: ScannedFile, file: Path) -> Iterator[str]:
    """Yield the files that a scanned source file imports.

    If the source imports dynamically or changes `sys.path`, its string literals are also tried as modules or paths.
    """
    names = {f"{module.removesuffix('.')}.{name}" for module, name, _ in scanned_file.imports}
    has_dynamic_imports = "*.py" in scanned_file.paths
    candidate_paths = list[str]()
    if has_dynamic_imports or "sys.path" in scanned_file.code:
        bases = list(map(str, file.parents[:2]))
        candidate_paths = [os.path.join(base, path) for base in bases for path in sorted(scanned_file.paths)]  # noqa: PTH118
    if has_dynamic_imports:
        names.update(path for path in scanned_file.paths if path.replace(".", "_").isidentifier())
        yield from filter(
            os.path.isfile,
            (candidate_path for candidate_path in candidate_paths if candidate_path.endswith(".py")),
        )
    added_folders = list(filter(os.path.isdir, candidate_paths)) if "sys.path" in scanned_file.code else []
    for name in names:
        parts = name.strip(".").split(".")
        dots = len(name) - len(name.lstrip("."))
        if dots:
            yield from _iter_module_path_files([os.path.normpath(str(file) + "/.." * dots)], parts)
        elif parts[0] not in ("comity", "__main__"):
            origin, folders = _locate_top_level_module(parts[0])
            if not _is_library_file(origin):
                yield from (
                    origin,
                    *_iter_module_path_files(folders, parts[1:]),
                    *_iter_module_path_files(added_folders, parts),
                )


def _locate_top_level_module(name: str) -> tuple[str, list[str]]:
    """Return a top-level module's file and, for a package, its directories, without importing the module."""
    with contextlib.suppress(AttributeError, ImportError, TypeError, ValueError):
        if name in sys.modules:
            module_globals = object.__getattribute__(sys.modules[name], "__dict__")
            return str(module_globals.get("__file__")), list(module_globals.get("__path__") or ())
        if spec := importlib.util.find_spec(name):
            return spec.origin or "", list(spec.submodule_search_locations or ())
    return "", []


def _iter_module_path_files(folders: list[str], parts: list[str]) -> Iterator[str]:
    """Yield the file that Python would load for each part of a dotted module name, searching from `folders`."""
    for part in parts:
        if (spec := PathFinder.find_spec(part, folders)) is None:
            return
        yield spec.origin or ""
        folders = list(spec.submodule_search_locations or ())


def _filter_project_files(modules: Iterable[str]) -> set[str]:
    """Return the real paths of the module files that don't belong to a library.

    A module inside an archive is represented by the path of the archive.
    """
    project_files = (
        Path(file)
        for file in set(modules)
        if file.endswith((".py", ".pyc", ".so")) and not _is_library_file(file)
    )
    files = (
        file if file.is_file() else next(filter(Path.is_file, file.parents), None) for file in project_files
    )
    return {resolve_parent_symlinks(str(file)) for file in files if file is not None}


def _is_library_file(file: str) -> bool:
    if is_installed(file) or file.startswith(_LIBRARY_DIRS):
        return True
    return any(
        file in _list_installed_files(folder)
        for folder in map(str, sys.path)
        if file.startswith(f"{folder}/")
    )


@functools.cache
def _list_installed_files(folder: str) -> frozenset[str]:
    """Return the files that an installer recorded in a directory, for example with `pip install --target`."""
    records = (record.read_text("utf-8", "replace") for record in Path(folder).glob("*.dist-info/RECORD"))
    return frozenset(f"{folder}/{row.partition(',')[0]}" for text in records for row in text.splitlines())
