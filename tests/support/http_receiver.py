"""A mock HTTP server on loopback that collects the notifications or OpenLineage events that a node posts."""

from __future__ import annotations

import contextlib
import json
import queue
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import trio

from in_process_nodes import DEADLINE_S


@dataclass
class Receiver:
    """A mock HTTP endpoint that responds with each of `statuses` in turn, and then with 200.

    Only the requests that get a 200 response are queued for the test to read.
    """

    url: str
    accepted_requests: queue.Queue[tuple[dict[str, str], bytes]] = field(
        default_factory=queue.Queue[tuple[dict[str, str], bytes]]
    )
    statuses: list[int] = field(default_factory=list[int])
    request_count: int = 0

    async def receive_json(self) -> Any:
        """Wait for the next accepted request, and return its parsed JSON body."""
        return (await self.receive_with_headers())[1]

    async def receive_with_headers(self) -> tuple[dict[str, str], Any]:
        headers, body = await trio.to_thread.run_sync(lambda: self.accepted_requests.get(timeout=DEADLINE_S))
        return headers, json.loads(body)


@contextmanager
def run_receiver(
    *statuses: int, retry_after: str = "", prepare: Callable[[ThreadingHTTPServer], object] = id
) -> Generator[Receiver]:
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["content-length"]))
            status = state.statuses.pop(0) if state.statuses else 200
            state.request_count += 1
            with contextlib.suppress(OSError):
                while status == 100:
                    self.wfile.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            if status == 200:
                # Queue the request before responding, so that the next request can't overtake it.
                state.accepted_requests.put((dict(self.headers.items()), body))
            self.send_response(status)
            if status == 302:
                self.send_header("location", state.url + "/elsewhere")
            if retry_after:
                self.send_header("retry-after", retry_after)
            self.send_header("content-length", "0")
            self.end_headers()

        def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
            del code, size

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    prepare(server)
    state = Receiver(f"http://127.0.0.1:{server.server_port}", statuses=list(statuses))
    thread = threading.Thread(target=server.serve_forever, args=(0.02,))
    thread.start()
    try:
        yield state
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
