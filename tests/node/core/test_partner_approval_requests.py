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


def create_officer_credential(coalition: MemoryCoalition) -> SignedRecord:
    """The credential of the officer of a clinic."""
    return coalition[SOUTH].credential(
        "operator/dpo", classes=("data-protection-officer",), actions=("approve",), assets=("*/pooled",)
    )


def reissue_by_other_member(
    coalition: MemoryCoalition, credential: SignedRecord, number: int = 0, member: str = NORTH
) -> SignedRecord:
    """A credential that another member issues for the same key."""
    subject = f"operator/o{number}"
    body = msgspec.structs.replace(
        decode_body(credential), salt=NO_SALT, subject=f"spiffe://{member}/{subject}"
    )
    return coalition[member].owner.create_record("credential", body, START, name=subject)


def list_waiting_ids(node: VirtualTimeNode) -> set[str]:
    return {row["intent"] for row in list_waiting(node.core)}


async def test_approval_under_partner_credential_reaches_requester(
    autojump_clock: trio.testing.MockClock,
) -> None:
    coalition = MemoryCoalition()
    credential = create_officer_credential(coalition)
    other = reissue_by_other_member(coalition, credential)
    async with run_virtual_nodes(coalition) as nodes:
        for node in nodes.values():
            node.core.admit_records([credential, other])
        response = await submit_and_wait(nodes[INSTITUTE], coalition, build_step_request("pooled"))
        south = nodes[SOUTH]
        intent = bytes.fromhex(response.intent)
        await advance_time_until(lambda: list_waiting_ids(south) == {response.intent})
        intent_view = page_views.build_intent_view(south.core, intent, PUBLIC)
        assert [row["member"] for row in intent_view["entitlements"] if row["may"]] == [SOUTH, NORTH]
        holder = SigningIdentity(
            NORTH, derive_test_key(OFFICER), sha256(b"salt"), other.id, coalition[SOUTH].coalition
        )
        record = sign_approval(holder, south.core.record_set.get(intent).record, hours=1)
        submission = await south.service.call(lambda: submit_record(south.core, record.to_bytes()))
        assert submission["told"] == [INSTITUTE]
        await advance_time_until(lambda: nodes[INSTITUTE].core.record_set.get(record.id))


async def test_voter_sees_that_partner_intent_was_refused(autojump_clock: trio.testing.MockClock) -> None:
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes:
        south = nodes[SOUTH]
        response = await submit_and_wait(nodes[INSTITUTE], coalition, build_step_request("forbidden/copy"))
        intent = bytes.fromhex(response.intent)
        await advance_time_until(
            lambda: page_views.build_intent_view(south.core, intent, PUBLIC)["standing"] == "refused"
        )


async def test_approval_request_is_unlisted_after_input_owner_leaves(
    autojump_clock: trio.testing.MockClock,
) -> None:
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        institute = nodes[INSTITUTE]
        south.core.admit_records([create_officer_credential(coalition)])
        await record_first_output(
            north,
            await submit_and_wait(north, coalition, build_step_request("patients", purpose="survival_study")),
            b"patients",
        )
        released_request = build_step_request("released", "patients", purpose="survival_study")
        await record_first_output(
            north, await submit_and_wait(north, coalition, released_request), b"released"
        )
        response = await submit_and_wait(
            institute, coalition, build_step_request("pooled", f"{NORTH}/released", purpose="survival_study")
        )
        await advance_time_until(lambda: list_waiting_ids(south) == {response.intent})
        south.core.receive_epoch_or_draft(
            build_next_epoch(coalition, south.core.clock.now(), without=(NORTH,))
        )
        assert list_waiting_ids(south) == set()
        intent_view = page_views.build_intent_view(south.core, bytes.fromhex(response.intent), PUBLIC)
        assert ("owner_departed", {"member": NORTH}) in [
            (c["code"], c["parameters"]) for c in intent_view["causes"]
        ]
        assert {need["code"] for need in intent_view["needs"]} == {"approval", "membership"}
        # Nor does its requester read that it goes on by itself.
        tracked = institute.core.requester.get_tracked_intent(bytes.fromhex(response.intent))
        assert tracked is not None
        tracked.needs = (Need(code="membership", parameters={"member": NORTH}),)
        tracked.next_request_at = institute.core.clock.get_precise_time() + 60
        assert [row["goes_on_by_itself"] for row in list_waiting(institute.core)] == [False]


@pytest.mark.slow
async def test_partner_issued_credentials_do_not_hide_own_credential_for_key(
    autojump_clock: trio.testing.MockClock,
) -> None:
    coalition = MemoryCoalition()
    credential = create_officer_credential(coalition)
    async with run_virtual_nodes(coalition) as nodes:
        core = nodes[SOUTH].core
        core.admit_records(
            [
                credential,
                *(
                    reissue_by_other_member(coalition, credential, number)
                    for number in range(CREDENTIALS_MAX + 1)
                ),
            ]
        )
        members = [row["member"] for row in list_credential_summaries(core, PUBLIC)]
        assert members == [SOUTH, *[NORTH] * CREDENTIALS_MAX]
        # Each is judged for everything that waits: of all others together there are no more.
        core.admit_records([reissue_by_other_member(coalition, credential, member=INSTITUTE)])
        issued = Counter(row["member"] for row in list_credential_summaries(core, PUBLIC))
        assert issued == {SOUTH: 1, INSTITUTE: 1, NORTH: CREDENTIALS_MAX - 1}


