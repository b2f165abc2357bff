"""Tests that the barrier for in-process nodes waits for messages, even on a network that is much slower than usual."""

import pytest
import trio

import node_barrier
from comity.node.clock import DAY_S
from comity.node.core.service import CoalitionService
from node_barrier import UNTIL_SETTLED_S, settle, settle_async, track_activity
from shifted_clock import ShiftedClock
from study_coalitions import (
    APPROVED,
    DEFERRED,
    INSTITUTE,
    NORTH,
    STUDY_POLICY,
    back_up_node,
    build_asset_rule,
    create_approver,
    restore_node,
    run_study_harness,
)

DELAY_S = 0.1
"""The one-way delay of every message, which is a hundred times as long as the steps below wait."""


@pytest.fixture
def members():
    """Yield two members on a slow network, under a policy that defers `released` until an officer approves it."""
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        institute = harness.member(INSTITUTE)
        rule = build_asset_rule("released", DEFERRED, APPROVED)
        coalition = harness.create_coalition("study", [north, institute], STUDY_POLICY, rule)
        harness.network(bytes.fromhex(coalition)).delay_s = (DELAY_S, DELAY_S)
        yield north, institute


def test_short_wait_lasts_until_all_votes_have_arrived(members):
    north, _ = members

    response = north.bridge.submit_step(north.build_step_request("released", wait_s=UNTIL_SETTLED_S))

    assert response.votes == {NORTH: "defer", INSTITUTE: "defer"}
    assert [need.code for need in response.needs] == ["approval"]


def test_command_returns_after_its_effects_have_reached_the_partner(members):
    north, institute = members
    before = north.reader().list_credentials()

    create_approver(institute, "study")

    assert len(north.reader().list_credentials()) == len(before) + 1


def test_command_sees_the_effects_of_an_earlier_api_call(members):
    north, institute = members
    response = north.bridge.submit_step(north.build_step_request("pooled", wait_s=0))

    listed = institute.comity("intent", "list")

    assert [row["intent"] for row in listed] == [response.intent]


def test_clock_jumps_only_after_messages_have_arrived(members, monkeypatch):
    north, _ = members
    clock = ShiftedClock(monkeypatch)
    response = north.bridge.submit_step(north.build_step_request("pooled", wait_s=0))

    clock.second = DAY_S

    assert len(north.reader().list_decisions()) == 1
    assert north.reader().get_intent(response.intent)["standing"] == "permitted"


@pytest.mark.slow
def test_restored_node_has_its_lost_records_even_if_the_partner_is_late(monkeypatch):
    sync_with_peer = CoalitionService._sync_with_peer

    async def sync_late_with_north(service, name, disconnected):
        with trio.move_on_after(0.5 if service.core.identity.member == INSTITUTE else 0):
            await trio.sleep_forever()
        await sync_with_peer(service, name, disconnected)

    with run_study_harness() as harness:
        north = harness.member(NORTH)
        harness.create_coalition("study", [north, harness.member(INSTITUTE)], STUDY_POLICY)
        backup = back_up_node(north)
        north.materialize("released")
        monkeypatch.setattr(CoalitionService, "_sync_with_peer", sync_late_with_north)

        restore_node(harness, north, backup)
        harness.wait_until_connected(north, "study")

        assert len(north.list_records("study", "actuation")) == 1


async def test_node_that_never_becomes_idle_fails_the_test(monkeypatch):
    monkeypatch.setattr(node_barrier, "HANG_S", 0.05)
    with track_activity("an endless call", lambda: True), pytest.raises(AssertionError):
        await settle_async()


async def test_blocking_barrier_refuses_to_run_on_the_event_loop_of_the_nodes():
    with track_activity("a call", lambda: True), pytest.raises(AssertionError):
        settle()


async def test_waits_for_tasks_that_can_still_run():
    steps = []

    async def work():
        for number in range(100):
            await trio.lowlevel.checkpoint()
            steps.append(number)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(work)
        await settle_async()
        assert len(steps) == 100
