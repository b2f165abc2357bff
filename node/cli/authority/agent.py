"""Implements `comity agent list`, `show`, `suspend`, `resume`, and `narrow`, which monitor and restrict agents."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from comity.libraries.phrases import format_count
from comity.node.cli.authority.credential import RequestsOption, RowsOption, get_state_label
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.formatting import format_time, format_time_to_minute, shorten_id
from comity.node.cli.terminal.options import (
    CommonOptions,
    SigningOptions,
    declare_argument,
    declare_flag,
    declare_number_option,
    declare_option,
)
from comity.node.cli.terminal.output import Console, print_output, show_lines, show_rows
from comity.node.cli.terminal.time_options import parse_time_option
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.client.agent_client import AgentClient
    from comity.node.client.agent_schemas import AgentCall, AgentCredential, AgentDetails
    from comity.node.signing.agents import AgentController, DelegationLimits
    from comity.protocol.serialization.envelope import SignedRecord

app = create_command_group("agent", "Monitor agents' requests, and suspend, resume, or restrict agents.")

NameArgument = Annotated[
    str, declare_argument("NAME", "The agent's name, such as agent/a1, or just the last part, such as a1.")
]
KeyOption = Annotated[
    Path | None,
    declare_option(
        "FILE",
        "Private key of the person or agent who delegated authority to this agent. The command signs with"
        " this key instead of the organization key.",
        "--key",
    ),
]
OptionalStrings = list[str] | None
WaitOption = Annotated[
    int,
    declare_number_option(
        0,
        3_600,
        "Maximum time to wait for all members to acknowledge the change. Exits with status 1 if a quorum"
        " has not acknowledged it by then.",
        metavar="SECONDS",
    ),
]


def _create_agent_client(at: CommonOptions) -> AgentClient:
    from comity.node.client.agent_client import AgentClient

    return AgentClient(at.load_signing_context().create_reader_client())


def _shorten_subject(subject: str, member: str) -> str:
    return subject.removeprefix(f"spiffe://{member}/")


@register_command(app, "list", "comity agent list", "comity agent list --json")
def list_agents(at: CommonOptions) -> None:
    """List the agents in all coalitions, with their status and who delegated to them."""
    own_member = at.load_signing_context().read_config().member

    def format_row(row: Any) -> Sequence[object]:
        in_force = (entry for entry in row["credentials"] if entry["state"] == "in force")
        newest = next(in_force, row["credentials"][0])
        by = _shorten_subject(newest["delegators"][0], own_member) if newest["delegators"] else row["member"]
        today = row["requests_today"] if row["member"] == own_member else "-"
        return (
            _shorten_subject(row["agent"], own_member),
            _format_credential_state(newest),
            by,
            format_time_to_minute(newest["not_after"]),
            today,
        )

    columns = ("AGENT", "STATUS", "DELEGATED BY", "EXPIRES", "REQUESTS TODAY")
    show_rows(
        _create_agent_client(at).list_agents(), at.as_json, columns, format_row, "No agents have credentials."
    )


def _format_credential_state(row: AgentCredential) -> str:
    if row["state"] == "in force" and row["unconfirmed"]:
        return "waiting for node restore --confirm"
    if row["suspended_until"]:
        return f"suspended until {format_time_to_minute(row['suspended_until'])}"
    return get_state_label(row["state"])


@register_command(
    app, "show", "comity agent show agent/a1", "comity agent show a1 --since 2026-01-31 --limit 500 --json"
)
def show_agent(
    at: CommonOptions,
    name: NameArgument,
    since: Annotated[
        str, declare_option("TIME", "Only show requests at or after this time (UTC), such as 2026-01-31.")
    ] = "",
    before: Annotated[
        str,
        declare_option(
            "REQUEST", "Only show requests older than this one. Use the ID printed with the previous page."
        ),
    ] = "",
    limit: Annotated[int, declare_number_option(1, 1_000, "Maximum number of requests per page.")] = 50,
) -> None:
    """Show an agent's delegations and everything it has requested, received, and materialized."""
    agent = _create_agent_client(at).get_agent(name, before, parse_time_option("--since", since), limit)
    print_output(
        agent,
        at.as_json,
        lambda out: _print_agent(out, agent, at.load_signing_context().read_config().member),
    )


