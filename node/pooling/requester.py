"""The requester's side of a pooled query: signs the query and fetches each site's response for pooling.

The requester's node doesn't store the responses. Each use fetches them again, so a site gets to authorize every use of
its response.
"""

from __future__ import annotations

import base64
from functools import partial
from typing import Final

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.state_machines.pooling import (
    PooledQueryRecord,
    find_originating_offer,
    find_originating_query,
    get_current_pool_tables,
    get_latest_offers,
    list_required_approvals,
)
from comity.attestation.state_machines.supporting_records import get_credential_chain
from comity.node.access_checks.authorization import authorize_access
from comity.node.access_checks.request import AccessRequest, list_step_permits
from comity.node.client.pool_schemas import (
    CollectRequest,
    CollectResponse,
    PooledQueryRequest,
    PooledResultRequest,
)
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.client.step_schemas import StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.core.service import PULL_TIMEOUT_S, CoalitionService
from comity.node.derived_state.pooled_queries import (
    explain_query_invalid,
    get_own_query_asset_id,
    iter_own_query_versions,
    iter_pooled_queries,
)
from comity.node.derived_state.results import VersionRecord
from comity.node.derived_state.step_responses import PERMITTED_OUTCOMES
from comity.node.derived_state.versions import get_version_record, list_records_across_coalitions
from comity.node.intents.deciding import decisions
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults, resolve_step_credential
from comity.node.intents.drafting.purposes import resolve_common_purpose, validate_purpose
from comity.node.intents.execution.sidecars import import_sidecar
from comity.node.messages.escaping import escape_invisible
from comity.node.messages.validation_errors import describe_validation_error
from comity.node.node_dir import pool_files
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.pooling.site import Site
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.errors import DecodeError, LocalProtocolError, VerificationError
from comity.protocol.exchange.frames import SiteQueryFrame, SiteResponseFrame, decode_response, encode_frame
from comity.protocol.pooling.records import (
    POOLED,
    QUERY_OPEN_S_MAX,
    SITE_RESPONSES,
    PooledQuery,
    build_query_asset_id,
    compute_terms_digest,
)
from comity.protocol.serialization.identifiers import get_member_id

REMAINING_S_MIN: Final = 600
"""An existing query is reused only if it remains valid for at least this long. Otherwise, a new query is signed."""
_STATES_BEST_FIRST: Final = ("answered", "working", "declined", "waits")


def _build_query_refusal(message: str, hint: str = "") -> RequestRefusedError:
    return RequestRefusedError("question_refused", message, 409, hint)


def submit_query(
    core: CoalitionCore, request: PooledQueryRequest, defaults: StepDefaults
) -> PooledQueryRecord:
    """Sign and publish a pooled query, or reuse an identical open query to exactly the same sites.

    Raises:
        `RequestRefusedError`: `question_refused`, or another code if the credential or purpose is invalid.
    """
    offering_sites = list(get_latest_offers(core.record_set, request.table))
    now = core.clock.now()
    if not offering_sites:
        raise _build_query_refusal(
            f"No site offers the table {request.table}.",
            f"A site can offer it by running: comity offer FILE --as {request.table}",
        )
    if others := set(request.sites).difference(offering_sites):
        raise _build_query_refusal(
            f"{min(others)} does not offer {request.table}. It is offered by: {', '.join(offering_sites)}."
        )
    if defaults.workload and request.credential:
        raise _build_query_refusal(
            f"The workload {defaults.workload} submits queries under its own credential.",
            "Don't specify a credential.",
        )
    credential = resolve_step_credential(
        core, StepRequest("", "", "", "", "", [], credential=request.credential), defaults
    )
    purpose, _ = resolve_common_purpose([core], request.purpose, defaults.purpose)
    validate_purpose(core, purpose, credential.body)
    terms = compute_terms_digest(get_current_pool_tables(core.record_set)[request.table])
    sites = tuple(sorted(set(request.sites or offering_sites)))
    expires = now + QUERY_OPEN_S_MAX
    body = PooledQuery(
        NO_SALT, request.table, terms, request.sql, purpose, credential.id, sites, expires, fixed_sites=True
    )
    earlier = iter_pooled_queries(
        core, since=now + REMAINING_S_MIN - QUERY_OPEN_S_MAX, requester=core.identity.member
    )
    query = next((record for record in earlier if _is_same_query(record.body, body)), None)
    try:
        query = query or core.identity.signing_identity.create_verified_record(
            core.record_set.directory, body, now
        )
    except (LocalProtocolError, DecodeError) as exc:
        raise RequestRefusedError("form_invalid", describe_validation_error(exc), 422) from exc
    if reason := explain_query_invalid(core, query):
        raise _build_query_refusal(f"Cannot submit the query: {reason}.")
    if core.read_audit_mode().covers(get_own_query_asset_id(core, query, POOLED)):
        raise _build_query_refusal(
            f"{POOLED}/** is in audit mode, but pooling site responses requires a permit. Pooled query"
            " results are stored under that pattern, so end audit mode for it first."
        )
    core.publish([query.record], durable=True)
    return query


