"""Tests that handshakes from unknown peers are rate limited, while members and invitees can still connect."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from comity.gossip import handshake_rates
from comity.gossip.addresses import parse_address
from comity.gossip.handshake_rates import (
    ATTEMPTS_MAX,
    HANDSHAKES_BURST,
    HANDSHAKES_PER_S,
    SOURCES_MAX,
    HandshakeRateLimiter,
)
from comity.gossip.invitees import derive_invitee_key
from comity.gossip.libp2p_host import ACCEPT_PAUSE_S, ACCEPTS_MAX, HANDSHAKE_BYTES_MAX, READ_COST_BYTES
from comity.gossip.libp2p_invitees import connect_to_inviter
from comity.gossip.transport import Peer
from floods import CONCURRENCY, MANY_SOURCES, SINGLE_SOURCE, Flood, connect_from
from transport_harness import DEADLINE_S, TransportHarness, derive_seed


async def echo(*args: Any) -> bytes:
    return args[-1]


def test_flood_from_many_addresses_does_not_block_other_sources() -> None:
    now = 0.0
    gate = HandshakeRateLimiter(lambda: now)
    gate.record_member_address("127.0.0.1")
    admitted = 0
    for now in range(10):  # noqa: B007  the gate reads it
        admitted += sum(gate.try_admit_connection(source) for source in MANY_SOURCES * ATTEMPTS_MAX)
        assert gate.try_admit_connection("127.0.0.1")
    assert admitted <= 2 * (HANDSHAKES_BURST + 9 * HANDSHAKES_PER_S)
    assert gate.try_admit_connection("127.0.0.2")
    assert not gate.try_admit_connection(MANY_SOURCES[0])


def test_gate_bounds_tracked_addresses_and_groups_ipv6_by_network() -> None:
    gate = HandshakeRateLimiter(lambda: 0.0)
    assert (
        sum(gate.try_admit_connection(f"2001:db8::{n:x}") for n in range(100))
        == ATTEMPTS_MAX + HANDSHAKES_BURST
    )
    for number in range(SOURCES_MAX + 1):
        gate.try_admit_connection(f"2001:db8:{number:x}::1")
        gate.record_member_address(f"2001:db9:{number:x}::1")
    assert len(gate._attempts) <= SOURCES_MAX
    assert len(gate._member_limiters) == handshake_rates.PEERS_MAX


@pytest.mark.slow
async def test_member_and_invitee_connect_during_handshake_flood(nursery: trio.Nursery) -> None:
    harness = TransportHarness("noise", nursery)
    seed = derive_seed("guest")
    north = await harness.start("north", echo)
    south = await harness.start("south", echo)
    north.transport.set_peers([Peer(south.name, south.key)])
    inviter: Any = north.transport
    await nursery.start(inviter.serve_invitee, derive_invitee_key(seed), echo)
    flood = Flood("handshakes", SINGLE_SOURCE, parse_address(north.peer.addresses[0])[2], north.key)
    started_at = trio.current_time()
    async with trio.open_nursery() as flood_nursery:
        flood_nursery.start_soon(flood.run)
        with trio.fail_after(8 * DEADLINE_S):
            while flood.attempts < 5 * CONCURRENCY:
                await trio.lowlevel.checkpoint()
        south.transport.set_peers([north.peer])
        async with connect_to_inviter(seed, north.key, north.peer.addresses) as send_request:
            assert await send_request(b"here", timeout_s=DEADLINE_S) == b"here"
        await south.wait_for_peer(north)
        flood_nursery.cancel_scope.cancel()
    assert (
        0
        < flood.served
        <= ATTEMPTS_MAX + HANDSHAKES_BURST + HANDSHAKES_PER_S * (trio.current_time() - started_at)
    )


@pytest.mark.slow
async def test_connections_are_accepted_at_a_bounded_rate(nursery: trio.Nursery) -> None:
    north = await TransportHarness("noise", nursery).start("north", echo)
    port = parse_address(north.peer.addresses[0])[2]
    # All connections wait in the kernel before the node has a turn.
    socks = [trio.socket.socket() for _ in range(10 * ACCEPTS_MAX)]
    started_at = trio.current_time()
    for sock in socks:
        sock._sock.connect_ex(("127.0.0.1", port))
    with trio.fail_after(DEADLINE_S):
        await socks[-1].recv(1)
    # Load can only make this longer.
    assert trio.current_time() - started_at >= 9 * ACCEPT_PAUSE_S
    for sock in socks:
        sock.close()


async def test_endless_handshake_is_disconnected(nursery: trio.Nursery) -> None:
    north = await TransportHarness("noise", nursery).start("north", echo)
    received_bytes = b""
    async with await connect_from(SINGLE_SOURCE[0], parse_address(north.peer.addresses[0])[2]) as stream:
        await stream.send_all(b"\x13/multistream/1.0.0\n" + b"\x03/x\n" * 1_000)
        async for data in stream:
            received_bytes += data
    assert 0 < received_bytes.count(b"na\n") <= HANDSHAKE_BYTES_MAX["noise"] // READ_COST_BYTES
