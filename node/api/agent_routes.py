"""The API routes for the tool calls that `comity mcp` makes, and for `comity agent list` and `comity agent show`."""

from __future__ import annotations

from typing import Annotated

import msgspec
import trio
from starlette.requests import Request
from starlette.responses import Response

from comity.node.api.agent_tools import call_tool
from comity.node.api.context import (
    NodeContextParam,
    RecordId,
    Unsigned,
    build_json_response,
    create_role_routes,
    parse_record_id,
)
from comity.node.client.agent_schemas import (
    AgentCredential,
    AgentDetails,
    AgentSummary,
    AssetsToolResponse,
    LineageToolResponse,
    QueryToolResponse,
    ToolCallRequest,
    WhyToolResponse,
)
from comity.node.client.list_filters import LIMIT_MAX
from comity.node.client.problems import RequestRefusedError
from comity.node.views import agents as agent_views

routes = create_role_routes("agent")
reader_routes = create_role_routes("reader")


@routes.get("/agent-credentials/{key}", list[AgentCredential])
async def list_agent_credentials(at: NodeContextParam, key: RecordId) -> Response:
    """List the credentials of one of your organization's agents, by public key."""
    return await at.call_and_respond(agent_views.list_agent_credentials, at.core, parse_record_id(key).hex())


@routes.post("/agent-calls", QueryToolResponse | AssetsToolResponse | WhyToolResponse | LineageToolResponse)
async def call_agent_tool(at: NodeContextParam, body: ToolCallRequest, request: Request) -> Response:
    """Call a tool on behalf of an agent."""
    result: object = RequestRefusedError("cancelled", "The caller closed the connection.")

    async def cancel_on_disconnect() -> None:
        while (await request.receive())["type"] != "http.disconnect":
            pass
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(cancel_on_disconnect)
        try:
            result = await call_tool(at, body)
        except Exception as exc:  # noqa: BLE001  # re-raised below, because no handler matches an exception group
            result = exc
        nursery.cancel_scope.cancel()
    if isinstance(result, Exception):
        raise result
    return build_json_response(result)


@reader_routes.get("/agents", list[AgentSummary])
async def list_agents(at: NodeContextParam) -> Response:
    """List agents and their delegations."""
    return await at.call_and_respond(agent_views.list_agents, at.core)


@reader_routes.get("/agents/{name:path}", AgentDetails)
async def get_agent(
    at: NodeContextParam,
    name: str,
    before: str = "",
    since: Unsigned = 0,
    limit: Annotated[int, msgspec.Meta(ge=1, le=LIMIT_MAX)] = agent_views.DEFAULT_CALLS_LIMIT,
) -> Response:
    """Get an agent and its requests."""
    return await at.call_and_respond(agent_views.get_agent_details, at.core, name, before, since, limit)
