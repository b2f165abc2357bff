"""Writes this node's records about versions that were found wrong: takes them back, marks others, and logs it.

The node's other coalitions are told, too. Spec: docs/spec/crossing.md section 5.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

import msgspec
import structlog

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.evaluation.adverse import OUT_OF_DATE, says_out_of_date
from comity.attestation.evaluation.passed_checks import ASSET_CHECK
from comity.attestation.state_machines.invalidation import (
    FAILED,
    VersionValidity,
    mark,
    marked_for_inputs,
    out_of_date,
    soundness,
    take_back,
    version_findings,
)
from comity.node.core.coalitions import BaseCore
from comity.node.core.crossings import crossed_into, key_of, lost_origin, rows_kept_from
from comity.node.core.heads import standing_heads
from comity.protocol.bodies.contradictions import slot_of
from comity.protocol.bodies.execution import MaterializationRecord, Observation, Verification
from comity.protocol.bodies.outcome import Cause
from comity.protocol.serialization.body_decoding import B
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import VerifiedRecord, is_a, only

log = structlog.get_logger("comity.node")
ELSEWHERE: Final = Cause(code="found_wrong_elsewhere")
"""The only reason that one coalition is told for what was found in another."""


def aftermath_to_publish(
    core: BaseCore, may_roll_back_to: Callable[[VerifiedRecord[MaterializationRecord]], bool]
) -> list[SignedRecord]:
    """Write the records that take back or mark the next few unsettled versions, and log them.

    Nothing is written until the taxonomy and the policies of the epoch have arrived, because adverse records cannot be
    weighed without them.
    """
    unsettled, holdings, store = core.unsettled, core.holdings, core.store
    if not unsettled or holdings.governance() is None:
        return []
    records: list[SignedRecord] = []
    author, now = core.identity.author, core.clock.now()
    wrong, derived = unsettled.take(holdings, store)
    for version in wrong:
        heads = standing_heads(core, version.body.asset, version.body.partition, version.header.realm)
        is_newest = any(head.actuation == version.id for head in heads)
        answer = take_back(holdings, author, version, now, is_newest=is_newest, is_cleared=may_roll_back_to)
        if answer is not None:
            log.warning(
                "version_taken_back",
                asset=version.body.asset,
                partition=version.body.partition,
                actuation=version.id.hex(),
                outcome=answer.header.outcome,
            )
            records.append(answer)
        unsettled.add_used(version.id, wrong=soundness(holdings, version.id, now))
        pass_on(core, version)
    for version in derived:
        knows = not holdings.adverse_about({version.id}) or _knows_origins(core, version)
        for record in mark(holdings, author, version, now, _origins(core, version), knows_origins=knows):
            if record.header.kind == "observation":
                log.warning("version_marked", asset=version.body.asset, actuation=version.id.hex())
            else:
                log.info("version_unmarked", asset=version.body.asset, actuation=version.id.hex())
            records.append(record)
    return records


def _origins(
    core: BaseCore, version: VerifiedRecord[MaterializationRecord]
) -> Iterator[tuple[VersionValidity, bytes]]:
    """The origins of the versions of other coalitions that a version is made from, each with its state there.

    A table that may have kept its earlier rows is also made from its version before, if that is out of date.
    """
    now, others = core.clock.now(), core.coalitions.beside(core)
    if (before := rows_kept_from(core, version)) is not None and out_of_date(core.holdings, before, now):
        yield VersionValidity.OUT_OF_DATE, before
    for origin, slot in crossed_into(core, version):
        yield from (
            (soundness(c.holdings, i, now), origin) for c in others for i in c.holdings.promoted_in(slot)
        )
    if (lost := lost_origin(core, version)) is not None:
        # The twins still name these versions as their inputs.
        for other, twin in core.coalitions.twins(core, version):
            yield marked_for_inputs(other.holdings, twin, now), lost


def _knows_origins(core: BaseCore, version: VerifiedRecord[MaterializationRecord]) -> bool:
    """Whether the node can look at all versions that have crossed into a version. Their coalition may be out."""
    held = (core.coalitions.versions_in(slot) for _, slot in crossed_into(core, version))
    return lost_origin(core, version) is None and all(held)


def pass_on(core: BaseCore, version: VerifiedRecord[MaterializationRecord]) -> None:
    """Have the other coalitions look at what was made from a version. If it failed here, say so of its twins."""
    slot, now = slot_of(version), core.clock.now()
    if slot is None or not core.coalitions.are_several or not core.holdings.adverse_about({version.id}):
        return
    for other in core.coalitions.beside(core):
        other.unsettled.add_used(
            key_of(other.coalition, slot), wrong=soundness(core.holdings, version.id, now)
        )
    _pass_on_checks(core, version)
    # A mark does not go to the twins: they have the same inputs, and get marks of their own.
    reports = _not_withdrawn(core, only(Verification, core.holdings.adverse_about({version.id})))
    is_old = any(says_out_of_date(report.body) for report in reports) and out_of_date(
        core.holdings, version.id, now
    )
    for other, twin in core.coalitions.twins(core, version):
        other.unsettled.add_made(twin.id)
        if _has_failed(core, version) and not _has_failed(other, twin):
            other.publish([_sign_failed_verification(other, twin, ELSEWHERE)])
        if is_old and not out_of_date(other.holdings, twin.id, now):
            other.publish([report_out_of_date(other, twin)])


def report_out_of_date(core: BaseCore, version: VerifiedRecord[MaterializationRecord]) -> SignedRecord:
    """Sign that a withdrawal has reached a version. The number tells it from a report that was just taken back."""
    number = len(core.holdings.adverse_about({version.id}))
    return _sign_failed_verification(
        core, version, Cause(code=OUT_OF_DATE, parameters={"number": number} if number else {})
    )


def _sign_failed_verification(
    core: BaseCore, version: VerifiedRecord[MaterializationRecord], check: Cause
) -> SignedRecord:
    body, realm = Verification(salt=NO_SALT, checks=(check,)), version.header.realm
    return core.identity.author.write(
        "verification", body, core.clock.now(), subject=(version.id,), outcome="failed", realm=realm
    )


def checks_of(
    core: BaseCore, version: VerifiedRecord[MaterializationRecord]
) -> dict[str, list[VerifiedRecord[Observation]]]:
    """The results that this organization's node has recorded for a version, by check, also the withdrawn ones."""
    by_check: dict[str, list[VerifiedRecord[Observation]]] = {}
    for record in (*core.holdings.about(version.id), *core.holdings.adverse_about({version.id})):
        is_own = record.member == core.identity.member and record.role == "node"
        if is_own and is_a(record, Observation) and record.body.claim == ASSET_CHECK:
            by_check.setdefault(str(record.body.parameters.get("check", "")), []).append(record)
    return by_check


