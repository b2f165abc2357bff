"""Tests the file transfer stream: its limits, timeouts, and failures, its effect on votes, and relay consent."""

from __future__ import annotations

import math
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from random import Random

import pytest
import trio

from comity.gossip import libp2p_files, libp2p_transport
from comity.gossip.libp2p_files import FILES_PROTOCOL, WINDOW_BYTES_MIN
from comity.gossip.libp2p_host import CHUNK_BYTES, BoundedYamux, derive_peer_id
from comity.gossip.libp2p_transport import Libp2pTransport
from comity.gossip.transport import (
    FILE_REQUESTS_MAX,
    Peer,
    RequestError,
    RequestFailureReason,
    RequestHandler,
)
from gossip_listeners import echo_payload
from transport_harness import (
    COALITION,
    DEADLINE_S,
    TransportHarness,
    TransportNode,
    build_peer_name,
    derive_seed,
    drain,
)
from waiting import PollTimer

pytestmark = [pytest.mark.slow_file, pytest.mark.trio]
PART = os.urandom(2 * 1_048_576)
PATIENCE_S = 30.0
SHORT_S = 0.7


@pytest.fixture(autouse=True)
def short_dial_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(libp2p_transport, "DIAL_HEAD_START_S", 0.1)
    monkeypatch.setattr(libp2p_transport, "DIRECT_FIRST_S", 0.02)


async def respond_with_part(_peer: str, payload: bytes) -> bytes:
    return payload + PART


async def fetch(
    requester: TransportNode, other: TransportNode, payload: bytes = b"", timeout_s: float = DEADLINE_S
) -> bytes:
    return await requester.transport.request_files(other.name, payload, timeout_s=timeout_s)


async def assert_request_fails(reason: RequestFailureReason, request: Awaitable[bytes]) -> RequestError:
    with pytest.raises(RequestError) as caught:
        await request
    assert caught.value.reason is reason
    return caught.value


async def wait_until(condition: Callable[[], object]) -> None:
    wait = PollTimer(PATIENCE_S)
    while not condition():
        await wait.pause_async()


async def start_node(nursery: trio.Nursery, name: str, coalition: bytes = COALITION, **more) -> TransportNode:
    transport = Libp2pTransport(
        derive_seed(name), ["/ip4/127.0.0.1/tcp/0"], echo_payload, Random(name), coalition=coalition, **more
    )
    transport.set_file_handler(respond_with_part)
    site = TransportNode(name, transport, lambda: transport.addresses)
    await nursery.start(site.run)
    return site


def introduce(ends: list[TransportNode], *relays: TransportNode) -> None:
    peers = [*(Peer(end.name, end.key) for end in ends), *(relay.peer for relay in relays)]
    for site in (*ends, *relays):
        site.transport.set_peers([peer for peer in peers if peer.name != site.name])


async def start_behind_hub(
    nursery: trio.Nursery, *, relays_files: bool
) -> tuple[TransportNode, TransportNode, TransportNode]:
    north = await start_node(nursery, "north")
    south = await start_node(nursery, "south")
    hub = await start_node(nursery, "hub", relays_files=relays_files)
    introduce([north, south], hub)
    await north.wait_for_peer(south)
    await south.wait_for_peer(north)
    return north, south, hub


class BlockingHandler:
    """A handler that answers when it is released."""

    def __init__(self) -> None:
        self.arrived: list[bytes] = []
        self.released = trio.Event()

    async def __call__(self, _peer: str, payload: bytes) -> bytes:
        self.arrived.append(payload)
        await self.released.wait()
        return payload