def _print_agent(out: Console, agent: AgentDetails, own_member: str) -> None:
    out.print(f"{agent['agent']}: {get_state_label(agent['state'])}")
    for row in agent["credentials"]:
        by = (
            ", on behalf of ".join(_shorten_subject(name, own_member) for name in row["delegators"])
            or row["member"]
        )
        out.print(
            f"  {shorten_id(row['credential'])} in {row['coalition_name']}:"
            f" {_format_credential_state(row)}; delegated by {by}"
        )
        out.print(f"    {_format_credential_scope(row)}")
    if agent["member"] != own_member:
        out.print("This agent belongs to a partner, so its queries are recorded only on the partner's node.")
    elif not agent["calls"]:
        out.print("This agent has not made any tool calls.")
    else:
        out.print(
            f"Tool calls, newest first ({format_count(agent['requests_today'], 'request')} counted today):"
        )
    for call in agent["calls"]:
        out.print(
            f"  {format_time(call['at'])} {call['tool']}: {_format_call_outcome(call)} ({call['request']})"
        )
        for argument_name, value in call["arguments"].items():
            for index, line in enumerate(str(value).splitlines()):
                out.print(f"    {'' if index else argument_name:8}| {line}")
        if call["tables"]:
            out.print(f"    tables  | {', '.join(call['tables'])}")
    if agent["next"]:
        out.print(f"Older calls are not shown. For the next page, use --before {agent['next']}")
    if agent["intents"]:
        out.print(f"Other intents (for the full list, run `comity intent list --person {agent['agent']}`):")
    for intent in agent["intents"]:
        assets = ", ".join(output["asset"] for output in intent["assets"])
        out.print(
            f"  {format_time(intent['at'])} {assets}: {intent['standing']} ({shorten_id(intent['intent'])})"
        )


def _format_credential_scope(row: AgentCredential) -> str:
    reads, writes = (
        ", ".join(pattern.removeprefix(f"{row['member']}/") for pattern in patterns) or "nothing"
        for patterns in (row["reads"], row["makes"])
    )
    limits = [(row["requests_max"], "request", "per day"), (row["rows_max"], "row", "per result")]
    purposes = ", ".join(row["purposes"]) or "any purpose"
    return (
        f"can read {reads}; can materialize {writes}; acting as {', '.join(row['classes'])}, for"
        f" {purposes}, in {', '.join(row['realms'])}, until {format_time_to_minute(row['not_after'])}"
    ) + "".join(f"; {format_count(maximum, noun)} {per}" for maximum, noun, per in limits if maximum)


def _format_call_outcome(call: AgentCall) -> str:
    if call["code"]:
        return f"{call['outcome']}, {call['code']}" + (f": {call['detail']}" if call["detail"] else "")
    if call["version"]:
        return (
            f"{call['outcome']},"
            f" created version {shorten_id(call['version'])} with {format_count(call['rows'], 'row')}"
        )
    return call["outcome"] + (f", returned {format_count(call['rows'], 'row')}" if call["rows"] else "")


def _list_own_agent_credentials(at: SigningOptions, name: str) -> list[AgentCredential]:
    """Return the credentials of this organization's agent `name`, or of all its agents if `name` is empty.

    If `--coalition` was given, return only the credentials in that coalition.
    """
    signing = at.load_signing_context()
    client = _create_agent_client(at)
    own_member = signing.read_config().member
    agents = [client.get_agent(name, limit=1)] if name else client.list_agents()
    if name and agents[0]["member"] != own_member:
        raise ConfigError(
            f"{agents[0]['agent']} belongs to a partner. Only that organization can suspend or restrict it."
        )
    selected_coalition = (
        signing.read_coalition_id().hex() if at.coalition and not os.environ.get("COMITY_COALITION") else ""
    )
    rows = (row for agent in agents if agent["member"] == own_member for row in agent["credentials"])
    return [row for row in rows if selected_coalition in ("", row["coalition"])]


