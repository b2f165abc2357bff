"""Finds the assets that are internal only by default, although they are stored among exports.

Access is often granted to a whole schema or folder, so the recipients of those exports may be able to read them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Final

from comity.node.derived_state.export_entries import (
    is_explicit_export_decision,
    is_export_entry,
    is_internal_wildcard,
    is_retired,
)
from comity.protocol.bodies.governance import AssetRule

NEIGHBOR_REASON_PREFIX: Final = "it is stored among the exports in "


def find_export_neighbors(
    entries: Mapping[str, AssetRule | None], schemas: Mapping[str, str]
) -> dict[str, str]:
    """Map each undecided asset to a reason, if at least half of the assets in its schema or folder are exports.

    `entries` has the policy entry of each asset path. An asset without a custom schema in `schemas` is grouped by its
    key prefix. Assets that have neither are skipped, because the default schema usually mixes both kinds of tables.
    """
    groups = defaultdict[str, list[str]](list)
    for name, entry in entries.items():
        group = schemas.get(name) or name.rpartition("/")[0]
        if group and not (entry and is_retired(entry)):
            groups[group].append(name)
    reasons: dict[str, str] = {}
    for group, names in groups.items():
        others = [name for name in names if not ((entry := entries[name]) and is_export_entry(entry))]
        if 2 * len(others) <= len(names):
            reasons |= {
                name: NEIGHBOR_REASON_PREFIX + group for name in others if _is_undecided(entries[name])
            }
    return reasons


def _is_undecided(entry: AssetRule | None) -> bool:
    return entry is None or (is_internal_wildcard(entry) and not is_explicit_export_decision(entry))
