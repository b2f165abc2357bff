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


class Gate:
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


async def fails(reason: RequestFailureReason, request: Awaitable[bytes]) -> None:
    with pytest.raises(RequestError) as caught:
        await request
    assert caught.value.reason is reason


async def test_request_gets_response_and_handler_receives_sender_name(road: TransportHarness) -> None:
    async def greet(peer: str, payload: bytes) -> bytes:
        return b"%s from %s" % (payload, peer.encode())

    north, south = await road.start_pair(greet, greet)
    assert await north.request_cosignature(south, b"hello") == b"hello from " + north.name.encode()
    assert await south.request_cosignature(north, b"") == b" from " + south.name.encode()


async def test_one_mebibyte_payload_round_trips(road: TransportHarness) -> None:
    north, south = await road.start_pair(echo_payload, echo_payload)
    payload = os.urandom(1 << 20)
    assert await north.request_cosignature(south, payload) == payload


async def test_concurrent_requests_get_matching_responses(road: TransportHarness) -> None:
    """Large and small, answered in another order than asked, in both directions."""
    gates: dict[bytes, trio.Event] = {bytes([n]): trio.Event() for n in range(24)}
    waiting = 0
    all_there = trio.Event()

    async def scrambled(_peer: str, payload: bytes) -> bytes:
        nonlocal waiting
        waiting += 1
        if waiting == 2 * len(gates):
            all_there.set()
        await gates[payload[:1]].wait()
        return payload[::-1]

    north, south = await road.start_pair(scrambled, scrambled)
    rng = Random(3)
    answers: dict[tuple[str, bytes], bytes] = {}

    async def one(here: str, payload: bytes) -> None:
        asker, asked = (north, south) if here == "north" else (south, north)
        answers[here, payload] = await asker.request_cosignature(asked, payload)

    payloads = [bytes([n]) + rng.randbytes(rng.choice((0, 10, 90_000))) for n in range(24)]
    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as asking:
            for payload in payloads:
                asking.start_soon(one, "north", payload)
                asking.start_soon(one, "south", payload)
            await all_there.wait()
            for gate in rng.sample(list(gates.values()), len(gates)):
                gate.set()
                await trio.lowlevel.checkpoint()
    assert len(answers) == 48
    assert all(answer == payload[::-1] for (_, payload), answer in answers.items())


async def test_late_response_after_timeout_is_not_delivered_to_next_request(road: TransportHarness) -> None:
    gate = Gate()
    north, south = await road.start_pair(echo_payload, gate)
    with pytest.raises(RequestError) as caught:
        await north.request_cosignature(south, b"slow", timeout_s=0.05)
    assert (caught.value.reason, caught.value.peer) == (RequestFailureReason.TIMEOUT, south.name)
    gate.open()
    assert await north.request_cosignature(south, b"next") == b"next"
    assert gate.seen == [(north.name, b"slow"), (north.name, b"next")]


@pytest.mark.quick
async def test_request_to_unknown_peer_fails_as_not_a_member(road: TransportHarness) -> None:
    north, south = await road.start_pair(echo_payload, echo_payload)
    await fails(
        RequestFailureReason.NOT_A_MEMBER,
        north.transport.request(build_peer_name("nobody"), b"", timeout_s=1),
    )
    assert await north.request_cosignature(south, b"still") == b"still"


@pytest.mark.quick
async def test_request_to_stopped_peer_fails_immediately_as_unreachable(road: TransportHarness) -> None:
    north = await road.start("north", echo_payload)
    south = await road.start("south", echo_payload)
    peer = south.peer
    await south.stop()
    north.transport.set_peers([peer])
    await fails(RequestFailureReason.UNREACHABLE, north.request_cosignature(south, b"", timeout_s=60))
    assert north.transport.get_connected_peers() == frozenset()


@pytest.mark.quick
@pytest.mark.mostly_slow(3)
async def test_rejects_connection_from_unlisted_peer(road: TransportHarness) -> None:
    """The stranger dials first, and the others have long met when it is looked at again."""
    stranger_name, north_name, south_name = sort_by_public_key("north", "south", "stranger")
    gate = Gate()
    north = await road.start(north_name, gate)
    south = await road.start(south_name, echo_payload)
    stranger = await road.start(stranger_name, echo_payload)
    stranger.transport.set_peers([north.peer])
    north.transport.set_peers([south.peer])
    south.transport.set_peers([north.peer])
    await south.wait_for_peer(north)
    await fails(RequestFailureReason.UNREACHABLE, stranger.request_cosignature(north, b"let me in"))
    assert stranger.transport.get_connected_peers() == frozenset()
    assert gate.seen == []
    # It was refused for who it is: named by north, it is let in.
    north.transport.set_peers([south.peer, stranger.peer])
    await stranger.wait_for_peer(north)
    gate.open()
    assert await stranger.request_cosignature(north, b"again") == b"again"


async def test_reconnects_after_peer_restarts(road: TransportHarness) -> None:
    north, south = await road.start_pair(echo_payload, echo_payload)
    events = north.transport.subscribe()
    assert list(drain(events)) == [PeerEvent(south.name, up=True)]
    await south.stop()
    await north.wait_for_peer(south, up=False)
    await fails(RequestFailureReason.UNREACHABLE, north.request_cosignature(south, b""))
    back = await road.start("south", echo_payload, again=south)
    back.transport.set_peers([north.peer])
    await north.wait_for_peer(back)
    await back.wait_for_peer(north)
    assert await north.request_cosignature(back, b"welcome") == b"welcome"
    assert await back.request_cosignature(north, b"thanks") == b"thanks"
    assert list(drain(events)) == [PeerEvent(south.name, up=False), PeerEvent(south.name, up=True)]


