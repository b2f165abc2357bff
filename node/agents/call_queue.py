"""Queues and throttles agents' calls to the worker thread, which is also the thread that votes.

It also ensures that only one call at a time waits for each agent request.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Final

import trio

THREAD_TIME_SHARE: Final = 0.1
"""The fraction of the worker thread's time that one agent gets for calls that don't count toward its request limit,
after it has used up `BURST_S`.
"""
BURST_S: Final = 5.0
"""The worker thread time that an agent can use, for calls that don't count toward its request limit, before those calls
are throttled. It is enough to list 200 tables.
"""


class AgentCallQueue:
    """The queue through which all agents' calls reach the node's worker thread, which is also the thread that votes."""

    def __init__(self) -> None:
        self._thread_lock = trio.Lock()
        self._agent_locks: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)
        self._budget_restored_at: defaultdict[str, float] = defaultdict(float)
        self._waiters: dict[str, tuple[trio.CancelScope, trio.Event]] = {}

    @asynccontextmanager
    async def acquire_worker_thread(self, agent: str, *, is_counted: bool) -> AsyncGenerator[None]:
        """Wait for this agent's turn to use the worker thread, and keep the turn for the duration of the block.

        Because agents queue here, a vote waits for at most one agent call. Unless `is_counted` is true (the call counts
        toward the agent's request limit), the agent's share of the thread's time is also throttled.
        """
        if is_counted:
            async with self._thread_lock:
                yield
            return
        async with self._agent_locks[agent]:
            await trio.sleep_until(self._budget_restored_at[agent] - BURST_S / THREAD_TIME_SHARE)
            async with self._thread_lock:
                started_at = trio.current_time()
                try:
                    yield
                finally:
                    used_s = trio.current_time() - started_at
                    self._budget_restored_at[agent] = (
                        max(self._budget_restored_at[agent], started_at) + used_s / THREAD_TIME_SHARE
                    )

    @asynccontextmanager
    async def register_sole_waiter(self, request: str) -> AsyncGenerator[None]:
        """Make the current call the only one that waits for the agent request `request`, for the duration of the block.

        This cancels any earlier waiting call, and a later call will cancel this block.
        """
        while (earlier := self._waiters.get(request)) is not None:
            earlier[0].cancel()
            await earlier[1].wait()
        scope, finished = self._waiters[request] = trio.CancelScope(), trio.Event()
        try:
            with scope:
                yield
        finally:
            del self._waiters[request]
            finished.set()