class ThrottledLink:
    """A link on the loopback that buffers without a limit, and passes `rate` bytes a second in each direction."""

    def __init__(self, rate: float) -> None:
        self.rate = rate
        self.queued = self.most_queued = self.passed = 0

    async def between(
        self, nursery: trio.Nursery, handler: RequestHandler
    ) -> tuple[TransportNode, TransportNode]:
        async def connect(host: str, port: int) -> trio.SocketStream:
            listener = (await trio.open_tcp_listeners(0, host="127.0.0.1"))[0]
            async with listener:
                near = await trio.open_tcp_stream(*listener.socket.getsockname())
                accepted_stream = await listener.accept()
            nursery.start_soon(self._join, accepted_stream, await trio.open_tcp_stream(host, port))
            return near

        north = await start_node(nursery, "north", proxy=connect)
        south = await start_node(nursery, "south")
        south.transport.set_file_handler(handler)
        introduce([north], south)
        await north.wait_for_peer(south)
        return north, south

    async def _join(self, left: trio.SocketStream, right: trio.SocketStream) -> None:
        async with left, right, trio.open_nursery() as nursery:
            for source, sink in ((left, right), (right, left)):
                send_channel, receive_channel = trio.open_memory_channel[bytes](math.inf)
                nursery.start_soon(self._read_into_buffer, source, send_channel)
                nursery.start_soon(self._write_throttled, receive_channel, sink)

    async def _read_into_buffer(
        self, source: trio.SocketStream, send_channel: trio.MemorySendChannel[bytes]
    ) -> None:
        with suppress(trio.BrokenResourceError):
            async for data in source:
                self.queued += len(data)
                self.most_queued = max(self.most_queued, self.queued)
                await send_channel.send(data)

    async def _write_throttled(
        self, receive_channel: trio.MemoryReceiveChannel[bytes], sink: trio.SocketStream
    ) -> None:
        with suppress(trio.BrokenResourceError):
            async for data in receive_channel:
                with trio.move_on_after(len(data) / self.rate):
                    await trio.sleep_forever()
                self.queued, self.passed = self.queued - len(data), self.passed + len(data)
                await sink.send_all(data)


@pytest.mark.quick
async def test_file_requests_use_separate_handler(transport_harness: TransportHarness) -> None:
    north, south = await transport_harness.start_pair(echo_payload, echo_payload)
    await assert_request_fails(RequestFailureReason.FAILED, fetch(north, south))
    south.transport.set_file_handler(respond_with_part)
    assert await fetch(north, south, b"first") == b"first" + PART
    assert await north.request_cosignature(south, b"vote") == b"vote"
    await assert_request_fails(
        RequestFailureReason.NOT_A_MEMBER,
        north.transport.request_files(build_peer_name("other"), b"", timeout_s=1),
    )


async def test_excess_file_requests_queue_without_delaying_votes(transport_harness: TransportHarness) -> None:
    north, south = await transport_harness.start_pair(echo_payload, echo_payload)
    south.transport.set_file_handler(handler := BlockingHandler())
    async with trio.open_nursery() as nursery:
        for _ in range(40):
            nursery.start_soon(fetch, north, south)
        await wait_until(lambda: len(handler.arrived) >= FILE_REQUESTS_MAX)
        assert await north.request_cosignature(south, b"vote") == b"vote"
        assert len(handler.arrived) == FILE_REQUESTS_MAX
        handler.released.set()
    assert len(handler.arrived) == 40


async def test_canceled_requests_keep_their_slots_so_later_request_waits(
    noise_harness: TransportHarness,
) -> None:
    north, south = await noise_harness.start_pair(echo_payload, echo_payload)
    south.transport.set_file_handler(handler := BlockingHandler())
    async with trio.open_nursery() as nursery:
        for _ in range(FILE_REQUESTS_MAX):
            nursery.start_soon(fetch, north, south)
        await wait_until(lambda: len(handler.arrived) == FILE_REQUESTS_MAX)
        nursery.cancel_scope.cancel()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(fetch, north, south, b"later")
        for _ in range(5):
            await north.request_cosignature(south, b"vote")
        assert b"later" not in handler.arrived
        handler.released.set()


async def test_timeouts_close_stream_but_keep_connection(noise_harness: TransportHarness) -> None:
    north, south = await noise_harness.start_pair(echo_payload, echo_payload)
    south.transport.set_file_handler(BlockingHandler())
    events = north.transport.subscribe()
    for _ in range(FILE_REQUESTS_MAX):
        await assert_request_fails(RequestFailureReason.TIMEOUT, fetch(north, south, timeout_s=SHORT_S))
    south.transport.set_file_handler(respond_with_part)
    assert await fetch(north, south) == PART
    assert [event.up for event in drain(events)] == [True]


