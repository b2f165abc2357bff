"""Finds the entries that a new allowlist could undo: one that was removed, or one left behind by a renamed export.

The node can't see a project's code, so it can't tell a renamed export from a new one. It compares their columns.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Final

from comity.node.client.export_responses import ExportState
from comity.node.client.export_schemas import OUTGOING
from comity.node.coalition.policy_edits import PolicyEditor
from comity.node.derived_state.export_entries import has_wildcard, is_default_entry, is_export_entry
from comity.protocol.bodies.governance import Policy
from comity.protocol.decision_inputs.column_classes import filter_listed_columns

_LIST_FILTERS: Final = ("without_listed", "only_listed")
_ROW_SETTINGS: Final = (*_LIST_FILTERS, "without_flagged", "min_group", "min_count")
_PROTECTED_COLUMN_SETTINGS: Final = ("mask", "pseudonymize", "generalize", "drop", "withhold")


def is_entry_removed(asset: str, entry: Mapping[str, Any], published: Iterable[Policy]) -> bool:
    """Check whether an export without an allowlist once had one, or has lost its own entry.

    Args:
        entry: the entry that matches the asset in the policy file.
        published: the active and earlier versions of the policy.
    """
    has_own_entry = bool(entry) and not is_default_entry(entry["pattern"], entry["data_class"])
    for old in (policy.find_entry(asset) for policy in published):
        if old is None or not is_export_entry(old):
            continue
        if old.export is not None and (
            old.export.columns or (old.export.withheld and "withhold" not in entry)
        ):
            return True
        if not has_own_entry and not has_wildcard(old.pattern):
            return True
    return False


def find_stricter_entry(
    export: ExportState,
    kept: Collection[str],
    others: Sequence[ExportState],
    policy: PolicyEditor,
    existing: Collection[str],
    *,
    is_shared: bool,
) -> int | None:
    """Return the index of an entry that may have been written for this export, and protects more than `kept` would.

    Args:
        kept: the columns that the export's first allowlist would have.
        existing: the assets that are known to still be in the project, so that their entries weren't left behind.
        is_shared: whether the policy is shared with partners, whose entries match none of our exports.
    """
    own = policy.find_entry(export.asset)
    names = [column.name for column in export.columns]
    in_use = [own, *map(policy.find_entry, existing)]
    matches: dict[int, int] = {}
    for index, entry in enumerate(policy.document.values.get("assets", ())):
        if entry in in_use or not ("keep" in entry or entry["data_class"].startswith(OUTGOING)):
            continue
        matching = [other for other in others if policy.find_entry(other.asset) == entry]
        if is_shared and not matching:
            continue

        # Collect the columns that the entry protects, including those that its allowlist omits.
        protected = {name for key in _PROTECTED_COLUMN_SETTINGS for name in entry.get(key, ())}
        allowed = {*entry.get("keep", ()), *entry.get("keep_personal", ())} - {"*"}
        if allowed:
            returned = {column.name for other in matching for column in other.columns}
            protected |= returned.difference(filter_listed_columns(returned, allowed))

        # The entry fits if the export has the ID column of its list filter, or at least half of its columns.
        ids = [name for key in _LIST_FILTERS for name in entry.get(key, ())]
        shared = len(filter_listed_columns(allowed | protected, names))
        if not filter_listed_columns(ids, names) and 2 * shared < max(1, len(allowed | protected)):
            continue

        removes_rows = any(entry.get(key) and not own.get(key) for key in _ROW_SETTINGS)
        if removes_rows or filter_listed_columns(kept, protected):
            matches[index] = shared
    return max(matches, key=matches.__getitem__, default=None)
