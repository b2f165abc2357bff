"""The messages that the machines leave in the outbox. The service sends them after every call."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import TypeAlias

from comity.node.store.rows import Head
from comity.protocol.exchange.frames import VoteRequestFrame, encode_frame
from comity.protocol.exchange.notices import PartitionHead
from comity.protocol.serialization.envelope import SignedRecord


@dataclass(frozen=True, slots=True)
class OutgoingVoteRequest:
    """An ask on its way to some members' nodes; `attached` are the records that travel with it."""

    vote_request: SignedRecord
    attached: tuple[SignedRecord, ...]
    members: tuple[str, ...]

    def to_frame(self) -> bytes:
        records = tuple(record.to_bytes() for record in self.attached)
        return encode_frame(VoteRequestFrame(ask=self.vote_request.to_bytes(), records=records))


@dataclass(frozen=True, slots=True)
class OutgoingRecords:
    """Records that concern other members."""

    frame: bytes
    members: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Announcement:
    """New records of this organization that others may want to pull: ids of governance records, and heads."""

    records: tuple[bytes, ...]
    heads: tuple[PartitionHead, ...]


def build_announcement(records: Iterable[SignedRecord], heads: Iterable[Head]) -> Announcement:
    """The news about records that this organization has just written, and about the heads that they raised."""
    governance = tuple(r.id for r in records if r.kind.select_log(r.header.outcome) == "governance")
    slot_heads = (
        PartitionHead(head.asset, head.generation, head.actuation, head.partition) for head in heads
    )
    return Announcement(governance, tuple(slot_heads))


@dataclass(frozen=True, slots=True)
class ScheduledWakeup:
    """Call `tick` at this time."""

    at: float


@dataclass(frozen=True, slots=True)
class IntentChanged:
    """An intent's standing changed. Callers that wait for the intent look again."""

    intent: bytes


@dataclass(frozen=True, slots=True)
class GovernanceChanged:
    """An epoch, a certificate, a policy or a revocation is new. The peers and the governed assets may have changed."""


@dataclass(frozen=True, slots=True)
class VouchersNeeded:
    """The first ask of an intent waits for vouchers."""


Outgoing: TypeAlias = (
    OutgoingVoteRequest
    | OutgoingRecords
    | Announcement
    | ScheduledWakeup
    | IntentChanged
    | GovernanceChanged
    | VouchersNeeded
)
