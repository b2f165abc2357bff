"""Fetches and parses a node's Prometheus metrics as a scraper would."""

from __future__ import annotations

import socket

import trio
from prometheus_client.parser import text_string_to_metric_families

from comity.node.node_dir.node_directory import NodeDirectory

Series = dict[tuple[str, tuple[tuple[str, str], ...]], float]


def parse_metrics(text: str) -> Series:
    """Parse Prometheus text into sample values, keyed by metric name and sorted labels."""
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def send_raw_http_request(address: str | tuple[str, int], request: str) -> tuple[int, str]:
    """Send one raw HTTP request to a Unix socket or a TCP address, and return the response's status and body."""
    family = socket.AF_UNIX if isinstance(address, str) else socket.AF_INET
    with socket.socket(family) as connection:
        connection.settimeout(10)
        connection.connect(address)
        connection.sendall(request.encode())
        data = b"".join(iter(lambda: connection.recv(65_536), b""))
    head, _, body = data.decode().partition("\r\n\r\n")
    return int(head.split()[1]), body


async def scrape_metrics(home: NodeDirectory) -> Series:
    """Fetch all metrics from a running node, using the reader token."""
    token = home.get_token_path("reader").read_text().strip()
    lines = ["GET /metrics HTTP/1.1", "Host: node", "Connection: close", f"Authorization: Bearer {token}"]
    status, text = await trio.to_thread.run_sync(
        send_raw_http_request, str(home.socket), "\r\n".join([*lines, "", ""])
    )
    assert status == 200
    return parse_metrics(text)
