"""`GET /metrics`, on the local API for readers, and on a loopback port if the settings name one.

The port asks for no token, so everybody on this machine can read it. The metrics have members and counts, but no
record, asset or person.
"""

from __future__ import annotations

import ipaddress
from typing import Final

import trio
from prometheus_client import CONTENT_TYPE_LATEST

from comity.node.api.access import Receive, Scope, Send, send_problem_response
from comity.node.api.http_server import open_port, serve
from comity.node.client.problems import ErrorResponse
from comity.node.telemetry.metrics_at_scrape import MetricsExporter

METRICS_PATH: Final = "/metrics"
CONNECTIONS_MAX: Final = 16
"""The number of connections: a few scrapers with one or two each."""


class MetricsApp:
    """An application that answers `GET /metrics` and nothing else."""

    def __init__(self, facts: MetricsExporter) -> None:
        self._metrics_collector = facts

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        del receive
        if scope["type"] == "websocket":
            await send({"type": "websocket.close"})
        if scope["type"] != "http":
            return
        host = next((value.decode("latin-1") for name, value in scope["headers"] if name == b"host"), "")
        if not is_loopback_host(host):
            # The name of a web page may resolve to this machine (DNS rebinding). The Host header shows it.
            await send_problem_response(
                send, 403, ErrorResponse("host_wrong", "Use a loopback address to request metrics.")
            )
        elif scope["path"] != METRICS_PATH:
            await send_problem_response(
                send, 404, ErrorResponse("not_found", f"Metrics are served at {METRICS_PATH}.")
            )
        elif scope["method"] not in ("GET", "HEAD"):
            await send_problem_response(
                send, 405, ErrorResponse("method_not_allowed", "Metrics support only GET and HEAD requests.")
            )
        else:
            body = await self._metrics_collector.render_metrics()
            headers = [
                (b"content-type", CONTENT_TYPE_LATEST.encode()),
                (b"content-length", str(len(body)).encode()),
            ]
            await send({"type": "http.response.start", "status": 200, "headers": headers})
            await send({"type": "http.response.body", "body": body if scope["method"] == "GET" else b""})


def is_loopback_host(host: str) -> bool:
    """Whether a Host header has a loopback address or `localhost`."""
    name = host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0]
    if name == "localhost":
        return True
    try:
        return ipaddress.ip_address(name).is_loopback
    except ValueError:
        return False


async def serve_metrics(
    metrics_collector: MetricsExporter, address: str, *, task_status: trio.TaskStatus[tuple[str, int]]
) -> None:
    """Serve on a loopback port until cancelled. The task status is the address. Raises as `open_port`."""
    with open_port(address, "metrics_listen") as listener:
        task_status.started(listener.getsockname()[:2])
        await serve(MetricsApp(metrics_collector), listener, connections_max=CONNECTIONS_MAX)
