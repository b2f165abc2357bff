"""The API routes for `comity pool` on the requester's node and `comity offer` on a site's node.

Each route selects the coalition that defines the table.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from comity.attestation.state_machines.pooling import get_current_pool_tables, get_latest_offers
from comity.node.api.context import (
    NodeContextParam,
    RecordId,
    RequestContext,
    build_json_response,
    create_role_routes,
    fetch_lineage,
    parse_record_id,
    run_generator_incrementally,
)
from comity.node.api.scope_targets import VersionAccess
from comity.node.api.step_requests import get_step_defaults
from comity.node.client.coalition_choice import AMBIGUOUS_COALITION_CODE, COALITION_HEADER
from comity.node.client.pool_schemas import (
    CollectRequest,
    CollectResponse,
    OfferChangeRequest,
    OfferedTable,
    OfferRequest,
    OwnOffer,
    PooledQueryEntry,
    PooledQueryRequest,
    PooledResultRequest,
    PooledResultResponse,
)
from comity.node.client.problems import RequestRefusedError, format_truncated_list
from comity.node.core.core import CoalitionCore
from comity.node.pooling import listings, requester
from comity.node.pooling.offers import list_active_offers
from comity.protocol.pooling.display_tables import DisplayTable

routes = create_role_routes("bridge")
operator_routes = create_role_routes("operator")


async def _select_requested_cores(at: RequestContext, request: Request) -> list[CoalitionCore]:
    if request.headers.get(COALITION_HEADER):
        return [(await at.select_request_coalition(request)).core]
    await at.dependencies.open_joined_coalitions()
    return await at.service.call(at.core.coalitions.list_active_cores)


async def _select_table_coalition(
    at: RequestContext, request: Request, table: str, *, prefer_own_offer: bool = False
) -> RequestContext:
    """Return the request context for the one coalition whose policy defines `table` for pooled queries.

    If `prefer_own_offer` is true, coalitions in which this organization has offered the table take precedence.
    """

    def find_core_with_table(cores: list[CoalitionCore]) -> CoalitionCore:
        matching_cores = [core for core in cores if table in get_current_pool_tables(core.record_set)]
        if prefer_own_offer:
            offering = [
                core for core in cores if core.identity.member in get_latest_offers(core.record_set, table)
            ]
            matching_cores = offering or matching_cores
        if len(matching_cores) > 1:
            names = " and ".join(core.name for core in matching_cores)
            raise RequestRefusedError(
                AMBIGUOUS_COALITION_CODE,
                f"The table {table} is defined in more than one coalition: {names}.",
                409,
                "Choose a coalition with --coalition.",
            )
        if not matching_cores:
            table_names = sorted(name for core in cores for name in get_current_pool_tables(core.record_set))
            hint = "The members must add it to their policy as a [[tables]] entry."
            if table_names:
                hint = f"Available tables: {format_truncated_list(table_names)}"
            raise RequestRefusedError(
                "not_found", f"No active policy defines a table named {table!r:.80}.", 404, hint
            )
        return matching_cores[0]

    return at.with_core(
        await at.service.call(find_core_with_table, await _select_requested_cores(at, request))
    )


@routes.get("/offered-tables", list[OfferedTable])
async def list_offered_tables(at: NodeContextParam, request: Request) -> Response:
    """List the tables available for pooled queries, with their definitions and offers."""
    cores = await _select_requested_cores(at, request)
    return await at.call_and_respond(
        lambda: [table for core in cores for table in listings.list_offered_tables(core)]
    )


@routes.post("/questions", PooledQueryEntry)
async def create_pooled_query(at: NodeContextParam, body: PooledQueryRequest, request: Request) -> Response:
    """Sign a pooled query for the sites. Each site compiles the SQL itself."""
    await at.authorize_request(body)
    core = (await _select_table_coalition(at, request, body.table)).core
    config = at.dependencies.config
    return await at.call_and_respond(
        lambda: listings.build_query_entry(
            core, requester.submit_query(core, body, get_step_defaults(core, config, at.workload_name))
        )
    )


@routes.post("/site-answers", CollectResponse)
async def request_site_response(at: NodeContextParam, body: CollectRequest) -> Response:
    """Request a site's response to a pooled query."""
    at = at.with_core(
        await at.service.call(
            at.core.coalitions.find_core_with_record, parse_record_id(body.question), at.core
        )
    )
    pooled_query = await at.service.call(requester.require_own_query, at.core, body.question)
    await at.authorize_request(PooledQueryRequest(pooled_query.body.table, pooled_query.body.sql))
    await at.authorize_request(pooled_query.id)
    if body.intent:
        await at.authorize_request(parse_record_id(body.intent))
    return build_json_response(
        await requester.fetch_site_response(at.service, at.dependencies.site, pooled_query, body)
    )


