"""Retries a step's requests while the node is down or unreachable, so that a restart loses no finished work.

On the node's machine, the client retries only after the step's work has begun. A worker on another host connects over a
network, so it retries from the start. Once retries are active, the client also resends a request whose response was
lost, for example because the node exited during the request. The node then returns the same response and records
nothing twice.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Final

from comity.node.client import (
    InvalidResponseError,
    MaterializationRequest,
    MaterializationResponse,
    NodeClient,
    NodeError,
    NodeNotRunningError,
    NodeTimeoutError,
    NodeUnreachableError,
)
from comity.node.client.export_schemas import REVIEW_COMMAND, UNCLASSIFIED_MARKER
from comity.node.client.node_client import RESPONSE_BYTES_MAX
from comity.node.client.node_errors import WorkloadUnverifiedError
from comity.node.client.problems import format_truncated_list
from comity.steps.node_access.attesting_client import AttestingClient

NODE_WAIT_S_MIN: Final = 60.0
"""The minimum time that a command or Python block waits for a stopped node in order to record its finished outputs."""
RETRY_INTERVAL_S: Final = 0.5
"""The pause between connection attempts. It can be short, because a refused connection is cheap."""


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
        super().__init__(client.socket_path, client._token, client.timeout_s)  # noqa: SLF001  # base class attributes
        self._address, self._coalition = client._address, client._coalition  # noqa: SLF001
        self._token_file, self._local_node = client._token_file, client._local_node  # noqa: SLF001
        self._wait_s = wait_s
        self.clock = clock
        self.pause = pause
        self._notify_early = notify
        self._notify: Callable[[str], None] | None = None
        self._outage_started_at: float | None = None
        self._warned: set[str] = set()
        self._unclassified: dict[str, str] | None = None

    def enable_retries(self, notify: Callable[[str], None]) -> None:
        """Start retrying requests during node outages, and report each wait to `notify`.

        Call this when the step's work begins.
        """
        self._notify = notify

    def warn(self, text: str) -> None:
        """Show a nonfatal warning to the user who runs the step."""
        asset, marker, _ = text.partition(UNCLASSIFIED_MARKER)
        if marker and self._unclassified is not None:
            self._unclassified[asset] = text
        else:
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

    def record_materialization(self, form: MaterializationRequest) -> MaterializationResponse:
        """Record a materialization, logging each of the node's warnings only once across the step's partitions."""
        response = super().record_materialization(form)
        for text in response.warnings:
            if text not in self._warned:
                self._warned.add(text)
                self.warn(text)
        return response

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
            started_at = self.clock()
            if sent_at is not None:
                first_sent_ago_s = started_at - sent_at
            try:
                response = super()._request_bytes(method, path, body, wait_s, bytes_max, first_sent_ago_s)
            except (NodeNotRunningError, WorkloadUnverifiedError) as exc:
                self._wait_before_retry(exc)
            except (NodeUnreachableError, InvalidResponseError) as exc:
                if isinstance(exc, NodeTimeoutError) and not self.is_worker:
                    raise
                # The node may have received the request, so flag later attempts as repeats.
                sent_at = started_at if sent_at is None else sent_at
                self._wait_before_retry(exc)
            else:
                self._outage_started_at = None
                return response

    def _wait_before_retry(self, error: NodeError) -> None:
        """Pause before a retry, or raise `error` if retries aren't enabled yet or the outage has lasted `wait_s`."""
        if self._notify is None and not self.is_worker:
            raise error
        now = self.clock()
        if self._outage_started_at is None:
            self._outage_started_at = now
            if self._wait_s > 0 and self._notify is not None:
                self._notify(
                    f"Waiting up to {self._wait_s:g} s for the node, to record the step's result: {error}"
                )
            elif self._wait_s > 0 and self._notify_early is not None:
                self._notify_early(f"Waiting up to {self._wait_s:g} s for the node: {error}")
        remaining_s = self._outage_started_at + self._wait_s - now
        if remaining_s <= 0:
            failure = (
                "did not start" if isinstance(error, NodeNotRunningError) else "did not become available"
            )
            if isinstance(error, WorkloadUnverifiedError):
                failure = "could not verify the workload"
            message = f"{error.message.removesuffix('.')}. The node {failure} within {self._wait_s:g} s."
            raise type(error)(message, hint=error.hint) from error
        self.pause(min(RETRY_INTERVAL_S, remaining_s))
