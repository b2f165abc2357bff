"""Defines the node client's exceptions, and maps HTTP errors to them with a hint and a `retryable` flag."""

from __future__ import annotations

import http.client
from typing import Final

import msgspec

from comity.node.client.problems import ErrorResponse, join_sentences
from comity.protocol.errors import ComityError


class NodeError(ComityError):
    """The node did not return a usable response.

    Attributes:
        code: a stable error code, which is the node's own code if it returned one.
        hint: how to fix the problem.
    """

    default_code = "node_error"
    retryable = True

    def __init__(self, message: str, *, code: str = "", hint: str = "") -> None:
        from comity.node.client.retries import get_retry_flag

        super().__init__(join_sentences(message, hint))
        self.code = code or self.default_code
        self.message = message
        self.hint = hint
        if (declared := get_retry_flag(self.code, "node")) is not None:
            self.retryable = declared


class NodeUnreachableError(NodeError):
    """The connection to the node failed. This does not indicate a problem with the request, so you can retry."""

    default_code = "node_unreachable"


class NodeNotRunningError(NodeUnreachableError):
    """No process is listening on the node's socket."""

    default_code = "node_not_running"


class NodeStartingError(NodeNotRunningError):
    """The node is still starting and is not listening on its socket yet. The error code is `node_not_running`."""


class NodeTimeoutError(NodeUnreachableError):
    """The node did not respond in time."""

    default_code = "node_timeout"


class ConnectTimeoutError(NodeTimeoutError):
    """The node did not accept the connection in time, so nothing was sent. The error code is `node_timeout`."""


class WorkloadUnverifiedError(NodeUnreachableError):
    """A platform token could not be issued or checked at the moment, so the request had no effect. You can retry."""

    default_code = "workload_unverified"


class NodeCertificateError(NodeError):
    """The node's TLS certificate could not be verified, so nothing was sent. Retrying will not help."""

    default_code = "node_certificate"
    retryable = False


class NodeOutdatedError(NodeError):
    """The node runs an older minor version of Comity than the client. Upgrade and restart the node."""

    default_code = "node_outdated"
    retryable = False


class InvalidTokenError(NodeError):
    """The node does not recognize the token."""

    default_code = "token_wrong"


class ExpiredTokenError(InvalidTokenError):
    """The platform has not replaced the expired token in a worker's token file. The error code is `token_wrong`."""


class RoleForbiddenError(NodeError):
    """The token is valid, but its role does not allow this operation."""

    default_code = "role_forbidden"
    retryable = False


class NotAMemberError(NodeError):
    """The node is not in any coalition, or is not in the coalition specified in the request."""

    default_code = "not_a_member"


class NoQuorumError(NodeError):
    """Too few members are connected, or the node has not finished starting."""

    default_code = "no_quorum"


class NotFoundError(NodeError):
    """The requested item was not found on the node."""

    default_code = "not_found"
    retryable = False


class InvalidRequestError(NodeError):
    """The node could not parse the request, because of a version mismatch or an out-of-range value."""

    default_code = "form_invalid"
    retryable = False


class NotPermittedError(NodeError):
    """The request conflicts with a decision. Codes include `permit_expired`, `permit_used`, and `adverse_held`."""

    default_code = "not_permitted"
    retryable = False


class NodeFaultError(NodeError):
    """The node encountered an internal error. Check its log for details."""

    default_code = "node_fault"


class InvalidResponseError(NodeError):
    """The response is malformed, incomplete, or too large."""

    default_code = "answer_invalid"


class BrokenResponseError(InvalidResponseError):
    """The connection broke during the response. The error code is `answer_invalid`."""


_ERRORS_BY_CODE: Final[dict[str, type[NodeError]]] = {
    error.default_code: error for error in (NotAMemberError, WorkloadUnverifiedError)
}
_ERRORS_BY_STATUS: Final[dict[int, type[NodeError]]] = {
    401: InvalidTokenError,
    403: RoleForbiddenError,
    404: NotFoundError,
    409: NotPermittedError,
    422: InvalidRequestError,
    503: NoQuorumError,
}
OUTAGE_CODES: Final = (
    "node_not_running",
    "node_timeout",
    "node_unreachable",
    "starting",
    "workload_unverified",
)
"""The error codes that mean that the node can't handle requests at the moment."""
_PROXY_STATUSES: Final = (404, 408, 429, 502, 503, 504)
"""The statuses with which a proxy reports that it can't reach the node. The node's own errors are always JSON."""
HINTS: Final[dict[str, str]] = {
    "token_wrong": (
        "The token belongs to a different node or was rotated. Reload it from the node directory."
    ),
    "role_forbidden": "Use the token for a role that allows this operation (bridge, operator, or reader).",
    "not_a_member": "Join the coalition with `comity coalition join FILE`.",
    "no_quorum": (
        "The node retries automatically. Run `comity node status` to see which members are reachable."
    ),
    "starting": "The node is starting. Try again in a few seconds.",
    "node_fault": "Check the node's log for details.",
}


def parse_error_response(status: int, data: bytes) -> NodeError:
    """Build the matching `NodeError` from the status and body of a non-200 HTTP response."""
    try:
        problem = msgspec.json.decode(data, type=ErrorResponse)
    except (msgspec.DecodeError, RecursionError):
        if status in _PROXY_STATUSES:
            return NodeUnreachableError(f"A proxy in front of the node returned status {status}.")
        problem = ErrorResponse(code="", message=f"The node returned status {status} without an explanation.")
    error_class = _ERRORS_BY_CODE.get(problem.code) or _ERRORS_BY_STATUS.get(status)
    if error_class is None:
        error_class = NodeFaultError if status >= http.client.INTERNAL_SERVER_ERROR else InvalidResponseError
    code = problem.code or error_class.default_code
    return error_class(problem.message, code=code, hint=problem.hint or HINTS.get(code, ""))