def _build_agent_owner(at: SigningOptions, key: Path | None) -> AgentController:
    from comity.node.signing.agents import AgentController

    return AgentController(at.load_signing_context(), key, at.organization_key)


def _is_or_will_be_active(row: AgentCredential) -> bool:
    """Check whether an agent's credential is valid now, or will become valid without anyone taking action."""
    from comity.node.signing.agents import USABLE_STATES

    return row["state"] in USABLE_STATES or bool(row["suspended_until"])


@register_command(
    app,
    "suspend",
    "comity agent suspend agent/a1",
    "comity agent suspend --all --until 2026-01-31T18:00:00",
    "comity agent suspend agent/a1 --key me.pem",
)
def suspend(
    at: SigningOptions,
    name: NameArgument = "",
    every: Annotated[
        bool,
        declare_flag(
            "--all",
            "Suspend all of your organization's agents. With --key, suspend all agents whose authority was"
            " delegated from that key.",
        ),
    ] = False,
    until: Annotated[str, declare_option("TIME", "Time (UTC) at which the suspension expires.")] = "",
    key: KeyOption = None,
    wait: WaitOption = 10,
) -> None:
    """Suspend an agent in all coalitions and report which members have acknowledged the suspension.

    The node that the agent connects to immediately rejects the agent's requests and discards the results of
    its work in progress. Other members do the same as soon as they receive the suspension. If the agent has
    delegated its authority to other agents, they are also suspended.
    """
    from comity.node.signing.context import now

    if bool(name) == every:
        raise ConfigError("Specify either one agent or --all.")
    expires_at = parse_time_option("--until", until)
    if until and expires_at <= now():
        raise ConfigError(f"--until {until} is in the past. The current time is {format_time(now())}.")
    owner = _build_agent_owner(at, key)
    # Also suspend an agent that is suspended only through its delegator, or it would resume when that suspension ends.
    rows = [
        row
        for row in _list_own_agent_credentials(at, name)
        if (_is_or_will_be_active(row) or (row["state"] == "suspended" and not row["suspensions"]))
        and (name or owner.find_suspending_identity(row) is not None)
    ]
    verb = f"Suspended until {format_time(expires_at)}" if expires_at else "Suspended"
    _publish_and_report(at, verb, rows, [owner.sign_suspension(row, expires_at) for row in rows], wait)


def _add_reissuing_command(verb: str, text: str, *examples: str) -> None:
    """Register `comity agent resume` or `comity agent narrow`, which have the same options."""

    def run_command(
        at: SigningOptions,
        name: NameArgument,
        key: KeyOption = None,
        read: Annotated[
            OptionalStrings,
            declare_option(
                "PATTERN", "Only allow the agent to query assets that match this pattern. Can be repeated."
            ),
        ] = None,
        asset: Annotated[
            OptionalStrings,
            declare_option(
                "PATTERN",
                "Only allow the agent to materialize assets that match this pattern. Can be repeated.",
            ),
        ] = None,
        read_only: Annotated[
            bool, declare_flag("--read-only", "Do not allow the agent to materialize any assets.")
        ] = False,
        purpose: Annotated[
            OptionalStrings,
            declare_option("NAME", "Only allow the agent to work for this purpose. Can be repeated."),
        ] = None,
        days: Annotated[
            int,
            declare_number_option(
                0, 3_650, "Maximum number of days until the agent's new credential expires."
            ),
        ] = 0,
        requests_per_day: RequestsOption = 0,
        rows_per_answer: RowsOption = 0,
        wait: WaitOption = 10,
    ) -> None:
        from comity.node.signing.agents import DelegationLimits

        narrowing = DelegationLimits(
            read or (), asset or (), read_only, purpose or (), days, requests_per_day, rows_per_answer
        )
        if verb == "narrow" and narrowing == DelegationLimits():
            raise ConfigError(
                "Specify at least one restriction: --read, --asset, --read-only, --purpose, --days,"
                " --requests-per-day, or --max-rows."
            )
        _reissue_credentials(at, name, key, narrowing, wait, is_suspended=verb == "resume")

    run_command.__doc__ = text
    register_command(app, verb, *examples)(run_command)


