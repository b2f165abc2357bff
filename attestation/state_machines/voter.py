"""Responds to a vote request with this organization's vote, or abstains if it can't vote safely.

The voter abstains if its clock or epoch differs from the requester's, if records are missing, or if the node is still
starting. An abstention supports nothing.

This state machine does no I/O: `handle(now, event)` returns the actions (effects) for the caller to perform. A voting
round is identified by the intent and the request's timestamp `t`. Only the requester starts a new round, so the voter
has no timers and tracks no deferred intents. A vote is stored before it is sent, and a repeated request for the same
round gets the same bytes.

Invariants:

1. The node's key never casts more than one vote per round (docs/spec/decision.md section 4).
2. The node votes only if `t` is close to its own clock, and later than its start time plus a margin. A new vote
   therefore can't contradict one that was lost in a crash.
3. After starting, the node syncs the other members' records before it votes, so that it accounts for the records that
   it missed.
4. The node doesn't vote on a request that it can't read or evaluate.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import TypeAlias

import msgspec

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.evaluation.claimed_weight import explain_claimed_weight
from comity.attestation.evaluation.evaluation_context import Evaluation, EvaluationContext, EvaluationFault
from comity.attestation.evaluation.evaluator import evaluate_vote_request
from comity.attestation.evaluation.owner_objections import lacks_owner_approval
from comity.attestation.state_machines.evaluation_context import build_evaluation_context
from comity.attestation.state_machines.record_set import RecordSet
from comity.protocol.bodies.execution import GroupEvaluation, Intent, Vote, VoteRequest
from comity.protocol.bodies.outcome import Cause, Outcome, OutcomeKind, build_full_extent
from comity.protocol.decision_inputs.editions import EDITION_LIMITS
from comity.protocol.decision_inputs.record_dependencies import (
    collect_request_dependencies,
    list_intent_credentials,
)
from comity.protocol.errors import DecodeError
from comity.protocol.limits import (
    FETCH_IDS_MAX,
    MISSING_IDS_MAX,
    START_MARGIN_S,
    VOTE_REQUEST_AHEAD_S,
    VOTE_REQUEST_PAST_S,
)
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.verified import VerifiedRecord, has_body_type


@dataclass(frozen=True, slots=True)
class VoteRequestArrived:
    """An event that delivers a vote request, over any transport.

    `attached` has the records that arrived in the same frame, and `source` is the sender.
    """

    ask: SignedRecord
    attached: tuple[SignedRecord, ...] = ()
    source: str = ""


@dataclass(frozen=True, slots=True)
class StoreRecords:
    """An effect that stores `records` before any later effect is applied."""

    records: tuple[SignedRecord, ...]


@dataclass(frozen=True, slots=True)
class StoreVote:
    """An effect that persists a vote before it is sent."""

    intent: bytes
    t: int
    vote: SignedRecord


@dataclass(frozen=True, slots=True)
class SendVote:
    ask: bytes
    vote: SignedRecord


@dataclass(frozen=True, slots=True)
class SendDecline:
    """An effect that responds to a vote request with an abstention and the reason for it.

    `missing` lists the records that the request refers to but that this node lacks. The requester may resend the same
    request with those records.
    """

    ask: bytes
    code: str
    detail: str = ""
    missing: tuple[bytes, ...] = ()


Effect: TypeAlias = StoreRecords | StoreVote | SendVote | SendDecline


class Voter:
    """The state machine that casts one organization's votes in one coalition.

    Args:
        identity: the node's signing identity.
        record_set: this member's records. Records that arrive with vote requests are added to it.
        started: when this process started, in whole seconds.
        sync_first: whether the voter must sync other members' records before voting (see `mark_synced`), so that it
            knows the records that were written while it was offline.
        has_outdated_input: checks whether an intent reads data that this organization no longer shares. The voter then
            abstains instead of supporting the intent.
    """

    def __init__(
        self,
        identity: SigningIdentity,
        record_set: RecordSet,
        started: int,
        *,
        sync_first: bool = False,
        has_outdated_input: Callable[[VerifiedRecord[Intent]], bool] = lambda _: False,
    ) -> None:
        self._has_outdated_input = has_outdated_input
        self._identity = identity
        self._record_set = record_set
        self._started = started
        self._synced_members: set[str] | None = set() if sync_first else None
        self._votes: OrderedDict[tuple[bytes, int], tuple[bytes, SignedRecord]] = OrderedDict()

    def update_certificate(self, identity: SigningIdentity) -> None:
        """Switch to `identity`, which has the same key under a new certificate."""
        self._identity = identity

    def adjust_for_clock_rollback(self, now: int) -> None:
        """Treat `now` as the process's start time if the clock was turned back to before the actual start."""
        if now + VOTE_REQUEST_PAST_S < self._started:
            self._started = now

    def mark_synced(self, member: str) -> None:
        """Record that this process has synced all governance records from `member`."""
        if self._synced_members is not None:
            self._synced_members.add(member)

    def mark_out_of_sync(self, member: str) -> None:
        """Record that this process has to sync the governance records from `member` again."""
        if self._synced_members is not None:
            self._synced_members.discard(member)

    def is_synced_with(self, members: AbstractSet[str]) -> bool:
        """Check whether this process has synced the governance records from all of `members`."""
        return self._synced_members is not None and members <= self._synced_members

    def is_ready_to_vote(self, now: int) -> bool:
        """Check whether the voter has finished starting and syncing, so that it can vote on a request sent at `now`."""
        return now > self._started + START_MARGIN_S and not self._count_members_to_sync()

    def _count_members_to_sync(self) -> int:
        """Return how many more members the voter must sync with before voting. It needs a quorum, including itself."""
        if self._synced_members is None or self._identity.member not in self._record_set.epoch.members:
            return 0
        epoch = self._record_set.epoch
        others = set(epoch.members) - {self._identity.member}
        needed = min(epoch.quorum - 1, len(others))
        return max(needed - len(others & self._synced_members), 0)

    def handle(self, now: int, event: VoteRequestArrived) -> tuple[Effect, ...]:
        """Process a vote request, and return the actions (effects) that respond with a vote or an abstention.

        The caller must perform the actions in order. A step that the rules forbid gets a vote to refuse. The node
        abstains (declines) if it can't vote, for example because records are missing. It also abstains if the request's
        time is too far from `now`, this node's clock in seconds.

        In either case, the request and its attached records are stored if they pass verification.
        """
        vote_request_id = event.ask.id
        admission = self._record_set.admit((*event.attached, event.ask), event.source)
        new_records = tuple(verified.record for verified in admission.admitted)
        effects: list[Effect] = [StoreRecords(new_records)] if new_records else []
        vote_request = self._record_set.peek(vote_request_id)
        if not has_body_type(vote_request, VoteRequest):
            authorities = map(self._record_set.directory.find_missing_authority, admission.parked)
            missing = tuple(authority for authority in authorities if authority is not None)
            code = "records_missing" if missing else "ask_unreadable"
            return (*effects, SendDecline(vote_request_id, code, missing=missing))
        return (*effects, *self._vote_or_decline(now, vote_request))

    def _vote_or_decline(self, now: int, vote_request: VerifiedRecord[VoteRequest]) -> tuple[Effect, ...]:
        """Respond to a vote request, voting at most once per intent and request timestamp.

        A repeated request gets the same vote. The node declines to vote in any of these cases:

        - It has already voted on a different request with the same intent and timestamp.
        - The timestamp is far from the node's clock.
        - The request wasn't signed by the member that created the intent.
        - The node can't evaluate the request.
        - The vote would support a step that reads data that this organization no longer shares.
        - The node has just started, and so may have lost a vote or missed a revocation.
        """
        body = vote_request.body
        is_timely = now - VOTE_REQUEST_PAST_S <= body.t <= now + VOTE_REQUEST_AHEAD_S
        if not is_timely:
            return (
                SendDecline(
                    vote_request.id,
                    "clock",
                    f"the request time differs from this node's clock by {body.t - now} s",
                ),
            )
        self._evict_old_votes(now)
        earlier = self._votes.get((body.intent, body.t))
        if earlier is not None:
            earlier_request_id, vote = earlier
            if earlier_request_id != vote_request.id:
                return (
                    SendDecline(
                        vote_request.id,
                        "asked_twice",
                        "this node already voted on a different request with the same intent and time",
                    ),
                )
            # Store the vote again. If the store has a different vote from an earlier process, this vote isn't sent.
            return (StoreVote(body.intent, body.t, vote), SendVote(vote_request.id, vote))
        ready = self._started + START_MARGIN_S
        if body.t <= ready:
            return (
                SendDecline(
                    vote_request.id,
                    "starting",
                    f"this node just started and only votes on requests timestamped after {ready}",
                ),
            )
        members_to_sync = self._count_members_to_sync()
        if members_to_sync:
            return (
                SendDecline(
                    vote_request.id,
                    "starting",
                    f"this node has not finished syncing records from {members_to_sync} members",
                ),
            )
        context = self._build_context_or_decline(vote_request)
        if isinstance(context, SendDecline):
            return (context,)
        if vote_request.member != context.intent.member:
            # Check this first, because a vote would use up this `t` for the organization that owns the intent.
            return (
                SendDecline(
                    vote_request.id,
                    "ask_foreign",
                    "only the organization that created an intent can request votes on it",
                ),
            )
        if lacks_owner_approval(context, self._identity.member):
            return (SendDecline(vote_request.id, "owner_must_approve"),)
        evaluation = evaluate_vote_request(context)
        if isinstance(evaluation, EvaluationFault):
            return (SendDecline(vote_request.id, evaluation.code, evaluation.detail),)
        is_supported = any(
            group.outcome.mode.rank >= OutcomeKind.RESTRICT.rank for group in evaluation.classes
        )
        if is_supported and self._has_outdated_input(context.intent):
            return (SendDecline(vote_request.id, "copy_outdated"),)
        if is_supported and (reason := explain_claimed_weight(context, self._identity.member)):
            return (SendDecline(vote_request.id, "weight_claimed", reason),)
        return self._sign_vote(context, evaluation)

    def _evict_old_votes(self, now: int) -> None:
        """Drop the cached votes whose time `t` is too old to be accepted, because nobody can request them again."""
        while self._votes:
            _, t = next(iter(self._votes))
            if t >= now - VOTE_REQUEST_PAST_S:
                return
            self._votes.popitem(last=False)

    def _build_context_or_decline(
        self, vote_request: VerifiedRecord[VoteRequest]
    ) -> EvaluationContext | SendDecline:
        """Build the context for evaluating a vote request, or return a response that declines to vote.

        The context contains the records that the request lists, and any revocations or similar records against them.
        The node declines if a record is missing or unreadable, if the request is for another epoch, or if the epoch is
        changing.
        """
        governance = self._record_set.get_governance()
        if governance is None:
            return SendDecline(
                vote_request.id,
                "governance_missing",
                "this node has not received the epoch's taxonomy or policies yet",
            )
        epoch = governance.epoch
        if (epoch.coalition, epoch.id) not in (
            (reference.scope, reference.epoch) for reference in vote_request.body.epochs
        ):
            return SendDecline(vote_request.id, "epoch_other", f"this node is on epoch {epoch.number}")
        has_committed_next_epoch = (
            self._record_set.ballots.get_member_state(self._identity.member).lock is not None
        )
        if has_committed_next_epoch:
            # A quorum may already have chosen the next epoch, so no more permits may be issued under this epoch.
            return SendDecline(
                vote_request.id,
                "epoch_changing",
                f"this node has already committed to the successor of epoch {epoch.number}",
            )
        if vote_request.body.t < epoch.body.started:
            return SendDecline(
                vote_request.id, "epoch_other", f"epoch {epoch.number} starts after the request time"
            )
        intent = self._record_set.get(vote_request.body.intent)
        dependency_records, missing_dependencies = collect_request_dependencies(
            vote_request.body, intent, self._record_set.get
        )
        # The inputs' credentials are needed too, because policies see `input_marked` if one of them was revoked.
        credentials = list_intent_credentials(dependency_records.values())
        missing_credentials = (
            record_id for record_id in credentials if self._record_set.get(record_id) is None
        )
        missing_intent = () if intent is not None else (vote_request.body.intent,)
        missing = tuple(dict.fromkeys((*missing_intent, *missing_dependencies, *missing_credentials)))
        if intent is None or missing:
            # With `lineage`, the request also relies on its inputs' records without listing them, so more records may
            # be missing.
            ids_max = MISSING_IDS_MAX if vote_request.body.lineage else FETCH_IDS_MAX
            return SendDecline(
                vote_request.id, "records_missing", f"{len(missing)} records are missing", missing[:ids_max]
            )
        if not has_body_type(intent, Intent):
            return SendDecline(
                vote_request.id, "ask_unreadable", "the request refers to a record that is not an intent"
            )
        dependency_records.pop(intent.id, None)
        return build_evaluation_context(
            governance, self._record_set, intent, vote_request, dependency_records
        )

    def _sign_vote(self, context: EvaluationContext, evaluation: Evaluation) -> tuple[Effect, ...]:
        """Sign a vote and return the effects that store and send it, or decline if other members couldn't decode it."""
        body = build_vote_body(context, evaluation)
        intent = context.intent
        t = context.vote_request.body.t
        record = self._identity.create_record(
            "vote", body, at=t, subject=(intent.id,), realm=intent.header.realm
        )
        try:
            decode_body(record)
        except DecodeError as exc:
            return (SendDecline(context.vote_request.id, "vote_large", str(exc)),)
        self._votes[intent.id, t] = (context.vote_request.id, record)
        return (StoreVote(intent.id, t, record), SendVote(context.vote_request.id, record))


