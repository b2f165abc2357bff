"""Collects a credential's chain, and the records that a reader needs in order to verify a version."""

from __future__ import annotations

from collections.abc import Iterable

from comity.attestation.authority.credentials import collect_credential_links
from comity.attestation.state_machines.record_set import RecordSet
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.bodies.governance import Credential
from comity.protocol.bodies.workloads import select_workload_observations
from comity.protocol.decision_inputs.record_dependencies import collect_lineage
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, has_body_type


def get_credential_chain(credential: bytes | None, record_set: RecordSet) -> list[VerifiedRecord[Credential]]:
    """Return a credential followed by its issuers' credentials, stopping at the first one that isn't available."""
    return collect_credential_links(credential, record_set.get)


def collect_version_evidence(materialization_id: bytes, record_set: RecordSet) -> list[AnyRecord]:
    """Return a materialization record and the records that justify it, such as its permit, omitting missing ones."""
    lineage, _ = collect_lineage((materialization_id,), record_set.get)
    return (
        list(lineage.values())
        if has_body_type(lineage.get(materialization_id), MaterializationRecord)
        else []
    )


def list_workload_observations(record_set: RecordSet, version_ids: Iterable[bytes]) -> list[AnyRecord]:
    """Return the writers' observations of which workloads committed the given versions, in the versions' order."""
    observations: dict[bytes, AnyRecord] = {}
    for version in record_set.get_all(version_ids, MaterializationRecord):
        for record in select_workload_observations(version, record_set.list_by_subject(version.id)):
            observations[record.id] = record
    return list(observations.values())


def collect_verification_records(record_set: RecordSet, materialization_id: bytes) -> list[SignedRecord]:
    """Return all the records that a consumer needs in order to verify a materialization record, sorted by ID.

    These include its permit and votes, its start record, and the certificates and credentials of the signing keys. If
    a workload committed the version, the observation of that is included too.
    """
    records: dict[bytes, AnyRecord] = {
        r.id: r for r in collect_version_evidence(materialization_id, record_set)
    }
    records |= {r.id: r for r in list_workload_observations(record_set, [materialization_id])}
    for record in tuple(records.values()):
        if record.authority is not None:
            for authority in get_authority_chain(record_set, record.authority):
                records[authority.id] = authority
    return [records[i].record for i in sorted(records)]


def get_authority_chain(record_set: RecordSet, record_id: bytes) -> list[AnyRecord]:
    """Return a node certificate, or a credential with its issuers' credentials, or `[]` if the ID is unknown."""
    record = record_set.get(record_id)
    if record is None:
        return []
    return [*get_credential_chain(record_id, record_set)] if record.header.kind == "credential" else [record]
