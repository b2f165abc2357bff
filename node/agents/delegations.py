"""An agent and what was delegated to it: who makes a call, whether it may, and what people see of it.

Functions of the core.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from comity.attestation.authority.verification import verify
from comity.attestation.machines.gathering import chain_of
from comity.node.client.agent_forms import (
    ROWS_MAX,
    AgentCall,
    AgentCredential,
    AgentDetails,
    AgentForm,
    AgentSummary,
)
from comity.node.client.problems import Refused, first_of
from comity.node.client.selections import Selection
from comity.node.core.core import Core
from comity.node.intents.credential_states import credential_state
from comity.node.intents.unconfirmed import require_confirmed
from comity.node.intents.unnamed_runs import realm_under
from comity.node.store.agent_requests import AgentRequest, AgentRequests
from comity.node.store.port import DAY_S
from comity.node.views import lists, node_state
from comity.protocol.errors import DecodeError, LocalProtocolError, VerificationError
from comity.protocol.execution import LaunchTicket
from comity.protocol.extracts import extract_of, source_of
from comity.protocol.governance import Credential, Suspension
from comity.protocol.identifiers import pattern_matches, pattern_within
from comity.protocol.tickets import tickets_in
from comity.protocol.toml_values import date_of
from comity.protocol.verified import AnyRecord, VerifiedRecord

TICKET_AGE_S: Final = 300
"""How far the time of a call's ticket may be from the node's: as far as the clocks of members."""
CALLS_USUAL: Final = 50
IN_FORCE: Final = ("in force", "replaced")


def requests_of(core: Core) -> AgentRequests:
    requests = core.coalitions.agent_requests
    if requests is None:
        raise LocalProtocolError("this core keeps no requests of agents")
    return requests


@dataclass(frozen=True, slots=True)
class Agent:
    """The agent that makes a call, with its credential in each coalition for which it has signed."""

    credentials: dict[Core, VerifiedRecord[Credential]]

    @property
    def core(self) -> Core:
        return next(iter(self.credentials))

    @property
    def first(self) -> VerifiedRecord[Credential]:
        return self.credentials[self.core]

    @property
    def subject(self) -> str:
        return self.first.body.subject

    @property
    def realm(self) -> str:
        return realm_under(self.first.body)

    def patterns(self) -> list[str]:
        return sorted({pattern for each in self.credentials.values() for pattern in each.body.assets})

    def covers(self, asset: str) -> bool:
        return any(pattern_matches(pattern, asset) for pattern in self.patterns())

    def reads(self, asset: str) -> bool:
        return self.covers(extract_of(self.first.member, asset))

    def may_know(self, core: Core, asset: str) -> bool:
        """Whether its credential in one coalition lets it read or make an asset."""
        patterns = self.credentials[core].body.assets if core in self.credentials else ()
        names = asset, extract_of(self.first.member, asset)
        return any(pattern_matches(pattern, name) for pattern in patterns for name in names)

    def links(self) -> list[Credential]:
        """Its credentials, and all above them."""
        return [
            link.body for core, own in self.credentials.items() for link in chain_of(own.id, core.holdings)
        ]

    def rows_max(self) -> int:
        return min((ROWS_MAX, *(link.rows_max for link in self.links() if link.rows_max)))

    def requests_left(self) -> int | None:
        """The requests that it may still make today. Those of a delegate count for its delegators, too."""
        today, requests = _today(self.core), requests_of(self.core)
        limited = (link for link in self.links() if link.requests_max)
        return min(
            (max(0, each.requests_max - requests.count(each.subject, today)) for each in limited),
            default=None,
        )

    def require_in_force(self) -> None:
        """Raises: Refused: `agent_suspended`, `credential_ended`, `restore_unconfirmed`."""
        for core, credential in self.credentials.items():
            state = credential_state(core, credential, {}, core.clock.now())["state"]
            if state == "suspended":
                until = _suspended_until(core, credential)
                ends = f"until {date_of(until)}" if until else "or has been narrowed"
                hint = "ask again then" if until else "ask once more, then tell the person for whom you work"
                raise Refused("agent_suspended", f"{self.subject} is suspended, {ends}", 403, hint)
            if state != "in force":
                hint = "ask the person for whom you work for a new delegation"
                raise Refused("credential_ended", f"the credential of {self.subject} is {state}", 403, hint)
            require_confirmed(core, credential.id)

    def count(self, request: AgentRequest) -> None:
        """Count a request against the limits of the chain.

        Raises:
            Refused: `requests_used`.
        """
        if self.requests_left() == 0:
            hint = f"ask again after {date_of(_today(self.core) + DAY_S)}"
            raise Refused("requests_used", f"{self.subject} has made all requests of this day", 429, hint)
        request.chain = sorted({link.subject for link in self.links()})
        requests_of(self.core).save(request)


def _today(core: Core) -> int:
    return core.clock.now() // DAY_S * DAY_S


def agent_of(core: Core, form: AgentForm) -> Agent:
    """The agent whose key has signed this call, just now and for the first time.

    Raises:
        Refused: `ticket_unverified`, `ticket_used`.
    """
    try:
        agent, tickets = agent_under(core, form.tickets)
        run = form.run()
    except (ValueError, DecodeError, VerificationError) as exc:
        raise Refused("ticket_unverified", f"the tickets of the call do not verify: {exc}", 403) from exc
    if any(each.body.run != run or abs(core.clock.now() - each.header.at) > TICKET_AGE_S for each in tickets):
        said = f"the ticket is for another call, or its time differs from the node's by more than {TICKET_AGE_S} s"
        raise Refused("ticket_unverified", said, 403)
    if requests_of(core).get(run) is not None:
        raise Refused("ticket_used", "this call was made before")
    return agent


def agent_under(core: Core, text: str) -> tuple[Agent, list[AnyRecord]]:
    """The agent that has signed some tickets, and the tickets.

    Raises:
        ValueError, DecodeError, VerificationError: they are not the tickets of one agent of this organization.
    """
    cores = {each.coalition: each for each in core.coalitions}
    credentials: dict[Core, AnyRecord] = {}
    tickets: list[AnyRecord] = []
    for record in tickets_in(base64.b64decode(text, validate=True))[: len(cores)]:
        there = cores.get(record.header.coalition or b"", core)
        held = there.holdings.get(record.header.authority, Credential)
        tickets.append(verify(record, there.holdings.directory))
        if held is None or not isinstance(tickets[-1].body, LaunchTicket):
            raise ValueError("a record is not the launch ticket of a credential")
        credentials[there] = held
    holders = {(each.member, each.body.subject_kind, each.body.subject) for each in credentials.values()}
    if [holder[:2] for holder in holders] != [(core.identity.member, "agent")]:
        raise ValueError(f"they are not of one agent of {core.identity.member}")
    return Agent(credentials), tickets


# For people


def _suspensions(core: Core, credential: AnyRecord) -> list[int]:
    """The ends of the suspensions of a credential."""
    said = core.holdings.adverse_about({credential.id})
    return [each.body.until for each in said if isinstance(each.body, Suspension)]


def _suspended_until(core: Core, credential: AnyRecord) -> int:
    until = max(_suspensions(core, credential), default=0)
    return until if core.clock.now() < until < credential.body.not_after else 0


def parted(member: str, patterns: Iterable[str]) -> tuple[list[str], list[str]]:
    """The patterns of a credential as those of assets that it reads, and of assets that it makes."""
    patterns = list(patterns)
    makes = [each for each in patterns if not source_of(each)]
    if any(pattern_within(extract_of(member, "*/**"), each) for each in patterns):
        return ["*/**"], makes
    return [source for each in patterns if (source := source_of(each))], makes


def credentials(core: Core, key: str = "") -> list[AgentCredential]:
    """The credentials of agents in all coalitions, the newest first; with `key` only the own ones for that key."""
    found: list[tuple[int, AgentCredential]] = []
    for each in core.coalitions.present():
        rows = [row for row in node_state.credentials(each) if row["subject_kind"] == "agent"]
        continued = {(row["subject"], row.get("previous")) for row in rows}
        for row in rows:
            if key and (row["member"], row["key"]["value"]) != (each.identity.member, key):
                continue
            own, *above = chain_of(bytes.fromhex(row["credential"]), each.holdings)
            reads, makes = parted(row["member"], row["assets"])
            shown: AgentCredential = {
                **row,
                "coalition": each.coalition.hex(),
                "coalition_name": each.name,
                "delegators": [link.body.subject for link in above],
                "reads": reads,
                "makes": makes,
                "current": (row["subject"], row["credential"]) not in continued,
                "suspended_until": _suspended_until(each, own),
                "suspensions": len(_suspensions(each, own)),
                "unconfirmed": each.restored.waiting_link(own.id) is not None,
            }
            found.append((own.header.number, shown))
    return [row for _, row in sorted(found, key=lambda each: -each[0])]


def agents(core: Core) -> list[AgentSummary]:
    """All agents that have credentials, this organization's first."""
    found: dict[str, AgentSummary] = {}
    for row in credentials(core):
        name, state = row["subject"], row["state"]
        if name not in found:
            today = requests_of(core).count(name, _today(core))
            found[name] = {
                "agent": name,
                "member": row["member"],
                "state": state,
                "credentials": [],
                "requests_today": today,
            }
        found[name]["credentials"].append(row)
        if state in IN_FORCE:
            found[name]["state"] = "in force"
    return sorted(found.values(), key=lambda each: (each["member"] != core.identity.member, each["agent"]))