async def test_slow_link_transfers_both_ways_and_stalled_link_times_out(nursery: trio.Nursery) -> None:
    link = ThrottledLink(rate=len(PART) / (2 * SHORT_S))
    north, south = await link.between(nursery, echo_payload)
    # The last window of a long request travels without a sign of progress.
    assert await fetch(north, south, PART, 1.5 * SHORT_S) == PART
    link.rate = 1e-3
    with trio.fail_after(DEADLINE_S):
        await assert_request_fails(RequestFailureReason.TIMEOUT, fetch(north, south, timeout_s=SHORT_S))


async def test_file_transfer_queues_little_data_ahead_of_votes_on_slow_link(nursery: trio.Nursery) -> None:
    link = ThrottledLink(rate=1.5 * WINDOW_BYTES_MIN)
    north, south = await link.between(nursery, respond_with_part)
    async with trio.open_nursery() as transfer_nursery:
        transfer_nursery.start_soon(fetch, north, south)
        await wait_until(lambda: link.passed > 4 * WINDOW_BYTES_MIN)
        assert link.most_queued < 2.5 * WINDOW_BYTES_MIN
        assert await north.request_cosignature(south, b"vote") == b"vote"
        transfer_nursery.cancel_scope.cancel()


@pytest.mark.parametrize("is_relayed", [False, True])
async def test_only_direct_connections_use_long_frames(
    noise_harness: TransportHarness,
    nursery: trio.Nursery,
    monkeypatch: pytest.MonkeyPatch,
    *,
    is_relayed: bool,
) -> None:
    sites = await (
        start_behind_hub(nursery, relays_files=True)
        if is_relayed
        else noise_harness.start_pair(echo_payload, echo_payload)
    )
    north, south = sites[:2]
    south.transport.set_file_handler(respond_with_part)
    lengths: list[int] = []
    read_body = BoundedYamux._read_data_body

    async def record_length(conn: BoundedYamux, length: int) -> bytes:
        lengths.append(length)
        return await read_body(conn, length)

    monkeypatch.setattr(BoundedYamux, "_read_data_body", record_length)
    assert await fetch(north, south) == PART
    assert (max(lengths) > 2 * CHUNK_BYTES) is not is_relayed


@pytest.mark.parametrize("is_relayed", [False, True])
async def test_connection_survives_stream_closed_mid_response(
    noise_harness: TransportHarness, nursery: trio.Nursery, *, is_relayed: bool
) -> None:
    sites = await (
        start_behind_hub(nursery, relays_files=True)
        if is_relayed
        else noise_harness.start_pair(echo_payload, echo_payload)
    )
    north, south = sites[:2]
    south.transport.set_file_handler(respond_with_part)
    events = north.transport.subscribe()
    rng = Random(1)
    for _ in range(25):
        async with trio.open_nursery() as transfer_nursery:
            await fetch(north, south)
            transfer_nursery.start_soon(
                assert_request_fails, RequestFailureReason.CLOSED, _fetch_for_ever(north, south)
            )
            for _ in range(rng.randrange(200)):
                await trio.lowlevel.checkpoint()
            south.transport._peer_states[north.name].file_server_scopes[is_relayed].cancel()
        assert await north.request_cosignature(south, b"vote") == b"vote"
    assert all(event.up for event in drain(events))


async def _fetch_for_ever(requester: TransportNode, other: TransportNode) -> bytes:
    while True:
        await fetch(requester, other)


