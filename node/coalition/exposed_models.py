"""Reports the undecided dbt models that an external exposure reads, or that are in a schema of exports."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping

from comity.libraries.sql_tracing.dbt_exposures import describe_outside_exposure
from comity.libraries.sql_tracing.dbt_manifest import DbtTable
from comity.node.coalition.export_neighbors import find_export_neighbors
from comity.node.coalition.governance_files import PolicySource
from comity.node.coalition.personal_column_names import detect_personal_columns
from comity.node.coalition.policy_entry_index import PolicyEntryIndex
from comity.node.coalition.warnings import FileWarning, build_file_warning
from comity.node.derived_state.export_entries import EXCEPTION, is_explicit_export_decision, is_export_entry
from comity.protocol.bodies.governance import AssetRule
from comity.protocol.serialization.name_escaping import unescape_asset_names
from comity.protocol.serialization.toml_values import quote_toml_string


def find_exposed_models(
    source: PolicySource,
    tables: Iterable[DbtTable],
    exposures: Mapping[str, Mapping[str, bool]],
    member: str | None,
) -> Iterator[FileWarning]:
    """Check each table of a dbt manifest, given the exposures that read it by unique ID."""
    entries = PolicyEntryIndex(source.policy.list_entries(), member)
    models = [table for table in tables if not table.id.startswith("source.")]
    rules: dict[str, AssetRule | None] = {}
    for table in models:
        index = entries.find_matching_entry(entries.to_asset_id(table.asset))
        rules[table.asset] = None if index is None else entries.rules[index]
    schemas = {table.asset: table.schema for table in models}
    neighbors = find_export_neighbors(rules, schemas) if source.policy.closed else {}
    for table in models:
        if reason := describe_outside_exposure(exposures.get(table.id, {})) or neighbors.get(table.asset):
            names = [*table.columns, *re.findall(r"\w+", table.sql)]
            name = unescape_asset_names(table.asset)
            for warning in check_exposed_model(source, name, rules[table.asset], reason, names):
                yield warning | {"model": table.id, "model_column": ""}


def check_exposed_model(
    source: PolicySource,
    name: str,
    entry: AssetRule | None,
    reason: str,
    columns: Iterable[str],
) -> Iterator[FileWarning]:
    """Yield a warning if a model looks like an export for `reason`, and no entry decides whether it is one."""
    if not reason or (entry is not None and is_export_entry(entry)):
        return
    if entry is None or not is_explicit_export_decision(entry):
        message = f"{name} has no policy entry of its own, but it looks like an export ({reason})"
        hint = f'add an entry with pattern = {quote_toml_string(f"*/{name}")} and data_class = "outgoing" or "internal"'
    elif (
        not source.policy.closed and entry.data_class == "internal" and detect_personal_columns(name, columns)
    ):
        # In an open policy, `comity init` writes such an entry for every asset with personal columns, unreviewed.
        message = f"{name} is internal, but it may have personal columns and looks like an export ({reason})"
        hint = f'set data_class = "outgoing" in its entry, or "{EXCEPTION}" if it is not an export'
    else:
        return
    yield build_file_warning(source.lines.document.source, "asset_unclassified", message, hint)
