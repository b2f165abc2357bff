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
from comity.node.views import lineage as lineage_views
from comity.protocol.bodies.governance import Acknowledgement
from comity.protocol.limits import ADVERSE_PER_SUBJECT_MAX, SUBJECTS_MAX
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import VerifiedRecord
from core_steps import build_step_request, record_first_output, submit_and_wait
from memory_coalition import BOARD, INSTITUTE, NORTH, SOUTH, START, YEAR, MemoryCoalition
from virtual_time_nodes import VirtualTimeNode, advance_time_until, run_virtual_nodes

pytestmark = pytest.mark.usefixtures("gossip")


@pytest.fixture
def coalition():
    return MemoryCoalition()


@pytest.fixture
async def nodes(coalition):
    async with run_virtual_nodes(coalition) as nodes:
        await advance_time_until(
            lambda: all(len(node.service.get_connected_members()) == 3 for node in nodes.values())
        )
        yield nodes


def get_automation_credential(coalition: MemoryCoalition, name: str) -> SignedRecord:
    return coalition[name].credentials["automation/main"][1]


async def publish(node: VirtualTimeNode, record: SignedRecord) -> None:
    await node.service.call(lambda: node.core.publish([record]))


def get_revocation_row(node: VirtualTimeNode, record: SignedRecord) -> object:
    return next(
        (
            row
            for row in api_listings.list_revocations(node.core, ListFilter()).rows
            if row["record"] == record.id.hex()
        ),
        None,
    )


def is_effective(node: VirtualTimeNode, record: SignedRecord) -> bool:
    revocation_row = get_revocation_row(node, record)
    return revocation_row is not None and bool(revocation_row["effective"])


@pytest.mark.slow
async def test_revocation_is_effective_once_quorum_acknowledges_it(autojump_clock, coalition, nodes):
    await nodes[BOARD].stop()
    await nodes[SOUTH].stop()
    revocation = coalition[NORTH].revoke(get_automation_credential(coalition, NORTH).id)
    await publish(nodes[NORTH], revocation)
    await advance_time_until(
        lambda: (
            len(get_acknowledgment_status(nodes[NORTH].core.record_set, revocation.id, START).acknowledged)
            == 2
        )
    )
    acknowledgment_status = get_acknowledgment_status(nodes[NORTH].core.record_set, revocation.id, START)
    assert (acknowledgment_status.acknowledged, acknowledgment_status.missing) == (
        (NORTH, INSTITUTE),
        (SOUTH, BOARD),
    )
    assert (acknowledgment_status.quorum, acknowledgment_status.effective) == (3, False)
    # Two of four is no quorum: with the others' votes and a liar's it could still be relied on.
    async with trio.open_nursery() as nursery:
        restarted_node = nodes[SOUTH].create_restarted_node()
        restarted_node.transport.set_peers([n.peer for n in nodes.values() if n.name != SOUTH])
        await nursery.start(restarted_node.run)
        await advance_time_until(lambda: is_effective(nodes[NORTH], revocation))
        nursery.cancel_scope.cancel()
    acknowledgment_status = get_acknowledgment_status(nodes[NORTH].core.record_set, revocation.id, START)
    assert acknowledgment_status.missing == (BOARD,)


@pytest.mark.slow
async def test_effective_revocation_blocks_new_permits(autojump_clock, coalition, nodes):
    revocation = coalition[NORTH].revoke(get_automation_credential(coalition, NORTH).id)
    # The requester itself has not heard of it; a quorum has.
    await publish(nodes[BOARD], revocation)
    await advance_time_until(lambda: is_effective(nodes[BOARD], revocation))
    response = await submit_and_wait(nodes[NORTH], coalition, build_step_request("plain/a"))
    assert response.outcome == "refuse"


@pytest.mark.slow
async def test_each_node_acknowledges_only_once_across_restarts(autojump_clock, coalition, nodes):
    revocation = coalition[NORTH].revoke(get_automation_credential(coalition, NORTH).id)
    await publish(nodes[NORTH], revocation)
    await advance_time_until(lambda: all(is_effective(node, revocation) for node in nodes.values()))
    await advance_time_until(lambda: all(len(list_acknowledgements(node)) == 4 for node in nodes.values()))
    await nodes[SOUTH].stop()
    # In the same second it would write the same record.
    with trio.move_on_after(5):
        await trio.sleep_forever()
    async with trio.open_nursery() as nursery:
        restarted_node = nodes[SOUTH].create_restarted_node()
        restarted_node.transport.set_peers([n.peer for n in nodes.values() if n.name != SOUTH])
        await nursery.start(restarted_node.run)
        await advance_time_until(
            lambda: restarted_node.core.voter.is_ready_to_vote(restarted_node.core.clock.now())
        )
        await restarted_node.service.call(lambda: None)
        assert len(list_acknowledgements(restarted_node)) == 4
        nursery.cancel_scope.cancel()