def build_vote_body(context: EvaluationContext, evaluation: Evaluation) -> Vote:
    """Build the vote body for `evaluation`. If it is too large, it refuses every output with `vote_large` instead."""
    governance = context.governance
    vote_request = context.vote_request.body
    body = Vote(
        salt=NO_SALT,
        intent=context.intent.id,
        ask=context.vote_request.id,
        t=vote_request.t,
        scope=governance.epoch.coalition,
        epoch=governance.epoch.id,
        engine=governance.engine,
        expires=evaluation.expires,
        judgements=evaluation.classes,
        working=sha256(encode(evaluation.trace)),
        adverse=evaluation.adverse,
    )
    if len(encode(body)) > EDITION_LIMITS[governance.edition].vote_bytes:
        body = msgspec.structs.replace(body, judgements=tuple(map(_build_too_large_refusal, body.judgements)))
    return body


def _build_too_large_refusal(evaluation: GroupEvaluation) -> GroupEvaluation:
    """Return a compact refusal with the cause `vote_large`, to replace an evaluation that doesn't fit in a vote."""
    state = msgspec.structs.replace(
        evaluation.state,
        owners=evaluation.state.owners[:1],
        data_classes=(),
        authority_classes=(),
        restrictions=(),
        column_classes=(),
    )
    outcome = Outcome(
        mode=OutcomeKind.REFUSE, extent=build_full_extent(0, 0), causes=(Cause(code="vote_large"),)
    )
    return GroupEvaluation(outcome=outcome, weight=evaluation.weight, state=state)
