"""Determines which paths the process that loads a Dagster project may read, list, and write."""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from comity.libraries.os_utils.memory_folder import prepare_memory_folder
from comity.node.client.runner_pipe import RunnerSettings
from comity.protocol.errors import ConfigError
from comity.steps.query_runner.confinement import ProjectAccess

_SERVICE_SOCKETS: Final = ("dbus", "systemd/private", "docker.sock", "containerd", "podman", "user")
"""The paths under `/run` of services that would start an unconfined program for their caller."""
_INSTANCE_DATABASES: Final = ("history/runs.db", "schedules/schedules.db")
"""The SQLite files of a Dagster instance. SQLite writes to their directories even to read them."""


def plan_project_access(settings: RunnerSettings, file: Path, root: Path, scratch: Path) -> ProjectAccess:
    """Return the access for the project in `file`, whose working directory is `root`.

    Raises:
        `ConfigError`: if the project's files can't be told apart from the node's.
    """
    home = Path(os.path.normpath(settings.home))
    if file.parent.resolve() == home.resolve():
        raise ConfigError(f"{file} is directly in the node directory. Move the project to its own directory.")
    private = [home, prepare_memory_folder(create=False), *map(Path, settings.private_paths)]
    private += [Path("/run", name) for name in _SERVICE_SOCKETS]
    hidden = [Path(os.path.realpath(path)) for path in private]
    readable = list(_iter_paths_except(Path("/"), hidden))
    # Links aren't resolved for this comparison, because the project's authors could point one at the node's keys.
    environment = Path(settings.project_python or sys.executable).parent.parent
    own_folders = (Path(os.path.normpath(folder)) for folder in (file.parent, sys.prefix, environment))
    readable += [folder.resolve() for folder in own_folders if home in folder.parents]
    # Python lists a directory to import from it, and that directory may contain the node directory.
    import_root = next(folder for folder in file.parents if not (folder / "__init__.py").is_file())
    listable = [Path(folder).resolve() for folder in (str(root), str(import_root), *sys.path)]
    writable = [scratch.resolve(), Path(os.devnull), *_iter_instance_folders(root, hidden)]
    return ProjectAccess(*(list(map(str, paths)) for paths in (readable, listable, writable)))


def _iter_paths_except(path: Path, hidden: Sequence[Path]) -> Iterator[Path]:
    """Yield the paths that together contain everything in `path` except `hidden`, because Landlock only grants.

    A symbolic link needs no grant, because access through it depends on its target.
    """
    with suppress(OSError):
        if path in hidden or path.is_symlink() or path.is_block_device():
            return
        if not any(path in other.parents for other in hidden):
            yield path
            return
        for child in path.iterdir():
            yield from _iter_paths_except(child, hidden)


def _iter_instance_folders(root: Path, hidden: Sequence[Path]) -> Iterator[Path]:
    """Yield the directories of the Dagster instance's databases, but not the one that holds the assets' data.

    The project's `.env` file isn't trusted, so it can only select an instance that already exists.
    """
    env_file = root / ".env"
    variables: dict[str, str | None] = {}
    # The library comes with Dagster, which may be installed only in the project's own environment.
    if env_file.is_file() and find_spec("dotenv"):
        variables = importlib.import_module("dotenv").dotenv_values(env_file)
    configured = os.environ.get("DAGSTER_HOME")
    if not (instance := variables.get("DAGSTER_HOME") or configured):
        return
    for name in _INSTANCE_DATABASES:
        database = Path(instance).expanduser().resolve() / name
        folder = database.parent
        if any(folder.is_relative_to(path) or path.is_relative_to(folder) for path in hidden):
            continue
        if instance == configured or database.is_file():
            with suppress(OSError):
                folder.mkdir()
            yield folder
