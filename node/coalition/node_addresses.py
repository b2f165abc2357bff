"""Publishes this node's addresses as a record, and merges those that nodes state with those in the coalition file.

Every node learns the addresses of all others from these records, also of members that joined later than itself.
"""

from __future__ import annotations

from collections.abc import Mapping

from comity.attestation.authority.authoring import NO_SALT
from comity.node.core.core import CoalitionCore
from comity.node.node_dir.address import ADDRESSES_MAX, is_local, parse_dial_address
from comity.protocol.bodies.governance import Address, NodeCertificate
from comity.protocol.serialization.verified import VerifiedRecord


def get_published_addresses(core: CoalitionCore) -> dict[str, tuple[str, ...]]:
    """The addresses that nodes state, by the name of the node. Those that cannot be dialled are left out.

    A node that has withdrawn its addresses has an empty entry.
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
    """The addresses that a coalition file lists, and after them those that each node states."""
    return {
        node: tuple(dict.fromkeys((*listed.get(node, ()), *published.get(node, ()))))[:ADDRESSES_MAX]
        for node in listed.keys() | published.keys()
    }


def select_addresses_to_store(listed: tuple[str, ...], published: tuple[str, ...] | None) -> tuple[str, ...]:
    """The addresses of a node for the coalition file, by which drafts tell who can meet.

    Listed addresses stay unless the node has withdrawn its own. If they are all loopback, better ones are added.
    """
    if published is None:
        return listed
    if all(map(is_local, listed)) and not all(map(is_local, published)):
        return (*published, *listed)[:ADDRESSES_MAX]
    return published and (listed or published[:ADDRESSES_MAX])


def publish_addresses(core: CoalitionCore, addresses: tuple[str, ...]) -> None:
    """Publish the addresses of this node, unless its newest record says the same. They hold as long as its certificate.

    Without an address, the record before ends.
    """
    identity, now = core.identity.signing_identity, core.clock.now()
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
        addresses, until = published.body.addresses, now
    if published is None or (published.body.addresses, published.body.not_after) != (addresses, until):
        body = Address(salt=NO_SALT, addresses=addresses, not_after=until)
        # The time is a number that a restored node has not used.
        number = max(now, published.header.number + 1) if published is not None else now
        core.publish([identity.create_record("address", body, now, name="address", number=number)])


def _find_latest_address_records(core: CoalitionCore) -> dict[str, VerifiedRecord[Address]]:
    """The record of each node with the highest number. Records with the same number do not count."""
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
