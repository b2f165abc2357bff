"""The routes for readers: status, paged lists, decisions, `why`, lineage, bundles, uses, page links and metrics."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Annotated, Final, TypeAlias

import msgspec
from prometheus_client import CONTENT_TYPE_LATEST
from starlette.requests import Request
from starlette.responses import Response

from comity.node.api.context import (
    CODE_S,
    FETCH_S,
    CoalitionContextParam,
    NodeContextParam,
    RecordId,
    RequestContext,
    Unsigned,
    WebUiRole,
    fetch_lineage,
    id_of,
    in_turns,
    json_answer,
    routes_for,
)
from comity.node.api.metrics_routes import PATH
from comity.node.api.operations import BodyContent, FromRequest
from comity.node.client.expiry_schemas import ExpiringItem
from comity.node.client.explanation_responses import DecisionTraces, WhyResponse
from comity.node.client.export_schemas import ExportsResponse
from comity.node.client.governance_responses import (
    AuditModeReport,
    Coalition,
    CredentialEntry,
    DepartureImpact,
    EpochProposal,
    OwnerPolicyEntry,
    RecordDetails,
    RecordMatch,
    ReleaseEntry,
    RevocationEntry,
    TransitionEntry,
    WebUiLink,
)
from comity.node.client.list_filters import LEFT_OUT, LEFT_OUT_MAX, LIMIT_MAX, NEXT, ListFilter, ListPage
from comity.node.client.responses import (
    DecisionDetails,
    DecisionSummary,
    IntentDetails,
    IntentSummary,
    NodeStatus,
    WaitingIntent,
)
from comity.node.client.result_preview_schemas import ResultDetails
from comity.node.client.version_responses import (
    AssetUses,
    DerivedAssetsResponse,
    Lineage,
    PartitionList,
    VersionReports,
)
from comity.node.coalition import epoch_proposals
from comity.node.coalition.expiring_items import own_endings
from comity.node.core.agent_sql import statement_shown
from comity.node.core.core import CoalitionCore
from comity.node.derived_state import record_lookup
from comity.node.views import api_listings, intents_and_decisions
from comity.node.views import evaluation_traces as workings
from comity.node.views import lineage as ancestry
from comity.node.views import node_state as views
from comity.node.views import owner_statements as owner_words
from comity.node.views import uses as asset_uses
from comity.node.views.audit_mode_report import report as observation_report
from comity.node.views.departures import departure
from comity.node.views.exports import exports_of
from comity.node.views.health import status_with_health
from comity.node.views.member_problems import undecidable
from comity.node.views.request_facts import request_facts
from comity.node.views.result_facts import result_details
from comity.node.views.version_reports import reports_on
from comity.node.views.why import why
from comity.protocol.limits import INT_MAX
from comity.protocol.serialization.identifiers import DIGEST_BYTES

routes = routes_for("reader")
metrics_routes = routes_for("reader", prefix="")

BUNDLE_TYPE: Final = "application/vnd.comity.bundle.v1+msgpack"
_PAGE_HEADERS: Final = {
    NEXT: {
        "description": "Present if there are more entries. Pass its value as `before` to get the next page.",
        "schema": {"type": "string"},
    },
    LEFT_OUT: {
        "description": (
            f"Number of remaining entries, if the node counted them. {LEFT_OUT_MAX + 1} means more than"
            f" {LEFT_OUT_MAX}."
        ),
        "schema": {"type": "integer"},
    },
}


def _doc(text: str) -> msgspec.Meta:
    return msgspec.Meta(description=text)


async def _selection(
    since: Annotated[
        int, msgspec.Meta(ge=0, le=INT_MAX, description=("Only return entries at or after this time."))
    ] = 0,
    before: Annotated[
        str, _doc(f"Only return entries before this time. For the next page, pass the value of `{NEXT}`.")
    ] = "",
    asset: Annotated[
        str,
        _doc(
            "Only return entries for assets that match this pattern. You can omit the member for your"
            " organization's assets."
        ),
    ] = "",
    class_: Annotated[
        str,
        _doc(
            "Only return entries for this data class. For credentials and revocations, this filters by"
            " authority class."
        ),
    ] = "",
    outcome: Annotated[str, _doc("Only return entries with this outcome or status.")] = "",
    person: Annotated[
        str, _doc("Only return entries for this person or agent, given as a full SPIFFE ID or its suffix.")
    ] = "",
    member: Annotated[str, _doc("Only return entries for this member.")] = "",
    limit: Annotated[
        int,
        msgspec.Meta(
            ge=0, le=LIMIT_MAX, description=("Maximum number of entries to return. Use 0 for the default.")
        ),
    ] = 0,
) -> ListFilter:
    return ListFilter(since, before, asset, class_, outcome, person, member, limit)


SelectionParameter: TypeAlias = Annotated[ListFilter, FromRequest(_selection)]


async def _page_answer(
    at: RequestContext, entries: Callable[[CoalitionCore, ListFilter], ListPage], chosen: ListFilter
) -> Response:
    page = await at.service.call(entries, at.core, chosen)
    answer = json_answer(page.rows)
    if page.next:
        answer.headers[NEXT] = page.next
    if page.left_out:
        answer.headers[LEFT_OUT] = str(page.left_out)
    return answer


@routes.get("/status", NodeStatus)
async def status(at: CoalitionContextParam) -> Response:
    """Get the status of the node and its connections."""
    connected, seen = at.service.connected(), at.surroundings.seen()
    return await at.answer(status_with_health, at.core, connected, at.surroundings.listens(), seen)


@routes.get("/coalition", Coalition)
async def coalition(at: CoalitionContextParam) -> Response:
    """Get the coalition's members and policies."""
    return await at.answer(views.coalition, at.core, at.surroundings.addresses())


