"""Cosigns other members' checkpoints as their witness, and publishes proof if a log has two conflicting histories.

The functions run in the node's worker thread.

Spec: docs/spec/logs.md sections 3 and 4.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

import structlog

from comity.attestation.logs.notes import cosign
from comity.attestation.logs.origins import (
    SignedCheckpoint,
    build_cosigner_verifier,
    is_origin_in_coalition,
    verify_checkpoint,
)
from comity.attestation.logs.witness import (
    build_fork_proof,
    can_cosign,
    parse_add_checkpoint_request,
    verify_fork_proof,
)
from comity.attestation.state_machines.node_certificates import list_valid_certificates
from comity.node.core.core import CoalitionCore
from comity.node.store.state_rows import CosignedCheckpointRow
from comity.protocol.bodies.accountability import MisbehaviorProof
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.exchange.frames import CosignatureFrame, CosignFrame
from comity.protocol.limits import NOTES_MAX
from comity.protocol.serialization.identifiers import get_member_id
from comity.protocol.serialization.verified import VerifiedRecord

log = structlog.get_logger("comity.node")

LOGS_MAX: Final = NOTES_MAX
"""The maximum number of one node's logs that a witness tracks.

The witness refuses to cosign additional logs instead of evicting one, because a forgotten log could be given a
different history.
"""


def list_node_certificates(core: CoalitionCore, node: str | None = None) -> list[NodeCertificate]:
    """List the certificates of one node, or of all nodes, oldest first and regardless of their validity period."""
    records = sorted(
        core.record_set.list_by_type(NodeCertificate), key=lambda r: (r.header.at, r.header.number)
    )
    return [record.body for record in records if node in (None, record.body.node)]


def list_valid_node_certificates(core: CoalitionCore, node: str) -> list[NodeCertificate]:
    """List a node's currently valid certificates, which specify the keys that the node may sign and cosign with."""
    valid = list_valid_certificates(core.record_set, core.clock.now())
    return [record.body for record in valid if record.body.node == node]


def list_log_fork_proofs(
    core: CoalitionCore,
) -> list[tuple[VerifiedRecord[MisbehaviorProof], SignedCheckpoint]]:
    """List the valid proofs that a node's log in this coalition has two conflicting histories.

    A proof consists of two conflicting checkpoints. Each proof is returned together with the first of those
    checkpoints.
    """
    proofs = core.record_set.list_by_type(MisbehaviorProof)
    certificates = list_node_certificates(core) if proofs else []
    valid: list[tuple[VerifiedRecord[MisbehaviorProof], SignedCheckpoint]] = []
    for proof in proofs:
        checkpoint = verify_fork_proof(proof.body, certificates)
        if checkpoint is not None and is_origin_in_coalition(checkpoint.checkpoint.origin, core.coalition):
            valid.append((proof, checkpoint))
    return valid


def list_cosigned_notes(core: CoalitionCore) -> tuple[bytes, ...]:
    """Return the latest signed checkpoints (notes) that this node has cosigned for this coalition's logs.

    Another witness compares them with the checkpoints that it has cosigned.
    """
    ranked: list[tuple[int, bytes]] = []
    for node in {certificate.node for certificate in list_node_certificates(core)}:
        rows = sorted(core.store.find_all(CosignedCheckpointRow, node), key=lambda row: -row.at)
        # Each node's newest note comes first, so that a node with many logs doesn't crowd out the others.
        ranked += enumerate(row.note for row in rows if is_origin_in_coalition(row.origin, core.coalition))
    return tuple(note for _, note in sorted(ranked)[:NOTES_MAX])


