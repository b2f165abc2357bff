"""The read-only API routes: status, paginated lists, decisions, `why`, lineage, bundles, uses, and metrics.

This module also has the route that creates sign-in links for the web UI.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Annotated, Final, TypeAlias

import msgspec
import trio
from prometheus_client import CONTENT_TYPE_LATEST
from starlette.requests import Request
from starlette.responses import Response

from comity.node.api.context import (
    FETCH_TIMEOUT_S,
    SIGN_IN_LINK_LIFETIME_S,
    CoalitionContextParam,
    NodeContextParam,
    RecordId,
    RequestContext,
    Unsigned,
    WebUiRole,
    build_json_response,
    create_role_routes,
    fetch_lineage,
    parse_record_id,
    run_generator_incrementally,
)
from comity.node.api.metrics_routes import METRICS_PATH
from comity.node.api.operations import BodyContent, FromRequest
from comity.node.client.consent_client import ConsentLoss
from comity.node.client.expiry_schemas import ExpiringItem
from comity.node.client.explanation_responses import DecisionTraces, WhyResponse
from comity.node.client.export_responses import ExportsResponse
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
from comity.node.client.list_filters import (
    LIMIT_MAX,
    NEXT_PAGE_HEADER,
    REMAINING_COUNT_HEADER,
    REMAINING_COUNT_MAX,
    ListFilter,
    ListPage,
)
from comity.node.client.membership_schemas import MembershipEntry, MembershipsResponse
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
from comity.node.coalition import epoch_proposals, memberships
from comity.node.coalition.coalition_file import format_coalition_file
from comity.node.coalition.expiring_items import list_expiring_items
from comity.node.core.agent_sql import fetch_statement_field
from comity.node.core.core import CoalitionCore
from comity.node.core.evidence_fetching import fetch_missing_evidence
from comity.node.derived_state import enforced_exports, record_lookup
from comity.node.views import api_listings, intents_and_decisions
from comity.node.views import evaluation_traces as workings
from comity.node.views import lineage as ancestry
from comity.node.views import node_state as views
from comity.node.views import owner_statements as owner_words
from comity.node.views import uses as asset_uses
from comity.node.views.audit_mode_report import build_audit_mode_report as observation_report
from comity.node.views.consent_losses import list_asset_consent_losses
from comity.node.views.departures import assess_member_departure
from comity.node.views.health import build_status_with_health
from comity.node.views.member_problems import explain_why_undecidable
from comity.node.views.request_facts import build_request_facts
from comity.node.views.result_facts import get_result_details
from comity.node.views.stored_data import collect_exports_with_warnings
from comity.node.views.version_reports import list_version_reports
from comity.node.views.why import build_why_response
from comity.protocol.limits import INT_MAX
from comity.protocol.serialization.identifiers import DIGEST_BYTES

routes = create_role_routes("reader")
EVIDENCE_TIMEOUT_S: Final = 15.0
"""How long to look for missing evidence before a departure. This is half of the client's timeout."""
metrics_routes = create_role_routes("reader", prefix="")

BUNDLE_TYPE: Final = "application/vnd.comity.bundle.v1+msgpack"
_PAGE_HEADERS: Final = {
    NEXT_PAGE_HEADER: {
        "description": "Present if there are more entries. Pass its value as `before` to get the next page.",
        "schema": {"type": "string"},
    },
    REMAINING_COUNT_HEADER: {
        "description": (
            f"Number of remaining entries, if the node counted them. {REMAINING_COUNT_MAX + 1} means more than"
            f" {REMAINING_COUNT_MAX}."
        ),
        "schema": {"type": "integer"},
    },
}


def _describe_parameter(text: str) -> msgspec.Meta:
    return msgspec.Meta(description=text)


async def _parse_list_filters(
    since: Annotated[
        int, msgspec.Meta(ge=0, le=INT_MAX, description=("Only return entries at or after this time."))
    ] = 0,
    before: Annotated[
        str,
        _describe_parameter(
            f"Only return entries before this time. For the next page, pass the value of `{NEXT_PAGE_HEADER}`."
        ),
    ] = "",
    asset: Annotated[
        str,
        _describe_parameter(
            "Only return entries for assets that match this pattern. You can omit the member for your"
            " organization's assets."
        ),
    ] = "",
    class_: Annotated[
        str,
        _describe_parameter(
            "Only return entries for this data class. For credentials and revocations, this filters by"
            " authority class."
        ),
    ] = "",
    outcome: Annotated[str, _describe_parameter("Only return entries with this outcome or status.")] = "",
    person: Annotated[
        str,
        _describe_parameter(
            "Only return entries for this person or agent, given as a full SPIFFE ID or its suffix."
        ),
    ] = "",
    member: Annotated[str, _describe_parameter("Only return entries for this member.")] = "",
    limit: Annotated[
        int,
        msgspec.Meta(
            ge=0, le=LIMIT_MAX, description=("Maximum number of entries to return. Use 0 for the default.")
        ),
    ] = 0,
) -> ListFilter:
    return ListFilter(since, before, asset, class_, outcome, person, member, limit)


