"""Tests multiple coalitions on one libp2p host: a request reaches only a coalition that both peers belong to."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace

import pytest
import trio

from comity.gossip.gossip import build_coalition_topic
from comity.gossip.libp2p_gossip import PROTOCOLS, GossipSettings
from comity.gossip.libp2p_host import derive_peer_id
from comity.gossip.libp2p_transport import Libp2pTransport
from comity.gossip.transport import Peer, RequestError, RequestHandler
from comity.protocol.errors import TransportError
from gossip_listeners import GossipRecorder, publish_until_received
from study_coalitions import wait_until_truthy
from transport_harness import DEADLINE_S, build_peer_name, derive_public_key, derive_seed

pytestmark = pytest.mark.trio
FIRST, SECOND, UNKNOWN = (bytes([number]) * 32 for number in (1, 2, 3))


def make_handler(response: bytes) -> RequestHandler:
    async def handle(_peer: str, _payload: bytes) -> bytes:
        return response

    return handle


async def start_transport(nursery: trio.Nursery, name: str, coalition: bytes, **more) -> Libp2pTransport:
    transport = Libp2pTransport(
        derive_seed(name),
        ["/ip4/127.0.0.1/tcp/0"],
        make_handler(b"first"),
        Random(1),
        coalition=coalition,
        **more,
    )
    await nursery.start(transport.run)
    return transport


async def request_from_hub(transport: Libp2pTransport) -> bytes:
    with trio.fail_after(DEADLINE_S), transport.subscribe() as events:
        while not transport.get_connected_peers():
            await events.receive()
    return await transport.request(build_peer_name("hub"), b"", timeout_s=DEADLINE_S)


async def test_peer_can_reach_only_its_own_coalition(nursery: trio.Nursery) -> None:
    hub = await start_transport(nursery, "hub", FIRST)
    second = hub.with_coalition(SECOND, make_handler(b"second"))
    await nursery.start(second.run)
    hub.set_peers([Peer(build_peer_name("north"), derive_public_key("north"), ())])
    second.set_peers([Peer(build_peer_name("south"), derive_public_key("south"), ())])
    hub_peers = [Peer(build_peer_name("hub"), derive_public_key("hub"), tuple(hub.addresses))]
    north = await start_transport(nursery, "north", FIRST)
    south = await start_transport(nursery, "south", SECOND)
    others = [north.with_coalition(coalition_id, make_handler(b"")) for coalition_id in (SECOND, UNKNOWN)]
    for transport in others:
        await nursery.start(transport.run)
    for transport in (*others, north, south):
        transport.set_peers(hub_peers)

    assert [await request_from_hub(transport) for transport in (north, south)] == [b"first", b"second"]
    await trio.to_thread.run_sync(
        wait_until_truthy, lambda: all(transport.get_peer_faults() for transport in others)
    )
    # A stranger cannot tell a coalition of the node from one that does not exist.
    real_fault, unknown_fault = (transport.get_peer_faults()[build_peer_name("hub")] for transport in others)
    assert real_fault == unknown_fault
    with pytest.raises(RequestError):
        await others[0].request(build_peer_name("hub"), b"", timeout_s=0.2)
    assert build_peer_name("north") not in second.get_connected_peers()


async def test_gossip_is_isolated_between_coalitions(nursery: trio.Nursery) -> None:
    """`both` has the coalitions in the other order."""
    joined = {"hub": (FIRST, SECOND), "both": (SECOND, FIRST), "south": (SECOND,), "north": (FIRST,)}
    nodes = {}
    for name, (first, *others) in joined.items():
        gossip = GossipSettings(build_coalition_topic(first), 10**18)
        nodes[name, first] = await start_transport(nursery, name, first, gossip=gossip)
        for coalition_id in others:
            nodes[name, coalition_id] = nodes[name, first].with_coalition(coalition_id, make_handler(b""))
            await nursery.start(nodes[name, coalition_id].run)
    for (name, coalition), transport in nodes.items():
        peers = [n for n, c in nodes if c == coalition and n != name]
        transport.set_peers(
            [Peer(build_peer_name(n), derive_public_key(n), nodes[n, coalition].addresses) for n in peers]
        )
    sites = {key: SimpleNamespace(transport=transport) for key, transport in nodes.items()}
    recorders = {key: GossipRecorder(site, nursery) for key, site in sites.items()}

    for coalition, other in ((FIRST, "north"), (SECOND, "south")):
        await publish_until_received(sites["both", coalition], recorders[other, coalition], coalition)
        await publish_until_received(
            sites[other, coalition], recorders["both", coalition], coalition + b"back"
        )
    assert all(
        message.payload.startswith(key[1])
        for key, recorder in recorders.items()
        for message in recorder.messages
    )
    assert all(
        set(transport.gossip.running.peer_topics) == {build_coalition_topic(key[1])}
        for key, transport in nodes.items()
    )
    await publish_until_received(sites["both", FIRST], recorders["hub", FIRST], FIRST + b"named")

    # A member of one coalition that asks for the gossip of the other is turned away.
    stranger = nodes["south", SECOND].with_coalition(FIRST, make_handler(b""))
    with pytest.raises(TransportError, match="does not recognize this node"):
        await stranger.gossip.host.new_stream(derive_peer_id(derive_public_key("hub")), PROTOCOLS)