def _is_same_query(earlier: PooledQuery, new: PooledQuery) -> bool:
    fields = ("terms", "sql", "purpose", "credential", "sites")
    return all(getattr(earlier, name) == getattr(new, name) for name in fields)


def require_own_query(core: CoalitionCore, query_id: str) -> PooledQueryRecord:
    record = core.record_set.get(parse_hex_id(query_id, "question"), PooledQuery)
    if record is None or record.member != core.identity.member:
        raise RequestRefusedError(
            "not_found", f"Your organization has no query with the ID {query_id[:16]}.", 404
        )
    return record


async def fetch_site_response(
    service: CoalitionService, site: Site, query: PooledQueryRecord, request: CollectRequest
) -> CollectResponse:
    """Request a site's response to a pooled query.

    The result includes the file of aggregates only if the caller is a step with a permit. That step's intent must also
    list the site's response as an input.
    """
    core = service.core
    epoch = await service.call(lambda: service.core.record_set.epoch)
    offline = sorted(epoch.members.keys() - service.get_connected_members() - {core.identity.member})
    if request.site in offline:
        return CollectResponse("offline")
    if len(epoch.members) - len(offline) < epoch.quorum:
        reason = (
            f"no quorum: {epoch.quorum} of {len(epoch.members)} members must vote, and these are offline:"
            f" {', '.join(offline)}"
        )
        return CollectResponse("waits", reason)
    frame = await service.call(_build_site_request, core, query, request)
    if request.site == core.identity.member:
        replies = [await site.handle_response_request(service, request.site, frame)]
    else:
        # Query all of the site's nodes, because only one of them has the table.
        nodes = sorted(node for node in service.get_connected_nodes() if get_member_id(node) == request.site)
        replies = [reply for node in nodes if (reply := await _request_reply_from_node(service, node, frame))]
    if not replies:
        return CollectResponse("offline")
    reply = min(replies, key=lambda reply: _STATES_BEST_FIRST.index(reply.state))
    if (reply.state, reply.reason) == ("waits", ""):
        return CollectResponse("waits", await service.call(_guess_wait_reason, core, query, request.site))
    if reply.state != "answered":
        return CollectResponse(reply.state, escape_invisible(reply.reason))
    return await service.call(_accept_site_response, core, query, request, reply)


def _guess_wait_reason(core: CoalitionCore, query: PooledQueryRecord, site: str) -> str:
    """Infer from a site's offer why its response is pending, because the site doesn't give a reason."""
    approvals = list_required_approvals(
        core.record_set, get_latest_offers(core.record_set, query.body.table).get(site)
    )
    return (
        "each response must be approved by a person at the site"
        if approvals
        else "the site's operator can see the reason by running `comity offer`"
    )


async def _request_reply_from_node(
    service: CoalitionService, node: str, request: SiteQueryFrame
) -> SiteResponseFrame | None:
    try:
        reply = decode_response(
            await service.send_peer_request(node, encode_frame(request), 3 * PULL_TIMEOUT_S) or b""
        )
    except DecodeError:
        return None
    return reply if isinstance(reply, SiteResponseFrame) else None


