"""Queues, signs, and retries webhook notifications, and sends HTTP POSTs for them and for OpenLineage.

Notifications are sent to a single URL as JSON, one at a time. The receiver can't block the node, because notifications
wait in a fixed-length queue and are sent on a separate thread. Only a response's status and `Retry-After` header are
read, and redirects aren't followed.
"""

from __future__ import annotations

import hashlib
import hmac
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

from comity.libraries.os_utils.outgoing_http import TIMEOUT_MESSAGE, HttpRoute
from comity.protocol.errors import ConfigError

QUEUE_MAX: Final = 256
"""Maximum number of queued notifications. When the queue is full, the member with the most queued notifications loses
its oldest one, because the newest is the most accurate.
"""
TIMEOUT_S: Final = 10.0
"""Timeout for one attempt, from connecting until the response status arrives."""
ATTEMPTS_MAX: Final = 8
"""Maximum number of attempts for one notification. With the pauses between them, they take up to about four minutes, or
longer if the receiver requests it. Later notifications wait for that long.
"""
THREADS_MAX: Final = 2
"""One thread sends, and another may still be waiting for a DNS server after it has timed out."""
PAUSE_S_MIN: Final = 1.0
PAUSE_S_MAX: Final = 120.0
RETRY_AFTER_S_MAX: Final = 3_600.0
"""The longest delay that a receiver can request, so that a mistake on its side can't silence the node for days."""
SIGNATURE_HEADER: Final = "Comity-Signature"
_RETRYABLE_STATUSES: Final = frozenset(
    {HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_EARLY, HTTPStatus.TOO_MANY_REQUESTS}
)
"""Client error statuses that are retried because they are likely to be temporary. All statuses from 500 up are also
retried.
"""

log = structlog.get_logger("comity.node.webhook")


@dataclass(frozen=True, slots=True)
class DeliveryFailure:
    """Why a POST wasn't accepted, whether the failure is final, and the delay that the receiver requested."""

    reason: str
    is_final: bool = False
    pause_s: float = 0.0
    status: int = 0
    """The HTTP status, or 0 if there was no response."""


def compute_signature_header(secret: bytes, at: int, body: bytes) -> str:
    """Return the value of a webhook's signature header.

    It contains the timestamp and the HMAC-SHA256, keyed with `secret`, of the timestamp, a period, and the body.
    """
    code = hmac.new(secret, b"%d." % at + body, hashlib.sha256).hexdigest()
    return f"t={at},v1={code}"


class HttpEndpoint:
    """An HTTP client that posts JSON to an already validated `http` or `https` URL.

    `headers` is a callback that returns additional headers for a request body.
    """

    def __init__(self, url: str, headers: Callable[[bytes], dict[str, str]]) -> None:
        self._url = urlsplit(url)
        self._headers = headers
        self._threads = trio.CapacityLimiter(THREADS_MAX)
        self.host = self._url.hostname or ""
        """Only the host is logged, because the full URL may contain one of the receiver's secrets."""

    async def try_post(self, body: bytes) -> DeliveryFailure | None:
        """Make one attempt to post `body`, and return the failure or `None` if it was accepted."""
        try:
            route = HttpRoute(self._url)
        except ConfigError as exc:
            return DeliveryFailure(str(exc), is_final=True)
        with trio.move_on_after(TIMEOUT_S):
            return await trio.to_thread.run_sync(
                self._post, route, body, abandon_on_cancel=True, limiter=self._threads
            )
        return DeliveryFailure(f"{TIMEOUT_MESSAGE}{route}")

    def _post(self, route: HttpRoute, body: bytes) -> DeliveryFailure | None:
        """Send one POST request and return its failure, if any. Network errors are returned as failures too."""
        headers = {"Content-Type": "application/json", **self._headers(body)}
        try:
            response = route.send(headers, body, TIMEOUT_S, bytes_max=0)
        except (ConnectionError, ConfigError) as exc:
            return DeliveryFailure(f"{exc}{route}")
        status = response.status
        if HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES:
            return None
        if status < HTTPStatus.INTERNAL_SERVER_ERROR and status not in _RETRYABLE_STATUSES:
            return DeliveryFailure(f"rejected with status {status}{route}", is_final=True, status=status)
        pause_s = parse_retry_after(response.headers.get("Retry-After", ""))
        return DeliveryFailure(f"status {status}{route}", pause_s=pause_s, status=status)


class Webhook:
    """A queue that sends notifications to one webhook URL.

    Args:
        url: An already validated `http` or `https` URL.
        secret: The key for signing notifications. If it is empty, they aren't signed.
        count: Called once for each notification, with `sent`, `failed`, or `dropped`.
    """

    def __init__(self, url: str, secret: bytes, count: Callable[[str], None]) -> None:
        self._endpoint = HttpEndpoint(url, self._build_signature_headers)
        self._secret = secret
        self._count = count
        self._queue: deque[tuple[str, bytes]] = deque()
        self._has_items = trio.Event()

    def enqueue(self, value: Any, member: str = "") -> None:
        """Queue a webhook notification without blocking. `member` is the member whose request it is about."""
        if len(self._queue) >= QUEUE_MAX:
            members = [queued_member for queued_member, _ in self._queue]
            del self._queue[members.index(Counter(members).most_common(1)[0][0])]
            self._count("dropped")
            log.warning("notification_dropped", waiting=QUEUE_MAX)
        self._queue.append((member, msgspec.json.encode(value)))
        self._has_items.set()

    async def deliver(self) -> None:
        """Send queued notifications until canceled."""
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
    """Return the delay in seconds from a `Retry-After` header, which may be a number of seconds or a date.

    Return 0 if the header doesn't request a delay.
    """
    try:
        delay_s = float(text) if text.isdecimal() else parsedate_to_datetime(text).timestamp() - time.time()
    except (ValueError, OverflowError):
        return 0.0
    return min(max(delay_s, 0.0), RETRY_AFTER_S_MAX)
