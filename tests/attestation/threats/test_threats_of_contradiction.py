"""Tests attacks by members that sign contradictory records, and the effects and limits of a misbehavior proof."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import msgspec
import pytest

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.bundles.offline import verify_bundle
from comity.attestation.evaluation.tally import (
    PermitTally,
    UndecidedTally,
    can_permit_improve,
    find_decisive_double_voters,
    find_permit_problem,
    tally_votes,
)
from comity.attestation.state_machines.requester import IntentFiled, SendVoteRequest, TimePassed, VoteArrived
from comity.attestation.state_machines.vote_request_records import VOTES_WAIT_S
from comity.attestation.state_machines.voter import SendDecline, SendVote, VoteRequestArrived
from comity.protocol.bodies.contradictions import build_misbehavior_proof
from comity.protocol.bodies.execution import ScopeEpoch, VoteRequest
from comity.protocol.bodies.outcome import OutcomeKind
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord
from lineage_scenarios import (
    build_genesis_roots,
    copy_execution_records,
    materialize_released_asset,
    obtain_permit,
)
from memory_coalition import (
    BOARD,
    ENGINES,
    FOUR_MEMBERS,
    INSTITUTE,
    NORTH,
    SOUTH,
    START,
    YEAR,
    MemoryCoalition,
)
from next_epochs import build_next_epoch


def get_cause_codes(tracked: Any) -> set[str]:
    return {cause.code for cause in tracked.causes}


def build_proof(coalition: MemoryCoalition, first: Any, other: Any, reporter: str = BOARD) -> SignedRecord:
    body = build_misbehavior_proof(first, other)
    assert body is not None
    return coalition[reporter].node.create_record("misbehaviour", body, START, subject=(first.id, other.id))


def create_conflicting_votes(
    coalition: MemoryCoalition, dishonest_member: str, run: str = "lied about"
) -> tuple[Any, Any]:
    """Two votes of one member on one ask of the institute."""
    institute = coalition[INSTITUTE]
    tracked = coalition.decide(institute.intent("plain/lie", run=run))
    vote = tracked.votes[dishonest_member]
    body = msgspec.structs.replace(vote.body, salt=NO_SALT, expires=vote.body.expires - 1)
    other = coalition[dishonest_member].node.create_record("vote", body, START, subject=(tracked.intent.id,))
    institute.record_set.admit([other])
    return vote, institute.record_set.get(other.id)


def materialize_twice(coalition: MemoryCoalition) -> tuple[Any, Any]:
    """Two promoted actuations of one slot of the institute's, each under a sound permit."""
    institute = coalition[INSTITUTE]
    materializations = [
        institute.record_materialization(obtain_permit(coalition, institute.intent("plain/own", run=run)))
        for run in ("1", "2")
    ]
    first, second = (institute.record_set.get(record.id) for record in materializations)
    return first, second


@pytest.fixture
def coalition() -> MemoryCoalition:
    return MemoryCoalition()


def collect_vote(voter: Any, vote_request: SignedRecord, tracked: Any, reader: Any, now: int = START) -> Any:
    """A member's vote on an ask, verified by the reader."""
    effects = voter.voter.handle(now, VoteRequestArrived(vote_request, tracked.attached))
    (vote,) = [effect.vote for effect in effects if isinstance(effect, SendVote)]
    reader.record_set.admit([vote])
    return reader.record_set.get(vote.id)


@pytest.mark.slow
def test_double_materialization_proof_affects_voters_that_have_only_one(coalition: MemoryCoalition) -> None:
    """A consumer that was shown one of both refuses it as soon as anybody tells of the other."""
    institute = coalition[INSTITUTE]
    first, second = materialize_twice(coalition)
    proof_record = build_proof(coalition, first, second)
    for name in (NORTH, SOUTH, BOARD):
        assert (
            coalition[name].record_set.get(second.id) is None
            or coalition[name].record_set.get(first.id) is None
        )
    coalition.distribute_records(proof_record, recipients=[NORTH])
    tracked = coalition.decide(institute.intent("plain/x", inputs=(first.id,)))
    vote = tracked.votes[NORTH].body
    assert vote.judgements[0].outcome.mode is OutcomeKind.REFUSE
    assert proof_record.id in vote.adverse
    assert tracked.votes[SOUTH].body.judgements[0].outcome.mode is OutcomeKind.EXECUTE
    coalition.distribute_records(proof_record)
    refused = coalition.decide(institute.intent("plain/y", inputs=(first.id,)))
    assert refused.status == "refused"
    assert ("input_struck", "slot_twice") in {(c.code, c.parameters.get("reason")) for c in refused.causes}


