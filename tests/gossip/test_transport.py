"""Tests the contract of the transport interface against every transport implementation."""

from __future__ import annotations

import logging
import os
from collections.abc import Awaitable
from random import Random

import pytest
import trio

from comity.gossip.transport import ConnectionLimits, Peer, PeerEvent, RequestError, RequestFailureReason
from comity.protocol.errors import ConfigError
from gossip_listeners import echo_payload
from transport_harness import (
    DEADLINE_S,
    TransportHarness,
    build_peer_name,
    derive_public_key,
    drain,
    sort_by_public_key,
)

pytestmark = [pytest.mark.slow_file, pytest.mark.trio]


class BlockingHandler:
    """A handler that holds every request until it is opened."""

    def __init__(self) -> None:
        self.seen: list[tuple[str, bytes]] = []
        self._arrived = trio.Event()
        self._open = trio.Event()

    async def __call__(self, peer: str, payload: bytes) -> bytes:
        self.seen.append((peer, payload))
        self._arrived.set()
        await self._open.wait()
        return payload

    def open(self) -> None:
        self._open.set()

    async def holds(self, count: int) -> None:
        with trio.fail_after(DEADLINE_S):
            while len(self.seen) < count:
                self._arrived = trio.Event()
                await self._arrived.wait()


async def assert_request_fails(reason: RequestFailureReason, request: Awaitable[bytes]) -> None:
    with pytest.raises(RequestError) as caught:
        await request
    assert caught.value.reason is reason


async def test_request_gets_response_and_handler_receives_sender_name(
    transport_harness: TransportHarness,
) -> None:
    async def greet(peer: str, payload: bytes) -> bytes:
        return b"%s from %s" % (payload, peer.encode())

    north, south = await transport_harness.start_pair(greet, greet)
    assert await north.request_cosignature(south, b"hello") == b"hello from " + north.name.encode()
    assert await south.request_cosignature(north, b"") == b" from " + south.name.encode()


async def test_one_mebibyte_payload_round_trips(transport_harness: TransportHarness) -> None:
    north, south = await transport_harness.start_pair(echo_payload, echo_payload)
    payload = os.urandom(1 << 20)
    assert await north.request_cosignature(south, payload) == payload


async def test_concurrent_requests_get_matching_responses(transport_harness: TransportHarness) -> None:
    """Large and small, answered in another order than asked, in both directions."""
    gates: dict[bytes, trio.Event] = {bytes([n]): trio.Event() for n in range(24)}
    waiting = 0
    all_arrived = trio.Event()

    async def respond_out_of_order(_peer: str, payload: bytes) -> bytes:
        nonlocal waiting
        waiting += 1
        if waiting == 2 * len(gates):
            all_arrived.set()
        await gates[payload[:1]].wait()
        return payload[::-1]

    north, south = await transport_harness.start_pair(respond_out_of_order, respond_out_of_order)
    rng = Random(3)
    responses: dict[tuple[str, bytes], bytes] = {}

    async def send_request(sender_name: str, payload: bytes) -> None:
        requester, responder = (north, south) if sender_name == "north" else (south, north)
        responses[sender_name, payload] = await requester.request_cosignature(responder, payload)

    payloads = [bytes([n]) + rng.randbytes(rng.choice((0, 10, 90_000))) for n in range(24)]
    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as request_nursery:
            for payload in payloads:
                request_nursery.start_soon(send_request, "north", payload)
                request_nursery.start_soon(send_request, "south", payload)
            await all_arrived.wait()
            for gate in rng.sample(list(gates.values()), len(gates)):
                gate.set()
                await trio.lowlevel.checkpoint()
    assert len(responses) == 48
    assert all(response == payload[::-1] for (_, payload), response in responses.items())


async def test_late_response_after_timeout_is_not_delivered_to_next_request(
    transport_harness: TransportHarness,
) -> None:
    gate = BlockingHandler()
    north, south = await transport_harness.start_pair(echo_payload, gate)
    with pytest.raises(RequestError) as caught:
        await north.request_cosignature(south, b"slow", timeout_s=0.05)
    assert (caught.value.reason, caught.value.peer) == (RequestFailureReason.TIMEOUT, south.name)
    gate.open()
    assert await north.request_cosignature(south, b"next") == b"next"
    assert gate.seen == [(north.name, b"slow"), (north.name, b"next")]