def agent_named(listed: list[AgentSummary], name: str, member: str) -> AgentSummary:
    """The agent with a SPIFFE id, or with its end. An own agent comes before a partner's.

    Raises:
        Refused: `not_found`.
    """
    fitting = [each for each in listed if each["agent"] == name or each["agent"].endswith(f"/{name}")]
    fitting = [each for each in fitting if each["member"] == member] or fitting
    if len(fitting) != 1:
        known = first_of([each["agent"] for each in fitting or listed]) or "none"
        said = "several agents are" if fitting else "no agent is"
        raise Refused("not_found", f"{said} named {name!r:.80}: there are {known}", 404, "comity agent list")
    return fitting[0]


def details(
    core: Core, name: str, before: str = "", since: int = 0, limit: int = CALLS_USUAL
) -> AgentDetails:
    """An agent with one page of its calls.

    Raises:
        Refused: `not_found`.
    """
    summary = agent_named(agents(core), name, core.identity.member)
    requests = requests_of(core)
    calls = requests.of_agent(summary["agent"], limit + 1, before, since)
    wanted = Selection(since=since, person=summary["agent"], member=summary["member"], limit=limit)
    intents: list[Any] = [
        row
        for each in (() if before else core.coalitions.present())
        for row in lists.intents(each, wanted).rows
        if row["requester"] == summary["agent"] and requests.get(row["run"]) is None
    ]
    return {
        **summary,
        "calls": [_call(each) for each in calls[:limit]],
        "next": calls[limit - 1].id if len(calls) > limit else "",
        "intents": sorted(intents, key=lambda row: -row["at"])[:limit],
    }


def _call(request: AgentRequest) -> AgentCall:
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
