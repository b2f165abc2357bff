"""Reads the target names in a Dagster project's dbt profiles, for `comity init`. It returns no connection settings."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any

import dagster as dg

from comity.dagster_bridge.introspection.internals import iter_executable_assets


def iter_dbt_targets(definitions: dg.Definitions) -> Iterator[tuple[str, list[str]]]:
    """Yield the current target (empty if unknown) and all target names for each dbt resource or project."""
    resources: list[Any] = [*(definitions.resources or {}).values()]
    projects: list[Any] = []
    for assets in iter_executable_assets(definitions):
        resources += (
            getattr(value, "configurable_resource", value) for value in assets.resource_defs.values()
        )
        projects += filter(None, (spec.metadata.get("dagster_dbt/project") for spec in [*assets.specs][:1]))
    for settings in [resource for resource in resources if hasattr(resource, "profiles_dir")] or projects:
        current, names = "", list[str]()
        # The result is only a proposal, so a missing profile or unsupported Jinja must not stop `comity init`.
        with suppress(Exception):
            profile = _read_profile(settings)
            names = list(map(str, profile["outputs"]))
            current = (
                _render(settings.target)
                or os.environ.get("DBT_TARGET")
                or _render(profile.get("target", "default"))
            )
        yield current, names


def _read_profile(settings: Any) -> Any:
    yaml = import_module("yaml")
    project = Path(_render(settings.project_dir))
    name = settings.profile or yaml.safe_load((project / "dbt_project.yml").read_bytes())["profile"]
    default = project if (project / "profiles.yml").exists() else Path.home() / ".dbt"
    folder = _render(settings.profiles_dir) or os.environ.get("DBT_PROFILES_DIR") or default
    return yaml.safe_load((project / folder / "profiles.yml").read_bytes())[_render(name)]


def _render(value: object) -> str:
    """Resolve a setting that may be a Dagster `EnvVar`, or may call dbt's `env_var`."""
    from jinja2.sandbox import SandboxedEnvironment

    if isinstance(value, dg.EnvVar):
        return os.environ[value.env_var_name]
    return str(SandboxedEnvironment().from_string(str(value or "")).render(env_var=os.environ.get))
