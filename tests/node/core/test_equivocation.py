"""Tests members that sign contradictory records: who proves it, who receives the proof, and which work may start."""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

import msgspec
import pytest
import trio

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.state_machines.accuser import PROOFS_PER_RULE_MAX
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import MaterializationRequest, StartRequest, StepResponse
from comity.node.core.batches import split_into_frames
from comity.node.core.core import CoalitionCore
from comity.node.core.peer_requests import handle_peer_request
from comity.node.derived_state import versions
from comity.node.derived_state.permit_use import is_permit_invalidated
from comity.node.intents.deciding import decisions
from comity.node.intents.execution import materializations, starts
from comity.node.views import node_state as views
from comity.protocol.bodies.execution import OutputPartition, PartitionGroup
from comity.protocol.exchange.frames import (
    DeclineFrame,
    OfferFrame,
    VoteFrame,
    VoteRequestFrame,
    decode_response,
    encode_frame,
)
from comity.protocol.limits import FRAME_BYTES_MAX
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from core_steps import build_step_request, submit_and_wait
from lineage_scenarios import obtain_permit
from memory_coalition import BOARD, FOUR_MEMBERS, INSTITUTE, NORTH, SOUTH, START, MemoryCoalition
from memory_store import MemoryStore
from virtual_time_nodes import VirtualTimeNode, advance_time_until, create_standalone_core, run_virtual_nodes


@pytest.fixture
def autojump(autojump_clock: trio.testing.MockClock, gossip: object) -> trio.testing.MockClock:
    """Tests with running nodes have virtual time, and run with and without gossip."""
    return autojump_clock


def second_vote(core: CoalitionCore, world: MemoryCoalition, answer: StepResponse, liar: str) -> SignedRecord:
    """Another vote of a member, on an ask that it has voted on."""
    tracked = core.requester.get_tracked_intent(bytes.fromhex(answer.intent))
    assert tracked is not None
    body: Any = tracked.votes[liar].body
    changed = msgspec.structs.replace(body, salt=NO_SALT, expires=body.expires - 1)
    return world[liar].node.create_record("vote", changed, body.t, subject=(body.intent,))


def proofs(node: VirtualTimeNode) -> list[Any]:
    return node.core.record_set.state.list_by_kind("misbehaviour")


def permitted_by(node: VirtualTimeNode, answer: StepResponse) -> set[str]:
    tracked = node.core.requester.get_tracked_intent(bytes.fromhex(answer.intent))
    assert tracked is not None
    assert tracked.permit is not None
    found = [node.core.record_set.get(i) for i in tracked.permit.body.votes]
    return {vote.member for vote in found if vote is not None}


def start(node: VirtualTimeNode, answer: StepResponse) -> Any:
    output = answer.outputs[0]
    return starts.record_start(node.core, StartRequest(answer.intent, output.asset, output.partition))


async def test_node_that_sees_double_vote_sends_proof_to_all_members(autojump: object) -> None:
    """And starts nothing under a permit that has no quorum without the liar, until it has asked again."""
    world = MemoryCoalition(FOUR_MEMBERS)
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        answer = await submit_and_wait(north, world, build_step_request("plain/a"))
        liar = next(member for member in sorted(permitted_by(north, answer)) if member != NORTH)
        twin = second_vote(north.core, world, answer, liar)
        await north.service.call(lambda: north.core.admit_records([twin]))
        await advance_time_until(lambda: all(len(proofs(node)) == 1 for node in nodes.values()))
        (proof,) = proofs(nodes[BOARD])
        assert proof.member == NORTH
        with pytest.raises(RequestRefusedError) as caught:
            await north.service.call(lambda: start(north, answer))
        assert caught.value.code == "voted_twice"
        assert liar in caught.value.message
        again = await submit_and_wait(north, world, build_step_request("plain/a"))
        assert again.intent == answer.intent
        await advance_time_until(lambda: liar not in permitted_by(north, again))
        await north.service.call(lambda: start(north, again))
        for node in nodes.values():
            said = views.build_node_status(node.core, frozenset(FOUR_MEMBERS), (), {})
            shown = {
                m["member"]: (m["counted"], [p["rule"] for p in m["misbehaviour"]["proofs"]])
                for m in said["members"]
            }
            assert shown == {
                name: (name != liar, ["two_votes"] if name == liar else []) for name in FOUR_MEMBERS
            }