def list_acknowledgements(node: VirtualTimeNode) -> list[object]:
    return list(node.core.record_set.state.list_by_kind("acknowledgement"))


async def test_unauthorized_revocation_is_not_acknowledged(autojump_clock, coalition, nodes):
    foreign_revocation = coalition[SOUTH].revoke(get_automation_credential(coalition, NORTH).id)
    unknown_revocation = coalition[SOUTH].revoke(b"\x07" * 32)
    for record in (foreign_revocation, unknown_revocation):
        await publish(nodes[SOUTH], record)
    await advance_time_until(
        lambda: all(get_revocation_row(node, unknown_revocation) for node in nodes.values())
    )
    for node in nodes.values():
        await node.service.call(lambda: None)
        assert list_acknowledgements(node) == []
    revocation_row = get_revocation_row(nodes[NORTH], foreign_revocation)
    assert revocation_row["takes_back"][0]["counts"] is False
    # And the credential is not shown as revoked.
    assert (
        revocations.get_revocation_status(
            nodes[NORTH].core, get_verified_record(nodes[NORTH], get_automation_credential(coalition, NORTH))
        )
        == ""
    )


def get_verified_record(node: VirtualTimeNode, record: SignedRecord) -> VerifiedRecord[Any]:
    verified_record = node.core.record_set.get(record.id)
    assert verified_record is not None
    return verified_record


async def test_early_revocation_is_acknowledged_when_its_target_arrives(autojump_clock) -> None:
    coalition = MemoryCoalition()
    credential = coalition[NORTH].credential("agent/late", kind="agent")
    revocation = coalition[NORTH].revoke(credential.id)
    record_set = coalition[SOUTH].record_set
    author = coalition[SOUTH].node
    record_set.admit([revocation])
    assert acknowledge_revocations(record_set, author, START) == ()
    record_set.admit([credential])
    (acknowledgement,) = acknowledge_revocations(record_set, author, START)
    assert acknowledgement.header.subject == (revocation.id,)
    record_set.admit([acknowledgement])
    assert acknowledge_revocations(record_set, author, START) == ()


async def test_revocation_by_delegator_is_acknowledged_and_listed(autojump_clock, coalition, nodes):
    north = coalition[NORTH]
    north.credential("operator/lead", delegations=2)
    agent = north.credential("agent/a1", kind="agent", delegator="operator/lead", delegations=0)
    for record in (north.credentials["operator/lead"][1], agent):
        await publish(nodes[NORTH], record)
    revocation = north.revoke(agent.id, signer=north.credentials["operator/lead"][0])
    await publish(nodes[NORTH], revocation)
    await advance_time_until(lambda: is_effective(nodes[SOUTH], revocation))
    revocation_row = get_revocation_row(nodes[SOUTH], revocation)
    assert revocation_row["takes_back"][0]["counts"] is True
    assert (
        revocations.get_revocation_status(nodes[SOUTH].core, get_verified_record(nodes[SOUTH], agent))
        == "revoked"
    )


async def test_acknowledgments_are_batched_up_to_subject_limit(autojump_clock) -> None:
    coalition = MemoryCoalition()
    record_set = coalition[SOUTH].record_set
    author = coalition[SOUTH].node
    count = SUBJECTS_MAX + 3
    other = coalition[NORTH].credential("operator/other")
    record_set.admit([other])
    # Of one key about one record no more than a vote looks at would be acknowledged.
    about = (get_automation_credential(coalition, NORTH).id, other.id)
    for number in range(count):
        record_set.admit([coalition[NORTH].suspend(about[number % 2], START + 100 + number)])
    records = acknowledge_revocations(record_set, author, START)
    assert [len(record.header.subject) for record in records] == [SUBJECTS_MAX, 3]


