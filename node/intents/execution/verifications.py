"""Signs and withdraws this organization's reports about versions: verifications and asset check results."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.evaluation.adverse import is_effective_revocation
from comity.attestation.evaluation.passed_checks import ASSET_CHECK
from comity.attestation.state_machines.evaluation_context import find_adverse_records
from comity.node.client.command_schemas import VerificationRequest, VerificationResponse, WithdrawalResponse
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.client.step_schemas import CheckRequest, CheckResponse
from comity.node.client.verification_withdrawals import WITHDRAWAL_REASON, format_withdraw_command
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.record_lookup import resolve_record_id
from comity.node.derived_state.versions import collect_revoked_ids, get_version_record, is_report_authorized
from comity.node.messages.coded_reasons import convert_reason_to_cause
from comity.node.messages.commands import add_coalition_option
from comity.protocol.bodies.execution import MaterializationRecord, Observation, Verification
from comity.protocol.bodies.governance import Revocation
from comity.protocol.bodies.outcome import Cause
from comity.protocol.errors import DecodeError, LocalProtocolError
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.verified import AnyRecord, filter_by_body_type


def record_verification(core: CoalitionCore, request: VerificationRequest) -> VerificationResponse:
    """Sign and publish this organization's verdict (passed or failed) on any member's committed version.

    Every verdict is published, but only a failure has an effect, and only if this organization is authorized to report
    on the version. In that case, the response's `counts` field is true, and the writer's node acts on the failure.

    Raises:
        `RequestRefusedError`: `not_found`, `partition_missing`, `form_invalid`, or `not_promoted`.
    """
    version = get_version_record(core, resolve_record_id(core, request.name, request.partition))
    if version.header.outcome != "promoted":
        raise RequestRefusedError(
            "not_promoted",
            f"Version {version.id.hex()[:16]} is not committed (status: {version.header.outcome}), so it"
            " cannot be read.",
        )
    checks = tuple(convert_reason_to_cause(reason) for reason in request.checks)
    try:
        record = sign_verification(core, version.record, checks, request.outcome)
    except (LocalProtocolError, DecodeError) as exc:
        raise RequestRefusedError("form_invalid", str(exc), 422) from exc
    core.publish([record])
    report = core.record_set.get(record.id)
    counts = (
        report is not None and request.outcome == "failed" and is_report_authorized(core, report, version)
    )
    return VerificationResponse(
        verification=record.id.hex(),
        actuation=version.id.hex(),
        asset=version.body.asset,
        partition=version.body.partition,
        outcome=request.outcome,
        counts=counts,
    )


def sign_verification(
    core: CoalitionCore, version: SignedRecord, checks: tuple[Cause, ...], outcome: str
) -> SignedRecord:
    body = Verification(salt=NO_SALT, checks=checks)
    now = core.clock.now()
    return core.identity.signing_identity.create_record(
        "verification", body, now, subject=(version.id,), outcome=outcome, realm=version.header.realm
    )


def record_check_in_coalitions(
    core: CoalitionCore, request: CheckRequest, since: int | None = None
) -> CheckResponse:
    """Record an asset check's result in every coalition that has the version, using `record_check_result`."""
    version_id = parse_hex_id(request.actuation, "actuation")
    core = core.coalitions.find_core_with_record(version_id, core)
    response = record_check_result(core, request, since)
    for coalition, counterpart in core.coalitions.find_counterpart_records(
        core, get_version_record(core, version_id)
    ):
        other = record_check_result(coalition, replace(request, actuation=counterpart.id.hex()), since)
        response = replace(
            response, remaining_failures=response.remaining_failures + other.remaining_failures
        )
    return response


def record_check_result(
    core: CoalitionCore, request: CheckRequest, since: int | None = None
) -> CheckResponse:
    """Sign and publish the result of an asset check on a version.

    A failure with a severity below `error` is recorded with the outcome `observed` instead of `failed`. If this node's
    key previously signed the opposite result for the same check and version, the earlier result is withdrawn. The
    node can't withdraw a failure that your organization signed with a different key, so the response lists those.

    Args:
        since: Pass a time if the request may be a retry. If an identical result was recorded at or after this time,
            that record is returned.

    Raises:
        `RequestRefusedError`: `not_found` if the request's version ID doesn't match its asset and partition, or
            `form_invalid`.
    """
    version = core.record_set.get(parse_hex_id(request.actuation, "actuation"), MaterializationRecord)
    asset_partition = (resolve_asset_id(core, request.asset), request.partition)
    if version is None or (version.body.asset, version.body.partition) != asset_partition:
        raise RequestRefusedError(
            "not_found", f"This node has no version {request.actuation[:16]} of {asset_partition[0]}.", 404
        )
    if request.realm not in ("", PRODUCTION) and version.header.realm == PRODUCTION:
        # A check that runs in a pull request's preview must neither block nor unblock a production version.
        return CheckResponse("", counts=False)
    outcome = "passed" if request.passed else "failed" if request.severity == "error" else "observed"
    parameters: dict[str, int | str] = {"check": request.check, "severity": request.severity}
    now = core.clock.now()
    identical = (
        _find_identical_result(core, version, outcome, parameters, since) if since is not None else None
    )
    opposites = _find_opposite_results(core, version, request)
    withdrawable = [report for report in opposites if _is_signed_with_current_key(core, report)]
    remaining = [report.id.hex() for report in opposites if request.passed and report not in withdrawable]
    if identical is not None:
        return CheckResponse(identical.id.hex(), is_report_authorized(core, identical, version), remaining)
    try:
        body = Observation(salt=NO_SALT, claim=ASSET_CHECK, parameters=parameters)
        record = core.identity.signing_identity.create_record(
            "observation", body, now, subject=(version.id,), outcome=outcome, realm=version.header.realm
        )
    except (LocalProtocolError, DecodeError) as exc:
        raise RequestRefusedError("form_invalid", str(exc), 422) from exc
    reason = "check_passed" if request.passed else "check_failed"
    core.publish([record, *(_sign_revocation(core, opposite, reason) for opposite in withdrawable)])
    report = core.record_set.get(record.id)
    counts = report is not None and is_report_authorized(core, report, version)
    return CheckResponse(record.id.hex(), counts, remaining)


