"""Writes a node directory's `coalition.toml` and roots, and keeps them in sync with the running node.

The files are first written when the node joins a coalition. A running node then updates them with the epochs, keys, and
addresses that it learns. As a result, the files that an operator gives to others always include the node's current
epoch. The roots of earlier epochs are retained, because they are needed to verify bundles from those epochs.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

from comity.attestation.authority.signing import compute_key_id
from comity.attestation.bundles.roots import format_roots
from comity.node.coalition.cards import read_card, write_card
from comity.node.coalition.coalition_file import (
    NODES_MAX,
    CoalitionFile,
    MemberEntry,
    NodeEntry,
    read_coalition_file,
    write_coalition_file,
)
from comity.node.coalition.epoch_signing import decode_epoch, find_node_certificate
from comity.node.coalition.next_epoch_drafts import update_card_key
from comity.node.coalition.node_addresses import get_published_addresses, select_addresses_to_store
from comity.node.core.core import CoalitionCore
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import WORLD_READABLE, translate_os_errors, write_file
from comity.protocol.bodies.governance import Member, NodeCertificate
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord


def write_roots(home: NodeDirectory, file: CoalitionFile) -> None:
    """Write a roots file for every epoch, and write the latest epoch's roots to `roots.toml`.

    Raises:
        `ConfigError`: if the coalition has no signed epoch yet, or a file can't be written.
    """
    folder = home.get_epoch_roots_path(0).parent
    with translate_os_errors(folder, "made"):
        for directory in (home.coalitions_dir, home.folder, folder) if home.coalition_dir_name else (folder,):
            directory.mkdir(mode=0o700, exist_ok=True)
    texts = {
        home.get_epoch_roots_path(number): file.build_roots(number) for number in range(len(file.epochs))
    }
    for path, roots in (texts | {home.roots: file.build_roots()}).items():
        text = format_roots(roots).encode()
        # Skip unchanged files, because the roots of earlier epochs never change and every write waits for the disk.
        if not path.is_file() or path.read_bytes() != text:
            write_file(path, text, mode=WORLD_READABLE)


def save_coalition(home: NodeDirectory, file: CoalitionFile) -> None:
    """Write the roots and the coalition file to a node directory.

    The coalition file is written last, because its presence is what makes the node a member.

    Raises:
        `ConfigError`: for the same reasons as `write_roots` and `write_coalition_file`.
    """
    write_roots(home, file)
    write_coalition_file(home.coalition, file)


@dataclass(frozen=True, slots=True)
class GovernanceRecords:
    """The signed records that define one coalition's membership and policies, as known to this node.

    Attributes:
        epochs: The current chain of epochs, starting with the first.
        bodies: The taxonomies and policies of those epochs.
        commits: For epochs that a quorum adopted by ballot, the signed records of the members' final votes.
        addresses: The addresses that nodes have announced, by node name.
    """

    epochs: tuple[SignedRecord, ...]
    bodies: tuple[SignedRecord, ...]
    certificates: tuple[SignedRecord, ...]
    commits: tuple[SignedRecord, ...] = ()
    addresses: Mapping[str, tuple[str, ...]] = field(default_factory=dict[str, tuple[str, ...]])

    @classmethod
    def from_core(cls, core: CoalitionCore) -> GovernanceRecords | None:
        """Collect a coalition's epochs, policies, and node certificates from the running node's state.

        Return `None` if the latest epoch's taxonomy or policies haven't arrived yet. This runs on the worker thread.
        """
        record_set = core.record_set
        if record_set.list_missing_governance_digests():
            return None
        bodies: dict[bytes, SignedRecord] = {}
        for state in record_set.epochs.values():
            bodies |= {record.id: record for record in record_set.list_governing_records(state.body)}
        certificates = [
            record
            for member in record_set.epoch.members
            for record in core.store.find_by_kind("node_certificate", coalition=core.coalition, member=member)
        ]
        commits = tuple(commit for state in record_set.epochs.values() for commit in state.commits)
        records = (tuple(bodies.values()), tuple(certificates), commits)
        return cls(record_set.list_epoch_records(), *records, get_published_addresses(core))


def merge_governance_records(file: CoalitionFile, governance: GovernanceRecords) -> CoalitionFile:
    """Return a coalition file extended with the newer epochs, nodes, and keys that the node has learned about.

    The file needs current node keys because new epochs are drafted from it. If an epoch lists an outdated key for a
    node, that node can't vote on configuration changes.

    Raises:
        `ConfigError`: if the node's chain of epochs differs from the file's.
    """
    epochs = governance.epochs
    for known, epoch in zip(file.epochs, epochs, strict=False):
        if known.id != epoch.id:
            raise ConfigError(
                f"Epoch {known.header.number} on the node differs from epoch {known.header.number} in the"
                " coalition file."
            )
    if len(epochs) < len(file.epochs) or not epochs:
        return file
    newest = decode_epoch(epochs[-1])
    member_entries = {entry.id: entry for entry in file.members}
    records = {record.id: record for record in file.records}
    if len(epochs) > len(file.epochs):
        records |= {record.id: record for record in (*epochs, *governance.bodies, *governance.commits)}
        current_members = {member.id for member in newest.members}
        former = {member.id for record in epochs for member in decode_epoch(record).members} - current_members
        member_entries = {member: entry for member, entry in member_entries.items() if member not in former}
    for member in newest.members:
        entry = member_entries.get(member.id)
        if entry is not None and entry.nodes:
            keys = {compute_key_id(key) for key in member.keys}
            signed = [record for record in governance.certificates if record.header.key in keys]
            certificates = [
                c for c in _select_latest_certificates(member, signed) if _is_renewed(file, entry, c)
            ]
        else:
            certificates = _select_latest_certificates(member, governance.certificates)
        nodes = _apply_renewed_keys(
            entry.nodes if entry is not None else (), tuple(map(_to_node_entry, certificates))
        )
        records |= {record.id: record for record in certificates}
        addressed_nodes = (
            replace(n, addresses=select_addresses_to_store(n.addresses, governance.addresses.get(n.node)))
            for n in nodes
        )
        member_entries[member.id] = MemberEntry(
            member.id, member.keys, member.namespaces, tuple(addressed_nodes)
        )
    draft = file.draft if file.draft is not None and file.draft.header.number >= len(epochs) else None
    return CoalitionFile(file.name, file.made, tuple(member_entries.values()), tuple(records.values()), draft)


def _select_latest_certificates(member: Member, certificates: Iterable[SignedRecord]) -> list[SignedRecord]:
    """Return the newest certificate for each of a member's nodes, up to `NODES_MAX` nodes."""
    newest: dict[str, SignedRecord] = {}
    for record in certificates:
        current = newest.get(record.header.name)
        if record.header.member == member.id and (
            current is None or _get_issue_order(current) < _get_issue_order(record)
        ):
            newest[record.header.name] = record
    return list(newest.values())[:NODES_MAX]


