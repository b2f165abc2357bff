"""Tests message delivery and limits of the gossip interface, on both the in-memory and the libp2p adapter."""

from __future__ import annotations

from itertools import pairwise

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from comity.gossip.gossip import (
    BURST,
    UNREAD_MESSAGES_MAX,
    GossipInbox,
    RateLimiter,
    compute_accepted_message_rate,
    compute_publish_interval_s,
)
from comity.gossip.transport import Peer
from comity.protocol.errors import LocalProtocolError
from comity.protocol.limits import NOTICE_BYTES_MAX, NOTICES_PER_S
from gossip_listeners import TOPIC, GossipRecorder, echo_payload, get_gossip, publish_until_received
from transport_harness import TransportHarness, TransportNode


@pytest.fixture(params=["memory", "noise"])
def gossip_harness(request: pytest.FixtureRequest, nursery: trio.Nursery) -> TransportHarness:
    return TransportHarness(request.param, nursery)


async def start_chain(harness: TransportHarness, *names: str) -> list[TransportNode]:
    """Nodes that all know each other, of which each is connected to the one before and the one after."""
    sites = [await harness.start(name, echo_payload, topic=TOPIC) for name in names]
    for index, site in enumerate(sites):
        peers: list[Peer] = []
        for other_index, other in enumerate(sites):
            near = abs(index - other_index) == 1
            if other is not site:
                peers.append(other.peer if near else Peer(other.name, other.key))
        site.transport.set_peers(peers)
    if harness.kind == "memory":
        for index, site in enumerate(sites):
            for other in sites[index + 2 :]:
                harness.network.disconnect_pair(site.peer, other.peer)
    for site, after in pairwise(sites):
        await site.wait_for_peer(after)
    return sites


@pytest.mark.slow
async def test_message_reaches_all_peers_over_multiple_hops(
    gossip_harness: TransportHarness, nursery: trio.Nursery
) -> None:
    sites = await start_chain(gossip_harness, "north", "south", "board", "institute")
    recorders = [GossipRecorder(site, nursery) for site in sites]
    assert sites[3].name not in sites[0].transport.get_connected_peers()
    payload = await publish_until_received(sites[0], recorders[3], b"from the end")
    for recorder in recorders[1:]:
        assert (await recorder.wait_for_message(payload)).author == sites[0].name
    # Who speaks does not hear itself.
    assert recorders[0].messages == []


@pytest.mark.slow
async def test_messages_from_unknown_author_are_dropped(
    gossip_harness: TransportHarness, nursery: trio.Nursery
) -> None:
    north, south, board = await start_chain(gossip_harness, "north", "south", "board")
    # The board no longer goes by what north is; south does, and forwards.
    board.transport.set_peers([south.peer])
    recorder = GossipRecorder(board, nursery)
    near = GossipRecorder(south, nursery)
    payload = await publish_until_received(north, near, b"of a stranger")
    later = await publish_until_received(south, recorder, b"of a member")
    assert {message.author for message in recorder.messages} == {south.name}
    assert payload not in [m.payload for m in recorder.messages]
    assert later in [m.payload for m in recorder.messages]


async def test_publish_rejects_oversized_message(gossip_harness: TransportHarness) -> None:
    north, _ = await start_chain(gossip_harness, "north", "south")
    with pytest.raises(LocalProtocolError, match="the limit is 16384"):
        get_gossip(north).publish(b"x" * (NOTICE_BYTES_MAX + 1))


async def test_new_listener_closes_previous_channel(gossip_harness: TransportHarness) -> None:
    north, _ = await start_chain(gossip_harness, "north", "south")
    first = get_gossip(north).subscribe_to_messages()
    get_gossip(north).subscribe_to_messages()
    with pytest.raises(trio.EndOfChannel):
        await first.receive()


def test_full_listener_queue_drops_newest_messages() -> None:
    listener = GossipInbox()
    listener.deliver_message("a", b"before anybody listens")
    channel = listener.subscribe_to_messages()
    for number in range(UNREAD_MESSAGES_MAX + 3):
        listener.deliver_message("a", b"%d" % number)
    assert listener.dropped == 3
    assert [channel.receive_nowait().payload for _ in range(UNREAD_MESSAGES_MAX)] == [
        b"%d" % n for n in range(UNREAD_MESSAGES_MAX)
    ]
    with pytest.raises(trio.WouldBlock):
        channel.receive_nowait()


@pytest.mark.slow
@given(st.lists(st.floats(0, 5), max_size=200), st.integers(1, 20))
def test_no_author_exceeds_rate_limit(pauses: list[float], nodes: int) -> None:
    now = [0.0]
    limiter = RateLimiter(lambda: now[0])
    accepted_count = 0
    for pause in pauses:
        now[0] += pause
        accepted_count += limiter.try_acquire("a", compute_accepted_message_rate(nodes))
    assert accepted_count <= BURST + now[0] * compute_accepted_message_rate(nodes) + 1e-6


def test_flooding_author_does_not_consume_other_authors_rate_limit() -> None:
    limiter = RateLimiter(lambda: 0.0)
    assert [limiter.try_acquire("loud", 1.0) for _ in range(BURST + 5)] == [True] * BURST + [False] * 5
    assert limiter.try_acquire("quiet", 1.0)


def test_publish_interval_keeps_total_rate_within_limit() -> None:
    for nodes in (1, 2, 7, 13, 100):
        assert nodes / compute_publish_interval_s(nodes) <= NOTICES_PER_S + 1e-9
