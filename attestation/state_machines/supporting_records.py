"""Collects a credential's chain, and the records that a reader needs to check a version."""

from __future__ import annotations

from comity.attestation.authority.credentials import links_from
from comity.attestation.state_machines.record_set import RecordSet
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.bodies.governance import Credential
from comity.protocol.decision_inputs.record_dependencies import lineage_of
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, is_a


def chain_of(credential: bytes | None, holdings: RecordSet) -> list[VerifiedRecord[Credential]]:
    """A credential and the credentials above it, up to the first one that is not held."""
    return links_from(credential, holdings.get)


def certificate_of(actuation_id: bytes, holdings: RecordSet) -> list[AnyRecord]:
    """An actuation and the records that check it. Records that are not held are left out."""
    lineage, _ = lineage_of((actuation_id,), holdings.get)
    return list(lineage.values()) if is_a(lineage.get(actuation_id), MaterializationRecord) else []


def certificate_records(holdings: RecordSet, actuation: bytes) -> list[SignedRecord]:
    """The records that a consumer needs to check an actuation: certificate, start, and authorities over the keys."""
    records: dict[bytes, AnyRecord] = {r.id: r for r in certificate_of(actuation, holdings)}
    for record in tuple(records.values()):
        if record.authority is not None:
            for authority in authorities(holdings, record.authority):
                records[authority.id] = authority
    return [records[i].record for i in sorted(records)]


def authorities(holdings: RecordSet, record_id: bytes) -> list[AnyRecord]:
    """A node certificate, or a credential with the credentials above it. Empty if the record is not held."""
    record = holdings.get(record_id)
    if record is None:
        return []
    return [*chain_of(record_id, holdings)] if record.header.kind == "credential" else [record]
