"""Verifies the tickets on an agent's call, and enforces suspensions and the limits on daily requests and rows.

Call these functions on the worker thread.
"""

from __future__ import annotations

import base64
from dataclasses import dataclass
from typing import Final

from comity.attestation.authority.verification import verify_record
from comity.attestation.state_machines.supporting_records import get_credential_chain
from comity.node.client.agent_schemas import ROWS_MAX, ToolCallRequest
from comity.node.client.problems import RequestRefusedError
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.agents import get_active_suspension_end, get_agent_requests, get_start_of_day
from comity.node.derived_state.automation_credentials import get_credential_environment
from comity.node.derived_state.revocations import compute_credential_state
from comity.node.derived_state.unconfirmed_restore import require_confirmed_credential
from comity.node.store.agent_requests import AgentRequest
from comity.node.store.rows import DAY_S
from comity.protocol.bodies.execution import LaunchTicket
from comity.protocol.bodies.governance import Credential
from comity.protocol.decision_inputs.extracts import build_extract_id
from comity.protocol.decision_inputs.launch_tickets import decode_ticket_records
from comity.protocol.errors import DecodeError, VerificationError
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.toml_values import format_utc_timestamp
from comity.protocol.serialization.verified import VerifiedRecord, has_body_type

TICKET_CLOCK_SKEW_S: Final = 300
"""The maximum difference between a ticket's timestamp and the node's clock. It is the same skew that is allowed between
members' clocks.
"""


@dataclass(frozen=True, slots=True)
class Agent:
    """An AI agent that is making a call, with its credential in each coalition for which it signed a ticket."""

    credentials: dict[CoalitionCore, VerifiedRecord[Credential]]

    @property
    def core(self) -> CoalitionCore:
        return next(iter(self.credentials))

    @property
    def first_credential(self) -> VerifiedRecord[Credential]:
        return self.credentials[self.core]

    @property
    def subject(self) -> str:
        return self.first_credential.body.subject

    @property
    def realm(self) -> str:
        return get_credential_environment(self.first_credential.body)

    def list_asset_patterns(self) -> list[str]:
        return sorted({pattern for record in self.credentials.values() for pattern in record.body.assets})

    def covers(self, asset: str) -> bool:
        return any(matches_pattern(pattern, asset) for pattern in self.list_asset_patterns())

    def can_read(self, asset: str) -> bool:
        return self.covers(build_extract_id(self.first_credential.member, asset))

    def can_access_asset(self, core: CoalitionCore, asset: str) -> bool:
        """Check whether the agent's credential in the given coalition lets it read or write `asset`."""
        patterns = self.credentials[core].body.assets if core in self.credentials else ()
        names = asset, build_extract_id(self.first_credential.member, asset)
        return any(matches_pattern(pattern, name) for pattern in patterns for name in names)

    def list_credential_chain(self) -> list[Credential]:
        """Return the agent's credentials and every credential from which they were delegated."""
        return [
            link.body
            for core, own_credential in self.credentials.items()
            for link in get_credential_chain(own_credential.id, core.record_set)
        ]

    def get_row_limit(self) -> int:
        return min((ROWS_MAX, *(link.rows_max for link in self.list_credential_chain() if link.rows_max)))

    def count_remaining_requests(self) -> int | None:
        """Return how many more requests the agent may make today, or `None` if there is no limit.

        The agent's requests also count toward the limit of everyone who delegated its credential, directly or
        indirectly. The smallest remaining allowance applies.
        """
        today = get_start_of_day(self.core)
        requests = get_agent_requests(self.core)
        limited_links = (link for link in self.list_credential_chain() if link.requests_max)
        remaining = (
            max(0, link.requests_max - requests.count(link.subject, today)) for link in limited_links
        )
        return min(remaining, default=None)

    def require_active_credentials(self) -> None:
        """Refuse the call unless all of the agent's credentials are active and the node is able to sign.

        Raises:
            `RequestRefusedError`: with the code `agent_suspended`, `credential_ended`, `restore_unconfirmed`, or
                `store_set_back`.
        """
        for core, credential in self.credentials.items():
            state = compute_credential_state(core, credential, {}, core.clock.now())["state"]
            if state == "suspended":
                until = get_active_suspension_end(core, credential)
                suspension_text = (
                    f"until {format_utc_timestamp(until)}" if until else "or its credential was narrowed"
                )
                hint = (
                    "Try again after the suspension ends."
                    if until
                    else "Retry once. If the call still fails, tell the person you are working for."
                )
                raise RequestRefusedError(
                    "agent_suspended", f"{self.subject} is suspended {suspension_text}.", 403, hint
                )
            if state != "in force":
                hint = "Ask the person you are working for to delegate a new credential."
                raise RequestRefusedError(
                    "credential_ended",
                    f"The credential for {self.subject} is not active (status: {state}).",
                    403,
                    hint,
                )
            core.require_can_sign()
            require_confirmed_credential(core, credential.id)

    def count_request(self, request: AgentRequest) -> None:
        """Count a request toward the daily limits of the agent and everyone above it in the delegation chain.

        Raises:
            `RequestRefusedError`: with the code `requests_used` if a limit has been reached.
        """
        if self.count_remaining_requests() == 0:
            hint = f"Try again after {format_utc_timestamp(get_start_of_day(self.core) + DAY_S)}."
            raise RequestRefusedError(
                "requests_used", f"{self.subject} has reached its daily request limit.", 429, hint
            )
        request.chain = sorted({link.subject for link in self.list_credential_chain()})
        get_agent_requests(self.core).save(request)


