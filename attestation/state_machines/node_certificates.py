"""Selects the node certificates that are in force, have ended, or belong to former members; never revoked ones."""

from __future__ import annotations

from comity.attestation.evaluation.adverse import is_effective_revocation
from comity.attestation.state_machines.record_set import RecordSet
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord


def list_valid_certificates(record_set: RecordSet, now: int) -> list[VerifiedRecord[NodeCertificate]]:
    """The certificates of members' nodes that are in force at `now` and not taken back, the newest first.

    Only the organization's own key can take its certificate back. Records by other members or by the organization's
    agents disconnect no node.

    If an organization has given up a key, certificates by the old key count until it has certified a node with its
    current key. Other members learn of the new certificate over the old connections.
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
    """The newest certificate of each node of the members that have none in force, if it has ended and nothing else.

    The organization may have signed a new one that has not arrived here. If so, only its own node can bring it.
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
    """The newest certificate of each node of the organizations that have left the coalition, also after its end.

    Such a node may have been away when the others changed the coalition. It learns from them that it has left. Nobody
    could bring them a new certificate.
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
    """Whether the newest epoch gives the organization the key that signed a certificate."""
    return certificate.root_key in record_set.epoch.get_organization_key_ids(certificate.member)


def get_node_certificates_by_member(
    record_set: RecordSet, now: int
) -> dict[str, dict[str, VerifiedRecord[NodeCertificate]]]:
    """The newest certificate in force of each node, by member and by the name of the node."""
    nodes: dict[str, dict[str, VerifiedRecord[NodeCertificate]]] = {}
    for record in list_valid_certificates(record_set, now):
        nodes.setdefault(record.member, {}).setdefault(record.body.node, record)
    return nodes