@routes.get("/credentials", list[CredentialEntry], _PAGE_HEADERS)
async def credentials(at: CoalitionContextParam, chosen: SelectionParameter) -> Response:
    """List the credentials stored on this node."""
    return await _page_answer(at, api_listings.credentials, chosen)


@routes.get("/revocations", list[RevocationEntry], _PAGE_HEADERS)
async def taken_back(at: CoalitionContextParam, chosen: SelectionParameter) -> Response:
    """List recent revocations and the members that have acknowledged them."""
    return await _page_answer(at, api_listings.revocations, chosen)


@routes.get("/intents", list[IntentSummary], _PAGE_HEADERS)
async def intents(at: CoalitionContextParam, chosen: SelectionParameter) -> Response:
    """List recent intents."""
    return await _page_answer(at, api_listings.intents, chosen)


@routes.get("/intents/{intent}", IntentDetails)
async def intent(at: CoalitionContextParam, intent: RecordId) -> Response:
    """Get an intent with its votes, causes, and requirements."""
    shown = await at.service.call(intents_and_decisions.intent, at.core, await at.held(id_of(intent)))
    shown["facts"] = await at.service.call(request_facts, at.core, id_of(intent))
    return json_answer(shown | await statement_shown(at.service, id_of(intent)))


@routes.get("/decisions", list[DecisionSummary], _PAGE_HEADERS)
async def decisions(at: CoalitionContextParam, chosen: SelectionParameter) -> Response:
    """List recent permits and refusals."""
    return await _page_answer(at, api_listings.decisions, chosen)


@routes.get("/decisions/{decision}", DecisionDetails)
async def decision(at: CoalitionContextParam, decision: RecordId) -> Response:
    """Get a decision, or the latest decision on an intent."""
    return await at.answer(intents_and_decisions.decision, at.core, id_of(decision))


@routes.get("/workings/{named}", DecisionTraces)
async def workings_of(at: CoalitionContextParam, named: RecordId) -> Response:
    """Get the evaluation trace of one vote, or of all votes on a decision or intent."""
    core, service, record_id = at.core, at.service, id_of(named)
    await service.bring(partial(workings.missing_for, core, record_id), FETCH_S)
    round_ = await service.call(workings.round_of, core, record_id)
    answer: DecisionTraces = {
        "intent": round_.intent.hex(),
        "decision": round_.decision.hex() if round_.decision is not None else "",
        "votes_missing": [vote.hex() for vote in round_.lost],
        # One call for each: a request for a vote then waits for one judgement, not for all.
        "workings": [await service.call(workings.working_of, core, group) for group in round_.groups],
    }
    return json_answer(answer)


@routes.get("/waiting", list[WaitingIntent], _PAGE_HEADERS)
async def waiting(at: CoalitionContextParam, chosen: SelectionParameter) -> Response:
    """List everything that is waiting and what would unblock it."""
    return await _page_answer(at, api_listings.waiting, chosen)


@routes.get("/records/{record}", RecordDetails)
async def record(at: CoalitionContextParam, record: RecordId) -> Response:
    """Get a decoded record."""
    return await at.answer(intents_and_decisions.record, at.core, await at.held(id_of(record)))


@routes.get("/proposals", list[EpochProposal])
async def proposals(at: CoalitionContextParam) -> Response:
    """List the proposed configuration versions (epochs) and who has signed them."""
    return await at.answer(epoch_proposals.proposals, at.core)


@routes.get("/departures/{member}", DepartureImpact)
async def departures(at: CoalitionContextParam, member: str) -> Response:
    """List the data, credentials, and intents that would be affected if a member left."""
    return await at.answer(departure, at.core, member)


@routes.get("/transitions", list[TransitionEntry], _PAGE_HEADERS)
async def transitions(at: CoalitionContextParam, chosen: SelectionParameter) -> Response:
    """List the statements in which owners waive their right to consent or allow a lower trust tier."""
    return await _page_answer(at, api_listings.transitions, chosen)


@routes.get("/releases", list[ReleaseEntry], _PAGE_HEADERS)
async def copies_agreed(at: CoalitionContextParam, chosen: SelectionParameter) -> Response:
    """List approvals of copies for partners, and the copies that are awaiting approval."""
    return await _page_answer(at, api_listings.releases, chosen)


