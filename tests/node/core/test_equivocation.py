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


def create_second_vote(
    core: CoalitionCore, coalition: MemoryCoalition, response: StepResponse, liar: str
) -> SignedRecord:
    """Another vote of a member, on an ask that it has voted on."""
    tracked = core.requester.get_tracked_intent(bytes.fromhex(response.intent))
    assert tracked is not None
    body: Any = tracked.votes[liar].body
    changed = msgspec.structs.replace(body, salt=NO_SALT, expires=body.expires - 1)
    return coalition[liar].node.create_record("vote", changed, body.t, subject=(body.intent,))


def list_proofs(node: VirtualTimeNode) -> list[Any]:
    return node.core.record_set.state.list_by_kind("misbehaviour")


def get_permitting_members(node: VirtualTimeNode, response: StepResponse) -> set[str]:
    tracked = node.core.requester.get_tracked_intent(bytes.fromhex(response.intent))
    assert tracked is not None
    assert tracked.permit is not None
    votes = [node.core.record_set.get(i) for i in tracked.permit.body.votes]
    return {vote.member for vote in votes if vote is not None}


def start_output(node: VirtualTimeNode, response: StepResponse) -> Any:
    output = response.outputs[0]
    return starts.record_start(node.core, StartRequest(response.intent, output.asset, output.partition))


async def test_node_that_sees_double_vote_sends_proof_to_all_members(autojump: object) -> None:
    """And starts nothing under a permit that has no quorum without the liar, until it has asked again."""
    coalition = MemoryCoalition(FOUR_MEMBERS)
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        response = await submit_and_wait(north, coalition, build_step_request("plain/a"))
        liar = next(member for member in sorted(get_permitting_members(north, response)) if member != NORTH)
        conflicting_vote = create_second_vote(north.core, coalition, response, liar)
        await north.service.call(lambda: north.core.admit_records([conflicting_vote]))
        await advance_time_until(lambda: all(len(list_proofs(node)) == 1 for node in nodes.values()))
        (proof,) = list_proofs(nodes[BOARD])
        assert proof.member == NORTH
        with pytest.raises(RequestRefusedError) as caught:
            await north.service.call(lambda: start_output(north, response))
        assert caught.value.code == "voted_twice"
        assert liar in caught.value.message
        second_response = await submit_and_wait(north, coalition, build_step_request("plain/a"))
        assert second_response.intent == response.intent
        await advance_time_until(lambda: liar not in get_permitting_members(north, second_response))
        await north.service.call(lambda: start_output(north, second_response))
        for node in nodes.values():
            status = views.build_node_status(node.core, frozenset(FOUR_MEMBERS), (), {})
            members = {
                m["member"]: (m["counted"], [p["rule"] for p in m["misbehaviour"]["proofs"]])
                for m in status["members"]
            }
            assert members == {
                name: (name != liar, ["two_votes"] if name == liar else []) for name in FOUR_MEMBERS
            }


async def test_node_that_sees_conflicting_materializations_publishes_proof(autojump: object) -> None:
    """Who was shown one of both hears of it by the governance log, and admits it no more."""
    coalition = MemoryCoalition(FOUR_MEMBERS)
    institute = coalition[INSTITUTE]
    materializations = [
        institute.record_materialization(obtain_permit(coalition, institute.intent("plain/own", run=run)))
        for run in ("1", "2")
    ]
    certificates = [institute.record_set.get(i) for i in tuple(institute.record_set._execution)]
    records = [r.record for r in certificates if r is not None]
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        await south.service.call(
            lambda: south.core.admit_records([r for r in records if r.id != materializations[1].id])
        )
        first_version = south.core.record_set.get(materializations[0].id)
        assert first_version is not None
        assert versions.list_adverse_findings(south.core, first_version) == []
        await north.service.call(lambda: north.core.admit_records(records))
        await advance_time_until(lambda: all(list_proofs(node) for node in nodes.values()))
        (problem,) = versions.list_adverse_findings(south.core, first_version)
        assert problem.cause.parameters["reason"] == "slot_twice"
        # All that hold both may say so; nobody says so twice.
        assert len({(r.member, r.header.subject) for r in list_proofs(south)}) == len(list_proofs(south))


@pytest.mark.slow
async def test_node_publishes_no_proof_against_itself(autojump: object) -> None:
    coalition = MemoryCoalition(FOUR_MEMBERS)
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        response = await submit_and_wait(north, coalition, build_step_request("plain/a"))
        conflicting_vote = create_second_vote(north.core, coalition, response, NORTH)
        await north.service.call(lambda: north.core.admit_records([conflicting_vote]))
        assert list_proofs(north) == []
        assert north.core.record_set.drain_contradictions() == ()


