"""Authenticates each request to the local API, and limits concurrent requests and request body size.

This ASGI middleware wraps the application. It rejects a request without a valid token before reading any of the body.
`comity node init` creates a token file for each role.
"""

from __future__ import annotations

import hmac
import time
from collections.abc import Awaitable, Callable, Mapping, MutableMapping
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

import msgspec
import structlog
import trio

from comity.node.client.problems import ErrorResponse, RequestRefusedError
from comity.node.node_dir.worker_tokens import WorkerToken
from comity.protocol.bodies.workloads import Workload

Scope: TypeAlias = MutableMapping[str, Any]
Message: TypeAlias = MutableMapping[str, Any]
Receive: TypeAlias = Callable[[], Awaitable[Message]]
Send: TypeAlias = Callable[[Message], Awaitable[None]]
App: TypeAlias = Callable[[Scope, Receive, Send], Awaitable[None]]

BODY_BYTES_MAX: Final = 4 * 1_048_576
"""The maximum size of a request body, which is enough for a step with 10,000 partitions or the largest record in
base64.
"""
DRAINED_BYTES_MAX: Final = 8 * BODY_BYTES_MAX
"""The number of bytes of an oversized request body to read and discard. A client that is still sending would otherwise
miss the error response.
"""
REQUESTS_MAX: Final = 512
"""The maximum number of concurrent requests, most of which are waiting for a decision. Additional requests fail with
`busy` (503).
"""
BODY_TIMEOUT_S: Final = 30.0
"""The timeout for receiving a request's entire body."""

_SCHEME: Final = b"Bearer "

log = structlog.get_logger("comity.node.api")


@dataclass(frozen=True, slots=True)
class Caller:
    """The identity behind an API request's token: a role and, for a worker, its entry and verified identity."""

    role: str
    worker: WorkerToken | None = None
    workload: Workload | None = None

    @property
    def name(self) -> str:
        """The label that identifies this caller in metrics."""
        return self.role if self.worker is None else f"worker/{self.worker.name}"


