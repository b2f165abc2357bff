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


def codes(tracked: Any) -> set[str]:
    return {cause.code for cause in tracked.causes}


def proof(world: MemoryCoalition, one: Any, other: Any, by: str = BOARD) -> SignedRecord:
    body = build_misbehavior_proof(one, other)
    assert body is not None
    return world[by].node.create_record("misbehaviour", body, START, subject=(one.id, other.id))


def vote_of(world: MemoryCoalition, liar: str, run: str = "lied about") -> tuple[Any, Any]:
    """Two votes of one member on one ask of the institute."""
    institute = world[INSTITUTE]
    tracked = world.decide(institute.intent("plain/lie", run=run))
    vote = tracked.votes[liar]
    body = msgspec.structs.replace(vote.body, salt=NO_SALT, expires=vote.body.expires - 1)
    other = world[liar].node.create_record("vote", body, START, subject=(tracked.intent.id,))
    institute.holdings.admit([other])
    return vote, institute.holdings.get(other.id)


def made_twice(world: MemoryCoalition) -> tuple[Any, Any]:
    """Two promoted actuations of one slot of the institute's, each under a sound permit."""
    institute = world[INSTITUTE]
    made = [
        institute.record_materialization(obtain_permit(world, institute.intent("plain/own", run=run)))
        for run in ("1", "2")
    ]
    one, two = (institute.holdings.get(record.id) for record in made)
    return one, two


@pytest.fixture
def world() -> MemoryCoalition:
    return MemoryCoalition()


def vote_on(voter: Any, ask: SignedRecord, tracked: Any, reader: Any, now: int = START) -> Any:
    """A member's vote on an ask, verified by the reader."""
    effects = voter.voter.handle(now, VoteRequestArrived(ask, tracked.attached))
    (vote,) = [effect.vote for effect in effects if isinstance(effect, SendVote)]
    reader.holdings.admit([vote])
    return reader.holdings.get(vote.id)


@pytest.mark.slow
def test_double_materialization_proof_affects_voters_that_have_only_one(world: MemoryCoalition) -> None:
    """A consumer that was shown one of both refuses it as soon as anybody tells of the other."""
    institute = world[INSTITUTE]
    one, two = made_twice(world)
    shown = proof(world, one, two)
    for name in (NORTH, SOUTH, BOARD):
        assert world[name].holdings.get(two.id) is None or world[name].holdings.get(one.id) is None
    world.distribute_records(shown, only=[NORTH])
    tracked = world.decide(institute.intent("plain/x", inputs=(one.id,)))
    vote = tracked.votes[NORTH].body
    assert vote.judgements[0].outcome.mode is OutcomeKind.REFUSE
    assert shown.id in vote.adverse
    assert tracked.votes[SOUTH].body.judgements[0].outcome.mode is OutcomeKind.EXECUTE
    world.distribute_records(shown)
    refused = world.decide(institute.intent("plain/y", inputs=(one.id,)))
    assert refused.status == "refused"
    assert ("input_struck", "slot_twice") in {(c.code, c.parameters.get("reason")) for c in refused.causes}


@pytest.mark.slow
def test_vote_lists_only_one_of_several_equivalent_proofs(world: MemoryCoalition) -> None:
    one, two = made_twice(world)
    shown = [proof(world, one, two, by) for by in (NORTH, SOUTH, BOARD)]
    world.distribute_records(*shown)
    tracked = world.decide(world[INSTITUTE].intent("plain/x", inputs=(one.id,)))
    assert tracked.votes[BOARD].body.adverse == (min(record.id for record in shown),)


def test_refusal_based_on_misbehavior_proof_verifies_offline(world: MemoryCoalition) -> None:
    """The bundle carries who vouches for what the proof shows, and not what it shows a second time."""
    institute = world[INSTITUTE]
    one, two = made_twice(world)
    shown = proof(world, one, two)
    world.distribute_records(shown)
    refused = world.decide(institute.intent("plain/y", inputs=(one.id,)))
    bundle = export_bundle((refused.refusal.id,), institute.holdings)
    assert shown.id in {record.id for record in bundle.records}
    report = verify_bundle(bundle.to_bytes(), build_genesis_roots(world), ENGINES)
    assert report.level == "re-judged"
    alone = export_bundle((shown.id,), institute.holdings)
    assert {record.header.kind for record in alone.records} == {"misbehaviour", "node_certificate"}
    (described,) = verify_bundle(alone.to_bytes(), build_genesis_roots(world), ENGINES).targets
    assert (described["rule"], described["accused"]) == ("two_actuations", INSTITUTE)


