"""The API route with which `comity export --dry-run` asks what the node would decide."""

from __future__ import annotations

from starlette.responses import Response

from comity.node.api import step_requests
from comity.node.api.context import NodeContextParam, create_role_routes
from comity.node.client.step_schemas import StepRequest, StepResponse
from comity.node.intents.execution.export_predictions import predict_export

routes = create_role_routes("bridge")


@routes.post("/export-predictions", StepResponse)
async def predict_export_decision(at: NodeContextParam, body: StepRequest) -> Response:
    """Predict the checks and the decision on a run of `comity export`, without submitting its intent."""
    await at.authorize_request(body)
    reachable = at.service.get_reachable_members()

    def predict() -> StepResponse:
        defaults = step_requests.get_step_defaults(at.core, at.dependencies.config, at.workload_name)
        return predict_export(at.core, at.dependencies.home, body, defaults, reachable)

    return await at.call_and_respond(predict)
