"""Builds the case to judge for an ask: adds the held adverse records, rivals and authorities."""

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
    holdings: RecordSet,
    intent: VerifiedRecord[Intent],
    ask: VerifiedRecord[VoteRequest],
    relied: dict[bytes, AnyRecord],
) -> EvaluationContext:
    """An ask with the held records that may count against it: adverse or conflicting records, newer owner policies."""
    authorities = collect_authority_ids(intent, ask, relied, holdings.get)
    voucher_epochs = (
        voucher.body.statement.epoch for voucher in filter_by_body_type(Voucher, relied.values())
    )
    concerned = {intent.id, ask.id, *relied, *authorities, *voucher_epochs}
    candidates, links = find_adverse_records(concerned, holdings)
    relied_links = collect_reporter_credentials(relied.values(), holdings.get)
    rivals = [*holdings.find_ticket_reuses(intent, relied.values())]
    for record in relied.values():
        rivals += (
            *holdings.state.find_conflicting_records(record),
            *holdings.find_conflicting_versions(record),
        )
        if record.header.kind == "owner_policy":
            rivals += holdings.state.find_successors(record)
    candidates |= {rival.id: rival for rival in rivals}
    authority_records = {authority: holdings.get(authority) for authority in authorities}
    known = {authority: record for authority, record in authority_records.items() if record is not None}
    return EvaluationContext(
        governance=governance,
        intent=intent,
        ask=ask,
        relied=relied,
        candidates=tuple(candidates[record_id] for record_id in sorted(candidates)),
        known=known,
        links={**links, **relied_links},
    )


def collect_authority_ids(
    intent: AnyRecord,
    ask: AnyRecord,
    relied: dict[bytes, AnyRecord],
    find: Callable[[bytes], AnyRecord | None],
) -> set[bytes]:
    """The certificates and credentials over the keys of a case's records, and those behind its inputs."""
    ids = {record.authority for record in (intent, ask, *relied.values()) if record.authority is not None}
    return ids.union(*collect_input_authorities(relied, find).values())


def find_adverse_records(
    concerned: Iterable[bytes], holdings: RecordSet
) -> tuple[dict[bytes, AnyRecord], dict[bytes, AnyRecord]]:
    """The adverse records against some records, and the credentials above the authors of reports, both by id.

    Revocations and suspensions of these reports and credentials are among the adverse records.
    """
    adverse = holdings.list_adverse_records(concerned)
    links = collect_reporter_credentials(adverse, holdings.get)
    reports = (record.id for record in adverse if is_report(record))
    revocations = (
        record for record in holdings.list_adverse_records({*reports, *links}) if not is_report(record)
    )
    return {record.id: record for record in (*adverse, *revocations)}, links
