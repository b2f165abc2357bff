"""Reads the signed changes to the recipients of this organization's shares.

They are local state, which must never be sent to another member.
"""

from __future__ import annotations

from collections.abc import Iterator

from comity.node.client.share_schemas import RecipientChangeEntry
from comity.node.core.core import CoalitionCore
from comity.node.store.state_rows import RecipientChangeRow
from comity.protocol.bodies.recipient_changes import RecipientChange, decode_recipient_change
from comity.protocol.limits import INT_MAX


def list_recipient_changes(
    core: CoalitionCore, asset: str, member: str, until: int = INT_MAX
) -> list[RecipientChangeEntry] | None:
    """List the changes to a member's access to a shared asset in one coalition, up to the time `until`, oldest first.

    Return `None` if the asset is or was shared but no change is on record, as for a share that predates these records.
    """
    changes = [
        RecipientChangeEntry(at, change.change, member)
        for at, change in _iter_changes(core, asset)
        if change.to == member and at <= until
    ]
    is_shared = asset in core.shares or asset in core.stopped_shares
    if is_shared and all(entry.change == "found_present" for entry in changes):
        return None
    return changes


def find_latest_changes(core: CoalitionCore) -> dict[tuple[str, str], RecipientChange]:
    """Return the latest signed change for each asset and member."""
    return {(change.asset, change.to): change for _, change in _iter_changes(core)}


def _iter_changes(core: CoalitionCore, *asset: str) -> Iterator[tuple[int, RecipientChange]]:
    for row in sorted(core.store.find_all(RecipientChangeRow, *asset), key=lambda row: row.position):
        if (change := decode_recipient_change(row.details)) is not None:
            yield row.at, change
