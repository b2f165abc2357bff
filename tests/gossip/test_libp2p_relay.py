"""Tests that peers that cannot dial each other connect through a relay, which cannot read or forge their traffic."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from itertools import permutations

import pytest
import trio
from libp2p.custom_types import TProtocol
from libp2p.network.connection.exceptions import RawConnError

from comity.gossip import libp2p_host, libp2p_relay, libp2p_transport
from comity.gossip.libp2p_host import BufferedSocket, MuxedByteStream, derive_peer_id
from comity.gossip.libp2p_relay import (
    RELAY_PROTOCOL,
    RELAYED_PROTOCOL,
    Circuit,
    get_direct_connection,
    open_stream,
)
from comity.gossip.libp2p_transport import TAKEOVERS_MIN, Libp2pTransport
from comity.gossip.transport import Peer, RequestError
from comity.protocol.errors import TransportError
from comity.protocol.limits import FRAME_BYTES_MAX
from gossip_listeners import TOPIC, echo_payload
from transport_harness import (
    TransportHarness,
    TransportNode,
    build_peer_name,
    derive_public_key,
    derive_seed,
    drain,
)

pytestmark = [pytest.mark.slow_file, pytest.mark.trio]
PATIENCE_S = 30.0
POLL_INTERVAL_S = 0.02
RELAY_PROCESS = """
import hashlib, os, sys, trio
from random import Random
from comity.gossip.libp2p_transport import Libp2pTransport
from comity.gossip.transport import Peer

COALITION = hashlib.sha256(b"coalition").digest()

async def main():
    relay = Libp2pTransport(bytes.fromhex(sys.argv[1]), ["/ip4/127.0.0.1/tcp/0"], None, Random(1), coalition=COALITION)
    relay.set_peers([Peer(name, bytes.fromhex(key)) for name, key in zip(sys.argv[2::2], sys.argv[3::2])])
    async with trio.open_nursery() as nursery:
        await nursery.start(relay.run)
        os.write(1, relay.addresses[0].encode())

