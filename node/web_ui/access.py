"""Checks Host, Origin, cookie and size of each request to the web page, and sets the cookie and security headers.

This is an ASGI layer before the application. A page of another origin can make the browser send requests to this
server: under that page's own origin, or under a host name that it has resolved to this machine. The headers Host and
Origin and the fetch metadata reveal such requests. They are answered with a problem before the application sees them.

A browser reaches the page at a loopback address, or through a proxy at the one address of the settings. The proxy
has to pass on the header Host. No header that a proxy adds is read.

Programs that are not browsers only reach the login and the page's own files. Everything else needs a session.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from typing import Final

import structlog
import trio

from comity.node.api.access import (
    App,
    BodyReplayReceiver,
    Message,
    Receive,
    Scope,
    Send,
    read_body,
    send_problem_response,
)
from comity.node.api.metrics_routes import is_loopback_host
from comity.node.client.problems import ErrorResponse
from comity.node.node_dir.oidc_client import REDIRECT_PATH
from comity.node.web_ui.sessions import Session, SessionStore

BODY_BYTES_MAX: Final = 65_536
"""Bytes of one request body. An approval in base64 has about a thousand."""
BODY_TIMEOUT_S: Final = 10.0
"""Seconds for the whole body, over the loopback."""
REQUESTS_MAX: Final = 96
"""Open requests at one time: the event streams, and the other requests of all tabs."""
ANONYMOUS_READS_MAX: Final = 16
"""Requests without a session whose bodies are read at one time. Any program on this machine reaches the port. A
browser sends its login at once."""
COOKIE_NAME: Final = "comity_page"
HOST_PREFIX: Final = "__Host-"
"""Browsers keep a cookie with this prefix only if it came over TLS, and send it to no other host."""
COOKIES_MAX: Final = 8
"""Cookies with the page's name that are checked. Another program on this machine may have set some of them."""
KEY_HEADER: Final = b"x-comity-page-key"
LOGIN_PATH: Final = "/api/login"

_CONTENT_SECURITY_POLICY: Final = (
    b"default-src 'none'",
    b"script-src 'self'",
    b"style-src 'self'",
    b"img-src 'self'",
    b"connect-src 'self'",
    b"base-uri 'none'",
    b"form-action 'none'",
    b"frame-ancestors 'none'",
    b"require-trusted-types-for 'script'",
)
SECURITY_HEADERS: Final = (
    (
        b"content-security-policy",
        b"; ".join(_CONTENT_SECURITY_POLICY),
    ),
    (b"referrer-policy", b"no-referrer"),
    (b"x-content-type-options", b"nosniff"),
    (b"x-frame-options", b"DENY"),
    (b"cross-origin-opener-policy", b"same-origin"),
    (b"cross-origin-resource-policy", b"same-origin"),
    (b"permissions-policy", b"camera=(), geolocation=(), microphone=(), payment=(), usb=()"),
    (b"cache-control", b"no-store"),
)
"""Headers of each answer. They forbid content of other hosts, inline scripts and styles, frames, and caching."""

_read_limited_body: Final = partial(read_body, bytes_max=BODY_BYTES_MAX, timeout_s=BODY_TIMEOUT_S)

log = structlog.get_logger("comity.node.page")


@dataclass(frozen=True, slots=True)
class WebUiOrigin:
    """An address at which a browser may open the page: its origin, and the name of the session's cookie there."""

    url: str
    cookie: str

    def format_session_cookie(self, session: Session, seconds: float) -> str:
        """Return the header by which a browser keeps the cookie of a session for some time."""
        return self._format_set_cookie(session.cookie, round(seconds))

    def format_expired_cookie(self) -> str:
        """Return the header by which a browser forgets the cookie."""
        return self._format_set_cookie("", 0)

    def _format_set_cookie(self, value: str, seconds: int) -> str:
        secure = "; Secure" if self.url.startswith("https:") else ""
        return f"{self.cookie}={value}; Path=/; HttpOnly; SameSite=Strict; Max-Age={seconds}{secure}"


