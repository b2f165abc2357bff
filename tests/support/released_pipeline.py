"""Runs the pipelines in `tests/released`, raw API calls, and an MCP agent, for compatibility tests.

These programs stand in for user code that was written for a particular release of Comity.
"""

from __future__ import annotations

import http.client
import json
import os
import runpy
import socket
import subprocess
import sys
from collections.abc import Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import dagster as dg


@contextmanager
def override_environment(changes: Mapping[str, str]) -> Any:
    """Set environment variables in this process, and restore the previous environment when the block exits."""
    before = dict(os.environ)
    os.environ.update(changes)
    try:
        yield
    finally:
        os.environ.clear()
        os.environ.update(before)


class Pipeline:
    """Dagster definitions that are loaded from a file, for the node directory `home` inside `study`.

    `variables` are additional environment variables to set while the definitions load and run.
    """

    def __init__(self, definitions: Path, study: Path, home: str = "clinic", **variables: str) -> None:
        self.environment = {"STUDY": str(study), "COMITY_HOME": str(study / home), **variables}
        with override_environment(self.environment):
            self.names = runpy.run_path(str(definitions))

    def run(
        self, *assets: str, partition: str | None = None, instance: dg.DagsterInstance | None = None
    ) -> dg.ExecuteInProcessResult:
        """Materialize the named assets, without raising an exception if a step fails."""
        definitions: dg.Definitions = self.names["defs"]
        with override_environment(self.environment):
            return dg.materialize(
                list(definitions.assets or ()),
                selection=dg.AssetSelection.assets(*assets),
                partition_key=partition,
                resources=dict(definitions.resources or {}),
                instance=instance,
                raise_on_error=False,
            )


def post(home: Path, route: str, body: Any) -> Any:
    """POST JSON to a node's local API without Comity's client, as a program in any language could."""
    token = (home / "tokens" / "bridge").read_text().strip()
    connection = http.client.HTTPConnection("node", timeout=60)
    with socket.socket(socket.AF_UNIX) as connection.sock:
        connection.sock.connect(str(home / "node.sock"))
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        connection.request("POST", route, json.dumps(body), headers)
        return json.load(connection.getresponse())


class Agent:
    """A Model Context Protocol client that runs `comity mcp` as its server."""

    def __init__(self, home: Path, key: Path) -> None:
        command = [str(Path(sys.executable).with_name("comity")), "mcp", "--key", str(key)]
        self.server = subprocess.Popen(
            command,
            env=os.environ | {"COMITY_HOME": str(home)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.request_count = 0
        client = {"name": "test", "version": "1"}
        self._send_request("initialize", protocolVersion="2025-06-18", capabilities={}, clientInfo=client)
        self._send(method="notifications/initialized")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.server.communicate(timeout=60)

    def call(self, tool, **arguments):
        return self._send_request("tools/call", name=tool, arguments=arguments)["structuredContent"]

    def _send_request(self, method, **params):
        self.request_count += 1
        self._send(id=self.request_count, method=method, params=params)
        return next(
            message
            for message in map(json.loads, self.server.stdout)
            if message.get("id") == self.request_count
        )["result"]

    def _send(self, **message):
        print(json.dumps({"jsonrpc": "2.0", **message}), file=self.server.stdin, flush=True)
