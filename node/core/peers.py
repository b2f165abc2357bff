"""Builds the list of peers from certificates and addresses, and tracks which peers are connected and since when."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from comity.attestation.state_machines.node_certificates import (
    list_expired_certificates,
    list_former_member_certificates,
    list_valid_certificates,
)
from comity.gossip.addresses import parse_address
from comity.gossip.transport import (
    ADDRESSES_MAX,
    PEERS_MAX,
    ConnectionFault,
    Peer,
    PeerFault,
    PeerName,
    Transport,
)
from comity.node.clock import Clock
from comity.node.core.core import CoalitionCore
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.errors import ConfigError
from comity.protocol.limits import NODES_PER_MEMBER_MAX
from comity.protocol.serialization.verified import VerifiedRecord


def get_expired_peers(core: CoalitionCore) -> dict[PeerName, int]:
    """Return the other members' nodes that remain peers despite an expired certificate, with each expiry time."""
    expired = list_expired_certificates(core.record_set, core.clock.now())
    return {r.body.node: r.body.not_after for r in expired if r.member != core.identity.member}


def get_former_member_nodes(core: CoalitionCore) -> frozenset[PeerName]:
    """Return the nodes of organizations that have left the coalition but may not know it yet."""
    return frozenset(r.body.node for r in list_former_member_certificates(core.record_set, core.clock.now()))


def build_peer_list(core: CoalitionCore, addresses: dict[str, tuple[str, ...]]) -> list[Peer]:
    """Build the list of other members' nodes to connect to, from their newest certificates and known addresses.

    Nodes with expired certificates are included (see `CoalitionService.expired_peers`), so that they can deliver a new
    certificate.

    A dishonest member can't push another member off the list. The number of nodes per member is limited, and copying
    another node's network key into a certificate doesn't displace that node.

    Args:
        addresses: each node's addresses from the coalition file and the configuration, keyed by node name.
    """
    now = core.clock.now()
    certificates = [
        *list_valid_certificates(core.record_set, now),
        *list_expired_certificates(core.record_set, now),
        *list_former_member_certificates(core.record_set, now),
    ]
    own_transport_keys = {r.body.transport_key for r in certificates if r.member == core.identity.member}
    nodes: dict[str, dict[str, VerifiedRecord[NodeCertificate]]] = {}
    for record in certificates:
        member_nodes = nodes.setdefault(record.member, {})
        if record.member != core.identity.member and len(member_nodes) < NODES_PER_MEMBER_MAX:
            member_nodes.setdefault(record.body.node, record)
    chosen = [record for member_nodes in nodes.values() for record in member_nodes.values()]
    # If two nodes claim the same transport key, current members take precedence. After that, prefer a valid
    # certificate, then a known address, and then the older certificate, because a copied key must have been read from
    # an earlier certificate.
    members = core.record_set.epoch.members
    chosen.sort(
        key=lambda r: (
            r.member not in members,
            r.body.not_after <= now,
            r.body.node not in addresses,
            r.header.at,
            r.id,
        )
    )
    peers: dict[bytes, Peer] = {}
    for record in chosen:
        body = record.body
        if body.transport_key not in own_transport_keys:
            is_valid = record.member in members and now < body.not_after
            usable = tuple(filter(_is_usable_address, addresses.get(body.node, ())))[:ADDRESSES_MAX]
            peer = Peer(body.node, body.transport_key, usable, is_valid)
            peers.setdefault(body.transport_key, peer)
    return sorted(list(peers.values())[:PEERS_MAX], key=lambda peer: peer.name)


def _is_usable_address(address: str) -> bool:
    """Check whether the transport supports an address. Records and cards allow more formats, such as an IPv6 scope."""
    try:
        return parse_address(address)[2] != 0
    except ConfigError:
        return False


@dataclass(frozen=True, slots=True)
class PeerConnection:
    """The state of this node's connection to one peer, which is a node of another member.

    Attributes:
        since: when the peer last connected or disconnected, as a Unix timestamp in seconds, or 0 if it has never
            connected.
        fault: what is wrong with the connection, if known.
        relay: the relay that the connection used when it was last checked.
        is_outbound: whether this node had opened the connection, as of the last check.
        is_relay_unwilling: whether tables can't be transferred because no relay has agreed to forward them.
    """

    connected: bool
    since: int
    fault: PeerFault | None = None
    relay: PeerName = ""
    is_outbound: bool = False
    is_relay_unwilling: bool = False


class PeerTracker:
    """A tracker of when peer nodes connect and disconnect. It has no history from before this process started."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._own_name: PeerName = ""
        self._connections: dict[PeerName, PeerConnection] = {}
        self._transport: Transport | None = None

    def get_connections(self) -> Mapping[PeerName, PeerConnection]:
        """Return the state of every node that has connected since this process started, or has a connection fault.

        This node itself is included only if another node is using its key.
        """
        self._connections = {
            name: self._add_route_details(name, connection) for name, connection in self._connections.items()
        }
        peers = dict(self._connections)
        if self._transport is not None:
            for name, fault in self._transport.get_peer_faults().items():
                peers[name] = replace(peers.get(name, PeerConnection(connected=False, since=0)), fault=fault)
            if self._transport.has_duplicate_key():
                peers[self._own_name] = PeerConnection(
                    connected=True, since=0, fault=PeerFault(ConnectionFault.TWICE)
                )
        return peers

    async def watch(self, transport: Transport, own_name: PeerName) -> None:
        """Track every connect and disconnect until canceled. `own_name` is the name of this node."""
        self._transport = transport
        self._own_name = own_name
        while True:
            async with transport.subscribe() as events:
                # Nodes that disconnected before this subscription started produce no event.
                for name in self._connections.keys() - transport.get_connected_peers():
                    self._update_connection_state(name, up=False)
                async for event in events:
                    self._update_connection_state(event.peer, up=event.up)

    def _update_connection_state(self, name: PeerName, *, up: bool) -> None:
        known = self._connections.get(name)
        if known is None or known.connected != up:
            changed = replace(known or PeerConnection(up, 0), connected=up, since=self._clock.now())
            self._connections[name] = self._add_route_details(name, changed)

    def _add_route_details(self, name: PeerName, connection: PeerConnection) -> PeerConnection:
        transport = self._transport
        if transport is None or name not in transport.get_connected_peers():
            return connection
        return replace(
            connection,
            relay=transport.get_relayed_peers().get(name, ""),
            is_outbound=name in transport.get_dialed_peers(),
            is_relay_unwilling=name in transport.get_peers_without_file_relay(),
        )
