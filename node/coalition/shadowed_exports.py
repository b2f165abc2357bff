"""Finds export patterns and row filters that earlier policy entries shadow, for `publish`, `lint`, and `review`."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING

from comity.node.client.export_schemas import OUTGOING
from comity.node.coalition.protections import AssetProtections, build_example_asset_ids
from comity.node.coalition.warnings import FileWarning, build_key_warning
from comity.node.derived_state.export_entries import EXCEPTION, is_export_entry
from comity.protocol.decision_inputs.value_obligations import ROW_FILTERS
from comity.protocol.serialization.identifiers import (
    are_patterns_overlapping,
    is_pattern_within,
    matches_pattern,
)
from comity.protocol.serialization.name_escaping import AssetName, unescape_asset_names

if TYPE_CHECKING:
    from comity.node.coalition.governance_files import PolicySource
    from comity.protocol.bodies.governance import AssetRule, Policy
    from comity.protocol.bodies.outcome import Obligation


def _can_shadow(entry: AssetRule) -> bool:
    return not is_export_entry(entry) and entry.data_class != EXCEPTION


def find_shadowed_exports(source: PolicySource, assets: Collection[str] = ()) -> Iterator[FileWarning]:
    """Yield a warning for each export entry in a policy that is shadowed by an earlier, non-export entry.

    The first matching entry wins, so the shadowed assets are not protected as exports. An earlier entry with the data
    class `internal/exception` is deliberate, and causes no warning.

    Args:
        assets: the IDs of known assets. The warning lists those that are shadowed, in addition to the earlier entry's
            pattern.
    """
    policy = source.policy
    earlier = list[str]()
    for position, entry in enumerate(policy.assets):
        if not is_export_entry(entry):
            is_covered = any(
                is_pattern_within(entry.pattern, other.pattern) for other in policy.assets[:position]
            )
            if _can_shadow(entry) and not is_covered:
                earlier.append(entry.pattern)
            continue
        shadowing = [pattern for pattern in earlier if are_patterns_overlapping(pattern, entry.pattern)]
        matched = [asset for asset in assets if matches_pattern(entry.pattern, asset)] if shadowing else []
        shadowed = [asset for asset in matched if (first := policy.find_entry(asset)) and _can_shadow(first)]
        # The `pattern_behind` warning already reports an entry that never applies, but it doesn't list any assets.
        shadowed += (pattern for pattern in shadowing if not is_pattern_within(entry.pattern, pattern))
        if names := sorted({AssetName.from_id(name).unescaped_path for name in shadowed}):
            yield build_key_warning(
                source.lines.document,
                ("assets", position, "pattern"),
                "export_shadowed",
                f"earlier entries shadow {unescape_asset_names(entry.pattern)}, so these assets are not protected as"
                f" exports: {', '.join(names)}",
                f'if they are exports, remove the earlier entries or set their data_class to "{OUTGOING}"; if they are'
                f' deliberately internal, set it to "{EXCEPTION}"',
            )


def find_bypassed_filters(before: Policy, after: Policy) -> Iterator[tuple[AssetRule, str]]:
    """Yield each export's entry that lacks a row filter that a later, broader entry has gained, with a message."""
    for position, broad in enumerate(after.assets):
        exports = [
            entry
            for entry in after.assets[:position]
            if is_export_entry(entry) and is_pattern_within(entry.pattern, broad.pattern)
        ]
        if not exports:
            continue
        earlier = _list_row_filters(before, broad.pattern)
        gained = [each for each in _list_row_filters(after, broad.pattern) if each not in earlier]
        for export in exports if gained else ():
            if not all(each in _list_row_filters(after, export.pattern) for each in gained):
                message = (
                    f"The new row filter of {unescape_asset_names(broad.pattern)} doesn't apply to"
                    f" {unescape_asset_names(export.pattern)}, whose own entry matches first. Add the filter to that"
                    " entry too"
                )
                yield export, message


def _list_row_filters(policy: Policy, pattern: str) -> list[Obligation]:
    asset = build_example_asset_ids(pattern)[0]
    if (entry := policy.find_entry(asset)) is None:
        return []
    obligations = AssetProtections.from_rules(policy.rules, entry, asset, ()).obligations
    return [obligation for obligation in obligations if obligation.code in ROW_FILTERS]
