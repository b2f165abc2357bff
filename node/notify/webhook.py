"""Queues, signs and retries the webhook's messages, and makes the HTTP POST for them and for OpenLineage.

Notifications go to one URL, as JSON and one after the other.
The receiver cannot stop the node: notifications wait in a queue of a fixed length, and a thread of their own sends
them. Only the status of a response and its `Retry-After` are read, and redirects are not followed.
"""

from __future__ import annotations

import hashlib
import hmac
import http.client
import time
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec
import structlog
import trio

from comity import __version__
from comity.node.os_utils.outgoing_http import HttpRoute, build_http_route, shut_down_sockets
from comity.protocol.errors import ConfigError

QUEUE_MAX: Final = 256
"""Notifications that may wait. If there are more, the member with the most waiting notifications loses its oldest one,
because the newest is the most accurate."""
TIMEOUT_S: Final = 10.0
"""Timeout of one attempt, from the connection to the status."""
ATTEMPTS_MAX: Final = 8
"""Attempts for one notification: with the pauses between them, they take up to some four minutes, or longer if the
receiver asks for it. The notifications behind it wait as long."""
THREADS_MAX: Final = 2
"""The thread that sends, and one left over from an attempt that timed out. That one ends when it notices that its
connection was shut down."""
PAUSE_S_MIN: Final = 1.0
PAUSE_S_MAX: Final = 120.0
RETRY_AFTER_S_MAX: Final = 3_600.0
"""The longest pause that a receiver can ask for. A mistake there must not silence the node for days."""
SIGNATURE_HEADER: Final = "Comity-Signature"
_RETRYABLE_STATUSES: Final = frozenset(
    {HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_EARLY, HTTPStatus.TOO_MANY_REQUESTS}
)
"""Refusals that are retried, because the answer may soon be another one. Every status from 500 on is retried, too."""

log = structlog.get_logger("comity.node.webhook")


@dataclass(frozen=True, slots=True)
class DeliveryFailure:
    """Why a notification was not accepted, whether it is sent again, and the pause that the receiver asks for."""

    reason: str
    is_final: bool = False
    pause_s: float = 0.0
    status: int = 0
    """0 if no answer came."""


def compute_signature_header(secret: bytes, at: int, body: bytes) -> str:
    """The signature header: the time, and the HMAC-SHA256 by `secret` of the time, a point and the body."""
    code = hmac.new(secret, b"%d." % at + body, hashlib.sha256).hexdigest()
    return f"t={at},v1={code}"


class HttpEndpoint:
    """Posts JSON to an http or https URL that was checked before. `headers` returns further headers for a body."""

    def __init__(self, url: str, headers: Callable[[bytes], dict[str, str]]) -> None:
        self._url = urlsplit(url)
        self._headers = headers
        self._threads = trio.CapacityLimiter(THREADS_MAX)
        self.host = self._url.hostname or ""
        """The URL may hold a secret of the receiver's, so only its host is logged."""

    async def try_post(self, body: bytes) -> DeliveryFailure | None:
        """Try once. Returns None if the request was accepted."""
        try:
            route = build_http_route(self._url, TIMEOUT_S)
        except ConfigError as exc:
            return DeliveryFailure(str(exc), is_final=True)
        with trio.move_on_after(TIMEOUT_S):
            return await trio.to_thread.run_sync(
                self._post, route, body, abandon_on_cancel=True, limiter=self._threads
            )
        shut_down_sockets(route.connection.sock)
        return DeliveryFailure(f"the request timed out{route}")

    def _post(self, route: HttpRoute, body: bytes) -> DeliveryFailure | None:
        """Send one request. Transport errors are failures, too."""
        headers = {"Content-Type": "application/json", "User-Agent": f"comity/{__version__}"}
        try:
            route.connection.request(
                "POST", route.target, body, {**headers, **self._headers(body), **route.headers}
            )
            response = route.connection.getresponse()
        except (OSError, http.client.HTTPException, ValueError) as exc:
            return DeliveryFailure(f"{type(exc).__name__}: {exc}"[:200] + str(route))
        finally:
            route.connection.close()
        status = response.status
        if HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES:
            return None
        if status < HTTPStatus.INTERNAL_SERVER_ERROR and status not in _RETRYABLE_STATUSES:
            return DeliveryFailure(f"rejected with status {status}{route}", is_final=True, status=status)
        pause_s = parse_retry_after(response.getheader("Retry-After", ""))
        return DeliveryFailure(f"status {status}{route}", pause_s=pause_s, status=status)


class Webhook:
    """Queues notifications for one URL and sends them.

    Args:
        url: an http or https URL that was checked before.
        secret: signs the notifications. If it is empty, they are not signed.
        count: is called with `sent`, `failed` or `dropped`, once for each notification.
    """

    def __init__(self, url: str, secret: bytes, count: Callable[[str], None]) -> None:
        self._endpoint = HttpEndpoint(url, self._build_signature_headers)
        self._secret = secret
        self._count = count
        self._queue: deque[tuple[str, bytes]] = deque()
        self._has_items = trio.Event()

    def enqueue(self, value: Any, member: str = "") -> None:
        """Queue a notification about something that `member` asked for. Never waits."""
        if len(self._queue) >= QUEUE_MAX:
            members = [queued_member for queued_member, _ in self._queue]
            del self._queue[members.index(Counter(members).most_common(1)[0][0])]
            self._count("dropped")
            log.warning("notification_dropped", waiting=QUEUE_MAX)
        self._queue.append((member, msgspec.json.encode(value)))
        self._has_items.set()

    async def deliver(self) -> None:
        """Send notifications until cancelled."""
        while True:
            while self._queue:
                await self._send_with_retries(self._queue.popleft()[1])
            self._has_items = trio.Event()
            await self._has_items.wait()

    async def _send_with_retries(self, body: bytes) -> None:
        pause = PAUSE_S_MIN
        reason = ""
        for attempt in range(1, ATTEMPTS_MAX + 1):
            failure = await self._endpoint.try_post(body)
            if failure is None:
                self._count("sent")
                log.debug("notification_sent", attempt=attempt)
                return
            reason = failure.reason
            if failure.is_final:
                break
            log.info("notification_waits", attempt=attempt, detail=reason)
            if attempt < ATTEMPTS_MAX:
                await trio.sleep(max(pause, failure.pause_s))
                pause = min(2 * pause, PAUSE_S_MAX)
        self._count("failed")
        log.warning("notification_failed", host=self._endpoint.host, detail=reason)

    def _build_signature_headers(self, body: bytes) -> dict[str, str]:
        return (
            {SIGNATURE_HEADER: compute_signature_header(self._secret, int(time.time()), body)}
            if self._secret
            else {}
        )


def parse_retry_after(text: str) -> float:
    """The pause that a header `Retry-After` asks for, in seconds or as a date; 0 if it asks for none."""
    try:
        delay_s = float(text) if text.isdecimal() else parsedate_to_datetime(text).timestamp() - time.time()
    except (ValueError, OverflowError):
        return 0.0
    return min(max(delay_s, 0.0), RETRY_AFTER_S_MAX)
