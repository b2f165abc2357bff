"""Requests votes on an intent, signs its permit or refusal, and retries or expires it while it is deferred.

This state machine does no I/O: `handle(now, event) -> effects`. Only the requester's node starts a new voting round,
which is identified by its time `t`. It does so when a new record changes the available evidence, when a member that
didn't vote becomes reachable, or when the votes time out.

Invariants:

1. There are never two vote requests for the same intent and `t`.
2. A vote request is stored before it is sent, and a permit is stored before it is used.
3. Choosing among the votes gives no advantage, because the tally alone decides what they support.

Spec: docs/spec/decision.md sections 1 and 5.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, TypeAlias

import msgspec

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.evaluation.evaluation_context import EvaluationFault
from comity.attestation.evaluation.evaluator import evaluate_vote_request
from comity.attestation.evaluation.reviews import is_unexpired_code_statement
from comity.attestation.evaluation.tally import (
    PermitTally,
    RefusalTally,
    UndecidedTally,
    can_permit_improve,
    find_contradicted_voters,
    find_pending_needs,
    select_countable_votes,
    tally_votes,
)
from comity.attestation.state_machines.evaluation_context import (
    build_evaluation_context,
    find_adverse_records,
)
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.tracked_intent import (
    FINAL_STATUSES,
    UNDECIDED_STATUSES,
    IntentStatus,
    TrackedIntent,
    compute_retry_backoff,
    extract_decisive_fields,
    select_next_batch,
)
from comity.attestation.state_machines.vote_request_records import (
    VOTES_WAIT_S,
    VoteRequestRecords,
    compute_vote_timeout_s,
    gather_supporting_records,
    select_attached_records,
    select_records_within_size,
)
from comity.protocol.bodies.execution import Claim, Intent, Observation, Permit, Refusal, Vote
from comity.protocol.bodies.outcome import OutcomeKind, merge_reasons
from comity.protocol.decision_inputs.record_dependencies import collect_lineage
from comity.protocol.errors import LocalProtocolError
from comity.protocol.limits import (
    FRAME_BYTES_MAX,
    START_MARGIN_S,
    VOTE_REQUEST_AGE_S_MAX,
    VOTE_REQUEST_AHEAD_S,
    VOTE_REQUEST_BACKOFF_S_MAX,
    VOTE_REQUEST_PAST_S,
    VOTE_REQUESTS_PER_INTENT_MAX,
)
from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import VerifiedRecord

MIN_REQUEST_INTERVAL_S: Final = 1.0
"""The minimum time between two vote requests for one intent when updates arrive. A request's `t` is a whole second and
is never reused.
"""

EVIDENCE_WAIT_S: Final = 30.0
"""How long the first vote request waits for hardware evidence or vouchers. Otherwise the intent could be permitted
without them.
"""

REPLACEMENT_VOTES_WAIT_S: Final = 3 * VOTES_WAIT_S
"""How long to keep resending a request to unresponsive members if the permit would otherwise need a possibly dishonest
vote. A single lost message is common.
"""

FAST_RETRIES_MAX: Final = 5
"""The maximum number of early retries per intent and epoch for a member that reports that it is starting or lacks
part of the lineage.

Without a limit, a dishonest member could report this indefinitely.
"""
RECONNECT_RETRIES_MAX: Final = 3
"""The maximum number of early retries per intent because one particular member has reconnected.

