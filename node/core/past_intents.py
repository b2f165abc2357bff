"""Load this node's intents from its store, after a restart or on demand.

Undecided intents are loaded when the process begins. A finished intent is loaded when it is needed.

Only this node's own records decide the standing of its intents, whichever of its keys signed them. Other members may
have written asks and certificates that name these intents. The store keeps such records, but they do not count here.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final, cast

from comity.attestation.authority.authoring import SigningIdentity
from comity.attestation.evaluation.tally import (
    UndecidedTally,
    VoteRecord,
    select_countable_votes,
    tally_votes,
)
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.tracked_intent import (
    UNDECIDED,
    IntentStatus,
    TrackedIntent,
    compute_retry_backoff,
)
from comity.node.core.intent_state import IntentState, decode_intent_state
from comity.node.store.queries import Store, find_subject_records_per_member
from comity.node.store.rows import IntentRow
from comity.protocol.bodies.execution import Intent, Permit, Refusal, Vote, VoteRequest
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.bodies.outcome import Cause, Need, merge_reasons
from comity.protocol.serialization.verified import (
    AnyRecord,
    VerifiedRecord,
    filter_by_body_type,
    has_body_type,
    is_decision,
)

UNDER_WAY_MAX: Final = 1_000_000
"""Undecided intents that a process resumes. The earlier process had all of them in memory, too."""


@dataclass(frozen=True, slots=True)
class PastIntent:
    """An intent from the store, with the records that came with it, and those that this node wrote about it."""

    intent: VerifiedRecord[Intent]
    offered: tuple[AnyRecord, ...]
    own: tuple[AnyRecord, ...]
    state: IntentState

    @property
    def vote_requests(self) -> dict[int, VerifiedRecord[VoteRequest]]:
        """The asks for it, by their t."""
        return {record.body.t: record for record in filter_by_body_type(VoteRequest, self.own)}


def load_undecided_intents(
    store: Store, holdings: RecordSet, author: SigningIdentity
) -> Iterator[PastIntent]:
    """This node's undecided intents from earlier processes, the last updated first.

    If the store is a copy, intents from before the copy are not resumed. The node with the other store may have
    finished them, and a slot is filled only once. These intents expire. A caller that still wants the work asks again.
    """
    for row in store.list_intents(status=UNDECIDED, limit=UNDER_WAY_MAX):
        intent = holdings.get(row.intent, Intent)
        if intent is None:
            continue
        if intent.header.at > store.copied_at:
            yield _load_intent(row, intent, store, holdings, author)
        else:
            store.save_intent(replace(row, status="expired"))


def load_finished_intent(
    store: Store, holdings: RecordSet, author: SigningIdentity, intent_id: bytes
) -> TrackedIntent | None:
    """A finished intent of this node, in its last state; None if there is no such intent."""
    row = store.get_intent(intent_id)
    intent = holdings.get(intent_id, Intent) if row is not None and row.status not in UNDECIDED else None
    if row is None or intent is None or intent.header.at <= store.copied_at:
        return None
    past = _load_intent(row, intent, store, holdings, author)
    asked = past.vote_requests
    tracked = TrackedIntent(
        intent=intent,
        offered=past.offered,
        after=max(asked, default=0),
        together=past.state.together,
        standing=cast(IntentStatus, row.status),
        asks=len(asked),
        backoff=compute_retry_backoff(len(asked)),
        declined=past.state.declined,
    )
    if row.status not in ("permitted", "refused"):
        tracked.ask = asked.get(tracked.after)
        tracked.votes = _load_valid_votes(tracked, store, holdings)
        tracked.causes, tracked.needs = _find_undecided_reasons(tracked, holdings)
        return tracked
    decisions = filter(is_decision, past.own)
    decision = max(decisions, key=lambda record: (record.body.t, record.header.at, record.id), default=None)
    if decision is None:
        return None
    if has_body_type(decision, Permit):
        tracked.permit = decision
    else:
        tracked.refusal = decision.as_type(Refusal)
    tracked.ask = asked.get(decision.body.t)
    carrying = holdings.get_all(decision.body.votes, Vote)
    tracked.votes = _load_valid_votes(tracked, store, holdings) | {vote.member: vote for vote in carrying}
    tracked.causes = merge_reasons(
        *(judged.outcome.causes for vote in carrying for judged in vote.body.judgements)
    )
    return tracked


def _load_valid_votes(tracked: TrackedIntent, store: Store, holdings: RecordSet) -> dict[str, VoteRecord]:
    """The valid votes on the last ask, by member."""
    ask, intent = tracked.ask, tracked.intent
    epoch = holdings.epochs.get(ask.body.epochs[0].epoch) if ask is not None else None
    if ask is None or epoch is None:
        return {}
    votes = find_subject_records_per_member(store, intent.id, epoch.members, "vote")
    # Only votes that name the ask are verified, because members may have written many votes.
    named = (vote.id for vote in votes if vote.body_bytes is not None and ask.id in vote.body_bytes)
    held = holdings.get_all(named, Vote)
    return {vote.member: vote for vote in select_countable_votes(held, ask, intent, epoch)}


def _find_undecided_reasons(
    tracked: TrackedIntent, holdings: RecordSet
) -> tuple[tuple[Cause, ...], tuple[Need, ...]]:
    """The causes and needs that left an intent undecided at its last ask."""
    ask, votes = tracked.ask, tuple(tracked.votes.values())
    if ask is None or not votes:
        return (), ()
    result = tally_votes(votes, ask, tracked.intent, holdings.epochs[ask.body.epochs[0].epoch])
    return (result.causes, result.needs) if isinstance(result, UndecidedTally) else ((), ())


def _load_intent(
    row: IntentRow, intent: VerifiedRecord[Intent], store: Store, holdings: RecordSet, author: SigningIdentity
) -> PastIntent:
    stored = store.find_by_subject(row.intent, member=author.member, execution=True)
    about = [record for signed in stored if (record := holdings.get(signed.id)) is not None]
    state = decode_intent_state(row.state)
    ticket = holdings.get(state.ticket) if state.ticket else None
    evidence = [record for record in about if record.header.kind == "attestation"]
    return PastIntent(
        intent=intent,
        offered=(
            *sorted(evidence, key=lambda record: record.header.at)[-1:],
            *((ticket,) if ticket is not None else ()),
        ),
        own=tuple(record for record in about if _is_signed_by_this_node(record, holdings, author)),
        state=state,
    )


def _is_signed_by_this_node(record: AnyRecord, holdings: RecordSet, author: SigningIdentity) -> bool:
    """Whether this node wrote a record, with its current key or with an earlier one."""
    if record.header.key == author.signer.key_id:
        return True
    now, then = (holdings.get(named, NodeCertificate) for named in (author.authority, record.authority))
    return now is not None and then is not None and now.body.node == then.body.node