def _get_issue_order(certificate: SignedRecord) -> tuple[int, int]:
    return certificate.header.at, certificate.header.number


def _is_renewed(file: CoalitionFile, entry: MemberEntry, certificate: SignedRecord) -> bool:
    """Check whether a certificate gives a node new keys, compared with the keys listed in `coalition.toml`.

    The certificate counts only if it was issued later than the file's certificate for that node.
    """
    new = _to_node_entry(certificate)
    for node in entry.nodes:
        if node.node == new.node and (node.key, node.transport_key) != (new.key, new.transport_key):
            previous = find_node_certificate(file.records, node.node, node.key)
            return previous is None or _get_issue_order(previous) < _get_issue_order(certificate)
    return False


def _apply_renewed_keys(
    nodes: tuple[NodeEntry, ...], renewed: tuple[NodeEntry, ...]
) -> tuple[NodeEntry, ...]:
    """Update a member's list of nodes with the new keys in `renewed`, keeping each node's addresses.

    If the member has no nodes listed yet, return `renewed` itself.
    """
    newer = {node.node: node for node in renewed}
    return tuple(replace(newer.get(n.node, n), addresses=n.addresses) for n in nodes) or renewed


def _to_node_entry(certificate: SignedRecord) -> NodeEntry:
    body = decode_body(certificate)
    if not isinstance(body, NodeCertificate):
        raise ConfigError(f"Record {certificate.id.hex()[:16]} is not a node certificate.")
    return NodeEntry(body.node, body.key, body.transport_key, ())


def update_coalition_files(home: NodeDirectory, governance: GovernanceRecords) -> bool:
    """Update a node directory's coalition file, roots, and card with the newer epochs and keys in `governance`.

    Returns:
        Whether anything changed.

    Raises:
        `ConfigError`: if the coalition file or the card can't be read or written, or if an epoch in the coalition file
            differs from the epoch with the same number in `governance`.
    """
    file = read_coalition_file(home.coalition)
    updated_file = merge_governance_records(file, governance)
    if updated_file == file and home.get_epoch_roots_path(len(file.epochs) - 1).exists():
        return False
    save_coalition(home, updated_file)
    card = read_card(home.card)
    # The latest epoch may give the organization a different key.
    if (updated_card := update_card_key(file, updated_file, card)) != card:
        write_card(home.card, updated_card)
    return True
