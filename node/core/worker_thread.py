"""Queues calls from coalitions and local programs, and runs them round-robin in the node's single worker thread.

Every call that evaluates an intent or writes to the store runs in this thread, one at a time, while the event loop
awaits the result. There are three reasons: the voting state machines are not thread-safe, policy evaluation needs a
deep stack, and this work must not block the network connections.

Each coalition has its own queue of calls, called a *lane*, and local programs share one more lane. The lanes take
turns, so the first call in a lane waits for at most one call from each other lane.

Taking turns is not enough for work that consists of many short calls, such as voting on a large request. Each short
call could wait behind a long call from another lane. A lane that has just made a long call is therefore paused for as
long as that call took, if other lanes have calls waiting.
"""

from __future__ import annotations

import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final

import outcome
import trio

from comity.attestation.policy.nesting_guard import STACK_BYTES, mark_thread_as_deep_stack

QUEUED_CALLS_MAX: Final = 4_096
"""The maximum number of calls in one lane. Additional callers block until one of the calls finishes.

A peer has only one call at a time, so only local programs can fill a lane.
"""
LONG_CALL_S: Final = 0.05
"""A call that takes longer than this causes its lane to be paused. A typical step or vote takes a few milliseconds."""
NEXT_CALL_WAIT_S: Final = 0.005
"""How long a paused lane waits for another lane's next call, which needs one event loop iteration to arrive."""
LANE: Final = ContextVar[object]("lane", default=None)
"""The lane (call queue) for the current task and the tasks that it starts. `None` is the lane of local programs."""


@dataclass(slots=True)
class _QueuedCall:
    function: Callable[[], Any]
    token: trio.lowlevel.TrioToken
    task: trio.lowlevel.Task


_RUNNING: Final = ContextVar[object]("running", default=None)


def get_current_call_token() -> object:
    """Return an object that identifies the call that the worker thread is running, or `None` in any other thread."""
    return _RUNNING.get()


class WorkerThread:
    """A thread with a deep stack that runs queued calls, in submission order within each lane (call queue).

    Args:
        report_duration: a callback that is invoked in the thread with each call's duration in seconds.
    """

    def __init__(self, name: str, report_duration: Callable[[float], None] = lambda _: None) -> None:
        self._report_duration = report_duration
        self._lanes: dict[object, deque[_QueuedCall]] = {}
        self._condition = threading.Condition()
        self._is_closed = False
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
        """The number of queued calls, including the call that is currently running."""
        return self._pending_by_lane.total()

    async def run[T](self, function: Callable[[], T]) -> T:
        """Run `function` in the worker thread and wait for its result. Cancellation doesn't interrupt the call."""
        lane = LANE.get()
        while self._pending_by_lane[lane] >= QUEUED_CALLS_MAX:
            await self._blocked_callers[lane].park()
        self._pending_by_lane[lane] += 1
        try:
            return await self._enqueue_and_wait(function, lane)
        finally:
            self._pending_by_lane[lane] -= 1
            self._blocked_callers[lane].unpark()

    async def _enqueue_and_wait[T](self, function: Callable[[], T], lane: object) -> T:
        call = _QueuedCall(function, trio.lowlevel.current_trio_token(), trio.lowlevel.current_task())
        with self._condition:
            self._lanes.setdefault(lane, deque()).append(call)
            self._condition.notify()

        def refuse_cancellation(_: Any) -> trio.lowlevel.Abort:
            # Let the call finish, because a partial write is worse than a late cancellation.
            return trio.lowlevel.Abort.FAILED

        result: T = await trio.lowlevel.wait_task_rescheduled(refuse_cancellation)
        return result

    def close(self) -> None:
        """Stop the thread after the queued calls have finished, and wait for it to exit."""
        with self._condition:
            self._is_closed = True
            self._condition.notify()
        self._thread.join()

    def _iter_scheduled_calls(self) -> Iterator[_QueuedCall]:
        """Yield calls from each call queue (lane) in turn, until the worker is closed and no calls remain."""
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
                # Wait briefly, because the task that made the last call may be about to make its next one.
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
                # Move this lane to the back, so that lanes that received calls in the meantime go first.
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
