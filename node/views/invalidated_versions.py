"""Versions that were found wrong, for people: what happened, who reported it, what is used instead, and what to do.

These are functions of the core. `comity.node.core.invalidation` has what the node does by itself.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, TypeAlias, cast

from comity.attestation.authority.findings import short
from comity.attestation.evaluation.adverse import ANCESTOR_FAILED, OUT_OF_DATE, says_out_of_date
from comity.attestation.state_machines.invalidation import out_of_date, taken_back, version_findings
from comity.node.access_checks.authorization import why_not_read
from comity.node.client.json_values import plain_term
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.core.covered_assets import OUT
from comity.node.core.crossings import crossed_into
from comity.node.core.heads import standing_heads
from comity.node.derived_state.listing_quotas import newest_of_each
from comity.node.messages.pooled import asking_again
from comity.node.store.head_names import filed_as
from comity.node.store.queries import heads_by_asset
from comity.node.views.version_reports import reports_on
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Observation, Verification
from comity.protocol.decision_inputs.execution_modes import APART
from comity.protocol.pooling.records import ANSWERS, is_answer, is_for_questions
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, is_a

if TYPE_CHECKING:
    from comity.node.client.version_responses import (
        FallbackVersion,
        InvalidatedVersionDetails,
        InvalidationState,
        VersionReport,
    )

VersionRecord: TypeAlias = VerifiedRecord[MaterializationRecord]

STATES: Final[tuple[InvalidationState, ...]] = ("barred", "marked", "quarantined", "rolled_back")
"""The states of a version that is wrong, or whose input is. An own version stays `barred` only if it is out of date."""
LOOKED_AT_MAX: Final = 200
"""The number of newest reports of each kind to look at. Each takes some milliseconds of the worker's thread."""


@dataclass(frozen=True, slots=True)
class InvalidatedVersion:
    """An own version that was found wrong.

    Attributes:
        newest: whether there is no newer version of the same partition. False for the versions of a question,
            which nobody has to replace.
    """

    actuation: bytes
    state: InvalidationState
    newest: bool


def own_wrong(core: CoalitionCore) -> list[InvalidatedVersion]:
    """The own versions that were taken back, then those that are marked or out of date, the newest first."""
    held, member = core.holdings, core.identity.member
    back = [r for r in held.every(MaterializationRecord) if r.member == member and r.header.outcome in STATES]
    wrong: dict[bytes, InvalidatedVersion] = {}
    for record in newest_of_each(back, LOOKED_AT_MAX):
        state: InvalidationState = "rolled_back" if record.header.outcome == "rolled_back" else "quarantined"
        for version in record.header.subject:
            wrong[version] = InvalidatedVersion(version, state, _is_newest(core, record, version))
    marks = [r for r in held.every(Observation) if r.body.claim == ANCESTOR_FAILED]
    old = [r for r in held.every(Verification) if says_out_of_date(r.body)]
    for mark in (*_newest_reports(core, marks), *_newest_reports(core, old)):
        for version in mark.header.subject:
            own_version = core.holdings.get(version, MaterializationRecord) if version not in wrong else None
            if own_version is None or own_version.member != member:
                continue
            if is_answer(own_version.body.asset):
                continue
            # Weigh it as a voter does: a member without a say can neither mark a version nor hide a mark.
            weighed = version_findings(core.holdings, own_version, core.clock.now())
            if weighed is not None and (weighed.marked or OUT_OF_DATE in weighed.codes):
                state = "barred" if OUT_OF_DATE in weighed.codes else "marked"
                wrong[version] = InvalidatedVersion(version, state, _is_newest(core, own_version, version))
    return list(wrong.values())


def _newest_reports(core: CoalitionCore, reports: Sequence[AnyRecord]) -> Sequence[AnyRecord]:
    """The newest reports. One withdrawal outdates all answers, and their reports must not hide that on the table."""
    if len(reports) > LOOKED_AT_MAX:
        assets = heads_by_asset(core.store, f"{core.identity.member}/{ANSWERS}", core.coalition)
        answers = {head.actuation for heads in assets for head in heads}
        reports = [report for report in reports if not answers.issuperset(report.header.subject)]
    return newest_of_each(reports, LOOKED_AT_MAX)


def _is_newest(core: CoalitionCore, record: VerifiedRecord[MaterializationRecord], version: bytes) -> bool:
    """Whether a version is the newest of its partition. `record` is a record with the body of the version.

    For results that are kept apart this also looks at production, because such work reads production's newer
    versions.
    """
    body, realm = record.body, record.header.realm
    if is_for_questions(body.asset):
        return False
    names = {filed_as(body.asset, realm), *({body.asset} if realm in APART else ())}
    heads = [h for name in names for h in core.store.heads(name, body.partition, coalition=core.coalition)]
    newest = max(heads, key=lambda head: head.generation, default=None)
    return newest is not None and newest.actuation == version