@pytest.mark.quick
async def test_request_to_unknown_peer_fails_as_not_a_member(transport_harness: TransportHarness) -> None:
    north, south = await transport_harness.start_pair(echo_payload, echo_payload)
    await assert_request_fails(
        RequestFailureReason.NOT_A_MEMBER,
        north.transport.request(build_peer_name("nobody"), b"", timeout_s=1),
    )
    assert await north.request_cosignature(south, b"still") == b"still"


@pytest.mark.quick
async def test_request_to_stopped_peer_fails_immediately_as_unreachable(
    transport_harness: TransportHarness,
) -> None:
    north = await transport_harness.start("north", echo_payload)
    south = await transport_harness.start("south", echo_payload)
    peer = south.peer
    await south.stop()
    north.transport.set_peers([peer])
    await assert_request_fails(
        RequestFailureReason.UNREACHABLE, north.request_cosignature(south, b"", timeout_s=60)
    )
    assert north.transport.get_connected_peers() == frozenset()


@pytest.mark.quick
@pytest.mark.mostly_slow(3)
async def test_rejects_connection_from_unlisted_peer(transport_harness: TransportHarness) -> None:
    """The stranger dials first, and the others have long met when it is looked at again."""
    stranger_name, north_name, south_name = sort_by_public_key("north", "south", "stranger")
    gate = BlockingHandler()
    north = await transport_harness.start(north_name, gate)
    south = await transport_harness.start(south_name, echo_payload)
    stranger = await transport_harness.start(stranger_name, echo_payload)
    stranger.transport.set_peers([north.peer])
    north.transport.set_peers([south.peer])
    south.transport.set_peers([north.peer])
    await south.wait_for_peer(north)
    await assert_request_fails(
        RequestFailureReason.UNREACHABLE, stranger.request_cosignature(north, b"let me in")
    )
    assert stranger.transport.get_connected_peers() == frozenset()
    assert gate.seen == []
    # It was refused for who it is: named by north, it is let in.
    north.transport.set_peers([south.peer, stranger.peer])
    await stranger.wait_for_peer(north)
    gate.open()
    assert await stranger.request_cosignature(north, b"again") == b"again"


async def test_reconnects_after_peer_restarts(transport_harness: TransportHarness) -> None:
    north, south = await transport_harness.start_pair(echo_payload, echo_payload)
    events = north.transport.subscribe()
    assert list(drain(events)) == [PeerEvent(south.name, up=True)]
    await south.stop()
    await north.wait_for_peer(south, up=False)
    await assert_request_fails(RequestFailureReason.UNREACHABLE, north.request_cosignature(south, b""))
    restarted_south = await transport_harness.start("south", echo_payload, previous=south)
    restarted_south.transport.set_peers([north.peer])
    await north.wait_for_peer(restarted_south)
    await restarted_south.wait_for_peer(north)
    assert await north.request_cosignature(restarted_south, b"welcome") == b"welcome"
    assert await restarted_south.request_cosignature(north, b"thanks") == b"thanks"
    assert list(drain(events)) == [PeerEvent(south.name, up=False), PeerEvent(south.name, up=True)]


@pytest.mark.quick
@pytest.mark.mostly_slow(3)
async def test_removing_peer_disconnects_it_and_fails_pending_requests(
    transport_harness: TransportHarness,
) -> None:
    gate = BlockingHandler()
    north, south = await transport_harness.start_pair(echo_payload, gate)
    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as request_nursery:
            request_nursery.start_soon(
                assert_request_fails, RequestFailureReason.CLOSED, north.request_cosignature(south, b"held")
            )
            await gate.holds(1)
            north.transport.set_peers([])
            assert north.transport.get_connected_peers() == frozenset()

    await south.wait_for_peer(north, up=False)
    await assert_request_fails(RequestFailureReason.NOT_A_MEMBER, north.request_cosignature(south, b""))
    north.transport.set_peers([south.peer])
    await north.wait_for_peer(south)
    await south.wait_for_peer(north)
    gate.open()
    assert await north.request_cosignature(south, b"again") == b"again"


async def test_pending_requests_fail_when_peer_stops(transport_harness: TransportHarness) -> None:
    gate = BlockingHandler()
    north, south = await transport_harness.start_pair(echo_payload, gate)
    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as request_nursery:
            request_nursery.start_soon(
                assert_request_fails, RequestFailureReason.CLOSED, north.request_cosignature(south, b"held")
            )
            await gate.holds(1)
            await south.stop()