def _is_signed_with_current_key(core: CoalitionCore, report: AnyRecord) -> bool:
    return report.header.key == core.identity.signing_identity.signer.key_id


def _find_identical_result(
    core: CoalitionCore, version: AnyRecord, outcome: str, parameters: Mapping[str, int | str], since: int
) -> AnyRecord | None:
    adverse_records, _ = find_adverse_records({version.id}, core.record_set)
    identical = [
        report
        for report in filter_by_body_type(
            Observation, (*core.record_set.list_by_subject(version.id), *adverse_records.values())
        )
        if report.header.at >= since
        and _is_signed_with_current_key(core, report)
        and report.header.outcome == outcome
        and (report.body.claim, dict(report.body.parameters)) == (ASSET_CHECK, parameters)
    ]
    return max(identical, key=lambda report: (report.header.at, report.id), default=None)


def _find_opposite_results(core: CoalitionCore, version: AnyRecord, request: CheckRequest) -> list[AnyRecord]:
    """Return your organization's earlier results of an asset check that contradict a new result for the same version.

    Results that have been withdrawn are omitted.
    """
    if request.passed:
        reports, _ = find_adverse_records({version.id}, core.record_set)
        withdrawn = collect_revoked_ids(reports.values())
    else:
        related_records = core.record_set.list_by_subject(version.id)
        reports = {report.id: report for report in related_records if report.header.outcome == "passed"}
        withdrawn = collect_revoked_ids(core.record_set.list_adverse_records(reports))
    return [
        report
        for report in filter_by_body_type(Observation, reports.values())
        if report.member == core.identity.member
        and report.body.claim == ASSET_CHECK
        and report.body.parameters.get("check") == request.check
        and report.id not in withdrawn
    ]


def _sign_revocation(core: CoalitionCore, report: AnyRecord, reason: str) -> SignedRecord:
    body = Revocation(salt=NO_SALT, reason=reason)
    return core.identity.signing_identity.create_record(
        "revocation", body, core.clock.now(), subject=(report.id,)
    )


def withdraw_report(core: CoalitionCore, record_id: bytes) -> WithdrawalResponse:
    """Withdraw a report that this node signed about a version.

    If the report was already withdrawn, the response contains the existing revocation.

    Raises:
        `RequestRefusedError`: `not_found`, or `not_its_author` if a different key signed the report.
    """
    report = core.record_set.get(record_id)
    if report is None or not isinstance(report.body, Verification | Observation):
        raise RequestRefusedError(
            "not_found", f"This node has no verification with the ID {record_id.hex()[:16]}.", 404
        )
    revocations = [
        adverse.id
        for adverse in core.record_set.list_adverse_records({report.id})
        if adverse.header.kind == "revocation" and is_effective_revocation(adverse, report, {}, None)
    ]
    if revocations:
        return WithdrawalResponse(revocation=min(revocations).hex(), record=report.id.hex())
    if report.member != core.identity.member:
        raise RequestRefusedError(
            "not_its_author",
            f"The report was signed by {report.member}, and only that organization can withdraw it.",
        )
    if not _is_signed_with_current_key(core, report):
        command = format_withdraw_command(report.id.hex())
        if core.coalitions.has_multiple:
            command = add_coalition_option(command, core.name)
        raise RequestRefusedError(
            "not_its_author",
            "Your organization signed the report with a key other than this node's current key, for example before"
            " the key was replaced.",
            hint=f"To withdraw it with the organization key, run: {command}",
        )
    record = _sign_revocation(core, report, WITHDRAWAL_REASON)
    core.publish([record])
    return WithdrawalResponse(revocation=record.id.hex(), record=report.id.hex())
