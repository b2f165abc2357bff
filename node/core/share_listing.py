"""Lists for a partner's node the partitions that this node shares with its organization.

Spec: docs/spec/sharing.md.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from comity.attestation.machines.releasing import back_to_copy, copy_record_id, has_results
from comity.node.core.core import CoalitionCore
from comity.node.store.rows import Head
from comity.protocol.bodies.execution import Actuation
from comity.protocol.exchange.frames import SharedSlot, SharesFrame
from comity.protocol.limits import SHARED_SLOTS_MAX


def shares_page(core: CoalitionCore, member: str, after: SharedSlot | None) -> SharesFrame:
    start = (after.asset, after.partition) if after is not None else ("", "")
    return SharesFrame(tuple(islice(_slots_after(core, member, start), SHARED_SLOTS_MAX)))


def _slots_after(core: CoalitionCore, member: str, start: tuple[str, str]) -> Iterator[SharedSlot]:
    may_wait = any(has_results(holder.holdings) for holder in core.coalitions)
    shared = (asset for asset, share in core.shares.items() if member in share.to)
    for asset in sorted(asset for asset in shared if asset >= start[0]):
        heads = sorted(core.store.heads(asset, coalition=core.coalition), key=lambda head: head.partition)
        if not heads and asset != start[0]:
            yield SharedSlot(asset)
        for head in (head for head in heads if (asset, head.partition) > start):
            last_copy = _last_copy(core, head, member) if may_wait else None
            yield SharedSlot(asset, head.partition, last_copy or head.actuation)


def _last_copy(core: CoalitionCore, head: Head, member: str) -> bytes | None:
    """The record by which a member may read a version that has waited. It can be newer than the head."""
    newest = core.holdings.get(head.actuation, Actuation)
    versions = back_to_copy(core.holdings, newest, member) if newest is not None else []
    return copy_record_id(core.holdings, versions[-1], member) if versions else None
