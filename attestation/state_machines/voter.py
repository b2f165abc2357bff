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
from comity.protocol.decision_inputs.editions import BOUNDS
from comity.protocol.decision_inputs.record_dependencies import (
    collect_request_dependencies,
    list_intent_credentials,
)
from comity.protocol.errors import DecodeError
from comity.protocol.limits import ASK_AHEAD_S, ASK_PAST_S, FETCH_IDS_MAX, LACKED_IDS_MAX, START_MARGIN_S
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
        catches_up: whether the voter first goes through the records that others hold (`caught_up_with`). It then knows
            the records that were written while it was away.
    """

    def __init__(
        self, author: SigningIdentity, holdings: RecordSet, started: int, *, catches_up: bool = False
    ) -> None:
        self._author = author
        self._holdings = holdings
        self._started = started
        self._members_read: set[str] | None = set() if catches_up else None
        self._votes: OrderedDict[tuple[bytes, int], tuple[bytes, SignedRecord]] = OrderedDict()

    def update_certificate(self, author: SigningIdentity) -> None:
        """Go on with the same key, under a new certificate."""
        self._author = author

    def adjust_for_clock_rollback(self, now: int) -> None:
        """If the clock was set back to before the start of this process, go on as after a start at this time."""
        if now + ASK_PAST_S < self._started:
            self._started = now

    def mark_synced(self, member: str) -> None:
        """Note that this process has gone through all governance records of a member."""
        if self._members_read is not None:
            self._members_read.add(member)

    def mark_out_of_sync(self, member: str) -> None:
        """Note that this process has to go through the governance records of a member again."""
        if self._members_read is not None:
            self._members_read.discard(member)

    def is_synced_with(self, members: AbstractSet[str]) -> bool:
        """Whether this process has gone through the governance records of all these members."""
        return self._members_read is not None and members <= self._members_read

    def is_ready_to_vote(self, now: int) -> bool:
        """Whether the voter votes on an ask that is made now."""
        return now > self._started + START_MARGIN_S and not self._count_members_to_sync()

    def _count_members_to_sync(self) -> int:
        """How many more members' records the voter must read before it votes. It needs a quorum, counting itself."""
        if self._members_read is None or self._author.member not in self._holdings.epoch.members:
            return 0
        epoch = self._holdings.epoch
        others = set(epoch.members) - {self._author.member}
        needed = min(epoch.quorum - 1, len(others))
        return max(needed - len(others & self._members_read), 0)

    def handle(self, now: int, event: VoteRequestArrived) -> tuple[Effect, ...]:
        """Admit an ask and its attached records, and answer with a vote or a decline. Apply the effects in order.

        A forbidden step gets a vote that refuses. A decline is an abstention, for example if records are missing or
        the ask's time is too far from `now`, this node's clock in seconds. Admitted records are stored either way.
        """
        ask_id = event.ask.id
        admission = self._holdings.admit((*event.attached, event.ask), event.source)
        new_records = tuple(verified.record for verified in admission.admitted)
        effects: list[Effect] = [StoreRecords(new_records)] if new_records else []
        ask = self._holdings.peek(ask_id)
        if not has_body_type(ask, VoteRequest):
            authorities = map(self._holdings.directory.find_missing_authority, admission.parked)
            missing = tuple(authority for authority in authorities if authority is not None)
            code = "records_missing" if missing else "ask_unreadable"
            return (*effects, SendDecline(ask_id, code, missing=missing))
        return (*effects, *self._vote_or_decline(now, ask))

    def _vote_or_decline(self, now: int, ask: VerifiedRecord[VoteRequest]) -> tuple[Effect, ...]:
        """Vote at most once per intent and time t. A repeated ask gets the same vote, and a different ask a decline.

        The node also declines a t far from its clock, another member's ask for an intent, and an ask that it cannot
        judge. It declines just after its start, too: it may have forgotten a vote, or missed a revocation.
        """
        body = ask.body
        is_timely = now - ASK_PAST_S <= body.t <= now + ASK_AHEAD_S
        if not is_timely:
            return (
                SendDecline(
                    ask.id, "clock", f"the request time differs from this node's clock by {body.t - now} s"
                ),
            )
        self._evict_old_votes(now)
        earlier = self._votes.get((body.intent, body.t))
        if earlier is not None:
            answered_ask, vote = earlier
            if answered_ask != ask.id:
                return (
                    SendDecline(
                        ask.id,
                        "asked_twice",
                        "this node already voted on a different request with the same intent and time",
                    ),
                )
            # The vote is stored again. If the store has another vote from an earlier process, this one is not sent.
            return (StoreVote(body.intent, body.t, vote), SendVote(ask.id, vote))
        ready = self._started + START_MARGIN_S
        if body.t <= ready:
            return (
                SendDecline(
                    ask.id,
                    "starting",
                    f"this node just started and only votes on requests timestamped after {ready}",
                ),
            )
        behind = self._count_members_to_sync()
        if behind:
            return (
                SendDecline(
                    ask.id, "starting", f"this node has not finished syncing records from {behind} members"
                ),
            )
        case = self._build_context_or_decline(ask)
        if isinstance(case, SendDecline):
            return (case,)
        if ask.member != case.intent.member:
            # This is checked first, because a vote would use up this t for the organization that owns the intent.
            return (
                SendDecline(
                    ask.id,
                    "ask_foreign",
                    "only the organization that created an intent can request votes on it",
                ),
            )
        judgement = evaluate_vote_request(case)
        if isinstance(judgement, EvaluationFault):
            return (SendDecline(ask.id, judgement.code, judgement.detail),)
        return self._sign_vote(case, judgement)

    def _evict_old_votes(self, now: int) -> None:
        """Drop the oldest votes while their t is before the clock's window. Nobody can ask for them again."""
        while self._votes:
            _, t = next(iter(self._votes))
            if t >= now - ASK_PAST_S:
                return
            self._votes.popitem(last=False)

    def _build_context_or_decline(self, ask: VerifiedRecord[VoteRequest]) -> EvaluationContext | SendDecline:
        """The case: all records that the ask names, and the adverse records that are held against them.

        The voter declines if a record is missing or unreadable, the ask is of another epoch, or the epoch is changing.
        """
        governance = self._holdings.get_governance()
        if governance is None:
            return SendDecline(
                ask.id,
                "governance_missing",
                "this node has not received the epoch's taxonomy or policies yet",
            )
        epoch = governance.epoch
        if (epoch.coalition, epoch.id) not in ((named.scope, named.epoch) for named in ask.body.epochs):
            return SendDecline(ask.id, "epoch_other", f"this node is on epoch {epoch.number}")
        has_committed_next_epoch = (
            self._holdings.ballots.get_member_state(self._author.member).lock is not None
        )
        if has_committed_next_epoch:
            # A quorum may have chosen the next epoch, so no permit may come about under this one any more.
            return SendDecline(
                ask.id,
                "epoch_changing",
                f"this node has already committed to the successor of epoch {epoch.number}",
            )
        if ask.body.t < epoch.body.started:
            return SendDecline(ask.id, "epoch_other", f"epoch {epoch.number} starts after the request time")
        intent = self._holdings.get(ask.body.intent)
        relied, lacking = collect_request_dependencies(ask.body, intent, self._holdings.get)
        # The credentials behind the inputs are needed, too: if one was revoked, policies see `input_marked`.
        credentials = list_intent_credentials(relied.values())
        missing_credentials = (
            record_id for record_id in credentials if self._holdings.get(record_id) is None
        )
        missing_intent = () if intent is not None else (ask.body.intent,)
        missing = tuple(dict.fromkeys((*missing_intent, *lacking, *missing_credentials)))
        if intent is None or missing:
            # With `lineage`, the ask also relies on its inputs' records without listing them, so more may be missing.
            ids_max = LACKED_IDS_MAX if ask.body.lineage else FETCH_IDS_MAX
            return SendDecline(
                ask.id, "records_missing", f"{len(missing)} records are missing", missing[:ids_max]
            )
        if not has_body_type(intent, Intent):
            return SendDecline(
                ask.id, "ask_unreadable", "the request refers to a record that is not an intent"
            )
        relied.pop(intent.id, None)
        return build_evaluation_context(governance, self._holdings, intent, ask, relied)

    def _sign_vote(self, case: EvaluationContext, judgement: Evaluation) -> tuple[Effect, ...]:
        """Sign a vote, to be stored before it is sent. Decline instead if other members could not decode the vote."""
        body, intent, t = build_vote_body(case, judgement), case.intent, case.ask.body.t
        record = self._author.create_record(
            "vote", body, at=t, subject=(intent.id,), realm=intent.header.realm
        )
        try:
            decode_body(record)
        except DecodeError as exc:
            return (SendDecline(case.ask.id, "vote_large", str(exc)),)
        self._votes[intent.id, t] = (case.ask.id, record)
        return (StoreVote(intent.id, t, record), SendVote(case.ask.id, record))


