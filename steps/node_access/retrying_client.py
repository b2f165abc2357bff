"""Retries a step's requests while the node is down or unreachable, so that a restart loses no finished work.

On the node's machine, the client retries only after the step's work has begun. A worker on another host connects over a
network, so it retries from the start. Once retries are active, the client also resends a request whose response was
lost, for example because the node exited during the request. The node then returns the same response and records
nothing twice.
"""

from __future__ import annotations

import http.client
import logging
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Final

from comity.node.client import (
    MaterializationRequest,
    MaterializationResponse,
    NodeClient,
    NodeError,
    NodeNotRunningError,
    NodeTimeoutError,
    NodeUnreachableError,
    StepRequest,
    StepResponse,
)
from comity.node.client.connections import CONNECT_TIMEOUT_S, resolve_outage_wait
from comity.node.client.export_schemas import REVIEW_COMMAND, UNCLASSIFIED_MARKER
from comity.node.client.node_client import RESPONSE_BYTES_MAX
from comity.node.client.node_errors import (
    BrokenResponseError,
    ConnectTimeoutError,
    ExpiredTokenError,
    WorkloadUnverifiedError,
)
from comity.node.client.problems import format_truncated_list
from comity.steps.node_access.attesting_client import AttestingClient

CONNECT_TIMEOUT_S_MIN: Final = 1.0
RECONNECT_S: Final = 60.0
"""How long after an outage a worker keeps waiting for partners, to which its node first has to reconnect."""
_NOT_READY_CODES: Final = ("busy", "starting")
"""The codes with which a running node rejects a request that it will soon accept."""
_RECONNECTING_CODES: Final = ("governance_missing", "no_quorum")
"""The codes that are worth waiting for only just after an outage."""
_UNSENT_ERRORS: Final = (NodeNotRunningError, ConnectTimeoutError, WorkloadUnverifiedError, ExpiredTokenError)
"""The errors that prove that the node didn't act on a request."""
UNCLASSIFIED_WARNINGS_MAX: Final = 3
"""The number of one step's unclassified assets that get their own warning, if the warnings aren't summarized."""
RETRY_INTERVAL_S: Final = 0.5
"""The pause between connection attempts. It can be short, because a refused connection is cheap."""

_outage_ended_at: Final[dict[str, float]] = {}
"""When any client in this process last saw an outage end, by the node's address."""


def with_worker_retries(client: NodeClient) -> NodeClient:
    """Make a worker's client wait during outages. Any other client is returned unchanged."""
    if isinstance(client, RetryingClient) or not client.is_worker:
        return client
    return RetryingClient(client, resolve_outage_wait())


