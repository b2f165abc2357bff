"""Queues and throttles agents' calls for the thread that votes, and lets only one call wait for each request."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Final

import trio

THREAD_TIME_SHARE: Final = 0.1
"""The part of the thread's time for the uncounted calls of one agent, once it has used `BURST_S`."""
BURST_S: Final = 5.0
"""The time in the thread that an agent's uncounted calls get without a pause. It is enough to list 200 tables."""


class AgentCallQueue:
    """Queues the calls of all agents for the thread that votes."""

    def __init__(self) -> None:
        self._thread_lock = trio.Lock()
        self._agent_locks: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)
        self._budget_restored_at: defaultdict[str, float] = defaultdict(float)
        self._waiters: dict[str, tuple[trio.CancelScope, trio.Event]] = {}

    @asynccontextmanager
    async def acquire_worker_thread(self, agent: str, *, is_counted: bool) -> AsyncGenerator[None]:
        """A turn in the thread. Agents queue here, so a vote waits for one of their turns at most."""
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
        """Be the one call that waits for a request. It cancels an earlier call, and a later one cancels it."""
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