trio.run(main)
"""


@pytest.fixture(autouse=True)
def short_dial_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(libp2p_transport, "DIAL_HEAD_START_S", 0.1)
    monkeypatch.setattr(libp2p_transport, "DIRECT_FIRST_S", 0.02)


async def wait_until(condition: Callable[[], object]) -> None:
    with trio.fail_after(PATIENCE_S):
        while not condition():
            with trio.move_on_after(POLL_INTERVAL_S):
                await trio.sleep_forever()


def get_transport(site: TransportNode) -> Libp2pTransport:
    assert isinstance(site.transport, Libp2pTransport)
    return site.transport


def build_peer_without_address(site: TransportNode) -> Peer:
    return Peer(site.name, site.key)


def introduce(ends: list[TransportNode], *relays: TransportNode) -> None:
    """Everybody knows everybody, and the addresses of the relays only."""
    peers = [*(build_peer_without_address(end) for end in ends), *(relay.peer for relay in relays)]
    for site in (*ends, *relays):
        site.transport.set_peers([peer for peer in peers if peer.name != site.name])


async def wait_for_relay(relay: str, *ends: TransportNode) -> None:
    await wait_until(
        lambda: all(a.transport.get_relayed_peers().get(b.name) == relay for a, b in permutations(ends, 2))
    )


async def never_read(_stream: object) -> None:
    await trio.sleep_forever()


async def start_relayed_pair(
    harness: TransportHarness, handler=echo_payload
) -> tuple[TransportNode, TransportNode, TransportNode]:
    north, south, hub = [await harness.start(name, handler) for name in ("north", "south", "hub")]
    introduce([north, south], hub)
    await wait_for_relay(hub.name, north, south)
    return north, south, hub


def tamper_with_relay(monkeypatch: pytest.MonkeyPatch, change: Callable[[bytes], bytes]) -> None:
    """Let the relay `hub` change the bytes that it passes on."""

    async def copy_to(self: Circuit, other: Circuit) -> None:
        is_hub = self._pipe._muxed.conn.secured_conn.get_local_peer() == derive_peer_id(
            derive_public_key("hub")
        )
        await self._pipe.widen_receive_window()
        with suppress(RawConnError):
            while True:
                data = await self.read()
                await other.write(change(data) if is_hub else data)

    monkeypatch.setattr(Circuit, "copy_to", copy_to)


async def request_circuit(
    requester: TransportNode,
    other: TransportNode,
    target: TransportNode,
    *,
    protocol: TProtocol = RELAY_PROTOCOL,
) -> MuxedByteStream | None:
    """Name a peer on a new stream. Returns the stream if a handshake begins on it."""
    swarm = get_transport(requester)._swarm
    other_id = derive_peer_id(other.key)
    conn = get_direct_connection(swarm, other_id) or swarm.get_connections(other_id)[-1]
    with suppress(TransportError):
        pipe = MuxedByteStream(await open_stream(conn, [protocol]))
        await pipe.write(derive_peer_id(target.key).to_bytes())
        if b"/multistream" in await pipe.read():
            return pipe
    return None


async def test_members_connect_through_only_reachable_member(
    noise_harness: TransportHarness, monkeypatch: pytest.MonkeyPatch, *, thorough: bool
) -> None:
    # Circuits have streams of their own, beside these.
    monkeypatch.setattr(libp2p_host, "STREAMS_PER_PEER_MAX", 1)
    hub, *ends = [
        await noise_harness.start(f"member-{number}", echo_payload) for number in range(13 if thorough else 5)
    ]
    introduce(ends, hub)
    await wait_for_relay(hub.name, *ends)
    for end in ends:
        assert (end.transport.get_dialed_peers(), end.transport.get_peer_faults()) == ({hub.name}, {})
        assert await end.request_cosignature(ends[ends.index(end) - 1], b"hello", PATIENCE_S) == b"hello"
    assert (hub.transport.get_relayed_peers(), hub.transport.get_dialed_peers()) == ({}, frozenset())


async def test_relay_sees_no_plaintext_of_requests_or_gossip(
    noise_harness: TransportHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = bytearray()
    tamper_with_relay(monkeypatch, lambda data: seen.extend(data) or data)
    north, south = [await noise_harness.start(name, echo_payload, topic=TOPIC) for name in ("north", "south")]
    # The relay takes no part in gossip, so a notice can only come through the circuit.
    hub = await noise_harness.start("hub", echo_payload)
    introduce([north, south], hub)
    await wait_for_relay(hub.name, north, south)
    largest_payload = (b"a secret" * FRAME_BYTES_MAX)[:FRAME_BYTES_MAX]
    assert await north.request_cosignature(south, largest_payload, PATIENCE_S) == largest_payload
    publisher = get_transport(north).gossip
    subscriber = get_transport(south).gossip
    assert publisher is not None
    assert subscriber is not None
    messages = subscriber.subscribe_to_messages()
    await wait_until(
        lambda: publisher.publish(b"a secret notice") or messages.statistics().current_buffer_used
    )
    assert len(seen) > 2 * FRAME_BYTES_MAX
    assert not any(word in seen for word in (b"a secret", b"/comity/", b"/meshsub"))


async def test_tampered_byte_closes_circuit_without_blaming_peer(
    noise_harness: TransportHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    tamper_with_relay(
        monkeypatch, lambda data: data[:-1] + bytes([data[-1] ^ 1]) if len(data) > 2_000 else data
    )
    # Silence must not be the reason for which the circuit ends.
    monkeypatch.setattr(libp2p_relay, "TICK_S", 2 * PATIENCE_S)
    received: list[bytes] = []

    async def record_request(_peer: str, payload: bytes) -> bytes:
        received.append(payload)
        return payload

    north, south, hub = await start_relayed_pair(noise_harness, record_request)
    for _ in range(TAKEOVERS_MIN + 1):
        await wait_for_relay(hub.name, north, south)
        with pytest.raises(RequestError, match="closed"):
            await north.request_cosignature(south, bytes(3_000), PATIENCE_S)
    await wait_for_relay(hub.name, north, south)
    assert received == []
    for end in (north, south):
        assert (end.transport.get_peer_faults(), end.transport.has_duplicate_key()) == ({}, False)


@pytest.mark.quick
async def test_message_injected_inside_frame_closes_circuit(
    noise_harness: TransportHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """yamux itself would read on, and take the end of the request for a header."""
    write = Circuit.write

    async def with_addition(self: Circuit, data: bytes) -> None:
        """Add a false message behind one of the greatest length, as a relay could. Only ends write those at once."""
        await write(self, data + b"\x00\x20" + bytes(32) if len(data) == 2 + 0xFFFF else data)

    monkeypatch.setattr(Circuit, "write", with_addition)
    monkeypatch.setattr(libp2p_relay, "TICK_S", 2 * PATIENCE_S)
    north, south, _ = await start_relayed_pair(noise_harness)
    circuits = tuple(get_transport(south)._shared.circuits._circuits.values())
    with pytest.raises(RequestError, match="closed"):
        # The last twelve bytes, as many as a header has, travel in a second Noise message.
        await north.request_cosignature(south, bytes(65_508), PATIENCE_S)
    await wait_until(lambda: any(circuit.is_terminated for circuit in circuits))


@pytest.mark.quick
async def test_relay_cannot_impersonate_peer(noise_harness: TransportHarness) -> None:
    north, south, hub = await start_relayed_pair(noise_harness)
    swarm = get_transport(hub)._swarm
    stream = await open_stream(get_direct_connection(swarm, derive_peer_id(north.key)), [RELAYED_PROTOCOL])
    async with Circuit(stream).run_until_terminated() as circuit:
        await circuit.write(derive_peer_id(south.key).to_bytes())
        await circuit.perform_handshake(swarm, derive_peer_id(north.key), initiator=True)
    assert circuit.conn is None
    await wait_for_relay(hub.name, north, south)


async def test_relay_that_drops_traffic_or_stops_is_replaced(
    noise_harness: TransportHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    drop_event = trio.Event()
    tamper_with_relay(monkeypatch, lambda data: b"" if drop_event.is_set() else data)
    monkeypatch.setattr(libp2p_relay, "TICK_S", 0.1)
    # No pause ends by itself, so each change must wake the right task.
    monkeypatch.setattr(libp2p_transport, "PAUSE_S_MIN", 4 * PATIENCE_S)
    monkeypatch.setattr(libp2p_transport, "PAUSE_S_MAX", 4 * PATIENCE_S)
    north, south, hub = await start_relayed_pair(noise_harness)
    respond_second = await noise_harness.start("second", echo_payload)
    introduce([north, south], hub, respond_second)
    await wait_until(lambda: len(respond_second.transport.get_connected_peers()) == 3)
    drop_event.set()
    await wait_for_relay(respond_second.name, north, south)
    await hub.stop()
    await respond_second.stop()
    await wait_until(
        lambda: not north.transport.get_connected_peers() and not south.transport.get_connected_peers()
    )
    late_relay = await noise_harness.start("late", echo_payload)
    introduce([north, south], late_relay)
    await wait_for_relay(late_relay.name, north, south)


async def test_frozen_relay_is_replaced(
    noise_harness: TransportHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(libp2p_relay, "TICK_S", 0.2)
    north, south, respond_second = [
        await noise_harness.start(name, echo_payload) for name in ("north", "south", "second")
    ]
    ends = [word for end in (north, south) for word in (end.name, end.key.hex())]
    command = [sys.executable, "-P", "-c", RELAY_PROCESS, derive_seed("hub").hex(), *ends]
    process = await trio.lowlevel.open_process(command, stdout=subprocess.PIPE)
    try:
        assert process.stdout is not None
        async with process.stdout:
            address = (await process.stdout.receive_some()).decode().strip()
        hub = Peer(build_peer_name("hub"), derive_public_key("hub"), (address,))
        for end, other in permutations((north, south)):
            end.transport.set_peers([build_peer_without_address(other), hub, respond_second.peer])
        await wait_for_relay(hub.name, north, south)
        os.kill(process.pid, signal.SIGSTOP)
        respond_second.transport.set_peers(
            [build_peer_without_address(north), build_peer_without_address(south)]
        )
        await wait_for_relay(respond_second.name, north, south)
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()


async def test_relay_is_used_for_unresponsive_address_until_direct_dial_works(
    noise_harness: TransportHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(libp2p_relay, "LINGER_TICKS", 1_000)
    # Both ends ask for a circuit at once, so the direct connection is their third.
    monkeypatch.setattr(libp2p_transport, "DIAL_HEAD_START_S", 0.0)
    # The dial of the silent address never ends by itself.
    monkeypatch.setattr(libp2p_transport, "DIAL_TIMEOUT_S", 2 * PATIENCE_S)
    release_event = trio.Event()

    async def respond_slowly(_peer: str, payload: bytes) -> bytes:
        await release_event.wait()
        return payload

    north, south, hub = [
        await noise_harness.start(name, respond_slowly) for name in ("north", "south", "hub")
    ]
    with socket.create_server(("127.0.0.1", 0)) as silent_server:
        introduce([north, south], hub)
        silent_peer = Peer(south.name, south.key, (f"/ip4/127.0.0.1/tcp/{silent_server.getsockname()[1]}",))
        north.transport.set_peers([silent_peer, hub.peer])
        await wait_for_relay(hub.name, north, south)
        events = north.transport.subscribe()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(north.request_cosignature, south, b"open during the change", PATIENCE_S)
            south.transport.set_peers([north.peer, hub.peer])
            await wait_until(
                lambda: (
                    not north.transport.get_relayed_peers()
                    and north.name in south.transport.get_dialed_peers()
                )
            )
            release_event.set()
    monkeypatch.setattr(libp2p_relay, "LINGER_TICKS", 1)
    await wait_until(lambda: not get_transport(hub)._shared.circuits._circuits)
    assert all(event.up for event in drain(events))


@pytest.mark.quick
async def test_relay_connects_only_members_of_same_coalition(
    noise_harness: TransportHarness, nursery: trio.Nursery
) -> None:
    north, south, hub = await start_relayed_pair(noise_harness)
    other_node = await noise_harness.start("elsewhere", echo_payload)
    other = get_transport(hub).with_coalition(bytes(32), echo_payload)
    await nursery.start(other.run)
    other.set_peers([build_peer_without_address(other_node)])
    # This node would accept a circuit, so only the relay refuses.
    other_end = get_transport(other_node).with_coalition(bytes(32), echo_payload)
    await nursery.start(other_end.run)
    other_end.set_peers([hub.peer, build_peer_without_address(north)])
    await wait_until(other.get_connected_peers)
    assert await request_circuit(north, hub, other_node) is None
    assert await request_circuit(north, hub, north) is None
    # A stream on a circuit is neither relayed nor taken for a relay's.
    assert await request_circuit(north, south, hub) is None
    assert await request_circuit(north, south, hub, protocol=RELAYED_PROTOCOL) is None
    hub.transport.set_peers(
        [build_peer_without_address(north), replace(build_peer_without_address(south), in_force=False)]
    )
    await wait_until(
        lambda: not north.transport.get_relayed_peers() and not south.transport.get_relayed_peers()
    )
    assert await request_circuit(north, hub, south) is None
    assert await request_circuit(south, hub, north) is None
    assert await south.request_cosignature(hub, b"still a peer") == b"still a peer"


async def test_coalitions_share_a_circuit(noise_harness: TransportHarness, nursery: trio.Nursery) -> None:
    north, south, hub = await start_relayed_pair(noise_harness)

    async def respond_second(_peer: str, _payload: bytes) -> bytes:
        return b"second"

    left, right = (get_transport(end).with_coalition(bytes(32), respond_second) for end in (north, south))
    for transport, other in ((left, south), (right, north)):
        await nursery.start(transport.run)
        transport.set_peers([build_peer_without_address(other)])
    await wait_until(lambda: left.get_relayed_peers() == {south.name: hub.name})
    assert await left.request(south.name, b"", timeout_s=PATIENCE_S) == b"second"
    assert await north.request_cosignature(south, b"first") == b"first"


@pytest.mark.parametrize("bound", ["CIRCUITS_PER_PEER_MAX", "CIRCUITS_MAX"])
async def test_relay_enforces_circuit_limits(
    noise_harness: TransportHarness, monkeypatch: pytest.MonkeyPatch, bound: str
) -> None:
    monkeypatch.setattr(libp2p_relay, bound, 1)
    monkeypatch.setattr(libp2p_transport, "RELAYS_TRIED_MAX", 0)
    north, south, west, hub = [
        await noise_harness.start(name, echo_payload) for name in ("north", "south", "west", "hub")
    ]
    introduce([north, south, west], hub)
    await wait_until(lambda: len(hub.transport.get_connected_peers()) == 3)
    # The newest circuit to a target takes the place of the one before.
    assert await request_circuit(north, hub, south)
    assert await request_circuit(north, hub, south)
    assert await request_circuit(north, hub, west) is None
    assert (await request_circuit(west, hub, south) is None) is (bound == "CIRCUITS_MAX")


async def test_stalled_circuit_does_not_block_other_circuits(
    noise_harness: TransportHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    north, south, west, hub = [
        await noise_harness.start(name, echo_payload) for name in ("north", "south", "west", "hub")
    ]
    introduce([north, south, west], hub)
    await wait_for_relay(hub.name, north, south, west)
    # West accepts circuits, and reads nothing.
    get_transport(west)._host.set_stream_handler(RELAYED_PROTOCOL, never_read)
    monkeypatch.setattr(libp2p_transport, "RELAYS_TRIED_MAX", 0)
    pipe = MuxedByteStream(
        await open_stream(
            get_direct_connection(get_transport(north)._swarm, derive_peer_id(hub.key)), [RELAY_PROTOCOL]
        )
    )
    await pipe.write(derive_peer_id(west.key).to_bytes())
    written = trio.Event()

    async def write() -> None:
        with suppress(TransportError):
            await pipe.write(bytes(FRAME_BYTES_MAX))
            written.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(write)
        await wait_until(lambda: pipe._muxed.send_window == 0)
        for requester, other in ((north, south), (south, west)):
            assert await requester.request_cosignature(other, bytes(500_000), PATIENCE_S) == bytes(500_000)
        assert not written.is_set()
        nursery.cancel_scope.cancel()


async def test_peer_ignoring_flow_control_window_is_disconnected(noise_harness: TransportHarness) -> None:
    north, south = await noise_harness.start_pair(echo_payload, echo_payload)
    get_transport(south)._host.set_stream_handler(RELAY_PROTOCOL, never_read)
    conn = get_direct_connection(get_transport(north)._swarm, derive_peer_id(south.key))
    assert conn is not None
    pipe = MuxedByteStream(await open_stream(conn, [RELAY_PROTOCOL]))
    pipe._muxed.send_window = FRAME_BYTES_MAX
    with suppress(TransportError):
        await pipe.write(bytes(FRAME_BYTES_MAX))
    await wait_until(lambda: conn.is_closed)


@pytest.mark.quick
async def test_canceled_write_is_flushed_with_next_write() -> None:
    with ExitStack() as stack:
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        stream = await trio.open_tcp_stream(*server.getsockname())
        stack.enter_context(stream.socket)
        server_socket = stack.enter_context(server.accept()[0])
        near = BufferedSocket(stream)
        with trio.move_on_after(0):
            await near.write(b"first ")
        await near.write(b"second")
        assert server_socket.recv(100) == b"first second"
