"""The API route with which `comity export` reports that it uploaded a file."""

from __future__ import annotations

from starlette.responses import Response

from comity.node.api.context import NodeContextParam, create_role_routes
from comity.node.client.delivery_schemas import DeliveryRequest, DeliveryResponse
from comity.node.client.problems import parse_hex_id
from comity.node.derived_state.versions import get_version_record
from comity.node.intents.execution.delivery_observations import record_delivery

routes = create_role_routes("bridge")


@routes.post("/deliveries", DeliveryResponse)
async def confirm_delivery(at: NodeContextParam, body: DeliveryRequest) -> Response:
    """Record an export job's report that it uploaded a version's file to its destination."""
    version_id = parse_hex_id(body.version, "version")

    def confirm() -> DeliveryResponse:
        core = at.core.coalitions.find_core_with_record(version_id, at.core)
        version = get_version_record(core, version_id)
        # Checking the intent also keeps a trusted workload's versions exclusive to that workload.
        at.require_authorized(version.body.intent)
        return record_delivery(core, version, body)

    return await at.call_and_respond(confirm)
