"""Finds the entries that a new allowlist could undo: one that was removed, or one left behind by a renamed export.

The node can't see a project's code, so it can't tell a renamed export from a new one. It compares their columns,
inputs, and locations.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from comity.node.client.export_responses import ExportState
from comity.node.client.export_schemas import OUTGOING
from comity.node.coalition.policy_edits import PolicyEditor
from comity.node.derived_state.export_entries import has_wildcard, is_default_entry, is_export_entry
from comity.protocol.bodies.governance import Policy
from comity.protocol.decision_inputs.column_classes import filter_listed_columns

_LIST_FILTERS: Final = ("without_listed", "only_listed")
_ROW_SETTINGS: Final = (*_LIST_FILTERS, "without_flagged", "min_group", "min_count")
_PROTECTED_COLUMN_SETTINGS: Final = ("mask", "pseudonymize", "generalize", "drop", "withhold")


class _Likeness(NamedTuple):
    """What two exports have in common, with the strongest evidence first."""

    destination: bool = False
    source: bool = False
    inputs: bool = False


@dataclass(frozen=True, slots=True)
class EarlierEntries:
    """The entries that may have been written for an export, by their indexes in the policy."""

    candidates: list[int]
    """The most likely entry comes first."""
    safest: int | None
    """The entry to copy, or `None` if each likely entry lacks a protection of another candidate."""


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


def find_earlier_entries(
    export: ExportState,
    kept: Collection[str],
    others: Sequence[ExportState],
    policy: PolicyEditor,
    existing: Collection[str],
    *,
    is_shared: bool,
) -> EarlierEntries | None:
    """Return the entries that may have been written for this export, if any protects more than `kept` would.

    Args:
        kept: the columns that the export's first allowlist would have.
        existing: the assets that are known to still be in the project, so that their entries weren't left behind.
        is_shared: whether the policy is shared with partners, whose entries match none of our exports.
    """
    own = policy.find_entry(export.asset)
    names = [column.name for column in export.columns]
    in_use = [own, *map(policy.find_entry, existing)]
    entries = policy.document.values.get("assets", ())
    matches: dict[int, tuple[_Likeness, int]] = {}
    has_stricter = False
    for index, entry in enumerate(entries):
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

        # The entry fits if the export has its destination, the ID column of its list filter, or half of its columns.
        likeness = max((_compare_exports(export, other) for other in matching), default=_Likeness())
        ids = [name for key in _LIST_FILTERS for name in entry.get(key, ())]
        shared = len(filter_listed_columns(allowed | protected, names))
        has_columns = filter_listed_columns(ids, names) or 2 * shared >= max(1, len(allowed | protected))
        if not has_columns and not likeness.destination:
            continue

        removes_rows = any(entry.get(key) and not own.get(key) for key in _ROW_SETTINGS)
        is_stricter = removes_rows or bool(filter_listed_columns(kept, protected))
        has_stricter |= is_stricter
        # An entry without an allowlist has nothing to carry over, unless it is stricter.
        if is_stricter or (allowed and any(likeness)):
            matches[index] = likeness, shared
    if not has_stricter:
        return None

    # Only a destination identifies an export well enough to disregard the row filters of less likely candidates.
    candidates = sorted(matches, key=matches.__getitem__, reverse=True)
    best, _ = matches[candidates[0]]
    likely = [index for index in candidates if matches[index][0] == best]
    for index in likely:
        exposed = _list_exposed_columns(entries[index], names)
        rivals = likely if best.destination else candidates
        if all(_has_row_settings(entries[index], entries[other]) for other in rivals) and all(
            exposed <= _list_exposed_columns(entries[other], names) for other in likely
        ):
            return EarlierEntries(candidates, index)
    return EarlierEntries(candidates, None)


def _compare_exports(export: ExportState, other: ExportState) -> _Likeness:
    return _Likeness(
        destination=bool(export.destination) and export.destination == other.destination,
        source=bool(export.source) and export.source == other.source,
        inputs=bool(export.inputs) and set(export.inputs) == set(other.inputs),
    )


def _has_row_settings(entry: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    """Check whether an entry has every setting with which another entry removes rows."""
    return all(entry.get(key) == other[key] for key in _ROW_SETTINGS if other.get(key))


def _list_exposed_columns(entry: Mapping[str, Any], names: Sequence[str]) -> set[str]:
    """Return the columns in `names` that an entry exports unchanged."""
    allowed = {*entry.get("keep", ()), *entry.get("keep_personal", ())}
    protected = {name for key in _PROTECTED_COLUMN_SETTINGS for name in entry.get(key, ())}
    exported = names if "*" in allowed else filter_listed_columns(names, allowed)
    return set(exported).difference(filter_listed_columns(names, protected))
