"""Looks up the records related to a version, and checks whether the version can be trusted as lineage.

A version can be disqualified by an invalid permit, by reports against it, or by audit mode.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from comity.attestation.authority.epochs import EpochState
from comity.attestation.authority.findings import Finding, build_version_parameters, refuse
from comity.attestation.evaluation.lineage import find_materialization_problem
from comity.attestation.evaluation.reporting_rights import ReportingRights, may_report
from comity.attestation.evaluation.tally import find_permit_problem
from comity.attestation.state_machines.evaluation_context import find_adverse_records
from comity.attestation.state_machines.invalidation import compute_version_adverse_effects
from comity.node.client.audit_mode_file import AuditModePatterns
from comity.node.client.problems import RequestRefusedError
from comity.node.core.control_records import iter_control_records
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.audit_mode_records import parse_audit_mode_records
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


def was_in_audit_mode(core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]) -> bool:
    """Check whether one of this organization's assets has been in audit mode since `version` was written.

    If so, the asset may have been overwritten without a record. Steps in audit mode also run while the node is down, so
    the node can never rule that out.
    """
    asset = version.body.asset
    if version.member != core.identity.member:
        return False
    records = dict(list_records_across_coalitions(core, version))
    for coalition in core.coalitions:
        controls = list(iter_control_records(coalition.store, "audit_mode"))
        if not controls:
            continue
        position = coalition.store.get_row_number(records[coalition].id) if coalition in records else 0
        modes = parse_audit_mode_records(body.parameters for _, _, body in controls)
        was_covered = False
        for (control_position, at, _), mode in zip(controls, modes, strict=True):
            covers = mode is not None and AuditModePatterns(mode.patterns).covers(asset)
            # Positions in a store give the exact order. If the coalition has no record of the version, fall back to
            # timestamps.
            is_later = control_position > position if position else at > version.header.at
            was_covered = (was_covered or covers) if is_later else (bool(position) and covers)
        if was_covered:
            return True
    return core.read_audit_mode().covers(asset)


def list_assets_needing_hash(
    core: CoalitionCore, versions: Iterable[tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]]
) -> list[str]:
    """Return the assets of the versions that audit mode may have overwritten, so that only a hash identifies them."""
    if not any(any(iter_control_records(coalition.store, "audit_mode")) for coalition in core.coalitions):
        return []
    assets = set[str]()
    for coalition, version in versions:
        if version.body.asset not in assets and was_in_audit_mode(coalition, version):
            assets.add(version.body.asset)
    return sorted(assets)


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
