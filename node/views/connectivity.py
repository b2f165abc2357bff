"""Explains, for `comity node status`, which members can't connect to each other or depend on a relay.

The analysis is based on the members' addresses and on this node's own connections. It can be too pessimistic, because
other members may know addresses that this node doesn't. A member that has voted is therefore assumed to be able to
reach a quorum, even if the addresses suggest otherwise.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final

from comity.node.coalition.connectivity import (
    ADD_ADDRESS_COMMAND,
    MemberConnectivity,
    compute_connectivity,
    find_dialable_members,
    join_member_names,
)
from comity.node.core.core import CoalitionCore
from comity.node.core.peers import PeerConnection
from comity.protocol.bodies.governance import Address
from comity.protocol.serialization.identifiers import get_member_id
from comity.protocol.serialization.toml_values import format_utc_timestamp

CATCHING_UP_S: Final = 20
"""How long a newly connected node may decline vote requests without this being a fault. A node that can reach a quorum
usually starts voting within a few seconds.
"""


class ConnectionView:
    """This node's view of the connections between one coalition's members.

    Use it only on the node's worker thread.

    Attributes:
        seen_members: the other members that have been connected at any time since this node started.
        published: the members that have a network address. Loopback addresses count only if no member has any other
            address.
        dialable: the members that are believed to accept direct connections. These are the members whose address hasn't
            been seen to fail, plus those that this node reaches directly in another way.
    """

    def __init__(self, core: CoalitionCore, connections: Mapping[str, PeerConnection]) -> None:
        self._core = core
        self._own_member = core.identity.member
        epoch = core.record_set.epoch
        self._members = frozenset(epoch.members if self._own_member in epoch.members else ())
        known_addresses = core.coalitions.addresses.get(core.coalition, {})
        self.addresses = {member: known_addresses.get(member, ()) for member in self._members}
        nodes = sorted(connections.items(), key=lambda item: (item[1].connected, not item[1].relay))
        self.seen_members = {
            get_member_id(n): peer for n, peer in nodes if peer.since and get_member_id(n) in self._members
        }
        self.published = find_dialable_members(self.addresses) or {
            m for m, member_addresses in self.addresses.items() if member_addresses
        }
        direct = {member: peer.is_outbound for member, peer in self.seen_members.items() if not peer.relay}
        self.dialable = set(self.published) - (self.seen_members.keys() - direct.keys())
        if len(direct) < len(self.seen_members) and all(direct.values()):
            # No member has dialed this node, although one of them needs a relay to reach it.
            self.dialable.discard(self._own_member)
        self.dialable |= {
            m for m, dialed in direct.items() if dialed or self._own_member not in self.dialable
        }
        self._best_case_connectivity = compute_connectivity(self._members, self.dialable)
        self._connected = {member: peer.since for member, peer in self.seen_members.items() if peer.connected}
        self._unreachable = self.dialable - {self._own_member, *self._connected}

    def find_relay(self, member: str) -> str:
        """Return the member that currently relays this node's traffic to `member`, or an empty string if none does."""
        peer = self.seen_members.get(member)
        return get_member_id(peer.relay) if peer is not None and peer.connected and peer.relay else ""

    def assess_connectivity(self) -> tuple[MemberConnectivity, list[str]]:
        """Determine which members can connect to each other, and describe any problems.

        Members that this node can't reach are assumed to be offline. Return the connectivity and a list of messages.
        """
        mesh = compute_connectivity(self._members - self._unreachable, self.dialable)
        lines = (
            [self._explain_disconnected_members()] if self._best_case_connectivity.unreachable_pairs else []
        )
        if mesh.unreachable_pairs != self._best_case_connectivity.unreachable_pairs:
            lines.append(
                f"{mesh.describe_unreachable_pairs()} without {join_member_names(self._unreachable)},"
                " which this node cannot reach"
            )
        if mesh.depends_on not in self.published:
            mesh = MemberConnectivity(mesh.unreachable_pairs)
        elif self._connected:
            lines.append(
                f"every decision depends on {mesh.depends_on}, because the other members can connect only"
                " through it"
            )
        already_reported = {
            member for pair in mesh.unreachable_pairs if self._own_member in pair for member in pair
        }
        missing = (
            self._members - self.dialable - self._connected.keys() - already_reported - {self._own_member}
        )
        if missing and self._own_member not in self.dialable and self._connected:
            lines.append(
                f"no relay connects this node to {join_member_names(missing)}. The remote node is down or cannot"
                " reach a relay"
            )
        blocked = (self.published & find_dialable_members(self.addresses)) - self.dialable
        lines += [
            f"{member} has the address {', '.join(self.addresses[member])}, but it was reachable only"
            " through a relay. If this persists, check its firewall"
            for member in sorted(blocked)
        ]
        if len(self._members) > 1 and not self.seen_members and self.published:
            if not find_dialable_members(self.addresses):
                lines.append(
                    "all addresses are loopback addresses. To connect members on other machines, one member"
                    f" must run `{ADD_ADDRESS_COMMAND}`"
                )
            elif self.published == {self._own_member}:
                own = ", ".join(self.addresses[self._own_member])
                lines.append(
                    "no member has connected to this node yet. If their nodes are running, check that they"
                    f" can reach {own}"
                )
        return mesh, lines

    def explain_missing_quorum(self) -> str:
        """Explain why connection problems leave too few members able to vote, or return an empty string.

        A running node can't vote until it has read the records of a quorum of members, which requires connecting to
        them.
        """
        core = self._core
        count = len(self._members)
        epoch = core.record_set.epoch
        rule = (
            f"A node votes only after it has connected to a quorum of {epoch.quorum} members, including"
            " itself"
        )
        unreachable_counts = Counter(
            member for pair in self._best_case_connectivity.unreachable_pairs for member in pair
        )
        if isolated := [
            member for member in unreachable_counts if count - unreachable_counts[member] < epoch.quorum
        ]:
            address_change_times = (
                record.header.at
                for record in core.record_set.list_by_type(Address)
                if record.member in isolated
            )
            since = max([epoch.body.started, *address_change_times])
            if count - sum(not self._has_voted(member, since) for member in isolated) < epoch.quorum:
                return f"{self._explain_disconnected_members()}. {rule}"
        requested_at, starting = self._find_members_still_starting()
        connected = 1 + len(self._connected)
        if connected - len(starting) < epoch.quorum <= connected:
            return (
                f"despite being connected, {join_member_names(starting)} did not vote on the request from"
                f" {format_utc_timestamp(requested_at)}. {rule}."
                " Run `comity node status` on those nodes to see which members"
                " they cannot reach"
            )
        return ""

    def _explain_disconnected_members(self) -> str:
        return (
            f"{self._best_case_connectivity.describe_unreachable_pairs()}, because this node has no working address for"
            f" them. One member must stop its node and run `{ADD_ADDRESS_COMMAND}`"
        )

    def _has_voted(self, member: str, since: int) -> bool:
        core = self._core
        return bool(
            core.store.find_by_kind("vote", coalition=core.coalition, member=member, since=since, limit=1)
        )

    def _find_members_still_starting(self) -> tuple[int, list[str]]:
        """Find the members that declined to vote because their nodes were still starting.

        This looks at one vote request: the newest one that is waiting for a quorum. A member is included only if it
        connected well before that request and hasn't voted since. Return the time of the request and the list of
        members.
        """
        held = (tracked for tracked in self._core.requester.list_active_intents() if tracked.status == "held")
        newest = max(held, key=lambda tracked: tracked.requested_at, default=None)
        if newest is None:
            return 0, []
        requested_at = int(newest.requested_at)
        long_connected = (
            member for member, since in self._connected.items() if since + CATCHING_UP_S < requested_at
        )
        return requested_at, [
            m
            for m in long_connected
            if newest.declined.get(m) == "starting" and not self._has_voted(m, requested_at)
        ]