def build_vote_body(case: EvaluationContext, judgement: Evaluation) -> Vote:
    """The body of the vote that states a judgement. If it is too large, it refuses every class with `vote_large`."""
    governance, ask = case.governance, case.ask.body
    body = Vote(
        salt=NO_SALT,
        intent=case.intent.id,
        ask=case.ask.id,
        t=ask.t,
        scope=governance.epoch.coalition,
        epoch=governance.epoch.id,
        engine=governance.engine,
        expires=judgement.expires,
        judgements=judgement.classes,
        working=sha256(encode(judgement.working)),
        adverse=judgement.adverse,
    )
    if len(encode(body)) > BOUNDS[governance.edition].vote_bytes:
        body = msgspec.structs.replace(body, judgements=tuple(map(_build_too_large_refusal, body.judgements)))
    return body


def _build_too_large_refusal(judgement: GroupEvaluation) -> GroupEvaluation:
    """A short refusal with the cause `vote_large`, in place of a judgement that does not fit into a vote."""
    state = msgspec.structs.replace(
        judgement.state,
        owners=judgement.state.owners[:1],
        data_classes=(),
        authority_classes=(),
        restrictions=(),
        column_classes=(),
    )
    outcome = Outcome(
        mode=OutcomeKind.REFUSE, extent=build_full_extent(0, 0), causes=(Cause(code="vote_large"),)
    )
    return GroupEvaluation(outcome=outcome, weight=judgement.weight, state=state)