async def test_misbehavior_proof_survives_restart(autojump: object) -> None:
    coalition = MemoryCoalition(FOUR_MEMBERS)
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        response = await submit_and_wait(north, coalition, build_step_request("plain/a"))
        liar = next(member for member in sorted(get_permitting_members(north, response)) if member != NORTH)
        conflicting_vote = create_second_vote(north.core, coalition, response, liar)
        await north.service.call(lambda: north.core.admit_records([conflicting_vote]))
        await north.stop()
        restarted_node = north.create_restarted_node()
        assert restarted_node.core.record_set.find_double_voters(coalition.genesis.id) == {liar}
        restarted_node.core.admit_records(
            [
                conflicting_vote,
                *(v.record for v in north.core.requester.list_tracked_intents()[0].votes.values()),
            ]
        )
        restarted_node.core.drain_outbox()
        assert len(list_proofs(restarted_node)) == 1, "what is proved is not proved again"


def test_conflicts_about_nonexistent_records_do_not_consume_proof_quota() -> None:
    """Votes under no epoch, asks for no intent and actuations without a permit: then a real one of each is proven."""
    coalition = MemoryCoalition(FOUR_MEMBERS)
    south = coalition[SOUTH]
    vote = coalition.decide(coalition[NORTH].intent("plain/a")).votes[SOUTH]
    decision = coalition.decide(south.intent("plain/s"))
    versions = [
        south.record_materialization(obtain_permit(coalition, south.intent("plain/m", run=run)))
        for run in ("1", "2")
    ]
    stored_records = [south.record_set.get(i) for i in tuple(south.record_set._execution)]
    core = create_standalone_core(coalition, NORTH)
    for number in range(PROOFS_PER_RULE_MAX["two_asks"] + 5):
        for variant in (1, 2):
            unknown_intent = sha256(b"nothing %d" % number)
            body = msgspec.structs.replace(
                vote.body, salt=NO_SALT, intent=unknown_intent, epoch=unknown_intent, expires=START + variant
            )
            vote_request = msgspec.structs.replace(
                decision.ask.body, salt=NO_SALT, intent=unknown_intent, relied=(sha256(b"%d" % variant),)
            )
            core.admit_records(
                [
                    south.node.create_record("vote", body, START),
                    south.node.create_record("ask", vote_request, START),
                ]
            )
        core.drain_outbox()
    assert core.record_set.state.list_by_kind("misbehaviour") == []
    twin_vote = msgspec.structs.replace(vote.body, salt=NO_SALT, expires=vote.body.expires - 1)
    conflicting_request = msgspec.structs.replace(decision.ask.body, salt=NO_SALT, relied=())
    core.admit_records([r.record for r in stored_records if r is not None and r.header.kind != "vote"])
    core.admit_records(
        [
            vote.record,
            south.node.create_record("vote", twin_vote, START),
            south.node.create_record("ask", conflicting_request, START),
        ]
    )
    core.admit_records(versions)
    core.drain_outbox()
    core.drain_outbox()
    written = {record.body.rule for record in core.record_set.state.list_by_kind("misbehaviour")}
    assert written == {"two_votes", "two_asks", "two_actuations"}


def test_repeated_equivocation_produces_bounded_number_of_proofs() -> None:
    """Of votes one for each epoch, however many there are."""
    coalition = MemoryCoalition(FOUR_MEMBERS)
    vote = coalition.decide(coalition[NORTH].intent("plain/a")).votes[SOUTH]
    core = create_standalone_core(coalition, NORTH)
    for number in range(40):
        body = msgspec.structs.replace(vote.body, salt=NO_SALT, expires=START + 1 + number)
        core.admit_records(
            [coalition[SOUTH].node.create_record("vote", body, START, subject=(vote.body.intent,))]
        )
        core.drain_outbox()
    assert len(core.record_set.state.list_by_kind("misbehaviour")) == 1
    batch_core = create_standalone_core(coalition, BOARD)
    conflicting_votes = [
        msgspec.structs.replace(vote.body, salt=NO_SALT, expires=START + number) for number in (1, 2, 3)
    ]
    batch_core.admit_records(
        [coalition[SOUTH].node.create_record("vote", body, START) for body in conflicting_votes]
    )
    batch_core.drain_outbox()
    batch_core.drain_outbox()
    assert len(batch_core.record_set.state.list_by_kind("misbehaviour")) == 1
    decision = coalition.decide(coalition[SOUTH].intent("plain/s"))
    core.admit_records([decision.intent.record])
    for number in range(PROOFS_PER_RULE_MAX["two_asks"] + 10):
        vote_request = msgspec.structs.replace(
            decision.ask.body, salt=NO_SALT, relied=(sha256(b"%d" % number),)
        )
        core.admit_records([coalition[SOUTH].node.create_record("ask", vote_request, START)])
        core.drain_outbox()
    rules = Counter(record.body.rule for record in core.record_set.state.list_by_kind("misbehaviour"))
    assert rules == {"two_votes": 1, "two_asks": PROOFS_PER_RULE_MAX["two_asks"]}


