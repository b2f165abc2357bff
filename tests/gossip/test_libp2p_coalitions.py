"""Several coalitions on one libp2p host: a request reaches only the coalition that both ends belong to."""

from __future__ import annotations

from random import Random

import pytest
import trio

from comity.gossip.libp2p_transport import Libp2pTransport
from comity.gossip.transport import Handler, Peer, RequestError
from roads import DEADLINE_S, key_of, name_of, seed_of
from studies import eventually

pytestmark = pytest.mark.trio
FIRST, SECOND, UNKNOWN = (bytes([number]) * 32 for number in (1, 2, 3))


def answering(words: bytes) -> Handler:
    async def handle(_peer: str, _payload: bytes) -> bytes:
        return words

    return handle


async def started(nursery: trio.Nursery, name: str, coalition: bytes | None) -> Libp2pTransport:
    transport = Libp2pTransport(
        seed_of(name), ["/ip4/127.0.0.1/tcp/0"], answering(b"first"), Random(1), coalition=coalition
    )
    await nursery.start(transport.run)
    return transport


async def asked(transport: Libp2pTransport) -> bytes:
    with trio.fail_after(DEADLINE_S), transport.subscribe() as events:
        while not transport.connected():
            await events.receive()
    return await transport.request(name_of("hub"), b"", timeout_s=DEADLINE_S)


async def test_a_peer_reaches_only_its_own_coalition(nursery: trio.Nursery) -> None:
    hub = await started(nursery, "hub", FIRST)
    second = hub.for_coalition(SECOND, answering(b"second"))
    await nursery.start(second.run)
    hub.set_peers([Peer(name_of("north"), key_of("north"), ())])
    second.set_peers([Peer(name_of(name), key_of(name), ()) for name in ("south", "earlier")])
    dialled = [Peer(name_of("hub"), key_of("hub"), tuple(hub.addresses))]
    north = await started(nursery, "north", FIRST)
    south = await started(nursery, "south", SECOND)
    earlier = await started(nursery, "earlier", None)
    others = [north.for_coalition(each, answering(b"")) for each in (SECOND, UNKNOWN)]
    for each in others:
        await nursery.start(each.run)
    for each in (*others, north, south, earlier):
        each.set_peers(dialled)

    assert [await asked(each) for each in (north, south, earlier)] == [b"first", b"second", b"second"]
    await trio.to_thread.run_sync(eventually, lambda: all(each.faults() for each in others))
    # A stranger cannot tell a coalition of the node from one that does not exist.
    real, unknown = (each.faults()[name_of("hub")] for each in others)
    assert real == unknown
    with pytest.raises(RequestError):
        await others[0].request(name_of("hub"), b"", timeout_s=0.2)
    assert name_of("north") not in second.connected()
