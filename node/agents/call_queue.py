"""Queues and throttles AI agents' calls to the node's worker thread, so that agents don't hold up voting.

The same thread casts the node's votes.

An agent can also make a call that waits for the outcome of one of its earlier requests. This module allows only one
such waiting call per request.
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
        """Wait for an agent's turn to use the node's worker thread, and keep the turn during the `with` block.

        Votes run on the same thread. Because agents take turns, a vote never waits behind more than one agent call.

        Pass `is_counted=True` if the call counts toward the agent's request limit. A call that doesn't count is
        throttled instead, so that the agent gets only a limited share of the thread's time.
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
        """Register the current call as the only one that is waiting for the outcome of an agent's request.

        Entering the `with` block cancels any earlier call that is waiting for the same request. Likewise, the block is
        canceled if a later call starts waiting for that request.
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
