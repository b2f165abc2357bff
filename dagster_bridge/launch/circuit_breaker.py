"""Keeps Dagster's daemon from waiting for a node that is down, because every team's runs queue behind it."""

from __future__ import annotations

import http.client
import threading
import time
from collections.abc import Callable
from typing import Final

from comity.node.client import NodeClient, NodeError, NodeTimeoutError, NodeUnreachableError
from comity.node.client.node_client import RESPONSE_BYTES_MAX

CONNECT_TIMEOUT_S: Final = 4.0
"""How long the daemon waits for a connection. This allows for two lost packets."""
PROBE_INTERVAL_S: Final = 1.0


class CircuitBreaker:
    """Remembers that the node is unreachable until a background thread gets a response from it."""

    def __init__(self) -> None:
        self.error: NodeUnreachableError | None = None
        """The latest failure, or `None` if the node isn't known to be down."""
        self._lock = threading.Lock()
        self._stopped = threading.Event()

    def trip(self, error: NodeUnreachableError, probe: Callable[[], object], blocked_s: float) -> None:
        """Begin an outage, after a failed request that took `blocked_s` seconds."""
        with self._lock:
            if self.error is None:
                self.error = error
                threading.Thread(
                    target=self._probe, args=(probe, blocked_s), name="comity-probe", daemon=True
                ).start()

    def stop(self) -> None:
        self._stopped.set()

    def _probe(self, probe: Callable[[], object], blocked_s: float) -> None:
        try:
            # A stalled node may answer probes but not launches, so first let the queue catch up.
            self._stopped.wait(blocked_s)
            while not self._stopped.wait(PROBE_INTERVAL_S):
                try:
                    probe()
                except NodeUnreachableError as exc:
                    self.error = exc
                    continue
                except NodeError:
                    # A rejection also ends the outage. The next request reports it.
                    pass
                return
        finally:
            self.error = None


class FailFastClient(NodeClient):
    """A node client that sends no request while its circuit breaker reports an outage."""

    def __init__(self, client: NodeClient, breaker: CircuitBreaker) -> None:
        self._copy_settings(client)
        self._breaker = breaker
        self._probe = client.get_governed_assets

    def _create_connection(self, timeout_s: float) -> http.client.HTTPConnection:
        connection = super()._create_connection(timeout_s)
        connection.timeout = CONNECT_TIMEOUT_S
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
        if (error := self._breaker.error) is not None:
            raise type(error)(error.message, code=error.code, hint=error.hint)
        started_at = time.monotonic()
        try:
            return super()._request_bytes(method, path, body, wait_s, bytes_max, first_sent_ago_s)
        except NodeUnreachableError as exc:
            # On a Unix socket, every other failure is immediate.
            if self.is_worker or isinstance(exc, NodeTimeoutError):
                self._breaker.trip(exc, self._probe, time.monotonic() - started_at)
            raise