SelectionParameter: TypeAlias = Annotated[ListFilter, FromRequest(_parse_list_filters)]


async def _build_page_response(
    at: RequestContext, list_entries: Callable[[CoalitionCore, ListFilter], ListPage], selection: ListFilter
) -> Response:
    page = await at.service.call(list_entries, at.core, selection)
    response = build_json_response(page.rows)
    if page.next:
        response.headers[NEXT_PAGE_HEADER] = page.next
    if page.left_out:
        response.headers[REMAINING_COUNT_HEADER] = str(page.left_out)
    return response


@routes.get("/status", NodeStatus)
async def get_node_status(at: CoalitionContextParam) -> Response:
    """Get the status of the node and its connections."""
    connected = at.service.get_connected_members()
    peer_connections = at.dependencies.get_peer_connections()
    return await at.call_and_respond(
        build_status_with_health, at.core, connected, at.dependencies.get_listen_addresses(), peer_connections
    )


@routes.get("/coalition", Coalition)
async def get_coalition(at: CoalitionContextParam) -> Response:
    """Get the coalition's members and policies."""
    return await at.call_and_respond(views.describe_coalition, at.core, at.dependencies.get_node_addresses())


@routes.get("/memberships", MembershipsResponse)
async def list_memberships(at: NodeContextParam, *, files: bool = False) -> Response:
    """List the node's coalitions. Set `files` to include each coalition's `coalition.toml`."""
    home = at.dependencies.home

    def read_entries() -> list[MembershipEntry]:
        joined = memberships.list_memberships(home) if files else []
        texts = {entry.home: format_coalition_file(entry.file) for entry in joined}
        problems = {path: text for path, (_, text) in memberships.find_coalition_problems(home).items()}
        return [
            MembershipEntry(
                entry.name,
                entry.coalition,
                entry.part,
                path.coalition_dir_name,
                problems.get(path, ""),
                texts.get(path, ""),
            )
            for path, entry in memberships.list_all_coalitions(home).items()
        ]

    entries = await trio.to_thread.run_sync(read_entries)
    return build_json_response(MembershipsResponse(at.dependencies.config.member, str(home.path), entries))


@routes.get("/credentials", list[CredentialEntry], _PAGE_HEADERS)
async def list_credentials(at: CoalitionContextParam, chosen: SelectionParameter) -> Response:
    """List the credentials stored on this node."""
    return await _build_page_response(at, api_listings.list_credentials, chosen)


@routes.get("/revocations", list[RevocationEntry], _PAGE_HEADERS)
async def list_revocations(at: CoalitionContextParam, chosen: SelectionParameter) -> Response:
    """List recent revocations and the members that have acknowledged them."""
    return await _build_page_response(at, api_listings.list_revocations, chosen)


@routes.get("/intents", list[IntentSummary], _PAGE_HEADERS)
async def list_intents(at: CoalitionContextParam, chosen: SelectionParameter) -> Response:
    """List recent intents."""
    return await _build_page_response(at, api_listings.list_intents, chosen)


@routes.get("/intents/{intent}", IntentDetails)
async def get_intent(at: CoalitionContextParam, intent: RecordId) -> Response:
    """Get an intent with its votes, causes, and requirements."""
    details = await at.service.call(
        intents_and_decisions.build_intent_details,
        at.core,
        await at.fetch_record_if_missing(parse_record_id(intent)),
    )
    details["facts"] = await at.service.call(build_request_facts, at.core, parse_record_id(intent))
    return build_json_response(details | await fetch_statement_field(at.service, parse_record_id(intent)))


@routes.get("/decisions", list[DecisionSummary], _PAGE_HEADERS)
async def list_decisions(at: CoalitionContextParam, chosen: SelectionParameter) -> Response:
    """List recent permits and refusals."""
    return await _build_page_response(at, api_listings.list_decisions, chosen)


@routes.get("/decisions/{decision}", DecisionDetails)
async def get_decision(at: CoalitionContextParam, decision: RecordId) -> Response:
    """Get a decision, or the latest decision on an intent."""
    return await at.call_and_respond(
        intents_and_decisions.build_decision_details, at.core, parse_record_id(decision)
    )


