"""The web UI's routes for pooled queries and their results."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Annotated, Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from comity.node.access_checks import request as clearance
from comity.node.access_checks.authorization import iter_unmet_conditions
from comity.node.access_checks.copy_status import describe_unmet_condition
from comity.node.api.context import build_json_response, parse_record_id, run_generator_incrementally
from comity.node.api.operations import OperationGroup
from comity.node.client.pool_schemas import PooledQueryEntry
from comity.node.client.problems import RequestRefusedError
from comity.node.core.core import CoalitionCore
from comity.node.core.service import CoalitionService
from comity.node.derived_state.versions import get_version_record
from comity.node.pooling import listings
from comity.node.pooling.site import Site
from comity.protocol.bodies.execution import MaterializationRecord


def build_pooled_query_routes(
    service: CoalitionService, site: Site, require_in_coalition: Callable[[str], Awaitable[None]]
) -> OperationGroup:
    router = OperationGroup(prefix="/api")
    core = service.core

    async def load_query_entries(request: Request, limit: int, id_prefix: str = "") -> list[PooledQueryEntry]:
        query_entries = await run_generator_incrementally(
            service, listings.load_query_entries(core, site.home, site.failures, limit, id_prefix)
        )
        # Withheld groups are values from the table, and a reason can quote such values.
        return [
            replace(entry, withheld=[], reason=entry.reason if _is_operator(request) else "")
            for entry in query_entries
        ]

    @router.get("/questions")
    async def list_queries(
        request: Request, limit: Annotated[int, msgspec.Meta(ge=1, le=100_000)]
    ) -> Response:
        query_entries = await load_query_entries(request, limit + 1)
        return build_json_response({"questions": query_entries[:limit], "older": len(query_entries) > limit})

    @router.get("/questions/{name}")
    async def get_query(name: str, request: Request) -> Response:
        await require_in_coalition(query_id := parse_record_id(name).hex())
        if not (query_entries := await load_query_entries(request, 1, query_id)):
            raise RequestRefusedError("not_found", "This query was not found on your node.", 404)
        names = filter(None, [query_entries[0].pooled, *query_entries[0].left[:1]])
        versions = [await service.call(_describe_result_version, core, version) for version in names]
        return build_json_response(
            {"entry": query_entries[0], "versions": versions, "is_operator": _is_operator(request)}
        )

    @router.get("/figures/{version}")
    async def get_aggregates(version: str, request: Request) -> Response:
        if not _is_operator(request):
            raise RequestRefusedError("role_forbidden", "A read-only session cannot view aggregates.", 403)
        return build_json_response(
            await service.call(listings.read_aggregates, core, site.home, parse_record_id(version))
        )

    return router


def _is_operator(request: Request) -> bool:
    return bool(request.scope["state"]["session"].role == "operator")


def _describe_result_version(core: CoalitionCore, version: str) -> dict[str, Any]:
    """Describe a pooled query's result: when it was written, and which sites contributed to it.

    If the result may no longer be displayed, the description also gives the reason.
    """
    record = get_version_record(core, bytes.fromhex(version))
    return {
        "version": version,
        "at": record.header.at,
        "sites": sorted(
            {
                site_response.member
                for site_response in core.record_set.get_all(record.body.inputs, MaterializationRecord)
            }
        ),
        "ended": next(
            map(
                describe_unmet_condition,
                iter_unmet_conditions(clearance.AccessRequest("check", core, [(core, record)])),
            ),
            "",
        ),
    }
