"""Loads a Dagster project when an agent's runner first needs it, and notices when its files have changed."""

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
"""Files beside a project's code from which its definitions are usually made."""
_PROJECT_SOURCE_CLASS: Final = "comity.dagster_bridge.projects.agent_reads:ProjectSource"
"""Only the bridge can load a Dagster project. It is named here, so that a runner for other stores needs no Dagster."""


class ProjectSource(Protocol):
    """Reads versions through the IO managers of a loaded project."""

    def read(self, request: PartitionLookup) -> object | None: ...

    def release(self) -> None: ...


class LazyProject:
    """The definitions in a Python file. Python cannot load them twice, so a change needs another runner."""

    def __init__(self, file: Path) -> None:
        roots = (folder for folder in file.parents if any((folder / name).exists() for name in _ROOT_FILES))
        self._file, self._root = file, next(roots, file.parent)
        self._loaded: ProjectSource | None = None
        self._files: dict[Path, tuple[int, int] | None] = {}

    @property
    def is_loaded(self) -> bool:
        """Whether some of its code has run, perhaps with an error."""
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
        """Close the project's instance and resources, which stay open from one partition to the next."""
        if self._loaded is not None:
            self._loaded.release()

    def _iter_source_files(self, modules: Iterable[str]) -> Iterator[Path]:
        """The files of the modules that are not installed packages, and the settings beside them."""
        installed = tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))
        # Lazy modules load something when they are asked for an attribute.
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
