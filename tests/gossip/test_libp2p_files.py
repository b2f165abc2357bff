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
from comity.gossip.libp2p_host import derive_peer_id
from comity.gossip.libp2p_transport import Libp2pTransport
from comity.gossip.transport import (
    FILE_REQUESTS_MAX,
    Peer,
    RequestError,
    RequestFailureReason,
    RequestHandler,
)
from gossip_listeners import echo_payload
from transport_harness import DEADLINE_S, TransportHarness, TransportNode, build_peer_name, derive_seed, drain
from waiting import PollTimer

pytestmark = [pytest.mark.slow_file, pytest.mark.trio]
PART = os.urandom(2 * 1_048_576)
PATIENCE_S = 30.0
SHORT_S = 0.7


@pytest.fixture(autouse=True)
def short_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(libp2p_transport, "DIAL_HEAD_START_S", 0.1)
    monkeypatch.setattr(libp2p_transport, "DIRECT_FIRST_S", 0.02)


async def part(_peer: str, payload: bytes) -> bytes:
    return payload + PART


async def fetch(
    asker: TransportNode, other: TransportNode, payload: bytes = b"", timeout_s: float = DEADLINE_S
) -> bytes:
    return await asker.transport.request_files(other.name, payload, timeout_s=timeout_s)


async def fails(reason: RequestFailureReason, request: Awaitable[bytes]) -> RequestError:
    with pytest.raises(RequestError) as caught:
        await request
    assert caught.value.reason is reason
    return caught.value


async def until(condition: Callable[[], object]) -> None:
    wait = PollTimer(PATIENCE_S)
    while not condition():
        await wait.pause_async()


async def started(nursery: trio.Nursery, name: str, **more) -> TransportNode:
    transport = Libp2pTransport(
        derive_seed(name), ["/ip4/127.0.0.1/tcp/0"], echo_payload, Random(name), **more
    )
    transport.set_file_handler(part)
    site = TransportNode(name, transport, lambda: transport.addresses)
    await nursery.start(site.run)
    return site


def introduce(ends: list[TransportNode], *relays: TransportNode) -> None:
    peers = [*(Peer(end.name, end.key) for end in ends), *(relay.peer for relay in relays)]
    for site in (*ends, *relays):
        site.transport.set_peers([peer for peer in peers if peer.name != site.name])


async def behind_hub(
    nursery: trio.Nursery, *, agrees: bool
) -> tuple[TransportNode, TransportNode, TransportNode]:
    north = await started(nursery, "north")
    south = await started(nursery, "south")
    hub = await started(nursery, "hub", relays_files=agrees)
    introduce([north, south], hub)
    await north.wait_for_peer(south)
    await south.wait_for_peer(north)
    return north, south, hub


class Held:
    """A handler that answers when it is released."""

    def __init__(self) -> None:
        self.arrived: list[bytes] = []
        self.released = trio.Event()

    async def __call__(self, _peer: str, payload: bytes) -> bytes:
        self.arrived.append(payload)
        await self.released.wait()
        return payload


