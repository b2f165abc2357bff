"""Tests that partners' approval requests stay visible among other requests, and that approvals reach the requester."""

from __future__ import annotations

from collections import Counter
from functools import partial

import msgspec
import pytest
import trio.testing

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.node.derived_state.approvers import (
    CREDENTIALS_MAX,
    list_approvals_by_key,
    list_credential_summaries,
)
from comity.node.intents.submitted_records import submit_record
from comity.node.notify.notifications import IntentChangeDetector, capture_snapshot
from comity.node.signing.approvals_and_tickets import sign_approval
from comity.node.views.intents_and_decisions import list_recent_decisions
from comity.node.views.waiting_list import list_waiting
from comity.node.views.why import build_why_response
from comity.node.web_ui import views as page_views
from comity.protocol.bodies.execution import Observation
from comity.protocol.bodies.outcome import Need
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from core_steps import build_step_request, record_first_output, submit_and_wait
from memory_coalition import INSTITUTE, NORTH, SOUTH, START, MemoryCoalition, derive_test_key
from next_epochs import build_next_epoch
from virtual_time_nodes import VirtualTimeNode, advance_time_until, run_virtual_nodes

OFFICER = f"{SOUTH}/operator/dpo"
PUBLIC = derive_test_key(OFFICER).public_key.value.hex()


def officer(world: MemoryCoalition) -> SignedRecord:
    """The credential of the officer of a clinic."""
    return world[SOUTH].credential(
        "operator/dpo", classes=("data-protection-officer",), actions=("approve",), assets=("*/pooled",)
    )


def by_another(
    world: MemoryCoalition, own: SignedRecord, number: int = 0, member: str = NORTH
) -> SignedRecord:
    """A credential that another member issues for the same key."""
    subject = f"operator/o{number}"
    body = msgspec.structs.replace(decode_body(own), salt=NO_SALT, subject=f"spiffe://{member}/{subject}")
    return world[member].owner.create_record("credential", body, START, name=subject)


def waits(node: VirtualTimeNode) -> set[str]:
    return {row["intent"] for row in list_waiting(node.core)}


async def test_approval_under_partner_credential_reaches_requester(
    autojump_clock: trio.testing.MockClock,
) -> None:
    world = MemoryCoalition()
    own = officer(world)
    other = by_another(world, own)
    async with run_virtual_nodes(world) as nodes:
        for node in nodes.values():
            node.core.admit_records([own, other])
        asked = await submit_and_wait(nodes[INSTITUTE], world, build_step_request("pooled"))
        south = nodes[SOUTH]
        intent = bytes.fromhex(asked.intent)
        await advance_time_until(lambda: waits(south) == {asked.intent})
        shown = page_views.build_intent_view(south.core, intent, PUBLIC)
        assert [row["member"] for row in shown["entitlements"] if row["may"]] == [SOUTH, NORTH]
        holder = SigningIdentity(
            NORTH, derive_test_key(OFFICER), sha256(b"salt"), other.id, world[SOUTH].coalition
        )
        record = sign_approval(holder, south.core.record_set.get(intent).record, hours=1)
        said = await south.service.call(lambda: submit_record(south.core, record.to_bytes()))
        assert said["told"] == [INSTITUTE]
        await advance_time_until(lambda: nodes[INSTITUTE].core.record_set.get(record.id))


async def test_voter_sees_that_partner_intent_was_refused(autojump_clock: trio.testing.MockClock) -> None:
    world = MemoryCoalition()
    async with run_virtual_nodes(world) as nodes:
        south = nodes[SOUTH]
        asked = await submit_and_wait(nodes[INSTITUTE], world, build_step_request("forbidden/copy"))
        intent = bytes.fromhex(asked.intent)
        await advance_time_until(
            lambda: page_views.build_intent_view(south.core, intent, PUBLIC)["standing"] == "refused"
        )


