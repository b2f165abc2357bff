"""Looks up the records related to a version, and checks whether the version can be trusted as lineage.

A version can be disqualified by an invalid permit or by reports against it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import TypeAlias

from comity.attestation.authority.epochs import EpochState
from comity.attestation.authority.findings import Finding, build_version_parameters, refuse
from comity.attestation.evaluation.lineage import find_materialization_problem
from comity.attestation.evaluation.reporting_rights import ReportingRights, may_report
from comity.attestation.evaluation.tally import find_permit_problem
from comity.attestation.state_machines.evaluation_context import find_adverse_records
from comity.attestation.state_machines.invalidation import compute_version_adverse_effects
from comity.node.client.delivery_schemas import EXPORT_ORCHESTRATOR
from comity.node.client.problems import RequestRefusedError
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import find_latest_heads
from comity.protocol.bodies.execution import (
    Intent,
    MaterializationRecord,
    Permit,
    RunReference,
    Start,
    Verification,
)
from comity.protocol.decision_inputs.record_dependencies import collect_lineage
from comity.protocol.serialization.verified import (
    AnyRecord,
    VerifiedRecord,
    filter_by_body_type,
    has_body_type,
)

Version: TypeAlias = VerifiedRecord[MaterializationRecord]
CoalitionVersion: TypeAlias = tuple[CoalitionCore, Version]
"""An asset version's record, paired with the core of the coalition that it belongs to."""


def list_latest_versions(
    core: CoalitionCore, asset: str, partition: str, realm: str
) -> list[tuple[CoalitionCore, Version]]:
    """Return the record of a partition's latest version in each coalition that has one, starting with shared ones."""
    versions = find_latest_version_records(core, asset, partition, realm)
    return sorted(versions, key=lambda pair: pair[0].is_sole_member)


def find_latest_version_records(
    core: CoalitionCore, asset: str, partition: str, realm: str
) -> list[tuple[CoalitionCore, Version]]:
    """Return the record of a partition's latest version in each coalition that has one, in the coalitions' order."""
    versions: list[tuple[CoalitionCore, Version]] = []
    for coalition, head in find_latest_heads(core.coalitions, asset, partition, realm).items():
        records = coalition.record_set.get_all([head], MaterializationRecord)
        versions.extend((coalition, version) for version in records)
    return versions


def list_intent_execution_records(
    core: CoalitionCore, intent: bytes
) -> list[VerifiedRecord[Start | MaterializationRecord]]:
    """Return this organization's start and materialization records under all permits of an intent, oldest first."""
    permits = filter_by_body_type(Permit, core.record_set.list_by_subject(intent))
    permit_records = (
        record for permit in permits for record in core.record_set.list_permit_records(permit.id)
    )
    own_records = (
        r
        for r in permit_records
        if (has_body_type(r, Start) or has_body_type(r, MaterializationRecord))
        and r.member == core.identity.member
    )
    return sorted(own_records, key=lambda record: (record.header.at, record.body.attempt))


def get_producing_run(core: CoalitionCore, version: MaterializationRecord) -> RunReference:
    """Return the orchestrator run that started producing a version.

    This is not always the run that submitted the intent, because a later run can continue that run. If the run is
    unknown, the result is a `RunReference` with empty fields.
    """
    started = core.record_set.get(version.start, Start)
    return started.body.run if started is not None else RunReference(orchestrator="", run="")


def is_adopted(core: CoalitionCore, version: MaterializationRecord) -> bool:
    """Check whether `comity adopt` recorded a version, in which case Comity didn't observe a write."""
    return get_producing_run(core, version).is_adoption


def is_sent_by_export(core: CoalitionCore, version: MaterializationRecord) -> bool:
    """Check whether `comity export` wrote a version, in which case there is no stored data to inspect or adopt."""
    return get_producing_run(core, version).orchestrator == EXPORT_ORCHESTRATOR


def find_original_version(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]
) -> VerifiedRecord[MaterializationRecord]:
    """Follow adoptions back to the version that a step wrote, or else to the asset's first adoption.

    An adoption's only inputs are the versions that it replaces.
    """
    while is_adopted(core, version.body) and version.body.previous is not None:
        replaced = core.record_set.get(version.body.previous, MaterializationRecord)
        if replaced is None:
            break
        version = replaced
    return version


