"""Answers an ask with this organization's vote, or abstains: wrong clock, other epoch, missing records, starting.

A machine without IO: `handle(now, event) -> effects`. It keeps no timers and no deferred intents (law: only the
requester opens a new t). A vote is an effect to store before the effect to send it; asked again about the
same intent and t it answers with the same bytes.

Laws:
1. At most one vote for one (intent, t), ever, by this key (docs/spec/decision.md section 4).
2. No vote on a t that lies outside of the window around the own clock, or before the own start plus a margin. So no
   vote contradicts a vote that was forgotten in a crash. After a start the node first goes through the records that
   others hold, so that its first vote takes into account the records that it missed.
3. No vote on an ask that cannot be read, or cannot be judged without a fault. An abstention supports nothing.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import TypeAlias

import msgspec

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.evaluation.evaluation_context import Evaluation, EvaluationContext, EvaluationFault
from comity.attestation.evaluation.evaluator import evaluate_vote_request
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
    """An ask arrives, over any transport. `attached` are the records in the same frame, `source` is the sender."""

    ask: SignedRecord
    attached: tuple[SignedRecord, ...] = ()
    source: str = ""


@dataclass(frozen=True, slots=True)
class StoreRecords:
    """Store these records before any effect that follows in the list."""

    records: tuple[SignedRecord, ...]


@dataclass(frozen=True, slots=True)
class StoreVote:
    """Keep this vote before it is sent."""

    intent: bytes
    t: int
    vote: SignedRecord


@dataclass(frozen=True, slots=True)
class SendVote:
    ask: bytes
    vote: SignedRecord


@dataclass(frozen=True, slots=True)
class SendDecline:
    """Answer the ask without a vote: this voter abstains, and says why.

    `missing` are records that the ask names and that are not here: the requester may send them with the same ask.
    """

    ask: bytes
    code: str
    detail: str = ""
    missing: tuple[bytes, ...] = ()


Effect: TypeAlias = StoreRecords | StoreVote | SendVote | SendDecline


class Voter:
    """One organization's voter in one coalition.

    Args:
        author: the node's key.
        holdings: what this member holds; asks add to it.
        started: when this process started, in whole seconds.
        catches_up: whether the voter first goes through the records that others hold (`mark_synced`). It then knows
            the records that were written while it was away.
    """

    def __init__(
        self, author: SigningIdentity, holdings: RecordSet, started: int, *, catches_up: bool = False
    ) -> None:
        self._identity = author
        self._record_set = holdings
        self._started = started
        self._synced_members: set[str] | None = set() if catches_up else None
        self._votes: OrderedDict[tuple[bytes, int], tuple[bytes, SignedRecord]] = OrderedDict()

    def update_certificate(self, identity: SigningIdentity) -> None:
        """Go on with the same key, under a new certificate."""
        self._identity = identity

    def adjust_for_clock_rollback(self, now: int) -> None:
        """If the clock was set back to before the start of this process, go on as after a start at this time."""
        if now + VOTE_REQUEST_PAST_S < self._started:
            self._started = now

    def mark_synced(self, member: str) -> None:
        """Note that this process has gone through all governance records of a member."""
        if self._synced_members is not None:
            self._synced_members.add(member)

    def mark_out_of_sync(self, member: str) -> None:
        """Note that this process has to go through the governance records of a member again."""
        if self._synced_members is not None:
            self._synced_members.discard(member)

    def is_synced_with(self, members: AbstractSet[str]) -> bool:
        """Whether this process has gone through the governance records of all these members."""
        return self._synced_members is not None and members <= self._synced_members

    def is_ready_to_vote(self, now: int) -> bool:
        """Whether the voter votes on an ask that is made now."""
        return now > self._started + START_MARGIN_S and not self._count_members_to_sync()

    def _count_members_to_sync(self) -> int:
        """How many more members' records the voter must read before it votes. It needs a quorum, counting itself."""
        if self._synced_members is None or self._identity.member not in self._record_set.epoch.members:
            return 0
        epoch = self._record_set.epoch
        others = set(epoch.members) - {self._identity.member}
        needed = min(epoch.quorum - 1, len(others))
        return max(needed - len(others & self._synced_members), 0)

    def handle(self, now: int, event: VoteRequestArrived) -> tuple[Effect, ...]:
        """Admit an ask and its attached records, and answer with a vote or a decline. Apply the effects in order.

        A forbidden step gets a vote that refuses. A decline is an abstention, for example if records are missing or
        the ask's time is too far from `now`, this node's clock in seconds. Admitted records are stored either way.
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
        """Vote at most once per intent and time t. A repeated ask gets the same vote, and a different ask a decline.

        The node also declines a t far from its clock, another member's ask for an intent, and an ask that it cannot
        judge. It declines just after its start, too: it may have forgotten a vote, or missed a revocation.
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
            # The vote is stored again. If the store has another vote from an earlier process, this one is not sent.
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
            # This is checked first, because a vote would use up this t for the organization that owns the intent.
            return (
                SendDecline(
                    vote_request.id,
                    "ask_foreign",
                    "only the organization that created an intent can request votes on it",
                ),
            )
        evaluation = evaluate_vote_request(context)
        if isinstance(evaluation, EvaluationFault):
            return (SendDecline(vote_request.id, evaluation.code, evaluation.detail),)
        return self._sign_vote(context, evaluation)

    def _evict_old_votes(self, now: int) -> None:
        """Drop the oldest votes while their t is before the clock's window. Nobody can ask for them again."""
        while self._votes:
            _, t = next(iter(self._votes))
            if t >= now - VOTE_REQUEST_PAST_S:
                return
            self._votes.popitem(last=False)

    def _build_context_or_decline(
        self, vote_request: VerifiedRecord[VoteRequest]
    ) -> EvaluationContext | SendDecline:
        """The case: all records that the ask names, and the adverse records that are held against them.

        The voter declines if a record is missing or unreadable, the ask is of another epoch, or the epoch is changing.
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
            # A quorum may have chosen the next epoch, so no permit may come about under this one any more.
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
        # The credentials behind the inputs are needed, too: if one was revoked, policies see `input_marked`.
        credentials = list_intent_credentials(dependency_records.values())
        missing_credentials = (
            record_id for record_id in credentials if self._record_set.get(record_id) is None
        )
        missing_intent = () if intent is not None else (vote_request.body.intent,)
        missing = tuple(dict.fromkeys((*missing_intent, *missing_dependencies, *missing_credentials)))
        if intent is None or missing:
            # With `lineage`, the ask also relies on its inputs' records without listing them, so more may be missing.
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
        """Sign a vote, to be stored before it is sent. Decline instead if other members could not decode the vote."""
        body, intent, t = build_vote_body(context, evaluation), context.intent, context.vote_request.body.t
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
    """The body of the vote that states a judgement. If it is too large, it refuses every class with `vote_large`."""
    governance, vote_request = context.governance, context.vote_request.body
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
    """A short refusal with the cause `vote_large`, in place of a judgement that does not fit into a vote."""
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
