"""The events that a requester handles, and the effects that it returns."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from comity.attestation.machines.pending_intent import Standing
from comity.protocol.bodies.execution import Claim
from comity.protocol.writing.envelope import SignedRecord


@dataclass(frozen=True, slots=True)
class IntentFiled:
    """An intent of this organization, with records that came with it (a launch ticket, evidence).

    Attributes:
        after: the last t of an ask in an earlier process. New asks have a later t.
        asks: the number of asks in earlier processes. The limit of asks and the growing pauses apply to all processes.
        together: as in `TrackedIntent`.
        attests: whether a device is about to give evidence. The first ask waits for it, for a limited time.
        collects: whether vouchers are about to be collected. The first ask waits for them in the same way.
    """

    intent: SignedRecord
    offered: tuple[SignedRecord, ...] = ()
    after: int = 0
    asks: int = 0
    together: bool = False
    attests: bool = False
    collects: bool = False


@dataclass(frozen=True, slots=True)
class EvidenceArrived:
    """New evidence replaces that of an intent. With `asks`, the members are asked again in any case."""

    intent: bytes
    attestation: SignedRecord
    asks: bool


@dataclass(frozen=True, slots=True)
class VoteArrived:
    ask: bytes
    vote: SignedRecord


@dataclass(frozen=True, slots=True)
class VoterAbstained:
    """A voter abstains. `missing` are records that it wants with the ask."""

    member: str
    ask: bytes
    code: str
    missing: tuple[bytes, ...] = ()


@dataclass(frozen=True, slots=True)
class NewsArrived:
    """Records were admitted, or members became reachable: deferred intents may go on."""

    members: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class AskAgain:
    """Open a new t for an intent now: its permit expired unused, or an operator wants it."""

    intent: bytes


@dataclass(frozen=True, slots=True)
class IntentWithdrawn:
    """An undecided intent is withdrawn. The sender of this event also informs the other members, by a revocation."""

    intent: bytes


@dataclass(frozen=True, slots=True)
class PermitNarrowed:
    """Another coalition permits less of the same work. The votes of a permit support every narrower claim."""

    intent: bytes
    claims: tuple[Claim, ...]


@dataclass(frozen=True, slots=True)
class TimePassed:
    pass


Event: TypeAlias = (
    IntentFiled
    | EvidenceArrived
    | VoteArrived
    | VoterAbstained
    | NewsArrived
    | AskAgain
    | IntentWithdrawn
    | PermitNarrowed
    | TimePassed
)


@dataclass(frozen=True, slots=True)
class StoreOwn:
    """Commit these own records to the store before any effect that follows."""

    records: tuple[SignedRecord, ...]


@dataclass(frozen=True, slots=True)
class SendAsk:
    """Ask these members (the own one among them). `attached` are the execution records that the ask names."""

    ask: SignedRecord
    attached: tuple[SignedRecord, ...]
    members: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class StandingChanged:
    """An intent's standing changed."""

    intent: bytes
    standing: Standing


@dataclass(frozen=True, slots=True)
class WakeAt:
    """Send `TimePassed` at this time, in seconds."""

    at: float


Effect: TypeAlias = StoreOwn | SendAsk | StandingChanged | WakeAt
