"""Carries a dbt process's requests for follow-up decisions to its Dagster step, over a socket in a private folder."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from contextlib import suppress

from comity.libraries.os_utils.request_pipe import PIPE_ERRORS, RequestPipe, ResponsePipe
from comity.steps.dbt.follow_ups import FollowUpRequest, FollowUpResponse


class FollowUpServer:
    """Answers one request at a time, in a thread of its own, until it is closed.

    Raises:
        `OSError`: if the socket can't be created, for example because its path is too long.
    """

    def __init__(self, path: str, handle: Callable[[FollowUpRequest], FollowUpResponse]) -> None:
        self.path = path
        self._handle = handle
        self._listener = socket.create_server(path, family=socket.AF_UNIX)
        threading.Thread(target=self._serve, name="comity-dbt-follow-ups", daemon=True).start()

    def close(self) -> None:
        # An empty request ends the thread, which closing the socket wouldn't do on every system.
        with suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
            connection.connect(self.path)

    def _serve(self) -> None:
        with self._listener:
            while True:
                connection, _ = self._listener.accept()
                with (
                    suppress(OSError),
                    connection,
                    connection.makefile("rb") as incoming,
                    connection.makefile("wb") as outgoing,
                ):
                    if not ResponsePipe(incoming, outgoing).answer(FollowUpRequest, self._handle):
                        return


def request_from_step(path: str, request: FollowUpRequest) -> FollowUpResponse | None:
    """Send a request and wait for its response, or return `None` if the step has ended."""
    try:
        # The pipe needs a separate descriptor for each direction.
        with socket.socket(socket.AF_UNIX) as connection, connection.dup() as outgoing:
            connection.connect(path)
            return RequestPipe(outgoing.fileno(), connection.fileno()).request(request, FollowUpResponse)
    except PIPE_ERRORS:
        return None
