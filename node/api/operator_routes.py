"""The routes for an operator, who hands in signed records."""

from __future__ import annotations

import base64
import binascii
from dataclasses import dataclass
from functools import partial
from typing import Annotated

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from comity.node.api.coalition_meant import cores_knowing
from comity.node.api.context import At, In, RequestContext, id_of, routes_for
from comity.node.api.openapi import answer_named
from comity.node.client.coalition_choice import COALITION
from comity.node.client.forms import VerificationForm, WithdrawalForm
from comity.node.client.problems import Refused
from comity.node.intents.deciding import filing as steps
from comity.node.intents.submissions import submit_record
from comity.node.intents.work import reports
from comity.node.views.withheld_values import withheld_page
from comity.protocol.envelope import decode_record
from comity.protocol.errors import DecodeError
from comity.protocol.limits import INT_MAX

routes = routes_for("operator")


@dataclass(frozen=True, slots=True)
class RecordForm:
    """A signed record, in base64."""

    record: str


@routes.post(
    "/records",
    responses=answer_named("TakenRecord"),
    summary="Hand in a signed record, such as an approval, a credential or a revocation",
)
async def submit(at: At, form: RecordForm) -> Response:
    try:
        data = base64.b64decode(form.record, validate=True)
    except (binascii.Error, ValueError) as exc:
        raise Refused("form_invalid", "record: not base64", 422) from exc
    at = await _for_record(at, data)
    return await at.answer(partial(submit_record, at.core, data))


async def _for_record(at: RequestContext, data: bytes) -> RequestContext:
    """The coalition that a record names. If the node has no such coalition, the first one says what is wrong."""
    try:
        record = decode_record(data)
        return await at.named((record.header.coalition or record.id).hex())
    except (DecodeError, Refused):
        return at


@routes.get(
    "/withheld",
    responses=answer_named("WithheldPage"),
    summary="The rows that obligations left out of this organization's tables, and their values",
)
async def withheld(
    at: In, asset: str = "", skip: Annotated[int, msgspec.Meta(ge=0, le=INT_MAX)] = 0
) -> Response:
    days = at.surroundings.config.withheld_days
    return await at.answer(partial(withheld_page, at.core, days, asset, skip))


@routes.post(
    "/intents/withdrawals", responses=answer_named("WithdrawalAnswer"), summary="Withdraw an undecided intent"
)
async def withdraw(at: At, form: WithdrawalForm) -> Response:
    at = await at.about(form.record)
    return await at.answer(partial(steps.withdraw, at.core, id_of(form.record)))


@routes.post(
    "/verifications",
    responses=answer_named("VerificationAnswer"),
    summary="Report for this organization what was found in a version",
)
async def verify(at: At, form: VerificationForm, request: Request) -> Response:
    # If a version fails in one coalition, the node says so in the others. Partners learn why only in their own.
    knowing = await at.service.call(partial(cores_knowing, at.core, form.name)) if at.service.beside else []
    if form.outcome == "failed" and knowing and COALITION not in request.headers:
        at = at.of(min(knowing, key=lambda each: not each.is_alone))
    else:
        at = await at.meant(request, form.name)
    return await at.answer(partial(reports.verify_version, at.core, form))


@routes.post(
    "/verifications/withdrawals",
    responses=answer_named("WithdrawalAnswer"),
    summary="Withdraw a report of this node about a version",
)
async def withdraw_verification(at: At, form: WithdrawalForm) -> Response:
    at = await at.about(form.record)
    return await at.answer(partial(reports.withdraw, at.core, id_of(form.record)))