async def test_revocations_with_unknown_targets_are_bounded_per_member(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(acknowledged_module, "WAITING_PER_MEMBER_MAX", 8)
    coalition = MemoryCoalition()
    record_set = coalition[SOUTH].record_set
    author = coalition[SOUTH].node
    credential = coalition[NORTH].credential("operator/late")
    revocation = coalition[NORTH].revoke(credential.id)
    record_set.admit([revocation])
    assert acknowledge_revocations(record_set, author, START) == ()
    for number in range(50):
        record_set.admit([coalition[INSTITUTE].revoke(bytes([number]) * 32)])
        assert acknowledge_revocations(record_set, author, START) == ()
    assert len(record_set.acknowledgments._waiting) == 1 + 8
    # What one member says of records that nobody has does not make this node forget another's word.
    record_set.admit([credential])
    (acknowledgement,) = acknowledge_revocations(record_set, author, START)
    assert acknowledgement.header.subject == (revocation.id,)


async def test_acknowledges_only_adverse_records_within_per_subject_limit(autojump_clock) -> None:
    coalition = MemoryCoalition()
    record_set = coalition[SOUTH].record_set
    author = coalition[SOUTH].node
    credential = get_automation_credential(coalition, NORTH).id
    for number in range(ADVERSE_PER_SUBJECT_MAX + 20):
        record_set.admit([coalition[NORTH].suspend(credential, START + 100 + number)])
    subjects = [
        subject
        for record in acknowledge_revocations(record_set, author, START)
        for subject in record.header.subject
    ]
    assert sorted(subjects) == [record.id for record in record_set.list_adverse_records((credential,))]
    assert len(subjects) == ADVERSE_PER_SUBJECT_MAX


@pytest.mark.slow
async def test_member_acknowledgment_requires_all_of_its_nodes(autojump_clock, coalition, nodes):
    second = coalition[SOUTH].certify("n2")
    await publish(nodes[SOUTH], second)
    revocation = coalition[NORTH].revoke(get_automation_credential(coalition, NORTH).id)
    await publish(nodes[NORTH], revocation)
    await advance_time_until(lambda: is_effective(nodes[NORTH], revocation))
    acknowledgment_status = get_acknowledgment_status(nodes[NORTH].core.record_set, revocation.id, START)
    # The second node may vote, and has said nothing.
    assert acknowledgment_status.missing == (SOUTH,)
    author = coalition[SOUTH].build_node_identity("n2", second)
    body = Acknowledgement(salt=NO_SALT)
    await publish(
        nodes[SOUTH], author.create_record("acknowledgement", body, START, subject=(revocation.id,))
    )
    await advance_time_until(
        lambda: get_acknowledgment_status(nodes[NORTH].core.record_set, revocation.id, START).missing == ()
    )


async def test_version_written_under_revoked_credential_is_tainted(autojump_clock, coalition, nodes):
    north = nodes[NORTH]
    response = await submit_and_wait(north, coalition, build_step_request("plain/a"))
    await record_first_output(north, response, b"made")
    target = record_lookup.resolve_record_id(north.core, "plain/a", None)
    (version,) = lineage_views.build_lineage(north.core, target)["actuations"]
    assert version["marks"] == []
    foreign_revocation = coalition[SOUTH].revoke(get_automation_credential(coalition, NORTH).id)
    revocation = coalition[NORTH].revoke(get_automation_credential(coalition, NORTH).id)
    await publish(north, foreign_revocation)
    await publish(north, revocation)
    (version,) = lineage_views.build_lineage(north.core, target)["actuations"]
    # It stands, and says since what; a stranger to the credential marks nothing.
    assert [mark["record"] for mark in version["marks"]] == [revocation.id.hex()]
    assert version["marks"][0]["of"] == get_automation_credential(coalition, NORTH).id.hex()


@pytest.mark.slow
async def test_unstarted_permit_is_reevaluated_when_input_is_tainted(autojump_clock, coalition, nodes):
    north = nodes[NORTH]
    institute = nodes[INSTITUTE]
    await publish(north, coalition[NORTH].owner_policy(plain=("standing", START + YEAR)))
    await record_first_output(
        north, await submit_and_wait(north, coalition, build_step_request("plain/a")), b"made"
    )
    request = build_step_request("plain/b", f"{NORTH}/plain/a")
    response = await submit_and_wait(institute, coalition, request)
    assert response.outcome == "execute"
    revocation = coalition[NORTH].revoke(get_automation_credential(coalition, NORTH).id)
    await publish(north, revocation)
    await advance_time_until(lambda: get_revocation_row(institute, revocation) is not None)
    with pytest.raises(RequestRefusedError, match="invalidates the permit") as refused:
        await record_first_output(institute, response, b"used")
    assert refused.value.code == "adverse_held"
    # It stands all the same: with the mark named, it is permitted again, in a round of a later second.
    with trio.move_on_after(2):
        await trio.sleep_forever()
    second_response = await submit_and_wait(institute, coalition, request)
    assert (second_response.outcome, second_response.intent) == ("execute", response.intent)
    await record_first_output(institute, second_response, b"used")