class Link:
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
                middle = await listener.accept()
            nursery.start_soon(self._join, middle, await trio.open_tcp_stream(host, port))
            return near

        north = await started(nursery, "north", proxy=connect)
        south = await started(nursery, "south")
        south.transport.set_file_handler(handler)
        introduce([north], south)
        await north.wait_for_peer(south)
        return north, south

    async def _join(self, left: trio.SocketStream, right: trio.SocketStream) -> None:
        async with left, right, trio.open_nursery() as nursery:
            for source, sink in ((left, right), (right, left)):
                sending, receiving = trio.open_memory_channel[bytes](math.inf)
                nursery.start_soon(self._take, source, sending)
                nursery.start_soon(self._give, receiving, sink)

    async def _take(self, source: trio.SocketStream, sending: trio.MemorySendChannel[bytes]) -> None:
        with suppress(trio.BrokenResourceError):
            async for data in source:
                self.queued += len(data)
                self.most_queued = max(self.most_queued, self.queued)
                await sending.send(data)

    async def _give(self, receiving: trio.MemoryReceiveChannel[bytes], sink: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            async for data in receiving:
                with trio.move_on_after(len(data) / self.rate):
                    await trio.sleep_forever()
                self.queued, self.passed = self.queued - len(data), self.passed + len(data)
                await sink.send_all(data)


@pytest.mark.quick
async def test_file_requests_use_separate_handler(road: TransportHarness) -> None:
    north, south = await road.start_pair(echo_payload, echo_payload)
    await fails(RequestFailureReason.FAILED, fetch(north, south))
    south.transport.set_file_handler(part)
    assert await fetch(north, south, b"first") == b"first" + PART
    assert await north.request_cosignature(south, b"vote") == b"vote"
    await fails(
        RequestFailureReason.NOT_A_MEMBER,
        north.transport.request_files(build_peer_name("other"), b"", timeout_s=1),
    )


async def test_excess_file_requests_queue_without_delaying_votes(road: TransportHarness) -> None:
    north, south = await road.start_pair(echo_payload, echo_payload)
    south.transport.set_file_handler(held := Held())
    async with trio.open_nursery() as nursery:
        for _ in range(40):
            nursery.start_soon(fetch, north, south)
        await until(lambda: len(held.arrived) >= FILE_REQUESTS_MAX)
        assert await north.request_cosignature(south, b"vote") == b"vote"
        assert len(held.arrived) == FILE_REQUESTS_MAX
        held.released.set()
    assert len(held.arrived) == 40


async def test_canceled_requests_keep_their_slots_so_later_request_waits(noise: TransportHarness) -> None:
    north, south = await noise.start_pair(echo_payload, echo_payload)
    south.transport.set_file_handler(held := Held())
    async with trio.open_nursery() as nursery:
        for _ in range(FILE_REQUESTS_MAX):
            nursery.start_soon(fetch, north, south)
        await until(lambda: len(held.arrived) == FILE_REQUESTS_MAX)
        nursery.cancel_scope.cancel()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(fetch, north, south, b"later")
        for _ in range(5):
            await north.request_cosignature(south, b"vote")
        assert b"later" not in held.arrived
        held.released.set()


async def test_timeouts_close_stream_but_keep_connection(noise: TransportHarness) -> None:
    north, south = await noise.start_pair(echo_payload, echo_payload)
    south.transport.set_file_handler(Held())
    events = north.transport.subscribe()
    for _ in range(FILE_REQUESTS_MAX):
        await fails(RequestFailureReason.TIMEOUT, fetch(north, south, timeout_s=SHORT_S))
    south.transport.set_file_handler(part)
    assert await fetch(north, south) == PART
    assert [event.up for event in drain(events)] == [True]


async def test_slow_link_transfers_both_ways_and_stalled_link_times_out(nursery: trio.Nursery) -> None:
    link = Link(rate=len(PART) / (2 * SHORT_S))
    north, south = await link.between(nursery, echo_payload)
    # The last window of a long request travels without a sign of progress.
    assert await fetch(north, south, PART, 1.5 * SHORT_S) == PART
    link.rate = 1e-3
    with trio.fail_after(DEADLINE_S):
        await fails(RequestFailureReason.TIMEOUT, fetch(north, south, timeout_s=SHORT_S))


async def test_file_transfer_queues_little_data_ahead_of_votes_on_slow_link(nursery: trio.Nursery) -> None:
    link = Link(rate=1.5 * WINDOW_BYTES_MIN)
    north, south = await link.between(nursery, part)
    async with trio.open_nursery() as transfer:
        transfer.start_soon(fetch, north, south)
        await until(lambda: link.passed > 4 * WINDOW_BYTES_MIN)
        assert link.most_queued < 2.5 * WINDOW_BYTES_MIN
        assert await north.request_cosignature(south, b"vote") == b"vote"
        transfer.cancel_scope.cancel()


@pytest.mark.parametrize("is_relayed", [False, True])
async def test_connection_survives_stream_closed_mid_response(
    noise: TransportHarness, nursery: trio.Nursery, *, is_relayed: bool
) -> None:
    sites = await (
        behind_hub(nursery, agrees=True) if is_relayed else noise.start_pair(echo_payload, echo_payload)
    )
    north, south = sites[:2]
    south.transport.set_file_handler(part)
    events = north.transport.subscribe()
    rng = Random(1)
    for _ in range(25):
        async with trio.open_nursery() as transfer:
            await fetch(north, south)
            transfer.start_soon(fails, RequestFailureReason.CLOSED, _fetch_for_ever(north, south))
            for _ in range(rng.randrange(200)):
                await trio.lowlevel.checkpoint()
            south.transport._peer_states[north.name].file_server_scopes[is_relayed].cancel()
        assert await north.request_cosignature(south, b"vote") == b"vote"
    assert all(event.up for event in drain(events))


async def _fetch_for_ever(asker: TransportNode, other: TransportNode) -> bytes:
    while True:
        await fetch(asker, other)


async def test_peer_restart_fails_pending_request_and_next_request_succeeds(noise: TransportHarness) -> None:
    north, south = await noise.start_pair(echo_payload, echo_payload)
    south.transport.set_file_handler(held := Held())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(fails, RequestFailureReason.CLOSED, fetch(north, south))
        await until(lambda: held.arrived)
        await south.stop()
    await north.wait_for_peer(south, up=False)
    await fails(RequestFailureReason.UNREACHABLE, fetch(north, south))
    south = await noise.start("south", echo_payload, again=south)
    south.transport.set_file_handler(part)
    south.transport.set_peers([north.peer])
    await north.wait_for_peer(south)
    assert await fetch(north, south) == PART
    await north.stop()
    await fails(RequestFailureReason.CLOSED, fetch(north, south))


async def test_file_request_to_older_release_fails_as_unsupported(noise: TransportHarness) -> None:
    north, south = await noise.start_pair(echo_payload, echo_payload)
    south.transport._host.remove_stream_handler(FILES_PROTOCOL)
    await fails(RequestFailureReason.UNSUPPORTED, fetch(north, south))
    assert await north.request_cosignature(south, b"vote") == b"vote"


async def test_each_coalition_serves_its_own_files_to_its_own_peers(nursery: trio.Nursery) -> None:
    first = bytes([1]) * 32
    second = bytes([2]) * 32
    north, south = [await started(nursery, name, coalition=first) for name in ("north", "south")]
    introduce([north], south)
    asker, server = (site.transport.with_coalition(second, echo_payload) for site in (north, south))
    server.set_file_handler(held := Held())
    held.released.set()
    asker.set_peers([south.peer])
    server.set_peers([north.peer])
    for transport in (asker, server):
        await nursery.start(transport.run)
    await until(lambda: asker.get_connected_peers() and north.transport.get_connected_peers())
    assert await asker.request_files(south.name, b"second", timeout_s=DEADLINE_S) == b"second"
    assert await fetch(north, south) == PART
    server.set_peers([])
    for _ in range(2):
        with pytest.raises(RequestError, match=r"closed|unreachable"):
            await asker.request_files(south.name, b"dismissed", timeout_s=DEADLINE_S)
    assert held.arrived == [b"second"]


async def test_requester_sends_no_file_request_through_non_consenting_relay(
    nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    north, south, hub = await behind_hub(nursery, agrees=False)
    monkeypatch.setattr(libp2p_files, "open_stream", None)
    assert (await fails(RequestFailureReason.RELAY_UNWILLING, fetch(north, south))).relay == hub.name
    assert north.transport.get_peers_without_file_relay() == {south.name: hub.name}
    assert await north.request_cosignature(south, b"vote") == b"vote"


async def test_server_rejects_file_request_through_non_consenting_relay(nursery: trio.Nursery) -> None:
    north, south, hub = await behind_hub(nursery, agrees=False)
    south.transport.set_file_handler(held := Held())
    consents = north.transport._shared.consents
    await consents.query_consent(derive_peer_id(hub.key))
    consents._consent_by_connection.update(dict.fromkeys(consents._consent_by_connection, True))
    assert (await fails(RequestFailureReason.RELAY_UNWILLING, fetch(north, south))).relay == hub.name
    assert held.arrived == []


async def test_files_use_consenting_relay_while_votes_use_another(nursery: trio.Nursery) -> None:
    north, south, hub = await behind_hub(nursery, agrees=False)
    await until(north.transport.get_peers_without_file_relay)
    willing = await started(nursery, "willing", relays_files=True)
    introduce([north, south], hub, willing)
    for end in (north, south):
        await willing.wait_for_peer(end)
        await end.wait_for_peer(willing)
    assert north.transport.get_peers_without_file_relay() == {}
    assert await fetch(north, south) == PART
    assert await fetch(south, north) == PART
    assert north.transport.get_relayed_peers() == {south.name: hub.name}
    await willing.stop()
    await until(north.transport.get_peers_without_file_relay)
    assert (await fails(RequestFailureReason.RELAY_UNWILLING, fetch(north, south))).relay == hub.name