@pytest.mark.slow
def test_vote_lists_only_one_of_several_equivalent_proofs(coalition: MemoryCoalition) -> None:
    first, second = materialize_twice(coalition)
    proofs = [build_proof(coalition, first, second, reporter) for reporter in (NORTH, SOUTH, BOARD)]
    coalition.distribute_records(*proofs)
    tracked = coalition.decide(coalition[INSTITUTE].intent("plain/x", inputs=(first.id,)))
    assert tracked.votes[BOARD].body.adverse == (min(record.id for record in proofs),)


def test_refusal_based_on_misbehavior_proof_verifies_offline(coalition: MemoryCoalition) -> None:
    """The bundle carries who vouches for what the proof shows, and not what it shows a second time."""
    institute = coalition[INSTITUTE]
    first, second = materialize_twice(coalition)
    proof_record = build_proof(coalition, first, second)
    coalition.distribute_records(proof_record)
    refused = coalition.decide(institute.intent("plain/y", inputs=(first.id,)))
    bundle = export_bundle((refused.refusal.id,), institute.record_set)
    assert proof_record.id in {record.id for record in bundle.records}
    report = verify_bundle(bundle.to_bytes(), build_genesis_roots(coalition), ENGINES)
    assert report.level == "re-judged"
    proof_bundle = export_bundle((proof_record.id,), institute.record_set)
    assert {record.header.kind for record in proof_bundle.records} == {"misbehaviour", "node_certificate"}
    (target,) = verify_bundle(proof_bundle.to_bytes(), build_genesis_roots(coalition), ENGINES).targets
    assert (target["rule"], target["accused"]) == ("two_actuations", INSTITUTE)


def test_proof_of_two_vote_requests_refuses_only_that_round(coalition: MemoryCoalition) -> None:
    """Who holds the proof refuses that round, whichever of both it is asked; the next one is free."""
    institute = coalition[INSTITUTE]
    south = coalition[SOUTH]
    first = coalition.decide(institute.intent("plain/a"))
    body = msgspec.structs.replace(first.ask.body, salt=NO_SALT, relied=first.ask.body.relied[:-1])
    record = institute.node.create_record("ask", body, START, subject=(first.intent.id,))
    institute.record_set.admit([record])
    proofs = [
        build_proof(coalition, first.ask, institute.record_set.get(record.id), reporter)
        for reporter in (NORTH, BOARD)
    ]
    proof_record = min(proofs, key=lambda record: record.id)
    south.reset()
    south.record_set.admit([*coalition.common, *proofs])
    for vote_request in (first.ask.record, record):
        south.voter = type(south.voter)(south.node, south.record_set, START - 3600)
        vote = collect_vote(south, vote_request, first, south)
        (evaluation,) = vote.body.judgements
        assert evaluation.outcome.mode is OutcomeKind.REFUSE
        assert "asked_twice" in {c.code for c in evaluation.outcome.causes}
        assert vote.body.adverse == (proof_record.id,)
    later = msgspec.structs.replace(first.ask.body, salt=NO_SALT, t=START + 1)
    honest_request = institute.node.create_record("ask", later, START + 1, subject=(first.intent.id,))
    vote = collect_vote(south, honest_request, first, south, START + 1)
    assert vote.body.judgements[0].outcome.mode is OutcomeKind.EXECUTE


def test_vote_request_for_another_members_intent_does_not_use_up_round(coalition: MemoryCoalition) -> None:
    """A member that asks for everybody's intents at every t ahead would else have all of them deferred."""
    north = coalition[NORTH]
    south = coalition[SOUTH]
    intent = north.intent("plain/a")
    for member in coalition.members.values():
        member.record_set.admit([intent])
    body = VoteRequest(
        salt=NO_SALT,
        intent=intent.id,
        t=START,
        epochs=(ScopeEpoch(scope=coalition.genesis.id, epoch=coalition.genesis.id),),
        relied=(),
    )
    vote_request = south.node.create_record("ask", body, START, subject=(intent.id,))
    for member in coalition.members.values():
        effects = member.voter.handle(START, VoteRequestArrived(vote_request, (intent,)))
        assert [e.code for e in effects if isinstance(e, SendDecline)] == ["ask_foreign"]
    assert coalition.decide(intent).status == "permitted"


