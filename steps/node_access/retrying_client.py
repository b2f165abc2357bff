"""Retries a step's requests while the node is down or unreachable, so that a restart costs no finished work.

On the node's machine it waits once the work has begun. A worker on another host has a network in between, and waits
from the beginning. While it waits, the client also repeats a request whose answer was lost, as when the node ends
during the request. The node then answers as before, and records nothing twice.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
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
from comity.node.client.node_client import ANSWER_BYTES_MAX
from comity.steps.node_access.attesting_client import AttestingClient

NODE_WAIT_S_MIN: Final = 60.0
"""Shortest time that the finished outputs of a command or a block wait for a node that is not running."""
PAUSE_S: Final = 0.5
"""Pause between two attempts to connect. A refused connection is cheap."""


class RetryingClient(AttestingClient):
    """A client with the address and token of another one. It waits at most `wait_s` for an unreachable node.

    `say` is told of warnings, and once that a worker waits for the node before the work has begun.
    """

    def __init__(
        self,
        client: NodeClient,
        wait_s: float,
        clock: Callable[[], float] = time.monotonic,
        pause: Callable[[float], None] = time.sleep,
        say: Callable[[str], None] | None = None,
    ) -> None:
        super().__init__(client.socket_path, client._token, client.timeout_s)  # noqa: SLF001  # of the base class
        self._address, self._coalition = client._address, client._coalition  # noqa: SLF001
        self._token_file, self._local = client._token_file, client._local  # noqa: SLF001
        self._wait_s = wait_s
        self.clock = clock
        self.pause = pause
        self._say_early = say
        self._say: Callable[[str], None] | None = None
        self._missed_at: float | None = None
        self._warned: set[str] = set()

    def enable_retries(self, say: Callable[[str], None]) -> None:
        """From now on wait for the node, and tell `say` about it."""
        self._say = say

    def warn(self, text: str) -> None:
        """Tell the people who run the work of something that does not stop it."""
        (self._say_early or logging.getLogger("comity").warning)(f"Comity: {text}")

    def record_materialization(self, form: MaterializationRequest) -> MaterializationResponse:
        """Record a result, and log each of the node's warnings once, however many partitions the step has."""
        answer = super().record_materialization(form)
        for text in answer.warnings:
            if text not in self._warned:
                self._warned.add(text)
                self.warn(text)
        return answer

    def _request_bytes(
        self,
        method: str,
        path: str,
        body: bytes | None,
        wait_s: float = 0.0,
        bytes_max: int = ANSWER_BYTES_MAX,
        repeats_s: float | None = None,
    ) -> bytes:
        sent_at: float | None = None
        while True:
            began = self.clock()
            if sent_at is not None:
                repeats_s = began - sent_at
            try:
                answer = super()._request_bytes(method, path, body, wait_s, bytes_max, repeats_s)
            except NodeNotRunningError as exc:
                self._wait_before_retry(exc)
            except (NodeUnreachableError, InvalidResponseError) as exc:
                if isinstance(exc, NodeTimeoutError) and not self.is_worker:
                    raise
                # The request may have arrived.
                sent_at = began if sent_at is None else sent_at
                self._wait_before_retry(exc)
            else:
                self._missed_at = None
                return answer

    def _wait_before_retry(self, missed: NodeError) -> None:
        """Pause before a retry. Raise `missed` if this client does not wait yet, or the outage has lasted `wait_s`."""
        if self._say is None and not self.is_worker:
            raise missed
        now = self.clock()
        if self._missed_at is None:
            self._missed_at = now
            if self._wait_s > 0 and self._say is not None:
                self._say(
                    f"Waiting up to {self._wait_s:g} s for the node, to record the step's result: {missed}"
                )
            elif self._wait_s > 0 and self._say_early is not None:
                self._say_early(f"Waiting up to {self._wait_s:g} s for the node: {missed}")
        left_s = self._missed_at + self._wait_s - now
        if left_s <= 0:
            ended = "did not start" if isinstance(missed, NodeNotRunningError) else "did not become available"
            message = f"{missed.message.removesuffix('.')}. The node {ended} within {self._wait_s:g} s."
            raise type(missed)(message, hint=missed.hint) from missed
        self.pause(min(PAUSE_S, left_s))