async def test_node_that_sees_conflicting_materializations_publishes_proof(autojump: object) -> None:
    """Who was shown one of both hears of it by the governance log, and admits it no more."""
    world = MemoryCoalition(FOUR_MEMBERS)
    institute = world[INSTITUTE]
    made = [
        institute.record_materialization(obtain_permit(world, institute.intent("plain/own", run=run)))
        for run in ("1", "2")
    ]
    certificates = [institute.holdings.get(i) for i in tuple(institute.holdings._execution)]
    records = [r.record for r in certificates if r is not None]
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        await south.service.call(lambda: south.core.admit_records([r for r in records if r.id != made[1].id]))
        one = south.core.record_set.get(made[0].id)
        assert one is not None
        assert versions.list_adverse_findings(south.core, one) == []
        await north.service.call(lambda: north.core.admit_records(records))
        await advance_time_until(lambda: all(proofs(node) for node in nodes.values()))
        (problem,) = versions.list_adverse_findings(south.core, one)
        assert problem.cause.parameters["reason"] == "slot_twice"
        # All that hold both may say so; nobody says so twice.
        assert len({(r.member, r.header.subject) for r in proofs(south)}) == len(proofs(south))


@pytest.mark.slow
async def test_node_publishes_no_proof_against_itself(autojump: object) -> None:
    world = MemoryCoalition(FOUR_MEMBERS)
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        answer = await submit_and_wait(north, world, build_step_request("plain/a"))
        twin = second_vote(north.core, world, answer, NORTH)
        await north.service.call(lambda: north.core.admit_records([twin]))
        assert proofs(north) == []
        assert north.core.record_set.drain_contradictions() == ()


async def test_misbehavior_proof_survives_restart(autojump: object) -> None:
    world = MemoryCoalition(FOUR_MEMBERS)
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        answer = await submit_and_wait(north, world, build_step_request("plain/a"))
        liar = next(member for member in sorted(permitted_by(north, answer)) if member != NORTH)
        twin = second_vote(north.core, world, answer, liar)
        await north.service.call(lambda: north.core.admit_records([twin]))
        await north.stop()
        again = north.create_restarted_node()
        assert again.core.record_set.find_double_voters(world.genesis.id) == {liar}
        again.core.admit_records(
            [twin, *(v.record for v in north.core.requester.list_tracked_intents()[0].votes.values())]
        )
        again.core.drain_outbox()
        assert len(proofs(again)) == 1, "what is proved is not proved again"


def test_conflicts_about_nonexistent_records_do_not_consume_proof_quota() -> None:
    """Votes under no epoch, asks for no intent and actuations without a permit: then a real one of each is proven."""
    world = MemoryCoalition(FOUR_MEMBERS)
    south = world[SOUTH]
    vote = world.decide(world[NORTH].intent("plain/a")).votes[SOUTH]
    asked = world.decide(south.intent("plain/s"))
    made = [
        south.record_materialization(obtain_permit(world, south.intent("plain/m", run=run)))
        for run in ("1", "2")
    ]
    kept = [south.holdings.get(i) for i in tuple(south.holdings._execution)]
    core = create_standalone_core(world, NORTH)
    for number in range(PROOFS_PER_RULE_MAX["two_asks"] + 5):
        for twin in (1, 2):
            nothing = sha256(b"nothing %d" % number)
            body = msgspec.structs.replace(
                vote.body, salt=NO_SALT, intent=nothing, epoch=nothing, expires=START + twin
            )
            ask = msgspec.structs.replace(
                asked.ask.body, salt=NO_SALT, intent=nothing, relied=(sha256(b"%d" % twin),)
            )
            core.admit_records(
                [south.node.create_record("vote", body, START), south.node.create_record("ask", ask, START)]
            )
        core.drain_outbox()
    assert core.record_set.state.list_by_kind("misbehaviour") == []
    twin_vote = msgspec.structs.replace(vote.body, salt=NO_SALT, expires=vote.body.expires - 1)
    twin_ask = msgspec.structs.replace(asked.ask.body, salt=NO_SALT, relied=())
    core.admit_records([r.record for r in kept if r is not None and r.header.kind != "vote"])
    core.admit_records(
        [
            vote.record,
            south.node.create_record("vote", twin_vote, START),
            south.node.create_record("ask", twin_ask, START),
        ]
    )
    core.admit_records(made)
    core.drain_outbox()
    core.drain_outbox()
    written = {record.body.rule for record in core.record_set.state.list_by_kind("misbehaviour")}
    assert written == {"two_votes", "two_asks", "two_actuations"}


