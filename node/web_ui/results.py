"""The web UI's routes for a result that awaits approval: its details and a preview of its rows."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from starlette.requests import Request
from starlette.responses import Response

from comity.node.agents.result_rows import SETUP_HINT, preview_result
from comity.node.agents.runners import RunnerManager
from comity.node.api.context import build_json_response, parse_record_id
from comity.node.api.operations import OperationGroup
from comity.node.client.problems import RequestRefusedError
from comity.node.client.result_preview_schemas import ResultPreviewRequest
from comity.node.core.service import CoalitionService
from comity.node.views.result_facts import get_result_for_web_ui


def build_result_routes(
    service: CoalitionService, runners: RunnerManager, require_in_coalition: Callable[[str], Awaitable[None]]
) -> OperationGroup:
    router = OperationGroup(prefix="/api")

    @router.get("/results/{version}")
    async def get_result(version: str, request: Request, key: str = "") -> Response:
        await require_in_coalition(parse_record_id(version).hex())
        details = await service.call(get_result_for_web_ui, service.core, version, key)
        role = request.scope["state"]["session"].role
        can_show = runners.has_data or details["is_answer"] or details["is_shared"]
        return build_json_response(details | {"role": role, "setup": "" if can_show else SETUP_HINT})

    @router.post("/looks")
    async def handle_result_preview(body: ResultPreviewRequest, request: Request) -> Response:
        if request.scope["state"]["session"].role != "operator":
            raise RequestRefusedError(
                "role_forbidden",
                "A read-only session cannot preview rows, because each preview creates a signed record.",
                403,
            )
        return build_json_response(await preview_result(service, runners, body))

    return router
