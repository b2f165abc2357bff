"""Tests that the worker thread is shared fairly, so that a peer that sends many requests delays only itself."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, TypeVar

import pytest
import trio
import trio.testing

from comity.node.core import service as service_module
from comity.node.core import worker_thread as worker_module
from comity.node.core.service import CoalitionService
from comity.node.core.worker_thread import WorkerThread
from memory_store import MemoryStore

T = TypeVar("T")


class OneAtATime:
    """A runner that takes a second for each call, one after the other."""

    def __init__(self) -> None:
        self._turn = trio.Lock()

    async def run(self, function: Callable[[], T]) -> T:
        async with self._turn:
            with trio.move_on_after(1):
                await trio.sleep_forever()
            return function()


def echoed(core: object, payload: bytes, peer: str, **only: bool) -> bytes:
    del core, only
    return payload + peer.encode()


class Idle:
    """A core that leaves nothing to be carried."""

    store = MemoryStore()

    def drain_outbox(self) -> list[Any]:
        return []


async def test_flooding_peer_does_not_starve_other_peers(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    monkeypatch.setattr(service_module, "handle_peer_request", echoed)
    core: Any = Idle()
    service = CoalitionService(core, OneAtATime())
    answered: dict[str, list[float]] = {"liar": [], "honest": []}

    async def ask(peer: str) -> None:
        assert await service.handle_request(peer, b"?") == b"?" + peer.encode()
        answered[peer].append(trio.current_time())

    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        for _ in range(32):
            nursery.start_soon(ask, "liar")
        await trio.testing.wait_all_tasks_blocked()
        nursery.start_soon(ask, "honest")
    assert answered["honest"][0] - began <= 3
    assert len(answered["liar"]) == 32


async def test_full_worker_queue_applies_backpressure(monkeypatch: Any) -> None:
    monkeypatch.setattr(worker_module, "QUEUED_CALLS_MAX", 3)
    worker = WorkerThread("test")
    try:
        most = 0
        done: list[int] = []

        def call(number: int) -> None:
            nonlocal most
            most = max(most, worker.pending_count)
            done.append(number)

        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(worker.run, lambda number=number: call(number))
        assert sorted(done) == list(range(20))
        assert most <= 3
    finally:
        worker.close()


async def test_busy_coalition_and_local_clients_delay_others_by_one_call_each(
    monkeypatch: Any,
) -> None:
    monkeypatch.setattr(worker_module, "QUEUED_CALLS_MAX", 8)
    monkeypatch.setattr(worker_module, "LONG_CALL_S", math.inf)
    worker = WorkerThread("test")
    go = threading.Event()
    done = []

    def answered(core: object, payload: bytes, peer: str, **only: bool) -> bytes:
        del core, peer, only
        go.wait()
        done.append(payload)
        return payload

    monkeypatch.setattr(service_module, "handle_peer_request", answered)
    core: Any = Idle()
    busy = CoalitionService(core, worker)
    quiet = CoalitionService(core, worker)
    try:
        async with trio.open_nursery() as nursery:
            for number in range(12):
                nursery.start_soon(busy.handle_request, f"peer {number}", b"busy")
                nursery.start_soon(quiet.call, answered, core, b"local", "")
            await trio.testing.wait_all_tasks_blocked()
            nursery.start_soon(quiet.handle_request, "peer 0", b"vote")
            await trio.testing.wait_all_tasks_blocked()
            go.set()
    finally:
        worker.close()
    assert (len(done), done.index(b"vote")) == (25, 2)


async def test_long_call_yields_equal_time_to_short_calls_in_other_lane(monkeypatch: Any) -> None:
    """A voter admits the records of a large ask in many calls, one after the other."""
    go = threading.Event()
    done = []
    long = 1.0
    short = 1 / 32
    monkeypatch.setattr(worker_module, "time", SimpleNamespace(perf_counter=lambda: sum(done)))
    monkeypatch.setattr(worker_module, "NEXT_CALL_WAIT_S", 5.0)
    worker = WorkerThread("test")

    async def calls(lane: str, seconds: float, count: int) -> None:
        worker_module.LANE.set(lane)
        for _ in range(count):
            await worker.run(lambda: go.wait() and done.append(seconds))

    try:
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(calls, "busy", long, 1)
            await trio.testing.wait_all_tasks_blocked()
            nursery.start_soon(calls, "quiet", short, 40)
            await trio.testing.wait_all_tasks_blocked()
            go.set()
    finally:
        worker.close()
    assert done == [long, *[short] * 32, long, *[short] * 8]
