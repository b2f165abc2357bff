"""The operator's routes: submit signed records, see results and withheld rows, withdraw intents, report on versions."""

from __future__ import annotations

import base64
from dataclasses import dataclass

from starlette.requests import Request
from starlette.responses import Response

from comity.node.agents.result_rows import look
from comity.node.api.context import (
    CoalitionContextParam,
    NodeContextParam,
    RequestContext,
    Unsigned,
    id_of,
    json_answer,
    routes_for,
)
from comity.node.api.request_coalition import cores_knowing
from comity.node.client.coalition_choice import COALITION
from comity.node.client.governance_responses import SubmitRecordResponse
from comity.node.client.problems import RequestRefusedError
from comity.node.client.result_preview_schemas import ResultPreviewRequest, ResultPreviewSection
from comity.node.client.step_schemas import (
    VerificationRequest,
    VerificationResponse,
    WithdrawalRequest,
    WithdrawalResponse,
)
from comity.node.client.version_responses import WithheldPage
from comity.node.intents.deciding import intent_submission as steps
from comity.node.intents.execution import verifications
from comity.node.intents.submitted_records import submit_record
from comity.node.views.withheld_values import withheld_page
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.envelope import decode_record

routes = routes_for("operator")


@dataclass(frozen=True, slots=True)
class SubmitRecordRequest:
    """A signed record, in base64."""

    record: str


@routes.post("/records", SubmitRecordResponse)
async def submit(at: NodeContextParam, form: SubmitRecordRequest) -> Response:
    """Submit a signed record, such as an approval, credential, or revocation."""
    try:
        data = base64.b64decode(form.record, validate=True)
    except ValueError as exc:
        raise RequestRefusedError(
            "form_invalid", "The request field `record` is not valid base64.", 422
        ) from exc
    at = await _context_for_record(at, data)
    return await at.answer(submit_record, at.core, data)


async def _context_for_record(at: RequestContext, data: bytes) -> RequestContext:
    """The coalition that a record names. If the node has no such coalition, the first one says what is wrong."""
    try:
        record = decode_record(data)
        return await at.named((record.header.coalition or record.id).hex())
    except (DecodeError, RequestRefusedError):
        return at


@routes.post("/looks", list[ResultPreviewSection])
async def looks(at: CoalitionContextParam, form: ResultPreviewRequest) -> Response:
    """Show a result's rows to a person who can approve it, and record the preview."""
    answer = json_answer(await look(at.service, at.surroundings.runners, form))
    answer.headers["cache-control"] = "no-store"
    return answer


@routes.get("/withheld", WithheldPage)
async def withheld(at: CoalitionContextParam, asset: str = "", skip: Unsigned = 0) -> Response:
    """List the rows that obligations removed from your organization's tables, with their values."""
    days = at.surroundings.config.withheld_days
    return await at.answer(withheld_page, at.core, days, asset, skip)


@routes.post("/intents/withdrawals", WithdrawalResponse)
async def withdraw(at: NodeContextParam, form: WithdrawalRequest) -> Response:
    """Withdraw an undecided intent."""
    at = await at.about(form.record)
    return await at.answer(steps.withdraw, at.core, id_of(form.record))


@routes.post("/verifications", VerificationResponse)
async def verify(at: NodeContextParam, form: VerificationRequest, request: Request) -> Response:
    """Publish your organization's verification result for a version."""
    # If a version fails in one coalition, the node says so in the others. Partners learn why only in their own.
    knowing = await at.service.call(cores_knowing, at.core, form.name) if at.service.beside else []
    if form.outcome == "failed" and knowing and COALITION not in request.headers:
        at = at.of(min(knowing, key=lambda core: not core.is_alone))
    else:
        at = await at.meant(request, form.name)
    return await at.answer(verifications.verify_version, at.core, form)


@routes.post("/verifications/withdrawals", WithdrawalResponse)
async def withdraw_verification(at: NodeContextParam, form: WithdrawalRequest) -> Response:
    """Withdraw a report that this node published about a version."""
    at = await at.about(form.record)
    return await at.answer(verifications.withdraw, at.core, id_of(form.record))
