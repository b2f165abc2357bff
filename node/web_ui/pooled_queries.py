"""The routes of the page for pooled queries: the questions, and their figures."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Annotated, Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from comity.node.access_checks import request as clearance
from comity.node.access_checks.authorization import unmet_by
from comity.node.access_checks.copy_status import reason_of
from comity.node.api.context import id_of, in_turns, json_answer
from comity.node.api.operations import OperationGroup
from comity.node.client.pool_schemas import PooledQueryEntry
from comity.node.client.problems import RequestRefusedError
from comity.node.core.core import CoalitionCore
from comity.node.core.service import CoalitionService
from comity.node.derived_state.versions import held_version
from comity.node.pooling import listings
from comity.node.pooling.site import Site
from comity.protocol.bodies.execution import MaterializationRecord


def question_routes(
    service: CoalitionService, site: Site, require_here: Callable[[str], Awaitable[None]]
) -> OperationGroup:
    router, core = OperationGroup(prefix="/api"), service.core

    async def entries(request: Request, limit: int, beginning: str = "") -> list[PooledQueryEntry]:
        listed = await in_turns(
            service, listings.question_entries(core, site.home, site.failures, limit, beginning)
        )
        # Withheld groups are values of the table, and a reason can quote some.
        return [
            replace(entry, withheld=[], reason=entry.reason if _is_operator(request) else "")
            for entry in listed
        ]

    @router.get("/questions")
    async def questions(request: Request, limit: Annotated[int, msgspec.Meta(ge=1, le=100_000)]) -> Response:
        listed = await entries(request, limit + 1)
        return json_answer({"questions": listed[:limit], "older": len(listed) > limit})

    @router.get("/questions/{name}")
    async def question(name: str, request: Request) -> Response:
        await require_here(wanted := id_of(name).hex())
        if not (listed := await entries(request, 1, wanted)):
            raise RequestRefusedError("not_found", "This query was not found on your node.", 404)
        names = filter(None, [listed[0].pooled, *listed[0].left[:1]])
        versions = [await service.call(_version, core, version) for version in names]
        return json_answer({"entry": listed[0], "versions": versions, "is_operator": _is_operator(request)})

    @router.get("/figures/{version}")
    async def figures(version: str, request: Request) -> Response:
        if not _is_operator(request):
            raise RequestRefusedError("role_forbidden", "A read-only session cannot view aggregates.", 403)
        return json_answer(await service.call(listings.figures_of, core, site.home, id_of(version)))

    return router


def _is_operator(request: Request) -> bool:
    return bool(request.scope["state"]["session"].role == "operator")


def _version(core: CoalitionCore, version: str) -> dict[str, Any]:
    """The time of some figures, the sites that were pooled, and why the figures are not shown any more."""
    held = held_version(core, bytes.fromhex(version))
    return {
        "version": version,
        "at": held.header.at,
        "sites": sorted(
            {answer.member for answer in core.holdings.get_all(held.body.inputs, MaterializationRecord)}
        ),
        "ended": next(map(reason_of, unmet_by(clearance.AccessRequest("check", core, [(core, held)]))), ""),
    }
