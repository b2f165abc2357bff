"""A proxy on the loopback between a worker and its node, which cuts connections before or after a request has arrived.

It ends TLS with the node's own certificate, so that it sees where a request ends.
"""

from __future__ import annotations

import http.client
import http.server
import ssl
import threading
from collections import deque
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Literal

from comity.node.client import WorkerAccess
from comity.node.node_dir.node_directory import NodeDirectory

CutPoint = Literal["before", "after", "within"]
"""`before` the node gets the request, `after` it has answered, or `within` its answer."""


@dataclass
class CuttingProxy:
    """Passes requests on, unless `cuts` has something for them."""

    access: WorkerAccess
    home: NodeDirectory
    cuts: deque[CutPoint] = field(default_factory=deque)
    arrived: list[str] = field(default_factory=list)
    """The requests that the node has answered."""

    @contextmanager
    def serve(self) -> Generator[WorkerAccess]:
        """The access of a worker that goes through the proxy."""
        proxy, address = self, self.access.parse_address()

        class Handler(http.server.BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self) -> None:
                self.forward_request()

            def do_POST(self) -> None:
                self.forward_request()

            def forward_request(self) -> None:
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                cut = proxy.cuts.popleft() if proxy.cuts else None
                self.close_connection = True
                if cut == "before":
                    return
                upstream = address.create_connection(30.0)
                try:
                    upstream.request(self.command, self.path, body or None, dict(self.headers))
                except ConnectionRefusedError:
                    # The node does not run. The next request that it could answer is cut.
                    if cut is not None:
                        proxy.cuts.appendleft(cut)
                    return
                response = upstream.getresponse()
                data = response.read()
                upstream.close()
                proxy.arrived.append(f"{self.command} {self.path}")
                if cut == "after":
                    return
                self.send_response(response.status)
                self.send_header("Content-Length", str(len(data)))
                self.end_headers()
                self.wfile.write(data[: len(data) // 2] if cut == "within" else data)

            def log_message(self, *_: object) -> None:
                """Say nothing."""

        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.home.worker_server)
        server.socket = context.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True)
        thread.start()
        try:
            yield replace(self.access, node=f"https://127.0.0.1:{server.server_address[1]}")
        finally:
            server.shutdown()
            server.server_close()
            thread.join()
