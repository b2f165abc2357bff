"""Warns if members can't reach each other for lack of addresses, or if they all depend on a single relay.

Two nodes can communicate if one can connect to the other, or if both can reach a third node that relays. For a draft
epoch, reachability is derived from the members' published addresses alone. A running node also uses the connections
that it has observed (see `comity.node.views.connectivity`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from itertools import combinations
from typing import Final

from comity.node.coalition.warnings import FileWarning, build_file_warning
from comity.node.node_dir.address import is_local

ADD_ADDRESS_COMMAND: Final = "comity node start --address HOST:PORT"


@dataclass(frozen=True, slots=True)
class MemberConnectivity:
    """A summary of which members of a coalition can reach each other.

    Attributes:
        unreachable_pairs: the pairs of members that can't reach each other.
        depends_on: the only member that accepts connections, if other members relay through it. Otherwise empty.
    """

    unreachable_pairs: tuple[tuple[str, str], ...] = ()
    depends_on: str = ""

    def describe_unreachable_pairs(self) -> str:
        """Describe the pairs of members that can't reach each other, for use in a message."""
        affected = {member for pair in self.unreachable_pairs for member in pair}
        return f"{join_member_names(affected)} can't reach each other"


def compute_connectivity(members: AbstractSet[str], dialable: AbstractSet[str]) -> MemberConnectivity:
    """Determine which members can reach each other, given the `dialable` members that accept connections."""
    relays = dialable & members
    relayed_pairs = tuple(combinations(sorted(members - relays), 2))
    if not relays:
        return MemberConnectivity(unreachable_pairs=relayed_pairs)
    if len(relays) == 1 and relayed_pairs:
        return MemberConnectivity(depends_on=min(relays))
    return MemberConnectivity()


def find_dialable_members(addresses: Mapping[str, Sequence[str]]) -> frozenset[str]:
    """Return the members that publish an address that is reachable from other machines."""
    return frozenset(member for member, published in addresses.items() if not all(map(is_local, published)))


def check_connectivity(addresses: Mapping[str, Sequence[str]]) -> list[FileWarning]:
    """Return warnings if, given their published addresses, members can't reach each other or depend on one relay."""
    connectivity = compute_connectivity(addresses.keys(), find_dialable_members(addresses))
    if connectivity.unreachable_pairs:
        reason = ", because no member has an address"
        if any(addresses.values()):
            reason = (
                f" across machines{reason} other than a loopback address, which works only if all nodes run on"
                " the same machine"
            )
        hint = f"only one member needs an address that the others can reach; to set one, run: {ADD_ADDRESS_COMMAND}"
        return [
            build_file_warning(
                "addresses", "cannot_meet", f"{connectivity.describe_unreachable_pairs()}{reason}", hint
            )
        ]
    if connectivity.depends_on:
        text = (
            f"every decision depends on {connectivity.depends_on}, because it is the only member with an address"
            " and relays traffic between the others"
        )
        hint = f"to add a second relay, have another member run: {ADD_ADDRESS_COMMAND}"
        return [build_file_warning("addresses", "one_relay", text, hint)]
    return []


def join_member_names(members: Iterable[str]) -> str:
    """Join member names in sorted order as an English list, such as "a, b, and c"."""
    *first, last = sorted(members)
    return f"{', '.join(first)}{',' if first[1:] else ''} and {last}" if first else last