async def test_requests_over_peer_in_flight_limit_fail_as_busy(transport_harness: TransportHarness) -> None:
    gate = BlockingHandler()
    north, south = await transport_harness.start_pair(
        echo_payload, gate, bounds=(ConnectionLimits(in_flight=5), ConnectionLimits(in_flight=2))
    )
    reasons: list[RequestFailureReason] = []
    responses: list[bytes] = []

    async def send_request(payload: bytes) -> None:
        try:
            responses.append(await north.request_cosignature(south, payload))
        except RequestError as exc:
            reasons.append(exc.reason)
            if len(reasons) == 3:
                gate.open()

    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as request_nursery:
            for number in range(5):
                request_nursery.start_soon(send_request, bytes([number]))
    assert reasons == [RequestFailureReason.BUSY] * 3
    assert len(responses) == len(gate.seen) == 2
    assert await north.request_cosignature(south, b"later") == b"later"


async def test_requests_over_local_in_flight_limit_are_queued(transport_harness: TransportHarness) -> None:
    gate = BlockingHandler()
    north, south = await transport_harness.start_pair(
        echo_payload, gate, bounds=(ConnectionLimits(in_flight=2), ConnectionLimits())
    )
    responses: list[bytes] = []

    async def send_request(payload: bytes) -> None:
        responses.append(await north.request_cosignature(south, payload))

    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as request_nursery:
            for number in range(5):
                request_nursery.start_soon(send_request, bytes([number]))
            await gate.holds(2)
            await assert_request_fails(
                RequestFailureReason.TIMEOUT, north.request_cosignature(south, b"no place", timeout_s=0.05)
            )
            assert len(gate.seen) == 2
            gate.open()
    assert sorted(responses) == [bytes([number]) for number in range(5)]
    assert (north.name, b"no place") not in gate.seen


@pytest.mark.quick
async def test_rejects_request_or_response_larger_than_frame(
    transport_harness: TransportHarness, caplog: pytest.LogCaptureFixture
) -> None:
    async def respond_tenfold(_peer: str, payload: bytes) -> bytes:
        return payload * 10

    small_limits = ConnectionLimits(frame_bytes=1_000)
    north, south = await transport_harness.start_pair(
        echo_payload, respond_tenfold, bounds=(small_limits, small_limits)
    )
    assert await north.request_cosignature(south, bytes(100)) == bytes(1_000)
    for size in (101, 1_001):
        await assert_request_fails(
            RequestFailureReason.TOO_LARGE, north.request_cosignature(south, bytes(size))
        )
    assert await north.request_cosignature(south, b"1") == b"1" * 10


async def test_handler_exception_fails_only_that_request(
    transport_harness: TransportHarness, caplog: pytest.LogCaptureFixture
) -> None:
    async def respond_selectively(_peer: str, payload: bytes) -> bytes:
        if payload == b"bad":
            raise ValueError("secret detail")
        return payload

    north, south = await transport_harness.start_pair(echo_payload, respond_selectively)
    with caplog.at_level(logging.CRITICAL), pytest.raises(RequestError) as caught:
        await north.request_cosignature(south, b"bad")
    assert caught.value.reason is RequestFailureReason.FAILED
    assert "secret" not in str(caught.value)
    assert await north.request_cosignature(south, b"good") == b"good"


async def test_stopped_transport_reports_peers_as_unreachable(transport_harness: TransportHarness) -> None:
    north, south = await transport_harness.start_pair(echo_payload, echo_payload)
    await north.stop()
    assert north.transport.get_connected_peers() == frozenset()
    await assert_request_fails(RequestFailureReason.UNREACHABLE, north.request_cosignature(south, b""))


@pytest.mark.quick
async def test_set_peers_rejects_duplicate_identities_and_keeps_existing_peers(
    transport_harness: TransportHarness,
) -> None:
    north, south = await transport_harness.start_pair(echo_payload, echo_payload)
    duplicate_name = [south.peer, Peer(south.name, derive_public_key("other"))]
    duplicate_key = [south.peer, Peer(build_peer_name("other"), south.key)]
    for invalid_peers in (duplicate_name, duplicate_key, [south.peer, north.peer]):
        with pytest.raises(ConfigError):
            north.transport.set_peers(invalid_peers)
    assert await north.request_cosignature(south, b"still") == b"still"


async def test_changing_peer_key_disconnects_node_with_old_key(transport_harness: TransportHarness) -> None:
    north, south = await transport_harness.start_pair(echo_payload, echo_payload)
    north.transport.set_peers([Peer(south.name, derive_public_key("other"), south.peer.addresses)])
    assert north.transport.get_connected_peers() == frozenset()
    await south.wait_for_peer(north, up=False)
    await assert_request_fails(RequestFailureReason.UNREACHABLE, north.request_cosignature(south, b""))
