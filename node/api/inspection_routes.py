"""The API routes that receive the results of `comity inspect`, and summarize the state of the stored data."""

from __future__ import annotations

from typing import Final

from starlette.responses import Response

from comity.node.api.context import NodeContextParam, build_json_response, create_role_routes
from comity.node.client.stored_data_schemas import InspectionsRequest, InspectionsResponse, PartitionName
from comity.node.intents.execution import inspection_results

RESULTS_PER_CALL: Final = 50
"""The number of results that one call on the worker thread saves, so that votes don't wait for a whole request."""

routes = create_role_routes("bridge")


@routes.post("/inspections", InspectionsResponse)
async def report_inspections(at: NodeContextParam, body: InspectionsRequest) -> Response:
    """Report how stored data compared with its records. The node only displays the results."""
    inspection_results.require_valid_request(body)
    await at.authorize_request(body)
    realm, reporter = (body.realm or at.worker.realm, at.worker.name) if at.worker else (body.realm, "")
    ignored: list[PartitionName] = []
    for first in range(0, len(body.results), RESULTS_PER_CALL):
        results = body.results[first : first + RESULTS_PER_CALL]
        ignored += await at.service.call(inspection_results.save_results, at.core, results, realm, reporter)
    return build_json_response(InspectionsResponse(ignored))