async def test_approval_request_is_unlisted_after_input_owner_leaves(
    autojump_clock: trio.testing.MockClock,
) -> None:
    world = MemoryCoalition()
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        institute = nodes[INSTITUTE]
        south.core.admit_records([officer(world)])
        await record_first_output(
            north,
            await submit_and_wait(north, world, build_step_request("patients", purpose="survival_study")),
            b"patients",
        )
        released = build_step_request("released", "patients", purpose="survival_study")
        await record_first_output(north, await submit_and_wait(north, world, released), b"released")
        asked = await submit_and_wait(
            institute, world, build_step_request("pooled", f"{NORTH}/released", purpose="survival_study")
        )
        await advance_time_until(lambda: waits(south) == {asked.intent})
        south.core.receive_epoch_or_draft(build_next_epoch(world, south.core.clock.now(), without=(NORTH,)))
        assert waits(south) == set()
        shown = page_views.build_intent_view(south.core, bytes.fromhex(asked.intent), PUBLIC)
        assert ("owner_departed", {"member": NORTH}) in [
            (c["code"], c["parameters"]) for c in shown["causes"]
        ]
        assert {need["code"] for need in shown["needs"]} == {"approval", "membership"}
        # Nor does its requester read that it goes on by itself.
        tracked = institute.core.requester.get_tracked_intent(bytes.fromhex(asked.intent))
        assert tracked is not None
        tracked.needs = (Need(code="membership", parameters={"member": NORTH}),)
        tracked.next_request_at = institute.core.clock.get_precise_time() + 60
        assert [row["goes_on_by_itself"] for row in list_waiting(institute.core)] == [False]


@pytest.mark.slow
async def test_partner_issued_credentials_do_not_hide_own_credential_for_key(
    autojump_clock: trio.testing.MockClock,
) -> None:
    world = MemoryCoalition()
    own = officer(world)
    async with run_virtual_nodes(world) as nodes:
        core = nodes[SOUTH].core
        core.admit_records([own, *(by_another(world, own, number) for number in range(CREDENTIALS_MAX + 1))])
        found = [row["member"] for row in list_credential_summaries(core, PUBLIC)]
        assert found == [SOUTH, *[NORTH] * CREDENTIALS_MAX]
        # Each is judged for everything that waits: of all others together there are no more.
        core.admit_records([by_another(world, own, member=INSTITUTE)])
        issued = Counter(row["member"] for row in list_credential_summaries(core, PUBLIC))
        assert issued == {SOUTH: 1, INSTITUTE: 1, NORTH: CREDENTIALS_MAX - 1}