def test_non_vote_record_in_vote_response_is_discarded() -> None:
    """Else whoever answers an ask with an adverse record decides what is forgotten at the next restart."""
    coalition = MemoryCoalition(FOUR_MEMBERS)
    north = coalition[NORTH]
    core = create_standalone_core(coalition, NORTH)
    core.admit_records([north.intent("plain/a")])
    core.submit_intent(north.intent("plain/a"), ())
    (tracked,) = core.requester.list_tracked_intents()
    assert tracked.ask is not None
    revocation = coalition[SOUTH].revoke(coalition[SOUTH].certificate.id)
    core.receive_vote_response(SOUTH, tracked.ask.id, encode_frame(VoteFrame(vote=revocation.to_bytes())))
    assert core.record_set.peek(revocation.id) is None
    assert tracked.declined == {SOUTH: "answer_unreadable"}
    assert [record.id for record in core.admit_records([revocation]).admitted] == [revocation.id]


@pytest.mark.slow
async def test_materialization_record_is_durable_before_it_is_announced(
    autojump: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else a loss of power makes an honest writer fill the slot again."""
    coalition = MemoryCoalition(FOUR_MEMBERS)
    durable_batches: list[set[bytes]] = []
    original = MemoryStore.open_batch

    @contextmanager
    def record_batch(store: MemoryStore, *, durable: bool = False) -> Generator[None]:
        before = set(store.list_ids_in_range(bytes(32), b"\xff" * 32, 1_000_000))
        with original(store, durable=durable):
            yield
            if durable:
                durable_batches.append(
                    {i for i, _ in store.list_ids_in_range(bytes(32), b"\xff" * 32, 1_000_000)}
                    - {i for i, _ in before}
                )

    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        response = await submit_and_wait(north, coalition, build_step_request("plain/a"))
        output = response.outputs[0]
        started = await north.service.call(lambda: start_output(north, response))
        request = MaterializationRequest(
            intent=response.intent,
            start=started.start,
            asset=output.asset,
            partition=output.partition,
            digest=sha256(b"x").hex(),
            size=1,
            media_type="text/csv",
        )
        monkeypatch.setattr(MemoryStore, "open_batch", record_batch)
        await north.service.call(lambda: materializations.record_materialization(north.core, request))
        (head,) = north.store.list_heads(f"{NORTH}/plain/a")
        assert any(head.actuation in ids for ids in durable_batches)


def test_offered_records_are_split_to_fit_frame_limit() -> None:
    records = [bytes([number]) * 1_000_000 for number in range(9)]
    frames = list(split_into_frames(records))
    assert [record for frame in frames for record in frame] == records
    assert len(frames) == 3
    assert all(len(encode_frame(OfferFrame(records=frame))) <= FRAME_BYTES_MAX for frame in frames)


def test_stored_vote_blocks_every_second_vote_in_same_round() -> None:
    """A clock that was set back over a restart: an ask of a round that was voted on is delivered twice."""
    coalition = MemoryCoalition(FOUR_MEMBERS)
    tracked = coalition.decide(coalition[NORTH].intent("plain/a"))
    store = MemoryStore(bytes(16))
    attached = tuple(record.to_bytes() for record in tracked.attached)
    first = create_standalone_core(coalition, SOUTH, store)
    frame = encode_frame(VoteRequestFrame(ask=tracked.ask.record.to_bytes(), records=attached))
    assert isinstance(decode_response(bytes(handle_peer_request(first, frame))), VoteFrame)
    body = msgspec.structs.replace(tracked.ask.body, salt=NO_SALT, relied=tracked.ask.body.relied[:-1])
    other = coalition[NORTH].node.create_record("ask", body, START, subject=(tracked.intent.id,))
    second = create_standalone_core(coalition, SOUTH, store)
    repeated_request = encode_frame(VoteRequestFrame(ask=other.to_bytes(), records=attached))
    for _ in range(3):
        response = decode_response(bytes(handle_peer_request(second, repeated_request)))
        assert isinstance(response, DeclineFrame)
        assert response.code == "voted_before"


@pytest.mark.slow
def test_repeating_known_adverse_record_does_not_invalidate_permit() -> None:
    """A second record with the effect of one that they named changes nothing; one with another effect does."""
    coalition = MemoryCoalition(FOUR_MEMBERS)
    institute = coalition[INSTITUTE]
    own_version = institute.record_materialization(obtain_permit(coalition, institute.intent("plain/own")))
    coalition.distribute_records(institute.observe(own_version.id, "failed"))
    classes = tuple(
        PartitionGroup(
            asset=f"{INSTITUTE}/plain/{name}", items=(OutputPartition(generation=1),), inputs=inputs
        )
        for name, inputs in (("x", (own_version.id,)), ("y", ()))
    )
    tracked = coalition.decide(institute.intent(groups=classes))
    assert tracked.status == "permitted"
    assert [claim.index for claim in tracked.permit.body.claims] == [1]
    assert not is_permit_invalidated(institute.record_set, tracked.intent, tracked.permit)
    coalition.distribute_records(institute.observe(own_version.id, "failed", claim="once_more"))
    assert not is_permit_invalidated(institute.record_set, tracked.intent, tracked.permit)
    coalition.distribute_records(institute.observe(tracked.intent.id, "disputed"))
    assert is_permit_invalidated(institute.record_set, tracked.intent, tracked.permit)


def test_retracting_irrelevant_record_does_not_invalidate_permit() -> None:
    """Neither a stranger's praise of an input, nor a vote for the permit that the input was made under."""
    coalition = MemoryCoalition(FOUR_MEMBERS)
    institute = coalition[INSTITUTE]
    north = coalition[NORTH]
    permit = obtain_permit(coalition, institute.intent("plain/own"))
    own_version = institute.record_materialization(permit)
    passed_observation = north.observe(own_version.id, "passed")
    coalition.distribute_records(passed_observation)
    tracked = coalition.decide(institute.intent("plain/x", inputs=(own_version.id,), run="x"))
    assert passed_observation.id in tracked.ask.body.relied
    stored_permit = institute.record_set.get(permit.id)
    assert stored_permit is not None
    vote = institute.record_set.get(stored_permit.body.votes[0])
    assert vote is not None
    coalition.distribute_records(
        north.observe(passed_observation.id, "withdrawn"), coalition[vote.member].observe(vote.id, "failed")
    )
    assert not is_permit_invalidated(institute.record_set, tracked.intent, tracked.permit)
    coalition.distribute_records(institute.observe(own_version.id, "failed"))
    assert is_permit_invalidated(institute.record_set, tracked.intent, tracked.permit)


@pytest.mark.slow
async def test_revocation_after_decision_blocks_start_and_forces_new_vote(autojump: object) -> None:
    coalition = MemoryCoalition(FOUR_MEMBERS)
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        response = await submit_and_wait(north, coalition, build_step_request("plain/a"))
        assert not is_invalidated(north, response)
        credential = coalition[NORTH].credentials["automation/main"][1].id
        await south.service.call(lambda: south.core.publish([coalition[NORTH].revoke(credential)]))
        await advance_time_until(lambda: is_invalidated(north, response))
        with pytest.raises(RequestRefusedError) as caught:
            await north.service.call(lambda: start_output(north, response))
        assert caught.value.code == "adverse_held"
        second_response = await submit_and_wait(north, coalition, build_step_request("plain/a"))
        await advance_time_until(
            lambda: (
                decisions.resolve_step_decision(north.core, bytes.fromhex(second_response.intent)).outcome
                == "refuse"
            )
        )


def is_invalidated(node: VirtualTimeNode, response: StepResponse) -> bool:
    tracked = node.core.requester.get_tracked_intent(bytes.fromhex(response.intent))
    assert tracked is not None
    assert tracked.permit is not None
    return is_permit_invalidated(node.core.record_set, tracked.intent, tracked.permit)


async def test_writer_cannot_start_work_on_slot_it_already_filled(autojump: object) -> None:
    """Also where the first one is no head here."""
    coalition = MemoryCoalition(FOUR_MEMBERS)
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        response = await submit_and_wait(north, coalition, build_step_request("plain/a"))
        version = coalition[NORTH].record_materialization(
            obtain_permit(coalition, coalition[NORTH].intent("plain/a", run="elsewhere"))
        )
        await north.service.call(lambda: north.core.admit_records([version]))
        assert north.store.list_heads(f"{NORTH}/plain/a") == []
        with pytest.raises(RequestRefusedError) as caught:
            await north.service.call(lambda: start_output(north, response))
        assert caught.value.code == "slot_taken"
