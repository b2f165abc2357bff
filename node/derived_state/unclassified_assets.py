"""Finds unclassified assets, which may be exports that a closed policy has missed.

An asset is unclassified if all of the following are true:

- It has personal columns.
- No other asset reads it.
- The only policy entries that match it are wildcards with the data class `internal`.
"""

from __future__ import annotations

from comity.attestation.evaluation.inherited_classes import ALL_COLUMNS_KEY, get_column_labels
from comity.node.client.export_schemas import UNCLASSIFIED_MARKER, ReturnedColumns
from comity.node.client.problems import format_truncated_list
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name
from comity.node.derived_state.audit_mode_outcomes import predict_personal_columns
from comity.node.derived_state.export_entries import is_internal_wildcard
from comity.node.derived_state.exports import has_closed_policy, is_extract_or_pooling_asset
from comity.node.derived_state.filter_lists import is_filter_list
from comity.node.derived_state.returned_columns import find_returned_columns
from comity.node.derived_state.undeclared_columns import compute_column_classes
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.column_classes import PERSONAL, compute_matching_keys
from comity.protocol.serialization.name_escaping import AssetName, escape_column_name, unescape_column_name
from comity.protocol.serialization.toml_values import quote_toml_string
from comity.protocol.serialization.verified import VerifiedRecord


def is_any_policy_closed(core: CoalitionCore) -> bool:
    return any(map(has_closed_policy, core.coalitions.list_active_cores()))


def is_internal_by_default(core: CoalitionCore, asset: str) -> bool:
    """Check whether an asset is internal only by default under a closed policy.

    This means that no coalition has explicitly decided whether the asset is an export.
    """
    coalitions = core.coalitions.list_active_cores()
    closed = list(filter(has_closed_policy, coalitions))
    if (
        not closed
        or AssetName.from_id(asset).member != core.identity.member
        or is_extract_or_pooling_asset(asset)
    ):
        return False
    entries = {
        coalition: [
            entry for bundle in coalition.policies if (entry := bundle.find_asset_rule(asset)) is not None
        ]
        for coalition in coalitions
    }
    if not all(is_internal_wildcard(entry) for matching in entries.values() for entry in matching):
        return False
    return any(coalition.is_sole_member or len(coalitions) == 1 or entries[coalition] for coalition in closed)


def find_personal_columns(core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]) -> list[str]:
    """Return a version's personal columns.

    If Comity never saw the version's data, the version is assumed to have the same columns as its inputs.
    """
    names = list(version.body.content.columns)
    if not names and (returned_columns := find_returned_columns(core, version.body.asset)):
        names = list(map(escape_column_name, returned_columns.columns))
    if not names and version.body.content.bound_by == "nothing":
        inputs = core.record_set.get_all(version.body.inputs, MaterializationRecord)
        names = sorted({name for source in inputs for name in source.body.content.columns})
    classified = compute_column_classes(core, version)
    keys = {key for label, label_keys in classified.items() if label[0] == PERSONAL for key in label_keys}
    return [
        unescape_column_name(name) for name in names if keys & {ALL_COLUMNS_KEY, *compute_matching_keys(name)}
    ]


def find_reported_personal_columns(core: CoalitionCore, returned_columns: ReturnedColumns) -> list[str]:
    """Return the columns reported by a step in audit mode whose names, values, or sources indicate personal data."""
    personal = {escape_column_name(profile.name) for profile in returned_columns.shapes if profile.contact}
    for coalition in core.coalitions.list_active_cores():
        if (governance := coalition.record_set.get_governance()) is not None:
            labels = get_column_labels(
                governance, (), map(escape_column_name, returned_columns.columns), returned_columns.asset
            )
            personal.update(name for name in labels if any(label[0] == PERSONAL for label in labels[name]))
        inherited = predict_personal_columns(coalition, returned_columns.asset, returned_columns.columns)
        personal.update(map(escape_column_name, inherited))
    return [name for name in returned_columns.columns if escape_column_name(name) in personal]


def may_be_unclassified(core: CoalitionCore, asset: str) -> bool:
    """Check whether an asset would count as unclassified if it had personal columns.

    This is true if the asset is internal only by default and has no known downstream reader. The assets that a list
    filters count as its readers.
    """
    if not is_internal_by_default(core, asset) or is_filter_list(core, asset):
        return False
    returned_columns = find_returned_columns(core, asset)
    return returned_columns is None or not returned_columns.has_reader


def check_new_version_classified(core: CoalitionCore, asset: str, version_id: bytes) -> list[str]:
    """Return a warning if a newly recorded version belongs to an unclassified asset."""
    if not may_be_unclassified(core, asset):
        return []
    coalition_core = core.coalitions.find_core_with_record(version_id, core)
    version = coalition_core.record_set.get(version_id, MaterializationRecord)
    records = (
        [(coalition_core, version), *core.coalitions.find_counterpart_records(coalition_core, version)]
        if version is not None
        else []
    )
    columns = (name for coalition, record in records for name in find_personal_columns(coalition, record))
    return _format_warning(core, asset, list(dict.fromkeys(columns)))


def check_reported_columns_classified(core: CoalitionCore, returned_columns: ReturnedColumns) -> list[str]:
    """Return a warning if the columns that a step reported belong to an unclassified asset."""
    if not may_be_unclassified(core, returned_columns.asset):
        return []
    return _format_warning(
        core, returned_columns.asset, find_reported_personal_columns(core, returned_columns)
    )


def _format_warning(core: CoalitionCore, asset: str, columns: list[str]) -> list[str]:
    if not columns:
        return []
    pattern = quote_toml_string(f"*/{AssetName.from_id(asset).unescaped_path}")
    warning = (
        f"{format_local_asset_name(core, asset)}{UNCLASSIFIED_MARKER}"
        f" its step handles personal columns ({format_truncated_list(columns)}), no"
        " known asset reads it, and it is internal only by default. If it is an export, no allowlist protects it."
        f' Give it an entry with pattern = {pattern} and data_class = "outgoing" or "internal" above the wildcards,'
        " and publish the policy."
    )
    return [warning]
