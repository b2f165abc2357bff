"""Selects the node certificates that are in force, have ended, or belong to former members; never revoked ones."""

from __future__ import annotations

from comity.attestation.evaluation.adverse import is_effective_revocation
from comity.attestation.state_machines.record_set import RecordSet
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord


def list_valid_certificates(holdings: RecordSet, now: int) -> list[VerifiedRecord[NodeCertificate]]:
    """The certificates of members' nodes that are in force at `now` and not taken back, the newest first.

    Only the organization's own key can take its certificate back. Records by other members or by the organization's
    agents disconnect no node.

    If an organization has given up a key, certificates by the old key count until it has certified a node with its
    current key. Other members learn of the new certificate over the old connections.
    """
    certificates = holdings.list_by_type(NodeCertificate)
    moved_on = {record.member for record in certificates if is_signed_by_current_key(record, holdings)}
    in_force: list[VerifiedRecord[NodeCertificate]] = []
    for record in certificates:
        body = record.body
        if record.member not in holdings.epoch.members or not body.not_before <= now < body.not_after:
            continue
        if record.member in moved_on and not is_signed_by_current_key(record, holdings):
            continue
        if not _is_revoked_or_suspended(record, holdings, now):
            in_force.append(record)
    return sorted(in_force, key=_get_signing_order, reverse=True)


def list_expired_certificates(holdings: RecordSet, now: int) -> list[VerifiedRecord[NodeCertificate]]:
    """The newest certificate of each node of the members that have none in force, if it has ended and nothing else.

    The organization may have signed a new one that has not arrived here. If so, only its own node can bring it.
    """
    served = {record.member for record in list_valid_certificates(holdings, now)}
    newest: dict[str, VerifiedRecord[NodeCertificate]] = {}
    for record in sorted(holdings.list_by_type(NodeCertificate), key=_get_signing_order):
        absent = record.member in holdings.epoch.members and record.member not in served
        if absent and is_signed_by_current_key(record, holdings):
            newest[record.body.node] = record
    ended = (record for record in newest.values() if record.body.not_after <= now)
    return [record for record in ended if not _is_revoked_or_suspended(record, holdings, now)]


def list_former_member_certificates(holdings: RecordSet, now: int) -> list[VerifiedRecord[NodeCertificate]]:
    """The newest certificate of each node of the organizations that have left the coalition, also after its end.

    Such a node may have been away when the others changed the coalition. It learns from them that it has left. Nobody
    could bring them a new certificate.
    """
    newest: dict[str, VerifiedRecord[NodeCertificate]] = {}
    for record in sorted(holdings.list_by_type(NodeCertificate), key=_get_signing_order):
        if record.member not in holdings.epoch.members:
            newest[record.body.node] = record
    return [record for record in newest.values() if not _is_revoked_or_suspended(record, holdings, now)]


def _get_signing_order(record: AnyRecord) -> tuple[int, int, bytes]:
    return record.header.at, record.header.number, record.id


def _is_revoked_or_suspended(certificate: AnyRecord, holdings: RecordSet, now: int) -> bool:
    adverse = holdings.state.find_adverse_records({certificate.id})
    return any(is_effective_revocation(record, certificate, {}, now) for record in adverse)


def is_signed_by_current_key(certificate: AnyRecord, holdings: RecordSet) -> bool:
    """Whether the newest epoch gives the organization the key that signed a certificate."""
    return certificate.root_key in holdings.epoch.get_organization_key_ids(certificate.member)


def get_node_certificates_by_member(
    holdings: RecordSet, now: int
) -> dict[str, dict[str, VerifiedRecord[NodeCertificate]]]:
    """The newest certificate in force of each node, by member and by the name of the node."""
    nodes: dict[str, dict[str, VerifiedRecord[NodeCertificate]]] = {}
    for record in list_valid_certificates(holdings, now):
        nodes.setdefault(record.member, {}).setdefault(record.body.node, record)
    return nodes