def handle_cosign_request(core: CoalitionCore, frame: CosignFrame, peer: str) -> CosignatureFrame:
    """Act as a witness for a peer node by cosigning the new checkpoint of the peer's log.

    The checkpoint is cosigned only if it extends the previous checkpoint of that log. The response also lists the
    peer's checkpoints that this node has stored.

    Raises:
        `DecodeError`: if the request is malformed.
    """
    # Most notes are identical to this node's, and need no verification.
    certificates = list_node_certificates(core)
    notes = sorted(set(frame.seen).difference(list_cosigned_notes(core)))
    others = filter(None, (verify_checkpoint(note, certificates) for note in notes))
    _publish_log_fork_proofs(
        core,
        (
            build_fork_proof(previous, new)
            for new in others
            if (previous := _find_last_cosigned_checkpoint(core, new, certificates))
        ),
    )
    core.log.check_notes_against_store(notes, list_node_certificates(core, core.identity.node))
    line = _cosign_checkpoint(core, frame, peer, certificates) if frame.request else b""
    return CosignatureFrame(
        line, tuple(row.note for row in core.store.find_all(CosignedCheckpointRow, peer, last=LOGS_MAX))
    )


def _find_last_cosigned_checkpoint(
    core: CoalitionCore, new: SignedCheckpoint, certificates: Sequence[NodeCertificate]
) -> SignedCheckpoint | None:
    """Given a new checkpoint, return the latest checkpoint that this node has cosigned for the same log, or `None`.

    The same log could be presented by several nodes, because a member can copy one node's key to another. The search
    therefore covers all nodes of the log's owner.
    """
    nodes = {
        other.node
        for other in certificates
        if get_member_id(other.node) == get_member_id(new.certificate.node)
    }
    rows = [
        row for node in nodes if (row := core.store.find(CosignedCheckpointRow, node, new.checkpoint.origin))
    ]
    return verify_checkpoint(max(rows, key=lambda row: row.size).note, certificates) if rows else None


def _cosign_checkpoint(
    core: CoalitionCore, frame: CosignFrame, peer: str, certificates: Sequence[NodeCertificate]
) -> bytes:
    request = parse_add_checkpoint_request(frame.request)
    new = verify_checkpoint(request.note, list_valid_node_certificates(core, peer))
    if new is None or core.is_disk_reverted:
        return b""
    previous = _find_last_cosigned_checkpoint(core, new, certificates)
    now = core.clock.now()
    signer = core.identity.signing_identity.signer
    if previous is None and len(core.store.find_all(CosignedCheckpointRow, peer)) >= LOGS_MAX:
        return b""
    if not can_cosign(previous.checkpoint if previous is not None else None, request, new.checkpoint):
        _publish_log_fork_proofs(
            core, [build_fork_proof(previous, new, request.proof, frame.old_root)] if previous else []
        )
        return b""
    if previous is None or previous.checkpoint != new.checkpoint:
        # Write durably, because a witness that forgot a checkpoint in a power failure could cosign a different history.
        row = CosignedCheckpointRow(
            peer, new.checkpoint.origin, new.checkpoint.size, now, new.note.to_bytes()
        )
        with core.store.open_batch(durable=True):
            core.store.save(row)
    return str(
        cosign(new.note, build_cosigner_verifier(core.identity.node, signer.public_key).name, signer, now)
    ).encode()


def _publish_log_fork_proofs(core: CoalitionCore, misbehaviours: Iterable[MisbehaviorProof | None]) -> None:
    """Publish proofs that a node's log has two conflicting histories, at most one for each key that signs a log.

    A proof is skipped if it fails verification, or if the log belongs to another coalition.
    """
    proofs = list(filter(None, misbehaviours))
    proved = {signed.certificate.key for _, signed in (list_log_fork_proofs(core) if proofs else ())}
    for proof in proofs:
        checkpoint = verify_fork_proof(proof, list_node_certificates(core))
        if checkpoint is None or checkpoint.certificate.key in proved:
            continue
        proved.add(checkpoint.certificate.key)
        log.warning("two_histories", peer=checkpoint.certificate.node, log=checkpoint.checkpoint.origin)
        if is_origin_in_coalition(checkpoint.checkpoint.origin, core.coalition) and not core.is_disk_reverted:
            core.publish(
                [core.identity.signing_identity.create_record("misbehaviour", proof, core.clock.now())]
            )
