"""The API routes that receive the results of `comity inspect`, and summarize the state of the stored data."""

from __future__ import annotations

from typing import Final

from starlette.responses import Response

from comity.node.api.context import (
    CoalitionContextParam,
    NodeContextParam,
    build_json_response,
    create_role_routes,
    run_generator_incrementally,
)
from comity.node.client.adoption_schemas import InspectionsRequest, InspectionsResponse
from comity.node.client.stored_data_responses import StoredDataStatus
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.inspected_relations import save_hook_writes
from comity.node.intents.execution import inspection_results
from comity.node.views.stored_data import collect_stored_data_status

RESULTS_PER_CALL: Final = 50
"""The number of results that one call on the worker thread saves, so that votes don't wait for a whole request."""

routes = create_role_routes("bridge")
reader_routes = create_role_routes("reader")


@routes.post("/inspections", InspectionsResponse)
async def report_inspections(at: NodeContextParam, body: InspectionsRequest) -> Response:
    """Report how stored data compared with its records. A change opens a gap, unless a worker reports it."""
    inspection_results.require_valid_request(body)
    await at.authorize_request(body)
    realm, reporter = (body.realm or at.worker.realm, at.worker.name) if at.worker else (body.realm, "")
    response = InspectionsResponse()
    finished = frozenset(body.finished_runs)
    for first in range(0, len(body.results), RESULTS_PER_CALL):
        results = body.results[first : first + RESULTS_PER_CALL]
        part = await at.service.call(
            inspection_results.save_results, at.core, results, realm, reporter, finished
        )
        response.ignored.extend(part.ignored)
        response.writing_runs.extend(part.writing_runs)
    environment = realm or await at.service.call(get_default_environment, at.core)

    def is_in_scope(asset: str) -> bool:
        return at.is_asset_in_scope(asset, environment)

    for first in range(0, len(body.hook_writes), RESULTS_PER_CALL):
        writes = body.hook_writes[first : first + RESULTS_PER_CALL]
        await at.service.call(save_hook_writes, at.core, writes, environment, is_in_scope)
    return build_json_response(response)


@reader_routes.get("/stored-data", StoredDataStatus)
async def get_stored_data_status(at: CoalitionContextParam) -> Response:
    """Summarize the inspection results, and the records that may no longer describe the stored data."""
    return build_json_response(
        await run_generator_incrementally(at.service, collect_stored_data_status(at.core))
    )