def test_proof_of_two_vote_requests_refuses_only_that_round(world: MemoryCoalition) -> None:
    """Who holds the proof refuses that round, whichever of both it is asked; the next one is free."""
    institute = world[INSTITUTE]
    south = world[SOUTH]
    first = world.decide(institute.intent("plain/a"))
    body = msgspec.structs.replace(first.ask.body, salt=NO_SALT, relied=first.ask.body.relied[:-1])
    record = institute.node.create_record("ask", body, START, subject=(first.intent.id,))
    institute.holdings.admit([record])
    proofs = [proof(world, first.ask, institute.holdings.get(record.id), by) for by in (NORTH, BOARD)]
    shown = min(proofs, key=lambda record: record.id)
    south.reset()
    south.holdings.admit([*world.common, *proofs])
    for ask in (first.ask.record, record):
        south.voter = type(south.voter)(south.node, south.holdings, START - 3600)
        vote = vote_on(south, ask, first, south)
        (judgement,) = vote.body.judgements
        assert judgement.outcome.mode is OutcomeKind.REFUSE
        assert "asked_twice" in {c.code for c in judgement.outcome.causes}
        assert vote.body.adverse == (shown.id,)
    later = msgspec.structs.replace(first.ask.body, salt=NO_SALT, t=START + 1)
    honest = institute.node.create_record("ask", later, START + 1, subject=(first.intent.id,))
    vote = vote_on(south, honest, first, south, START + 1)
    assert vote.body.judgements[0].outcome.mode is OutcomeKind.EXECUTE


def test_vote_request_for_another_members_intent_does_not_use_up_round(world: MemoryCoalition) -> None:
    """A member that asks for everybody's intents at every t ahead would else have all of them deferred."""
    north = world[NORTH]
    south = world[SOUTH]
    intent = north.intent("plain/a")
    for member in world.members.values():
        member.holdings.admit([intent])
    body = VoteRequest(
        salt=NO_SALT,
        intent=intent.id,
        t=START,
        epochs=(ScopeEpoch(scope=world.genesis.id, epoch=world.genesis.id),),
        relied=(),
    )
    ask = south.node.create_record("ask", body, START, subject=(intent.id,))
    for member in world.members.values():
        answers = member.voter.handle(START, VoteRequestArrived(ask, (intent,)))
        assert [e.code for e in answers if isinstance(e, SendDecline)] == ["ask_foreign"]
    assert world.decide(intent).status == "permitted"


def test_proven_double_voter_does_not_count_toward_quorum(world: MemoryCoalition) -> None:
    """The others decide without it, and with one of them down nobody does."""
    north = world[NORTH]
    world.distribute_records(proof(world, *vote_of(world, SOUTH)))
    tracked = world.decide(north.intent("plain/a"))
    assert tracked.status == "permitted"
    voters = {tracked_vote.member for tracked_vote in tracked.votes.values()} & {SOUTH}
    assert voters == {SOUTH}, "it votes, and is not counted"
    carried = {north.holdings.get(i).member for i in tracked.permit.body.votes}
    assert carried == set(FOUR_MEMBERS) - {SOUTH}
    waiting = world.decide(north.intent("plain/b"), down=[BOARD])
    assert waiting.status == "deferred"
    assert codes(waiting) == {"voted_twice"}
    assert [(need.code, need.parameters) for need in waiting.needs] == [("epoch", {"member": SOUTH})]


def test_misbehavior_proof_does_not_invalidate_existing_permit(world: MemoryCoalition) -> None:
    """Readers with and without the proof agree on what is valid; who holds it starts nothing under such a permit."""
    north = world[NORTH]
    before = world.decide(north.intent("plain/a"), down=[BOARD])
    assert before.status == "permitted"
    world.distribute_records(proof(world, *vote_of(world, SOUTH)))
    held = {i: north.holdings.get(i) for i in before.permit.body.votes}
    epoch = north.holdings.epoch
    assert find_permit_problem(before.permit, before.intent, held, epoch) is None
    doubted = north.holdings.find_double_voters(epoch.id)
    votes: list[Any] = list(held.values())
    assert find_decisive_double_voters(votes, epoch, doubted) == (SOUTH,)
    assert find_decisive_double_voters(votes, epoch, frozenset()) == ()
    made = north.record_materialization(before.permit.record)
    copy_execution_records(world, NORTH, INSTITUTE)
    world.distribute_records(north.owner_policy(any_=("standing", START + YEAR)))
    after = world.decide(world[INSTITUTE].intent("plain/x", inputs=(made.id,)))
    assert after.status == "permitted"
    assert all(vote.body.adverse == () for vote in after.votes.values())


@pytest.mark.slow
def test_consent_of_double_voting_owner_is_still_required(world: MemoryCoalition) -> None:
    """Its vote makes up no quorum, and its say over what it owns is its own."""
    institute = world[INSTITUTE]
    source = materialize_released_asset(world, SOUTH)
    copy_execution_records(world, SOUTH, INSTITUTE)
    world.distribute_records(proof(world, *vote_of(world, SOUTH)))
    tracked = world.decide(institute.intent("plain/x", inputs=(source.id,)))
    assert tracked.status == "permitted"
    assert {institute.holdings.get(i).member for i in tracked.permit.body.votes} == set(FOUR_MEMBERS)
    silent = world.decide(institute.intent("plain/y", inputs=(source.id,)), down=[SOUTH])
    assert silent.status == "deferred"
    assert "owner_silent" in codes(silent)


