"""Finds the filter lists that a step relies on, and whose records predate a restore of the node.

The node applies such a list from an index in its backup, and can't tell whether the list was written again later. It
therefore tells the step which lists to look up, and decides from the step's evidence at the start.
"""

from __future__ import annotations

from collections.abc import Sequence

from comity.node.core.core import CoalitionCore
from comity.node.derived_state.exports import is_export
from comity.node.derived_state.filter_lists import (
    collect_applied_restrictions,
    find_latest_list_records,
    get_filter_list_ids,
)
from comity.node.derived_state.record_gaps import find_record_gaps
from comity.node.derived_state.salting import PermittedIntent
from comity.node.derived_state.versions import Version


def may_have_lost_write(core: CoalitionCore, version: Version) -> bool:
    """Check whether a restore has lost, or may have lost, the record of a later version."""
    return any(gap.kind in ("restore", "lost_write") for gap in find_record_gaps(core, version))


def find_restored_lists(
    permits: Sequence[PermittedIntent], inputs: Sequence[tuple[CoalitionCore, Version]]
) -> dict[str, tuple[CoalitionCore, Version]]:
    """Return the version of each such list, keyed by asset ID.

    A step relies on the lists in its permits. If it writes or reads an export, it also relies on the lists that were
    applied to its inputs. It never relies on a list that it writes.
    """
    if not permits or not permits[0][0].restore_state.read_restores():
        return {}
    core, first_intent, _ = permits[0]
    names = set[str]()
    outputs = set[str]()
    for _, intent, permit in permits:
        outputs.update(group.asset for group in intent.body.classes)
        for claim in permit.body.claims:
            names |= get_filter_list_ids(core, claim.obligations)
    by_asset = {version.body.asset: (coalition, version) for coalition, version in inputs}
    if any(is_export(core, asset) for asset in {*outputs, *by_asset}):
        applied = collect_applied_restrictions(core, (version for _, version in inputs))
        names |= get_filter_list_ids(core, applied)
    lists = dict[str, tuple[CoalitionCore, Version]]()
    for name in sorted(names - outputs):
        latest = find_latest_list_records(core, name, first_intent.header.realm)
        version = by_asset.get(name) or next(iter(latest), None)
        if version is not None and may_have_lost_write(*version):
            lists[name] = version
    return lists
