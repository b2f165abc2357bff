"""Tests the parts of the transport interface that all adapters share: peer names, addresses, and events."""

from __future__ import annotations

import subprocess
import sys

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from comity.gossip.addresses import parse_address
from comity.gossip.transport import (
    ADDRESSES_MAX,
    EVENTS_MAX,
    PEERS_MAX,
    ConnectionLimits,
    Peer,
    PeerEvent,
    PresenceTracker,
    validate_peers,
)
from comity.protocol.errors import ConfigError
from comity.protocol.limits import FRAME_BYTES_MAX, IN_FLIGHT_MAX
from transport_harness import build_peer_name, derive_public_key, drain

NORTH = build_peer_name("north")


@pytest.mark.parametrize(
    ("address", "parsed"),
    [
        ("/ip4/192.0.2.7/tcp/4001", ("ip4", "192.0.2.7", 4001)),
        ("/ip6/2001:db8::7/tcp/65535", ("ip6", "2001:db8::7", 65535)),
        ("/dns4/node.clinic-north.example/tcp/1", ("dns4", "node.clinic-north.example", 1)),
        ("/dns/localhost/tcp/0", ("dns", "localhost", 0)),
    ],
)
def test_parses_valid_address(address: str, parsed: tuple[str, str, int]) -> None:
    assert parse_address(address) == parsed


@pytest.mark.parametrize(
    "address",
    [
        "",
        "192.0.2.7:4001",
        "/ip4/192.0.2.7",
        "/ip4/192.0.2.7/tcp/65536",
        "/ip4/192.0.2.7/tcp/01",
        "/ip4/192.0.2.7/tcp/4001\n",
        "/ip4/192.0.2.7/tcp/4001/p2p/12D3KooW",
        "/ip4/192.0.2.7/udp/4001/quic-v1",
        "/ip4/192.0.2.256/tcp/4001",
        "/ip4/2001:db8::7/tcp/4001",
        "/ip6/192.0.2.7/tcp/4001",
        "/ip6/fe80::1%eth0/tcp/4001",
        "/dns/-north.example/tcp/4001",
        "/dns/north..example/tcp/4001",
        "/dns/nörth.example/tcp/4001",
        "/unix/tmp/tcp/4001",
    ],
)
def test_rejects_invalid_tcp_address(address: str) -> None:
    with pytest.raises(ConfigError):
        parse_address(address)


@pytest.mark.slow
@given(st.text(max_size=40))
def test_any_string_parses_as_address_or_raises_config_error(text: str) -> None:
    for address in (text, f"/ip4/{text}/tcp/1", f"/ip6/{text}/tcp/1", f"/dns/{text}/tcp/1"):
        try:
            kind, host, port = parse_address(address)
        except ConfigError:
            continue
        assert address == f"/{kind}/{host}/tcp/{port}"


def test_peer_constructor_validates_name_key_and_addresses() -> None:
    valid_peer = Peer(NORTH, derive_public_key("north"), ("/ip4/192.0.2.7/tcp/4001",))
    assert valid_peer.name == NORTH
    for name, key, addresses in (
        ("north", valid_peer.transport_key, ()),
        ("spiffe://North.example/node/n1", valid_peer.transport_key, ()),
        (NORTH, valid_peer.transport_key[:-1], ()),
        (NORTH, valid_peer.transport_key, ("/ip4/192.0.2.7/tcp/0",)),
        (NORTH, valid_peer.transport_key, ("nowhere",)),
        (NORTH, valid_peer.transport_key, valid_peer.addresses * (ADDRESSES_MAX + 1)),
    ):
        with pytest.raises(ConfigError):
            Peer(name, key, addresses)


def test_bounds_must_be_positive_and_within_defaults() -> None:
    assert ConnectionLimits() == ConnectionLimits(FRAME_BYTES_MAX, IN_FLIGHT_MAX)
    for frame_bytes, in_flight in ((0, 1), (1, 0), (FRAME_BYTES_MAX + 1, 1), (1, IN_FLIGHT_MAX + 1)):
        with pytest.raises(ConfigError):
            ConnectionLimits(frame_bytes, in_flight)


def test_rejects_more_peers_than_limit() -> None:
    peers = [Peer(f"spiffe://m{n}.example/node/n", n.to_bytes(32, "big")) for n in range(PEERS_MAX + 1)]
    assert len(validate_peers(peers[1:], derive_public_key("north"))) == PEERS_MAX
    with pytest.raises(ConfigError):
        validate_peers(peers, derive_public_key("north"))


@pytest.mark.trio
async def test_subscriber_receives_current_peers_and_then_each_change_once() -> None:
    presence = PresenceTracker()
    presence.set_peer_connected("b", up=True)
    presence.set_peer_connected("a", up=True)
    events = presence.subscribe()
    presence.set_peer_connected("a", up=True)
    presence.set_peer_connected("c", up=False)
    presence.set_peer_connected("b", up=False)
    assert list(drain(events)) == [PeerEvent("a", up=True), PeerEvent("b", up=True), PeerEvent("b", up=False)]
    assert presence.get_connected_peers() == {"a"}


@pytest.mark.trio
async def test_slow_subscriber_is_closed_without_blocking_others() -> None:
    presence = PresenceTracker()
    slow_subscriber = presence.subscribe()
    closed_subscriber = presence.subscribe()
    fast_subscriber = presence.subscribe()
    closed_subscriber.close()
    for number in range(EVENTS_MAX + 1):
        presence.set_peer_connected("a", up=number % 2 == 0)
        assert fast_subscriber.receive_nowait().up == (number % 2 == 0)
    assert len(list(drain(slow_subscriber))) == EVENTS_MAX
    with pytest.raises(trio.EndOfChannel):
        slow_subscriber.receive_nowait()
    assert list(drain(presence.subscribe())) == [PeerEvent("a", up=True)]


@pytest.mark.slow
def test_importing_transport_modules_does_not_import_libp2p() -> None:
    program = (
        "import sys, comity.gossip, comity.gossip.transport, comity.gossip.framing, comity.gossip.streams; "
        "sys.exit('libp2p' in sys.modules or 'multiaddr' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0
