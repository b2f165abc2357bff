"""Tests that every node acknowledges the revocations that it has stored, and that a quorum makes them effective."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.state_machines import acknowledgement_index as acknowledged_module
from comity.attestation.state_machines.acknowledger import acknowledge_revocations, get_acknowledgment_status
from comity.node.client.list_filters import ListFilter
from comity.node.client.problems import RequestRefusedError
from comity.node.derived_state import record_lookup, revocations
from comity.node.views import api_listings
from comity.node.views import lineage as ancestry
from comity.protocol.bodies.governance import Acknowledgement
from comity.protocol.limits import ADVERSE_PER_SUBJECT_MAX, SUBJECTS_MAX
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import VerifiedRecord
from core_steps import build_step_request, record_first_output, submit_and_wait
from memory_coalition import BOARD, INSTITUTE, NORTH, SOUTH, START, YEAR, MemoryCoalition
from virtual_time_nodes import VirtualTimeNode, advance_time_until, run_virtual_nodes

pytestmark = pytest.mark.usefixtures("gossip")


@pytest.fixture
def world():
    return MemoryCoalition()


@pytest.fixture
async def nodes(world):
    async with run_virtual_nodes(world) as nodes:
        await advance_time_until(
            lambda: all(len(node.service.get_connected_members()) == 3 for node in nodes.values())
        )
        yield nodes


def automation(world: MemoryCoalition, name: str) -> SignedRecord:
    return world[name].credentials["automation/main"][1]


async def publish(node: VirtualTimeNode, record: SignedRecord) -> None:
    await node.service.call(lambda: node.core.publish([record]))


def row(node: VirtualTimeNode, record: SignedRecord) -> object:
    return next(
        (
            each
            for each in api_listings.list_revocations(node.core, ListFilter()).rows
            if each["record"] == record.id.hex()
        ),
        None,
    )


def effective(node: VirtualTimeNode, record: SignedRecord) -> bool:
    found = row(node, record)
    return found is not None and bool(found["effective"])


@pytest.mark.slow
async def test_revocation_is_effective_once_quorum_acknowledges_it(autojump_clock, world, nodes):
    await nodes[BOARD].stop()
    await nodes[SOUTH].stop()
    revocation = world[NORTH].revoke(automation(world, NORTH).id)
    await publish(nodes[NORTH], revocation)
    await advance_time_until(
        lambda: (
            len(get_acknowledgment_status(nodes[NORTH].core.record_set, revocation.id, START).acknowledged)
            == 2
        )
    )
    reach = get_acknowledgment_status(nodes[NORTH].core.record_set, revocation.id, START)
    assert (reach.acknowledged, reach.missing) == ((NORTH, INSTITUTE), (SOUTH, BOARD))
    assert (reach.quorum, reach.effective) == (3, False)
    # Two of four is no quorum: with the others' votes and a liar's it could still be relied on.
    async with trio.open_nursery() as nursery:
        back = nodes[SOUTH].create_restarted_node()
        back.transport.set_peers([n.peer for n in nodes.values() if n.name != SOUTH])
        await nursery.start(back.run)
        await advance_time_until(lambda: effective(nodes[NORTH], revocation))
        nursery.cancel_scope.cancel()
    reach = get_acknowledgment_status(nodes[NORTH].core.record_set, revocation.id, START)
    assert reach.missing == (BOARD,)


@pytest.mark.slow
async def test_effective_revocation_blocks_new_permits(autojump_clock, world, nodes):
    revocation = world[NORTH].revoke(automation(world, NORTH).id)
    # The requester itself has not heard of it; a quorum has.
    await publish(nodes[BOARD], revocation)
    await advance_time_until(lambda: effective(nodes[BOARD], revocation))
    answer = await submit_and_wait(nodes[NORTH], world, build_step_request("plain/a"))
    assert answer.outcome == "refuse"


@pytest.mark.slow
async def test_each_node_acknowledges_only_once_across_restarts(autojump_clock, world, nodes):
    revocation = world[NORTH].revoke(automation(world, NORTH).id)
    await publish(nodes[NORTH], revocation)
    await advance_time_until(lambda: all(effective(node, revocation) for node in nodes.values()))
    await advance_time_until(lambda: all(len(said(node)) == 4 for node in nodes.values()))
    await nodes[SOUTH].stop()
    # In the same second it would write the same record.
    with trio.move_on_after(5):
        await trio.sleep_forever()
    async with trio.open_nursery() as nursery:
        again = nodes[SOUTH].create_restarted_node()
        again.transport.set_peers([n.peer for n in nodes.values() if n.name != SOUTH])
        await nursery.start(again.run)
        await advance_time_until(lambda: again.core.voter.is_ready_to_vote(again.core.clock.now()))
        await again.service.call(lambda: None)
        assert len(said(again)) == 4
        nursery.cancel_scope.cancel()


def said(node: VirtualTimeNode) -> list[object]:
    return list(node.core.record_set.state.list_by_kind("acknowledgement"))


async def test_unauthorized_revocation_is_not_acknowledged(autojump_clock, world, nodes):
    foreign = world[SOUTH].revoke(automation(world, NORTH).id)
    nothing = world[SOUTH].revoke(b"\x07" * 32)
    for record in (foreign, nothing):
        await publish(nodes[SOUTH], record)
    await advance_time_until(lambda: all(row(node, nothing) for node in nodes.values()))
    for node in nodes.values():
        await node.service.call(lambda: None)
        assert said(node) == []
    shown = row(nodes[NORTH], foreign)
    assert shown["takes_back"][0]["counts"] is False
    # And the credential is not shown as revoked.
    assert (
        revocations.get_revocation_status(nodes[NORTH].core, held(nodes[NORTH], automation(world, NORTH)))
        == ""
    )


def held(node: VirtualTimeNode, record: SignedRecord) -> VerifiedRecord[Any]:
    found = node.core.record_set.get(record.id)
    assert found is not None
    return found


async def test_early_revocation_is_acknowledged_when_its_target_arrives(autojump_clock) -> None:
    world = MemoryCoalition()
    credential = world[NORTH].credential("agent/late", kind="agent")
    revocation = world[NORTH].revoke(credential.id)
    holdings = world[SOUTH].holdings
    author = world[SOUTH].node
    holdings.admit([revocation])
    assert acknowledge_revocations(holdings, author, START) == ()
    holdings.admit([credential])
    (acknowledgement,) = acknowledge_revocations(holdings, author, START)
    assert acknowledgement.header.subject == (revocation.id,)
    holdings.admit([acknowledgement])
    assert acknowledge_revocations(holdings, author, START) == ()


async def test_revocation_by_delegator_is_acknowledged_and_listed(autojump_clock, world, nodes):
    north = world[NORTH]
    north.credential("operator/lead", delegations=2)
    agent = north.credential("agent/a1", kind="agent", under="operator/lead", delegations=0)
    for record in (north.credentials["operator/lead"][1], agent):
        await publish(nodes[NORTH], record)
    revocation = north.revoke(agent.id, by=north.credentials["operator/lead"][0])
    await publish(nodes[NORTH], revocation)
    await advance_time_until(lambda: effective(nodes[SOUTH], revocation))
    shown = row(nodes[SOUTH], revocation)
    assert shown["takes_back"][0]["counts"] is True
    assert revocations.get_revocation_status(nodes[SOUTH].core, held(nodes[SOUTH], agent)) == "revoked"


async def test_acknowledgments_are_batched_up_to_subject_limit(autojump_clock) -> None:
    world = MemoryCoalition()
    holdings = world[SOUTH].holdings
    author = world[SOUTH].node
    count = SUBJECTS_MAX + 3
    other = world[NORTH].credential("operator/other")
    holdings.admit([other])
    # Of one key about one record no more than a vote looks at would be acknowledged.
    about = (automation(world, NORTH).id, other.id)
    for number in range(count):
        holdings.admit([world[NORTH].suspend(about[number % 2], START + 100 + number)])
    records = acknowledge_revocations(holdings, author, START)
    assert [len(record.header.subject) for record in records] == [SUBJECTS_MAX, 3]


async def test_revocations_with_unknown_targets_are_bounded_per_member(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(acknowledged_module, "WAITING_PER_MEMBER_MAX", 8)
    world = MemoryCoalition()
    holdings = world[SOUTH].holdings
    author = world[SOUTH].node
    credential = world[NORTH].credential("operator/late")
    revocation = world[NORTH].revoke(credential.id)
    holdings.admit([revocation])
    assert acknowledge_revocations(holdings, author, START) == ()
    for number in range(50):
        holdings.admit([world[INSTITUTE].revoke(bytes([number]) * 32)])
        assert acknowledge_revocations(holdings, author, START) == ()
    assert len(holdings.acknowledgments._waiting) == 1 + 8
    # What one member says of records that nobody has does not make this node forget another's word.
    holdings.admit([credential])
    (said,) = acknowledge_revocations(holdings, author, START)
    assert said.header.subject == (revocation.id,)


async def test_acknowledges_only_adverse_records_within_per_subject_limit(autojump_clock) -> None:
    world = MemoryCoalition()
    holdings = world[SOUTH].holdings
    author = world[SOUTH].node
    credential = automation(world, NORTH).id
    for number in range(ADVERSE_PER_SUBJECT_MAX + 20):
        holdings.admit([world[NORTH].suspend(credential, START + 100 + number)])
    named = [
        subject
        for record in acknowledge_revocations(holdings, author, START)
        for subject in record.header.subject
    ]
    assert sorted(named) == [record.id for record in holdings.list_adverse_records((credential,))]
    assert len(named) == ADVERSE_PER_SUBJECT_MAX


@pytest.mark.slow
async def test_member_acknowledgment_requires_all_of_its_nodes(autojump_clock, world, nodes):
    second = world[SOUTH].certify("n2")
    await publish(nodes[SOUTH], second)
    revocation = world[NORTH].revoke(automation(world, NORTH).id)
    await publish(nodes[NORTH], revocation)
    await advance_time_until(lambda: effective(nodes[NORTH], revocation))
    reach = get_acknowledgment_status(nodes[NORTH].core.record_set, revocation.id, START)
    # The second node may vote, and has said nothing.
    assert reach.missing == (SOUTH,)
    author = world[SOUTH].build_node_identity("n2", second)
    body = Acknowledgement(salt=NO_SALT)
    await publish(
        nodes[SOUTH], author.create_record("acknowledgement", body, START, subject=(revocation.id,))
    )
    await advance_time_until(
        lambda: get_acknowledgment_status(nodes[NORTH].core.record_set, revocation.id, START).missing == ()
    )


async def test_version_written_under_revoked_credential_is_tainted(autojump_clock, world, nodes):
    north = nodes[NORTH]
    answer = await submit_and_wait(north, world, build_step_request("plain/a"))
    await record_first_output(north, answer, b"made")
    target = record_lookup.resolve_record_id(north.core, "plain/a", None)
    (made,) = ancestry.build_lineage(north.core, target)["actuations"]
    assert made["marks"] == []
    foreign = world[SOUTH].revoke(automation(world, NORTH).id)
    revocation = world[NORTH].revoke(automation(world, NORTH).id)
    await publish(north, foreign)
    await publish(north, revocation)
    (made,) = ancestry.build_lineage(north.core, target)["actuations"]
    # It stands, and says since what; a stranger to the credential marks nothing.
    assert [mark["record"] for mark in made["marks"]] == [revocation.id.hex()]
    assert made["marks"][0]["of"] == automation(world, NORTH).id.hex()


@pytest.mark.slow
async def test_unstarted_permit_is_reevaluated_when_input_is_tainted(autojump_clock, world, nodes):
    north = nodes[NORTH]
    institute = nodes[INSTITUTE]
    await publish(north, world[NORTH].owner_policy(plain=("standing", START + YEAR)))
    await record_first_output(
        north, await submit_and_wait(north, world, build_step_request("plain/a")), b"made"
    )
    form = build_step_request("plain/b", f"{NORTH}/plain/a")
    answer = await submit_and_wait(institute, world, form)
    assert answer.outcome == "execute"
    revocation = world[NORTH].revoke(automation(world, NORTH).id)
    await publish(north, revocation)
    await advance_time_until(lambda: row(institute, revocation) is not None)
    with pytest.raises(RequestRefusedError, match="invalidates the permit") as refused:
        await record_first_output(institute, answer, b"used")
    assert refused.value.code == "adverse_held"
    # It stands all the same: with the mark named, it is permitted again, in a round of a later second.
    with trio.move_on_after(2):
        await trio.sleep_forever()
    again = await submit_and_wait(institute, world, form)
    assert (again.outcome, again.intent) == ("execute", answer.intent)
    await record_first_output(institute, again, b"used")
