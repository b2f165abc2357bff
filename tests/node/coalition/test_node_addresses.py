"""Tests how nodes announce their addresses, so that members who joined at different times can find each other."""

from __future__ import annotations

from comity.node.coalition.node_addresses import (
    get_published_addresses,
    merge_addresses,
    publish_addresses,
    select_addresses_to_store,
)
from comity.node.core.core import CoalitionCore
from comity.node.core.outgoing import GovernanceChanged
from memory_coalition import NORTH, SOUTH, MemoryCoalition
from virtual_time_nodes import create_standalone_core

IP_ADDRESS = "/ip4/10.0.0.1/tcp/4001"
DNS_ADDRESS = "/dns4/node.example/tcp/4001"
NODE = f"spiffe://{NORTH}/node/n1"


def share_records(north: CoalitionCore, south: CoalitionCore) -> dict[str, tuple[str, ...]]:
    """Give all that one node holds to another, and return the addresses that it learns."""
    south.admit_records(record.record for record in north.record_set.state)
    return get_published_addresses(south)


def test_latest_announcement_replaces_or_clears_node_addresses() -> None:
    coalition = MemoryCoalition()
    north = create_standalone_core(coalition, NORTH)
    south = create_standalone_core(coalition, SOUTH)
    assert share_records(north, south) == {}
    publish_addresses(north, ())
    assert not north.record_set.state.count("address"), "there is nothing to end"
    for addresses in ((IP_ADDRESS,), (DNS_ADDRESS, IP_ADDRESS)):
        publish_addresses(north, addresses)
        assert share_records(north, south) == {NODE: addresses}
    publish_addresses(north, ())
    assert share_records(north, south) == {NODE: ()}
    publish_addresses(north, (IP_ADDRESS,))
    assert share_records(north, south) == {NODE: (IP_ADDRESS,)}


def test_unchanged_addresses_are_announced_once() -> None:
    north = create_standalone_core(MemoryCoalition(), NORTH)
    for _ in range(3):
        publish_addresses(north, (IP_ADDRESS,))
    assert north.record_set.state.count("address") == 1


def test_new_address_triggers_immediate_refresh() -> None:
    north = create_standalone_core(MemoryCoalition(), NORTH)
    publish_addresses(north, (IP_ADDRESS,))
    assert GovernanceChanged() in north.drain_outbox(), "the node would read it a minute later"


def test_undialable_addresses_are_skipped() -> None:
    north = create_standalone_core(MemoryCoalition(), NORTH)
    publish_addresses(north, ("/unix/socket", "/ip4/10.0.0.1/tcp/0", IP_ADDRESS, "words"))
    assert get_published_addresses(north) == {NODE: (IP_ADDRESS,)}


def test_coalition_file_tracks_whether_node_has_public_address() -> None:
    local = ("/ip4/127.0.0.1/tcp/4001",)
    assert select_addresses_to_store(local, (IP_ADDRESS,)) == (IP_ADDRESS, *local)
    assert (
        select_addresses_to_store((), local)
        == select_addresses_to_store(local, local)
        == select_addresses_to_store(local, None)
        == local
    )
    assert select_addresses_to_store((IP_ADDRESS,), (DNS_ADDRESS,)) == (IP_ADDRESS,)
    assert select_addresses_to_store((IP_ADDRESS,), ()) == ()
    assert select_addresses_to_store((), (IP_ADDRESS,) * 9) == (IP_ADDRESS,) * 8
    assert select_addresses_to_store((), local * 9) == local * 8


def test_coalition_file_addresses_precede_announced_addresses() -> None:
    listed = {"a": (IP_ADDRESS,), "b": ()}
    assert merge_addresses(
        listed, {"a": (DNS_ADDRESS, IP_ADDRESS), "b": (DNS_ADDRESS,), "c": (IP_ADDRESS,)}
    ) == {
        "a": (IP_ADDRESS, DNS_ADDRESS),
        "b": (DNS_ADDRESS,),
        "c": (IP_ADDRESS,),
    }
