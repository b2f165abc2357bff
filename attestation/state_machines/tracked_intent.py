"""Keeps the requester's state of one intent in memory, and says which new records concern a waiting intent.

Spec: docs/spec/decision.md section 1.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

from comity.attestation.evaluation.tally import VoteRecord
from comity.protocol.bodies.execution import (
    Attestation,
    GroupEvaluation,
    Intent,
    Permit,
    Refusal,
    Transition,
    VoteRequest,
)
from comity.protocol.bodies.governance import Endorsement, OwnerPolicy, ReferenceValues
from comity.protocol.bodies.outcome import Cause, Need
from comity.protocol.errors import LocalProtocolError
from comity.protocol.limits import (
    VOTE_REQUEST_AGE_S_MAX,
    VOTE_REQUEST_BACKOFF_S_MAX,
    VOTE_REQUEST_BACKOFF_S_MIN,
    VOTE_REQUEST_PAST_S,
    VOTE_REQUESTS_PER_INTENT_MAX,
)
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, has_body_type

IntentStatus: TypeAlias = Literal[
    "asking", "permitted", "refused", "deferred", "held", "expired", "withdrawn"
]
"""The standing of an intent. `held` means that fewer members than a quorum answered.

It is a local state, and the node goes on by itself under the same intent."""
WAITING_STATUSES: Final[frozenset[IntentStatus]] = frozenset({"deferred", "held"})
"""The standings of intents that wait for news, or for the time of their next ask."""
UNDECIDED_STATUSES: Final[frozenset[IntentStatus]] = frozenset({"asking", *WAITING_STATUSES})
"""The standings of intents that may still be decided."""
FINAL_STATUSES: Final[frozenset[IntentStatus]] = frozenset({"refused", "expired", "withdrawn"})
"""The standings that never change again. A permitted intent is not among them: it may be asked for again."""

BATCH_SIZE_MIN: Final = 3
BATCHES_MAX: Final = 200
"""Events in which all waiting intents are looked at."""
KEYS_MAX: Final = 16_384
"""Keys that `NewRecordIndex` remembers, about 2 MB. If there are more, the news may concern every intent."""


@dataclass(slots=True)
class TrackedIntent:
    """One intent on its way to a decision.

    Attributes:
        considered: the records that were relied on, and the adverse records against them, by id.
        awaited: what else new records may speak of that concerns the intent, as in `VoteRequestRecords`.
        together: whether the classes have to be made together. If so, a permit is not used while some classes wait.
        collects: whether the first ask waits for vouchers, and for nothing else.
        waits_until: the end of the wait for votes. It is later if more of the lineage is sent.
        resent: by member, the ids of records that it lacked and that were sent with the same ask.
        meanwhile: the members that became reachable since the last ask; None if no news arrived.
    """

    intent: VerifiedRecord[Intent]
    offered: tuple[AnyRecord, ...]
    after: int = 0
    together: bool = False
    awaits_vouchers: bool = False
    status: IntentStatus = "asking"
    ask: VerifiedRecord[VoteRequest] | None = None
    attached: tuple[SignedRecord, ...] = ()
    considered: frozenset[bytes] = frozenset()
    watched: frozenset[bytes | str] = frozenset()
    votes: dict[str, VoteRecord] = field(default_factory=dict[str, VoteRecord])
    declined: dict[str, str] = field(default_factory=dict[str, str])
    request_count: int = 0
    requested_at: float = 0.0
    waits_until: float = 0.0
    next_request_at: float | None = None
    backoff: float = VOTE_REQUEST_BACKOFF_S_MIN
    fast_retries: int = 0
    reconnections: dict[str, int] = field(default_factory=dict[str, int])
    newly_reachable: set[str] | None = None
    permit: VerifiedRecord[Permit] | None = None
    refusal: VerifiedRecord[Refusal] | None = None
    causes: tuple[Cause, ...] = ()
    needs: tuple[Need, ...] = ()
    resent: dict[str, set[bytes]] = field(default_factory=dict[str, set[bytes]])

    def is_active(self) -> bool:
        """Whether news or time may change the standing. A permitted intent may have another ask scheduled."""
        return self.status in UNDECIDED_STATUSES or self.next_request_at is not None

    def is_waiting(self) -> bool:
        return self.status in WAITING_STATUSES

    @property
    def current_permit(self) -> VerifiedRecord[Permit] | None:
        """The permit, unless the intent is asked for again or has ended. It may have expired."""
        return self.permit if self.status == "permitted" else None

    def get_attestation(self) -> VerifiedRecord[Attestation] | None:
        """The evidence that the next ask names."""
        return next((record for record in self.offered if has_body_type(record, Attestation)), None)

    def is_too_old(self, now: float) -> bool:
        return now - self.intent.header.at > VOTE_REQUEST_AGE_S_MAX

    def is_from_future(self, now: float) -> bool:
        """Whether a clock that was ahead has dated it or its last ask. No later ask could have an earlier time."""
        last_t = self.ask.body.t if self.ask is not None else 0
        return max(self.intent.header.at, last_t, self.after) > now + VOTE_REQUEST_PAST_S

    def is_from_earlier_epoch(self, epoch: bytes) -> bool:
        """Whether the last ask was under an epoch before this one. Its needs may no longer apply."""
        return self.ask is not None and all(scope.epoch != epoch for scope in self.ask.body.epochs)

    def list_signed_votes(self) -> tuple[SignedRecord, ...]:
        """The votes on the last ask, including votes that no decision rests on: people are shown them all."""
        return tuple(vote.record for vote in self.votes.values())

    def is_waiting_on_resent_records(self) -> bool:
        """Whether a member was sent records that it lacked, and has not voted yet."""
        return any(sent and member not in self.votes for member, sent in self.resent.items())

    def require_last_vote_request(self) -> VerifiedRecord[VoteRequest]:
        """The ask that settles the intent. Raises `LocalProtocolError` if there was no ask."""
        if self.ask is None:
            raise LocalProtocolError(
                "cannot settle an intent that has no vote request; the members must first be asked to vote"
                " on it"
            )
        return self.ask


class NewRecordIndex:
    """The ids of records that arrived since the last look at the waiting intents, and the things that they speak of.

    Hundreds of intents may wait, and gathering the records for one of them takes longer than admitting a record. So the
    requester gathers again only for the intents that news may concern.

    A record may concern an intent in three ways: the intent lacked it, it is about a record that the intent relies on,
    or it speaks of owners, code or assets.
    """

    def __init__(self) -> None:
        self._keys: set[bytes | str] = set()
        self._patterns: set[str] = set()

    def add(self, record: AnyRecord) -> None:
        if len(self._keys) > KEYS_MAX:
            return
        self._keys.add(record.id)
        self._keys.update(record.header.subject)
        body = record.body
        if isinstance(body, OwnerPolicy):
            self._keys.add(record.member)
        elif isinstance(body, ReferenceValues):
            self._keys.update((*body.code, body.type or ""))
        elif isinstance(body, Endorsement):
            self._keys.add(body.type)
        elif isinstance(body, Transition):
            self._patterns.add(body.asset)

    def may_affect(self, tracked: TrackedIntent) -> bool:
        """Whether the records may change what an ask for this intent relies on, or what counts against it."""
        if len(self._keys) > KEYS_MAX:
            return True
        if not self._keys.isdisjoint(tracked.considered) or not self._keys.isdisjoint(tracked.watched):
            return True
        groups = tracked.intent.body.classes
        return any(matches_pattern(pattern, group.asset) for pattern in self._patterns for group in groups)


def compute_retry_backoff(request_count: int) -> float:
    """The pause after the next ask that is not answered, if this number of asks came before it."""
    return min(
        VOTE_REQUEST_BACKOFF_S_MIN * 2.0 ** min(request_count, VOTE_REQUESTS_PER_INTENT_MAX),
        VOTE_REQUEST_BACKOFF_S_MAX,
    )


def select_next_batch(waiting: list[TrackedIntent]) -> list[TrackedIntent]:
    """The intents that are looked at, or asked for, in one event. Each takes over a millisecond, and votes wait."""
    return waiting[: max(BATCH_SIZE_MIN, len(waiting) // BATCHES_MAX)]


def extract_decisive_fields(evaluations: Iterable[GroupEvaluation]) -> tuple[tuple[object, ...], ...]:
    """The parts of judgements that can change a decision. Notes and weights alone change nothing."""
    return tuple(
        (
            evaluation.outcome.mode,
            evaluation.outcome.extent,
            evaluation.outcome.obligations,
            evaluation.outcome.needs,
            evaluation.live,
        )
        for evaluation in evaluations
    )
