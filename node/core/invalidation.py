"""Writes this node's records about versions that were found wrong: takes them back, marks others, and logs it.

The node's other coalitions are told, too. Spec: docs/spec/crossing.md section 5.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

import msgspec
import structlog

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.evaluation.adverse import OUT_OF_DATE, is_out_of_date_report
from comity.attestation.evaluation.passed_checks import ASSET_CHECK
from comity.attestation.state_machines.invalidation import (
    FAILED,
    VersionValidity,
    get_version_findings,
    get_version_validity,
    infer_input_validity,
    is_version_out_of_date,
    retract_failed_version,
    update_taint_records,
)
from comity.node.core.coalitions import BaseCore
from comity.node.core.crossings import (
    compute_crossing_key,
    find_lost_origin,
    find_retained_rows_source,
    iter_cross_coalition_inputs,
)
from comity.node.core.heads import list_effective_heads
from comity.protocol.bodies.contradictions import get_version_slot
from comity.protocol.bodies.execution import MaterializationRecord, Observation, Verification
from comity.protocol.bodies.outcome import Cause
from comity.protocol.serialization.body_decoding import B
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import VerifiedRecord, filter_by_body_type, has_body_type

log = structlog.get_logger("comity.node")
ELSEWHERE: Final = Cause(code="found_wrong_elsewhere")
"""The only reason that one coalition is told for what was found in another."""


def build_invalidation_records(
    core: BaseCore, may_roll_back_to: Callable[[VerifiedRecord[MaterializationRecord]], bool]
) -> list[SignedRecord]:
    """Write the records that take back or mark the next few unsettled versions, and log them.

    Nothing is written until the taxonomy and the policies of the epoch have arrived, because adverse records cannot be
    weighed without them.
    """
    unsettled, holdings, store = core.unsettled, core.holdings, core.store
    if not unsettled or holdings.get_governance() is None:
        return []
    records: list[SignedRecord] = []
    author, now = core.identity.author, core.clock.now()
    wrong, derived = unsettled.pop_batch(holdings, store)
    for version in wrong:
        heads = list_effective_heads(core, version.body.asset, version.body.partition, version.header.realm)
        is_newest = any(head.actuation == version.id for head in heads)
        answer = retract_failed_version(
            holdings, author, version, now, is_newest=is_newest, is_cleared=may_roll_back_to
        )
        if answer is not None:
            log.warning(
                "version_taken_back",
                asset=version.body.asset,
                partition=version.body.partition,
                actuation=version.id.hex(),
                outcome=answer.header.outcome,
            )
            records.append(answer)
        unsettled.queue_descendant_check(version.id, wrong=get_version_validity(holdings, version.id, now))
        propagate_invalidation(core, version)
    for version in derived:
        knows = not holdings.list_adverse_records({version.id}) or _can_resolve_all_origins(core, version)
        for record in update_taint_records(
            holdings, author, version, now, _iter_origin_validity(core, version), knows_origins=knows
        ):
            if record.header.kind == "observation":
                log.warning("version_marked", asset=version.body.asset, actuation=version.id.hex())
            else:
                log.info("version_unmarked", asset=version.body.asset, actuation=version.id.hex())
            records.append(record)
    return records


def _iter_origin_validity(
    core: BaseCore, version: VerifiedRecord[MaterializationRecord]
) -> Iterator[tuple[VersionValidity, bytes]]:
    """The origins of the versions of other coalitions that a version is made from, each with its state there.

    A table that may have kept its earlier rows is also made from its version before, if that is out of date.
    """
    now, others = core.clock.now(), core.coalitions.list_other_cores(core)
    if (before := find_retained_rows_source(core, version)) is not None and is_version_out_of_date(
        core.holdings, before, now
    ):
        yield VersionValidity.OUT_OF_DATE, before
    for origin, slot in iter_cross_coalition_inputs(core, version):
        yield from (
            (get_version_validity(c.holdings, i, now), origin)
            for c in others
            for i in c.holdings.get_committed_version_ids(slot)
        )
    if (lost := find_lost_origin(core, version)) is not None:
        # The twins still name these versions as their inputs.
        for other, twin in core.coalitions.find_counterpart_records(core, version):
            yield infer_input_validity(other.holdings, twin, now), lost


def _can_resolve_all_origins(core: BaseCore, version: VerifiedRecord[MaterializationRecord]) -> bool:
    """Whether the node can look at all versions that have crossed into a version. Their coalition may be out."""
    held = (
        core.coalitions.find_versions_in_slot(slot) for _, slot in iter_cross_coalition_inputs(core, version)
    )
    return find_lost_origin(core, version) is None and all(held)


def propagate_invalidation(core: BaseCore, version: VerifiedRecord[MaterializationRecord]) -> None:
    """Have the other coalitions look at what was made from a version. If it failed here, say so of its twins."""
    slot, now = get_version_slot(version), core.clock.now()
    if (
        slot is None
        or not core.coalitions.has_multiple
        or not core.holdings.list_adverse_records({version.id})
    ):
        return
    for other in core.coalitions.list_other_cores(core):
        other.unsettled.queue_descendant_check(
            compute_crossing_key(other.coalition, slot),
            wrong=get_version_validity(core.holdings, version.id, now),
        )
    _propagate_failed_checks(core, version)
    # A mark does not go to the twins: they have the same inputs, and get marks of their own.
    reports = _exclude_withdrawn_reports(
        core, filter_by_body_type(Verification, core.holdings.list_adverse_records({version.id}))
    )
    is_old = any(is_out_of_date_report(report.body) for report in reports) and is_version_out_of_date(
        core.holdings, version.id, now
    )
    for other, twin in core.coalitions.find_counterpart_records(core, version):
        other.unsettled.queue_input_check(twin.id)
        if _has_failed(core, version) and not _has_failed(other, twin):
            other.publish([_sign_failed_verification(other, twin, ELSEWHERE)])
        if is_old and not is_version_out_of_date(other.holdings, twin.id, now):
            other.publish([sign_out_of_date_report(other, twin)])


def sign_out_of_date_report(core: BaseCore, version: VerifiedRecord[MaterializationRecord]) -> SignedRecord:
    """Sign that a withdrawal has reached a version. The number tells it from a report that was just taken back."""
    number = len(core.holdings.list_adverse_records({version.id}))
    return _sign_failed_verification(
        core, version, Cause(code=OUT_OF_DATE, parameters={"number": number} if number else {})
    )


def _sign_failed_verification(
    core: BaseCore, version: VerifiedRecord[MaterializationRecord], check: Cause
) -> SignedRecord:
    body, realm = Verification(salt=NO_SALT, checks=(check,)), version.header.realm
    return core.identity.author.create_record(
        "verification", body, core.clock.now(), subject=(version.id,), outcome="failed", realm=realm
    )


def group_check_results(
    core: BaseCore, version: VerifiedRecord[MaterializationRecord]
) -> dict[str, list[VerifiedRecord[Observation]]]:
    """The results that this organization's node has recorded for a version, by check, also the withdrawn ones."""
    by_check: dict[str, list[VerifiedRecord[Observation]]] = {}
    for record in (
        *core.holdings.list_by_subject(version.id),
        *core.holdings.list_adverse_records({version.id}),
    ):
        is_own = record.member == core.identity.member and record.role == "node"
        if is_own and has_body_type(record, Observation) and record.body.claim == ASSET_CHECK:
            by_check.setdefault(str(record.body.parameters.get("check", "")), []).append(record)
    return by_check


