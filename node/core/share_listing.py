"""Lists, for a partner's node, the partitions that this node shares with that partner and the terms of each share.

Spec: docs/spec/sharing.md.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import accumulate, islice

import msgspec

from comity.attestation.state_machines.releases import (
    find_copy_record_id,
    list_versions_since_last_copy,
    uses_per_version_approval,
)
from comity.node.client.share_schemas import Share
from comity.node.core.core import CoalitionCore
from comity.node.store.rows import Head
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.exchange.frames import (
    ProblemFrame,
    SharedPartition,
    SharesFrame,
    SharesRequestFrame,
    ShareTerms,
)
from comity.protocol.limits import INTENT_PARTITIONS_MAX, PARTITIONING_BYTES_MAX, SHARED_SLOTS_MAX
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.identifiers import sha256


def build_shares_page(
    core: CoalitionCore, member: str, request: SharesRequestFrame
) -> SharesFrame | ProblemFrame:
    after = request.after
    start = (after.asset, after.partition) if after is not None else ("", "")
    if request.wants_terms:
        if core.shares and core.restore_state.find_unconfirmed_restore() is not None:
            # The backup may list a recipient that has since been removed, so let partners keep the terms that they
            # already have.
            return ProblemFrame("no_answer")
        awaiting = core.callbacks.find_recipients_awaiting_consent(core, member)
        revision = sha256(core.shares_revision + msgspec.json.encode(awaiting))
        if request.revision == revision:
            return SharesFrame(revision=revision)
        return _build_terms_page(_iter_share_terms(core, member, start[0], awaiting), revision)
    return SharesFrame(tuple(islice(_iter_shared_partitions(core, member, start), SHARED_SLOTS_MAX)))


def _build_terms_page(listed: Iterator[ShareTerms], revision: bytes) -> SharesFrame:
    page = list[ShareTerms]()
    size = 0
    for terms in listed:
        if len(page) == SHARED_SLOTS_MAX or size > PARTITIONING_BYTES_MAX:
            return SharesFrame(terms=tuple(page), revision=revision, has_more=True)
        page.append(terms)
        size += len(encode(terms))
    return SharesFrame(terms=tuple(page), revision=revision)


def _iter_share_terms(
    core: CoalitionCore, member: str, after: str, awaiting: Mapping[str, tuple[str, ...]]
) -> Iterator[ShareTerms]:
    """Yield the terms of each shared asset as `member` may see them.

    A member that is not a recipient learns only that an asset is restricted, and which recipients are waiting for
    that member's consent (`awaiting`).
    """
    shares = {**core.stopped_shares, **core.shares}
    for asset in sorted(asset for asset in shares if asset > after):
        share = shares[asset]
        if member in share.to:
            recipients = tuple(name for name in share.to if name in core.record_set.epoch.members)
            yield ShareTerms(
                asset,
                is_shared=True,
                is_restricted=share.is_restricted,
                recipients=recipients if share.is_restricted else (),
                partitioning=share.partitioning,
                stopped_partitions=_list_reported_stops(share),
            )
        elif share.is_restricted:
            yield ShareTerms(asset, is_restricted=True, recipients=awaiting.get(asset, ()))


def _list_reported_stops(share: Share) -> tuple[str, ...]:
    """Return as many of the most recently stopped partitions as fit in a share's terms."""
    keys = list(islice(reversed(share.stopped_partitions), INTENT_PARTITIONS_MAX))
    sizes = accumulate(len(key.encode()) for key in keys)
    return tuple(key for key, size in zip(keys, sizes, strict=True) if size <= PARTITIONING_BYTES_MAX)


def _iter_shared_partitions(
    core: CoalitionCore, member: str, start: tuple[str, str]
) -> Iterator[SharedPartition]:
    may_need_approval = any(
        uses_per_version_approval(other_core.record_set) for other_core in core.coalitions
    )
    shared = (asset for asset, share in core.shares.items() if member in share.to)
    for asset in sorted(asset for asset in shared if asset >= start[0]):
        heads = sorted(
            core.store.list_heads(asset, coalition=core.coalition), key=lambda head: head.partition
        )
        if not heads and asset != start[0]:
            yield SharedPartition(asset)
        for head in (head for head in heads if (asset, head.partition) > start):
            last_copy = _find_last_copy_record(core, head, member) if may_need_approval else None
            yield SharedPartition(asset, head.partition, last_copy or head.actuation)


def _find_last_copy_record(core: CoalitionCore, head: Head, member: str) -> bytes | None:
    """Return the ID of the record that most recently released a version of a partition to a member, or `None`.

    This applies to assets whose versions need approval before release. A version is approved some time after it is
    written, so the release record can be newer than the partition's latest materialization record.
    """
    newest = core.record_set.get(head.actuation, MaterializationRecord)
    versions = list_versions_since_last_copy(core.record_set, newest, member) if newest is not None else []
    return find_copy_record_id(core.record_set, versions[-1], member) if versions else None