@pytest.mark.slow
async def test_pending_approval_is_not_evicted_by_other_members_newer_requests(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.node.core.pending_approvals.INTENTS_PER_MEMBER_MAX", 2)
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes:
        south = nodes[SOUTH]
        response = await submit_and_wait(nodes[INSTITUTE], coalition, build_step_request("pooled"))
        await advance_time_until(lambda: list_waiting_ids(south) == {response.intent})
        newer: list[str] = []
        for number in range(4):
            other = build_step_request("pooled", run=f"run-{number}", code=sha256(bytes([number])).hex())
            newer.append((await submit_and_wait(nodes[NORTH], coalition, other)).intent)
        await advance_time_until(lambda: newer[-1] in list_waiting_ids(south))
        assert list_waiting_ids(south) == {response.intent, *newer[-2:]}
        # As it is in the next process, which reads it from the store.
        await south.stop()
        restarted_node = south.create_restarted_node()
        restarted_node.core.resume_intents()
        assert response.intent in list_waiting_ids(restarted_node)
        assert len(list_waiting_ids(restarted_node)) == 3


async def test_pending_approval_stays_listed_when_list_is_truncated(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.node.views.waiting_list.LISTED_MAX", 3)
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes:
        response = await submit_and_wait(nodes[INSTITUTE], coalition, build_step_request("pooled"))
        for number in range(8):
            other = build_step_request("pooled", run=f"run-{number}", code=sha256(bytes([number])).hex())
            await submit_and_wait(nodes[NORTH], coalition, other)
        await advance_time_until(lambda: len(list(nodes[SOUTH].core.pending_approvals)) == 9)
        assert response.intent in list_waiting_ids(nodes[SOUTH])
        assert len(list_waiting_ids(nodes[SOUTH])) == 3


def has_intents(node: VirtualTimeNode, count: int) -> bool:
    return len(node.core.store.find_by_kind("intent")) == count


async def test_why_finds_older_intent_among_newer_ones(autojump_clock: trio.testing.MockClock) -> None:
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes:
        response = await submit_and_wait(nodes[INSTITUTE], coalition, build_step_request("pooled"))
        for number in range(4):
            other = build_step_request("pooled", run=f"run-{number}", code=sha256(bytes([number])).hex())
            await submit_and_wait(nodes[NORTH], coalition, other)
        for node in (nodes[INSTITUTE], nodes[SOUTH]):
            await advance_time_until(partial(has_intents, node, 5))
            intents = build_why_response(node.core, f"{INSTITUTE}/pooled")["intents"]
            assert [row["intent"]["intent"] for row in intents] == [response.intent]


def list_events(node: VirtualTimeNode, detector: IntentChangeDetector) -> list[str]:
    changes = detector.detect_changes(
        capture_snapshot(node.core, detector.reported_intents, detector.known_invalid)
    )
    return [change.event for change in changes]


async def test_approving_member_is_notified_of_decision(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    coalition = MemoryCoalition()
    credential = create_officer_credential(coalition)
    async with run_virtual_nodes(coalition) as nodes:
        for node in nodes.values():
            node.core.admit_records([credential])
        response = await submit_and_wait(nodes[INSTITUTE], coalition, build_step_request("pooled"))
        south = nodes[SOUTH]
        intent = bytes.fromhex(response.intent)
        await advance_time_until(lambda: list_waiting_ids(south) == {response.intent})
        detector = IntentChangeDetector()
        assert list_events(south, detector) == ["waits"]
        monkeypatch.setattr("comity.node.signing.approvals_and_tickets.now", south.core.clock.now)
        holder = SigningIdentity(
            SOUTH, derive_test_key(OFFICER), sha256(b"salt"), credential.id, coalition[SOUTH].coalition
        )
        record = sign_approval(holder, south.core.record_set.get(intent).record, hours=1)
        await south.service.call(lambda: submit_record(south.core, record.to_bytes()))
        assert list_waiting_ids(south) == set()
        assert list_events(south, detector) == []
        await advance_time_until(
            lambda: [row["intent"] for row in list_recent_decisions(south.core)] == [response.intent]
        )
        assert list_events(south, detector) == ["decided"]
        assert list_events(south, detector) == []
        assert list_recent_decisions(nodes[NORTH].core) == []
        # It stands under *Your key* also after the node itself has said much.
        body = Observation(salt=NO_SALT, claim="ancestor_failed")
        author = south.core.identity.signing_identity
        timestamp = south.core.clock.now() + 1
        observations = [
            author.create_record("observation", body, timestamp + i, subject=(intent,), outcome="disputed")
            for i in range(1_001)
        ]
        south.core.store.put(observations, own=True)
        assert [row["approval"] for row in list_approvals_by_key(south.core, PUBLIC)["approvals"]] == [
            record.id.hex()
        ]


@pytest.mark.slow
async def test_every_refusal_in_burst_produces_notification(autojump_clock: trio.testing.MockClock) -> None:
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes:
        detector = IntentChangeDetector()
        assert list_events(nodes[NORTH], detector) == []
        for number in range(100):
            await submit_and_wait(
                nodes[NORTH], coalition, build_step_request(f"forbidden/{number}", run=f"run-{number}")
            )
        assert list_events(nodes[NORTH], detector) == ["refused"] * 100
