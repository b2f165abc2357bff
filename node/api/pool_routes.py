"""The routes for `comity pool` at the asker and `comity offer` at a site. They choose the table's coalition."""

from __future__ import annotations

from typing import Annotated

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from comity.attestation.state_machines.pooling import offers_of, tables_in_force
from comity.node.api.context import (
    NodeContextParam,
    RecordId,
    RequestContext,
    fetch_lineage,
    id_of,
    in_turns,
    json_answer,
    routes_for,
)
from comity.node.api.step_requests import defaults_of
from comity.node.client.coalition_choice import COALITION, UNDECIDED
from comity.node.client.governance_schemas import ReleaseRequest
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
from comity.node.client.problems import RequestRefusedError, first_of
from comity.node.core.core import CoalitionCore
from comity.node.pooling import listings, requester
from comity.node.pooling.offers import standing_offers
from comity.protocol.pooling.display_tables import DisplayTable

routes = routes_for("bridge")
operator_routes = routes_for("operator")


async def _named_or_all_cores(at: RequestContext, request: Request) -> list[CoalitionCore]:
    if request.headers.get(COALITION):
        return [(await at.meant(request)).core]
    await at.surroundings.open_joined()
    return await at.service.call(at.core.coalitions.present)


async def _context_for_table(
    at: RequestContext, request: Request, table: str, *, or_offer: bool = False
) -> RequestContext:
    """The same request, in the only coalition whose policy describes a table.

    With `or_offer`, coalitions in which this organization has offered the table go first.
    """

    def having(cores: list[CoalitionCore]) -> CoalitionCore:
        holders = [core for core in cores if table in tables_in_force(core.holdings)]
        if or_offer:
            offering = [core for core in cores if core.identity.member in offers_of(core.holdings, table)]
            holders = offering or holders
        if len(holders) > 1:
            names = " and ".join(core.name for core in holders)
            raise RequestRefusedError(
                UNDECIDED,
                f"The table {table} is defined in more than one coalition: {names}.",
                409,
                "Choose a coalition with --coalition.",
            )
        if not holders:
            known = sorted(name for core in cores for name in tables_in_force(core.holdings))
            hint = "The members must add it to their policy as a [[tables]] entry."
            if known:
                hint = f"Available tables: {first_of(known)}"
            raise RequestRefusedError(
                "not_found", f"No active policy defines a table named {table!r:.80}.", 404, hint
            )
        return holders[0]

    return at.of(await at.service.call(having, await _named_or_all_cores(at, request)))


@routes.get("/offered-tables", list[OfferedTable])
async def offered_tables(at: NodeContextParam, request: Request) -> Response:
    """List the tables available for pooled queries, with their definitions and offers."""
    cores = await _named_or_all_cores(at, request)
    return await at.answer(lambda: [table for core in cores for table in listings.offered_tables(core)])


@routes.post("/questions", PooledQueryEntry)
async def ask(at: NodeContextParam, form: PooledQueryRequest, request: Request) -> Response:
    """Sign a pooled query for the sites. Each site compiles the SQL itself."""
    await at.admit(form)
    core, config = (await _context_for_table(at, request, form.table)).core, at.surroundings.config
    return await at.answer(
        lambda: listings.question_entry(core, requester.ask(core, form, defaults_of(core, config)))
    )


@routes.post("/site-answers", CollectResponse)
async def collect(at: NodeContextParam, form: CollectRequest) -> Response:
    """Request a site's response to a pooled query."""
    at = at.of(await at.service.call(at.core.coalitions.holder, id_of(form.question), at.core))
    question = await at.service.call(requester.own_question, at.core, form.question)
    await at.admit(PooledQueryRequest(question.body.table, question.body.sql))
    if form.intent:
        await at.admit(id_of(form.intent))
    return json_answer(await requester.collect(at.service, at.surroundings.site, question, form))


@routes.post("/pooled", PooledResultResponse)
async def pooled(at: NodeContextParam, form: PooledResultRequest) -> Response:
    """Store the result of a pooled query, and get the records for its proof."""
    await at.admit(ReleaseRequest(form.version, ""))
    core, version = await at.service.call(requester.keep_pooled, at.core, at.surroundings.home, form)
    if not form.with_bundle:
        return json_answer(PooledResultResponse())
    await fetch_lineage(at.of(core).service, version.id.hex())
    return await at.answer(lambda: PooledResultResponse(requester.bundle_of(core, version)))


@operator_routes.post("/offers", OwnOffer)
async def offer(at: NodeContextParam, form: OfferRequest, request: Request) -> Response:
    """Offer a table for pooled queries, if it matches the table definition."""
    at = await _context_for_table(at, request, form.table)
    return json_answer(await at.surroundings.site.offer(at.service, form))


@operator_routes.post("/offer-changes", OwnOffer)
async def change_offer(at: NodeContextParam, form: OfferChangeRequest, request: Request) -> Response:
    """Withdraw an offer, or accept the loss of its response history."""
    at = await _context_for_table(at, request, form.table, or_offer=True)
    return json_answer(await at.surroundings.site.change(at.service, form))


@operator_routes.get("/offers", list[OwnOffer])
async def own_offers(at: NodeContextParam, request: Request) -> Response:
    """List your organization's offers. The node checks each table against its definition again."""
    site, entries = at.surroundings.site, list[OwnOffer]()
    for core in await _named_or_all_cores(at, request):
        for standing in await at.service.call(standing_offers, core):
            checked = await site.check(at.service.of(core), standing)
            entries.append(await at.service.call(listings.own_offer, core, site.home, standing, checked))
    return json_answer(entries)


@operator_routes.get("/questions", list[PooledQueryEntry])
async def questions(
    at: NodeContextParam,
    request: Request,
    limit: Annotated[int, msgspec.Meta(ge=1, le=100_000)] = 50,
    beginning: str = "",
) -> Response:
    """List all members' recent pooled queries and your site's responses. `beginning` filters by ID prefix."""
    site, entries = at.surroundings.site, list[PooledQueryEntry]()
    for core in await _named_or_all_cores(at, request):
        reading = listings.question_entries(core, site.home, site.failures, limit, beginning)
        entries += await in_turns(at.service, reading)
    return json_answer(sorted(entries, key=lambda entry: -entry.at)[:limit])


@operator_routes.get("/figures/{version}", DisplayTable)
async def figures(at: NodeContextParam, version: RecordId) -> Response:
    """Get the aggregates that your organization pooled, or those in a response that your site sent."""
    return await at.answer(listings.figures_of, at.core, at.surroundings.home, id_of(version))