def _propagate_failed_checks(core: BaseCore, version: VerifiedRecord[MaterializationRecord]) -> None:
    """Record a failed check for the twins that lack it. After a restore, only a partner may have sent it back."""
    for other, twin in core.coalitions.find_counterpart_records(core, version):
        there = group_check_results(other, twin)
        for check, results in group_check_results(core, version).items():
            failed, known = ([r for r in some if r.is_adverse()] for some in (results, there.get(check, [])))
            standing = _exclude_withdrawn_reports(core, failed)
            if standing and len(known) < len(failed) and not _exclude_withdrawn_reports(other, known):
                body, now = msgspec.structs.replace(standing[0].body, salt=NO_SALT), core.clock.now()
                report = other.identity.author.create_record(
                    "observation", body, now, subject=(twin.id,), outcome="failed", realm=twin.header.realm
                )
                other.publish([report])


def _exclude_withdrawn_reports(core: BaseCore, reports: list[VerifiedRecord[B]]) -> list[VerifiedRecord[B]]:
    against = core.holdings.list_adverse_records
    return [r for r in reports if all(record.header.kind != "revocation" for record in against({r.id}))]


def _has_failed(core: BaseCore, version: VerifiedRecord[MaterializationRecord]) -> bool:
    objection = get_version_findings(core.holdings, version, core.clock.now())
    return objection is not None and FAILED in objection.codes