class AccessControlMiddleware:
    """ASGI middleware that rejects unauthenticated requests, and passes on the others along with the caller's role.

    Args:
        tokens: The token for each role.
        count: A callback that receives the caller's name and the HTTP status of every request.
    """

    def __init__(
        self,
        app: App,
        tokens: Mapping[str, bytes],
        count: Callable[[str, int], None] = lambda _role, _status: None,
        *,
        body_timeout_s: float = BODY_TIMEOUT_S,
    ) -> None:
        self._app = app
        self._count_request = count
        self._tokens = dict(tokens)
        self._body_timeout_s = body_timeout_s
        self._active_requests = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self._app(scope, receive, send)
            return
        if scope["type"] != "http":
            await self._reject_websocket(scope, send)
            return
        started_at = time.monotonic()
        response_status = 0

        async def capture_status_and_send(message: Message) -> None:
            nonlocal response_status
            if message["type"] == "http.response.start":
                response_status = message["status"]
            await send(message)

        caller = await self._identify_caller(scope)
        logged_caller = caller if isinstance(caller, Caller) else Caller("")
        try:
            await self._check_limits_and_dispatch(caller, scope, receive, capture_status_and_send)
        finally:
            self._count_request(logged_caller.name, response_status)
            # The path contains IDs and asset names. Bodies and tokens are never logged.
            log.info(
                "request",
                method=scope["method"],
                path=scope["path"],
                role=logged_caller.role,
                status=response_status,
                ms=round((time.monotonic() - started_at) * 1_000),
                worker="" if logged_caller.worker is None else logged_caller.worker.name,
            )

    async def _reject_websocket(self, scope: Scope, send: Send) -> None:
        """Reject a WebSocket connection. A client without a valid token gets 401 and learns nothing about the API."""
        caller = await self._identify_caller(scope)
        if isinstance(caller, RequestRefusedError):
            status = caller.status
            problem = ErrorResponse(caller.code, caller.message, caller.hint)
        else:
            status = 404
            problem = ErrorResponse("not_found", "This API does not support WebSockets.")
        self._count_request(caller.name if isinstance(caller, Caller) else "", status)
        await send_problem_response(send, status, problem, "websocket.http.response")

    async def _check_limits_and_dispatch(
        self, caller: Caller | RequestRefusedError, scope: Scope, receive: Receive, send: Send
    ) -> None:
        if isinstance(caller, RequestRefusedError):
            await send_problem_response(
                send, caller.status, ErrorResponse(caller.code, caller.message, caller.hint)
            )
            return
        if self._active_requests >= REQUESTS_MAX:
            message = f"The node is already handling {REQUESTS_MAX} requests. Try again shortly."
            await send_problem_response(send, 503, ErrorResponse("busy", message))
            return
        self._active_requests += 1
        try:
            body = await read_body(receive, BODY_BYTES_MAX, self._body_timeout_s, DRAINED_BYTES_MAX)
            if body is None:
                limits = (
                    f"The request body must be at most {BODY_BYTES_MAX} bytes and must arrive within"
                    f" {self._body_timeout_s:g} s."
                )
                await send_problem_response(send, 413, ErrorResponse("body_too_large", limits))
                return
            scope.setdefault("state", {}).update(
                role=caller.role, worker=caller.worker, workload=caller.workload
            )
            await self._app(scope, BodyReplayReceiver(body, receive), send)
        finally:
            self._active_requests -= 1

    async def _identify_caller(self, scope: Scope) -> Caller | RequestRefusedError:
        try:
            return await self.authenticate_token(_extract_bearer_token(scope))
        except RequestRefusedError as exc:
            return exc

    async def authenticate_token(self, bearer: bytes) -> Caller:
        """Return the caller that a bearer token identifies, or raise `RequestRefusedError`.

        The bearer token is compared with every known token in constant time.
        """
        roles = [role for role, token in self._tokens.items() if hmac.compare_digest(bearer, token)]
        if not roles:
            hint = "Send the header `Authorization: Bearer TOKEN` with a token from the node directory."
            raise RequestRefusedError("token_wrong", "The token is missing or invalid.", 401, hint)
        return Caller(roles[-1])


def _extract_bearer_token(scope: Scope) -> bytes:
    token = b""
    for name, value in scope["headers"]:
        if name == b"authorization" and value.startswith(_SCHEME):
            token = value.removeprefix(_SCHEME)
    return token


class BodyReplayReceiver:
    """An ASGI `receive` callable that replays a buffered request body, then later messages such as a disconnect."""

    def __init__(self, body: bytes, receive: Receive) -> None:
        self._body: bytes | None = body
        self._receive = receive

    async def __call__(self) -> Message:
        body = self._body
        self._body = None
        if body is not None:
            return {"type": "http.request", "body": body, "more_body": False}
        return await self._receive()


async def read_body(receive: Receive, bytes_max: int, timeout_s: float, drained_max: int = 0) -> bytes | None:
    """Read a request's entire body, or return `None` if it is too large or too slow, or the client disconnects.

    An oversized body is read and discarded, up to `drained_max` bytes.
    """
    chunks: list[bytes] = []
    size = 0
    with trio.move_on_after(timeout_s):
        while True:
            message = await receive()
            if message["type"] != "http.request":
                return None
            chunk: bytes = message.get("body", b"")
            size += len(chunk)
            if size > max(bytes_max, drained_max):
                return None
            if size <= bytes_max:
                chunks.append(chunk)
            if not message.get("more_body", False):
                return b"".join(chunks) if size <= bytes_max else None
    return None


async def send_problem_response(
    send: Send, status: int, problem: ErrorResponse, message_type: str = "http.response"
) -> None:
    """Send `problem` as a JSON error response directly over ASGI, without calling the application."""
    body = msgspec.json.encode(problem)
    headers = [(b"content-type", b"application/json"), (b"content-length", str(len(body)).encode())]
    await send({"type": f"{message_type}.start", "status": status, "headers": headers})
    await send({"type": f"{message_type}.body", "body": body})