@routes.get("/workings/{named}", DecisionTraces)
async def get_evaluation_traces(at: CoalitionContextParam, named: RecordId) -> Response:
    """Get the evaluation trace of one vote, or of all votes on a decision or intent."""
    core = at.core
    service = at.service
    record_id = parse_record_id(named)
    await service.fetch_missing_records(
        partial(workings.list_records_to_fetch, core, record_id), FETCH_TIMEOUT_S
    )
    round_ = await service.call(workings.find_voting_round, core, record_id)
    response: DecisionTraces = {
        "intent": round_.intent.hex(),
        "decision": round_.decision.hex() if round_.decision is not None else "",
        "votes_missing": [vote.hex() for vote in round_.missing_votes],
        # Use a separate call for each trace, so that an incoming vote request waits for only one evaluation.
        "workings": [
            await service.call(workings.build_evaluation_trace, core, group) for group in round_.groups
        ],
    }
    return build_json_response(response)


@routes.get("/waiting", list[WaitingIntent], _PAGE_HEADERS)
async def list_waiting_intents(at: CoalitionContextParam, chosen: SelectionParameter) -> Response:
    """List everything that is waiting and what would unblock it."""
    return await _build_page_response(at, api_listings.list_waiting_requests, chosen)


@routes.get("/records/{record}", RecordDetails)
async def get_record(at: CoalitionContextParam, record: RecordId) -> Response:
    """Get a decoded record."""
    return await at.call_and_respond(
        intents_and_decisions.build_record_details,
        at.core,
        await at.fetch_record_if_missing(parse_record_id(record)),
    )


@routes.get("/proposals", list[EpochProposal])
async def list_proposals(at: CoalitionContextParam) -> Response:
    """List the proposed configuration versions (epochs) and who has signed them."""
    return await at.call_and_respond(epoch_proposals.list_proposals, at.core)


@routes.get("/departures/{member}", DepartureImpact)
async def get_departure_impact(at: CoalitionContextParam, member: str) -> Response:
    """List the data, credentials, and intents that would be affected if a member left."""
    incomplete: list[int] = []
    with trio.move_on_after(EVIDENCE_TIMEOUT_S) as scope:
        await fetch_missing_evidence(at.service, 0, incomplete.append)
    missing_evidence = None if scope.cancelled_caught else len(incomplete)
    return await at.call_and_respond(assess_member_departure, at.core, member, missing_evidence)


@routes.get("/transitions", list[TransitionEntry], _PAGE_HEADERS)
async def list_transitions(at: CoalitionContextParam, chosen: SelectionParameter) -> Response:
    """List the statements in which owners waive their right to consent or allow a lower trust tier."""
    return await _build_page_response(at, api_listings.list_transitions, chosen)


@routes.get("/releases", list[ReleaseEntry], _PAGE_HEADERS)
async def list_releases(at: CoalitionContextParam, chosen: SelectionParameter) -> Response:
    """List approvals of copies for partners, and the copies that are awaiting approval."""
    return await _build_page_response(at, api_listings.list_releases, chosen)


@routes.get("/consent-losses/{name:path}", list[ConsentLoss])
async def list_consent_losses(at: CoalitionContextParam, name: str, to: str = "*") -> Response:
    """List your tables that are released to a member on stricter terms than a partner's asset derived from them."""
    return await at.call_and_respond(list_asset_consent_losses, at.core, name, to)


@routes.get("/ids/{beginning}", list[RecordMatch])
async def find_records_by_prefix(at: NodeContextParam, beginning: str) -> Response:
    """Find records by ID prefix."""
    return await at.call_and_respond(
        lambda: [
            entry
            for core in at.core.coalitions
            for entry in record_lookup.list_records_by_id_prefix(core, beginning)
        ]
    )


@routes.get("/lineage/{name:path}", Lineage | PartitionList)
async def get_lineage(
    at: CoalitionContextParam, name: str, chosen: SelectionParameter, partition: str | None = None
) -> Response:
    """Get the lineage of an asset or version."""
    slots = await at.service.call(record_lookup.list_asset_heads, at.core, name) if partition is None else []
    if len(slots) > 1:
        return await at.call_and_respond(ancestry.list_partition_versions, at.core, slots)
    target = await fetch_lineage(at.service, name, partition)
    return await at.call_and_respond(api_listings.get_filtered_lineage, at.core, target, chosen)


@routes.get("/bundles/{name:path}", BodyContent(BUNDLE_TYPE))
async def export_bundle(
    at: CoalitionContextParam, name: str, partition: str | None = None, *, workloads: bool = False
) -> Response:
    """Export a bundle that anyone can verify offline. `workloads=true` adds workload records as extra targets."""
    target = await fetch_lineage(at.service, name, partition)
    data = await at.service.call(lambda: ancestry.build_record_bundle(at.core, target, workloads=workloads))
    return Response(data, media_type=BUNDLE_TYPE)