@pytest.mark.parametrize("liars", [(), (SOUTH,), (SOUTH, BOARD)])
def test_tally_excludes_double_voters(world: MemoryCoalition, liars: tuple[str, ...]) -> None:
    tracked = world.decide(world[NORTH].intent("plain/a"))
    holdings = world[NORTH].holdings
    votes = [vote_on(world[name], tracked.ask.record, tracked, world[NORTH]) for name in FOUR_MEMBERS]
    epoch = holdings.epoch
    found = tally_votes(votes, tracked.ask, tracked.intent, epoch, frozenset(liars))
    if len(liars) < 2:
        assert isinstance(found, PermitTally)
        assert len({vote.member for vote in found.votes} - set(liars)) == epoch.quorum == len(found.votes)
    else:
        assert isinstance(found, UndecidedTally)
        assert {cause.parameters["member"] for cause in found.causes} == set(liars)


def test_does_not_wait_for_vote_of_excluded_member(world: MemoryCoalition) -> None:
    """Three are enough, and one permits less; the silent fourth could lift that only if it counted."""
    north = world[NORTH]
    tracked = world.decide(north.intent("plain/a"))
    votes: list[Any] = [vote for vote in tracked.votes.values() if vote.member != SOUTH]
    late = sorted({NORTH, BOARD, INSTITUTE} - {vote.member for vote in votes})
    votes += [vote_on(world[name], tracked.ask.record, tracked, north) for name in late]
    (judgement,) = votes[0].body.judgements
    outcome = msgspec.structs.replace(judgement.outcome, mode=OutcomeKind.RESTRICT)
    narrow = msgspec.structs.replace(judgement, outcome=outcome)
    votes[0] = replace(votes[0], body=msgspec.structs.replace(votes[0].body, judgements=(narrow,)))
    epoch = north.holdings.epoch
    silent = frozenset({SOUTH})
    for doubted in (frozenset[str](), silent):
        found = tally_votes(votes, tracked.ask, tracked.intent, epoch, doubted)
        assert isinstance(found, PermitTally)
        more = can_permit_improve(found, votes, tracked.ask, tracked.intent, epoch, silent, doubted)
        assert more is not bool(doubted)


def test_non_vote_record_sent_as_vote_is_not_stored(world: MemoryCoalition) -> None:
    north = world[NORTH]
    tracked = world.decide(north.intent("plain/a"), down=[SOUTH, BOARD])
    revocation = world[SOUTH].revoke(world[SOUTH].certificate.id)
    assert tracked.ask is not None
    tracked.status = "asking"
    assert north.requester.handle(START + 1, VoteArrived(tracked.ask.id, revocation)) == ()
    assert north.holdings.peek(revocation.id) is None


def test_double_voter_counts_again_in_next_epoch(world: MemoryCoalition) -> None:
    """Who belongs is the members' to say: under the epoch after it the proof is history."""
    world.distribute_records(proof(world, *vote_of(world, SOUTH)))
    north = world[NORTH]
    first = north.holdings.epoch
    assert north.holdings.find_double_voters(first.id) == {SOUTH}
    for member in world.members.values():
        member.holdings.adopt_epoch(build_next_epoch(world, START - 60))
    second = north.holdings.epoch
    assert second.number == first.number + 1
    assert north.holdings.find_double_voters(second.id) == frozenset()
    assert world.decide(north.intent("plain/a"), down=[BOARD]).status == "permitted"


@pytest.mark.parametrize("others", [(NORTH, SOUTH, INSTITUTE), (NORTH, INSTITUTE)])
def test_early_incorrect_vote_enters_permit_only_as_last_resort(world: MemoryCoalition, others) -> None:
    institute = world[INSTITUTE]
    intent = institute.intent("plain/x")
    requester = institute.requester
    (sent,) = (
        each for each in requester.handle(START, IntentFiled(intent, ())) if isinstance(each, SendVoteRequest)
    )
    for name in (BOARD, *others):
        answers = world[name].voter.handle(START, VoteRequestArrived(sent.ask, sent.attached))
        (vote,) = (each.vote for each in answers if isinstance(each, SendVote))
        if name == BOARD:
            false = msgspec.structs.replace(decode_body(vote), salt=NO_SALT, working=bytes(32))
            vote = world[BOARD].node.create_record("vote", false, START, subject=vote.header.subject)
        requester.handle(START, VoteArrived(sent.ask.id, vote))
    effects = (each for n in (1, 2, 3) for each in requester.handle(START + n * VOTES_WAIT_S, TimePassed()))
    again = [(each.ask, each.members) for each in effects if isinstance(each, SendVoteRequest)]
    assert again == [(sent.ask, (SOUTH,))] * (0 if SOUTH in others else 2)
    votes = requester.get_tracked_intent(intent.id).permit.body.votes
    assert (BOARD in {institute.holdings.get(each).member for each in votes}) == (len(others) == 2)