def _build_site_request(
    core: CoalitionCore, query: PooledQueryRecord, request: CollectRequest
) -> SiteQueryFrame:
    pooled = next(iter_own_query_versions(core, query, POOLED), None)
    input_versions = core.record_set.get_all(
        pooled.body.inputs if pooled is not None else (), MaterializationRecord
    )
    records = (*reversed(list(get_credential_chain(query.body.credential, core.record_set))), query)
    return SiteQueryFrame(
        query.id,
        tuple(record.record.to_bytes() for record in records),
        pooled=next((response.id for response in input_versions if response.member == request.site), None),
        again=bool(request.intent),
    )


def _accept_site_response(
    core: CoalitionCore, query: PooledQueryRecord, request: CollectRequest, reply: SiteResponseFrame
) -> CollectResponse:
    asset = build_query_asset_id(request.site, SITE_RESPONSES, query.body.table, core.coalition, query.id)
    try:
        response = core.record_set.get(
            import_sidecar(core, base64.b64encode(reply.sidecar).decode()), MaterializationRecord
        )
    except DecodeError:
        response = None
    if response is None or response.body.asset != asset:
        return CollectResponse("declined", "the site's response did not include its materialization record")
    offer = find_originating_offer(core.record_set, response)
    if offer is None:
        return CollectResponse("working", "this node has not received the site's offer yet")
    cut = offer.body.cut
    if not request.intent:
        return CollectResponse("answered", asset=asset, cut=cut)
    intent = parse_hex_id(request.intent, "intent")
    if decisions.resolve_step_decision(core, intent).outcome not in PERMITTED_OUTCOMES:
        raise RequestRefusedError("not_permitted", "The intent has no permit.")
    permits = list_step_permits(core, intent)
    if not any(response.id in step_permit.intent.body.collect_input_ids() for step_permit in permits):
        return CollectResponse("waits", "the permit covers a different version of the site's response")
    authorize_access(AccessRequest("extract", core, [(core, response)], permits))
    return CollectResponse("answered", asset=asset, file=reply.file, cut=cut)


def save_pooled_result(
    core: CoalitionCore, home: NodeDirectory, request: PooledResultRequest
) -> tuple[CoalitionCore, VersionRecord]:
    """Save the file that contains a pooled query's combined result.

    Returns:
        The coalition in which the query was made, and that coalition's materialization record for the result.
    """
    version = parse_hex_id(request.version, "version")
    core = core.coalitions.find_core_with_record(version, core)
    for coalition, counterpart in list_records_across_coalitions(core, get_version_record(core, version)):
        query = find_originating_query(coalition.record_set, counterpart)
        if query is None or counterpart.body.asset != get_own_query_asset_id(coalition, query, POOLED):
            continue
        if request.file is not None:
            if (request.file.digest, request.file.is_sealed) != (
                counterpart.body.content.digest,
                bool(counterpart.body.seal),
            ):
                raise RequestRefusedError(
                    "form_invalid",
                    "The request field `file` does not match the version's record. Its digest or its"
                    " encryption status is different.",
                    422,
                )
            pool_files.save_statistics(home, counterpart.id, pool_files.StoredStatistics(request.file))
        return coalition, counterpart
    raise RequestRefusedError(
        "not_found", "This version is not the result of a pooled query by your organization.", 404
    )


def export_pooled_bundle(core: CoalitionCore, pooled: VersionRecord) -> bytes:
    """Export the bundle of records that proves how a pooled query's result was produced."""
    responses = core.record_set.get_all(pooled.body.inputs, MaterializationRecord)
    offers = map(partial(find_originating_offer, core.record_set), responses)
    targets = filter(None, (pooled, find_originating_query(core.record_set, pooled), *responses, *offers))
    try:
        return export_bundle((record.id for record in targets), core.record_set).to_bytes()
    except VerificationError as exc:
        raise RequestRefusedError(
            "lineage_incomplete", str(exc), 409, "Try again when all sites are online."
        ) from exc
