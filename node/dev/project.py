"""Finds the code locations of a Dagster project, for `comity dev` and `comity init`.

This module imports neither Dagster nor the project. `node/dev/dagster_processes.py` starts the subprocess that does.
"""

from __future__ import annotations

import importlib.util
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, cast

import msgspec

from comity.node.node_dir.private_files import read_toml
from comity.protocol.errors import ConfigError

DEFINITIONS: Final = "definitions.py"
SETTINGS_BYTES_MAX: Final = 1_048_576
_MODULE: Final = re.compile(r"[A-Za-z_]\w*(?:\.[A-Za-z_]\w*)*\Z")
_ASSIGNS_DEFINITIONS: Final = re.compile(
    rb"^\w+ *= *(govern\(\s*)?((dg|dagster)\.)?Definitions\(", re.MULTILINE
)
_MODULE_KEYS: Final = {
    "dg.project.code_location_target_module": "",
    "dg.project.root_module": ".definitions",
    "dagster.module_name": "",
}
"""The settings that specify a module, each mapped to the suffix that leads to the module's Dagster definitions."""


class NoProjectError(ConfigError):
    """A folder doesn't contain a Dagster project."""


class Project(msgspec.Struct, frozen=True):
    """A Dagster code location, specified as it is for `dagster dev`: a file (`-f`) or a module (`-m`).

    Attributes:
        file: the absolute path of the definitions file, or empty for a module.
        module: the dotted module name, or empty for a file.
        search: the folders to prepend to the import path.
        directory: the working directory for the location's code.
    """

    file: str
    module: str
    search: tuple[str, ...] = ()
    directory: str = ""


def find_project(path: str) -> Project:
    """Find a Dagster project from a file path, folder path, or module name.

    Raises:
        `ConfigError`: if `path` doesn't identify a project.
    """
    target = Path(path).expanduser().absolute()
    if target.is_file():
        if target.suffix != ".py":
            raise ConfigError(
                f"{path} is not a Python file. Specify the file that contains your Dagster definitions, or"
                " its directory."
            )
        return Project(str(target), "")
    if target.is_dir():
        return _find_project_in_folder(target)
    if not path.endswith(".py") and _MODULE.match(path):
        return Project("", path, (str(Path.cwd()),))
    raise ConfigError(f"{path} is not an existing file or directory, or a valid module name.")


def find_projects(folder: Path) -> Iterator[Project]:
    """Yield the Dagster code locations in a folder or file.

    A `workspace.yaml` or the `dg` settings may list several locations.

    Raises:
        `ConfigError`: if there are no code locations.
    """
    folder = folder.absolute()
    if folder.is_file():
        yield msgspec.structs.replace(find_project(str(folder)), directory=str(folder.parent))
    elif (folder / "workspace.yaml").is_file():
        yield from _iter_workspace_projects(folder / "workspace.yaml")
    elif listed := _read_project_setting(folder, "dg.workspace.projects", list):
        for entry in listed:
            yield from find_projects(folder / str(entry["path"]))
    else:
        yield msgspec.structs.replace(_find_project_in_folder(folder), directory=str(folder))


def _find_project_in_folder(folder: Path) -> Project:
    for name in (DEFINITIONS, "__init__.py"):
        if (folder / name).is_file():
            return Project(str(folder / name), "")
    for key, suffix in _MODULE_KEYS.items():
        if module := _read_project_setting(folder, key, str):
            return Project("", module + suffix, (str(folder / "src"), str(folder)))
    if (file := find_sole_definitions_file(folder)) is not None:
        return Project(str(file), "")
    raise NoProjectError(
        f"No Dagster project was found in {folder}. It has no {DEFINITIONS}, and no pyproject.toml that sets"
        " `module_name` under [tool.dagster] or `root_module` under [tool.dg.project]. Specify the file"
        " that contains your Dagster definitions."
    )


def find_sole_definitions_file(folder: Path) -> Path | None:
    """Return the only Python file in a folder that assigns Dagster `Definitions` at the top level.

    The file's name doesn't matter. Returns `None` if there are no such files, or several.
    """
    files: list[Path] = []
    for file in filter(Path.is_file, folder.glob("*.py")):
        with suppress(OSError):
            if _ASSIGNS_DEFINITIONS.search(file.read_bytes()):
                files.append(file)
    return files[0] if len(files) == 1 else None


def _read_project_setting(folder: Path, name: str, kind: type) -> Any:
    """Read a list or module name setting from `dg.toml`, or from the `tool` table of `pyproject.toml`.

    Returns `None` if neither file has the setting.
    """
    tool, *rest = name.split(".")
    for file, key in ((f"{tool}.toml", tuple(rest)), ("pyproject.toml", ("tool", tool, *rest))):
        if (folder / file).is_file():
            document = read_toml(folder / file, SETTINGS_BYTES_MAX)
            value: Any = document.values
            for part in key:
                value = cast("dict[str, Any]", value).get(part) if isinstance(value, dict) else None
            if isinstance(value, kind) and (kind is list or _MODULE.match(str(value))):
                return value
            if value is not None:
                raise document.build_error(
                    key, f"{value!r} is not {'a list' if kind is list else 'a valid module name'}"
                )
    return None


class _WorkspaceLocation(msgspec.Struct, frozen=True):
    """A code location in a `workspace.yaml`, with its options."""

    relative_path: str = ""
    module_name: str = ""
    package_name: str = ""
    working_directory: str = ""


class _Workspace(msgspec.Struct, frozen=True):
    load_from: list[dict[str, str | _WorkspaceLocation]]


def _iter_workspace_projects(path: Path) -> Iterator[Project]:
    # The YAML parser is installed as a dependency of Dagster.
    require_dagster_packages(webserver=False)
    try:
        entries = msgspec.yaml.decode(path.read_bytes(), type=_Workspace).load_from
    except (OSError, msgspec.MsgspecError) as exc:
        raise ConfigError(f"{path} is not a valid Dagster workspace file: {exc}") from exc
    for kind, location in (pair for entry in entries for pair in entry.items()):
        options = _WorkspaceLocation(location, location, location) if isinstance(location, str) else location
        directory = str(path.parent / options.working_directory)
        file = str(path.parent / options.relative_path) if kind == "python_file" else ""
        yield Project(
            file, "" if file else options.module_name or options.package_name, (directory,), directory
        )


def require_dagster_packages(*, webserver: bool) -> None:
    """Raise `ConfigError` unless Dagster and, if requested, its webserver are installed. Neither is imported."""
    if importlib.util.find_spec("dagster") is None:
        raise ConfigError(
            "Can't read the Dagster project, because Dagster is not installed in the same Python"
            " environment as Comity. Install Comity in your project's environment:",
            command="pip install '/path/to/comity[dagster]'",
        )
    if webserver and importlib.util.find_spec("dagster_webserver") is None:
        raise ConfigError(
            "The Dagster webserver is not installed. Install it with `pip install dagster-webserver`, or do"
            " a single run without it, for example with --materialize '*'."
        )