def test_proven_double_voter_does_not_count_toward_quorum(coalition: MemoryCoalition) -> None:
    """The others decide without it, and with one of them down nobody does."""
    north = coalition[NORTH]
    coalition.distribute_records(build_proof(coalition, *create_conflicting_votes(coalition, SOUTH)))
    tracked = coalition.decide(north.intent("plain/a"))
    assert tracked.status == "permitted"
    voters = {tracked_vote.member for tracked_vote in tracked.votes.values()} & {SOUTH}
    assert voters == {SOUTH}, "it votes, and is not counted"
    permit_voters = {north.record_set.get(i).member for i in tracked.permit.body.votes}
    assert permit_voters == set(FOUR_MEMBERS) - {SOUTH}
    waiting = coalition.decide(north.intent("plain/b"), down=[BOARD])
    assert waiting.status == "deferred"
    assert get_cause_codes(waiting) == {"voted_twice"}
    assert [(need.code, need.parameters) for need in waiting.needs] == [("epoch", {"member": SOUTH})]


def test_misbehavior_proof_does_not_invalidate_existing_permit(coalition: MemoryCoalition) -> None:
    """Readers with and without the proof agree on what is valid; who holds it starts nothing under such a permit."""
    north = coalition[NORTH]
    before = coalition.decide(north.intent("plain/a"), down=[BOARD])
    assert before.status == "permitted"
    coalition.distribute_records(build_proof(coalition, *create_conflicting_votes(coalition, SOUTH)))
    stored_votes = {i: north.record_set.get(i) for i in before.permit.body.votes}
    epoch = north.record_set.epoch
    assert find_permit_problem(before.permit, before.intent, stored_votes, epoch) is None
    double_voters = north.record_set.find_double_voters(epoch.id)
    votes: list[Any] = list(stored_votes.values())
    assert find_decisive_double_voters(votes, epoch, double_voters) == (SOUTH,)
    assert find_decisive_double_voters(votes, epoch, frozenset()) == ()
    materialization = north.record_materialization(before.permit.record)
    copy_execution_records(coalition, NORTH, INSTITUTE)
    coalition.distribute_records(north.owner_policy(any_=("standing", START + YEAR)))
    after = coalition.decide(coalition[INSTITUTE].intent("plain/x", inputs=(materialization.id,)))
    assert after.status == "permitted"
    assert all(vote.body.adverse == () for vote in after.votes.values())


@pytest.mark.slow
def test_consent_of_double_voting_owner_is_still_required(coalition: MemoryCoalition) -> None:
    """Its vote makes up no quorum, and its say over what it owns is its own."""
    institute = coalition[INSTITUTE]
    source = materialize_released_asset(coalition, SOUTH)
    copy_execution_records(coalition, SOUTH, INSTITUTE)
    coalition.distribute_records(build_proof(coalition, *create_conflicting_votes(coalition, SOUTH)))
    tracked = coalition.decide(institute.intent("plain/x", inputs=(source.id,)))
    assert tracked.status == "permitted"
    assert {institute.record_set.get(i).member for i in tracked.permit.body.votes} == set(FOUR_MEMBERS)
    decision_without_south = coalition.decide(institute.intent("plain/y", inputs=(source.id,)), down=[SOUTH])
    assert decision_without_south.status == "deferred"
    assert "owner_silent" in get_cause_codes(decision_without_south)


@pytest.mark.parametrize("double_voters", [(), (SOUTH,), (SOUTH, BOARD)])
def test_tally_excludes_double_voters(coalition: MemoryCoalition, double_voters: tuple[str, ...]) -> None:
    tracked = coalition.decide(coalition[NORTH].intent("plain/a"))
    record_set = coalition[NORTH].record_set
    votes = [
        collect_vote(coalition[name], tracked.ask.record, tracked, coalition[NORTH]) for name in FOUR_MEMBERS
    ]
    epoch = record_set.epoch
    result = tally_votes(votes, tracked.ask, tracked.intent, epoch, frozenset(double_voters))
    if len(double_voters) < 2:
        assert isinstance(result, PermitTally)
        assert (
            len({vote.member for vote in result.votes} - set(double_voters))
            == epoch.quorum
            == len(result.votes)
        )
    else:
        assert isinstance(result, UndecidedTally)
        assert {cause.parameters["member"] for cause in result.causes} == set(double_voters)


