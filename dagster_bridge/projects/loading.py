"""Imports a Dagster project from a file or module, applies its `.env` file, and finds its definitions."""

from __future__ import annotations

import importlib.util
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any, Final, TypeAlias, cast

import dagster as dg

from comity.dagster_bridge.gate.trial_definitions import with_partner_samples
from comity.dagster_bridge.introspection.internals import read_dotenv_variables
from comity.dagster_bridge.projects.selection import ProjectError
from comity.dagster_bridge.ungoverned_tests import ungoverned_tests
from comity.node.client.local_node import find_local_node_for_code
from comity.steps.evidence.measurement import find_code_root

LoadAssets: TypeAlias = Callable[[Sequence[ModuleType]], Sequence[Any]]


def load_project(
    file: str,
    module: str,
    search: Sequence[str],
    directory: str = "",
    protected_prefixes: tuple[str, ...] = (),
) -> tuple[dg.Definitions, Path]:
    """Load a Dagster project as `dagster dev` does, and return its definitions and code directory.

    No node is contacted.

    Args:
        file: The absolute path of the file that contains the definitions, or an empty string to use `module`.
        module: The module that contains the definitions, or an empty string to use `file`.
        search: The directories to prepend to the import path.
        directory: The project's working directory, whose `.env` file is read.
        protected_prefixes: The prefixes of the environment variables that `.env` may not set.

    Raises:
        `ProjectError`: if no definitions are found.
    """
    if directory:
        os.chdir(directory)
        sys.path += [directory] if directory not in sys.path else []
        env_variables = read_dotenv_variables(Path(directory))
        os.environ |= {
            name: value for name, value in env_variables.items() if not name.startswith(protected_prefixes)
        }
    with ungoverned_tests():
        definitions, root = import_definitions(file, module, search)
    # Without a node, `partner_assets` returned an empty list.
    return with_partner_samples(definitions, find_local_node_for_code(root)), root


def import_definitions(file: str, module: str, search: Sequence[str]) -> tuple[dg.Definitions, Path]:
    """Import a Dagster project's file or module, and return its definitions and code directory.

    See `load_project` for the arguments and errors.
    """
    sys.path[:0] = [folder for folder in search if folder not in sys.path]
    try:
        imported = _import_file(file) if file else importlib.import_module(module)
    except ModuleNotFoundError as exc:
        if not f"{module}.".startswith(f"{exc.name}."):
            raise
        advice = (
            "Specify a module that can be imported from this directory, or the file that contains the"
            " definitions."
        )
        raise ProjectError(f"No module named {exc.name}. {advice}") from None
    return _find_module_definitions(imported), find_code_root(Path(imported.__file__ or file))


def _import_file(file: str) -> ModuleType:
    """Import a file as a module, using its full dotted name if it is in a package, and otherwise its path."""
    path = Path(file)
    root = path.parent
    names = [] if path.stem == "__init__" else [path.stem]
    while (root / "__init__.py").is_file():
        names.insert(0, root.name)
        root = root.parent
    if str(root) not in sys.path:
        sys.path.insert(0, str(root))
    if len(names) > 1 or path.stem == "__init__":
        return importlib.import_module(".".join(names))
    spec = importlib.util.spec_from_file_location(path.stem, path)
    if spec is None or spec.loader is None:
        raise ProjectError(f"Cannot import {file}.")
    module = importlib.util.module_from_spec(spec)
    # Register the module before executing it, because classes and pickles look up their module by name.
    sys.modules[path.stem] = module
    spec.loader.exec_module(module)
    return module


def _build_empty_definitions() -> dg.Definitions:
    return dg.Definitions()


_LAZY_DEFINITIONS_TYPE: Final[type] = type(dg.definitions(_build_empty_definitions))
"""The type of a function decorated with `@dg.definitions`, which Dagster doesn't export."""


def _find_module_definitions(module: ModuleType) -> dg.Definitions:
    """Return a module's single `Definitions` object, or build the definitions from the module's assets and jobs.

    Raises `ProjectError` if the module has several `Definitions` objects, or has no definitions, assets, or jobs.
    """
    values = list({id(value): (name, value) for name, value in vars(module).items()}.values())
    lazy = [(name, value) for name, value in values if isinstance(value, _LAZY_DEFINITIONS_TYPE)]
    candidates = lazy or [(name, value) for name, value in values if isinstance(value, dg.Definitions)]
    if len(candidates) > 1:
        names = ", ".join(sorted(name for name, _ in candidates))
        raise ProjectError(f"{module.__name__} contains more than one Definitions object: {names}.")
    if candidates:
        value = candidates[0][1]
        definitions: object = value() if lazy and callable(value) else value
        if not isinstance(definitions, dg.Definitions):
            raise ProjectError(f"{module.__name__}.{candidates[0][0]} does not return a Definitions object.")
        return definitions
    # Dagster's annotation for this function includes an unknown type.
    load_assets = cast("LoadAssets", dg.load_assets_from_modules)  # pyright: ignore[reportUnknownMemberType]
    assets = load_assets([module])
    jobs = [value for _, value in values if isinstance(value, dg.JobDefinition)]
    if not (assets or jobs):
        raise ProjectError(f"{module.__name__} ({module.__file__}) contains no Definitions, assets, or jobs.")
    return dg.Definitions(assets, asset_checks=dg.load_asset_checks_from_modules([module]), jobs=jobs)
