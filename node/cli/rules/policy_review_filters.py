"""Proposes, in `comity policy review`, an export's `subject`, and the list filters that other entries have."""

from __future__ import annotations

from comity.node.client.export_responses import ExportState
from comity.node.coalition.personal_column_names import guess_subject_column
from comity.node.coalition.policy_edits import PolicyEditor
from comity.protocol.decision_inputs.column_classes import filter_listed_columns
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS
from comity.protocol.serialization.toml_values import format_table_setting


def propose_subject(export: ExportState, policy: PolicyEditor) -> str:
    """Return the column by which to index an export, or `""` if its entry already has one, or none seems to fit."""
    entry = policy.find_entry(export.asset)
    if any(entry.get(setting) for setting in ("subject", *LIST_FILTERS)):
        return ""
    return guess_subject_column(export.asset, [column.name for column in export.columns])


def list_filter_advice(export: ExportState, policy: PolicyEditor) -> list[str]:
    """Return a line for each filter of another entry that may have been forgotten in an export's own entry."""
    own = policy.find_entry(export.asset)
    names = [column.name for column in export.columns]
    advice: dict[str, str] = {}
    for setting in (setting for setting in LIST_FILTERS if not own.get(setting)):
        for entry in policy.document.values.get("assets", ()):
            for column, value in entry.get(setting, {}).items():
                if filter_listed_columns(names, [column]):
                    name = value if isinstance(value, str) else value["list"]
                    line = format_table_setting(setting, column, name)
                    text = f"{entry['pattern']} is filtered with {name}. If that list applies here too, add: {line}"
                    advice.setdefault(line, text)
    return list(advice.values())
