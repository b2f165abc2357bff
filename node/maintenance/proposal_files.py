"""Maintains the `proposals` directory, where each proposed next epoch is saved as a coalition file.

A running node writes these files so that people can review a proposal and sign it with `comity coalition sign`. The
node picks up the signatures from the files, and reloads the proposals when it starts.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from comity.attestation.authority.signing import merge_signatures
from comity.attestation.state_machines.next_epoch import EpochDraft
from comity.node.coalition.coalition_file import (
    CoalitionFile,
    MemberEntry,
    NodeEntry,
    read_coalition_file,
    write_coalition_file,
)
from comity.node.coalition.file_verification import get_new_members
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.errors import ConfigError, DecodeError, VerificationError
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord

if TYPE_CHECKING:
    from comity.node.core.core import CoalitionCore


def get_proposal_path(home: NodeDirectory, draft: bytes) -> Path:
    return home.proposals / f"{draft.hex()[:16]}.toml"


def build_proposal_files(core: CoalitionCore, file: CoalitionFile) -> dict[bytes, CoalitionFile]:
    """Build a `coalition.toml` for each proposed next epoch, keyed by the proposal's record ID.

    `file` is the node's current `coalition.toml`. A proposal is included only if it directly follows the last epoch in
    that file. This runs on the worker thread.
    """
    newest = file.epochs[-1].id if file.epochs else None
    drafts = (draft for draft in core.epoch_chooser.drafts if draft.verified.body.previous == newest)
    return {draft.record.id: _build_file_with_draft(core, file, draft) for draft in drafts}


def _build_file_with_draft(core: CoalitionCore, file: CoalitionFile, draft: EpochDraft) -> CoalitionFile:
    body = draft.verified.body
    invitee_records = core.epoch_chooser.get_invitee_records(draft.record.id)
    records = {
        record.id: record
        for record in (*file.records, *invitee_records, *core.record_set.list_governing_records(body))
    }
    member_entries = {entry.id: entry for entry in file.members}
    for member in body.members:
        nodes = (
            member_entries[member.id].nodes
            if member.id in member_entries
            else _build_invitee_node_entries(invitee_records, member.id)
        )
        member_entries[member.id] = MemberEntry(member.id, member.keys, member.namespaces, nodes)
    return CoalitionFile(
        file.name, draft.started, tuple(member_entries.values()), tuple(records.values()), draft.record
    )


def _build_invitee_node_entries(records: tuple[SignedRecord, ...], member: str) -> tuple[NodeEntry, ...]:
    """Return an invitee's nodes, each with the keys from its newest certificate.

    There may be several certificates for a node, because the invitee may have been a member before.
    """
    nodes: dict[str, NodeEntry] = {}
    for record in sorted(records, key=lambda record: (record.header.at, record.header.number)):
        body = decode_body(record) if record.header.member == member else None
        if isinstance(body, NodeCertificate):
            nodes[body.node] = NodeEntry(body.node, body.key, body.transport_key, ())
    return tuple(nodes.values())


def sync_proposal_files(home: NodeDirectory, files: Mapping[bytes, CoalitionFile]) -> list[SignedRecord]:
    """Write a file for each currently proposed next epoch, and delete all other proposal files.

    Returns:
        The proposed epochs whose saved files have signatures that the node didn't know about yet.

    Raises:
        `ConfigError`: if a file can't be written.
    """
    if not files and not home.proposals.exists():
        return []
    home.proposals.mkdir(mode=0o700, exist_ok=True)
    signed: list[SignedRecord] = []
    for draft, file in files.items():
        path = get_proposal_path(home, draft)
        merged = _merge_with_saved_proposal(_try_read_proposal(path), file)
        if merged.draft is not None and file.draft is not None and merged.draft != file.draft:
            signed.append(merged.draft)
        if merged != _try_read_proposal(path):
            write_coalition_file(path, merged)
    current_paths = {get_proposal_path(home, draft) for draft in files}
    for path in set(home.proposals.glob("*.toml")) - current_paths:
        path.unlink(missing_ok=True)
    return signed


def _merge_with_saved_proposal(saved: CoalitionFile | None, file: CoalitionFile) -> CoalitionFile:
    """Merge the file for a proposed epoch with the copy that was saved earlier, and return the result.

    The saved copy contributes any signatures, records, and addresses that the new file lacks.
    """
    if saved is None or saved.draft is None or file.draft is None or saved.draft.id != file.draft.id:
        return file
    members = {entry.id: entry for entry in file.members}
    for entry in saved.members:
        if entry.id in members and len(entry.nodes) >= len(members[entry.id].nodes):
            members[entry.id] = replace(members[entry.id], nodes=entry.nodes)
    records = {record.id: record for record in (*file.records, *saved.records)}
    draft = merge_signatures(file.draft, saved.draft)
    return replace(file, members=tuple(members.values()), records=tuple(records.values()), draft=draft)


def _try_read_proposal(path: Path) -> CoalitionFile | None:
    if not path.exists():
        return None
    try:
        return read_coalition_file(path)
    except ConfigError as exc:
        # Imported here, because remote commands use this module without the `node` extra.
        import structlog

        log = structlog.get_logger("comity.node")
        log.warning("proposal_unreadable", detail=str(exc))
        return None


def resume_proposals(core: CoalitionCore, home: NodeDirectory) -> None:
    """Reload the proposed epochs that the node saved in its directory before it restarted, skipping obsolete ones."""
    for path in sorted(home.proposals.glob("*.toml")):
        file = _try_read_proposal(path)
        if file is None or file.draft is None:
            continue
        invitees = get_new_members(file)
        try:
            core.epoch_chooser.add_draft(file.draft, [r for r in file.records if r.header.member in invitees])
        except (VerificationError, DecodeError) as exc:
            import structlog

            log = structlog.get_logger("comity.node")
            log.info("proposal_over", file=path.name, detail=str(exc))