class WebUiAccessMiddleware:
    """Passes a request with its session to the page's application, or answers it with a problem.

    Args:
        port: the port of the page. It is in the cookie's name, because cookies belong to a host and not to a port.
        count: is called for every request, with the role `page` and the status.
        public: the origin at which a proxy offers the page; empty if there is none.
    """

    def __init__(
        self, app: App, sessions: SessionStore, port: int, count: Callable[[str, int], None], public: str = ""
    ) -> None:
        self._app = app
        self._sessions = sessions
        self._cookie = f"{COOKIE_NAME}_{port}"
        self._public = public
        self._count = count
        self._open_requests = 0
        self._anonymous_reads: dict[trio.CancelScope, None] = {}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "websocket":
            await send({"type": "websocket.close"})
        if scope["type"] != "http":
            return
        status = 0
        role = ""

        async def send_with_security_headers(message: Message) -> None:
            nonlocal status
            if message["type"] == "http.response.start":
                status = message["status"]
                message = {**message, "headers": [*message.get("headers", ()), *SECURITY_HEADERS]}
            await send(message)

        self._open_requests += 1
        try:
            origin = self._resolve_origin(scope)
            session = self._find_session(scope, origin) if origin is not None else None
            role = session.role if session is not None else ""
            problem = self._check_request(scope, origin, session)
            if problem is not None:
                await send_problem_response(send_with_security_headers, *problem)
            else:
                scope.setdefault("state", {}).update(session=session, origin=origin)
                await self._read_body_and_forward(session, scope, receive, send_with_security_headers)
        finally:
            self._open_requests -= 1
            self._count("page", status)
            # Paths hold ids and names of assets. Cookies, codes and bodies are never logged. Successful GET requests
            # are logged at level debug, because the page repeats them whenever something changes.
            log_request = (
                log.debug if scope["method"] == "GET" and status < HTTPStatus.BAD_REQUEST else log.info
            )
            log_request("page_request", method=scope["method"], path=scope["path"], role=role, status=status)

    def _resolve_origin(self, scope: Scope) -> WebUiOrigin | None:
        """Return the page's address at the host that a request names. None if the page is not served there."""
        host = _get_header(scope, b"host").lower()
        if self._public and self._public == f"https://{host}":
            return WebUiOrigin(self._public, f"{HOST_PREFIX}{self._cookie}")
        return WebUiOrigin(f"http://{host}", self._cookie) if is_loopback_host(host) else None

    def _check_request(
        self, scope: Scope, origin: WebUiOrigin | None, session: Session | None
    ) -> tuple[int, ErrorResponse] | None:
        """Return the status and the problem of a request that is not let through; else None."""
        path = scope["path"]
        if origin is None:
            hint = (
                "If the node is behind a proxy, set `address` under [page] in node.toml and restart the node."
            )
            return 403, ErrorResponse("host_wrong", "The web UI is not served at this hostname.", hint)
        if not _is_from_own_origin(scope, origin.url):
            if self._public and self._public == _get_header(scope, b"origin"):
                message = "The proxy is not forwarding the Host header."
                hint = (
                    "In nginx, add `proxy_set_header Host $http_host;`. In Apache, add `ProxyPreserveHost"
                    " On`."
                )
                return 403, ErrorResponse("host_wrong", message, hint)
            return 403, ErrorResponse("origin_wrong", "This request did not come from the node's web UI.")
        if self._open_requests > REQUESTS_MAX:
            return 503, ErrorResponse(
                "busy", f"The node is already handling {REQUESTS_MAX} requests. Try again shortly."
            )
        if path.startswith("/api/") and not f"{path}/".startswith(f"{LOGIN_PATH}/") and session is None:
            hint = "Run `comity page` to get a new link."
            return 401, ErrorResponse(
                "session_ended", "You are not signed in, or your session has expired.", hint
            )
        return None

    async def _read_body_and_forward(
        self, session: Session | None, scope: Scope, receive: Receive, send: Send
    ) -> None:
        body = await (
            _read_limited_body(receive) if session is not None else self._read_anonymous_body(receive)
        )
        if body is None:
            message = (
                f"The request body must be at most {BODY_BYTES_MAX} bytes and must arrive within"
                f" {BODY_TIMEOUT_S:g} s."
            )
            await send_problem_response(send, 413, ErrorResponse("body_too_large", message))
            return
        await self._app(scope, BodyReplayReceiver(body, receive), send)

    async def _read_anonymous_body(self, receive: Receive) -> bytes | None:
        """Read the body of a request without a session. If too many are being read, the oldest one is cancelled."""
        if len(self._anonymous_reads) >= ANONYMOUS_READS_MAX:
            oldest = next(iter(self._anonymous_reads))
            del self._anonymous_reads[oldest]
            oldest.cancel()
        with trio.CancelScope() as scope:
            self._anonymous_reads[scope] = None
            try:
                return await _read_limited_body(receive)
            finally:
                self._anonymous_reads.pop(scope, None)
        return None

    def _find_session(self, scope: Scope, origin: WebUiOrigin) -> Session | None:
        key = _get_header(scope, KEY_HEADER)
        cookie_values = _parse_cookie_values(_get_header(scope, b"cookie"), origin.cookie) if key else []
        return next(
            (match for value in cookie_values if (match := self._sessions.find(value, key)) is not None), None
        )


def _get_header(scope: Scope, header_name: bytes) -> str:
    values = [value for name, value in scope["headers"] if name == header_name]
    # If a header is there twice, neither value is used.
    return values[0].decode("latin-1") if len(values) == 1 else ""


def _parse_cookie_values(header: str, cookie_name: str) -> list[str]:
    """Return the values of the cookies with this name, at most `COOKIES_MAX`.

    A browser sends the cookies of every program on this machine, whatever they hold. `http.cookies` stops reading at
    the first value that it does not accept, such as JSON.
    """
    pairs = (cookie.strip().partition("=") for cookie in header.split(";"))
    return [value for name, _, value in pairs if name == cookie_name][:COOKIES_MAX]


def _is_from_own_origin(scope: Scope, own_origin: str) -> bool:
    """Return whether a request comes from the page itself, or from somebody who typed the address.

    Browsers name the origin of every request that may change something. They say of every request whether it is of the
    same origin. Another port of this machine is another origin, but the same site.
    """
    if (scope["method"], scope["path"]) == ("GET", REDIRECT_PATH):
        # The provider sends the browser here. The answer is the page's own file, which holds no secret.
        return True
    origin = _get_header(scope, b"origin")
    if origin and origin != own_origin:
        return False
    if scope["method"] not in ("GET", "HEAD") and not origin:
        return False
    site = _get_header(scope, b"sec-fetch-site")
    if site in ("", "same-origin", "none"):
        return True
    # A link on another site may open the page. The page shows nothing without its session.
    return _get_header(scope, b"sec-fetch-mode") == "navigate" and not scope["path"].startswith("/api/")
