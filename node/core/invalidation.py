"""Signs the records that retract an invalidated version and mark the versions derived from it as tainted.

The invalidation is also propagated to the node's other coalitions.

Spec: docs/spec/crossing.md section 5.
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
    VERIFICATION_FAILED,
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
from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import VerifiedRecord, filter_by_body_type, has_body_type

log = structlog.get_logger("comity.node")
INVALIDATED_ELSEWHERE: Final = Cause(code="found_wrong_elsewhere")
"""The only cause that a coalition receives for a problem that was found in another coalition."""


def build_invalidation_records(
    core: BaseCore, may_roll_back_to: Callable[[VerifiedRecord[MaterializationRecord]], bool]
) -> list[SignedRecord]:
    """Sign the records that retract invalidated versions or mark derived versions as tainted.

    The node queues the versions that need to be rechecked. Each call handles a few of them, and logs its actions.
    Nothing is signed until the node has the current taxonomy and policies, which it needs in order to evaluate a report
    that a version is incorrect.
    """
    to_recheck = core.versions_to_recheck
    record_set = core.record_set
    store = core.store
    if not to_recheck or record_set.get_governance() is None:
        return []
    records: list[SignedRecord] = []
    identity = core.identity.signing_identity
    now = core.clock.now()
    invalidated, derived = to_recheck.pop_batch(record_set, store)
    for version in invalidated:
        heads = list_effective_heads(core, version.body.asset, version.body.partition, version.header.realm)
        is_newest = any(head.actuation == version.id for head in heads)
        retraction = retract_failed_version(
            record_set, identity, version, now, is_newest=is_newest, passes_access_check=may_roll_back_to
        )
        if retraction is not None:
            log.warning(
                "version_taken_back",
                asset=version.body.asset,
                partition=version.body.partition,
                actuation=version.id.hex(),
                outcome=retraction.header.outcome,
            )
            records.append(retraction)
        to_recheck.queue_descendant_check(
            version.id, validity=get_version_validity(record_set, version.id, now)
        )
        propagate_invalidation(core, version)
    for version in derived:
        can_resolve = not record_set.list_adverse_records({version.id}) or _can_resolve_all_origins(
            core, version
        )
        for record in update_taint_records(
            record_set,
            identity,
            version,
            now,
            _iter_origin_validity(core, version),
            knows_origins=can_resolve,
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
    """Yield `(validity, input ID)` for each input that a version read from another coalition.

    The validity is the input's status in the coalition that it came from. The ID is the opaque value, called an
    *origin*, by which the version's intent refers to the input.

    A table's previous version can also act as an input, because the new version may retain its rows. In that case, the
    previous version is yielded too if it is out of date.
    """
    now = core.clock.now()
    others = core.coalitions.list_other_cores(core)
    if (before := find_retained_rows_source(core, version)) is not None and is_version_out_of_date(
        core.record_set, before, now
    ):
        yield VersionValidity.OUT_OF_DATE, before
    for origin, slot in iter_cross_coalition_inputs(core, version):
        for source_core in others:
            for version_id in source_core.record_set.get_committed_version_ids(slot):
                yield get_version_validity(source_core.record_set, version_id, now), origin
    if (lost := find_lost_origin(core, version)) is not None:
        # The version's records in the other coalitions still list these versions as their inputs.
        for other, counterpart in core.coalitions.find_counterpart_records(core, version):
            yield infer_input_validity(other.record_set, counterpart, now), lost


def _can_resolve_all_origins(core: BaseCore, version: VerifiedRecord[MaterializationRecord]) -> bool:
    """Check whether the node can look up every input that a version read from other coalitions.

    A lookup can fail, for example, because the other coalition is unavailable.
    """
    input_records = (
        core.coalitions.find_versions_in_slot(slot) for _, slot in iter_cross_coalition_inputs(core, version)
    )
    return find_lost_origin(core, version) is None and all(input_records)


def propagate_invalidation(core: BaseCore, version: VerifiedRecord[MaterializationRecord]) -> None:
    """Have the node's other coalitions recheck everything that was derived from an invalidated version.

    The version itself may also be recorded in those coalitions. If it failed verification in this coalition, a failure
    report is published in each of them too.
    """
    slot = get_version_slot(version)
    now = core.clock.now()
    if (
        slot is None
        or not core.coalitions.has_multiple
        or not core.record_set.list_adverse_records({version.id})
    ):
        return
    for other in core.coalitions.list_other_cores(core):
        other.versions_to_recheck.queue_descendant_check(
            compute_crossing_key(other.coalition, slot),
            validity=get_version_validity(core.record_set, version.id, now),
        )
    _propagate_failed_checks(core, version)
    # Taint is not copied to the version's records in other coalitions. They have the same inputs, so they are tainted
    # independently.
    reports = _exclude_withdrawn_reports(
        core, filter_by_body_type(Verification, core.record_set.list_adverse_records({version.id}))
    )
    is_out_of_date = any(is_out_of_date_report(report.body) for report in reports) and is_version_out_of_date(
        core.record_set, version.id, now
    )
    for other, counterpart in core.coalitions.find_counterpart_records(core, version):
        other.versions_to_recheck.queue_input_check(counterpart.id)
        if _has_failed(core, version) and not _has_failed(other, counterpart):
            other.publish([_sign_failed_verification(other, counterpart, INVALIDATED_ELSEWHERE)])
        if is_out_of_date and not is_version_out_of_date(other.record_set, counterpart.id, now):
            other.publish([sign_out_of_date_report(other, counterpart)])


def sign_out_of_date_report(core: BaseCore, version: VerifiedRecord[MaterializationRecord]) -> SignedRecord:
    """Sign a report that a version is out of date because a person has withdrawn their consent.

    The report includes a sequence number, so that it differs from an otherwise identical report that was just revoked.
    """
    number = len(core.record_set.list_adverse_records({version.id}))
    return _sign_failed_verification(
        core, version, Cause(code=OUT_OF_DATE, parameters={"number": number} if number else {})
    )


def _sign_failed_verification(
    core: BaseCore, version: VerifiedRecord[MaterializationRecord], check: Cause
) -> SignedRecord:
    body = Verification(salt=NO_SALT, checks=(check,))
    realm = version.header.realm
    return core.identity.signing_identity.create_record(
        "verification", body, core.clock.now(), subject=(version.id,), outcome="failed", realm=realm
    )


def group_check_results(
    core: BaseCore, version: VerifiedRecord[MaterializationRecord]
) -> dict[str, list[VerifiedRecord[Observation]]]:
    """Return the asset check results that this organization's node recorded for a version, grouped by check name.

    Withdrawn results are included.
    """
    by_check: dict[str, list[VerifiedRecord[Observation]]] = {}
    for record in (
        *core.record_set.list_by_subject(version.id),
        *core.record_set.list_adverse_records({version.id}),
    ):
        is_own = record.member == core.identity.member and record.role == "node"
        if is_own and has_body_type(record, Observation) and record.body.claim == ASSET_CHECK:
            by_check.setdefault(str(record.body.parameters.get("check", "")), []).append(record)
    return by_check


def _propagate_failed_checks(core: BaseCore, version: VerifiedRecord[MaterializationRecord]) -> None:
    """Copy a version's failed asset checks to the other coalitions in which that version is recorded.

    A check result is copied only to coalitions that lack it. A result can be missing after a restore from backup,
    because a partner can return the lost result only in the coalition that the partner belongs to.
    """
    for other, counterpart in core.coalitions.find_counterpart_records(core, version):
        counterpart_results = group_check_results(other, counterpart)
        for check, results in group_check_results(core, version).items():
            failed, known = (
                [r for r in records if r.is_adverse()]
                for records in (results, counterpart_results.get(check, []))
            )
            active_failures = _exclude_withdrawn_reports(core, failed)
            if active_failures and len(known) < len(failed) and not _exclude_withdrawn_reports(other, known):
                body = msgspec.structs.replace(active_failures[0].body, salt=NO_SALT)
                now = core.clock.now()
                report = other.identity.signing_identity.create_record(
                    "observation",
                    body,
                    now,
                    subject=(counterpart.id,),
                    outcome="failed",
                    realm=counterpart.header.realm,
                )
                other.publish([report])


def _exclude_withdrawn_reports[B: CanonicalStruct](
    core: BaseCore, reports: list[VerifiedRecord[B]]
) -> list[VerifiedRecord[B]]:
    find_adverse = core.record_set.list_adverse_records
    return [r for r in reports if all(record.header.kind != "revocation" for record in find_adverse({r.id}))]


def _has_failed(core: BaseCore, version: VerifiedRecord[MaterializationRecord]) -> bool:
    objection = get_version_findings(core.record_set, version, core.clock.now())
    return objection is not None and VERIFICATION_FAILED in objection.codes
