"""Starts and stops peers on any transport (in-memory, or libp2p with TLS or Noise), for transport tests."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from random import Random
from typing import Protocol

import trio
from nacl.signing import SigningKey

from comity.gossip.transport import ConnectionLimits, Peer, PeerEvent, PeerName, RequestHandler, Transport
from memory_network import MemoryNetwork, MemoryTransport

DEADLINE_S = 8.0
COALITION = hashlib.sha256(b"coalition").digest()


class RunnableTransport(Transport, Protocol):
    """A transport with a `run` method that serves until it is canceled."""

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None: ...


def derive_seed(name: str) -> bytes:
    return hashlib.sha256(name.encode()).digest()


def derive_public_key(name: str) -> bytes:
    return bytes(SigningKey(derive_seed(name)).verify_key)


def build_peer_name(name: str) -> PeerName:
    return f"spiffe://{name}.example/node/n1"


def sort_by_public_key(*names: str) -> tuple[str, ...]:
    """Sort node names by public key, which puts the node that dials first at the front."""
    return tuple(sorted(names, key=derive_public_key))


class TransportNode:
    """A test peer whose transport runs until `stop` is called."""

    def __init__(
        self, name: str, transport: RunnableTransport, addresses: Callable[[], tuple[str, ...]]
    ) -> None:
        self.name = build_peer_name(name)
        self.key = derive_public_key(name)
        self.transport = transport
        self._addresses = addresses
        self._scope = trio.CancelScope()
        self._stopped = trio.Event()

    @property
    def peer(self) -> Peer:
        return Peer(self.name, self.key, self._addresses())

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        try:
            with self._scope:
                await self.transport.run(task_status=task_status)
        finally:
            self._stopped.set()

    async def stop(self) -> None:
        self._scope.cancel()
        await self._stopped.wait()

    async def request_cosignature(
        self, other: TransportNode, payload: bytes, timeout_s: float = DEADLINE_S
    ) -> bytes:
        return await self.transport.request(other.name, payload, timeout_s=timeout_s)

    async def wait_for_peer(self, other: TransportNode, *, up: bool = True) -> None:
        """Wait until `other` is connected, or until it is disconnected if `up` is false."""
        events = self.transport.subscribe()
        with trio.fail_after(DEADLINE_S):
            while (other.name in self.transport.get_connected_peers()) != up:
                await events.receive()
        events.close()


class TransportHarness:
    """A factory that starts test peers on one kind of transport: in-memory, or libp2p with TLS or Noise."""

    def __init__(self, kind: str, nursery: trio.Nursery) -> None:
        self.kind = kind
        self._nursery = nursery
        self.network = MemoryNetwork(Random(7))

    async def start(
        self,
        name: str,
        handler: RequestHandler,
        *,
        bounds: ConnectionLimits | None = None,
        previous: TransportNode | None = None,
        topic: str = "",
        first_number: int = 1,
    ) -> TransportNode:
        """Start a test peer that handles requests with `handler`.

        Args:
            previous: an earlier instance of the same peer, whose addresses are reused to simulate a restart.
            topic: the gossip topic to join, if any.
        """
        if self.kind == "memory":
            memory_transport = MemoryTransport(self.network, derive_public_key(name), handler, bounds=bounds)
            site = TransportNode(name, memory_transport, tuple)
        else:
            from comity.gossip.libp2p_gossip import GossipSettings
            from comity.gossip.libp2p_transport import Libp2pTransport

            listen = previous.peer.addresses if previous is not None else ("/ip4/127.0.0.1/tcp/0",)
            libp2p_transport = Libp2pTransport(
                derive_seed(name),
                listen,
                handler,
                Random(name),
                security="tls" if self.kind == "tls" else "noise",
                limits=bounds,
                gossip=GossipSettings(topic, first_number) if topic else None,
                coalition=COALITION,
            )
            last_addresses: list[tuple[str, ...]] = []

            def get_addresses() -> tuple[str, ...]:
                # A stopped node reports no addresses, but a restart needs them, so remember the last ones.
                if libp2p_transport.addresses:
                    last_addresses[:] = [libp2p_transport.addresses]
                return last_addresses[0]

            site = TransportNode(name, libp2p_transport, get_addresses)
        await self._nursery.start(site.run)
        _ = site.peer.addresses
        return site

    async def start_pair(
        self,
        left: RequestHandler,
        right: RequestHandler,
        *,
        bounds: tuple[ConnectionLimits, ConnectionLimits] | None = None,
    ) -> tuple[TransportNode, TransportNode]:
        """Start two peers, and wait until they are connected to each other and ready for requests."""
        a = await self.start("north", left, bounds=bounds and bounds[0])
        b = await self.start("south", right, bounds=bounds and bounds[1])
        a.transport.set_peers([b.peer])
        b.transport.set_peers([a.peer])
        await a.wait_for_peer(b)
        await b.wait_for_peer(a)
        return a, b


def drain(events: trio.MemoryReceiveChannel[PeerEvent]) -> Iterator[PeerEvent]:
    """Yield the peer events that are already in the channel, without waiting for more."""
    while True:
        try:
            yield events.receive_nowait()
        except (trio.WouldBlock, trio.EndOfChannel):
            return
