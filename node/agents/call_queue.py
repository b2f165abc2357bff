"""Queues and throttles agents' calls for the thread that votes, and lets only one call wait for each request."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Final

import trio

SHARE: Final = 0.1
"""The part of the thread's time for the uncounted calls of one agent, once it has used `BURST_S`."""
BURST_S: Final = 5.0
"""The time in the thread that an agent's uncounted calls get without a pause. It is enough to list 200 tables."""


class AgentCallQueue:
    """Queues the calls of all agents for the thread that votes."""

    def __init__(self) -> None:
        self._thread = trio.Lock()
        self._queues: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)
        self._paid_at: defaultdict[str, float] = defaultdict(float)
        self._waits: dict[str, tuple[trio.CancelScope, trio.Event]] = {}

    @asynccontextmanager
    async def acquire_worker_thread(self, agent: str, *, is_counted: bool) -> AsyncGenerator[None]:
        """A turn in the thread. Agents queue here, so a vote waits for one of their turns at most."""
        if is_counted:
            async with self._thread:
                yield
            return
        async with self._queues[agent]:
            await trio.sleep_until(self._paid_at[agent] - BURST_S / SHARE)
            async with self._thread:
                began = trio.current_time()
                try:
                    yield
                finally:
                    used_s = trio.current_time() - began
                    self._paid_at[agent] = max(self._paid_at[agent], began) + used_s / SHARE

    @asynccontextmanager
    async def register_sole_waiter(self, request: str) -> AsyncGenerator[None]:
        """Be the one call that waits for a request. It cancels an earlier call, and a later one cancels it."""
        while (earlier := self._waits.get(request)) is not None:
            earlier[0].cancel()
            await earlier[1].wait()
        scope, ended = self._waits[request] = trio.CancelScope(), trio.Event()
        try:
            with scope:
                yield
        finally:
            del self._waits[request]
            ended.set()
