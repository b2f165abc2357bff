"""Reads the columns of dbt models and the target names of a profile, for `comity init` and the policy linter."""

from __future__ import annotations

import csv
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from comity.libraries.sql_tracing.dbt_environment import read_dbt_environment, read_dbt_setting
from comity.libraries.sql_tracing.selected_columns import find_selected_columns

_NOT_COLUMNS: Final = re.compile(
    r"--[^\n]*|/\*.*?\*/|\{#.*?#\}|\b(?:ref|source|config)\s*\([^)]*\)", re.DOTALL
)
"""Matches the comments in a dbt model's SQL, and the calls whose arguments are not column names."""


def list_declared_columns(model: Mapping[str, Any], documented: Sequence[str]) -> tuple[Sequence[str], bool]:
    """Return the columns that a dbt node declares, and whether that list is complete."""
    if model.get("resource_type") == "seed" and (header := _read_seed_columns(model)):
        return header, True
    # dbt lists only the columns that someone chose to document. Only a model contract lists all of them.
    contract: Any = model.get("config", {}).get("contract") or {}
    return documented, bool(contract.get("enforced"))


def _read_seed_columns(seed: Mapping[str, Any]) -> list[str]:
    """Read a dbt seed's columns from the header line of its file, or return an empty list if it can't be read."""
    try:
        with Path(seed["root_path"], seed["original_file_path"]).open(
            encoding="utf-8-sig", newline=""
        ) as file:
            names = next(csv.reader(file, delimiter=seed["config"].get("delimiter") or ","))
    except (OSError, KeyError, TypeError, ValueError, StopIteration, csv.Error):
        return []
    # If a name isn't lowercase, the database decides its case.
    return names if all(name == name.strip().lower() for name in names) else []


def extract_sql_identifiers(manifest: Any, model: Mapping[str, Any]) -> set[str]:
    """Return the identifiers that could be column names, in a dbt model's SQL and in the ephemeral models inside it."""
    nodes: Mapping[str, Any] = manifest.get("nodes", {}) if manifest else {}
    queries = [model]
    for query in queries:
        for key in query.get("depends_on", {}).get("nodes", ()):
            parent = nodes.get(key, {})
            if parent.get("config", {}).get("materialized") == "ephemeral" and parent not in queries:
                queries.append(parent)
    code = "\n".join(_NOT_COLUMNS.sub(" ", query.get("raw_code") or "") for query in queries)
    return set(re.findall(r"[^\W\d]\w*", code))


def has_no_query(model: Mapping[str, Any]) -> bool:
    return bool(model.get("resource_type") == "seed" or model.get("language") == "python")


def list_selected_columns(
    manifest: Any, model: Any, by_model: Mapping[str, Sequence[str]], documented: Sequence[str]
) -> list[str]:
    """Return the columns that a model selects, given those of upstream models. `*` means that there may be more."""
    dialect = manifest.get("metadata", {}).get("adapter_type") or ""
    inputs = {ref["name"]: by_model.get(ref["name"], ()) for ref in model.get("refs", ())}
    selected = find_selected_columns(model.get("raw_code") or "", dialect, inputs)
    return list(dict.fromkeys([*selected, *documented])) if "*" in selected else selected


def read_dbt_targets(
    project: str, profiles_dir: str = "", profile: str = "", target: str = ""
) -> tuple[str, list[str]]:
    """Return a project's current target (empty if unknown) and all target names, but no connection settings."""
    current = ""
    names = list[str]()
    root = Path(project)
    # The result is only a proposal, so a missing profile or unsupported Jinja must not stop `comity init`.
    with suppress(Exception):
        yaml = import_module("yaml")
        name = (
            profile
            or read_dbt_setting("PROFILE")
            or yaml.safe_load((root / "dbt_project.yml").read_bytes())["profile"]
        )
        default = root if (root / "profiles.yml").exists() else Path.home() / ".dbt"
        folder = profiles_dir or read_dbt_setting("PROFILES_DIR") or default
        settings = yaml.safe_load((root / folder / "profiles.yml").read_bytes())[_render(name)]
        names = list(map(str, settings["outputs"]))
        current = _render(target or read_dbt_setting("TARGET") or settings.get("target", "default"))
    return current, names


def _render(value: str) -> str:
    """Resolve a setting that may call dbt's `env_var`."""
    from jinja2.sandbox import SandboxedEnvironment

    return str(SandboxedEnvironment().from_string(str(value)).render(env_var=read_dbt_environment().get))
