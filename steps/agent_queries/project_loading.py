"""Loads a Dagster project on demand to read tables for an agent's queries, and detects changes to its files."""

from __future__ import annotations

import pkgutil
import sys
import sysconfig
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final, Protocol, cast

if TYPE_CHECKING:
    from comity.steps.agent_queries.sources import PartitionLookup

_ROOT_FILES: Final = ("pyproject.toml", "setup.py", "workspace.yaml", "dagster.yaml")
_SETTINGS_PATTERNS: Final = (".env", "*.json", "*.toml", "*.yaml", "*.yml")
"""Patterns for the files next to a project's code that its definitions are typically built from."""
_PROJECT_SOURCE_CLASS: Final = "comity.dagster_bridge.projects.agent_reads:ProjectSource"
"""The import path of the class that loads a Dagster project. Only the Dagster integration can load a project, and
importing the class lazily means that a runner for other stores doesn't need Dagster.
"""


class ProjectSource(Protocol):
    """The interface for reading asset versions through the IO managers of a loaded Dagster project."""

    def read(self, request: PartitionLookup) -> object | None: ...

    def release(self) -> None: ...


class LazyProject:
    """The Dagster definitions in a Python file, which are loaded on first use.

    Python can't load the definitions twice, so a change to the project requires a new runner process.
    """

    def __init__(self, file: Path) -> None:
        roots = (folder for folder in file.parents if any((folder / name).exists() for name in _ROOT_FILES))
        self._file, self._root = file, next(roots, file.parent)
        self._loaded: ProjectSource | None = None
        self._files: dict[Path, tuple[int, int] | None] = {}

    @property
    def is_loaded(self) -> bool:
        """Whether any of the project's code has run, even if loading failed."""
        return bool(self._files)

    def has_changed(self) -> bool:
        return self._files != _stat_files(self._files)

    def read(self, request: PartitionLookup) -> object | None:
        if self._loaded is None:
            source = pkgutil.resolve_name(_PROJECT_SOURCE_CLASS)
            before = set(sys.modules)
            try:
                self._loaded = cast("ProjectSource", source(self._file, self._root))
            finally:
                self._files |= _stat_files(self._iter_source_files(sys.modules.keys() - before))
        return self._loaded.read(request)

    def release(self) -> None:
        """Close the project's Dagster instance and resources, which stay open between partition reads."""
        if self._loaded is not None:
            self._loaded.release()

    def _iter_source_files(self, modules: Iterable[str]) -> Iterator[Path]:
        """Yield the project's own source files among the loaded `modules`, and any settings files next to them.

        Modules that belong to installed packages are skipped.
        """
        installed = tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))
        # Read `__dict__` directly, because accessing an attribute of a lazy module triggers an import.
        names = (getattr(sys.modules[name], "__dict__", {}).get("__file__") for name in modules)
        code = {self._file, *(Path(n) for n in names if isinstance(n, str) and not n.startswith(installed))}
        yield from (*code, self._root / ".env")
        for folder in {self._root, *(file.parent for file in code)}:
            yield from (path for pattern in _SETTINGS_PATTERNS for path in folder.glob(pattern))


def _stat_files(files: Iterable[Path]) -> dict[Path, tuple[int, int] | None]:
    return {path: _stat_file(path) for path in files}


def _stat_file(path: Path) -> tuple[int, int] | None:
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_ctime_ns, status.st_size
