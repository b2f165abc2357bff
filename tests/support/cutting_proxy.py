"""A loopback proxy that drops connections between a worker and its node, to test lost requests and responses.

The proxy terminates TLS with the node's own certificate, so that it can tell where each request ends.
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
from comity.node.client.node_version import VERSION_HEADER
from comity.node.node_dir.node_directory import NodeDirectory

CutPoint = Literal["before", "after", "within"]
"""When to drop a connection: `before` the node receives the request, `after` the node has responded, or partway through
(`within`) the response.
"""


@dataclass
class CuttingProxy:
    """A proxy that forwards requests to a node, and drops one connection for each entry queued in `cuts`."""

    access: WorkerAccess
    home: NodeDirectory
    cuts: deque[CutPoint] = field(default_factory=deque)
    arrived: list[str] = field(default_factory=list)
    """The method and path of each request that the node has responded to."""

    @contextmanager
    def serve(self) -> Generator[WorkerAccess]:
        """Run the proxy, and yield worker access settings that connect through it."""
        proxy = self
        address = self.access.parse_address()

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
                    # The node isn't running, so save the cut for the next request that the node can answer.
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
                self.send_header(VERSION_HEADER, response.getheader(VERSION_HEADER, ""))
                self.send_header("Content-Length", str(len(data)))
                self.end_headers()
                self.wfile.write(data[: len(data) // 2] if cut == "within" else data)

            def log_message(self, *_: object) -> None:
                """Suppress request logging."""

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
