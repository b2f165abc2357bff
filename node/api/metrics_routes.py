"""Serves `GET /metrics` to readers on the local API, and on a loopback port if the settings specify one.

The port requires no token, so any user on this machine can read it. The metrics contain member names and counts, but no
records, assets, or people.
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
"""The maximum number of connections, which is enough for a few scrapers with one or two each."""


class MetricsApp:
    """An ASGI application that serves only `GET /metrics`."""

    def __init__(self, metrics_collector: MetricsExporter) -> None:
        self._metrics_collector = metrics_collector

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        del receive
        if scope["type"] == "websocket":
            await send({"type": "websocket.close"})
        if scope["type"] != "http":
            return
        host = next((value.decode("latin-1") for name, value in scope["headers"] if name == b"host"), "")
        if not is_loopback_host(host):
            # Check the Host header, because a website's hostname could resolve to this machine (DNS rebinding).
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
    """Check whether a `Host` header value is a loopback address or `localhost`."""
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
    """Serve metrics on a loopback port until canceled, and report the bound address through `task_status`.

    Raises:
        `ConfigError`: if the port cannot be opened.
    """
    with open_port(address, "metrics_listen") as listener:
        task_status.started(listener.getsockname()[:2])
        await serve(MetricsApp(metrics_collector), listener, connections_max=CONNECTIONS_MAX)