@pytest.mark.slow
async def test_pending_approval_is_not_evicted_by_other_members_newer_requests(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.node.core.pending_approvals.INTENTS_PER_MEMBER_MAX", 2)
    world = MemoryCoalition()
    async with run_virtual_nodes(world) as nodes:
        south = nodes[SOUTH]
        asked = await submit_and_wait(nodes[INSTITUTE], world, build_step_request("pooled"))
        await advance_time_until(lambda: waits(south) == {asked.intent})
        newer: list[str] = []
        for number in range(4):
            other = build_step_request("pooled", run=f"run-{number}", code=sha256(bytes([number])).hex())
            newer.append((await submit_and_wait(nodes[NORTH], world, other)).intent)
        await advance_time_until(lambda: newer[-1] in waits(south))
        assert waits(south) == {asked.intent, *newer[-2:]}
        # As it is in the next process, which reads it from the store.
        await south.stop()
        again = south.create_restarted_node()
        again.core.resume_intents()
        assert asked.intent in waits(again)
        assert len(waits(again)) == 3


async def test_pending_approval_stays_listed_when_list_is_truncated(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.node.views.waiting_list.LISTED_MAX", 3)
    world = MemoryCoalition()
    async with run_virtual_nodes(world) as nodes:
        asked = await submit_and_wait(nodes[INSTITUTE], world, build_step_request("pooled"))
        for number in range(8):
            other = build_step_request("pooled", run=f"run-{number}", code=sha256(bytes([number])).hex())
            await submit_and_wait(nodes[NORTH], world, other)
        await advance_time_until(lambda: len(list(nodes[SOUTH].core.pending_approvals)) == 9)
        assert asked.intent in waits(nodes[SOUTH])
        assert len(waits(nodes[SOUTH])) == 3


def holds_intents(node: VirtualTimeNode, count: int) -> bool:
    return len(node.core.store.find_by_kind("intent")) == count


async def test_why_finds_older_intent_among_newer_ones(autojump_clock: trio.testing.MockClock) -> None:
    world = MemoryCoalition()
    async with run_virtual_nodes(world) as nodes:
        asked = await submit_and_wait(nodes[INSTITUTE], world, build_step_request("pooled"))
        for number in range(4):
            other = build_step_request("pooled", run=f"run-{number}", code=sha256(bytes([number])).hex())
            await submit_and_wait(nodes[NORTH], world, other)
        for node in (nodes[INSTITUTE], nodes[SOUTH]):
            await advance_time_until(partial(holds_intents, node, 5))
            found = build_why_response(node.core, f"{INSTITUTE}/pooled")["intents"]
            assert [each["intent"]["intent"] for each in found] == [asked.intent]


def told(node: VirtualTimeNode, teller: IntentChangeDetector) -> list[str]:
    found = teller.detect_changes(capture_snapshot(node.core, teller.reported_intents, teller.known_invalid))
    return [each.event for each in found]


async def test_approving_member_is_notified_of_decision(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = MemoryCoalition()
    own = officer(world)
    async with run_virtual_nodes(world) as nodes:
        for node in nodes.values():
            node.core.admit_records([own])
        asked = await submit_and_wait(nodes[INSTITUTE], world, build_step_request("pooled"))
        south = nodes[SOUTH]
        intent = bytes.fromhex(asked.intent)
        await advance_time_until(lambda: waits(south) == {asked.intent})
        teller = IntentChangeDetector()
        assert told(south, teller) == ["waits"]
        monkeypatch.setattr("comity.node.signing.approvals_and_tickets.now", south.core.clock.now)
        holder = SigningIdentity(
            SOUTH, derive_test_key(OFFICER), sha256(b"salt"), own.id, world[SOUTH].coalition
        )
        record = sign_approval(holder, south.core.record_set.get(intent).record, hours=1)
        await south.service.call(lambda: submit_record(south.core, record.to_bytes()))
        assert waits(south) == set()
        assert told(south, teller) == []
        await advance_time_until(
            lambda: [row["intent"] for row in list_recent_decisions(south.core)] == [asked.intent]
        )
        assert told(south, teller) == ["decided"]
        assert told(south, teller) == []
        assert list_recent_decisions(nodes[NORTH].core) == []
        # It stands under *Your key* also after the node itself has said much.
        body = Observation(salt=NO_SALT, claim="ancestor_failed")
        author = south.core.identity.signing_identity
        at = south.core.clock.now() + 1
        many = [
            author.create_record("observation", body, at + i, subject=(intent,), outcome="disputed")
            for i in range(1_001)
        ]
        south.core.store.put(many, own=True)
        assert [row["approval"] for row in list_approvals_by_key(south.core, PUBLIC)["approvals"]] == [
            record.id.hex()
        ]


@pytest.mark.slow
async def test_every_refusal_in_burst_produces_notification(autojump_clock: trio.testing.MockClock) -> None:
    world = MemoryCoalition()
    async with run_virtual_nodes(world) as nodes:
        teller = IntentChangeDetector()
        assert told(nodes[NORTH], teller) == []
        for number in range(100):
            await submit_and_wait(
                nodes[NORTH], world, build_step_request(f"forbidden/{number}", run=f"run-{number}")
            )
        assert told(nodes[NORTH], teller) == ["refused"] * 100