def test_repeated_equivocation_produces_bounded_number_of_proofs() -> None:
    """Of votes one for each epoch, however many there are."""
    world = MemoryCoalition(FOUR_MEMBERS)
    vote = world.decide(world[NORTH].intent("plain/a")).votes[SOUTH]
    core = create_standalone_core(world, NORTH)
    for number in range(40):
        body = msgspec.structs.replace(vote.body, salt=NO_SALT, expires=START + 1 + number)
        core.admit_records(
            [world[SOUTH].node.create_record("vote", body, START, subject=(vote.body.intent,))]
        )
        core.drain_outbox()
    assert len(core.record_set.state.list_by_kind("misbehaviour")) == 1
    at_once = create_standalone_core(world, BOARD)
    twins = [msgspec.structs.replace(vote.body, salt=NO_SALT, expires=START + number) for number in (1, 2, 3)]
    at_once.admit_records([world[SOUTH].node.create_record("vote", body, START) for body in twins])
    at_once.drain_outbox()
    at_once.drain_outbox()
    assert len(at_once.record_set.state.list_by_kind("misbehaviour")) == 1
    asked = world.decide(world[SOUTH].intent("plain/s"))
    core.admit_records([asked.intent.record])
    for number in range(PROOFS_PER_RULE_MAX["two_asks"] + 10):
        ask = msgspec.structs.replace(asked.ask.body, salt=NO_SALT, relied=(sha256(b"%d" % number),))
        core.admit_records([world[SOUTH].node.create_record("ask", ask, START)])
        core.drain_outbox()
    rules = Counter(record.body.rule for record in core.record_set.state.list_by_kind("misbehaviour"))
    assert rules == {"two_votes": 1, "two_asks": PROOFS_PER_RULE_MAX["two_asks"]}


def test_non_vote_record_in_vote_response_is_discarded() -> None:
    """Else whoever answers an ask with an adverse record decides what is forgotten at the next restart."""
    world = MemoryCoalition(FOUR_MEMBERS)
    north = world[NORTH]
    core = create_standalone_core(world, NORTH)
    core.admit_records([north.intent("plain/a")])
    core.submit_intent(north.intent("plain/a"), ())
    (tracked,) = core.requester.list_tracked_intents()
    assert tracked.ask is not None
    revocation = world[SOUTH].revoke(world[SOUTH].certificate.id)
    core.receive_vote_response(SOUTH, tracked.ask.id, encode_frame(VoteFrame(vote=revocation.to_bytes())))
    assert core.record_set.peek(revocation.id) is None
    assert tracked.declined == {SOUTH: "answer_unreadable"}
    assert [record.id for record in core.admit_records([revocation]).admitted] == [revocation.id]


