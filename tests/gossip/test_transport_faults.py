"""Tests how the transport diagnoses a disconnected peer: a network fault, a wrong key, or a duplicate key."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import trio

from comity.gossip.transport import ConnectionFault, Peer, PeerFault
from gossip_listeners import echo_payload
from transport_harness import DEADLINE_S, TransportHarness, TransportNode, derive_public_key

pytestmark = pytest.mark.slow

POLL_INTERVAL_S = 0.05


async def wait_until(condition: Callable[[], bool]) -> None:
    with trio.fail_after(2 * DEADLINE_S):
        while not condition():
            with trio.move_on_after(POLL_INTERVAL_S):
                await trio.sleep_forever()


async def wait_for_fault(site: TransportNode, other: str, expected: ConnectionFault) -> PeerFault:
    """Wait until a site finds this fault of a peer."""
    await wait_until(
        lambda: (
            other in site.transport.get_peer_faults()
            and site.transport.get_peer_faults()[other].fault is expected
        )
    )
    return site.transport.get_peer_faults()[other]


async def test_stopped_peer_is_reported_as_unreachable(noise_harness: TransportHarness) -> None:
    north = await noise_harness.start("north", echo_payload)
    south = await noise_harness.start("south", echo_payload)
    peer = south.peer
    await south.stop()
    north.transport.set_peers([peer])
    await wait_for_fault(north, south.name, ConnectionFault.UNREACHABLE)


async def test_different_node_at_peer_address_is_reported_as_key_mismatch(
    noise_harness: TransportHarness,
) -> None:
    north = await noise_harness.start("north", echo_payload)
    south = await noise_harness.start("south", echo_payload)
    (address,) = south.peer.addresses
    north.transport.set_peers([Peer(south.name, derive_public_key("another"), (address,))])
    fault = await wait_for_fault(north, south.name, ConnectionFault.OTHER_KEY)
    assert fault.detail == address


async def test_reports_rejection_until_peer_lists_our_key(noise_harness: TransportHarness) -> None:
    north = await noise_harness.start("north", echo_payload)
    south = await noise_harness.start("south", echo_payload)
    north.transport.set_peers([south.peer])
    await wait_for_fault(north, south.name, ConnectionFault.TURNED_AWAY)
    south.transport.set_peers([north.peer])
    await north.wait_for_peer(south)
    assert north.transport.get_peer_faults() == {}


async def test_duplicate_node_key_is_detected_by_both_nodes_and_their_peer(
    noise_harness: TransportHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.gossip.libp2p_transport.PAUSE_S_MAX", 0.4)
    north = await noise_harness.start("north", echo_payload)
    twins = [await noise_harness.start("south", echo_payload) for _ in range(2)]
    north.transport.set_peers([Peer(twins[0].name, twins[0].key)])
    for twin in twins:
        twin.transport.set_peers([north.peer])
    await wait_for_fault(north, twins[0].name, ConnectionFault.TWICE)
    await wait_until(lambda: all(twin.transport.has_duplicate_key() for twin in twins))
    assert not north.transport.has_duplicate_key()
