"""Tests the order in which a node grants leases, and the gap that a write without a record leaves."""

from __future__ import annotations

import secrets
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from threading import Event

import pytest
import trio

from comity.node.api import leases
from comity.node.api.leases import Lease, LeaseQueue
from comity.node.client import (
    MaterializationRequest,
    NodeClient,
    NodeError,
    OutputSpec,
    ReadRequest,
    StartRequest,
)
from comity.node.client.lease_schemas import LeaseEndRequest, LeaseRequest
from comity.node.client.stored_data_schemas import PartitionName
from comity.steps.lifecycle import leases as step_leases
from comity.steps.lifecycle.leases import hold_lease
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.storage.interfaces import UNBOUND
from manual_clock import ManualClock
from study_coalitions import NORTH, build_policy_toml, run_study_harness, wait_until_truthy
from trusted_workload import LAUNCHER, TrustedWorkload
from worker_host import run_worker_host
from workload_issuer import run_workload_issuer


def build_request(outputs: str, inputs: str = "", **changes) -> LeaseRequest:
    """Build a request from names such as `a b@2024`."""
    written = [PartitionName(*name.split("@")) for name in outputs.split()]
    read = [PartitionName(*name.split("@")) for name in inputs.split()]
    return LeaseRequest(secrets.token_hex(32), secrets.token_hex(4), "step", written, read, **changes)


def list_statuses(client: NodeClient, *requests: LeaseRequest) -> list[str]:
    return [client.request_lease(request).status for request in requests]


def release(client: NodeClient, *requests: LeaseRequest) -> None:
    for request in requests:
        client.release_lease(LeaseEndRequest(request.id))


@pytest.fixture
def harness():
    with run_study_harness() as study_harness:
        yield study_harness


@pytest.fixture
def node(harness):
    member = harness.member(NORTH)
    harness.create_coalition("home", [member], build_policy_toml({"*/a": "internal", "*/b": "internal"}))
    return member


def test_only_a_write_to_the_same_data_conflicts(node):
    cases = [
        (build_request("a"), build_request("a"), "waiting"),
        (build_request("a"), build_request(f"{NORTH}/a"), "waiting"),
        (build_request("a"), build_request("b", "a"), "waiting"),
        (build_request("", "a"), build_request("a"), "waiting"),
        (build_request("", "a"), build_request("b", "a"), "held"),
        (build_request("a@1"), build_request("a@2"), "held"),
        (build_request("a@1 a@2"), build_request("a@2"), "waiting"),
        (build_request("a@1"), build_request("b", "a"), "waiting"),
        (build_request("a", credential="preview/pr-1"), build_request("a"), "held"),
        (build_request("a"), build_request("ungoverned"), "unneeded"),
    ]
    for first, second, expected in cases:
        assert list_statuses(node.bridge, first, second) == ["held", expected], (first, second)
        release(node.bridge, first, second)

    node.comity("audit-mode", "start", "*/a")
    assert list_statuses(node.bridge, build_request("a")) == ["unneeded"]


def test_later_jobs_cannot_overtake_a_waiting_job(node):
    hourly_request = build_request("a")
    nightly_request = build_request("a b")
    later = build_request("b")
    assert list_statuses(node.bridge, hourly_request, nightly_request, later) == [
        "held",
        "waiting",
        "waiting",
    ]
    conflict = node.bridge.request_lease(later).conflict
    assert (conflict.run, conflict.is_running, conflict.assets) == (nightly_request.run, False, ["b"])

    release(node.bridge, hourly_request)
    assert list_statuses(node.bridge, later, nightly_request) == ["waiting", "held"]
    release(node.bridge, nightly_request)
    assert list_statuses(node.bridge, later) == ["held"]


def test_lease_expires_two_minutes_after_its_last_heartbeat(tmp_path):
    clock = ManualClock(0)
    queue = LeaseQueue(tmp_path / "leases.json", clock)
    for run in ("holder", "dead waiter", "waiter"):
        queue.add(run, Lease("", "production", run, "step", {"a": {""}}, {}))

    def find_blocker(run):
        blocker = queue.grant_or_find_blocker(queue.renew(run))
        return blocker.run if blocker else None

    clock.advance(100)
    assert (find_blocker("holder"), find_blocker("waiter")) == (None, "holder")
    clock.advance(119)
    assert find_blocker("waiter") == "holder"
    clock.advance(1)
    assert find_blocker("waiter") is None


def test_revocable_lease_is_lost_early_only_to_a_waiting_step(tmp_path):
    clock = ManualClock(0)
    queue = LeaseQueue(tmp_path / "leases.json", clock)

    def request(run, destination):
        if queue.renew(run) is None:
            queue.add(
                run, Lease("", "production", run, "", {}, {}, destination=destination, is_revocable=True)
            )
        return queue.grant_or_find_blocker(queue.renew(run)) is None

    assert [request("killed", "a"), request("slow", "b"), request("next", "a")] == [True, True, False]
    clock.advance(leases.REVOCABLE_AFTER_S)
    assert request("next", "a")
    assert (queue.renew("killed"), queue.renew("slow").is_held) == (None, True)


def test_restarted_node_drops_a_lease_that_is_not_renewed(tmp_path):
    clock = ManualClock(0)
    path = tmp_path / "leases.json"
    queue = LeaseQueue(path, clock)
    queue.add("holder", Lease("", "production", "run", "step", {"a": {""}}, {}))
    queue.grant_or_find_blocker(queue.renew("holder"))
    restarted_queue = LeaseQueue(path, clock)
    clock.advance(leases.RESTART_GRACE_S)
    assert restarted_queue.renew("holder") is None
    path.write_bytes(b"\xff")
    assert LeaseQueue(path, clock).renew("holder") is None