async def test_peer_restart_fails_pending_request_and_next_request_succeeds(
    noise_harness: TransportHarness,
) -> None:
    north, south = await noise_harness.start_pair(echo_payload, echo_payload)
    south.transport.set_file_handler(handler := BlockingHandler())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(assert_request_fails, RequestFailureReason.CLOSED, fetch(north, south))
        await wait_until(lambda: handler.arrived)
        await south.stop()
    await north.wait_for_peer(south, up=False)
    await assert_request_fails(RequestFailureReason.UNREACHABLE, fetch(north, south))
    south = await noise_harness.start("south", echo_payload, previous=south)
    south.transport.set_file_handler(respond_with_part)
    south.transport.set_peers([north.peer])
    await north.wait_for_peer(south)
    assert await fetch(north, south) == PART
    await north.stop()
    await assert_request_fails(RequestFailureReason.CLOSED, fetch(north, south))


async def test_file_request_to_older_release_fails_as_unsupported(noise_harness: TransportHarness) -> None:
    north, south = await noise_harness.start_pair(echo_payload, echo_payload)
    south.transport._host.remove_stream_handler(FILES_PROTOCOL)
    await assert_request_fails(RequestFailureReason.UNSUPPORTED, fetch(north, south))
    assert await north.request_cosignature(south, b"vote") == b"vote"


async def test_each_coalition_serves_its_own_files_to_its_own_peers(nursery: trio.Nursery) -> None:
    first = bytes([1]) * 32
    second = bytes([2]) * 32
    north, south = [await start_node(nursery, name, coalition=first) for name in ("north", "south")]
    introduce([north], south)
    requester, server = (site.transport.with_coalition(second, echo_payload) for site in (north, south))
    server.set_file_handler(handler := BlockingHandler())
    handler.released.set()
    requester.set_peers([south.peer])
    server.set_peers([north.peer])
    for transport in (requester, server):
        await nursery.start(transport.run)
    await wait_until(lambda: requester.get_connected_peers() and north.transport.get_connected_peers())
    assert await requester.request_files(south.name, b"second", timeout_s=DEADLINE_S) == b"second"
    assert await fetch(north, south) == PART
    server.set_peers([])
    for _ in range(2):
        with pytest.raises(RequestError, match=r"closed|unreachable"):
            await requester.request_files(south.name, b"dismissed", timeout_s=DEADLINE_S)
    assert handler.arrived == [b"second"]


async def test_requester_sends_no_file_request_through_non_consenting_relay(
    nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    north, south, hub = await start_behind_hub(nursery, relays_files=False)
    monkeypatch.setattr(libp2p_files, "open_stream", None)
    assert (
        await assert_request_fails(RequestFailureReason.RELAY_UNWILLING, fetch(north, south))
    ).relay == hub.name
    assert north.transport.get_peers_without_file_relay() == {south.name: hub.name}
    assert await north.request_cosignature(south, b"vote") == b"vote"


async def test_server_rejects_file_request_through_non_consenting_relay(nursery: trio.Nursery) -> None:
    north, south, hub = await start_behind_hub(nursery, relays_files=False)
    south.transport.set_file_handler(handler := BlockingHandler())
    consents = north.transport._shared.consents
    await consents.query_consent(derive_peer_id(hub.key))
    consents._consent_by_connection.update(dict.fromkeys(consents._consent_by_connection, True))
    assert (
        await assert_request_fails(RequestFailureReason.RELAY_UNWILLING, fetch(north, south))
    ).relay == hub.name
    assert handler.arrived == []


async def test_files_use_consenting_relay_while_votes_use_another(nursery: trio.Nursery) -> None:
    north, south, hub = await start_behind_hub(nursery, relays_files=False)
    await wait_until(north.transport.get_peers_without_file_relay)
    file_relay = await start_node(nursery, "willing", relays_files=True)
    introduce([north, south], hub, file_relay)
    for end in (north, south):
        await file_relay.wait_for_peer(end)
        await end.wait_for_peer(file_relay)
    assert north.transport.get_peers_without_file_relay() == {}
    assert await fetch(north, south) == PART
    assert await fetch(south, north) == PART
    assert north.transport.get_relayed_peers() == {south.name: hub.name}
    await file_relay.stop()
    await wait_until(north.transport.get_peers_without_file_relay)
    assert (
        await assert_request_fails(RequestFailureReason.RELAY_UNWILLING, fetch(north, south))
    ).relay == hub.name