@pytest.mark.quick
@pytest.mark.mostly_slow(3)
async def test_removing_peer_disconnects_it_and_fails_pending_requests(road: TransportHarness) -> None:
    gate = Gate()
    north, south = await road.start_pair(echo_payload, gate)
    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as asking:
            asking.start_soon(fails, RequestFailureReason.CLOSED, north.request_cosignature(south, b"held"))
            await gate.holds(1)
            north.transport.set_peers([])
            assert north.transport.get_connected_peers() == frozenset()

    await south.wait_for_peer(north, up=False)
    await fails(RequestFailureReason.NOT_A_MEMBER, north.request_cosignature(south, b""))
    north.transport.set_peers([south.peer])
    await north.wait_for_peer(south)
    await south.wait_for_peer(north)
    gate.open()
    assert await north.request_cosignature(south, b"again") == b"again"


async def test_pending_requests_fail_when_peer_stops(road: TransportHarness) -> None:
    gate = Gate()
    north, south = await road.start_pair(echo_payload, gate)
    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as asking:
            asking.start_soon(fails, RequestFailureReason.CLOSED, north.request_cosignature(south, b"held"))
            await gate.holds(1)
            await south.stop()


async def test_requests_over_peer_in_flight_limit_fail_as_busy(road: TransportHarness) -> None:
    gate = Gate()
    north, south = await road.start_pair(
        echo_payload, gate, bounds=(ConnectionLimits(in_flight=5), ConnectionLimits(in_flight=2))
    )
    reasons: list[RequestFailureReason] = []
    answers: list[bytes] = []

    async def ask(payload: bytes) -> None:
        try:
            answers.append(await north.request_cosignature(south, payload))
        except RequestError as exc:
            reasons.append(exc.reason)
            if len(reasons) == 3:
                gate.open()

    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as asking:
            for number in range(5):
                asking.start_soon(ask, bytes([number]))
    assert reasons == [RequestFailureReason.BUSY] * 3
    assert len(answers) == len(gate.seen) == 2
    assert await north.request_cosignature(south, b"later") == b"later"


async def test_requests_over_local_in_flight_limit_are_queued(road: TransportHarness) -> None:
    gate = Gate()
    north, south = await road.start_pair(
        echo_payload, gate, bounds=(ConnectionLimits(in_flight=2), ConnectionLimits())
    )
    answers: list[bytes] = []

    async def ask(payload: bytes) -> None:
        answers.append(await north.request_cosignature(south, payload))

    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as asking:
            for number in range(5):
                asking.start_soon(ask, bytes([number]))
            await gate.holds(2)
            await fails(
                RequestFailureReason.TIMEOUT, north.request_cosignature(south, b"no place", timeout_s=0.05)
            )
            assert len(gate.seen) == 2
            gate.open()
    assert sorted(answers) == [bytes([number]) for number in range(5)]
    assert (north.name, b"no place") not in gate.seen


@pytest.mark.quick
async def test_rejects_request_or_response_larger_than_frame(
    road: TransportHarness, caplog: pytest.LogCaptureFixture
) -> None:
    async def tenfold(_peer: str, payload: bytes) -> bytes:
        return payload * 10

    small = ConnectionLimits(frame_bytes=1_000)
    north, south = await road.start_pair(echo_payload, tenfold, bounds=(small, small))
    assert await north.request_cosignature(south, bytes(100)) == bytes(1_000)
    for size in (101, 1_001):
        await fails(RequestFailureReason.TOO_LARGE, north.request_cosignature(south, bytes(size)))
    assert await north.request_cosignature(south, b"1") == b"1" * 10


async def test_handler_exception_fails_only_that_request(
    road: TransportHarness, caplog: pytest.LogCaptureFixture
) -> None:
    async def picky(_peer: str, payload: bytes) -> bytes:
        if payload == b"bad":
            raise ValueError("secret detail")
        return payload

    north, south = await road.start_pair(echo_payload, picky)
    with caplog.at_level(logging.CRITICAL), pytest.raises(RequestError) as caught:
        await north.request_cosignature(south, b"bad")
    assert caught.value.reason is RequestFailureReason.FAILED
    assert "secret" not in str(caught.value)
    assert await north.request_cosignature(south, b"good") == b"good"


async def test_stopped_transport_reports_peers_as_unreachable(road: TransportHarness) -> None:
    north, south = await road.start_pair(echo_payload, echo_payload)
    await north.stop()
    assert north.transport.get_connected_peers() == frozenset()
    await fails(RequestFailureReason.UNREACHABLE, north.request_cosignature(south, b""))


@pytest.mark.quick
async def test_set_peers_rejects_duplicate_identities_and_keeps_existing_peers(
    road: TransportHarness,
) -> None:
    north, south = await road.start_pair(echo_payload, echo_payload)
    twice = [south.peer, Peer(south.name, derive_public_key("other"))]
    one_key = [south.peer, Peer(build_peer_name("other"), south.key)]
    for wrong in (twice, one_key, [south.peer, north.peer]):
        with pytest.raises(ConfigError):
            north.transport.set_peers(wrong)
    assert await north.request_cosignature(south, b"still") == b"still"


async def test_changing_peer_key_disconnects_node_with_old_key(road: TransportHarness) -> None:
    north, south = await road.start_pair(echo_payload, echo_payload)
    north.transport.set_peers([Peer(south.name, derive_public_key("other"), south.peer.addresses)])
    assert north.transport.get_connected_peers() == frozenset()
    await south.wait_for_peer(north, up=False)
    await fails(RequestFailureReason.UNREACHABLE, north.request_cosignature(south, b""))
