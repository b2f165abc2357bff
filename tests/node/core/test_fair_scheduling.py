"""Tests that the worker thread is shared fairly, so that a peer that sends many requests delays only itself."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from comity.node.core import service as service_module
from comity.node.core import worker_thread as worker_module
from comity.node.core.service import CoalitionService
from comity.node.core.worker_thread import WorkerThread
from memory_store import MemoryStore


class OneAtATime:
    """A runner that takes a second for each call, one after the other."""

    def __init__(self) -> None:
        self._lock = trio.Lock()

    async def run[T](self, function: Callable[[], T]) -> T:
        async with self._lock:
            with trio.move_on_after(1):
                await trio.sleep_forever()
            return function()


def echo_request(core: object, payload: bytes, peer: str, **options: bool) -> bytes:
    del core, options
    return payload + peer.encode()


class IdleCore:
    """A core that leaves nothing to be carried."""

    store = MemoryStore()

    def drain_outbox(self) -> list[Any]:
        return []


async def test_flooding_peer_does_not_starve_other_peers(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    monkeypatch.setattr(service_module, "handle_peer_request", echo_request)
    core: Any = IdleCore()
    service = CoalitionService(core, OneAtATime())
    response_times: dict[str, list[float]] = {"liar": [], "honest": []}

    async def send_request(peer: str) -> None:
        assert await service.handle_request(peer, b"?") == b"?" + peer.encode()
        response_times[peer].append(trio.current_time())

    start_time = trio.current_time()
    async with trio.open_nursery() as nursery:
        for _ in range(32):
            nursery.start_soon(send_request, "liar")
        await trio.testing.wait_all_tasks_blocked()
        nursery.start_soon(send_request, "honest")
    assert response_times["honest"][0] - start_time <= 3
    assert len(response_times["liar"]) == 32


async def test_full_worker_queue_applies_backpressure(monkeypatch: Any) -> None:
    monkeypatch.setattr(worker_module, "QUEUED_CALLS_MAX", 3)
    worker = WorkerThread("test")
    try:
        max_pending = 0
        completed_calls: list[int] = []

        def call(number: int) -> None:
            nonlocal max_pending
            max_pending = max(max_pending, worker.pending_count)
            completed_calls.append(number)

        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(worker.run, lambda number=number: call(number))
        assert sorted(completed_calls) == list(range(20))
        assert max_pending <= 3
    finally:
        worker.close()


async def test_busy_coalition_and_local_clients_delay_others_by_one_call_each(
    monkeypatch: Any,
) -> None:
    monkeypatch.setattr(worker_module, "QUEUED_CALLS_MAX", 8)
    monkeypatch.setattr(worker_module, "LONG_CALL_S", math.inf)
    worker = WorkerThread("test")
    release_event = threading.Event()
    completed_calls = []

    def handle_request(core: object, payload: bytes, peer: str, **options: bool) -> bytes:
        del core, peer, options
        release_event.wait()
        completed_calls.append(payload)
        return payload

    monkeypatch.setattr(service_module, "handle_peer_request", handle_request)
    core: Any = IdleCore()
    busy_service = CoalitionService(core, worker)
    quiet_service = CoalitionService(core, worker)
    try:
        async with trio.open_nursery() as nursery:
            for number in range(12):
                nursery.start_soon(busy_service.handle_request, f"peer {number}", b"busy")
                nursery.start_soon(quiet_service.call, handle_request, core, b"local", "")
            await trio.testing.wait_all_tasks_blocked()
            nursery.start_soon(quiet_service.handle_request, "peer 0", b"vote")
            await trio.testing.wait_all_tasks_blocked()
            release_event.set()
    finally:
        worker.close()
    assert (len(completed_calls), completed_calls.index(b"vote")) == (25, 2)


async def test_long_call_yields_equal_time_to_short_calls_in_other_lane(monkeypatch: Any) -> None:
    """A voter admits the records of a large ask in many calls, one after the other."""
    release_event = threading.Event()
    completed_calls = []
    long_s = 1.0
    short_s = 1 / 32
    monkeypatch.setattr(worker_module, "time", SimpleNamespace(perf_counter=lambda: sum(completed_calls)))
    monkeypatch.setattr(worker_module, "NEXT_CALL_WAIT_S", 5.0)
    worker = WorkerThread("test")

    async def make_calls(lane: str, seconds: float, count: int) -> None:
        worker_module.LANE.set(lane)
        for _ in range(count):
            await worker.run(lambda: release_event.wait() and completed_calls.append(seconds))

    try:
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(make_calls, "busy", long_s, 1)
            await trio.testing.wait_all_tasks_blocked()
            nursery.start_soon(make_calls, "quiet", short_s, 40)
            await trio.testing.wait_all_tasks_blocked()
            release_event.set()
    finally:
        worker.close()
    assert completed_calls == [long_s, *[short_s] * 32, long_s, *[short_s] * 8]
