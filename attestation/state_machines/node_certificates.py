"""Selects node certificates that are valid, expired, or from former members, always excluding revoked ones."""

from __future__ import annotations

from comity.attestation.evaluation.adverse import is_effective_revocation
from comity.attestation.state_machines.record_set import RecordSet
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord


def list_valid_certificates(record_set: RecordSet, now: int) -> list[VerifiedRecord[NodeCertificate]]:
    """Return the members' node certificates that are valid at `now` and not revoked or suspended, newest first.

    A node certificate can be revoked only with its own organization's key, so neither other members nor the
    organization's agents can disconnect a node.

    If an organization replaces its key, certificates signed with the old key stay valid until the new key has signed a
    node certificate. This keeps existing connections open, so that other members can receive the new certificate.
    """
    certificates = record_set.list_by_type(NodeCertificate)
    members_on_current_key = {
        record.member for record in certificates if is_signed_by_current_key(record, record_set)
    }
    valid: list[VerifiedRecord[NodeCertificate]] = []
    for record in certificates:
        body = record.body
        if record.member not in record_set.epoch.members or not body.not_before <= now < body.not_after:
            continue
        if record.member in members_on_current_key and not is_signed_by_current_key(record, record_set):
            continue
        if not _is_revoked_or_suspended(record, record_set, now):
            valid.append(record)
    return sorted(valid, key=_get_signing_order, reverse=True)


def list_expired_certificates(record_set: RecordSet, now: int) -> list[VerifiedRecord[NodeCertificate]]:
    """Return the expired node certificates of the members that have no valid certificate.

    Such a member may have renewed its certificate, but only its own node can deliver the new one, so that node must
    still be recognized. The result includes only each node's newest certificate, and only if expiry is its sole
    problem.
    """
    members_with_valid_nodes = {record.member for record in list_valid_certificates(record_set, now)}
    newest: dict[str, VerifiedRecord[NodeCertificate]] = {}
    for record in sorted(record_set.list_by_type(NodeCertificate), key=_get_signing_order):
        lacks_valid_node = (
            record.member in record_set.epoch.members and record.member not in members_with_valid_nodes
        )
        if lacks_valid_node and is_signed_by_current_key(record, record_set):
            newest[record.body.node] = record
    expired = (record for record in newest.values() if record.body.not_after <= now)
    return [record for record in expired if not _is_revoked_or_suspended(record, record_set, now)]


def list_former_member_certificates(record_set: RecordSet, now: int) -> list[VerifiedRecord[NodeCertificate]]:
    """Return the newest certificate, even if expired, of each node whose organization has left the coalition.

    Such a node may have been offline when it was removed, and has to learn of its removal from the remaining members.
    Expired certificates are included because the node has no way to deliver a new one.
    """
    newest: dict[str, VerifiedRecord[NodeCertificate]] = {}
    for record in sorted(record_set.list_by_type(NodeCertificate), key=_get_signing_order):
        if record.member not in record_set.epoch.members:
            newest[record.body.node] = record
    return [record for record in newest.values() if not _is_revoked_or_suspended(record, record_set, now)]


def _get_signing_order(record: AnyRecord) -> tuple[int, int, bytes]:
    return record.header.at, record.header.number, record.id


def _is_revoked_or_suspended(certificate: AnyRecord, record_set: RecordSet, now: int) -> bool:
    adverse = record_set.state.find_adverse_records({certificate.id})
    return any(is_effective_revocation(record, certificate, {}, now) for record in adverse)


def is_signed_by_current_key(certificate: AnyRecord, record_set: RecordSet) -> bool:
    """Check whether `certificate` was signed with a key that the current epoch lists for its organization."""
    return certificate.root_key in record_set.epoch.get_organization_key_ids(certificate.member)


def get_node_certificates_by_member(
    record_set: RecordSet, now: int
) -> dict[str, dict[str, VerifiedRecord[NodeCertificate]]]:
    """Return each node's newest valid certificate, keyed by member and then by node name."""
    nodes: dict[str, dict[str, VerifiedRecord[NodeCertificate]]] = {}
    for record in list_valid_certificates(record_set, now):
        nodes.setdefault(record.member, {}).setdefault(record.body.node, record)
    return nodes