def test_does_not_wait_for_vote_of_excluded_member(coalition: MemoryCoalition) -> None:
    """Three are enough, and one permits less; the silent fourth could lift that only if it counted."""
    north = coalition[NORTH]
    tracked = coalition.decide(north.intent("plain/a"))
    votes: list[Any] = [vote for vote in tracked.votes.values() if vote.member != SOUTH]
    late_voters = sorted({NORTH, BOARD, INSTITUTE} - {vote.member for vote in votes})
    votes += [collect_vote(coalition[name], tracked.ask.record, tracked, north) for name in late_voters]
    (evaluation,) = votes[0].body.judgements
    outcome = msgspec.structs.replace(evaluation.outcome, mode=OutcomeKind.RESTRICT)
    narrow_evaluation = msgspec.structs.replace(evaluation, outcome=outcome)
    votes[0] = replace(votes[0], body=msgspec.structs.replace(votes[0].body, judgements=(narrow_evaluation,)))
    epoch = north.record_set.epoch
    excluded_members = frozenset({SOUTH})
    for double_voters in (frozenset[str](), excluded_members):
        result = tally_votes(votes, tracked.ask, tracked.intent, epoch, double_voters)
        assert isinstance(result, PermitTally)
        more = can_permit_improve(
            result, votes, tracked.ask, tracked.intent, epoch, excluded_members, double_voters
        )
        assert more is not bool(double_voters)


def test_non_vote_record_sent_as_vote_is_not_stored(coalition: MemoryCoalition) -> None:
    north = coalition[NORTH]
    tracked = coalition.decide(north.intent("plain/a"), down=[SOUTH, BOARD])
    revocation = coalition[SOUTH].revoke(coalition[SOUTH].certificate.id)
    assert tracked.ask is not None
    tracked.status = "asking"
    assert north.requester.handle(START + 1, VoteArrived(tracked.ask.id, revocation)) == ()
    assert north.record_set.peek(revocation.id) is None


def test_double_voter_counts_again_in_next_epoch(coalition: MemoryCoalition) -> None:
    """Who belongs is the members' to say: under the epoch after it the proof is history."""
    coalition.distribute_records(build_proof(coalition, *create_conflicting_votes(coalition, SOUTH)))
    north = coalition[NORTH]
    first = north.record_set.epoch
    assert north.record_set.find_double_voters(first.id) == {SOUTH}
    for member in coalition.members.values():
        member.record_set.adopt_epoch(build_next_epoch(coalition, START - 60))
    second = north.record_set.epoch
    assert second.number == first.number + 1
    assert north.record_set.find_double_voters(second.id) == frozenset()
    assert coalition.decide(north.intent("plain/a"), down=[BOARD]).status == "permitted"


@pytest.mark.parametrize("others", [(NORTH, SOUTH, INSTITUTE), (NORTH, INSTITUTE)])
def test_early_incorrect_vote_enters_permit_only_as_last_resort(coalition: MemoryCoalition, others) -> None:
    institute = coalition[INSTITUTE]
    intent = institute.intent("plain/x")
    requester = institute.requester
    (sent,) = (
        effect
        for effect in requester.handle(START, IntentFiled(intent, ()))
        if isinstance(effect, SendVoteRequest)
    )
    for name in (BOARD, *others):
        voter_effects = coalition[name].voter.handle(START, VoteRequestArrived(sent.ask, sent.attached))
        (vote,) = (effect.vote for effect in voter_effects if isinstance(effect, SendVote))
        if name == BOARD:
            false_body = msgspec.structs.replace(decode_body(vote), salt=NO_SALT, working=bytes(32))
            vote = coalition[BOARD].node.create_record("vote", false_body, START, subject=vote.header.subject)
        requester.handle(START, VoteArrived(sent.ask.id, vote))
    effects = (
        effect for n in (1, 2, 3) for effect in requester.handle(START + n * VOTES_WAIT_S, TimePassed())
    )
    repeated_requests = [
        (effect.ask, effect.members) for effect in effects if isinstance(effect, SendVoteRequest)
    ]
    assert repeated_requests == [(sent.ask, (SOUTH,))] * (0 if SOUTH in others else 2)
    votes = requester.get_tracked_intent(intent.id).permit.body.votes
    assert (BOARD in {institute.record_set.get(vote_event).member for vote_event in votes}) == (
        len(others) == 2
    )