_add_reissuing_command(
    "resume",
    "Resume a suspended agent in all coalitions, optionally with reduced permissions.\n\nThe agent receives"
    " a new credential from whoever granted its previous one, and `comity mcp` picks up the new credential"
    " automatically. The agent keeps its previous permissions unless you restrict them with options such as"
    " --read or --asset.",
    "comity agent resume agent/a1 --key me.pem",
    "comity agent resume a1 --key me.pem --read-only",
)
_add_reissuing_command(
    "narrow",
    "Reduce an agent's permissions in all coalitions and report which members have acknowledged the"
    " change.\n\nThe agent's current credential is suspended, and whoever granted it issues a more"
    " restrictive replacement. The results of any work in progress are discarded.",
    "comity agent narrow agent/a1 --key me.pem --read visits --asset 'drafts/visits/**'",
    "comity agent narrow agent/a1 --key me.pem --read-only --requests-per-day 100 --max-rows 20",
)


def _reissue_credentials(
    at: SigningOptions,
    name: str,
    key: Path | None,
    narrowing: DelegationLimits,
    wait: int,
    *,
    is_suspended: bool,
) -> None:
    owner = _build_agent_owner(at, key)
    rows = _list_own_agent_credentials(at, name)
    states = ("suspended",) if is_suspended else ("in force", "not yet")
    chosen = [row for row in rows if row["current"] and row["state"] in states]
    if not chosen:
        other = "narrow" if is_suspended else "resume"
        state = "is not suspended" if is_suspended else "has no active credential"
        raise ConfigError(
            f"{name} {state}. Did you mean `comity agent {other}`? To check its status, run:",
            command=f"comity agent show {name}",
        )
    issued = owner.sign_replacement_credentials(chosen, narrowing)
    # Suspend the old credential indefinitely. If a suspension expired, the broader credential would become valid again.
    old = [row for row in rows if _is_or_will_be_active(row) and (not is_suspended or row["suspended_until"])]
    signed = [*(owner.sign_suspension(row, reason="replaced") for row in old), *issued]
    _publish_and_report(at, "Resumed" if is_suspended else "Restricted", chosen, signed, wait)


def _publish_and_report(
    at: SigningOptions, verb: str, rows: Sequence[AgentCredential], signed: Sequence[SignedRecord], wait: int
) -> None:
    """Publish signed records in order, and print which members have acknowledged the suspensions among them."""
    from comity.node.signing.agents import wait_for_acknowledgments

    signing = at.load_signing_context()
    for record in signed:
        signing.with_coalition(record.header.coalition).deliver(record, None)
    suspensions = [record for record in signed if record.header.kind != "credential"]
    names = {row["coalition"]: row["coalition_name"] for row in rows}
    acknowledgments = [
        {**row, "coalition": names.get(coalition := (record.header.coalition or b"").hex(), coalition)}
        for record, row in zip(suspensions, wait_for_acknowledgments(signing, suspensions, wait), strict=True)
    ]
    agents = sorted({row["subject"] for row in rows})
    new = {record.id.hex() for record in signed}
    issued = [
        row
        for agent in _create_agent_client(at).list_agents()
        for row in agent["credentials"]
        if row["credential"] in new
    ]
    show_lines(
        {"agents": agents, "suspensions": acknowledgments, "credentials": issued},
        at.as_json,
        f"{verb}: {', '.join(agents)}"
        if agents
        else "Nothing was suspended, because no active agents match.",
        *(f"  New permissions in {row['coalition_name']}: {_format_credential_scope(row)}" for row in issued),
        *(f"  {line}" for line in dict.fromkeys(map(_format_acknowledgments, acknowledgments))),
    )
    if wait and not all(row["effective"] for row in acknowledgments):
        raise typer.Exit(NEGATIVE)


def _format_acknowledgments(row: Any) -> str:
    opening = f"In {row['coalition']}, acknowledged by {', '.join(row['acknowledged']) or 'no members'}"
    if not row["missing"]:
        return f"{opening} (all members)."
    opening += f"; waiting for {', '.join(row['missing'])}"
    if row["effective"]:
        return f"{opening}. A quorum has acknowledged the change."
    return f"{opening}. A quorum has not acknowledged the change yet, but this node already enforces it."