A dishonest member can disconnect and reconnect at will, and the total number of vote requests is limited. With 13
members, four of them dishonest, these retries use 12 of the 50 requests.
"""
CACHED_FINISHED_INTENTS_MAX: Final = 64
"""How many of the most recently used finished intents stay in memory. The others are loaded on demand."""

_TRANSIENT_DECLINE_CODES: Final = frozenset(
    {"epoch_changing", "epoch_other", "governance_missing", "starting"}
)
"""The decline codes of members that will be able to vote again within a few seconds."""


@dataclass(frozen=True, slots=True)
class IntentFiled:
    """An event that submits one of this organization's intents, with records such as a launch ticket or evidence.

    Attributes:
        after: the timestamp of the last vote request for this intent from before the node restarted. New requests use a
            later time.
        request_count: the number of vote requests from before the restart, which count toward the request limit and the
            backoff.
        together: whether the step must write all of its outputs together.
        expects_evidence: whether a hardware device is about to provide attestation evidence. If so, the first vote
            request waits for the evidence for a limited time.
        expects_vouchers: whether vouchers are about to be collected. If so, the first vote request waits for them in
            the same way.
    """

    intent: SignedRecord
    offered: tuple[SignedRecord, ...] = ()
    after: int = 0
    request_count: int = 0
    together: bool = False
    expects_evidence: bool = False
    expects_vouchers: bool = False


@dataclass(frozen=True, slots=True)
class EvidenceArrived:
    """An event that replaces an intent's attestation evidence.

    If `force_request` is true, votes are requested again even if the evidence doesn't change the evaluation.
    """

    intent: bytes
    attestation: SignedRecord
    force_request: bool


@dataclass(frozen=True, slots=True)
class VoteArrived:
    ask: bytes
    vote: SignedRecord


@dataclass(frozen=True, slots=True)
class VoterAbstained:
    """An event reporting that a voter abstained. `missing` lists the records that it wants sent with the request."""

    member: str
    ask: bytes
    code: str
    missing: tuple[bytes, ...] = ()


@dataclass(frozen=True, slots=True)
class UpdatesArrived:
    """An event reporting new records or newly reachable members, which may let deferred intents proceed."""

    members: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RevoteRequested:
    """An event that starts a new vote on an intent, because its permit expired unused or an operator requested it."""

    intent: bytes


@dataclass(frozen=True, slots=True)
class IntentWithdrawn:
    """An event that withdraws an undecided intent.

    The sender of this event also notifies the other members by publishing a revocation.
    """

    intent: bytes


@dataclass(frozen=True, slots=True)
class PermitNarrowed:
    """An event that reduces what a step's permit allows, to match a stricter permit from another coalition.

    No new vote is needed, because the votes for a permit also support any stricter permit.
    """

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
    | UpdatesArrived
    | RevoteRequested
    | IntentWithdrawn
    | PermitNarrowed
    | TimePassed
)


@dataclass(frozen=True, slots=True)
class StoreOwnRecords:
    """An effect that commits this node's own records to the store before any later effect is applied."""

    records: tuple[SignedRecord, ...]


@dataclass(frozen=True, slots=True)
class SendVoteRequest:
    """An effect that sends a vote request to `members`, which may include this node's own organization.

    `attached` has the execution log records, such as the intent and its lineage, that the request refers to.
    """

    ask: SignedRecord
    attached: tuple[SignedRecord, ...]
    members: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class StatusChanged:
    intent: bytes
    status: IntentStatus


@dataclass(frozen=True, slots=True)
class WakeAt:
    """An effect that schedules a `TimePassed` event for the time `at`, in seconds."""

    at: float


Effect: TypeAlias = StoreOwnRecords | SendVoteRequest | StatusChanged | WakeAt


