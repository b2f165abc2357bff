"""Builds the case to judge for an ask: adds the held adverse records, rivals and authorities."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from comity.attestation.evaluation.adverse import authorities_of_inputs
from comity.attestation.evaluation.evaluation_context import EvaluationContext, Governance
from comity.attestation.evaluation.reporting_rights import is_report, links_above
from comity.attestation.state_machines.record_set import RecordSet
from comity.protocol.bodies.execution import Intent, VoteRequest
from comity.protocol.decision_inputs.vouchers import Voucher
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, only


def build_case(
    governance: Governance,
    holdings: RecordSet,
    intent: VerifiedRecord[Intent],
    ask: VerifiedRecord[VoteRequest],
    relied: dict[bytes, AnyRecord],
) -> EvaluationContext:
    """An ask with the held records that may count against it: adverse or conflicting records, newer owner policies."""
    authorities = authority_ids(intent, ask, relied, holdings.get)
    voucher_epochs = (voucher.body.statement.epoch for voucher in only(Voucher, relied.values()))
    concerned = {intent.id, ask.id, *relied, *authorities, *voucher_epochs}
    candidates, links = adverse_to(concerned, holdings)
    relied_links = links_above(relied.values(), holdings.get)
    rivals = [*holdings.second_runs(intent, relied.values())]
    for record in relied.values():
        rivals += (*holdings.state.rivals(record), *holdings.slot_rivals(record))
        if record.header.kind == "owner_policy":
            rivals += holdings.state.successors(record)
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


def authority_ids(
    intent: AnyRecord,
    ask: AnyRecord,
    relied: dict[bytes, AnyRecord],
    find: Callable[[bytes], AnyRecord | None],
) -> set[bytes]:
    """The certificates and credentials over the keys of a case's records, and those behind its inputs."""
    ids = {record.authority for record in (intent, ask, *relied.values()) if record.authority is not None}
    return ids.union(*authorities_of_inputs(relied, find).values())


def adverse_to(
    concerned: Iterable[bytes], holdings: RecordSet
) -> tuple[dict[bytes, AnyRecord], dict[bytes, AnyRecord]]:
    """The adverse records against some records, and the credentials above the authors of reports, both by id.

    Revocations and suspensions of these reports and credentials are among the adverse records.
    """
    adverse = holdings.adverse_about(concerned)
    links = links_above(adverse, holdings.get)
    reports = (record.id for record in adverse if is_report(record))
    revocations = (record for record in holdings.adverse_about({*reports, *links}) if not is_report(record))
    return {record.id: record for record in (*adverse, *revocations)}, links