def _pass_on_checks(core: BaseCore, version: VerifiedRecord[MaterializationRecord]) -> None:
    """Record a failed check for the twins that lack it. After a restore, only a partner may have sent it back."""
    for other, twin in core.coalitions.twins(core, version):
        there = checks_of(other, twin)
        for check, results in checks_of(core, version).items():
            failed, known = ([r for r in some if r.is_adverse()] for some in (results, there.get(check, [])))
            standing = _not_withdrawn(core, failed)
            if standing and len(known) < len(failed) and not _not_withdrawn(other, known):
                body, now = msgspec.structs.replace(standing[0].body, salt=NO_SALT), core.clock.now()
                report = other.identity.author.write(
                    "observation", body, now, subject=(twin.id,), outcome="failed", realm=twin.header.realm
                )
                other.publish([report])


def _not_withdrawn(core: BaseCore, reports: list[VerifiedRecord[B]]) -> list[VerifiedRecord[B]]:
    against = core.holdings.adverse_about
    return [r for r in reports if all(record.header.kind != "revocation" for record in against({r.id}))]


def _has_failed(core: BaseCore, version: VerifiedRecord[MaterializationRecord]) -> bool:
    objection = version_findings(core.holdings, version, core.clock.now())
    return objection is not None and FAILED in objection.codes
