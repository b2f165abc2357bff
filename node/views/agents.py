"""Implements `comity agent list` and `show`, which report agents with their credentials and tool calls.

These functions run on the worker thread.
"""

from __future__ import annotations

from typing import Any, Final

from comity.attestation.state_machines.supporting_records import get_credential_chain
from comity.node.client.agent_schemas import AgentCall, AgentCredential, AgentDetails, AgentSummary
from comity.node.client.list_filters import ListFilter
from comity.node.client.problems import RequestRefusedError, format_truncated_list
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.agents import (
    get_active_suspension_end,
    get_agent_requests,
    get_start_of_day,
    list_suspension_end_times,
    split_read_write_patterns,
)
from comity.node.store.agent_requests import AgentRequest
from comity.node.views import api_listings, node_state

DEFAULT_CALLS_LIMIT: Final = 50
ACTIVE_STATES: Final = ("in force", "replaced")


def list_agent_credentials(core: CoalitionCore, key: str = "") -> list[AgentCredential]:
    """List the agents' credentials in all coalitions, newest first.

    If `key` is given, list only this organization's credentials for that public key.
    """
    numbered: list[tuple[int, AgentCredential]] = []
    for coalition in core.coalitions.list_active_cores():
        rows = [
            row for row in node_state.list_credential_entries(coalition) if row["subject_kind"] == "agent"
        ]
        superseded = {(row["subject"], row.get("previous")) for row in rows}
        for row in rows:
            if key and (row["member"], row["key"]["value"]) != (coalition.identity.member, key):
                continue
            credential, *delegator_chain = get_credential_chain(
                bytes.fromhex(row["credential"]), coalition.record_set
            )
            reads, writes = split_read_write_patterns(row["member"], row["assets"])
            entry: AgentCredential = {
                **row,
                "coalition": coalition.coalition.hex(),
                "coalition_name": coalition.name,
                "delegators": [link.body.subject for link in delegator_chain],
                "reads": reads,
                "makes": writes,
                "current": (row["subject"], row["credential"]) not in superseded,
                "suspended_until": get_active_suspension_end(coalition, credential),
                "suspensions": len(list_suspension_end_times(coalition, credential)),
                "unconfirmed": coalition.restore_state.find_unconfirmed_credential(credential.id) is not None,
            }
            numbered.append((credential.header.number, entry))
    return [row for _, row in sorted(numbered, key=lambda pair: -pair[0])]


def list_agents(core: CoalitionCore) -> list[AgentSummary]:
    """List all agents that have a credential, starting with this organization's agents."""
    by_id: dict[str, AgentSummary] = {}
    for row in list_agent_credentials(core):
        name = row["subject"]
        state = row["state"]
        if name not in by_id:
            today = get_agent_requests(core).count(name, get_start_of_day(core))
            by_id[name] = {
                "agent": name,
                "member": row["member"],
                "state": state,
                "credentials": [],
                "requests_today": today,
            }
        by_id[name]["credentials"].append(row)
        if state in ACTIVE_STATES:
            by_id[name]["state"] = "in force"
    return sorted(by_id.values(), key=lambda agent: (agent["member"] != core.identity.member, agent["agent"]))


def find_agent_by_name(summaries: list[AgentSummary], name: str, member: str) -> AgentSummary:
    """Find an agent by its SPIFFE ID or a suffix of it, preferring this organization's agents to a partner's.

    Raises:
        `RequestRefusedError`: with the code `not_found`, if no agent or more than one agent matches.
    """
    matches = [agent for agent in summaries if agent["agent"] == name or agent["agent"].endswith(f"/{name}")]
    matches = [agent for agent in matches if agent["member"] == member] or matches
    if len(matches) != 1:
        choices = format_truncated_list([agent["agent"] for agent in matches or summaries]) or "none"
        count = "more than one" if matches else "no"
        raise RequestRefusedError(
            "not_found",
            f"Cannot identify the agent {name!r:.80}, because {count} agent has that name. Choose from:"
            f" {choices}.",
            404,
            "To list all agents, run: comity agent list",
        )
    return matches[0]


def get_agent_details(
    core: CoalitionCore, name: str, before: str = "", since: int = 0, limit: int = DEFAULT_CALLS_LIMIT
) -> AgentDetails:
    """Return an agent's summary together with one page of its tool calls.

    Raises:
        `RequestRefusedError`: with the code `not_found`, if the name doesn't identify exactly one agent.
    """
    summary = find_agent_by_name(list_agents(core), name, core.identity.member)
    requests = get_agent_requests(core)
    calls = requests.list_by_agent(summary["agent"], limit + 1, before, since)
    selection = ListFilter(since=since, person=summary["agent"], member=summary["member"], limit=limit)
    intents: list[Any] = [
        row
        for coalition in (() if before else core.coalitions.list_active_cores())
        for row in api_listings.list_intents(coalition, selection).rows
        if row["requester"] == summary["agent"] and requests.get(row["run"]) is None
    ]
    return {
        **summary,
        "calls": [_build_call_row(request) for request in calls[:limit]],
        "next": calls[limit - 1].id if len(calls) > limit else "",
        "intents": sorted(intents, key=lambda row: -row["at"])[:limit],
    }


def _build_call_row(request: AgentRequest) -> AgentCall:
    return {
        "request": request.id,
        "at": request.at,
        "tool": request.tool,
        "arguments": request.arguments,
        "tables": sorted(request.versions),
        "intents": request.intents,
        "outcome": request.outcome,
        "code": request.code,
        "detail": request.detail,
        "rows": request.rows,
        "version": request.version,
    }
