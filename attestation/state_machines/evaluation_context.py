"""Builds the context in which a voter evaluates a vote request.

Besides the records that the request lists, the context includes the following records from this node:

- Revocations, failed checks, and other records that count against the request.
- Records that conflict with those in the request.
- The certificates and credentials of the signers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from comity.attestation.evaluation.adverse import collect_input_authorities
from comity.attestation.evaluation.evaluation_context import EvaluationContext, Governance
from comity.attestation.evaluation.reporting_rights import collect_reporter_credentials, is_report
from comity.attestation.state_machines.record_set import RecordSet
from comity.protocol.bodies.execution import Intent, VoteRequest
from comity.protocol.decision_inputs.vouchers import Voucher
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, filter_by_body_type


def build_evaluation_context(
    governance: Governance,
    record_set: RecordSet,
    intent: VerifiedRecord[Intent],
    vote_request: VerifiedRecord[VoteRequest],
    dependency_records: dict[bytes, AnyRecord],
) -> EvaluationContext:
    """Build the context for evaluating a vote request, including the known records that may count against it.

    Examples of such records are revocations, conflicting records, and newer versions of an owner's policy.
    """
    authorities = collect_authority_ids(intent, vote_request, dependency_records, record_set.get)
    voucher_epochs = (
        voucher.body.statement.epoch for voucher in filter_by_body_type(Voucher, dependency_records.values())
    )
    subject_ids = {intent.id, vote_request.id, *dependency_records, *authorities, *voucher_epochs}
    candidates, links = find_adverse_records(subject_ids, record_set)
    dependency_links = collect_reporter_credentials(dependency_records.values(), record_set.get)
    rivals = [*record_set.find_ticket_reuses(intent, dependency_records.values())]
    for record in dependency_records.values():
        rivals += (
            *record_set.state.find_conflicting_records(record),
            *record_set.find_conflicting_versions(record),
        )
        if record.header.kind == "owner_policy":
            rivals += record_set.state.find_successors(record)
    candidates |= {rival.id: rival for rival in rivals}
    authority_records = {authority: record_set.get(authority) for authority in authorities}
    known = {authority: record for authority, record in authority_records.items() if record is not None}
    return EvaluationContext(
        governance=governance,
        intent=intent,
        vote_request=vote_request,
        dependency_records=dependency_records,
        candidates=tuple(candidates[record_id] for record_id in sorted(candidates)),
        known=known,
        links={**links, **dependency_links},
    )


def collect_authority_ids(
    intent: AnyRecord,
    vote_request: AnyRecord,
    dependency_records: dict[bytes, AnyRecord],
    find: Callable[[bytes], AnyRecord | None],
) -> set[bytes]:
    """Return the IDs of the certificates and credentials that authorize a vote request's records and its inputs."""
    ids = {
        record.authority
        for record in (intent, vote_request, *dependency_records.values())
        if record.authority is not None
    }
    return ids.union(*collect_input_authorities(dependency_records, find).values())


def find_adverse_records(
    subject_ids: Iterable[bytes], record_set: RecordSet
) -> tuple[dict[bytes, AnyRecord], dict[bytes, AnyRecord]]:
    """Return the revocations, failure reports, and similar records that target the IDs in `subject_ids`.

    The result is a pair of mappings, both keyed by record ID:

    1. The revocations, reports, and similar records. If a report or its author's credential was itself revoked or
       suspended, that revocation or suspension is included too.
    2. The credentials of the reports' authors.
    """
    adverse = record_set.list_adverse_records(subject_ids)
    links = collect_reporter_credentials(adverse, record_set.get)
    reports = (record.id for record in adverse if is_report(record))
    revocations = (
        record for record in record_set.list_adverse_records({*reports, *links}) if not is_report(record)
    )
    return {record.id: record for record in (*adverse, *revocations)}, links
