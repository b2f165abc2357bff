"""Loads this node's intents from its store, after a restart or on demand.

Undecided intents are loaded at startup. A finished intent is loaded when it is needed.

An intent's status is derived only from records that this node signed, with either its current key or an earlier one.
Other members may also have written vote requests or decisions that refer to the intent. The store retains those
records, but this module ignores them.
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
    UNDECIDED_STATUSES,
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

UNDECIDED_INTENTS_MAX: Final = 1_000_000
"""The maximum number of undecided intents to resume. The previous process also had all of them in memory."""


@dataclass(frozen=True, slots=True)
class PastIntent:
    """An intent that was loaded from the store, together with its related records.

    `offered` contains the records that were submitted with the intent. `own` contains the records that this node wrote
    about the intent.
    """

    intent: VerifiedRecord[Intent]
    offered: tuple[AnyRecord, ...]
    own: tuple[AnyRecord, ...]
    state: IntentState

    @property
    def vote_requests(self) -> dict[int, VerifiedRecord[VoteRequest]]:
        """This node's vote requests for the intent, keyed by each request's timestamp."""
        return {record.body.t: record for record in filter_by_body_type(VoteRequest, self.own)}


def load_undecided_intents(
    store: Store, record_set: RecordSet, identity: SigningIdentity
) -> Iterator[PastIntent]:
    """Yield the intents that were still undecided when this node last stopped, most recently updated first.

    If the store was copied, for example from a backup, intents that predate the copy are marked as expired and skipped.
    A node that used the original store may have finished them, and each version can be written only once. A caller that
    still wants to run such a step must submit a new intent.
    """
    for row in store.list_intents(status=UNDECIDED_STATUSES, limit=UNDECIDED_INTENTS_MAX):
        intent = record_set.get(row.intent, Intent)
        if intent is None:
            continue
        if intent.header.at > store.copied_at:
            yield _load_intent(row, intent, store, record_set, identity)
        else:
            store.save_intent(replace(row, status="expired"))


def load_finished_intent(
    store: Store, record_set: RecordSet, identity: SigningIdentity, intent_id: bytes
) -> TrackedIntent | None:
    """Load one of this node's finished intents in its final state, or return `None` if there is no such intent."""
    row = store.get_intent(intent_id)
    intent = (
        record_set.get(intent_id, Intent)
        if row is not None and row.status not in UNDECIDED_STATUSES
        else None
    )
    if row is None or intent is None or intent.header.at <= store.copied_at:
        return None
    past = _load_intent(row, intent, store, record_set, identity)
    vote_requests = past.vote_requests
    tracked = TrackedIntent(
        intent=intent,
        offered=past.offered,
        after=max(vote_requests, default=0),
        together=past.state.together,
        status=cast(IntentStatus, row.status),
        request_count=len(vote_requests),
        backoff=compute_retry_backoff(len(vote_requests)),
        declined=past.state.declined,
    )
    if row.status not in ("permitted", "refused"):
        tracked.ask = vote_requests.get(tracked.after)
        tracked.votes = _load_valid_votes(tracked, store, record_set)
        tracked.causes, tracked.needs = _find_undecided_reasons(tracked, record_set)
        return tracked
    decisions = filter(is_decision, past.own)
    decision = max(decisions, key=lambda record: (record.body.t, record.header.at, record.id), default=None)
    if decision is None:
        return None
    if has_body_type(decision, Permit):
        tracked.permit = decision
    else:
        tracked.refusal = decision.as_type(Refusal)
    tracked.ask = vote_requests.get(decision.body.t)
    deciding_votes = record_set.get_all(decision.body.votes, Vote)
    tracked.votes = _load_valid_votes(tracked, store, record_set) | {
        vote.member: vote for vote in deciding_votes
    }
    tracked.causes = merge_reasons(
        *(evaluation.outcome.causes for vote in deciding_votes for evaluation in vote.body.judgements)
    )
    return tracked


def _load_valid_votes(tracked: TrackedIntent, store: Store, record_set: RecordSet) -> dict[str, VoteRecord]:
    """Load the valid votes on an intent's last vote request, keyed by member."""
    vote_request = tracked.ask
    intent = tracked.intent
    epoch = record_set.epochs.get(vote_request.body.epochs[0].epoch) if vote_request is not None else None
    if vote_request is None or epoch is None:
        return {}
    votes = find_subject_records_per_member(store, intent.id, epoch.members, "vote")
    # Verify only the votes that refer to this vote request, because members may have written many votes.
    vote_ids = (
        vote.id for vote in votes if vote.body_bytes is not None and vote_request.id in vote.body_bytes
    )
    verified_votes = record_set.get_all(vote_ids, Vote)
    return {vote.member: vote for vote in select_countable_votes(verified_votes, vote_request, intent, epoch)}


def _find_undecided_reasons(
    tracked: TrackedIntent, record_set: RecordSet
) -> tuple[tuple[Cause, ...], tuple[Need, ...]]:
    """Return why an intent's last vote request reached no decision, as causes and unmet requirements (needs)."""
    vote_request = tracked.ask
    votes = tuple(tracked.votes.values())
    if vote_request is None or not votes:
        return (), ()
    result = tally_votes(
        votes, vote_request, tracked.intent, record_set.epochs[vote_request.body.epochs[0].epoch]
    )
    return (result.causes, result.needs) if isinstance(result, UndecidedTally) else ((), ())


def _load_intent(
    row: IntentRow,
    intent: VerifiedRecord[Intent],
    store: Store,
    record_set: RecordSet,
    identity: SigningIdentity,
) -> PastIntent:
    stored = store.find_by_subject(row.intent, member=identity.member, execution=True)
    related = [record for signed in stored if (record := record_set.get(signed.id)) is not None]
    state = decode_intent_state(row.state)
    ticket = record_set.get(state.ticket) if state.ticket else None
    evidence = [record for record in related if record.header.kind == "attestation"]
    return PastIntent(
        intent=intent,
        offered=(
            *sorted(evidence, key=lambda record: record.header.at)[-1:],
            *((ticket,) if ticket is not None else ()),
        ),
        own=tuple(record for record in related if _is_signed_by_this_node(record, record_set, identity)),
        state=state,
    )


def _is_signed_by_this_node(record: AnyRecord, record_set: RecordSet, identity: SigningIdentity) -> bool:
    """Check whether this node signed a record, with either its current key or an earlier one."""
    if record.header.key == identity.signer.key_id:
        return True
    current, signing_certificate = (
        record_set.get(certificate_id, NodeCertificate)
        for certificate_id in (identity.authority, record.authority)
    )
    return (
        current is not None
        and signing_certificate is not None
        and current.body.node == signing_certificate.body.node
    )