class RetryingClient(AttestingClient):
    """A node client that retries requests until the node has been unreachable for `wait_s` seconds.

    Args:
        client: an existing client, whose node address and access token are copied.
        notify: a callback that shows warnings. It is also called once if a worker has to wait for the node before the
            step's work has begun.
    """

    def __init__(
        self,
        client: NodeClient,
        wait_s: float,
        clock: Callable[[], float] = time.monotonic,
        pause: Callable[[float], None] = time.sleep,
        notify: Callable[[str], None] | None = None,
    ) -> None:
        self._copy_settings(client)
        self._wait_s = wait_s
        self._clock = clock
        self.outage_s = 0.0
        """The total duration of the outages that this client has waited through."""
        self.pause = pause
        self._notify_early = notify
        self._notify: Callable[[str], None] | None = None
        self._outage_started_at: float | None = None
        if isinstance(client, RetryingClient):
            self._outage_started_at = client._outage_started_at  # noqa: SLF001  # an instance of this class
        self._warned: set[str] = set()
        self._unclassified: dict[str, str] | None = None
        self._unclassified_count = 0

    def clock(self) -> float:
        """Return a monotonic time that excludes outages, so that they don't use up a step's other timeouts."""
        return self._clock() - self.outage_s

    @property
    def outage_wait_s(self) -> float:
        return self._wait_s

    @property
    def is_reconnecting(self) -> bool:
        """Whether a worker's node has only just returned, so that partners may wrongly appear to be offline."""
        ended_at = _outage_ended_at.get(str(self._address), float("-inf"))
        return self.is_worker and time.monotonic() < ended_at + min(RECONNECT_S, self._wait_s)

    def run_upload[T](self, upload: Callable[[], T]) -> T:
        """Call a function that uploads a file in chunks, and start it over if the node rejects it after an outage.

        The node syncs only complete files, so a crash of its machine can lose the earlier chunks.
        """
        outage_before_s = self.outage_s
        try:
            return upload()
        except NodeError as exc:
            if self.outage_s == outage_before_s or exc.code not in ("form_invalid", "transfer_broken"):
                raise
        return upload()

    def enable_retries(self, notify: Callable[[str], None]) -> None:
        """Start retrying requests during node outages, and report each wait to `notify`.

        Call this when the step's work begins.
        """
        self._notify = notify

    def warn(self, text: str) -> None:
        """Show a nonfatal warning to the user who runs the step."""
        asset, marker, _ = text.partition(UNCLASSIFIED_MARKER)
        if marker and asset in self._warned:
            return
        if marker and self._unclassified is not None:
            self._unclassified[asset] = text
            return
        if marker:
            self._unclassified_count += 1
            if self._unclassified_count > UNCLASSIFIED_WARNINGS_MAX + 1:
                return
            if self._unclassified_count > UNCLASSIFIED_WARNINGS_MAX:
                text = (
                    f"More of this step's assets are unclassified. To list them all, run `{REVIEW_COMMAND}`."
                )
        (self._notify_early or logging.getLogger("comity").warning)(f"Comity: {text}")

    @contextmanager
    def summarize_warnings(self) -> Generator[None]:
        """Collect the warnings about unclassified assets, and show them as one when the block exits."""
        self._unclassified = collected = dict[str, str]()
        try:
            yield
        finally:
            self._unclassified = None
            if len(collected) == 1:
                self.warn(*collected.values())
            elif collected:
                self.warn(
                    f"{len(collected)} assets are unclassified: {format_truncated_list(sorted(collected))}. They"
                    " have personal columns, and no known asset reads them. If they are exports, no allowlist"
                    f" protects them. To list and classify them, run `{REVIEW_COMMAND}`."
                )
            self._warned.update(collected)

    def submit_step(self, form: StepRequest) -> StepResponse:
        return self._wait_for_votes_after_outage(super().submit_step(form))

    def get_step(self, intent: str, wait_s: float = 0.0) -> StepResponse:
        return self._wait_for_votes_after_outage(super().get_step(intent, wait_s))

    def _wait_for_votes_after_outage(self, response: StepResponse) -> StepResponse:
        while (
            response.intent
            and (response.outcome == "held" or (response.outcome == "defer" and not response.needs))
            and self.is_reconnecting
        ):
            self.pause(RETRY_INTERVAL_S)
            self.outage_s += RETRY_INTERVAL_S
            response = super().get_step(response.intent)
        return response

    def record_materialization(self, form: MaterializationRequest) -> MaterializationResponse:
        """Record a materialization, logging each of the node's warnings only once across the step's partitions."""
        response = super().record_materialization(form)
        for text in response.warnings:
            if text not in self._warned:
                self._warned.add(text)
                self.warn(text)
        return response

    def _create_connection(self, timeout_s: float) -> http.client.HTTPConnection:
        connection = super()._create_connection(timeout_s)
        if (since := self._outage_started_at) is not None:
            remaining_s = since + self._wait_s - self._clock()
            connection.timeout = min(CONNECT_TIMEOUT_S, max(remaining_s, CONNECT_TIMEOUT_S_MIN))
        return connection

    def _request_bytes(
        self,
        method: str,
        path: str,
        body: bytes | None,
        wait_s: float = 0.0,
        bytes_max: int = RESPONSE_BYTES_MAX,
        first_sent_ago_s: float | None = None,
    ) -> bytes:
        sent_at: float | None = None
        while True:
            started_at = self._clock()
            if sent_at is not None:
                first_sent_ago_s = started_at - sent_at
            try:
                response = super()._request_bytes(method, path, body, wait_s, bytes_max, first_sent_ago_s)
            except NodeError as exc:
                if not self._should_wait(exc):
                    self._end_outage(started_at)
                    raise
                if sent_at is None and not isinstance(exc, _UNSENT_ERRORS):
                    # The node may have received the request, so flag later attempts as repeats.
                    sent_at = started_at
                self._wait_before_retry(exc, started_at, may_have_arrived=sent_at is not None)
            else:
                self._end_outage(started_at)
                return response

    def _should_wait(self, error: NodeError) -> bool:
        if not self.is_worker and (self._notify is None or isinstance(error, NodeTimeoutError)):
            return False
        if error.code in _RECONNECTING_CODES:
            return self.is_worker and (self._outage_started_at is not None or self.is_reconnecting)
        return (
            isinstance(error, NodeUnreachableError | BrokenResponseError | ExpiredTokenError)
            or error.code in _NOT_READY_CODES
        )

    def _end_outage(self, ended_at: float) -> None:
        since = self._outage_started_at
        self._outage_started_at = None
        if since is not None:
            _outage_ended_at[str(self._address)] = time.monotonic()
            self.outage_s += max(0.0, ended_at - since)

    def _wait_before_retry(self, error: NodeError, attempted_at: float, *, may_have_arrived: bool) -> None:
        """Pause before a retry, or raise `NodeUnreachableError` if the outage has lasted `wait_s`."""
        now = self._clock()
        since = self._outage_started_at
        if since is None:
            since = self._outage_started_at = attempted_at if isinstance(error, ConnectTimeoutError) else now
            if now - since < self._wait_s:
                purpose = ", to record the step's result" if self._notify is not None else ""
                (self._notify or self.warn)(
                    f"Waiting up to {self._wait_s:g} s for the node{purpose}: {error}"
                )
        remaining_s = since + self._wait_s - now
        if remaining_s <= 0:
            # The last attempt may have ended well after the deadline.
            waited_s = self._wait_s + int(-remaining_s)
            raise _build_outage_error(error, waited_s, may_have_arrived=may_have_arrived) from error
        self.pause(min(RETRY_INTERVAL_S, remaining_s))


def _build_outage_error(error: NodeError, waited_s: float, *, may_have_arrived: bool) -> NodeUnreachableError:
    """Build the error for an outage that outlasted the wait, given the failure of the last attempt."""
    if isinstance(error, ExpiredTokenError):
        failure = "The token was not renewed"
        error = WorkloadUnverifiedError(error.message, hint=error.hint)
    elif isinstance(error, WorkloadUnverifiedError):
        failure = "The node could not verify the workload"
    elif isinstance(error, NodeNotRunningError):
        failure = "The node did not start"
    else:
        failure = "The node did not become available"
    # Callers rely on the more specific types to conclude that nothing was recorded.
    error_class = (
        type(error)
        if isinstance(error, NodeUnreachableError) and not may_have_arrived
        else NodeUnreachableError
    )
    message = f"{error.message.removesuffix('.')}. {failure} within {waited_s:g} s."
    return error_class(message, code=error.code, hint=error.hint)
