"""Explains in `comity node status` which members cannot meet or depend on a relay, by addresses and seen connections.

A node sees only its own connections. Other members may know addresses that it does not, so their votes count more.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final

from comity.node.coalition.connectivity import (
    ADD_ADDRESS,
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

WITHOUT_RELAY: Final = frozenset({"", "0.1.0", "0.2.0"})
"""The versions that know no relay. The earliest releases do not say their version."""
CATCHING_UP_S: Final = 20
"""A node that meets a quorum usually votes some seconds after it has connected. Until then its decline is no fault."""


class ConnectionView:
    """The connections of one coalition, as this node knows them. Runs in the worker's thread.

    Attributes:
        met: the other members that were connected since this node started.
        published: the members with an address. The loopback counts if no member has another address.
        dialable: those of them whose address has not failed, and members that this node reaches in another way.
        earlier: the members that run a release without relays.
    """

    def __init__(self, core: CoalitionCore, seen: Mapping[str, PeerConnection]) -> None:
        self._core, self._own = core, core.identity.member
        epoch = core.holdings.epoch
        self._members = frozenset(epoch.members if self._own in epoch.members else ())
        known = core.coalitions.addresses.get(core.coalition, {})
        self.addresses = {member: known.get(member, ()) for member in self._members}
        nodes = sorted(seen.items(), key=lambda item: (item[1].connected, not item[1].relay))
        self.met = {
            get_member_id(n): peer for n, peer in nodes if peer.since and get_member_id(n) in self._members
        }
        self.published = find_dialable_members(self.addresses) or {
            m for m, some in self.addresses.items() if some
        }
        direct = {member: peer.dialled for member, peer in self.met.items() if not peer.relay}
        self.dialable = set(self.published) - (self.met.keys() - direct.keys())
        if len(direct) < len(self.met) and all(direct.values()):
            # No member has dialled this node, although one needs a relay to reach it.
            self.dialable.discard(self._own)
        self.dialable |= {m for m, dialled in direct.items() if dialled or self._own not in self.dialable}
        versions = [(get_member_id(node), text) for node, text in core.node_versions.items()]
        self.earlier = {m for m, _ in versions} - {m for m, text in versions if text not in WITHOUT_RELAY}
        self._always = compute_connectivity(self._members, self.dialable, self.earlier)
        self._connected = {member: peer.since for member, peer in self.met.items() if peer.connected}
        self._away = self.dialable - {self._own, *self._connected}

    def find_relay(self, member: str) -> str:
        """The member through which this node reaches another one now; empty if there is none."""
        peer = self.met.get(member)
        return get_member_id(peer.relay) if peer is not None and peer.connected and peer.relay else ""

    def assess_connectivity(self) -> tuple[MemberConnectivity, list[str]]:
        """Who meets while the members that this node does not reach stay away, and the same in sentences."""
        mesh = compute_connectivity(self._members - self._away, self.dialable, self.earlier)
        lines = [self._explain_disconnected_members()] if self._always.apart else []
        if mesh.apart != self._always.apart:
            lines.append(
                f"{mesh.describe_unreachable_pairs()} without {join_member_names(self._away)},"
                " which this node cannot reach"
            )
        if mesh.depends_on not in self.published:
            mesh = MemberConnectivity(mesh.apart)
        elif self._connected:
            lines.append(
                f"every decision depends on {mesh.depends_on}, because the other members can connect only"
                " through it"
            )
        named = {member for pair in mesh.apart if self._own in pair for member in pair}
        missing = self._members - self.dialable - self._connected.keys() - named - {self._own}
        if missing and self._own not in self.dialable and self._connected:
            lines.append(
                f"no relay connects this node to {join_member_names(missing)}. The remote node is down, cannot reach a"
                " relay, or runs a version of Comity without relay support"
            )
        blocked = (self.published & find_dialable_members(self.addresses)) - self.dialable
        lines += [
            f"{member} has the address {', '.join(self.addresses[member])}, but it was reachable only"
            " through a relay. If this persists, check its firewall"
            for member in sorted(blocked)
        ]
        if len(self._members) > 1 and not self.met and self.published:
            if not find_dialable_members(self.addresses):
                lines.append(
                    "all addresses are loopback addresses. To connect members on other machines, one member"
                    f" must run `{ADD_ADDRESS}`"
                )
            elif self.published == {self._own}:
                own = ", ".join(self.addresses[self._own])
                lines.append(
                    "no member has connected to this node yet. If their nodes are running, check that they"
                    f" can reach {own}"
                )
        return mesh, lines

    def explain_missing_quorum(self) -> str:
        """Say why too few members can vote, although their nodes may run; otherwise return nothing.

        A node votes after it has read the records of a quorum, so it has to meet that many members.
        """
        core, count = self._core, len(self._members)
        epoch = core.holdings.epoch
        rule = (
            f"A node votes only after it has connected to a quorum of {epoch.quorum} members, including"
            " itself"
        )
        missed = Counter(member for pair in self._always.apart for member in pair)
        if lonely := [member for member in missed if count - missed[member] < epoch.quorum]:
            moved = (
                record.header.at for record in core.holdings.list_by_type(Address) if record.member in lonely
            )
            since = max([epoch.body.started, *moved])
            if count - sum(not self._has_voted(member, since) for member in lonely) < epoch.quorum:
                return f"{self._explain_disconnected_members()}. {rule}"
        asked, starting = self._find_members_still_starting()
        connected = 1 + len(self._connected)
        if connected - len(starting) < epoch.quorum <= connected:
            return (
                f"despite being connected, {join_member_names(starting)} did not vote on the request from"
                f" {format_utc_timestamp(asked)}. {rule}. Run `comity node status` on those nodes to see which members"
                " they cannot reach"
            )
        return ""

    def _explain_disconnected_members(self) -> str:
        reason = (
            f"{self._always.describe_unreachable_pairs()}, because this node has no working address for them"
        )
        if not self.dialable:
            return f"{reason}. One member must stop its node and run `{ADD_ADDRESS}`"
        apart = set[str]().union(*self._always.apart)
        needed = self.dialable if self.dialable <= self.earlier else apart & self.earlier
        return (
            f"{reason}, and the version of Comity at {join_member_names(needed)} does not support relays. Upgrade it to"
            " this version, or give an address to every member except one"
        )

    def _has_voted(self, member: str, since: int) -> bool:
        core = self._core
        return bool(
            core.store.find_by_kind("vote", coalition=core.coalition, member=member, since=since, limit=1)
        )

    def _find_members_still_starting(self) -> tuple[int, list[str]]:
        """The time of the newest held request, and the members that were connected long before it and not ready."""
        held = (
            tracked for tracked in self._core.requester.list_active_intents() if tracked.standing == "held"
        )
        newest = max(held, key=lambda tracked: tracked.asked_at, default=None)
        if newest is None:
            return 0, []
        asked = int(newest.asked_at)
        ready = (member for member, since in self._connected.items() if since + CATCHING_UP_S < asked)
        return asked, [
            m for m in ready if newest.declined.get(m) == "starting" and not self._has_voted(m, asked)
        ]
