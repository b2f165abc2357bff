"""Sends and cancels the tool calls of `comity mcp`, and fetches agents and their calls for `comity agent`."""

from __future__ import annotations

import contextlib
import http.client
import socket
import threading
import urllib.parse
from dataclasses import dataclass
from typing import Any, Final, cast

import msgspec

from comity.node.client.agent_schemas import AgentCredential, AgentDetails, AgentSummary, ToolCallRequest
from comity.node.client.connections import NodeAddress
from comity.node.client.derived_client import DerivedClient
from comity.node.client.node_errors import NodeError

CALL_TIMEOUT_S: Final = 8_000.0
"""The timeout for a tool call. It exceeds the node's combined time limits for a decision, an extract, and a query."""


class CancellationToken:
    """A handle for canceling a tool call from another thread.

    Canceling closes the call's connection, which makes the node stop working on the call.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._socket: socket.socket | None = None
        self._is_canceled = False

    def cancel(self) -> None:
        with self._lock:
            self._is_canceled = True
            if self._socket is not None:
                with contextlib.suppress(OSError):
                    # Bypass the TLS socket's own `shutdown`, because the other thread is still using the TLS state.
                    socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def attach_socket(self, connected_socket: socket.socket) -> None:
        """Register the socket to shut down if the call is canceled.

        Raises:
            ConnectionAbortedError: if the call has already been canceled.
        """
        with self._lock:
            if self._is_canceled:
                raise ConnectionAbortedError("the call was canceled")
            self._socket = connected_socket


@dataclass(frozen=True, slots=True)
class _CancellableAddress:
    """A node address whose connections can be closed through a `CancellationToken`."""

    address: NodeAddress
    cancel: CancellationToken

    def create_connection(self, timeout_s: float) -> http.client.HTTPConnection:
        connection: Any = self.address.create_connection(timeout_s)
        connect = connection.connect

        def connect_and_attach() -> None:
            connect()
            self.cancel.attach_socket(connection.sock)

        connection.connect = connect_and_attach
        return cast("http.client.HTTPConnection", connection)

    def translate_error(self, exc: OSError, timeout_s: float) -> NodeError:
        return self.address.translate_error(exc, timeout_s)


class AgentClient(DerivedClient):
    """A client for the node's API routes for AI agents."""

    def list_agent_credentials(self, key: str) -> list[AgentCredential]:
        """List the credentials of one of this organization's agents, newest first. `key` is its public key in hex."""
        return self._request_json(f"/v1/agent-credentials/{key}")

    def call_tool(self, request: ToolCallRequest, cancel: CancellationToken | None = None) -> dict[str, Any]:
        """Call an MCP tool on the node, and return the JSON result, whose schema is listed in `TOOLS`."""
        call_client = AgentClient(self)
        call_client.timeout_s = CALL_TIMEOUT_S
        call_client._address = _CancellableAddress(self._address, cancel or CancellationToken())
        response = call_client._request_bytes("POST", "/v1/agent-calls", msgspec.json.encode(request))
        return msgspec.json.decode(response, type=dict[str, Any])

    def list_agents(self) -> list[AgentSummary]:
        return self._request_json("/v1/agents")

    def get_agent(self, name: str, before: str = "", since: int = 0, limit: int = 50) -> AgentDetails:
        """Get an agent and one page of its tool calls. `name` is the agent's SPIFFE ID or a suffix of that ID."""
        query = urllib.parse.urlencode({"before": before, "since": since, "limit": limit}, errors="replace")
        return self._request_json(f"/v1/agents/{urllib.parse.quote(name, safe='', errors='replace')}?{query}")