def test_waiting_step_keeps_waiting_through_a_restart(harness, node, monkeypatch):
    monkeypatch.setattr(step_leases, "POLL_S", 0.01)
    holder = build_request("a")
    node.bridge.request_lease(holder)
    is_waiting = Event()
    has_paused = Event()

    def pause(seconds):
        has_paused.set()
        Event().wait(seconds)

    def wait_for_pauses():
        for _ in range(3):
            has_paused.clear()
            assert has_paused.wait(10)

    def run_step():
        client = RetryingClient(node.bridge, 60.0, pause=pause)
        with hold_lease(client, node.build_step_request("b"), ["a"], lambda _: is_waiting.set()):
            return list_statuses(node.bridge, holder)

    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        stack.callback(release, node.bridge, holder)
        step = pool.submit(run_step)
        assert is_waiting.wait(30)
        node.stop()
        wait_for_pauses()
        harness.start(node)
        wait_for_pauses()
        assert not step.done()
        release(node.bridge, holder)
        assert step.result(30) == ["waiting"]


def test_heartbeat_requests_a_lost_lease_again(harness, node, monkeypatch):
    monkeypatch.setattr(step_leases, "HEARTBEAT_S", 0.01)
    file = node.home / "leases.json"
    with hold_lease(RetryingClient(node.bridge, 0.0), node.build_step_request("a"), [], print):
        node.stop()
        file.unlink()
        harness.start(node)
        wait_until_truthy(file.exists)
        other = build_request("a")
        assert list_statuses(node.bridge, other) == ["waiting"]
    assert list_statuses(node.bridge, other) == ["held"]


async def test_worker_cannot_block_or_release_outside_its_token(temp_dir):
    async with run_worker_host(temp_dir) as host:
        worker = NodeClient.from_worker_access(await host.issue("one", "*/plain/a"))
        local = host.node.create_client()

        def check():
            for request in (build_request("plain/b"), build_request("plain/a", credential="preview/pr-1")):
                with pytest.raises(NodeError) as caught:
                    worker.request_lease(request)
                assert caught.value.code == "outside_of_token"
            assert list_statuses(worker, build_request("", "plain/b")) == ["held"]
            holder = build_request("plain/a plain/b")
            assert list_statuses(local, holder) == ["held"]
            release(worker, holder)
            assert list_statuses(worker, build_request("plain/a")) == ["waiting"]

        await trio.to_thread.run_sync(check)


@pytest.mark.slow
async def test_workload_cannot_block_or_release_outside_its_scope(temp_dir):
    def check(home, issuer):
        workload = TrustedWorkload(home, issuer, "--class", "data-steward", asset="*/plain/a")
        runs = workload.create_client()
        local = NodeClient.from_directory(home)
        for client, asset, code in (
            (runs, "plain/b", "outside_of_token"),
            (workload.create_client(LAUNCHER), "plain/a", "role_forbidden"),
        ):
            with pytest.raises(NodeError) as caught:
                client.request_lease(build_request(asset))
            assert caught.value.code == code

        reader = build_request("plain/a", "plain/b")
        writer = build_request("plain/b")
        assert list_statuses(runs, reader) + list_statuses(local, writer) == ["held", "held"]
        release(local, reader)
        overlapping_request = build_request("plain/a")
        assert list_statuses(local, overlapping_request) == ["waiting"]
        release(runs, reader, writer)
        release(local, overlapping_request)
        assert list_statuses(runs, reader) == ["waiting"]
        release(local, writer)
        assert list_statuses(runs, reader) == ["held"]

    with run_workload_issuer() as issuer:
        async with run_worker_host(temp_dir) as host:
            await trio.to_thread.run_sync(check, host.node.home.path, issuer)


def test_one_queue_serves_all_coalitions_and_survives_a_restart(harness, node):
    harness.create_coalition("other", [node], build_policy_toml({"*/b": "internal", "*/c": "internal"}))
    holder = build_request("c", "a")
    reader = build_request("b", "c")
    writer = build_request("a")
    assert list_statuses(node.bridge, holder, reader, writer) == ["held", "waiting", "waiting"]
    harness.restart(node)
    assert list_statuses(node.bridge, writer, reader, holder) == ["waiting", "waiting", "held"]
    release(node.bridge, holder)
    assert list_statuses(node.bridge, writer, reader) == ["held", "held"]


def start_unhashed_write(node, asset: str) -> MaterializationRequest:
    step = node.step([OutputSpec(asset, reversible=True)])
    start = node.bridge.start_output(StartRequest(step.intent, asset))
    return MaterializationRequest(step.intent, start.start, asset, UNBOUND.digest, 0, "", bound_by="nothing")


def test_write_that_is_refused_a_record_blocks_unhashed_reads_until_a_rebuild(harness, node):
    def is_readable(asset):
        return node.bridge.verify_input(ReadRequest("", asset, UNBOUND.digest, 0)).admitted

    def list_refusal(request):
        with pytest.raises(NodeError) as caught:
            node.bridge.record_materialization(request)
        return caught.value.code

    node.bridge.record_materialization(start_unhashed_write(node, "b"))
    nightly_write = start_unhashed_write(node, "a")
    hourly_write = start_unhashed_write(node, "a")
    node.bridge.record_materialization(hourly_write)
    assert list_refusal(hourly_write) == "permit_used"
    assert list_refusal(replace(nightly_write, asset="b")) == "start_unknown"
    assert list_refusal(replace(nightly_write, bound_by="")) == "slot_taken"
    assert (is_readable("a"), is_readable("b")) == (True, True)

    assert list_refusal(nightly_write) == "slot_taken"
    harness.restart(node)
    assert (is_readable("a"), is_readable("b")) == (False, True)
    node.bridge.record_materialization(start_unhashed_write(node, "a"))
    assert is_readable("a")
