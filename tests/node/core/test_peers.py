"""Tests how a node selects its peers, and that one member's certificates can't disconnect another member."""

from __future__ import annotations

from typing import Any

import pytest

from comity.attestation.authority.authoring import NO_SALT
from comity.gossip.transport import PEERS_MAX, validate_peers
from comity.node.core.core import CoalitionCore
from comity.node.core.identity import NodeIdentity
from comity.node.core.peers import build_peer_list, get_expired_peers, get_former_member_nodes
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.limits import NODES_PER_MEMBER_MAX
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from core_callbacks import DENY_ALL
from manual_clock import ManualClock
from memory_coalition import (
    BOARD,
    ENGINES,
    INSTITUTE,
    NORTH,
    SOUTH,
    START,
    YEAR,
    MemoryCoalition,
    MemoryOrganization,
    derive_test_key,
)
from memory_store import MemoryStore
from next_epochs import build_next_epoch, sign_ballot_commits

ADDRESS = "/ip4/192.0.2.1/tcp/4001"
HONEST = {f"spiffe://{name}/node/n1" for name in (INSTITUTE, BOARD)}


def derive_transport_key(member: str) -> bytes:
    return sha256(f"transport {member}".encode())


def create_north_core(coalition: MemoryCoalition, *records: SignedRecord) -> CoalitionCore:
    identity = NodeIdentity(NORTH, f"spiffe://{NORTH}/node/n1", coalition[NORTH].node)
    core = CoalitionCore(
        identity, MemoryStore(), ManualClock(START), ENGINES, (coalition.genesis,), callbacks=DENY_ALL
    )
    core.admit_records([*coalition.common, *records])
    return core


def create_certificate(
    member: MemoryOrganization, node: str, at: int, transport: bytes, **changes: Any
) -> SignedRecord:
    body = NodeCertificate(
        salt=NO_SALT,
        node=f"spiffe://{member.name}/node/{node}",
        key=derive_test_key(f"{member.name}/{node}/{at}").public_key,
        transport_key=transport,
        not_before=changes.get("not_before", START - YEAR),
        not_after=changes.get("not_after", START + YEAR),
    )
    return member.owner.create_record("node_certificate", body, at, name=node)


@pytest.mark.slow
def test_member_with_too_many_nodes_is_limited_to_its_newest() -> None:
    """Its newest few are peers, and everybody else stays one."""
    coalition = MemoryCoalition()
    south = coalition[SOUTH]
    certificates = [
        create_certificate(south, f"x{n}", START - 1_000 + n, sha256(f"x{n}".encode()))
        for n in range(PEERS_MAX + 40)
    ]
    peers = build_peer_list(create_north_core(coalition, *certificates), {})
    validate_peers(peers, derive_transport_key(NORTH))
    names = {peer.name for peer in peers}
    assert names >= HONEST
    newest = {record.header.name for record in certificates[-NODES_PER_MEMBER_MAX:]}
    assert names - HONEST == {f"spiffe://{SOUTH}/node/{name}" for name in newest}


def test_newest_valid_certificate_of_each_node_is_used() -> None:
    coalition = MemoryCoalition()
    south = coalition[SOUTH]
    renewed_certificates = [
        create_certificate(south, "n1", START - 1_000 + n, sha256(f"n1 {n}".encode()))
        for n in range(2 * NODES_PER_MEMBER_MAX)
    ]
    later = create_certificate(south, "n1", START, sha256(b"later"), not_before=START + 60)
    second = create_certificate(south, "n2", START - 5_000, sha256(b"n2"))
    core = create_north_core(coalition, *renewed_certificates, later, second)
    transport_keys = {
        peer.name: peer.transport_key for peer in build_peer_list(core, {}) if SOUTH in peer.name
    }
    assert transport_keys == {
        f"spiffe://{SOUTH}/node/n1": sha256(f"n1 {len(renewed_certificates) - 1}".encode()),
        f"spiffe://{SOUTH}/node/n2": sha256(b"n2"),
    }
    core.admit_records([south.revoke(renewed_certificates[-1].id)])
    transport_keys = {
        peer.name: peer.transport_key for peer in build_peer_list(core, {}) if SOUTH in peer.name
    }
    assert transport_keys[f"spiffe://{SOUTH}/node/n1"] == sha256(
        f"n1 {len(renewed_certificates) - 2}".encode()
    )


