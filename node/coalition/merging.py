"""Implements `comity coalition merge`, which combines copies of a coalition file that members signed in parallel.

With this command, each member can sign its own copy of a draft epoch, instead of passing a single file from member to
member. The merged file contains everything from all copies, and is verified like any other coalition file.

The order of the copies affects only two things: the coalition name, which is taken from the first copy, and the order
of each member's nodes and addresses.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from comity.attestation.authority.signing import merge_signatures
from comity.node.coalition.coalition_file import CoalitionFile, MemberEntry, NodeEntry
from comity.node.coalition.epoch_signing import finalize_draft_if_signed
from comity.node.coalition.file_verification import verify_coalition_file
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord


@dataclass(frozen=True, slots=True)
class CoalitionFileCopy:
    """One copy of a coalition file, with the label that identifies it in error messages."""

    source: str
    file: CoalitionFile


def merge_coalition_files(copies: Sequence[CoalitionFileCopy]) -> CoalitionFile:
    """Merge copies of a coalition file into one file that has all of their epochs, signatures, nodes, and records.

    Raises:
        `ConfigError`: if the copies belong to different coalitions, contain different drafts, or fail verification. The
            message identifies the files.
    """
    if not copies:
        raise ConfigError("No coalition files were specified.")
    for copy in copies:
        if copy.file.coalition is None:
            raise ConfigError(
                f"{copy.source} contains no epoch or draft. To draft a coalition, run `comity coalition new`."
            )
        try:
            verify_coalition_file(copy.file)
        except ConfigError as exc:
            raise ConfigError(f"{copy.source}: {exc}") from exc
        _require_same_coalition(copies[0], copy)
    epochs = _merge_epochs(copies)
    chain = [epochs[number] for number in sorted(epochs)]
    merged = CoalitionFile(
        name=copies[0].file.name,
        made=max(copy.file.made for copy in copies),
        members=_merge_members(copies),
        records=(*chain[:-1], *_merge_non_epoch_records(copies)),
        # Treat the latest epoch as a draft until `finalize_draft_if_signed` confirms that no signature is missing.
        draft=chain[-1],
    )
    return finalize_draft_if_signed(merged)


def _require_same_coalition(first: CoalitionFileCopy, other: CoalitionFileCopy) -> None:
    if other.file.coalition == first.file.coalition:
        return
    if first.file.epochs or other.file.epochs:
        raise ConfigError(f"{other.source} and {first.source} belong to different coalitions.")
    raise ConfigError(
        f"{other.source} and {first.source} contain different drafts, and each draft would create a separate"
        " coalition. Agree on one file, and have every member sign a copy of it."
    )


def _merge_epochs(copies: Sequence[CoalitionFileCopy]) -> dict[int, SignedRecord]:
    """Return the epoch records and drafts from all copies, keyed by epoch number, with their signatures combined."""
    by_number: dict[int, tuple[str, SignedRecord]] = {}
    for copy in copies:
        for record in filter(None, (*copy.file.epochs, copy.file.draft)):
            number = record.header.number
            source, existing = by_number.get(number, (copy.source, record))
            if existing.id != record.id:
                raise ConfigError(
                    f"{copy.source} and {source} contain different versions of epoch {number}. Agree on one"
                    " draft, and have every member sign a copy of it."
                )
            by_number[number] = (source, merge_signatures(existing, record))
    return {number: record for number, (_, record) in by_number.items()}


def _merge_non_epoch_records(copies: Sequence[CoalitionFileCopy]) -> list[SignedRecord]:
    """Merge the records, other than epochs, from several copies of a coalition file, removing duplicates.

    A member that signs two copies of the file creates two equivalent certificates for its node. The certificates have
    the same name and sequence number, so neither would be valid if the merged file contained both. Therefore, when
    records share a name and number, only the record with the smallest ID is kept. Records that have no name, such as
    votes on an epoch, can't conflict in this way.
    """
    named_records: dict[tuple[str, str, str, int], SignedRecord] = {}
    unnamed_records: dict[bytes, SignedRecord] = {}
    for record in sorted((r for copy in copies for r in copy.file.records), key=lambda r: r.id):
        header = record.header
        if header.kind != "epoch" and not header.name:
            unnamed_records[record.id] = record
        elif header.kind != "epoch":
            named_records.setdefault((header.member, header.kind, header.name, header.number), record)
    for copy in copies:
        for record in copy.file.get_records_by_kind("node_certificate"):
            header = record.header
            other = named_records[header.member, header.kind, header.name, header.number]
            if _get_certified_keys(other) != _get_certified_keys(record):
                raise ConfigError(
                    f"{copy.source} and another file certify different keys for {header.name} under the same"
                    f" certificate number ({header.number}). Ask {header.member} to confirm which file is"
                    " correct and sign that file again."
                )
    return [*named_records.values(), *unnamed_records.values()]


def _get_certified_keys(record: SignedRecord) -> tuple[Any, ...]:
    body = decode_body(record)
    return (body.node, body.key, body.transport_key) if isinstance(body, NodeCertificate) else ()


def _merge_members(copies: Sequence[CoalitionFileCopy]) -> tuple[MemberEntry, ...]:
    """Return one entry per member, containing the nodes listed for that member in any copy."""
    by_id: dict[str, MemberEntry] = {}
    for copy in copies:
        for entry in copy.file.members:
            existing = by_id.get(entry.id, entry)
            if (existing.keys, existing.namespaces) != (entry.keys, entry.namespaces):
                raise ConfigError(
                    f"{copy.source} and another file list different keys or namespaces for {entry.id}."
                )
            nodes = {node.node: node for node in existing.nodes}
            for node in entry.nodes:
                nodes[node.node] = _merge_node_entries(copy.source, nodes.get(node.node, node), node)
            by_id[entry.id] = MemberEntry(entry.id, entry.keys, entry.namespaces, tuple(nodes.values()))
    return tuple(by_id.values())


def _merge_node_entries(source: str, existing: NodeEntry, node: NodeEntry) -> NodeEntry:
    """Combine the addresses of two entries for the same node. Raise `ConfigError` if their keys differ."""
    if (existing.key, existing.transport_key) != (node.key, node.transport_key):
        raise ConfigError(f"{source} and another file list different keys for {node.node}.")
    addresses = tuple(dict.fromkeys((*existing.addresses, *node.addresses)))
    return NodeEntry(node.node, node.key, node.transport_key, addresses)
