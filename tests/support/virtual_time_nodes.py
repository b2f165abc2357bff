"""Runs the real node service and core in virtual time, with an in-memory network and store."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from random import Random
from typing import Any

import trio

from comity.gossip.transport import Peer
from comity.node.access_checks.authorization import can_roll_back_to
from comity.node.core.core import CoalitionCore
from comity.node.core.gossip_task import GossipTask
from comity.node.core.identity import NodeIdentity
from comity.node.core.service import CoalitionService
from comity.protocol.serialization.identifiers import sha256
from core_callbacks import DENY_ALL
from memory_coalition import ENGINES, START, MemoryCoalition, MemoryOrganization
from memory_network import MemoryNetwork, MemoryTransport
from memory_store import MemoryStore

GOSSIP = True
"""Whether nodes gossip. The `gossip` fixture runs every test of a module with and without gossip, because no behavior
may depend on it.
"""
CATCH_UP_S = 30.0
"""How long to wait for nodes to catch up, which can take several rounds if messages are lost. Tests of catching up
check the result themselves.
"""

CALLBACKS = replace(DENY_ALL, can_roll_back_to=can_roll_back_to)


class TrioClock:
    """A node clock that follows trio's clock, which a test can advance instantly."""

    def __init__(self, started: int = START - 3600, zero: float | None = None) -> None:
        self._clock = trio.lowlevel.current_clock()
        self.zero = self._clock.current_time() if zero is None else zero
        self._started = started

    @property
    def started(self) -> int:
        return self._started

    def now(self) -> int:
        return int(self.get_precise_time())

    def get_precise_time(self) -> float:
        return START + self.monotonic()

    def monotonic(self) -> float:
        return self._clock.current_time() - self.zero


class InlineRunner:
    """A runner that calls functions directly instead of on the worker thread, so virtual time can't pass meanwhile."""

    async def run[T](self, function: Callable[[], T]) -> T:
        await trio.lowlevel.checkpoint()
        return function()


class VirtualTimeNode:
    """One organization's node, with an in-memory store and transport."""

    def __init__(self, organization: MemoryOrganization, network: MemoryNetwork, clock: TrioClock) -> None:
        self.name = organization.name
        self.organization = organization
        self.network = network
        self._clock = clock
        self.peer = Peer(
            f"spiffe://{organization.name}/node/n1", sha256(f"transport {organization.name}".encode())
        )
        self.store = MemoryStore(sha256(organization.name.encode())[:16])
        identity = NodeIdentity(organization.name, self.peer.name, organization.node)
        self.core = CoalitionCore(
            identity, self.store, clock, ENGINES, (organization.epoch,), callbacks=CALLBACKS, catches_up=True
        )
        self.service = CoalitionService(self.core, InlineRunner())
        self.transport = MemoryTransport(network, self.peer.transport_key, self.service.handle_request)
        self._scope = trio.CancelScope()
        self._stopped = trio.Event()

    def create_restarted_node(self) -> VirtualTimeNode:
        """Return a new node that uses the same store, as after a process restart. The new node isn't running yet."""
        restarted_node = VirtualTimeNode(self.organization, self.network, self._clock)
        restarted_node.store = self.store
        clock = TrioClock(self._clock.now(), self._clock.zero)
        restarted_node.core = CoalitionCore(
            self.core.identity,
            self.store,
            clock,
            ENGINES,
            (self.organization.epoch,),
            callbacks=CALLBACKS,
            catches_up=True,
        )
        restarted_node.service = CoalitionService(restarted_node.core, InlineRunner())
        key = self.peer.transport_key
        handler = restarted_node.service.handle_request
        restarted_node.transport = MemoryTransport(self.network, key, handler)
        return restarted_node

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    await nursery.start(self.transport.run)
                    await nursery.start(self.service.run, self.transport)
                    if GOSSIP:
                        await nursery.start(GossipTask(self.service, self.transport.gossip).run)
                    task_status.started()
        finally:
            self._stopped.set()

    async def stop(self) -> None:
        self._scope.cancel()
        await self._stopped.wait()


@asynccontextmanager
async def run_virtual_nodes(
    coalition: MemoryCoalition,
    *,
    initialized_members: Sequence[str] | None = None,
    seed: int = 1,
    loss_ppm: int = 0,
) -> AsyncGenerator[dict[str, VirtualTimeNode]]:
    """Run a node for every member of `coalition`, and yield the nodes by member name.

    The members in `initialized_members` (by default, all members) start with the governance records.
    """
    # With these delays, every vote request arrives before the fastest response to it, so all members have the records
    # that a quorum decided on.
    network = MemoryNetwork(Random(seed), delay_s=(0.03, 0.05), loss_ppm=loss_ppm)
    clock = TrioClock()
    nodes = {name: VirtualTimeNode(member, network, clock) for name, member in coalition.members.items()}
    for name, node in nodes.items():
        if initialized_members is None or name in initialized_members:
            node.core.admit_records(coalition.common)
            node.core.drain_outbox()
    for node in nodes.values():
        node.transport.set_peers([other.peer for other in nodes.values() if other is not node])
    async with trio.open_nursery() as nursery:
        for node in nodes.values():
            await nursery.start(node.run)
        # Wait as an operator would after startup with `comity node status --until quorum`.
        with trio.move_on_after(CATCH_UP_S):
            await advance_time_until(
                lambda: all(node.core.voter.is_ready_to_vote(clock.now()) for node in nodes.values())
            )
        yield nodes
        nursery.cancel_scope.cancel()


async def advance_time(seconds: float) -> None:
    """Advance the virtual clock, running everything that becomes due on the way."""
    with trio.move_on_after(seconds):
        await trio.sleep_forever()


async def advance_time_until(condition: Callable[[], Any], within_s: float = 120.0) -> None:
    """Advance virtual time until `condition` is true, and fail after `within_s` seconds."""
    with trio.fail_after(within_s):
        while not condition():
            await advance_time(0.05)


def create_standalone_core(
    coalition: MemoryCoalition, name: str, store: MemoryStore | None = None
) -> CoalitionCore:
    """Create a member's core with a frozen clock and the governance records, without running a node."""
    member = coalition[name]
    identity = NodeIdentity(name, f"spiffe://{name}/node/n1", member.node)
    core = CoalitionCore(
        identity,
        store or MemoryStore(bytes(16)),
        FrozenClock(),
        ENGINES,
        (coalition.genesis,),
        callbacks=DENY_ALL,
    )
    core.admit_records(coalition.common)
    core.drain_outbox()
    return core


@dataclass(frozen=True)
class FrozenClock:
    """A clock that always returns the same time."""

    started: int = START - 3600

    def now(self) -> int:
        return START

    def get_precise_time(self) -> float:
        return float(START)

    def monotonic(self) -> float:
        return 0.0
