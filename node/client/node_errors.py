"""Maps a node's HTTP errors to the client's exceptions (`NodeError`), with hints and whether a retry can help."""

from __future__ import annotations

import http.client
from typing import Final

import msgspec

from comity.node.client.problems import Problem, join_sentences
from comity.protocol.errors import ComityError


class NodeError(ComityError):
    """The node gave no usable answer.

    Attributes:
        code: a stable code; the node's own if it gave one.
        hint: what to do about it.
    """

    default_code = "node_error"
    retryable = True

    def __init__(self, message: str, *, code: str = "", hint: str = "") -> None:
        from comity.node.client.retries import declared_retry

        super().__init__(join_sentences(message, hint))
        self.code = code or self.default_code
        self.message = message
        self.hint = hint
        if (declared := declared_retry(self.code, "node")) is not None:
            self.retryable = declared


class NodeUnreachableError(NodeError):
    """The connection to the node failed. This says nothing about the request; try again."""

    default_code = "node_unreachable"


class NodeNotRunningError(NodeUnreachableError):
    """Nothing listens on the node's socket."""

    default_code = "node_not_running"


class NodeStartingError(NodeNotRunningError):
    """Nothing listens on the node's socket yet, because the node is starting. It has the code of its base class."""


class NodeTimeoutError(NodeUnreachableError):
    """The node did not answer in time."""

    default_code = "node_timeout"


class NodeCertificateError(NodeError):
    """The certificate at the node's address is not valid for it, so nothing was sent. Trying again does not help."""

    default_code = "node_certificate"
    retryable = False


class TokenWrongError(NodeError):
    """The node does not know the token."""

    default_code = "token_wrong"


class RoleForbiddenError(NodeError):
    """The node knows the token, but its role may not do this."""

    default_code = "role_forbidden"
    retryable = False


class NotAMemberError(NodeError):
    """The node belongs to no coalition, or to another one than the request names."""

    default_code = "not_a_member"


class NoQuorumError(NodeError):
    """Too few members are connected, or the node has not finished starting."""

    default_code = "no_quorum"


class NotFoundError(NodeError):
    """The node does not hold it."""

    default_code = "not_found"
    retryable = False


class FormInvalidError(NodeError):
    """The node could not read the request: the versions differ, or a value is out of bounds."""

    default_code = "form_invalid"
    retryable = False


class NotPermittedError(NodeError):
    """The request conflicts with a decision. Codes are `permit_expired`, `permit_used`, `adverse_held` and others."""

    default_code = "not_permitted"
    retryable = False


class NodeFaultError(NodeError):
    """The node failed at the request. Its log says why."""

    default_code = "node_fault"


class AnswerInvalidError(NodeError):
    """The answer is not what the API promises: malformed, incomplete or too large."""

    default_code = "answer_invalid"


_ERROR_OF_STATUS: Final[dict[int, type[NodeError]]] = {
    401: TokenWrongError,
    403: RoleForbiddenError,
    404: NotFoundError,
    409: NotPermittedError,
    422: FormInvalidError,
    503: NoQuorumError,
}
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


def error_of_answer(status: int, data: bytes) -> NodeError:
    """The error that an answer with another status than 200 describes."""
    try:
        problem = msgspec.json.decode(data, type=Problem)
    except (msgspec.DecodeError, RecursionError):
        problem = Problem(code="", message=f"The node returned status {status} without an explanation.")
    kind = NotAMemberError if problem.code == "not_a_member" else _ERROR_OF_STATUS.get(status)
    if kind is None:
        kind = NodeFaultError if status >= http.client.INTERNAL_SERVER_ERROR else AnswerInvalidError
    code = problem.code or kind.default_code
    return kind(problem.message, code=code, hint=problem.hint or HINTS.get(code, ""))
