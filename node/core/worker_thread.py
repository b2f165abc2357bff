"""Queues the calls of coalitions and local programs, and runs them by turns in the node's one worker thread.

The machines are not thread-safe, policy needs a deep stack, and neither may block the connections. So every call that
judges or writes runs in this thread, one after the other, and the event loop awaits the result.

Each coalition has a lane of calls, and local programs have one. The lanes take turns, so a call at the head of its lane
waits for at most one call of each other lane. A vote on a large ask takes many short calls, and would wait for a long
call before each of them. So after a long call its lane rests for as long again, if other lanes have calls.
"""

from __future__ import annotations

import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, TypeVar

import outcome
import trio

from comity.attestation.policy.nesting_guard import STACK_BYTES, mark_thread_as_deep_stack

T = TypeVar("T")

QUEUED_CALLS_MAX: Final = 4_096
"""Calls that one lane holds. Further callers wait until one of them ends.

A peer has one call at a time, so a full queue comes from local programs."""
LONG_CALL_S: Final = 0.05
"""A call that takes longer makes its lane rest. A usual step or vote takes a few milliseconds."""
NEXT_CALL_WAIT_S: Final = 0.005
"""How long a resting lane waits for the next call of another lane: a task needs a round of the event loop for it."""
LANE: Final = ContextVar[object]("lane", default=None)
"""The lane of the running task's calls, and of the tasks that it starts. None is that of local programs."""


@dataclass(slots=True)
class _QueuedCall:
    function: Callable[[], Any]
    token: trio.lowlevel.TrioToken
    task: trio.lowlevel.Task


_RUNNING: Final = ContextVar[object]("running", default=None)


def get_current_call_token() -> object:
    """Stands for the call that this thread runs; None outside of a worker."""
    return _RUNNING.get()


class WorkerThread:
    """A thread with a deep stack that runs the calls of each lane in the order in which they were made.

    Args:
        timed: is told how many seconds each call took, in the thread.
    """

    def __init__(self, name: str, timed: Callable[[float], None] = lambda _: None) -> None:
        self._report_duration = timed
        self._lanes: dict[object, deque[_QueuedCall]] = {}
        self._condition, self._is_closed = threading.Condition(), False
        self._pending_by_lane = Counter[object]()
        self._blocked_callers = defaultdict[object, trio.lowlevel.ParkingLot](trio.lowlevel.ParkingLot)
        previous_stack_size = threading.stack_size(STACK_BYTES)
        try:
            self._thread = threading.Thread(target=self._run_loop, name=name, daemon=True)
            self._thread.start()
        finally:
            threading.stack_size(previous_stack_size)

    @property
    def pending_count(self) -> int:
        """Calls that wait for the thread, and the one that it works on."""
        return self._pending_by_lane.total()

    async def run(self, function: Callable[[], T]) -> T:
        """Run a call in the thread and wait for it. It is not interrupted by cancellation."""
        lane = LANE.get()
        while self._pending_by_lane[lane] >= QUEUED_CALLS_MAX:
            await self._blocked_callers[lane].park()
        self._pending_by_lane[lane] += 1
        try:
            return await self._enqueue_and_wait(function, lane)
        finally:
            self._pending_by_lane[lane] -= 1
            self._blocked_callers[lane].unpark()

    async def _enqueue_and_wait(self, function: Callable[[], T], lane: object) -> T:
        call = _QueuedCall(function, trio.lowlevel.current_trio_token(), trio.lowlevel.current_task())
        with self._condition:
            self._lanes.setdefault(lane, deque()).append(call)
            self._condition.notify()

        def refuse_cancellation(_: Any) -> trio.lowlevel.Abort:
            # A call that has begun is finished: half a write is worse than a late cancellation.
            return trio.lowlevel.Abort.FAILED

        result: T = await trio.lowlevel.wait_task_rescheduled(refuse_cancellation)
        return result

    def close(self) -> None:
        """Let the thread end after the calls that wait."""
        with self._condition:
            self._is_closed = True
            self._condition.notify()
        self._thread.join()

    def _iter_scheduled_calls(self) -> Iterator[_QueuedCall]:
        """The calls, by turns of their lanes, until the worker is closed and none is left."""
        paused_until: dict[object, float] = {}
        lane: object = None

        def is_paused(lane: object) -> bool:
            return time.perf_counter() < paused_until.get(lane, 0.0)

        def list_ready_lanes() -> list[object]:
            return [other for other in self._lanes if not is_paused(other)]

        while True:
            with self._condition:
                self._condition.wait_for(lambda: self._lanes or self._is_closed)
                if not self._lanes:
                    return
                # The task of the last call may be about to make its next one.
                lane = next(
                    iter(
                        self._condition.wait_for(list_ready_lanes, 0 if is_paused(lane) else NEXT_CALL_WAIT_S)
                        or self._lanes
                    )
                )
                calls = self._lanes[lane]
                call = calls.popleft()
            started_at = time.perf_counter()
            yield call
            if (duration := time.perf_counter() - started_at) > LONG_CALL_S:
                paused_until[lane] = started_at + 2 * duration
            with self._condition:
                # Lanes that have filled during the call come first.
                del self._lanes[lane]
                if calls:
                    self._lanes[lane] = calls

    def _run_loop(self) -> None:
        mark_thread_as_deep_stack()
        for call in self._iter_scheduled_calls():
            started_at = time.perf_counter()
            _RUNNING.set(object())
            result = outcome.capture(call.function)
            self._report_duration(time.perf_counter() - started_at)
            try:
                call.token.run_sync_soon(trio.lowlevel.reschedule, call.task, result)
            except trio.RunFinishedError:
                continue
