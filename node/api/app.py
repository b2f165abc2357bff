"""Assembles the local API from its routes, and maps exceptions to HTTP status codes.

The API is served over HTTP on a Unix socket and, if the settings enable it, over TLS for workers.

There are four roles: `bridge` runs steps, `agent` calls tools, `reader` is read-only, and `operator` submits signed
records. No role can change a decision. Every error response is an `ErrorResponse` with a stable code.
"""

from __future__ import annotations

from collections.abc import Iterable
from http import HTTPStatus
from typing import Any, Final

import msgspec
import structlog
from starlette.applications import Starlette
from starlette.datastructures import MutableHeaders
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Message

from comity import __version__
from comity.node.api import (
    agent_routes,
    audit_routes,
    bridge_routes,
    bundle_routes,
    code_routes,
    delivery_routes,
    erasure_routes,
    evidence_routes,
    export_prediction_routes,
    governance_routes,
    inspection_routes,
    key_routes,
    launch_routes,
    lease_routes,
    operator_routes,
    pool_routes,
    reader_routes,
    recipient_routes,
    share_routes,
    stored_data_routes,
    subject_routes,
    transfer_routes,
)
from comity.node.api.access import AccessControlMiddleware, Receive, Scope, Send
from comity.node.api.context import RequestContext, build_json_response
from comity.node.api.openapi import CONVENTIONS, build_openapi_document
from comity.node.api.operations import Operation
from comity.node.api.viewer_routes import VIEWER_ROLE, list_viewer_operations
from comity.node.api.worker_port import WorkerAccessMiddleware
from comity.node.client.node_version import VERSION_HEADER
from comity.node.client.problems import ErrorResponse, RequestRefusedError
from comity.protocol.errors import ComityError, DecodeError, TransportError, VerificationError

_OPERATIONS: Final = (
    *bridge_routes.routes.operations,
    *stored_data_routes.routes.operations,
    *bundle_routes.routes.operations,
    *lease_routes.routes.operations,
    *delivery_routes.routes.operations,
    *export_prediction_routes.routes.operations,
    *recipient_routes.routes.operations,
    *erasure_routes.routes.operations,
    *launch_routes.routes.operations,
    *agent_routes.routes.operations,
    *agent_routes.reader_routes.operations,
    *audit_routes.routes.operations,
    *subject_routes.routes.operations,
    *inspection_routes.routes.operations,
    *evidence_routes.routes.operations,
    *key_routes.routes.operations,
    *pool_routes.routes.operations,
    *share_routes.routes.operations,
    *key_routes.reader_routes.operations,
    *share_routes.reader_routes.operations,
    *subject_routes.reader_routes.operations,
    *subject_routes.operator_routes.operations,
    *recipient_routes.reader_routes.operations,
    *erasure_routes.reader_routes.operations,
    *transfer_routes.reader_routes.operations,
    *recipient_routes.operator_routes.operations,
    *erasure_routes.operator_routes.operations,
    *inspection_routes.reader_routes.operations,
    *reader_routes.routes.operations,
    *governance_routes.trial_routes.operations,
    *code_routes.routes.operations,
    *operator_routes.routes.operations,
    *code_routes.operator_routes.operations,
    *pool_routes.operator_routes.operations,
    *share_routes.operator_routes.operations,
    *governance_routes.proposal_routes.operations,
    *reader_routes.metrics_routes.operations,
)

log = structlog.get_logger("comity.node.api")


def build_api_document() -> dict[str, Any]:
    document = build_openapi_document(
        {"title": "Comity node", "version": __version__, "description": CONVENTIONS}, _OPERATIONS
    )
    # The field has a default in Python, but `POST /v1/steps` takes a request without it for an outdated step's.
    document["components"]["schemas"]["StepRequest"]["required"].append("unloaded")
    return document


def create_app(context: RequestContext) -> AccessControlMiddleware:
    """Create the ASGI application for the local API, wrapped in its access control middleware."""

    async def get_openapi_document() -> Response:
        return build_json_response(build_api_document())

    app = build_starlette_app([*_OPERATIONS, Operation("GET", "/openapi.json", get_openapi_document)])
    app.state.desk = context
    return AccessControlMiddleware(
        _add_version_header(app),
        context.dependencies.tokens,
        context.dependencies.metrics_collector.count_request,
    )


def create_worker_app(context: RequestContext) -> WorkerAccessMiddleware:
    """Create the ASGI application for the worker port, which has no OpenAPI document.

    Read-only tokens get only the routes in `viewer_routes`. All other tokens get only the `bridge` and `agent` routes.
    """
    app = build_starlette_app(operation for operation in _OPERATIONS if operation.tag in ("bridge", "agent"))
    viewer_app = build_starlette_app(list_viewer_operations(_OPERATIONS))
    app.state.desk = viewer_app.state.desk = context

    async def dispatch_by_role(scope: Scope, receive: Receive, send: Send) -> None:
        is_viewer = scope["type"] == "http" and scope["state"]["role"] == VIEWER_ROLE
        await (viewer_app if is_viewer else app)(scope, receive, send)

    return WorkerAccessMiddleware(
        _add_version_header(dispatch_by_role),
        context.dependencies.home,
        context.core.clock,
        context.dependencies.metrics_collector,
    )


def build_starlette_app(operations: Iterable[Operation]) -> Starlette:
    """Build a Starlette application that serves `operations` and turns every exception into a JSON error response."""
    handlers = {
        HTTPException: _handle_known_error,
        ComityError: _handle_known_error,
        Exception: _handle_internal_error,
    }
    return Starlette(routes=[operation.route for operation in operations], exception_handlers=handlers)


def _add_version_header(app: ASGIApp) -> ASGIApp:
    """Wrap an application so that its responses state the node's version, which `NodeClient` checks."""

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_version(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message)[VERSION_HEADER] = __version__
            await send(message)

        await app(scope, receive, send_with_version)

    return serve


def _build_problem_response(status: int, problem: ErrorResponse) -> Response:
    return Response(msgspec.json.encode(problem), status_code=status, media_type="application/json")


async def _handle_known_error(request: Request, exc: Exception) -> Response:
    if isinstance(exc, RequestRefusedError):
        return _build_problem_response(exc.status, ErrorResponse(exc.code, exc.message, exc.hint))
    if isinstance(exc, HTTPException):
        return _build_problem_response(
            exc.status_code, ErrorResponse(HTTPStatus(exc.status_code).name.lower(), str(exc.detail))
        )
    if isinstance(exc, DecodeError | VerificationError):
        return _build_problem_response(422, ErrorResponse("form_invalid", str(exc)))
    if isinstance(exc, TransportError):
        return _build_problem_response(503, ErrorResponse("no_quorum", str(exc)))
    return await _handle_internal_error(request, exc)


async def _handle_internal_error(request: Request, exc: Exception) -> Response:
    """Log an unexpected exception and return a 500 response."""
    log.error("request_failed", path=request.url.path, error=type(exc).__name__, detail=str(exc))
    return _build_problem_response(
        500,
        ErrorResponse(
            "node_fault",
            "The node encountered an internal error while handling this request.",
            "Check the node's log for details.",
        ),
    )