def test_certifying_another_members_transport_key_does_not_displace_it() -> None:
    """Neither the one whose key it is nor we lose a connection by it."""
    coalition = MemoryCoalition()
    south = coalition[SOUTH]
    for at in (START, START - 2 * YEAR):
        copies = [
            create_certificate(south, f"x{n}", at, derive_transport_key(name))
            for n, name in enumerate((INSTITUTE, NORTH))
        ]
        known: dict[str, tuple[str, ...]] = dict.fromkeys(HONEST, (ADDRESS,))
        peers = build_peer_list(create_north_core(coalition, *copies), known)
        assert {peer.name for peer in validate_peers(peers, derive_transport_key(NORTH)).values()} >= HONEST
        if at == START:
            peers = build_peer_list(create_north_core(coalition, *copies), {})
            assert {
                peer.name for peer in validate_peers(peers, derive_transport_key(NORTH)).values()
            } >= HONEST


def test_suspended_node_becomes_peer_again_when_suspension_expires() -> None:
    coalition = MemoryCoalition()
    certificate = coalition[BOARD].certificate
    suspension = coalition[SOUTH].suspend(certificate.id, START + 50)
    for until, is_peer in ((START + 1, False), (START, True)):
        core = create_north_core(coalition, suspension, coalition[BOARD].suspend(certificate.id, until))
        assert (f"spiffe://{BOARD}/node/n1" in {peer.name for peer in build_peer_list(core, {})}) is is_peer


def test_node_with_expired_certificate_stays_peer_to_deliver_renewal() -> None:
    """Only if its member has no other node, and nobody took the certificate back."""
    coalition = MemoryCoalition()
    south = coalition[SOUTH]
    node = f"spiffe://{SOUTH}/node/n1"
    core = create_north_core(coalition)
    later = START + 2 * YEAR
    core.clock = ManualClock(later)
    assert {peer.name for peer in build_peer_list(core, {})} == {*HONEST, node}
    assert get_expired_peers(core).keys() == {*HONEST, node}
    renewed_certificate = create_certificate(
        south, "n1", later, derive_transport_key(SOUTH), not_after=later + YEAR
    )
    core.admit_records([renewed_certificate])
    assert get_expired_peers(core).keys() == HONEST
    assert {peer.name for peer in build_peer_list(core, {}) if peer.in_force} == {node}
    core.admit_records([coalition[BOARD].revoke(coalition[BOARD].certificate.id)])
    assert {peer.name for peer in build_peer_list(core, {})} == {f"spiffe://{INSTITUTE}/node/n1", node}


def test_dismissed_member_stays_former_peer_after_certificate_expires() -> None:
    coalition = MemoryCoalition(ballots=True)
    others = (NORTH, SOUTH, INSTITUTE)
    core = create_north_core(coalition)
    node = f"spiffe://{BOARD}/node/n1"
    epoch = build_next_epoch(coalition, START, signers=others, certificate="ballot", without=(BOARD,))
    core.accept_epoch(epoch, sign_ballot_commits(coalition, epoch, others))
    # It is not relayed, although its certificate lasts.
    assert {peer.name for peer in build_peer_list(core, {}) if not peer.in_force} == {node}
    core.clock = ManualClock(START + 2 * YEAR)
    assert get_former_member_nodes(core) == {node}
    assert node in {peer.name for peer in build_peer_list(core, {})}
    core.admit_records([coalition[BOARD].revoke(coalition[BOARD].certificate.id)])
    assert node not in {peer.name for peer in build_peer_list(core, {})}


@pytest.mark.parametrize("more", [ADDRESS, "/ip6/2001:db8::1%eth0/tcp/1", "/ip4/192.0.2.1/tcp/0", "words"])
def test_invalid_and_excess_addresses_are_dropped(more: str) -> None:
    known = dict.fromkeys(HONEST, (more, *[ADDRESS] * 8))
    peers = build_peer_list(create_north_core(MemoryCoalition()), known)
    assert {peer.addresses for peer in peers if peer.name in HONEST} == {(ADDRESS,) * 8}