@pytest.mark.slow
async def test_materialization_record_is_durable_before_it_is_announced(
    autojump: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else a loss of power makes an honest writer fill the slot again."""
    world = MemoryCoalition(FOUR_MEMBERS)
    durably: list[set[bytes]] = []
    original = MemoryStore.open_batch

    @contextmanager
    def watched(store: MemoryStore, *, durable: bool = False) -> Generator[None]:
        before = set(store.list_ids_in_range(bytes(32), b"\xff" * 32, 1_000_000))
        with original(store, durable=durable):
            yield
            if durable:
                durably.append(
                    {i for i, _ in store.list_ids_in_range(bytes(32), b"\xff" * 32, 1_000_000)}
                    - {i for i, _ in before}
                )

    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        answer = await submit_and_wait(north, world, build_step_request("plain/a"))
        output = answer.outputs[0]
        started = await north.service.call(lambda: start(north, answer))
        form = MaterializationRequest(
            intent=answer.intent,
            start=started.start,
            asset=output.asset,
            partition=output.partition,
            digest=sha256(b"x").hex(),
            size=1,
            media_type="text/csv",
        )
        monkeypatch.setattr(MemoryStore, "open_batch", watched)
        await north.service.call(lambda: materializations.record_materialization(north.core, form))
        (head,) = north.store.list_heads(f"{NORTH}/plain/a")
        assert any(head.actuation in ids for ids in durably)


def test_offered_records_are_split_to_fit_frame_limit() -> None:
    records = [bytes([number]) * 1_000_000 for number in range(9)]
    portions = list(split_into_frames(records))
    assert [record for portion in portions for record in portion] == records
    assert len(portions) == 3
    assert all(len(encode_frame(OfferFrame(records=portion))) <= FRAME_BYTES_MAX for portion in portions)


def test_stored_vote_blocks_every_second_vote_in_same_round() -> None:
    """A clock that was set back over a restart: an ask of a round that was voted on is delivered twice."""
    world = MemoryCoalition(FOUR_MEMBERS)
    tracked = world.decide(world[NORTH].intent("plain/a"))
    store = MemoryStore(bytes(16))
    attached = tuple(record.to_bytes() for record in tracked.attached)
    first = create_standalone_core(world, SOUTH, store)
    frame = encode_frame(VoteRequestFrame(ask=tracked.ask.record.to_bytes(), records=attached))
    assert isinstance(decode_response(bytes(handle_peer_request(first, frame))), VoteFrame)
    body = msgspec.structs.replace(tracked.ask.body, salt=NO_SALT, relied=tracked.ask.body.relied[:-1])
    other = world[NORTH].node.create_record("ask", body, START, subject=(tracked.intent.id,))
    second = create_standalone_core(world, SOUTH, store)
    again = encode_frame(VoteRequestFrame(ask=other.to_bytes(), records=attached))
    for _ in range(3):
        answer = decode_response(bytes(handle_peer_request(second, again)))
        assert isinstance(answer, DeclineFrame)
        assert answer.code == "voted_before"


@pytest.mark.slow
def test_repeating_known_adverse_record_does_not_invalidate_permit() -> None:
    """A second record with the effect of one that they named changes nothing; one with another effect does."""
    world = MemoryCoalition(FOUR_MEMBERS)
    institute = world[INSTITUTE]
    own = institute.record_materialization(obtain_permit(world, institute.intent("plain/own")))
    world.distribute_records(institute.observe(own.id, "failed"))
    classes = tuple(
        PartitionGroup(
            asset=f"{INSTITUTE}/plain/{name}", items=(OutputPartition(generation=1),), inputs=inputs
        )
        for name, inputs in (("x", (own.id,)), ("y", ()))
    )
    tracked = world.decide(institute.intent(groups=classes))
    assert tracked.status == "permitted"
    assert [claim.index for claim in tracked.permit.body.claims] == [1]
    assert not is_permit_invalidated(institute.holdings, tracked.intent, tracked.permit)
    world.distribute_records(institute.observe(own.id, "failed", claim="once_more"))
    assert not is_permit_invalidated(institute.holdings, tracked.intent, tracked.permit)
    world.distribute_records(institute.observe(tracked.intent.id, "disputed"))
    assert is_permit_invalidated(institute.holdings, tracked.intent, tracked.permit)


def test_retracting_irrelevant_record_does_not_invalidate_permit() -> None:
    """Neither a stranger's praise of an input, nor a vote for the permit that the input was made under."""
    world = MemoryCoalition(FOUR_MEMBERS)
    institute = world[INSTITUTE]
    north = world[NORTH]
    permit = obtain_permit(world, institute.intent("plain/own"))
    own = institute.record_materialization(permit)
    praise = north.observe(own.id, "passed")
    world.distribute_records(praise)
    tracked = world.decide(institute.intent("plain/x", inputs=(own.id,), run="x"))
    assert praise.id in tracked.ask.body.relied
    made_under = institute.holdings.get(permit.id)
    assert made_under is not None
    vote = institute.holdings.get(made_under.body.votes[0])
    assert vote is not None
    world.distribute_records(
        north.observe(praise.id, "withdrawn"), world[vote.member].observe(vote.id, "failed")
    )
    assert not is_permit_invalidated(institute.holdings, tracked.intent, tracked.permit)
    world.distribute_records(institute.observe(own.id, "failed"))
    assert is_permit_invalidated(institute.holdings, tracked.intent, tracked.permit)


@pytest.mark.slow
async def test_revocation_after_decision_blocks_start_and_forces_new_vote(autojump: object) -> None:
    world = MemoryCoalition(FOUR_MEMBERS)
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        answer = await submit_and_wait(north, world, build_step_request("plain/a"))
        assert not spoken_against(north, answer)
        credential = world[NORTH].credentials["automation/main"][1].id
        await south.service.call(lambda: south.core.publish([world[NORTH].revoke(credential)]))
        await advance_time_until(lambda: spoken_against(north, answer))
        with pytest.raises(RequestRefusedError) as caught:
            await north.service.call(lambda: start(north, answer))
        assert caught.value.code == "adverse_held"
        again = await submit_and_wait(north, world, build_step_request("plain/a"))
        await advance_time_until(
            lambda: (
                decisions.resolve_step_decision(north.core, bytes.fromhex(again.intent)).outcome == "refuse"
            )
        )


def spoken_against(node: VirtualTimeNode, answer: StepResponse) -> bool:
    tracked = node.core.requester.get_tracked_intent(bytes.fromhex(answer.intent))
    assert tracked is not None
    assert tracked.permit is not None
    return is_permit_invalidated(node.core.record_set, tracked.intent, tracked.permit)


async def test_writer_cannot_start_work_on_slot_it_already_filled(autojump: object) -> None:
    """Also where the first one is no head here."""
    world = MemoryCoalition(FOUR_MEMBERS)
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        answer = await submit_and_wait(north, world, build_step_request("plain/a"))
        made = world[NORTH].record_materialization(
            obtain_permit(world, world[NORTH].intent("plain/a", run="elsewhere"))
        )
        await north.service.call(lambda: north.core.admit_records([made]))
        assert north.store.list_heads(f"{NORTH}/plain/a") == []
        with pytest.raises(RequestRefusedError) as caught:
            await north.service.call(lambda: start(north, answer))
        assert caught.value.code == "slot_taken"
