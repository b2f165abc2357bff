"""A barrier that waits until no message between in-process nodes is in flight, and every node is idle.

Nodes are *settled* when the in-memory network carries no message, no gossip notice is queued, no worker thread has a
call, and every task on the nodes' event loop is blocked. A restored node must also have asked its peers for the records
that it lost. What a test then observes doesn't depend on the machine's speed.

Most tests never call the barrier themselves. It runs before and after `run_comity`, after the helpers that submit steps
and records, before `ShiftedClock` jumps, and before a node reports that a wait for a decision has expired.

The barrier doesn't wait for other timers, such as the periodic pull of records, or the new vote that starts a second
after an approval. It doesn't wait for other processes either, such as query runners and nodes that use libp2p. Poll for
those with `waiting.py`.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager

import trio
import trio.testing

UNTIL_SETTLED_S = 0.001
"""The `wait_s` for a step that a test expects to be deferred. An in-process node extends it until the votes are in."""
HANG_S = 60.0
"""Nodes that are still busy after this long are assumed to hang, which fails the test."""
RECHECK_S = 0.001

_busy_checks: dict[trio.lowlevel.TrioToken, list[tuple[str, Callable[[], object]]]] = {}
"""For each event loop that runs nodes, the activities to wait for, each with a function that is true while it lasts."""
os.register_at_fork(after_in_child=_busy_checks.clear)


@contextmanager
def track_activity(name: str, is_busy: Callable[[], object]) -> Generator[None]:
    """Make the barrier wait while `is_busy` returns a true value. Call this on the nodes' event loop."""
    token = trio.lowlevel.current_trio_token()
    checks = _busy_checks.setdefault(token, [])
    checks.append((name, is_busy))
    try:
        yield
    finally:
        checks.remove((name, is_busy))
        if not checks:
            del _busy_checks[token]


async def settle_async() -> None:
    """Wait until the nodes on the current event loop are settled."""
    token = trio.lowlevel.current_trio_token()
    busy_names = []
    with trio.move_on_after(HANG_S):
        while True:
            await trio.testing.wait_all_tasks_blocked(RECHECK_S if busy_names else 0)
            busy_names = [name for name, is_busy in _busy_checks.get(token, ()) if is_busy()]
            if not busy_names:
                return
    raise AssertionError(
        f"The nodes did not settle within {HANG_S:g} s. Still busy: {busy_names or 'a task'}"
    )


def settle() -> None:
    """Wait until all nodes are settled. They can't run while their event loop blocks, so don't call this from it."""
    assert _get_own_token() not in _busy_checks, "In an async test, call `await settle_async()` instead."
    settle_other_threads()


def settle_other_threads() -> None:
    """Wait until all nodes are settled, except for any that run on the caller's own event loop."""
    for token in list(_busy_checks):
        if token is not _get_own_token():
            _settle_event_loop(token)


def _get_own_token() -> trio.lowlevel.TrioToken | None:
    return trio.lowlevel.current_trio_token() if trio.lowlevel.in_trio_run() else None


def _settle_event_loop(token: trio.lowlevel.TrioToken) -> None:
    finished = threading.Event()
    failures = []

    async def wait() -> None:
        try:
            await settle_async()
        except AssertionError as exc:
            failures.append(exc)
        finally:
            finished.set()

    try:
        token.run_sync_soon(trio.lowlevel.spawn_system_task, wait)
    except trio.RunFinishedError:
        return
    assert finished.wait(2 * HANG_S), "The nodes' event loop is blocked."
    if failures:
        raise failures[0]


def install_barrier() -> None:
    """Make nodes in this process report their activity, and settle before they give up waiting for a decision."""
    from comity.node import run
    from comity.node.api import launch_routes, step_requests
    from comity.node.derived_state.step_responses import PENDING_OUTCOMES

    class TrackedService(run.CoalitionService):
        async def run(self, transport, *, task_status=trio.TASK_STATUS_IGNORED):
            member = self.core.identity.member
            with track_activity(f"the worker thread of {member}", lambda: self._runner.pending_count):
                await super().run(transport, task_status=task_status)

    class TrackedGossip(run.GossipTask):
        async def run(self, *, task_status=trio.TASK_STATUS_IGNORED):
            # A notice that no peer can receive makes no difference to a test.
            with track_activity(
                "a gossip notice", lambda: self._pending and self._service.get_connected_nodes()
            ):
                await super().run(task_status=task_status)

    wait_for_decision = step_requests.wait_for_decision

    async def wait_for_settled_decision(service, intent, wait_s):
        response = await wait_for_decision(service, intent, wait_s)
        if wait_s <= 0 or response.outcome not in PENDING_OUTCOMES:
            return response
        await settle_async()
        return await wait_for_decision(service, intent, UNTIL_SETTLED_S)

    run.CoalitionService = TrackedService
    run.GossipTask = TrackedGossip
    step_requests.wait_for_decision = wait_for_settled_decision
    launch_routes.wait_for_decision = wait_for_settled_decision