def wrong_version(core: CoalitionCore, version: AnyRecord) -> InvalidatedVersionDetails | None:
    """Everything to tell people about a version that was found wrong; None if no valid report speaks against it."""
    if not is_a(version, MaterializationRecord) or version.header.outcome != "promoted":
        # A staged result that was discarded is not a version. Its failed verification says why.
        return None
    if not core.holdings.adverse_about({version.id}):
        return None
    reports = [r for r in reports_on(core, version.id)["said"] if r["counts"] and r["kind"] != "actuation"]
    states = taken_back(core.holdings, version)
    failed = [row for row in reports if row["claim"] != ANCESTOR_FAILED]
    if not states and not reports:
        return None
    is_old = out_of_date(core.holdings, version.id, core.clock.now())
    state = (
        cast("InvalidationState", min(states))
        if states
        else "barred"
        if _is_barred(core, version.id)
        else "marked"
    )
    causes = failed or [row for row in reports if row["cause"]] or reports
    back = [r.header.at for r in core.holdings.adverse_about({version.id}) if r.header.kind == "actuation"]
    stands = _replacement(core, version)
    return {
        "actuation": version.id.hex(),
        "asset": version.body.asset,
        "partition": version.body.partition,
        "generation": version.body.generation,
        "member": version.member,
        "state": state,
        "at": max([*(row["at"] for row in causes), *back]),
        "causes": [plain_term(_report_cause(core, version, row)) for row in causes],
        "stands": stands,
        "message": _message(version, state, stands),
        "deed": _advice(core, version, state, stands, is_old=is_old),
        "commands": [
            f"comity verification list {version.id.hex()[:16]}",
            f"comity lineage show {version.id.hex()[:16]}",
        ],
    }


def _replacement(core: CoalitionCore, version: VersionRecord) -> FallbackVersion | None:
    body = version.body
    for head in standing_heads(core, body.asset, body.partition, version.header.realm):
        if head.actuation != version.id and not _is_barred(core, head.actuation):
            return {"actuation": head.actuation.hex(), "generation": head.generation}
    return None


def _is_barred(core: CoalitionCore, version: bytes) -> bool:
    """Whether the version itself was found wrong, so that it cannot replace another."""
    if not core.holdings.adverse_about({version}):
        return False
    versions = core.holdings.get_all([version], MaterializationRecord)
    return any(cause.code != OUT for record in versions for cause in why_not_read(core, record))


def _report_cause(core: CoalitionCore, version: VersionRecord, row: VersionReport) -> CodedReason:
    record = core.holdings.get(bytes.fromhex(row["record"]))
    parameters: dict[str, Any] = dict(getattr(record.body, "parameters", {})) if record is not None else {}

    def report_term(code: str, text: str, **about: str) -> CodedReason:
        return CodedReason(code, {"member": row["member"], **about}, message=f"{row['member']} {text}")

    if record is not None and says_out_of_date(record.body):
        named = str(parameters.get("input", ""))
        why = (
            f"it was derived from {_input_named(core, version, named)}"
            if named
            else "a list used to filter it has changed"
        )
        return report_term(OUT_OF_DATE, f"reported that it is out of date: {why}")
    if row["claim"] == ANCESTOR_FAILED:
        source = _input_named(core, version, str(parameters.get("input", "")))
        text = f"reported that an input was later invalidated or tainted: {source}"
        return report_term("input_marked", text, input=source)
    code = f"{row['kind']}_{row['outcome']}"
    if row["kind"] == "verification":
        checks = ", ".join(check["code"] for check in row["checks"])
        looked = f" ({checks})" if checks else ""
        return report_term(code, f"reported that it failed verification{looked}", checks=checks)
    if row["outcome"] != "failed":
        return report_term(code, f"reported it as {row['outcome']}")
    check = str(parameters.get("check", row["claim"]))
    return report_term(code, f"reported that the check {check} failed", check=check)


def _input_named(core: CoalitionCore, version: VersionRecord, beginning: str) -> str:
    """An input in words. A mark names it by the beginning of its id."""
    named = next((i for i in version.body.inputs if beginning and short(i) == beginning), None)
    source = core.holdings.get(named, MaterializationRecord)
    if source is None:
        inside = next(
            (slot[1] for origin, slot in crossed_into(core, version) if short(origin) == beginning), ""
        )
        intent = core.holdings.get(version.body.intent, Intent)
        crossings = (entry for group in intent.body.classes for entry in group.crossings) if intent else ()
        crossing = next((entry for entry in crossings if short(entry.origin) == beginning), None)
        if inside or crossing is None:
            return inside or beginning or "an unknown input"
        writer = version.member
        return (
            f"data that {writer} imported from another coalition"
            if crossing.vouched
            else f"internal data from {writer}"
        )
    body = source.body
    return f"{body.asset}{f'@{body.partition}' if body.partition else ''}, generation {body.generation}"


def _message(version: VersionRecord, state: InvalidationState, stands: FallbackVersion | None) -> str:
    instead = f"; generation {stands['generation']} is used instead" if stands is not None else ""
    match state:
        case "rolled_back":
            return f"{version.member} rolled it back{instead}"
        case "quarantined":
            return f"{version.member} quarantined it, so it cannot be used{instead}"
        case "barred":
            return f"it cannot be used{instead}"
        case "marked":
            return f"it can be used only if the rules allow tainted data{instead}"


def _advice(
    core: CoalitionCore,
    version: VersionRecord,
    state: InvalidationState,
    stands: FallbackVersion | None,
    *,
    is_old: bool,
) -> str:
    if stands is not None and stands["generation"] > version.body.generation:
        return "A newer version has replaced it. No action is needed."
    if is_for_questions(version.body.asset):
        return f"{asking_again(version.body.asset)}."
    if version.member != core.identity.member:
        return f"Wait for {version.member} to materialize it again, then rerun your steps that read it."
    if is_old:
        return "Rematerialize any out-of-date inputs first, then materialize this asset again."
    if state == "marked":
        return "Wait for the input to be materialized again, then rerun the step."
    if state == "barred":
        return (
            "Fix the error and rerun the step, or ask the member that reported the problem to withdraw its"
            " report."
        )
    return "Fix the error and rerun the step to create a new version."
