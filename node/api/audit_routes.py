"""The routes on which `comity audit` has the node ask other members. The command reads the store itself."""

from __future__ import annotations

from functools import partial
from typing import Annotated

import msgspec
import trio
from starlette.responses import Response

from comity.node.api.context import In, id_of, json_answer, routes_for
from comity.node.api.openapi import answer_named
from comity.node.client.audit_forms import FETCH_S, FetchForm
from comity.node.core.core import Core
from comity.node.core.votes_cast import check_votes
from comity.protocol.bundle import close
from comity.protocol.frames import Lost
from comity.protocol.limits import INT_MAX

routes = routes_for("reader")
Time = Annotated[int, msgspec.Meta(ge=0, le=INT_MAX)]
Place = Annotated[str, msgspec.Meta(pattern=r"^(?:[0-9]{1,15}-(?:[0-9a-f]{64})?)?\Z")]
TOGETHER = 128
"""Records whose dependencies are followed together. Other work waits meanwhile."""


@routes.get(
    "/members/{member}/votes",
    responses=answer_named("VotesChecked"),
    summary="The intents on which another member has voted, and that this node lacks",
)
async def votes(at: In, member: str, since: Time = 0, before: Time = INT_MAX, place: Place = "") -> Response:
    until, _, last = place.partition("-")
    wanted = Lost(int(until) if until else before, since, bytes.fromhex(last) or None)
    return json_answer(await check_votes(at.service, member, wanted))


@routes.post(
    "/fetches",
    responses=answer_named("Fetched"),
    summary="Fetch records from other members, with all that they depend on",
)
async def fetch(at: In, form: FetchForm) -> Response:
    ids, missing = [id_of(each) for each in form.ids], 0
    end = trio.current_time() + FETCH_S
    for first in range(0, len(ids), TOGETHER):
        part, left = ids[first : first + TOGETHER], max(0.0, end - trio.current_time())
        missing += len(await at.service.bring(partial(_missing, at.core, part), left))
    return json_answer({"missing": missing})


def _missing(core: Core, ids: list[bytes]) -> tuple[bytes, ...]:
    return close(ids, core.holdings.get)[1]
