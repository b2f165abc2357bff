"""The routes for `comity code`: the files, authors and reviews of code."""

from __future__ import annotations

from starlette.responses import Response

from comity.node.api.context import CoalitionContextParam, routes_for
from comity.node.client.code_schemas import AssetCodeDetails, CodeRequest, CodeStatement
from comity.node.views.checkout_code import keep_code, look_at_code, statements_listed

routes = routes_for("reader")
operator_routes = routes_for("operator")


@routes.get("/code/statements", list[CodeStatement])
async def code_statements(at: CoalitionContextParam) -> Response:
    """List the 1,000 most recent code authorship and review statements."""
    return await at.answer(statements_listed, at.core)


@routes.post("/code", list[AssetCodeDetails])
async def code(at: CoalitionContextParam, form: CodeRequest) -> Response:
    """Get the authors and reviews of an asset's code, and the files changed since its last review."""
    return await at.answer(look_at_code, at.core, form)


@operator_routes.post("/code/files", list[AssetCodeDetails])
async def code_files(at: CoalitionContextParam, form: CodeRequest) -> Response:
    """Store the file lists of a reviewed checkout, so that later responses can show what changed."""
    return await at.answer(keep_code, at.core, form)
