"""The client for `comity mcp`, and for people who look at agents."""

from __future__ import annotations

import urllib.parse
from typing import Any, Final

import msgspec

from comity.node.client.agent_forms import AgentCredential, AgentDetails, AgentForm, AgentSummary
from comity.node.client.node_client import NodeClient

CALL_S: Final = 8_000.0
"""The timeout of a call: longer than the node waits for a decision, an extract and a query together."""


class AgentClient(NodeClient):
    """A client with the address and token of another one."""

    def __init__(self, client: NodeClient) -> None:
        vars(self).update(vars(client))

    def agent_credentials(self, key: str) -> list[AgentCredential]:
        """The credentials of an agent of the node's organization, the newest first. `key` is its public key in hex."""
        return self._json(f"/v1/agent-credentials/{key}")

    def call_tool(self, form: AgentForm) -> dict[str, Any]:
        """Call a tool. The answer has the form that `TOOLS` names for it."""
        patient = AgentClient(self)
        patient.timeout_s = CALL_S
        return msgspec.json.decode(
            patient._exchange("POST", "/v1/agent-calls", msgspec.json.encode(form)), type=dict[str, Any]
        )

    def agents(self) -> list[AgentSummary]:
        return self._json("/v1/agents")

    def agent(self, name: str, before: str = "", since: int = 0, limit: int = 50) -> AgentDetails:
        """An agent by its SPIFFE id or the end of it, with one page of its calls."""
        query = urllib.parse.urlencode({"before": before, "since": since, "limit": limit}, errors="replace")
        return self._json(f"/v1/agents/{urllib.parse.quote(name, safe='', errors='replace')}?{query}")
