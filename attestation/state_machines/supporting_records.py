"""Collects a credential's chain, and the records that a reader needs to check a version."""

from __future__ import annotations

from comity.attestation.authority.credentials import collect_credential_links
from comity.attestation.state_machines.record_set import RecordSet
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.bodies.governance import Credential
from comity.protocol.decision_inputs.record_dependencies import collect_lineage
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, has_body_type


def get_credential_chain(credential: bytes | None, record_set: RecordSet) -> list[VerifiedRecord[Credential]]:
    """A credential and the credentials above it, up to the first one that is not held."""
    return collect_credential_links(credential, record_set.get)


def collect_version_evidence(materialization_id: bytes, record_set: RecordSet) -> list[AnyRecord]:
    """An actuation and the records that check it. Records that are not held are left out."""
    lineage, _ = collect_lineage((materialization_id,), record_set.get)
    return (
        list(lineage.values())
        if has_body_type(lineage.get(materialization_id), MaterializationRecord)
        else []
    )


def collect_verification_records(record_set: RecordSet, materialization_id: bytes) -> list[SignedRecord]:
    """The records that a consumer needs to check an actuation: certificate, start, and authorities over the keys."""
    records: dict[bytes, AnyRecord] = {
        r.id: r for r in collect_version_evidence(materialization_id, record_set)
    }
    for record in tuple(records.values()):
        if record.authority is not None:
            for authority in get_authority_chain(record_set, record.authority):
                records[authority.id] = authority
    return [records[i].record for i in sorted(records)]


def get_authority_chain(record_set: RecordSet, record_id: bytes) -> list[AnyRecord]:
    """A node certificate, or a credential with the credentials above it. Empty if the record is not held."""
    record = record_set.get(record_id)
    if record is None:
        return []
    return [*get_credential_chain(record_id, record_set)] if record.header.kind == "credential" else [record]