def is_derived(core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]) -> bool:
    """Check whether a step derived a version, or the version that it was adopted from, from governed inputs."""
    for coalition, record in list_records_across_coalitions(core, version):
        original = find_original_version(coalition, record).body
        if original.inputs and not is_adopted(coalition, original):
            return True
    return False


def list_writer_verifications(core: CoalitionCore, staged: AnyRecord) -> list[VerifiedRecord[Verification]]:
    """Return the records in which a writer explains why it discarded a step's output instead of committing it."""
    related_records = (
        *core.record_set.list_by_subject(staged.id),
        *core.record_set.list_adverse_records({staged.id}),
    )
    return [
        verification
        for verification in filter_by_body_type(Verification, related_records)
        if verification.member == staged.member
    ]


def list_records_across_coalitions(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]
) -> list[tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]]:
    """Return a version's record in each of this organization's coalitions, starting with the given record."""
    return [(core, version), *core.coalitions.find_counterpart_records(core, version)]


def iter_permit_problems(
    versions: Iterable[tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]],
) -> Iterator[tuple[tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]], Finding]]:
    """Yield each version that is not backed by a valid permit, together with the problem found.

    Each permit is checked only once, because it may cover thousands of versions.
    """
    checked: dict[bytes, Finding | None] = {}

    def check_permit_cached(
        permit: VerifiedRecord[Permit],
        intent: VerifiedRecord[Intent],
        records_by_id: Mapping[bytes, AnyRecord],
        epoch: EpochState,
    ) -> Finding | None:
        if permit.id + intent.id not in checked:
            checked[permit.id + intent.id] = find_permit_problem(permit, intent, records_by_id, epoch)
        return checked[permit.id + intent.id]

    for core, version in versions:
        permit = core.record_set.get(version.body.permit, Permit)
        intent = core.record_set.get(version.body.intent, Intent)
        if version.header.outcome != "promoted" or permit is None or intent is None:
            yield (core, version), refuse("lineage_missing", asset=version.body.asset)
            continue
        records_by_id, _ = collect_lineage((version.id,), core.record_set.get)
        problem = find_materialization_problem(
            version, permit, intent, records_by_id, core.record_set.epochs, check_permit_cached
        )
        if problem is not None:
            yield (core, version), problem


def list_adverse_findings(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]
) -> list[Finding]:
    """Return the current reasons why a version should not be used, such as a revocation or an invalidation.

    Each `Finding` corresponds to a record that counts against the version.

    Raises:
        `RequestRefusedError`: `governance_missing` if the node has not received the current taxonomy or policies.
    """
    adverse = compute_version_adverse_effects(core.record_set, version, core.clock.now())
    if adverse is None:
        raise RequestRefusedError(
            "governance_missing", "This node has not received the current taxonomy or policies yet.", 503
        )
    findings = [finding for findings in adverse.findings_by_id.values() for finding in findings]
    if version.id in adverse.voided:
        reason = adverse.voided[version.id]
        return [refuse("input_struck", reason=reason, **build_version_parameters(version)), *findings]
    return findings


def get_version_record(core: CoalitionCore, target: bytes) -> VerifiedRecord[MaterializationRecord]:
    version = core.record_set.get(target, MaterializationRecord)
    if version is None:
        raise RequestRefusedError(
            "not_found", f"This node has no version with the ID {target.hex()[:16]}.", 404
        )
    return version


def is_report_authorized(core: CoalitionCore, report: AnyRecord, version: AnyRecord) -> bool:
    """Check whether voters accept a report's author as authorized to report on the given version."""
    governance = core.record_set.get_governance()
    if governance is None:
        return False
    _, links = find_adverse_records({version.id}, core.record_set)
    reporting_rights = ReportingRights(governance.epoch, governance.taxonomy, governance.observers, links)
    return may_report(report, version, reporting_rights)


def collect_revoked_ids(records: Iterable[AnyRecord]) -> set[bytes]:
    """Return the IDs of the records that are revoked by the revocations in `records`."""
    return {subject for r in records if r.header.kind == "revocation" for subject in r.header.subject}
