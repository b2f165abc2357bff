"""The API routes for a node's operator.

With these routes, an operator can submit signed records, preview versions that await approval, view withheld rows,
withdraw intents, and publish verification reports on versions.
"""

from __future__ import annotations

import base64
from dataclasses import dataclass

from starlette.requests import Request
from starlette.responses import Response

from comity.node.agents.result_rows import preview_result
from comity.node.api.context import (
    CoalitionContextParam,
    NodeContextParam,
    RequestContext,
    Unsigned,
    build_json_response,
    create_role_routes,
    parse_record_id,
)
from comity.node.api.request_coalition import find_cores_with_subject
from comity.node.client.coalition_choice import COALITION_HEADER
from comity.node.client.command_schemas import (
    VerificationRequest,
    VerificationResponse,
    WithdrawalRequest,
    WithdrawalResponse,
)
from comity.node.client.governance_responses import SubmitRecordResponse
from comity.node.client.problems import RequestRefusedError
from comity.node.client.result_preview_schemas import ResultPreviewRequest, ResultPreviewSection
from comity.node.client.version_responses import WithheldPage
from comity.node.intents.deciding import intent_submission as steps
from comity.node.intents.execution import verifications
from comity.node.intents.submitted_records import submit_record
from comity.node.views.withheld_values import get_withheld_values_page
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.envelope import decode_record

routes = create_role_routes("operator")


@dataclass(frozen=True, slots=True)
class SubmitRecordRequest:
    """A signed record, in base64."""

    record: str


@routes.post("/records", SubmitRecordResponse)
async def submit_signed_record(at: NodeContextParam, body: SubmitRecordRequest) -> Response:
    """Submit a signed record, such as an approval, credential, or revocation."""
    try:
        data = base64.b64decode(body.record, validate=True)
    except ValueError as exc:
        raise RequestRefusedError(
            "form_invalid", "The request field `record` is not valid base64.", 422
        ) from exc
    at = await _select_record_coalition(at, data)
    return await at.call_and_respond(submit_record, at.core, data)


async def _select_record_coalition(at: RequestContext, data: bytes) -> RequestContext:
    """Return the request context for the coalition that an encoded record belongs to.

    If the record is invalid, or the node is not in the record's coalition, the current request context is returned
    unchanged. No error is raised here, because submitting the record will report the problem.
    """
    try:
        record = decode_record(data)
        return await at.select_coalition_by_name((record.header.coalition or record.id).hex())
    except (DecodeError, RequestRefusedError):
        return at


@routes.post("/looks", list[ResultPreviewSection])
async def preview_result_rows(at: CoalitionContextParam, body: ResultPreviewRequest) -> Response:
    """Show a result's rows to a person who can approve it, and record the preview."""
    response = build_json_response(await preview_result(at.service, at.dependencies.runners, body))
    response.headers["cache-control"] = "no-store"
    return response


@routes.get("/withheld", WithheldPage)
async def list_withheld_rows(at: CoalitionContextParam, asset: str = "", skip: Unsigned = 0) -> Response:
    """List the rows that obligations removed from your organization's tables, with their values."""
    days = at.dependencies.config.withheld_days
    return await at.call_and_respond(get_withheld_values_page, at.core, days, asset, skip)


@routes.post("/intents/withdrawals", WithdrawalResponse)
async def withdraw_intent(at: NodeContextParam, body: WithdrawalRequest) -> Response:
    """Withdraw an undecided intent."""
    at = await at.select_coalition_by_subject(body.record)
    return await at.call_and_respond(steps.withdraw_intent, at.core, parse_record_id(body.record))


@routes.post("/verifications", VerificationResponse)
async def publish_verification(at: NodeContextParam, body: VerificationRequest, request: Request) -> Response:
    """Publish your organization's verification result for a version."""
    # A failure in one coalition is also reported in the others, but partners see the reason only in their own.
    matching_cores = (
        await at.service.call(find_cores_with_subject, at.core, body.name)
        if at.service.other_services
        else []
    )
    if body.outcome == "failed" and matching_cores and COALITION_HEADER not in request.headers:
        at = at.with_core(min(matching_cores, key=lambda core: not core.is_sole_member))
    else:
        at = await at.select_request_coalition(request, body.name)
    return await at.call_and_respond(verifications.record_verification, at.core, body)


@routes.post("/verifications/withdrawals", WithdrawalResponse)
async def withdraw_verification(at: NodeContextParam, body: WithdrawalRequest) -> Response:
    """Withdraw a report that this node published about a version."""
    at = await at.select_coalition_by_subject(body.record)
    return await at.call_and_respond(verifications.withdraw_report, at.core, parse_record_id(body.record))
