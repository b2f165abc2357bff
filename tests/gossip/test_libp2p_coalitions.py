"""Several coalitions on one libp2p host: a request reaches only the coalition that both ends belong to."""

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
from ears import Ear, until_heard
from roads import DEADLINE_S, key_of, name_of, seed_of
from studies import eventually

pytestmark = pytest.mark.trio
FIRST, SECOND, UNKNOWN = (bytes([number]) * 32 for number in (1, 2, 3))


def answering(words: bytes) -> RequestHandler:
    async def handle(_peer: str, _payload: bytes) -> bytes:
        return words

    return handle


async def started(nursery: trio.Nursery, name: str, coalition: bytes | None, **more) -> Libp2pTransport:
    transport = Libp2pTransport(
        seed_of(name), ["/ip4/127.0.0.1/tcp/0"], answering(b"first"), Random(1), coalition=coalition, **more
    )
    await nursery.start(transport.run)
    return transport


async def asked(transport: Libp2pTransport) -> bytes:
    with trio.fail_after(DEADLINE_S), transport.subscribe() as events:
        while not transport.get_connected_peers():
            await events.receive()
    return await transport.request(name_of("hub"), b"", timeout_s=DEADLINE_S)


async def test_a_peer_reaches_only_its_own_coalition(nursery: trio.Nursery) -> None:
    hub = await started(nursery, "hub", FIRST)
    second = hub.with_coalition(SECOND, answering(b"second"))
    await nursery.start(second.run)
    hub.set_peers([Peer(name_of("north"), key_of("north"), ())])
    second.set_peers([Peer(name_of(name), key_of(name), ()) for name in ("south", "earlier")])
    dialled = [Peer(name_of("hub"), key_of("hub"), tuple(hub.addresses))]
    north = await started(nursery, "north", FIRST)
    south = await started(nursery, "south", SECOND)
    earlier = await started(nursery, "earlier", None)
    others = [north.with_coalition(each, answering(b"")) for each in (SECOND, UNKNOWN)]
    for transport in others:
        await nursery.start(transport.run)
    for transport in (*others, north, south, earlier):
        transport.set_peers(dialled)

    assert [await asked(each) for each in (north, south, earlier)] == [b"first", b"second", b"second"]
    await trio.to_thread.run_sync(eventually, lambda: all(each.get_peer_faults() for each in others))
    # A stranger cannot tell a coalition of the node from one that does not exist.
    real, unknown = (each.get_peer_faults()[name_of("hub")] for each in others)
    assert real == unknown
    with pytest.raises(RequestError):
        await others[0].request(name_of("hub"), b"", timeout_s=0.2)
    assert name_of("north") not in second.get_connected_peers()


async def test_each_coalition_gossips_and_no_peer_learns_of_another(nursery: trio.Nursery) -> None:
    """`both` has the coalitions in the other order. `earlier` names none, as nodes of earlier releases."""
    joined = {"hub": (FIRST, SECOND), "both": (SECOND, FIRST), "south": (SECOND,), "earlier": (FIRST,)}
    nodes = {}
    for name, (first, *others) in joined.items():
        gossip = GossipSettings(build_coalition_topic(first), 10**18)
        nodes[name, first] = await started(nursery, name, None if name == "earlier" else first, gossip=gossip)
        for coalition_id in others:
            nodes[name, coalition_id] = nodes[name, first].with_coalition(coalition_id, answering(b""))
            await nursery.start(nodes[name, coalition_id].run)
    for (name, coalition), transport in nodes.items():
        peers = [n for n, c in nodes if c == coalition and n != name]
        transport.set_peers([Peer(name_of(n), key_of(n), nodes[n, coalition].addresses) for n in peers])
    sites = {key: SimpleNamespace(transport=transport) for key, transport in nodes.items()}
    ears = {key: Ear(site, nursery) for key, site in sites.items()}

    for coalition, other in ((FIRST, "earlier"), (SECOND, "south")):
        await until_heard(sites["both", coalition], ears[other, coalition], coalition)
        await until_heard(sites[other, coalition], ears["both", coalition], coalition + b"back")
    assert all(each.payload.startswith(key[1]) for key, ear in ears.items() for each in ear.heard)
    assert all(
        set(each.gossip.running.peer_topics) == {build_coalition_topic(key[1])} for key, each in nodes.items()
    )
    await until_heard(sites["both", FIRST], ears["hub", FIRST], FIRST + b"named")

    # A member of one coalition that asks for the gossip of the other is turned away.
    stranger = nodes["south", SECOND].with_coalition(FIRST, answering(b""))
    with pytest.raises(TransportError, match="does not recognize this node"):
        await stranger.gossip.host.new_stream(derive_peer_id(key_of("hub")), PROTOCOLS)
