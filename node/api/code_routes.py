"""The API routes for `comity code`, which cover source files and their authors and reviews."""

from __future__ import annotations

from starlette.responses import Response

from comity.node.api.context import CoalitionContextParam, create_role_routes
from comity.node.client.code_schemas import AssetCodeDetails, CodeRequest, CodeStatement
from comity.node.views.checkout_code import describe_code_statements, inspect_code, save_and_inspect_code

routes = create_role_routes("reader")
operator_routes = create_role_routes("operator")


@routes.get("/code/statements", list[CodeStatement])
async def list_recent_code_statements(at: CoalitionContextParam) -> Response:
    """List the 1,000 most recent code authorship and review statements."""
    return await at.call_and_respond(describe_code_statements, at.core)


@routes.post("/code", list[AssetCodeDetails])
async def get_code_review_status(at: CoalitionContextParam, body: CodeRequest) -> Response:
    """Get the authors and reviews of an asset's code, and the files changed since its last review."""
    return await at.call_and_respond(inspect_code, at.core, body)


@operator_routes.post("/code/files", list[AssetCodeDetails])
async def store_code_file_lists(at: CoalitionContextParam, body: CodeRequest) -> Response:
    """Store the file lists of a reviewed checkout, so that later responses can show what changed."""
    return await at.call_and_respond(save_and_inspect_code, at.core, body)