@routes.post("/pooled", PooledResultResponse)
async def store_pooled_result(at: NodeContextParam, body: PooledResultRequest) -> Response:
    """Store the result of a pooled query, and get the records for its proof."""
    await at.authorize_request(VersionAccess(body.version))
    core, version = await at.service.call(requester.save_pooled_result, at.core, at.dependencies.home, body)
    if not body.with_bundle:
        return build_json_response(PooledResultResponse())
    await fetch_lineage(at.with_core(core).service, version.id.hex())
    return await at.call_and_respond(
        lambda: PooledResultResponse(requester.export_pooled_bundle(core, version))
    )


@operator_routes.post("/offers", OwnOffer)
async def offer_table(at: NodeContextParam, body: OfferRequest, request: Request) -> Response:
    """Offer a table for pooled queries, if it matches the table definition."""
    at = await _select_table_coalition(at, request, body.table)
    return build_json_response(await at.dependencies.site.create_offer(at.service, body))


@operator_routes.post("/offer-changes", OwnOffer)
async def update_offer(at: NodeContextParam, body: OfferChangeRequest, request: Request) -> Response:
    """Withdraw an offer, or accept the loss of its response history."""
    at = await _select_table_coalition(at, request, body.table, prefer_own_offer=True)
    return build_json_response(await at.dependencies.site.update_offer(at.service, body))


@operator_routes.get("/offers", list[OwnOffer])
async def list_own_offers(at: NodeContextParam, request: Request) -> Response:
    """List your organization's offers. The node checks each table against its definition again."""
    site = at.dependencies.site
    entries = list[OwnOffer]()
    for core in await _select_requested_cores(at, request):
        for active_offer in await at.service.call(list_active_offers, core):
            check_result = await site.check_offered_table(at.service.get_service_for_core(core), active_offer)
            entries.append(
                await at.service.call(
                    listings.describe_own_offer, core, site.home, active_offer, check_result
                )
            )
    return build_json_response(entries)


@operator_routes.get("/questions", list[PooledQueryEntry])
async def list_pooled_queries(
    at: NodeContextParam,
    request: Request,
    limit: Annotated[int, msgspec.Meta(ge=1, le=100_000)] = 50,
    beginning: str = "",
) -> Response:
    """List all members' recent pooled queries and your site's responses. `beginning` filters by ID prefix."""
    site = at.dependencies.site
    entries = list[PooledQueryEntry]()
    for core in await _select_requested_cores(at, request):
        entry_generator = listings.load_query_entries(core, site.home, site.failures, limit, beginning)
        entries += await run_generator_incrementally(at.service, entry_generator)
    return build_json_response(sorted(entries, key=lambda entry: -entry.at)[:limit])


@operator_routes.get("/figures/{version}", DisplayTable)
async def get_aggregates(at: NodeContextParam, version: RecordId) -> Response:
    """Get the aggregates that your organization pooled, or those in a response that your site sent."""
    return await at.call_and_respond(
        listings.read_aggregates, at.core, at.dependencies.home, parse_record_id(version)
    )
