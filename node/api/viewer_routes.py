"""Lists the routes that a read-only token (`comity worker issue --read`) may call, and refuses all others.

These tokens have the `viewer` role. A listed route must not sign anything, change the node's settings or decisions,
create a login link, or return rows, secret keys, or the salts that protect data. It may fetch missing signed records
from partners. When you add a route, update "What the token reveals" in `docs/node-reference.md`.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from starlette.responses import Response

from comity.node.api.context import NodeContextParam
from comity.node.api.operations import Operation
from comity.node.client.problems import RequestRefusedError
from comity.node.views.node_state import build_governed_assets_response

VIEWER_ROLE: Final = "viewer"
_READER_PATHS: Final = frozenset(
    {
        # Every command selects a coalition first.
        "/v1/memberships",
        # `comity why`. Don't add `/v1/intents/{intent}`, which returns an agent's SQL and its salt.
        "/v1/why/{name:path}",
        # `comity waiting`. The last two routes are for its warnings about misspelled filters.
        "/v1/waiting",
        "/v1/proposals",
        "/v1/coalition",
        "/v1/credentials",
        # `comity lineage`
        "/v1/lineage/{name:path}",
        "/v1/bundles/{name:path}",
        # `comity policy review`
        "/v1/exports",
        "/v1/intents",
        "/v1/observations",
    }
)
"""The paths of the `reader` role's GET routes that a viewer may also call."""


def list_viewer_operations(operations: Iterable[Operation]) -> list[Operation]:
    """Select the operations to serve to viewers. They check no role, so route only viewers' requests to them."""
    allowed = [
        replace(operation, check=None)
        for operation in operations
        if (operation.tag, operation.method) == ("reader", "GET") and operation.path in _READER_PATHS
    ]
    return [
        *allowed,
        Operation("GET", "/v1/governed-assets", _list_governed_assets),
        *(Operation(method, "/{path:path}", _refuse_request) for method in ("GET", "POST")),
    ]


async def _list_governed_assets(at: NodeContextParam) -> Response:
    """Respond to `comity worker check`. Unlike the route for steps, this doesn't sign pending audit mode changes."""
    return await at.call_and_respond(build_governed_assets_response, at.core)


async def _refuse_request() -> Response:
    raise RequestRefusedError(
        "role_forbidden",
        "COMITY_TOKEN is a read-only token, which does not allow this request.",
        403,
        "Steps and agents need a token that was issued without --read. To run steps on a local node instead,"
        " unset COMITY_NODE, COMITY_TOKEN, and COMITY_CA. Run other commands, including `comity why --subject ID`,"
        " on the node's machine.",
    )