class Requester:
    """The state machine that collects votes on one organization's intents in one coalition.

    Two different vote requests for the same intent and timestamp count as misbehavior. To avoid reusing the timestamp
    of a request that was lost in a crash, new timestamps are later than `started` plus a safety margin. The margin
    covers timestamps that were slightly ahead of the clock.

    Args:
        identity: the node's signing identity.
        started: when this process started, in whole seconds.
        load: a function that loads one of this node's finished intents from storage. Without this function, all intents
            stay in memory.
    """

    def __init__(
        self,
        identity: SigningIdentity,
        record_set: RecordSet,
        started: int,
        load: Callable[[bytes], TrackedIntent | None] | None = None,
    ) -> None:
        self._identity = identity
        self._record_set = record_set
        self._started = started
        self._load = load
        self._active: dict[bytes, TrackedIntent] = {}
        self._finished: OrderedDict[bytes, TrackedIntent] = OrderedDict()
        self._intent_by_request: dict[bytes, bytes] = {}
        self._turn = 0

    def update_certificate(self, identity: SigningIdentity) -> None:
        """Switch to `identity`, which has the same key under a new certificate."""
        self._identity = identity

    def adjust_for_clock_rollback(self, now: int) -> None:
        """Treat `now` as the process's start time if the clock was turned back to before the actual start."""
        if now + VOTE_REQUEST_PAST_S < self._started:
            self._started = now

    def peek(self, intent: bytes) -> TrackedIntent | None:
        """Return an intent's state if it is in memory. Intents that are still in progress are always in memory."""
        return self._active.get(intent) or self._finished.get(intent)

    def get_tracked_intent(self, intent: bytes) -> TrackedIntent | None:
        """Return the state of one of this node's intents, loading it from the store if it isn't in memory."""
        tracked = self.peek(intent)
        if tracked is None and self._load is not None:
            tracked = self._load(intent)
        if tracked is not None:
            self._cache_intent(tracked)
        return tracked

    def list_active_intents(self) -> tuple[TrackedIntent, ...]:
        """Return the intents whose status can still change through new records or the passage of time, sorted by ID."""
        return tuple(self._active[intent_id] for intent_id in sorted(self._active))

    def list_tracked_intents(self) -> tuple[TrackedIntent, ...]:
        """Return the intents in memory: all that are in progress, and the most recently used finished ones."""
        in_memory = {**self._finished, **self._active}
        return tuple(in_memory[intent_id] for intent_id in sorted(in_memory))

    def _cache_intent(self, tracked: TrackedIntent) -> None:
        intent = tracked.intent.id
        if tracked.is_active():
            self._finished.pop(intent, None)
            self._active[intent] = tracked
            return
        self._active.pop(intent, None)
        self._finished[intent] = tracked
        self._finished.move_to_end(intent)
        while len(self._finished) > CACHED_FINISHED_INTENTS_MAX and self._load is not None:
            self._finished.popitem(last=False)

    def handle(self, now: float, event: Event) -> tuple[Effect, ...]:
        """Process one event, and return the resulting effects.

        Apply the effects in order, so that records are stored before they are sent or used.
        """
        match event:
            case IntentFiled():
                return self._handle_new_intent(now, event)
            case EvidenceArrived():
                return self._handle_new_evidence(now, event)
            case VoteArrived():
                return self._count_vote(now, event)
            case VoterAbstained():
                return self._handle_abstention(now, event)
            case UpdatesArrived():
                return self._handle_updates(now, event.members)
            case RevoteRequested():
                return self._handle_revote(now, event.intent)
            case IntentWithdrawn():
                return self._withdraw(event.intent)
            case PermitNarrowed():
                return self._narrow_permit(event)
            case TimePassed():
                return self._handle_timer(now)

    def _handle_new_intent(self, now: float, event: IntentFiled) -> tuple[Effect, ...]:
        """Store a new intent and send or schedule its first vote request, or report the status of a known intent.

        If attestation evidence or vouchers are expected, the request waits up to `EVIDENCE_WAIT_S` seconds for them. If
        the intent or a record submitted with it fails verification, the error is raised.
        """
        admission = self._record_set.admit((*event.offered, event.intent))
        if admission.rejected:
            _, error = admission.rejected[0]
            raise error
        intent = self._record_set.get(event.intent.id, Intent)
        if intent is None:
            raise LocalProtocolError("an intent created by this node failed verification")
        known = self.get_tracked_intent(intent.id)
        if known is not None:
            return (StatusChanged(intent.id, known.status),)
        verified_offers = (self._record_set.get(record.id) for record in event.offered)
        offered = tuple(record for record in verified_offers if record is not None)
        tracked = TrackedIntent(
            intent=intent,
            offered=offered,
            after=event.after,
            together=event.together,
            request_count=event.request_count,
            backoff=compute_retry_backoff(event.request_count),
        )
        self._cache_intent(tracked)
        admitted = (verified.record for verified in admission.admitted)
        unparked = (record for record in admitted if record not in event.offered and record.id != intent.id)
        stored = StoreOwnRecords((*event.offered, *unparked, event.intent))
        if event.request_count:
            # The process is starting and can't send yet. The timeout for votes starts when the request can be sent.
            tracked.status = "held"
            tracked.next_request_at = now
            return (stored, WakeAt(now))
        if event.expects_evidence or event.expects_vouchers:
            tracked.awaits_vouchers = not event.expects_evidence
            tracked.status, tracked.next_request_at = "held", now + EVIDENCE_WAIT_S
            return (stored, WakeAt(tracked.next_request_at))
        return (stored, *self._request_votes(now, tracked))

    def _handle_new_evidence(self, now: float, event: EvidenceArrived) -> tuple[Effect, ...]:
        """Replace an intent's attestation evidence, and request new votes if necessary.

        Votes are requested if `event.force_request` is set. They are also requested if the intent is waiting and the
        new evidence changes how this node evaluates it.
        """
        tracked = self.get_tracked_intent(event.intent)
        if tracked is None or tracked.status in FINAL_STATUSES:
            return ()
        self._record_set.admit((event.attestation,))
        evidence = self._record_set.get(event.attestation.id)
        if evidence is None:
            raise LocalProtocolError("evidence created by this node failed verification")
        other_offers = (record for record in tracked.offered if record.header.kind != "attestation")
        tracked.offered = (*other_offers, evidence)
        if tracked.status == "asking" and not event.force_request:
            # Any set, even an empty one, marks that there are updates to process when the open vote request finishes.
            tracked.newly_reachable = tracked.newly_reachable or set()
        stored = StoreOwnRecords((event.attestation,))
        must_request = event.force_request or (
            tracked.is_waiting() and self._has_evaluation_changed(now, tracked)
        )
        return (stored, *self._request_votes(now, tracked)) if must_request else (stored,)

    def _request_votes(self, now: float, tracked: TrackedIntent) -> tuple[Effect, ...]:
        """Send all members a new vote request for an intent.

        Each request needs a later timestamp than the previous one. If that timestamp would be too far ahead of the
        clock, the intent is paused until the clock catches up. The intent expires instead if it is too old or has
        reached its limit of vote requests.
        """
        if tracked.request_count >= VOTE_REQUESTS_PER_INTENT_MAX or tracked.is_too_old(now):
            return self._expire(tracked)
        last_t = max(tracked.ask.body.t if tracked.ask is not None else 0, tracked.after)
        # Votes with a `t` before the start of the epoch are invalid.
        epoch_start = self._record_set.epoch.body.started
        t = max(int(now), last_t + 1, self._started + START_MARGIN_S + 1, epoch_start)
        if t > now + VOTE_REQUEST_AHEAD_S - 1:
            tracked.status = "held"
            tracked.next_request_at = float(t - VOTE_REQUEST_AHEAD_S + 1)
            self._cache_intent(tracked)
            return (WakeAt(tracked.next_request_at),)
        request_records = gather_supporting_records(tracked.intent, self._record_set, t, tracked.offered)
        epoch = self._record_set.epoch
        if tracked.is_from_earlier_epoch(epoch.id):
            # Members learn of each epoch at different times, which shouldn't slow down the retries in later epochs.
            tracked.fast_retries = 0
        vote_request = self._sign_intent_record(
            tracked, request_records.build_vote_request(tracked.intent.id, epoch, t), t
        )
        self._record_set.add_verified(vote_request)
        tracked.attached = select_attached_records(tracked.intent, request_records.to_dict())
        if tracked.ask is not None:
            self._intent_by_request.pop(tracked.ask.id, None)
        tracked.ask, tracked.considered = (
            vote_request,
            self._collect_relevant_record_ids(tracked, request_records),
        )
        tracked.votes = {}
        tracked.declined = {}
        tracked.resent = {}
        tracked.newly_reachable = None
        tracked.request_count += 1
        tracked.requested_at, tracked.waits_until = now, now + compute_vote_timeout_s(tracked.attached)
        tracked.next_request_at = None
        tracked.status = "asking"
        self._cache_intent(tracked)
        self._intent_by_request[vote_request.id] = tracked.intent.id
        return (
            StoreOwnRecords((vote_request.record,)),
            SendVoteRequest(vote_request.record, tracked.attached, tuple(sorted(epoch.members))),
            WakeAt(tracked.waits_until),
        )

    def _find_intent_for_request(self, vote_request_id: bytes) -> TrackedIntent | None:
        intent = self._intent_by_request.get(vote_request_id)
        return self._active.get(intent) if intent is not None else None

    def _count_vote(self, now: float, event: VoteArrived) -> tuple[Effect, ...]:
        """Count a member's first valid vote on an open vote request, and decide the intent if possible.

        A vote that is authentic but isn't valid for this request is treated as an abstention. Voting ends when the
        votes so far decide the intent, or when all members have responded.
        """
        tracked = self._find_intent_for_request(event.ask)
        if tracked is None or tracked.status != "asking" or tracked.ask is None:
            return ()
        if event.vote.header.kind != "vote":
            # A record of another kind would be admitted but not stored, and would then be ignored when another peer
            # sends it.
            return ()
        self._record_set.admit((event.vote,))
        vote = self._record_set.get(event.vote.id, Vote)
        if vote is None:
            return ()
        if select_countable_votes((vote,), tracked.ask, tracked.intent, self._record_set.epoch):
            tracked.votes.setdefault(vote.member, vote)
        else:
            tracked.declined.setdefault(vote.member, "vote_wrong")
        return self._try_to_decide(now, tracked)

    def _handle_abstention(self, now: float, event: VoterAbstained) -> tuple[Effect, ...]:
        """Send an abstaining member the records that it lacks, or record its abstention if none are left to send."""
        tracked = self._find_intent_for_request(event.ask)
        if tracked is None or tracked.status != "asking" or tracked.ask is None:
            return ()
        sent = tracked.resent.setdefault(event.member, set())
        unsent = (record_id for record_id in event.missing if record_id not in sent)
        available, _ = collect_lineage(unsent, self._record_set.get)
        if not available:
            tracked.declined[event.member] = event.code
            return self._try_to_decide(now, tracked)
        # Resend the same request, with the same `t`, together with the records that the voter lacks.
        first_attached = () if sent else tracked.attached
        to_send = select_records_within_size(
            FRAME_BYTES_MAX // 2, (available[record_id].record for record_id in sorted(available))
        )
        sent.update(record.id for record in to_send)
        attached = tuple({record.id: record for record in (*first_attached, *to_send)}.values())
        resend = SendVoteRequest(tracked.ask.record, attached, (event.member,))
        # Restart the timeout, within the window in which members vote on this `t`. The voter may lack more records than
        # it can list or than fit in one frame.
        until = min(
            now + compute_vote_timeout_s(attached),
            tracked.requested_at + VOTE_REQUEST_PAST_S - VOTE_REQUEST_AHEAD_S,
        )
        tracked.waits_until = max(tracked.waits_until, until)
        return (resend, WakeAt(tracked.waits_until))

    def _try_to_decide(
        self, now: float, tracked: TrackedIntent, *, timed_out: bool = False
    ) -> tuple[Effect, ...]:
        """Decide an intent once no better result is possible, all members have responded, or the votes time out.

        A refusal by a quorum is final immediately. Without a quorum for a permit or a refusal, the intent is left
        waiting.

        Some steps must write all of their outputs together. If the votes permit only some outputs of such a step, the
        intent waits for the rest. The exception is when one of those votes refuses a remaining output, in which case
        the partial permit is accepted.

        Args:
            timed_out: whether the wait for votes is over. The caller sets this when it handles a timer event, instead
                of reading the clock. That way, votes that arrived while this node was busy are counted before the
                timeout.
        """
        if tracked.ask is None:
            return ()
        epoch = self._record_set.epoch
        votes = tuple(tracked.votes.values())
        responded = set(tracked.votes) | set(tracked.declined)
        is_final = timed_out or responded >= set(epoch.members)
        if len(votes) < epoch.quorum and not is_final:
            return ()
        double_voters = self._record_set.find_double_voters(epoch.id)
        result = tally_votes(votes, tracked.ask, tracked.intent, epoch, double_voters)
        if isinstance(result, PermitTally) and tracked.together:
            result = (
                find_pending_needs(result, votes, tracked.ask, tracked.intent, epoch, double_voters) or result
            )
        if isinstance(result, PermitTally):
            pending_voters = frozenset(epoch.members) - responded
            return self._issue_permit_or_wait(
                now, tracked, result, pending_voters, double_voters, is_final=is_final
            )
        if isinstance(result, RefusalTally):
            return self._issue_refusal(tracked, result)
        if not is_final:
            return ()
        return self._defer(now, tracked, result, epoch.quorum)

    def _issue_permit_or_wait(
        self,
        now: float,
        tracked: TrackedIntent,
        permitted: PermitTally,
        pending_voters: frozenset[str],
        double_voters: frozenset[str],
        *,
        is_final: bool,
    ) -> tuple[Effect, ...]:
        """Sign the permit, or wait briefly for members that haven't voted if their votes could improve it.

        The missing votes could make the permit allow more, or could replace a suspect vote. A vote is suspect if it
        differs from a set of identical votes that is too large to be entirely dishonest.

        `is_final` is true once the normal wait for votes has timed out or all members have responded. After that, the
        permit is delayed only if it relies on a suspect vote. The vote request is then resent to the members that
        haven't voted, for up to `REPLACEMENT_VOTES_WAIT_S` seconds after it was first sent.
        """
        vote_request = tracked.require_last_vote_request()
        epoch = self._record_set.epoch
        votes = tuple(tracked.votes.values())
        suspects = find_contradicted_voters(votes, epoch)
        has_suspect_vote = any(vote.member in suspects for vote in permitted.votes)
        if has_suspect_vote:
            # A dishonest vote does no harm to the claims, but a bundle that contains it would fail reevaluation.
            honest = tally_votes(votes, vote_request, tracked.intent, epoch, double_voters | suspects)
            if isinstance(honest, PermitTally) and honest.claims == permitted.claims:
                permitted = honest
            elif not is_final:
                return ()
            elif pending_voters and now < tracked.requested_at + REPLACEMENT_VOTES_WAIT_S:
                tracked.waits_until = now + compute_vote_timeout_s(tracked.attached)
                resend = SendVoteRequest(vote_request.record, tracked.attached, tuple(sorted(pending_voters)))
                return (resend, WakeAt(tracked.waits_until))
        if not is_final and can_permit_improve(
            permitted, votes, vote_request, tracked.intent, epoch, pending_voters, double_voters
        ):
            return ()
        return self._issue_permit(tracked, permitted)

    def _issue_permit(self, tracked: TrackedIntent, permitted: PermitTally) -> tuple[Effect, ...]:
        vote_request = tracked.require_last_vote_request()
        epoch = self._record_set.epoch
        body = Permit(
            salt=NO_SALT,
            intent=tracked.intent.id,
            ask=vote_request.id,
            t=vote_request.body.t,
            scope=epoch.coalition,
            epoch=epoch.id,
            claims=permitted.claims,
            votes=tuple(sorted(vote.id for vote in permitted.votes)),
            expires=permitted.expires,
        )
        tracked.permit = self._sign_intent_record(tracked, body, body.t)
        self._record_set.add_verified(tracked.permit)
        evaluations = (evaluation for vote in permitted.votes for evaluation in vote.body.judgements)
        causes = (cause for evaluation in evaluations for cause in evaluation.outcome.causes)
        tracked.causes = merge_reasons(tuple(causes))
        tracked.needs = ()
        stored = (*tracked.list_signed_votes(), tracked.permit.record)
        return (StoreOwnRecords(stored), *self._set_status(tracked, "permitted"))

    def _narrow_permit(self, event: PermitNarrowed) -> tuple[Effect, ...]:
        """Replace a permit with a narrower permit that has the same votes. A later timestamp marks it as the newer."""
        tracked = self.get_tracked_intent(event.intent)
        if tracked is None or tracked.permit is None:
            return ()
        body = msgspec.structs.replace(tracked.permit.body, salt=NO_SALT, claims=event.claims)
        tracked.permit = self._sign_intent_record(tracked, body, tracked.permit.header.at + 1)
        self._record_set.add_verified(tracked.permit)
        return (StoreOwnRecords((tracked.permit.record,)),)

    def _issue_refusal(self, tracked: TrackedIntent, refused: RefusalTally) -> tuple[Effect, ...]:
        vote_request = tracked.require_last_vote_request()
        epoch = self._record_set.epoch
        body = Refusal(
            salt=NO_SALT,
            intent=tracked.intent.id,
            ask=vote_request.id,
            t=vote_request.body.t,
            scope=epoch.coalition,
            epoch=epoch.id,
            votes=tuple(sorted(vote.id for vote in refused.votes)),
        )
        tracked.refusal = self._sign_intent_record(tracked, body, body.t)
        self._record_set.add_verified(tracked.refusal)
        tracked.causes = refused.causes
        tracked.needs = ()
        stored = (*tracked.list_signed_votes(), tracked.refusal.record)
        return (StoreOwnRecords(stored), *self._set_status(tracked, "refused"))

    def _sign_intent_record[B: CanonicalStruct](
        self, tracked: TrackedIntent, body: B, at: int
    ) -> VerifiedRecord[B]:
        """Sign a record about an intent, without adding it to the record set."""
        intent = tracked.intent
        directory = self._record_set.directory
        return self._identity.create_verified_record(
            directory, body, at, subject=(intent.id,), realm=intent.header.realm
        )

    def _defer(
        self, now: float, tracked: TrackedIntent, undecided: UndecidedTally, quorum: int
    ) -> tuple[Effect, ...]:
        """Mark an undecided intent as waiting, and schedule another vote request if that could help.

        The status becomes `held` if fewer than a quorum voted, and otherwise `deferred`. If the intent has reached its
        limit of vote requests, it expires instead.

        The request is retried with exponential backoff in two cases: a member didn't vote, or this organization voted
        to refuse for a reason that the others may not know yet.

        Up to `FAST_RETRIES_MAX` retries skip the backoff if a member is likely to vote shortly. That applies if the
        member's node is starting, is in a different or changing epoch, or was just sent the records that it lacked.
        """
        tracked.causes, tracked.needs = undecided.causes, undecided.needs
        if tracked.request_count >= VOTE_REQUESTS_PER_INTENT_MAX:
            # That was the last allowed vote request. Its causes and needs can still be shown.
            return self._expire(tracked)
        status: IntentStatus = "held" if len(undecided.votes) < quorum else "deferred"
        lacks_votes = len(tracked.votes) < len(self._record_set.epoch.members)
        # This timer expires the intent even if all members have voted and no updates ever arrive.
        timers = [WakeAt(float(tracked.intent.header.at + VOTE_REQUEST_AGE_S_MAX + 1))]
        if lacks_votes or self._is_refused_by_own_vote(tracked):
            # A member didn't respond, or doesn't know yet why this organization refuses, so retry automatically. If all
            # members responded, only new records can change the result.
            has_transient_decline = not _TRANSIENT_DECLINE_CODES.isdisjoint(tracked.declined.values())
            may_vote_soon = has_transient_decline or tracked.is_waiting_on_resent_records()
            if may_vote_soon and tracked.fast_retries < FAST_RETRIES_MAX:
                # The member is starting, is choosing or learning the next epoch, or has received part of the lineage.
                # It will vote on a request that is sent a few seconds later.
                tracked.fast_retries += 1
                tracked.next_request_at = now + START_MARGIN_S + 1
            else:
                tracked.next_request_at = now + tracked.backoff
                tracked.backoff = min(tracked.backoff * 2, VOTE_REQUEST_BACKOFF_S_MAX)
            timers.append(WakeAt(tracked.next_request_at))
        settled = (*self._set_status(tracked, status), *timers)
        # Updates are reported only once, so apply those that arrived while waiting for the votes.
        if tracked.newly_reachable:
            tracked.newly_reachable = tracked.newly_reachable - tracked.declined.keys()
        return (*settled, *self._apply_updates_to_batch(now))

    def _is_refused_by_own_vote(self, tracked: TrackedIntent) -> bool:
        own_vote = tracked.votes.get(self._identity.member)
        return own_vote is not None and any(
            evaluation.outcome.mode == OutcomeKind.REFUSE for evaluation in own_vote.body.judgements
        )

    def _set_status(self, tracked: TrackedIntent, status: IntentStatus) -> tuple[Effect, ...]:
        tracked.status = status
        self._cache_intent(tracked)
        if tracked.ask is not None:
            # Ignore any votes that arrive later.
            self._intent_by_request.pop(tracked.ask.id, None)
        return (StatusChanged(tracked.intent.id, status),)

    def _expire(self, tracked: TrackedIntent) -> tuple[Effect, ...]:
        """Expire an intent without a decision, storing its last votes so that people can see what was missing."""
        tracked.next_request_at = None
        return (StoreOwnRecords(tracked.list_signed_votes()), *self._set_status(tracked, "expired"))

    def _handle_updates(self, now: float, members: Iterable[str]) -> tuple[Effect, ...]:
        """Reconsider the waiting intents after new records have arrived or `members` have become reachable.

        An intent that is still collecting votes is reconsidered when that round of voting ends.
        """
        reachable = set(members)
        new_records = self._record_set.drain_new_records()
        tracked_intents = self.list_active_intents()
        self._turn += 1
        for number, tracked in enumerate(tracked_intents):
            # Always recheck one intent in rotation, because the passage of time also changes which records are valid.
            in_turn = number == self._turn % len(tracked_intents)
            is_voting = tracked.status == "asking"
            if (
                is_voting
                or reachable
                or in_turn
                or new_records.may_affect(tracked)
                or self._predates_current_policies(tracked)
            ):
                tracked.newly_reachable = reachable | (tracked.newly_reachable or set())
        return self._apply_updates_to_batch(now)

    def _apply_updates_to_batch(self, now: float) -> tuple[Effect, ...]:
        """Reconsider one batch of the waiting intents that new records or connections may affect.

        Any remaining intents are handled in the next event.
        """
        affected = [
            tracked
            for tracked in self.list_active_intents()
            if tracked.is_waiting() and tracked.newly_reachable is not None
        ]
        batch = select_next_batch(affected)
        effects: list[Effect] = [WakeAt(now)] if len(batch) < len(affected) else []
        for tracked in batch:
            reachable = tracked.newly_reachable
            tracked.newly_reachable = None
            if not tracked.request_count:
                # Its first vote request is already due, or is waiting for hardware evidence.
                continue
            effects.extend(self._request_votes_if_changed(now, tracked, reachable or set()))
        return tuple(effects)

    def _request_votes_if_changed(
        self, now: float, tracked: TrackedIntent, reachable: set[str]
    ) -> tuple[Effect, ...]:
        has_reconnected = self._count_reconnections(tracked, reachable)
        if (
            has_reconnected
            or self._predates_current_policies(tracked)
            or self._has_evaluation_changed(now, tracked)
        ):
            return self._schedule_vote_request(now, tracked)
        return ()

    def _predates_current_policies(self, tracked: TrackedIntent) -> bool:
        """Check whether this node has the current epoch's policies, but lacked them at the intent's last vote request.

        An epoch arrives before its policies. A request in between would only be declined, and extend the backoff.
        """
        was_lacking = tracked.declined.get(self._identity.member) == "governance_missing"
        is_outdated = was_lacking or tracked.is_from_earlier_epoch(self._record_set.epoch.id)
        return is_outdated and self._record_set.get_governance() is not None

    def _count_reconnections(self, tracked: TrackedIntent, reachable: set[str]) -> bool:
        """Count reconnections by members that haven't voted on an intent, and return whether any was counted.

        `reachable` contains the members that have just reconnected. To limit the retries that they trigger, at most
        `RECONNECT_RETRIES_MAX` reconnections are counted per member.
        """
        pending_voters = (set(self._record_set.epoch.members) - set(tracked.votes)) & reachable
        counted = {
            member
            for member in pending_voters
            if tracked.reconnections.get(member, 0) < RECONNECT_RETRIES_MAX
        }
        for member in counted:
            tracked.reconnections[member] = tracked.reconnections.get(member, 0) + 1
        return bool(counted)

    def _has_evaluation_changed(self, now: float, tracked: TrackedIntent) -> bool:
        """Check whether new records change this organization's own evaluation of a waiting intent.

        An intent may send only a limited number of vote requests, so this check avoids sending one that would have the
        same result. The local evaluation predicts the other members' votes, because they evaluate the same records in
        the same way.

        The comparison covers the outcome, permitted partitions and columns, obligations, unmet requirements, and the
        owners who must vote. Different causes or weights (support scores) alone aren't a change. If no comparison is
        possible, new records count as a change. Each record is treated as new only once.
        """
        request_records = gather_supporting_records(
            tracked.intent, self._record_set, int(now), tracked.offered
        )
        relevant_ids = self._collect_relevant_record_ids(tracked, request_records)
        # A withdrawn statement about code is simply omitted, so its withdrawal isn't among the relevant records. The
        # withdrawal can still unblock a rule.
        absent = self._record_set.get_all(tracked.considered - relevant_ids, Observation)
        withdrawn = {record.id for record in absent if is_unexpired_code_statement(record, 0)}
        if relevant_ids <= tracked.considered and not withdrawn:
            return False
        tracked.considered = (tracked.considered | relevant_ids) - withdrawn
        own_vote = tracked.votes.get(self._identity.member)
        governance = self._record_set.get_governance()
        if own_vote is None or governance is None:
            return True
        vote_request = self._sign_intent_record(
            tracked,
            request_records.build_vote_request(tracked.intent.id, self._record_set.epoch, int(now)),
            int(now),
        )
        evaluation = evaluate_vote_request(
            build_evaluation_context(
                governance, self._record_set, tracked.intent, vote_request, request_records.to_dict()
            )
        )
        if isinstance(evaluation, EvaluationFault):
            return True
        return extract_decisive_fields(evaluation.classes) != extract_decisive_fields(
            own_vote.body.judgements
        )

    def _collect_relevant_record_ids(
        self, tracked: TrackedIntent, gathered: VoteRequestRecords
    ) -> frozenset[bytes]:
        """Return the IDs of a vote request's supporting records, and of revocations and the like against them.

        Revocations are included so that people aren't asked to approve an intent that would be refused. This method
        also updates `tracked.watched`, which determines which new records cause the intent to be reconsidered.
        """
        request_records = gathered.to_dict()
        adverse, links = find_adverse_records({tracked.intent.id, *request_records}, self._record_set)
        tracked.watched = gathered.watched | links.keys()
        return frozenset({*request_records, *adverse})

    def _schedule_vote_request(self, now: float, tracked: TrackedIntent) -> tuple[Effect, ...]:
        earliest = tracked.requested_at + MIN_REQUEST_INTERVAL_S
        if now >= earliest:
            return self._request_votes(now, tracked)
        tracked.next_request_at = (
            earliest if tracked.next_request_at is None else min(tracked.next_request_at, earliest)
        )
        self._cache_intent(tracked)
        return (WakeAt(tracked.next_request_at),)

    def _handle_revote(self, now: float, intent: bytes) -> tuple[Effect, ...]:
        tracked = self.get_tracked_intent(intent)
        if tracked is None or tracked.status in ("asking", *FINAL_STATUSES):
            return ()
        # Request votes immediately for a permitted intent, so that its expired permit isn't returned in the meantime.
        return (
            self._request_votes(now, tracked)
            if tracked.status == "permitted"
            else self._schedule_vote_request(now, tracked)
        )

    def _withdraw(self, intent: bytes) -> tuple[Effect, ...]:
        """Stop requesting votes on an intent, and ignore any that arrive later. A decided intent is left unchanged."""
        tracked = self._active.get(intent)
        if tracked is None or tracked.status not in UNDECIDED_STATUSES:
            return ()
        tracked.next_request_at = None
        tracked.needs = ()
        return (StoreOwnRecords(tracked.list_signed_votes()), *self._set_status(tracked, "withdrawn"))

    def _handle_timer(self, now: float) -> tuple[Effect, ...]:
        """Finish the vote requests that timed out, expire old intents, and send one batch of due requests."""
        effects = list(self._apply_updates_to_batch(now))
        due: list[TrackedIntent] = []
        for tracked in self.list_active_intents():
            if tracked.status == "asking" and now >= tracked.waits_until:
                effects.extend(self._try_to_decide(now, tracked, timed_out=True))
            elif tracked.is_waiting() and tracked.is_too_old(now):
                effects.extend(self._expire(tracked))
            elif (
                tracked.next_request_at is not None
                and now >= tracked.next_request_at
                and tracked.status != "asking"
            ):
                due.append(tracked)
        batch = select_next_batch(due)
        for tracked in batch:
            effects.extend(self._request_votes(now, tracked))
        return (*effects, WakeAt(now)) if len(batch) < len(due) else tuple(effects)
