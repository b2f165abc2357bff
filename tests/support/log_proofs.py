"""Builds proofs that a member signed two conflicting log histories, using keys from real node directories."""

from __future__ import annotations

import time
from contextlib import closing

from comity.attestation.authority.authoring import SigningIdentity
from comity.attestation.logs.notes import Checkpoint, sign_note
from comity.attestation.logs.origins import build_log_origin, verify_checkpoint
from comity.attestation.logs.witness import build_fork_proof
from comity.node.coalition.coalition_file import read_coalition_file
from comity.node.node_dir.keystore import load_key
from comity.node.node_dir.node_directory import NODE_KEY
from comity.node.store.queries import Store
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.serialization.body_decoding import decode_body


def _load_node_identity(home, member):
    """Return a signing identity for the member's node key, and the node's certificate."""
    file = read_coalition_file(home.coalition)
    (certificate,) = (
        record for record in file.get_records_by_kind("node_certificate") if record.header.member == member
    )
    identity = SigningIdentity(
        member, load_key(home.get_key_path(NODE_KEY)), bytes(32), certificate.id, file.coalition
    )
    return identity, decode_body(certificate, NodeCertificate)


def build_split_log_proof(home, member):
    identity, certificate = _load_node_identity(home, member)
    origin = build_log_origin(member, identity.coalition, identity.signer.public_key)
    notes = (
        sign_note(str(Checkpoint(origin, 99, root * 32)), origin, identity.signer) for root in (b"a", b"b")
    )
    return build_fork_proof(*(verify_checkpoint(note.to_bytes(), [certificate]) for note in notes))


def sign_and_store_proof(home, member, proof, *subject):
    """Sign a misbehavior proof with a stopped node's key, save it in the node's store, and return the record ID."""
    record = _load_node_identity(home, member)[0].create_record(
        "misbehaviour", proof, int(time.time()), subject=subject
    )
    with closing(Store(home.store)) as store:
        store.put([record], own=True)
    return record.id.hex()
