"""Tests the in-memory network's simulation of delays, message loss, partitions, and rate limits."""

from __future__ import annotations

from random import Random

import pytest
import trio
import trio.testing
from trio.testing import MockClock

from comity.gossip.gossip import BURST, compute_accepted_message_rate
from comity.gossip.transport import RequestError, RequestFailureReason
from comity.protocol.errors import ConfigError
from gossip_listeners import GossipRecorder, echo_payload, get_gossip
from memory_network import MemoryNetwork, MemoryTransport
from transport_harness import TransportNode, derive_public_key

pytestmark = pytest.mark.trio


async def start_connected_nodes(
    network: MemoryNetwork, nursery: trio.Nursery, *names: str
) -> list[TransportNode]:
    sites = [
        TransportNode(name, MemoryTransport(network, derive_public_key(name), echo_payload), tuple)
        for name in names
    ]
    for site in sites:
        site.transport.set_peers([other.peer for other in sites if other is not site])
        await nursery.start(site.run)
    return sites


async def test_messages_are_delayed_as_configured(autojump_clock: MockClock, nursery: trio.Nursery) -> None:
    network = MemoryNetwork(Random(1), delay_s=(2.0, 3.0))
    a, b = await start_connected_nodes(network, nursery, "a", "b")
    started_at = trio.current_time()
    assert await a.request_cosignature(b, b"x") == b"x"
    assert 4.0 <= trio.current_time() - started_at <= 6.0


async def test_same_seed_reproduces_losses_and_delays(
    autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    async def record_history(seed: int) -> list[tuple[float, bool]]:
        network = MemoryNetwork(Random(seed), delay_s=(0.0, 1.0), loss_ppm=300_000)
        async with trio.open_nursery() as history_nursery:
            a, b = await start_connected_nodes(network, history_nursery, "a", "b")
            events: list[tuple[float, bool]] = []
            for _ in range(30):
                started_at = trio.current_time()
                try:
                    await a.request_cosignature(b, b"")
                except RequestError:
                    events.append((0.0, False))
                else:
                    events.append((round(trio.current_time() - started_at, 9), True))
            history_nursery.cancel_scope.cancel()
        return events

    first = await record_history(5)
    assert first == await record_history(5)
    assert first != await record_history(6)
    assert 5 < sum(was_delivered for _, was_delivered in first) < 25


async def test_network_partition_separates_peers_until_healed(nursery: trio.Nursery) -> None:
    network = MemoryNetwork(Random(1))
    a, b, c = await start_connected_nodes(network, nursery, "a", "b", "c")
    network.partition([a.peer, b.peer])
    await a.wait_for_peer(c, up=False)
    await c.wait_for_peer(b, up=False)
    assert await a.request_cosignature(b, b"x") == b"x"
    with pytest.raises(RequestError) as caught:
        await c.request_cosignature(a, b"")
    assert caught.value.reason is RequestFailureReason.UNREACHABLE
    network.heal_partitions()
    await c.wait_for_peer(a)
    assert await c.request_cosignature(a, b"x") == b"x"


async def test_network_partition_fails_in_flight_requests(
    autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    network = MemoryNetwork(Random(1), delay_s=(1.0, 1.0))
    a, b = await start_connected_nodes(network, nursery, "a", "b")

    async def partition_network() -> None:
        await trio.testing.wait_all_tasks_blocked()
        network.partition([a.peer])

    nursery.start_soon(partition_network)
    with pytest.raises(RequestError) as caught:
        await a.request_cosignature(b, b"")
    assert caught.value.reason is RequestFailureReason.CLOSED


async def test_gossip_flood_is_rate_limited_per_author(
    autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    network = MemoryNetwork(Random(1))
    a, b, c = await start_connected_nodes(network, nursery, "a", "b", "c")
    recorder = GossipRecorder(c, nursery)
    for count, after_s in ((BURST, 0.0), (BURST + 3, 3 / compute_accepted_message_rate(3))):
        autojump_clock.jump(after_s)
        for _ in range(10 * BURST):
            get_gossip(a).publish(b"much")
        await trio.testing.wait_all_tasks_blocked()
        assert len(recorder.messages) == count
    # It is one author's, and not everybody's.
    get_gossip(b).publish(b"a word")
    await recorder.wait_for_message(b"a word")


async def test_rejects_second_running_node_with_same_key(nursery: trio.Nursery) -> None:
    network = MemoryNetwork(Random(1))
    await start_connected_nodes(network, nursery, "a")
    with pytest.raises(ExceptionGroup) as caught:
        await MemoryTransport(network, derive_public_key("a"), echo_payload).run()
    assert caught.group_contains(ConfigError)
