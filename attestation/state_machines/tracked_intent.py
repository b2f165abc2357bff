"""The requester's in-memory state for one intent, and an index of which new records may affect a waiting intent.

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
"""The status of an intent. `held` means that fewer members than a quorum responded.

That status is local, and the node retries automatically with the same intent.
"""
WAITING_STATUSES: Final[frozenset[IntentStatus]] = frozenset({"deferred", "held"})
"""The statuses of intents that are waiting for new records, or for the time of their next vote request."""
UNDECIDED_STATUSES: Final[frozenset[IntentStatus]] = frozenset({"asking", *WAITING_STATUSES})
"""The statuses of intents that may still be decided."""
FINAL_STATUSES: Final[frozenset[IntentStatus]] = frozenset({"refused", "expired", "withdrawn"})
"""The statuses that never change again. `permitted` isn't final, because votes may be requested again."""

BATCH_SIZE_MIN: Final = 3
BATCHES_MAX: Final = 200
"""The number of events over which a pass through all waiting intents is spread."""
KEYS_MAX: Final = 16_384
"""The maximum number of keys in a `NewRecordIndex`, about 2 MB. Above this limit, every intent is assumed to be
affected.
"""


@dataclass(slots=True)
class TrackedIntent:
    """The requesting node's state for one intent, from its submission to its decision.

    Attributes:
        considered: the IDs of the supporting records that the intent's vote requests have used, plus any revocations or
            similar records against them.
        watched: other IDs and names to watch for, such as those of missing records and of the inputs' owners. A new
            record that refers to one of them may affect the intent.
        together: whether the outputs must be written together. If so, a permit isn't used while some outputs are still
            waiting.
        awaits_vouchers: whether the first vote request is waiting for vouchers and nothing else.
        waits_until: the deadline for votes. It is extended when a voter is sent lineage records that it lacked.
        resent: for each member, the IDs of the missing records that were sent to it for the current vote request.
        newly_reachable: the members that became reachable since the last vote request. An empty set means that only new
            records arrived, and `None` means that nothing changed.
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
        """Check whether new records or the passage of time may still change the intent's status.

        This includes a permitted intent that has another vote request scheduled.
        """
        return self.status in UNDECIDED_STATUSES or self.next_request_at is not None

    def is_waiting(self) -> bool:
        return self.status in WAITING_STATUSES

    @property
    def current_permit(self) -> VerifiedRecord[Permit] | None:
        """The permit, which may have expired, or `None` unless the intent's status is `permitted`."""
        return self.permit if self.status == "permitted" else None

    def get_attestation(self) -> VerifiedRecord[Attestation] | None:
        """Return the attestation evidence that the next vote request will list, or `None` if there is none."""
        return next((record for record in self.offered if has_body_type(record, Attestation)), None)

    def is_too_old(self, now: float) -> bool:
        return now - self.intent.header.at > VOTE_REQUEST_AGE_S_MAX

    def is_from_future(self, now: float) -> bool:
        """Check whether the intent or its last vote request has a future timestamp, because a clock was ahead.

        In that case, the next vote request can't use the current time, because each request's timestamp must be later
        than the last.
        """
        last_t = self.ask.body.t if self.ask is not None else 0
        return max(self.intent.header.at, last_t, self.after) > now + VOTE_REQUEST_PAST_S

    def is_from_earlier_epoch(self, epoch: bytes) -> bool:
        """Check whether the last vote request was sent under an epoch before `epoch`.

        If so, the requirements that its votes reported, such as approvals, may be obsolete.
        """
        return self.ask is not None and all(scope.epoch != epoch for scope in self.ask.body.epochs)

    def list_signed_votes(self) -> tuple[SignedRecord, ...]:
        """Return all votes on the last request, including those that no decision uses, because people see them all."""
        return tuple(vote.record for vote in self.votes.values())

    def is_waiting_on_resent_records(self) -> bool:
        """Check whether a member was sent records that it lacked, and hasn't voted yet."""
        return any(sent and member not in self.votes for member, sent in self.resent.items())

    def require_last_vote_request(self) -> VerifiedRecord[VoteRequest]:
        """Return the intent's most recent vote request.

        Raises:
            `LocalProtocolError`: if no vote request has been sent.
        """
        if self.ask is None:
            raise LocalProtocolError(
                "cannot settle an intent that has no vote request; the members must first be asked to vote"
                " on it"
            )
        return self.ask


class NewRecordIndex:
    """A summary of the records that arrived since the waiting intents were last reconsidered.

    It contains their IDs and what they refer to. Hundreds of intents may be waiting, and collecting the supporting
    records for each one is slow, so the node uses this summary to reconsider only the intents that may be affected.

    A new record can affect an intent in three ways:

    - The intent was missing that record.
    - The record is about another record that the intent relies on.
    - The record refers to the intent's owners, code, or assets.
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
        """Check whether the new records may change the evidence for or against the intent in `tracked`."""
        if len(self._keys) > KEYS_MAX:
            return True
        if not self._keys.isdisjoint(tracked.considered) or not self._keys.isdisjoint(tracked.watched):
            return True
        groups = tracked.intent.body.classes
        return any(matches_pattern(pattern, group.asset) for pattern in self._patterns for group in groups)


def compute_retry_backoff(request_count: int) -> float:
    """Return the delay after the next unanswered vote request, given how many requests came before it."""
    return min(
        VOTE_REQUEST_BACKOFF_S_MIN * 2.0 ** min(request_count, VOTE_REQUESTS_PER_INTENT_MAX),
        VOTE_REQUEST_BACKOFF_S_MAX,
    )


def select_next_batch(waiting: list[TrackedIntent]) -> list[TrackedIntent]:
    """Return the intents to reconsider, or to request votes on, in one event.

    The batch is limited because each intent takes over a millisecond, and incoming votes wait in the meantime.
    """
    return waiting[: max(BATCH_SIZE_MIN, len(waiting) // BATCHES_MAX)]


def extract_decisive_fields(evaluations: Iterable[GroupEvaluation]) -> tuple[tuple[object, ...], ...]:
    """Return the parts of `evaluations` that can change a decision, which excludes causes and weights."""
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
