"""The API routes with which `comity export --dry-run` asks what the node would decide."""

from __future__ import annotations

from dataclasses import replace

from starlette.responses import Response

from comity.node.api import step_requests
from comity.node.api.context import NodeContextParam, create_role_routes
from comity.node.api.scope_targets import AssetAccess
from comity.node.client.row_contract import RowCheckRequest, RowCheckResponse
from comity.node.client.step_schemas import StepRequest, StepResponse
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.intents.drafting.coalition_drafts import is_step_in_audit_mode
from comity.node.intents.execution.export_predictions import predict_export
from comity.node.intents.execution.row_contract import require_row_contract
from comity.protocol.serialization.identifiers import PRODUCTION

routes = create_role_routes("bridge")


@routes.post("/export-predictions", StepResponse)
async def predict_export_decision(at: NodeContextParam, body: StepRequest) -> Response:
    """Predict the checks and the decision on a run of `comity export`, without submitting its intent."""
    await at.authorize_request(body)
    reachable = at.service.get_reachable_members()

    def predict() -> StepResponse:
        defaults = step_requests.get_step_defaults(at.core, at.dependencies.config, at.workload_name)
        is_audit_mode = is_step_in_audit_mode(at.core, body)
        warnings, causes = at.project_rules.check_step(at.core, body, is_audit_mode=is_audit_mode)
        if causes and not is_audit_mode:
            return StepResponse("", "refuse", causes=causes)
        response = predict_export(
            at.core, at.dependencies.home, replace(body, policies=[]), defaults, reachable
        )
        return replace(response, warnings=warnings)

    return await at.call_and_respond(predict)


@routes.post("/row-checks", RowCheckResponse)
async def check_rows(at: NodeContextParam, body: RowCheckRequest) -> Response:
    """Predict whether the last check before an upload would accept a file with the given number of rows."""

    def check() -> RowCheckResponse:
        at.require_authorized(AssetAccess([body.asset], PRODUCTION))
        require_row_contract(at.core, replace(body, asset=resolve_asset_id(at.core, body.asset)))
        return RowCheckResponse()

    return await at.call_and_respond(check)
