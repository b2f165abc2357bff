"""Publishes this node's addresses, and merges published addresses with those in the coalition file.

Each node publishes its network addresses as a signed record. From these records, every node learns the addresses of all
other nodes, including those of members that joined later than it did.
"""

from __future__ import annotations

from collections.abc import Mapping

from comity.attestation.authority.authoring import NO_SALT
from comity.node.core.core import CoalitionCore
from comity.node.node_dir.address import ADDRESSES_MAX, is_local, parse_dial_address
from comity.protocol.bodies.governance import Address, NodeCertificate
from comity.protocol.serialization.verified import VerifiedRecord


def get_published_addresses(core: CoalitionCore) -> dict[str, tuple[str, ...]]:
    """Return the addresses that each node has published, keyed by node name.

    Addresses that can't be dialed are omitted. A node that has withdrawn its addresses maps to an empty tuple.
    """
    now = core.clock.now()
    return {
        node: tuple(filter(_is_dialable, record.body.addresses)) if now < record.body.not_after else ()
        for node, record in _find_latest_address_records(core).items()
        if not record.header.at < record.body.not_after <= now
    }


def merge_addresses(
    listed: Mapping[str, tuple[str, ...]], published: Mapping[str, tuple[str, ...]]
) -> dict[str, tuple[str, ...]]:
    """Return each node's addresses from the coalition file, followed by the addresses that it published."""
    return {
        node: tuple(dict.fromkeys((*listed.get(node, ()), *published.get(node, ()))))[:ADDRESSES_MAX]
        for node in listed.keys() | published.keys()
    }


def select_addresses_to_store(listed: tuple[str, ...], published: tuple[str, ...] | None) -> tuple[str, ...]:
    """Choose which of a node's addresses to store in the coalition file.

    `listed` are the addresses that the file already has, and `published` are those that the node has announced. The
    result is normally `listed`, with two exceptions:

    - If the node has withdrawn its published addresses, the result is empty.
    - If `listed` has only loopback addresses and `published` has a non-loopback address, the result is `published`
      followed by `listed`.

    The choice matters when an epoch is drafted, because Comity uses the stored addresses to check which nodes can reach
    each other.
    """
    if published is None:
        return listed
    if all(map(is_local, listed)) and not all(map(is_local, published)):
        return (*published, *listed)[:ADDRESSES_MAX]
    return published and (listed or published[:ADDRESSES_MAX])


def publish_addresses(core: CoalitionCore, addresses: tuple[str, ...]) -> None:
    """Publish this node's addresses as a signed record, unless its latest record is already up to date.

    The record is valid for as long as the node's certificate. If `addresses` is empty, the previously published
    addresses are withdrawn.
    """
    identity = core.identity.signing_identity
    now = core.clock.now()
    certificate = core.record_set.get(identity.authority, NodeCertificate)
    if (
        certificate is None
        or core.is_disk_reverted
        or core.identity.member not in core.record_set.epoch.members
    ):
        return
    published = _find_latest_address_records(core).get(core.identity.node)
    until = certificate.body.not_after
    if not addresses:
        if published is None or published.body.not_after <= now:
            return
        addresses = published.body.addresses
        until = now
    if published is None or (published.body.addresses, published.body.not_after) != (addresses, until):
        body = Address(salt=NO_SALT, addresses=addresses, not_after=until)
        # The current time serves as the record number, because even a node that was restored from a backup has not used
        # that number yet.
        number = max(now, published.header.number + 1) if published is not None else now
        core.publish([identity.create_record("address", body, now, name="address", number=number)])


def _find_latest_address_records(core: CoalitionCore) -> dict[str, VerifiedRecord[Address]]:
    """Return each node's highest-numbered address record, ignoring conflicting records that share a number."""
    by_node: dict[str, VerifiedRecord[Address]] = {}
    for record in core.record_set.list_by_type(Address):
        certificate = core.record_set.get(record.authority, NodeCertificate)
        if certificate is None or core.record_set.state.find_conflicting_records(record):
            continue
        latest = by_node.get(certificate.body.node)
        if latest is None or latest.header.number < record.header.number:
            by_node[certificate.body.node] = record
    return by_node


def _is_dialable(address: str) -> bool:
    try:
        return parse_dial_address(address) == address
    except ValueError:
        return False