@routes.get("/ids/{beginning}", list[RecordMatch])
async def ids(at: NodeContextParam, beginning: str) -> Response:
    """Find records by ID prefix."""
    return await at.answer(
        lambda: [entry for core in at.core.coalitions for entry in record_lookup.ids_from(core, beginning)]
    )


@routes.get("/lineage/{name:path}", Lineage | PartitionList)
async def lineage(
    at: CoalitionContextParam, name: str, chosen: SelectionParameter, partition: str | None = None
) -> Response:
    """Get the lineage of an asset or version."""
    slots = await at.service.call(record_lookup.slots_of, at.core, name) if partition is None else []
    if len(slots) > 1:
        return await at.answer(ancestry.partitions, at.core, slots)
    target = await fetch_lineage(at.service, name, partition)
    return await at.answer(api_listings.lineage, at.core, target, chosen)


@routes.get("/bundles/{name:path}", BodyContent(BUNDLE_TYPE))
async def bundle(at: CoalitionContextParam, name: str, partition: str | None = None) -> Response:
    """Export a bundle that anyone can verify offline."""
    target = await fetch_lineage(at.service, name, partition)
    data = await at.service.call(ancestry.bundle, at.core, target)
    return Response(data, media_type=BUNDLE_TYPE)


@routes.get("/verifications/{name:path}", VersionReports)
async def said(at: CoalitionContextParam, name: str, partition: str | None = None) -> Response:
    """List the positive and negative reports on a version."""
    target = await fetch_lineage(at.service, name, partition)
    return await at.answer(reports_on, at.core, target)


@routes.get("/why/{name:path}", WhyResponse)
async def because(at: CoalitionContextParam, name: str, column: str = "") -> Response:
    """Get the intents and decisions for a run, asset, or ID. Use `column` to explain one column of an asset."""
    named = _whole_id(name)
    if named is not None:
        await at.held(named)
    reasons = await at.service.call(why, at.core, name, column)
    if apart := await at.service.call(undecidable, at.core, at.surroundings.seen()):
        reasons["undecidable"] = apart
    return json_answer(reasons)


@routes.get("/uses/{name:path}", AssetUses)
async def uses(
    at: CoalitionContextParam, name: str, since: Unsigned = 0, before: Unsigned = INT_MAX
) -> Response:
    """List the uses of an asset, their purposes, and the copies that partners received."""
    period = asset_uses.Period(since, before)
    return json_answer(await in_turns(at.service, asset_uses.uses(at.core, name, period)))


@routes.get("/results/{name:path}", ResultDetails)
async def result(at: CoalitionContextParam, name: str) -> Response:
    """Get the details of a version that needs its own approval before it is copied."""
    return await at.answer(result_details, at.core, name)


@routes.get("/made-from/{name:path}", DerivedAssetsResponse)
async def made_from(
    at: CoalitionContextParam, name: str, since: Unsigned = 0, before: Unsigned = INT_MAX
) -> Response:
    """List the assets derived from an asset, directly or indirectly."""
    period = asset_uses.Period(since, before)
    return json_answer(await in_turns(at.service, asset_uses.made_from(at.core, name, period)))


@routes.get("/observations", AuditModeReport)
async def observations(
    at: CoalitionContextParam, pattern: str = "", since: Annotated[int, msgspec.Meta(ge=0)] = 0
) -> Response:
    """Get the decisions that steps in audit mode would have received."""
    return await at.answer(observation_report, at.core, pattern, since)


@routes.get("/exports", ExportsResponse)
async def exports(at: CoalitionContextParam) -> Response:
    """List your organization's exports with their kept, masked, withheld, and undecided columns."""
    return await at.answer(exports_of, at.core)


@routes.get("/endings", list[ExpiringItem])
async def endings(at: CoalitionContextParam) -> Response:
    """List your organization's certificates, credentials, and other expiring items that have not been renewed."""
    return await at.answer(lambda: own_endings(at.core, for_renewal=True))


@routes.get("/owner-policies", list[OwnerPolicyEntry])
async def consents(at: CoalitionContextParam) -> Response:
    """List the owner policies, in which owners consent to uses of their data."""
    return await at.answer(owner_words.owner_policies, at.core)


@routes.post("/page-links", WebUiLink)
async def page_link(at: NodeContextParam, request: Request) -> Response:
    """Create a single-use sign-in link for the web UI."""
    role: WebUiRole = "operator" if request.scope["state"]["role"] == "operator" else "reader"
    link: WebUiLink = {"link": at.surroundings.page_link(role), "role": role, "seconds": int(CODE_S)}
    return json_answer(link)


@metrics_routes.get(PATH, BodyContent(CONTENT_TYPE_LATEST, {"type": "string"}))
async def metrics(at: NodeContextParam) -> Response:
    """Get the node's metrics in Prometheus format."""
    return Response(await at.surroundings.facts.text(), media_type=CONTENT_TYPE_LATEST)


def _whole_id(name: str) -> bytes | None:
    """The id, if a name is a whole id. Another member may hold the record."""
    try:
        record_id = bytes.fromhex(name)
    except ValueError:
        return None
    return record_id if len(record_id) == DIGEST_BYTES else None
