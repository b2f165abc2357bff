"""Looks up a version's work and twins, and whether its permit, reports or audit mode keep it from being lineage."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from comity.attestation.authority.epochs import EpochState
from comity.attestation.authority.findings import Finding, refuse, version_named
from comity.attestation.evaluation.lineage import actuation_problem
from comity.attestation.evaluation.reporting_rights import ReportingRights, may_report
from comity.attestation.evaluation.tally import permit_problem
from comity.attestation.state_machines.evaluation_context import adverse_to
from comity.attestation.state_machines.invalidation import adverse_effects
from comity.node.client.audit_mode_file import AuditModePatterns
from comity.node.client.problems import RequestRefusedError
from comity.node.core.control_records import placed_controls
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.audit_mode_records import audit_modes
from comity.protocol.bodies.execution import (
    Intent,
    MaterializationRecord,
    Permit,
    RunReference,
    Start,
    Verification,
)
from comity.protocol.decision_inputs.record_dependencies import lineage_of
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, is_a, only


def work_on(core: CoalitionCore, intent: bytes) -> list[VerifiedRecord[Start | MaterializationRecord]]:
    """This organization's starts and actuations under all permits of an intent, the oldest first."""
    permits = only(Permit, core.holdings.about(intent))
    under = (record for permit in permits for record in core.holdings.under(permit.id))
    own = (
        r
        for r in under
        if (is_a(r, Start) or is_a(r, MaterializationRecord)) and r.member == core.identity.member
    )
    return sorted(own, key=lambda record: (record.header.at, record.body.attempt))


def was_in_audit_mode(core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]) -> bool:
    """Whether the asset of an own version has been in audit mode since. Then it may have been written without a record.

    Such steps also run while the node is down, so the node never knows that there was none.
    """
    asset = version.body.asset
    if version.member != core.identity.member:
        return False
    records = dict(with_twins(core, version))
    for coalition in core.coalitions:
        signed = list(placed_controls(coalition.store, "audit_mode"))
        place = coalition.store.place(records[coalition].id) if coalition in records else 0
        modes = audit_modes(body.parameters for _, _, body in signed)
        was_covered = False
        for (stored, at, _), mode in zip(signed, modes, strict=True):
            covers = mode is not None and AuditModePatterns(mode.patterns).covers(asset)
            # The order in a store is exact. For a coalition that lacks the version, only the time is left.
            is_later = stored > place if place else at > version.header.at
            was_covered = (was_covered or covers) if is_later else (bool(place) and covers)
        if was_covered:
            return True
    return core.read_audit_mode().covers(asset)


def run_behind(core: CoalitionCore, version: MaterializationRecord) -> RunReference:
    """The run that began the work on a version, or empty names. It may continue the run of the intent."""
    started = core.holdings.get(version.start, Start)
    return started.body.run if started is not None else RunReference(orchestrator="", run="")


def verdicts_on(core: CoalitionCore, staged: AnyRecord) -> list[VerifiedRecord[Verification]]:
    """The verifications in which the writer of a staged result says why it was not promoted."""
    about = (*core.holdings.about(staged.id), *core.holdings.adverse_about({staged.id}))
    return [verdict for verdict in only(Verification, about) if verdict.member == staged.member]


def with_twins(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]
) -> list[tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]]:
    """The records of a version in all coalitions that the organization takes part in, beginning with the given one."""
    return [(core, version), *core.coalitions.twins(core, version)]


def certificate_problems(
    versions: Iterable[tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]],
) -> Iterator[tuple[tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]], Finding]]:
    """The versions that no sound permit has allowed. Each permit is checked once: it may cover thousands."""
    checked: dict[bytes, Finding | None] = {}

    def once(
        permit: VerifiedRecord[Permit],
        intent: VerifiedRecord[Intent],
        held: Mapping[bytes, AnyRecord],
        epoch: EpochState,
    ) -> Finding | None:
        if permit.id + intent.id not in checked:
            checked[permit.id + intent.id] = permit_problem(permit, intent, held, epoch)
        return checked[permit.id + intent.id]

    for core, version in versions:
        permit = core.holdings.get(version.body.permit, Permit)
        intent = core.holdings.get(version.body.intent, Intent)
        if version.header.outcome != "promoted" or permit is None or intent is None:
            yield (core, version), refuse("lineage_missing", asset=version.body.asset)
            continue
        held, _ = lineage_of((version.id,), core.holdings.get)
        problem = actuation_problem(version, permit, intent, held, core.holdings.epochs, once)
        if problem is not None:
            yield (core, version), problem


def findings_against(core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]) -> list[Finding]:
    """The adverse records that count against a version now. Raises: Refused: `governance_missing`."""
    adverse = adverse_effects(core.holdings, version, core.clock.now())
    if adverse is None:
        raise RequestRefusedError(
            "governance_missing", "This node has not received the current taxonomy or policies yet.", 503
        )
    findings = [finding for findings in adverse.against.values() for finding in findings]
    if version.id in adverse.struck:
        reason = adverse.struck[version.id]
        return [refuse("input_struck", reason=reason, **version_named(version)), *findings]
    return findings


def held_version(core: CoalitionCore, target: bytes) -> VerifiedRecord[MaterializationRecord]:
    version = core.holdings.get(target, MaterializationRecord)
    if version is None:
        raise RequestRefusedError(
            "not_found", f"This node has no version with the ID {target.hex()[:16]}.", 404
        )
    return version


def report_counts(core: CoalitionCore, report: AnyRecord, version: AnyRecord) -> bool:
    """Whether voters listen to the author of a report about this version."""
    governance = core.holdings.governance()
    if governance is None:
        return False
    _, links = adverse_to({version.id}, core.holdings)
    speakers = ReportingRights(governance.epoch, governance.taxonomy, governance.observers, links)
    return may_report(report, version, speakers)


def revoked_by(records: Iterable[AnyRecord]) -> set[bytes]:
    """The ids that revocations among the records name."""
    return {subject for r in records if r.header.kind == "revocation" for subject in r.header.subject}
