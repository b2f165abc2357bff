"""Describes invalidated versions for users: what happened, who reported it, what is used instead, and what to do.

These functions run on the worker thread. For the node's automatic response, see `comity.node.core.invalidation`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, TypeAlias, cast

from comity.attestation.authority.findings import shorten_record_id
from comity.attestation.evaluation.adverse import ANCESTOR_FAILED, OUT_OF_DATE, is_out_of_date_report
from comity.attestation.state_machines.invalidation import (
    get_retraction_outcomes,
    get_version_findings,
    is_version_out_of_date,
)
from comity.node.access_checks.authorization import find_read_blockers
from comity.node.client.json_values import reason_to_json
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.core.covered_assets import GOVERNANCE_MISSING
from comity.node.core.crossings import iter_cross_coalition_inputs
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.listing_quotas import select_latest_per_member
from comity.node.messages.pooled import suggest_rerunning_query
from comity.node.store.head_names import build_head_name
from comity.node.store.queries import iter_heads_by_asset
from comity.node.views.version_reports import list_version_reports
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Observation, Verification
from comity.protocol.decision_inputs.execution_modes import ISOLATED_ENVIRONMENTS
from comity.protocol.pooling.records import SITE_RESPONSES, is_pooled_query_pattern, is_site_response_asset
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, has_body_type

if TYPE_CHECKING:
    from comity.node.client.version_responses import (
        FallbackVersion,
        InvalidatedVersionDetails,
        InvalidationState,
        VersionReport,
    )

VersionRecord: TypeAlias = VerifiedRecord[MaterializationRecord]

INVALID_STATES: Final[tuple[InvalidationState, ...]] = ("barred", "marked", "quarantined", "rolled_back")
"""The states of a version that is invalidated or has an invalidated input. One of the organization's own versions
remains `barred` only if it is out of date.
"""
REPORTS_EXAMINED_MAX: Final = 200
"""How many of the latest reports of each kind to examine. Each takes a few milliseconds on the worker thread."""


@dataclass(frozen=True, slots=True)
class InvalidatedVersion:
    """One of the organization's own versions that is invalidated or tainted.

    Attributes:
        newest: whether this is the latest version of its partition. It is always false for the versions of a pooled
            query, which don't need to be replaced.
    """

    actuation: bytes
    state: InvalidationState
    newest: bool


def list_own_invalidated_versions(core: CoalitionCore) -> list[InvalidatedVersion]:
    """List the organization's own versions that are invalidated or tainted.

    The list has three parts, each sorted newest first:

    1. Versions that the organization itself rolled back or quarantined.
    2. Versions that were reported as tainted.
    3. Versions that were reported as out of date.
    """
    record_set = core.record_set
    member = core.identity.member
    retractions = [
        r
        for r in record_set.list_by_type(MaterializationRecord)
        if r.member == member and r.header.outcome in INVALID_STATES
    ]
    invalidated: dict[bytes, InvalidatedVersion] = {}
    for record in select_latest_per_member(retractions, REPORTS_EXAMINED_MAX):
        state: InvalidationState = "rolled_back" if record.header.outcome == "rolled_back" else "quarantined"
        for version in record.header.subject:
            invalidated[version] = InvalidatedVersion(
                version, state, _is_latest_version(core, record, version)
            )
    taint_reports = [r for r in record_set.list_by_type(Observation) if r.body.claim == ANCESTOR_FAILED]
    outdated_reports = [r for r in record_set.list_by_type(Verification) if is_out_of_date_report(r.body)]
    for report in (
        *_select_latest_reports(core, taint_reports),
        *_select_latest_reports(core, outdated_reports),
    ):
        for version in report.header.subject:
            own_version = (
                core.record_set.get(version, MaterializationRecord) if version not in invalidated else None
            )
            if own_version is None or own_version.member != member:
                continue
            if is_site_response_asset(own_version.body.asset):
                continue
            # Evaluate the reports as a voter would: a member with no authority over a version can neither taint it nor
            # hide a taint.
            findings = get_version_findings(core.record_set, own_version, core.clock.now())
            if findings is not None and (findings.tainted or OUT_OF_DATE in findings.codes):
                state = "barred" if OUT_OF_DATE in findings.codes else "marked"
                invalidated[version] = InvalidatedVersion(
                    version, state, _is_latest_version(core, own_version, version)
                )
    return list(invalidated.values())


def _select_latest_reports(core: CoalitionCore, reports: Sequence[AnyRecord]) -> Sequence[AnyRecord]:
    """Select the most recent of the records that report versions as invalid or out of date.

    If there are too many reports, those about pooled query results are left out. One withdrawal of consent makes every
    such result out of date, and the many reports that follow must not crowd out the report about the queried table.
    """
    if len(reports) > REPORTS_EXAMINED_MAX:
        assets = iter_heads_by_asset(core.store, f"{core.identity.member}/{SITE_RESPONSES}", core.coalition)
        query_results = {head.actuation for heads in assets for head in heads}
        reports = [report for report in reports if not query_results.issuperset(report.header.subject)]
    return select_latest_per_member(reports, REPORTS_EXAMINED_MAX)


def _is_latest_version(
    core: CoalitionCore, record: VerifiedRecord[MaterializationRecord], version: bytes
) -> bool:
    """Check whether `version` is the latest version of its partition.

    `record` is used only to identify the partition. It can be the version's materialization record, or another record
    with the same body.

    A version from a dry run, a sample, or an isolated run must also be newer than the latest production version,
    because steps in those modes read whichever is newer.
    """
    body = record.body
    realm = record.header.realm
    if is_pooled_query_pattern(body.asset):
        return False
    names = {build_head_name(body.asset, realm), *({body.asset} if realm in ISOLATED_ENVIRONMENTS else ())}
    heads = [
        h for name in names for h in core.store.list_heads(name, body.partition, coalition=core.coalition)
    ]
    newest = max(heads, key=lambda head: head.generation, default=None)
    return newest is not None and newest.actuation == version


def describe_invalidated_version(core: CoalitionCore, version: AnyRecord) -> InvalidatedVersionDetails | None:
    """Return the details to show users about an invalidated version, or `None` if no valid report invalidates it."""
    if not has_body_type(version, MaterializationRecord) or version.header.outcome != "promoted":
        # A staged result that was discarded never became a version. Its failed verification explains why.
        return None
    if not core.record_set.list_adverse_records({version.id}):
        return None
    reports = [
        r for r in list_version_reports(core, version.id)["said"] if r["counts"] and r["kind"] != "actuation"
    ]
    states = get_retraction_outcomes(core.record_set, version)
    failed = [row for row in reports if row["claim"] != ANCESTOR_FAILED]
    if not states and not reports:
        return None
    is_outdated = is_version_out_of_date(core.record_set, version.id, core.clock.now())
    state = (
        cast("InvalidationState", min(states))
        if states
        else "barred"
        if _is_directly_invalidated(core, version.id)
        else "marked"
    )
    causes = failed or [row for row in reports if row["cause"]] or reports
    retraction_times = [
        r.header.at
        for r in core.record_set.list_adverse_records({version.id})
        if r.header.kind == "actuation"
    ]
    replacement = _find_replacement_version(core, version)
    return {
        "actuation": version.id.hex(),
        "asset": version.body.asset,
        "partition": version.body.partition,
        "generation": version.body.generation,
        "member": version.member,
        "state": state,
        "at": max([*(row["at"] for row in causes), *retraction_times]),
        "causes": [reason_to_json(_build_report_cause(core, version, row)) for row in causes],
        "stands": replacement,
        "message": _format_state_message(version, state, replacement),
        "deed": _suggest_remedy(core, version, state, replacement, is_outdated=is_outdated),
        "commands": [
            f"comity verification list {version.id.hex()[:16]}",
            f"comity lineage show {version.id.hex()[:16]}",
        ],
    }


def _find_replacement_version(core: CoalitionCore, version: VersionRecord) -> FallbackVersion | None:
    body = version.body
    for head in list_effective_heads(core, body.asset, body.partition, version.header.realm):
        if head.actuation != version.id and not _is_directly_invalidated(core, head.actuation):
            return {"actuation": head.actuation.hex(), "generation": head.generation}
    return None


def _is_directly_invalidated(core: CoalitionCore, version: bytes) -> bool:
    """Check whether a version itself has been invalidated.

    Such a version can't be suggested as the one to use in place of another invalidated version.
    """
    if not core.record_set.list_adverse_records({version}):
        return False
    versions = core.record_set.get_all([version], MaterializationRecord)
    return any(
        cause.code != GOVERNANCE_MISSING for record in versions for cause in find_read_blockers(core, record)
    )


def _build_report_cause(core: CoalitionCore, version: VersionRecord, row: VersionReport) -> CodedReason:
    record = core.record_set.get(bytes.fromhex(row["record"]))
    parameters: dict[str, Any] = dict(getattr(record.body, "parameters", {})) if record is not None else {}

    def build_reason(code: str, text: str, **extra_parameters: str) -> CodedReason:
        return CodedReason(
            code, {"member": row["member"], **extra_parameters}, message=f"{row['member']} {text}"
        )

    if record is not None and is_out_of_date_report(record.body):
        input_id = str(parameters.get("input", ""))
        why = (
            f"it was derived from {_describe_input(core, version, input_id)}"
            if input_id
            else "a list used to filter it has changed"
        )
        return build_reason(OUT_OF_DATE, f"reported that it is out of date: {why}")
    if row["claim"] == ANCESTOR_FAILED:
        source = _describe_input(core, version, str(parameters.get("input", "")))
        text = f"reported that an input was later invalidated or tainted: {source}"
        return build_reason("input_marked", text, input=source)
    code = f"{row['kind']}_{row['outcome']}"
    if row["kind"] == "verification":
        checks = ", ".join(check["code"] for check in row["checks"])
        checks_suffix = f" ({checks})" if checks else ""
        return build_reason(code, f"reported that it failed verification{checks_suffix}", checks=checks)
    if row["outcome"] != "failed":
        return build_reason(code, f"reported it as {row['outcome']}")
    check = str(parameters.get("check", row["claim"]))
    return build_reason(code, f"reported that the check {check} failed", check=check)


def _describe_input(core: CoalitionCore, version: VersionRecord, id_prefix: str) -> str:
    """Describe, for use in a message, the input that caused a version to be tainted.

    `id_prefix` is the shortened ID of that input, as it appears in the report that marks the version as tainted.
    """
    input_id = next((i for i in version.body.inputs if id_prefix and shorten_record_id(i) == id_prefix), None)
    source = core.record_set.get(input_id, MaterializationRecord)
    if source is None:
        crossed_asset = next(
            (
                slot[1]
                for origin, slot in iter_cross_coalition_inputs(core, version)
                if shorten_record_id(origin) == id_prefix
            ),
            "",
        )
        intent = core.record_set.get(version.body.intent, Intent)
        crossings = (entry for group in intent.body.classes for entry in group.crossings) if intent else ()
        crossing = next((entry for entry in crossings if shorten_record_id(entry.origin) == id_prefix), None)
        if crossed_asset or crossing is None:
            return crossed_asset or id_prefix or "an unknown input"
        writer = version.member
        return (
            f"data that {writer} imported from another coalition"
            if crossing.vouched
            else f"internal data from {writer}"
        )
    body = source.body
    return f"{body.asset}{f'@{body.partition}' if body.partition else ''}, generation {body.generation}"


def _format_state_message(
    version: VersionRecord, state: InvalidationState, replacement: FallbackVersion | None
) -> str:
    instead = f"; generation {replacement['generation']} is used instead" if replacement is not None else ""
    match state:
        case "rolled_back":
            return f"{version.member} rolled it back{instead}"
        case "quarantined":
            return f"{version.member} quarantined it, so it cannot be used{instead}"
        case "barred":
            return f"it cannot be used{instead}"
        case "marked":
            return f"it can be used only if the rules allow tainted data{instead}"


def _suggest_remedy(
    core: CoalitionCore,
    version: VersionRecord,
    state: InvalidationState,
    replacement: FallbackVersion | None,
    *,
    is_outdated: bool,
) -> str:
    if replacement is not None and replacement["generation"] > version.body.generation:
        return "A newer version has replaced it. No action is needed."
    if is_pooled_query_pattern(version.body.asset):
        return f"{suggest_rerunning_query(version.body.asset)}."
    if version.member != core.identity.member:
        return f"Wait for {version.member} to materialize it again, then rerun your steps that read it."
    if is_outdated:
        return "Rematerialize any out-of-date inputs first, then materialize this asset again."
    if state == "marked":
        return "Wait for the input to be materialized again, then rerun the step."
    if state == "barred":
        return (
            "Fix the error and rerun the step, or ask the member that reported the problem to withdraw its"
            " report."
        )
    return "Fix the error and rerun the step to create a new version."