def authenticate_agent_call(core: CoalitionCore, agent_call: ToolCallRequest) -> Agent:
    """Return the agent that signed this call, after checking that its tickets are recent and have not been used.

    Raises:
        `RequestRefusedError`: with the code `ticket_unverified` or `ticket_used`.
    """
    try:
        agent, tickets = verify_agent_tickets(core, agent_call.tickets)
        run = agent_call.compute_run_id()
    except (ValueError, DecodeError, VerificationError) as exc:
        raise RequestRefusedError(
            "ticket_unverified", f"Cannot verify the tickets for this call: {exc}", 403
        ) from exc
    for ticket in tickets:
        if ticket.body.run != run or abs(core.clock.now() - ticket.header.at) > TICKET_CLOCK_SKEW_S:
            text = (
                "The ticket is for a different call, or its timestamp differs from the node's clock by more"
                f" than {TICKET_CLOCK_SKEW_S} s."
            )
            raise RequestRefusedError("ticket_unverified", text, 403)
    if get_agent_requests(core).get(run) is not None:
        raise RequestRefusedError("ticket_used", "This ticket was already used for an earlier call.")
    return agent


def verify_agent_tickets(core: CoalitionCore, text: str) -> tuple[Agent, list[VerifiedRecord[LaunchTicket]]]:
    """Decode and verify base64-encoded launch tickets, and return the agent that signed them and the tickets.

    Raises:
        `ValueError`, `DecodeError`, `VerificationError`: if they are not valid tickets from a single agent of this
            organization.
    """
    cores = {other.coalition: other for other in core.coalitions}
    credentials: dict[CoalitionCore, VerifiedRecord[Credential]] = {}
    tickets: list[VerifiedRecord[LaunchTicket]] = []
    for record in decode_ticket_records(base64.b64decode(text, validate=True))[: len(cores)]:
        ticket_core = cores.get(record.header.coalition or b"", core)
        credential = ticket_core.record_set.get(record.header.authority, Credential)
        ticket = verify_record(record, ticket_core.record_set.directory)
        if credential is None or not has_body_type(ticket, LaunchTicket):
            raise ValueError(
                "one of the submitted records is not a launch ticket signed with a known credential"
            )
        credentials[ticket_core] = credential
        tickets.append(ticket)
    holders = {
        (record.member, record.body.subject_kind, record.body.subject) for record in credentials.values()
    }
    if [holder[:2] for holder in holders] != [(core.identity.member, "agent")]:
        raise ValueError(f"the tickets must all belong to a single agent of {core.identity.member}")
    return Agent(credentials), tickets
