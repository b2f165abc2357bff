"""Reads the target names in a Dagster project's dbt profiles, for `comity init`. It returns no connection settings."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

import dagster as dg

from comity.dagster_bridge.introspection.internals import iter_executable_assets
from comity.steps.dbt.discovery import read_dbt_targets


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
        values = (
            getattr(settings, name, "") for name in ("project_dir", "profiles_dir", "profile", "target")
        )
        yield read_dbt_targets(*map(_resolve_setting, values))


def _resolve_setting(value: object) -> str:
    if isinstance(value, dg.EnvVar):
        # An unset variable must not select dbt's default.
        return os.environ.get(value.env_var_name, f"${value.env_var_name}")
    return str(value or "")
