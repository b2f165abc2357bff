"""Floods a test's own node over loopback, as unknown peers or as the holder of an invitation code."""

from __future__ import annotations

import itertools
import socket
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

import comity.gossip.libp2p_imports  # pyright: ignore[reportUnusedImport]

import trio
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.network.connection.raw_connection import RawConnection

from comity.gossip.libp2p_host import BufferedSocket, build_upgrader, derive_peer_id, translate_libp2p_errors
from comity.gossip.libp2p_invitees import connect_to_inviter
from comity.protocol.errors import TransportError

KINDS = ("connections", "garbage", "handshakes", "requests")
CONCURRENCY = 64
SINGLE_SOURCE = ("127.1.0.1",)
MANY_SOURCES = tuple(f"127.2.0.{number}" for number in range(1, 251))
_GARBAGE = b"\x13/multistream/1.0.0\n" + b"\x03/x\n" * 4_000
"""Proposals for an unknown protocol. The node replies to each, so they cost it more than random bytes would."""


async def connect_from(source: str, port: int) -> trio.SocketStream:
    sock = trio.socket.socket()
    try:
        # Reset connections on close. Otherwise, closed connections would use up the available ports.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
        await sock.bind((source, 0))
        await sock.connect(("127.0.0.1", port))
    except BaseException:
        sock.close()
        raise
    return trio.SocketStream(sock)


@dataclass
class Flood:
    """One kind of flood against the node that has the given key and port.

    Attributes:
        seed: The seed of the invitee's key.
        attempts: The number of connections or requests attempted so far.
        served: The number of attempts that the node has responded to.
    """

    kind: str
    sources: Sequence[str]
    port: int
    key: bytes
    seed: bytes = b""
    attempts: int = 0
    served: int = 0

    async def run(self) -> None:
        """Flood the node until the task is canceled."""
        sources = itertools.cycle(self.sources)
        upgrader = build_upgrader(create_new_key_pair(), "noise")

        async def connect_as_stranger() -> None:
            async with await connect_from(next(sources), self.port) as stream:
                self.attempts += 1
                if self.kind == "handshakes":
                    raw = RawConnection(BufferedSocket(stream), True)
                    secure_connection = await upgrader.upgrade_security(raw, True, derive_peer_id(self.key))
                    await upgrader.upgrade_connection(secure_connection, derive_peer_id(self.key))
                    self.served += 1
                elif self.kind == "garbage":
                    await stream.send_all(_GARBAGE)
                    self.served += bool(await stream.receive_some())
                    async for _ in stream:
                        pass

        async def send_requests_as_invitee() -> None:
            addresses = [f"/ip4/127.0.0.1/tcp/{self.port}"]
            self.attempts += 1
            async with connect_to_inviter(
                self.seed, self.key, addresses, proxy=lambda _, port: connect_from(next(sources), port)
            ) as send_request:
                while True:
                    await send_request(bytes(60_000), timeout_s=10)
                    self.attempts, self.served = self.attempts + 1, self.served + 1

        async def repeat_forever() -> None:
            while True:
                with suppress(TransportError), translate_libp2p_errors("a flood"):
                    await (send_requests_as_invitee if self.kind == "requests" else connect_as_stranger)()

        async with trio.open_nursery() as nursery:
            for _ in range(CONCURRENCY):
                nursery.start_soon(repeat_forever)