@routes.get("/verifications/{name:path}", VersionReports)
async def get_version_reports(at: CoalitionContextParam, name: str, partition: str | None = None) -> Response:
    """List the positive and negative reports on a version."""
    target = await fetch_lineage(at.service, name, partition)
    return await at.call_and_respond(list_version_reports, at.core, target)


@routes.get("/why/{name:path}", WhyResponse)
async def explain_decisions(at: CoalitionContextParam, name: str, column: str = "") -> Response:
    """Get the intents and decisions for a run, asset, or ID. Use `column` to explain one column of an asset."""
    record_id = _parse_full_record_id(name)
    if record_id is not None:
        await at.fetch_record_if_missing(record_id)
    reasons = await at.service.call(build_why_response, at.core, name, column, at.dependencies.sharing.files)
    if undecidable_reason := await at.service.call(
        explain_why_undecidable, at.core, at.dependencies.get_peer_connections()
    ):
        reasons["undecidable"] = undecidable_reason
    return build_json_response(reasons)


@routes.get("/uses/{name:path}", AssetUses)
async def list_asset_uses(
    at: CoalitionContextParam, name: str, since: Unsigned = 0, before: Unsigned = INT_MAX
) -> Response:
    """List the uses of an asset, their purposes, and the copies that partners received."""
    period = asset_uses.Period(since, before)
    return build_json_response(
        await run_generator_incrementally(at.service, asset_uses.collect_asset_uses(at.core, name, period))
    )


@routes.get("/results/{name:path}", ResultDetails)
async def get_result_for_approval(at: CoalitionContextParam, name: str) -> Response:
    """Get the details of a version that needs its own approval before it is copied."""
    return await at.call_and_respond(get_result_details, at.core, name)


@routes.get("/made-from/{name:path}", DerivedAssetsResponse)
async def list_derived_assets(
    at: CoalitionContextParam, name: str, since: Unsigned = 0, before: Unsigned = INT_MAX
) -> Response:
    """List the assets derived from an asset, directly or indirectly."""
    period = asset_uses.Period(since, before)
    return build_json_response(
        await run_generator_incrementally(
            at.service, asset_uses.collect_derived_assets(at.core, name, period)
        )
    )


@routes.get("/observations", AuditModeReport)
async def get_audit_mode_report(
    at: CoalitionContextParam, pattern: str = "", since: Annotated[int, msgspec.Meta(ge=0)] = 0
) -> Response:
    """Get the decisions that steps in audit mode would have received."""
    return await at.call_and_respond(observation_report, at.core, pattern, since)


@routes.get("/exports", ExportsResponse)
async def get_export_summary(at: CoalitionContextParam) -> Response:
    """List your organization's exports with their kept, masked, withheld, and undecided columns."""
    return build_json_response(
        await run_generator_incrementally(at.service, collect_exports_with_warnings(at.core))
    )


@routes.get("/enforced-exports", list[str])
async def list_enforced_exports(at: NodeContextParam) -> Response:
    """List the IDs of your organization's exports, filter lists, and sealed assets that have a record."""
    return await at.call_and_respond(enforced_exports.list_enforced_exports, at.core)


@routes.get("/endings", list[ExpiringItem])
async def list_unrenewed_items(at: CoalitionContextParam) -> Response:
    """List your organization's certificates, credentials, and other expiring items that have not been renewed."""
    return await at.call_and_respond(lambda: list_expiring_items(at.core, for_renewal=True))


@routes.get("/owner-policies", list[OwnerPolicyEntry])
async def list_owner_policies(at: CoalitionContextParam) -> Response:
    """List the owner policies, in which owners consent to uses of their data."""
    return await at.call_and_respond(owner_words.list_owner_policies, at.core)


@routes.post("/page-links", WebUiLink)
async def create_web_ui_link(at: NodeContextParam, request: Request) -> Response:
    """Create a single-use sign-in link for the web UI."""
    role: WebUiRole = "operator" if request.scope["state"]["role"] == "operator" else "reader"
    link: WebUiLink = {
        "link": at.dependencies.create_web_ui_link(role),
        "role": role,
        "seconds": int(SIGN_IN_LINK_LIFETIME_S),
    }
    return build_json_response(link)


@metrics_routes.get(METRICS_PATH, BodyContent(CONTENT_TYPE_LATEST, {"type": "string"}))
async def get_metrics(at: NodeContextParam) -> Response:
    """Get the node's metrics in Prometheus format."""
    return Response(await at.dependencies.metrics_collector.render_metrics(), media_type=CONTENT_TYPE_LATEST)


def _parse_full_record_id(name: str) -> bytes | None:
    """Return `name` as bytes if it is a complete record ID in hex, or `None` otherwise.

    The record does not have to be stored on this node, since another member may have it.
    """
    try:
        record_id = bytes.fromhex(name)
    except ValueError:
        return None
    return record_id if len(record_id) == DIGEST_BYTES else None
