"""The API routes with which `comity export` refreshes a list, gets its last check, and reports an upload."""

from __future__ import annotations

from dataclasses import replace

from starlette.responses import Response

from comity.node.access_checks import list_trust
from comity.node.access_checks.encryption_checks import require_published_key
from comity.node.access_checks.sending import ListChangedError, require_sendable
from comity.node.api.context import NodeContextParam, RequestContext, create_role_routes
from comity.node.api.scope_targets import AssetAccess
from comity.node.client.delivery_schemas import (
    DeliveryRequest,
    DeliveryResponse,
    ListRefreshRequest,
    ListRefreshResponse,
    SendCheckRequest,
    SendCheckResponse,
)
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.deliveries import find_delivery
from comity.node.derived_state.versions import Version, get_version_record
from comity.node.intents.execution import attempt_reports, delivery_order
from comity.node.intents.execution.delivery_observations import record_delivery, require_route
from comity.node.intents.execution.first_deliveries import require_filters_of_source
from comity.node.intents.execution.row_contract import require_version_rows
from comity.protocol.serialization.identifiers import PRODUCTION

routes = create_role_routes("bridge")


@routes.post("/list-refreshes", ListRefreshResponse)
async def refresh_list(at: NodeContextParam, body: ListRefreshRequest) -> Response:
    """Check whether a filter list's latest record has the given content. If so, count that as a refresh."""
    digest = parse_hex_id(body.digest, "digest")

    def refresh() -> ListRefreshResponse:
        # Only a caller that could import the list may vouch that it is current.
        at.require_authorized(AssetAccess([body.asset], PRODUCTION))
        asset = resolve_asset_id(at.core, body.asset)
        at.core.coalitions.require_coalitions_available([asset])
        version = list_trust.refresh_list(at.core, at.dependencies.home, asset, digest, body.size)
        return ListRefreshResponse(
            is_recorded=version is not None, record=version.id.hex() if version else ""
        )

    return await at.call_and_respond(refresh)


@routes.post("/send-checks", SendCheckResponse)
async def check_sendable(at: NodeContextParam, body: SendCheckRequest) -> Response:
    """Check whether an export job may upload a version's file now, or commit that upload."""

    def check() -> SendCheckResponse:
        core, version = find_authorized_version(at, body.version)
        route = require_route(core, version)
        imported = [_find_version(at, record)[1] for record in body.imported_lists]
        try:
            delivery_order.require_no_newer_delivery(core, version)
            delivery_order.require_same_filters(core, version)
            require_filters_of_source(core, at.dependencies.home, version)
            delivery_order.require_approved_row_count(core, version)
            require_published_key(core, route)
            require_version_rows(core, version, body)
            require_sendable(
                core, at.dependencies.home, version, is_second_run=body.is_second_run, imported=imported
            )
            attempt_reports.begin_attempt(core, version, body)
        except RequestRefusedError as exc:
            delivery_order.note_send_check(core, version, is_refused=True)
            if isinstance(exc, ListChangedError):
                return SendCheckResponse(has_list_changed=True)
            raise
        delivery_order.note_send_check(core, version, is_refused=False)
        return SendCheckResponse()

    return await at.call_and_respond(check)


@routes.post("/deliveries", DeliveryResponse)
async def confirm_delivery(at: NodeContextParam, body: DeliveryRequest) -> Response:
    """Record an export job's report that it uploaded a version's file to its destination."""

    def confirm() -> DeliveryResponse:
        core, version = find_authorized_version(at, body.version)
        is_repeat = find_delivery(core, version) is not None
        response = record_delivery(core, version, body)
        attempt_reports.finish_attempt(core, version)
        being_sent = at.dependencies.leases.list_versions_being_sent()
        is_late = delivery_order.note_overtaken_versions(core, version, being_sent, is_repeat=is_repeat)
        return replace(response, may_have_replaced_newer=is_late)

    return await at.call_and_respond(confirm)


def find_authorized_version(at: RequestContext, hex_id: str) -> tuple[CoalitionCore, Version]:
    """Return a version and its coalition, or refuse a caller that may not act under the version's intent."""
    core, version = _find_version(at, hex_id)
    # Checking the intent also keeps a trusted workload's versions exclusive to that workload.
    at.require_authorized(version.body.intent)
    return core, version


def _find_version(at: RequestContext, hex_id: str) -> tuple[CoalitionCore, Version]:
    version_id = parse_hex_id(hex_id, "version")
    core = at.core.coalitions.find_core_with_record(version_id, at.core)
    return core, get_version_record(core, version_id)
