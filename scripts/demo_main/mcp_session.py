"""A minimal Model Context Protocol client that sends JSON-RPC lines to `comity mcp`, one call at a time."""

from __future__ import annotations

import json
from typing import Any, Final

from comity.node.dev.processes import ChildProcess, ChildProcessFailedError

RESPONSE_TIMEOUT_S: Final = 300.0
"""The timeout for one response. The slowest call is the one that builds the first extract of a large table."""


class McpSession:
    """A client session with a running `comity mcp` process."""

    def __init__(self, server: ChildProcess) -> None:
        self._server = server
        self._asked = 0
        client = {"name": "comity-scripts", "version": "1"}
        self._send_request("initialize", protocolVersion="2025-06-18", capabilities={}, clientInfo=client)
        self._read_result()
        server.write_line(json.dumps({"jsonrpc": "2.0", "method": "notifications/initialized"}))

    def _send_request(self, method: str, **params: Any) -> None:
        self._asked += 1
        self._server.write_line(
            json.dumps({"jsonrpc": "2.0", "id": self._asked, "method": method, "params": params})
        )

    def _read_result(self) -> Any:
        while (reply := json.loads(self._server.read_line(RESPONSE_TIMEOUT_S))).get("id") != self._asked:
            pass
        if "error" in reply:
            raise ChildProcessFailedError(f"{self._server.name} returned an error: {reply['error']}")
        return reply["result"]

    def call_tool(self, tool: str, **arguments: Any) -> dict[str, Any]:
        """Call an MCP tool, and return the structured content of its result."""
        self._send_request("tools/call", name=tool, arguments=arguments)
        result: dict[str, Any] = self._read_result()["structuredContent"]
        return result
