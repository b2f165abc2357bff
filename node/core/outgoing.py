"""Defines the outgoing messages and notifications that a coalition's voting logic (`CoalitionCore`) queues.

`CoalitionCore` never uses the network itself. Instead, `CoalitionService` processes the queue, called the *outbox*,
after every call to `CoalitionCore`.
"""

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
    """A vote request to send to the nodes of `members`, together with the `attached` records."""

    vote_request: SignedRecord
    attached: tuple[SignedRecord, ...]
    members: tuple[str, ...]

    def to_frame(self) -> bytes:
        records = tuple(record.to_bytes() for record in self.attached)
        return encode_frame(VoteRequestFrame(ask=self.vote_request.to_bytes(), records=records))


@dataclass(frozen=True, slots=True)
class OutgoingRecords:
    """A network message that contains encoded records, together with the members to send it to."""

    frame: bytes
    members: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Announcement:
    """An announcement of this organization's new governance records and asset versions, which peers may pull."""

    records: tuple[bytes, ...]
    heads: tuple[PartitionHead, ...]


def build_announcement(records: Iterable[SignedRecord], heads: Iterable[Head]) -> Announcement:
    """Build an announcement of the records that this organization just wrote and the resulting latest versions."""
    governance = tuple(r.id for r in records if r.kind.select_log(r.header.outcome) == "governance")
    slot_heads = (
        PartitionHead(head.asset, head.generation, head.actuation, head.partition) for head in heads
    )
    return Announcement(governance, tuple(slot_heads))


@dataclass(frozen=True, slots=True)
class ScheduledWakeup:
    """A queued request for `CoalitionService` to call `CoalitionCore.process_timers` at the time `at`."""

    at: float


@dataclass(frozen=True, slots=True)
class IntentChanged:
    """A notification that an intent's status changed, so callers that are waiting on the intent should check again."""

    intent: bytes


@dataclass(frozen=True, slots=True)
class GovernanceChanged:
    """A notification that a new epoch, certificate, policy, or revocation has arrived.

    The peers and the governed assets may have changed as a result.
    """


@dataclass(frozen=True, slots=True)
class VouchersNeeded:
    """A notification that an intent needs vouchers before its first vote request can be sent."""


Outgoing: TypeAlias = (
    OutgoingVoteRequest
    | OutgoingRecords
    | Announcement
    | ScheduledWakeup
    | IntentChanged
    | GovernanceChanged
    | VouchersNeeded
)
