"""The `comity node status` command, which shows reachable members, quorum, witnesses, and open intents.

With `--until`, the command waits for a quorum or for all members to be reachable.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Final, Literal

import typer

from comity.libraries.phrases import format_count
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import NEGATIVE, exit_with_error
from comity.node.cli.terminal.formatting import format_reason, format_time, shorten_id
from comity.node.cli.terminal.options import CommonOptions, declare_number_option
from comity.node.cli.terminal.output import Console, print_json, print_output, print_table
from comity.node.cli.terminal.progress import show_progress

if TYPE_CHECKING:
    from comity.node.client import NodeClient
    from comity.node.client.responses import (
        CoalitionStatuses,
        LogStatus,
        MemberMisbehavior,
        MemberStatus,
        NodeStatus,
    )

app = create_command_group()

POLL_INTERVAL_S: Final = 0.2
WITHIN_S_MAX: Final = 3_600.0
_CHECKS_PRINTED_SEPARATELY: Final = ("quorum", "node", "engine", "peer", "log", "coalition")


@register_command(
    app,
    "status",
    "comity node status",
    "comity node status --until all --within 30 --json",
    per_coalition=True,
    has_details=True,
)
def status(
    at: CommonOptions,
    until: Annotated[
        Literal["quorum", "all"] | None,
        typer.Option(
            help=(
                "Wait until the node is running, is able to vote, and can reach a quorum of members"
                " (`quorum`) or every member (`all`). Exits with status 1 on timeout."
            )
        ),
    ] = None,
    within: Annotated[
        float,
        declare_number_option(
            0.0, WITHIN_S_MAX, "With --until, the maximum time to wait.", metavar="SECONDS"
        ),
    ] = 30.0,
) -> None:
    """Show the node's status: its problems, its open intents, and which partners it can reach.

    For a health check, run `comity node status --json` with no other options. This check succeeds whenever
    the node responds, even if a quorum is unavailable, and it works for any number of coalitions.
    """
    from comity.node.client import NodeError
    from comity.node.core.covered_assets import GOVERNANCE_MISSING

    if (
        at.as_json
        and until is None
        and not at.coalition
        and at.load_signing_context().home.selection_error is not None
    ):
        print_json(_fetch_statuses(at))
        return
    try:
        with show_progress("waiting", as_json=at.as_json) as progress:
            node_status = wait_for_status(
                at.load_signing_context().create_reader_client(),
                until,
                within if until is not None else 0.0,
                progress.update,
            )
    except NodeError as exc:
        if exc.code == GOVERNANCE_MISSING and until is not None:
            # This coalition can't decide anything, regardless of the state of the other coalitions.
            exit_with_error(exc, as_json=at.as_json)
        raise
    timed_out = until is not None and not _is_wait_condition_met(node_status, until)

    def print_result(out: Console) -> None:
        _print_node_status(out, node_status)
        for coalition in node_status["coalitions_out"]:
            out.print(f"Coalition {coalition['name']} is unavailable: {coalition['problem']}")
        if until is not None and timed_out:
            _print_timeout_advice(out, node_status, until)

    print_output(node_status, at.as_json, print_result)
    if timed_out:
        raise typer.Exit(NEGATIVE)


def _fetch_statuses(at: CommonOptions) -> CoalitionStatuses:
    """Fetch the status of each of the node's coalitions.

    An unavailable coalition is listed instead of raising an error, because the node still serves the others.
    """
    from comity.node.client import NodeError
    from comity.node.client.coalition_choice import (
        UNKNOWN_COALITION_CODE,
        filter_active_coalitions,
        get_coalition_label,
    )
    from comity.node.coalition.memberships import list_all_coalitions
    from comity.node.core.covered_assets import GOVERNANCE_MISSING

    signing = at.load_signing_context()
    client = signing.create_reader_client()
    coalitions = list(list_all_coalitions(signing.home).values())
    result: CoalitionStatuses = {"statuses": {}, "unavailable": {}}
    for entry in filter_active_coalitions(coalitions):
        name = get_coalition_label(entry, coalitions)
        try:
            result["statuses"][name] = client.with_coalition(entry.coalition or entry.name).get_status()
        except NodeError as exc:
            # `UNKNOWN_COALITION_CODE` means that the coalition was just joined and the node hasn't loaded it yet.
            if exc.code not in (GOVERNANCE_MISSING, UNKNOWN_COALITION_CODE):
                raise
            result["unavailable"][name] = exc.message
    return result


def wait_for_status(
    client: NodeClient, until: str | None, within_s: float, on_wait: Callable[[str], None] = lambda _: None
) -> NodeStatus:
    """Poll a node's status until the condition given with `--until` is met, and return the latest status.

    Polling also stops after `within_s` seconds, or if the node isn't a member of the coalition. Before each retry, the
    callback `on_wait` receives the reason for waiting.
    """
    from comity.node.client import NodeNotRunningError
    from comity.node.client.node_errors import NodeStartingError

    deadline = time.monotonic() + within_s
    while True:
        timed_out = time.monotonic() >= deadline
        try:
            state = client.get_status()
        except NodeNotRunningError as exc:
            # The node may have been started only a moment ago.
            if timed_out and until is not None and isinstance(exc, NodeStartingError):
                raise NodeStartingError(
                    f"Timed out after {within_s:g} seconds: {exc.message}",
                    hint="A node can be slow to start on a busy machine. Use --within to wait longer.",
                ) from None
            if timed_out:
                raise
            on_wait("waiting for the node to start")
        else:
            if timed_out or until is None or _is_wait_condition_met(state, until) or not _is_member(state):
                return state
            on_wait(f"waiting: {_describe_wait_reason(state, until)}")
        time.sleep(POLL_INTERVAL_S)


def _is_member(status: NodeStatus) -> bool:
    return any(member["self"] for member in status["members"])


def _is_disk_reverted(status: NodeStatus) -> bool:
    return (log := status["log"]) is not None and log["set_back"]


def _is_wait_condition_met(status: NodeStatus, until: str) -> bool:
    if not (status["governance_complete"] and status["votes"] and _is_member(status)):
        return False
    if status.get("undecidable"):
        return False
    if until == "quorum":
        return status["quorum_reachable"]
    return status["reachable"] == len(status["members"])


def _describe_wait_reason(status: NodeStatus, until: str) -> str:
    if not status["governance_complete"]:
        return "the node has not received the taxonomy and policies yet"
    if _is_disk_reverted(status):
        return "the node's disk was reverted to an earlier state, so no decisions can be made"
    if status.get("undecidable") and status["reachable"] >= status["quorum"]:
        return "some members cannot connect to each other, so no decisions can be made"
    required = status["quorum"] if until == "quorum" else len(status["members"])
    if status["reachable"] < required:
        return f"{format_count(status['reachable'], 'member')} reachable, {required} required"
    if until == "quorum" and not status["quorum_reachable"]:
        return _describe_uncounted_votes(status)
    return "the node is still syncing records from other members and cannot vote yet"


def _describe_quorum(status: NodeStatus) -> str:
    if status["quorum_reachable"]:
        return "quorum available"
    if status.get("undecidable") and status["reachable"] >= status["quorum"]:
        return "no decisions can be made"
    return (
        "quorum unavailable" if status["reachable"] < status["quorum"] else _describe_uncounted_votes(status)
    )


def _describe_uncounted_votes(status: NodeStatus) -> str:
    """Return a message that names the connected members whose votes aren't being counted.

    The message explains that no decisions can be made as a result.
    """
    uncounted_members = [
        peer["member"] for peer in status["members"] if peer["connected"] and not peer["counted"]
    ]
    return f"votes from {', '.join(uncounted_members)} are not being counted, so no decisions can be made"


def _print_timeout_advice(out: Console, status: NodeStatus, until: str) -> None:
    """Print why waiting for the `until` condition timed out, and what to do next."""
    if not _is_member(status):
        return
    out.print(f"Timed out: {_describe_wait_reason(status, until)}.")
    unreachable_members = [member["member"] for member in status["members"] if not member["connected"]]
    is_quorum_connected = status["reachable"] >= status["quorum"]
    if is_quorum_connected and (
        status.get("undecidable") or (until == "quorum" and not status["quorum_reachable"])
    ):
        out.print("To see the cause and how to fix it, run:", "  comity node status")
    elif unreachable_members:
        out.print(
            f"Ask {', '.join(unreachable_members)} to check that their nodes are running:",
            "  comity node status",
        )
        out.print("If they are running, diagnose the problem on both sides with:", "  comity node doctor")
    else:
        out.print(
            "All members are reachable, so try waiting longer:",
            f"  comity node status --until {until} --within 300",
        )


def _explain_not_voting(members_to_sync: int) -> str:
    """Explain why a member's node isn't voting yet.

    `members_to_sync` is the number of other members whose records the node needs first.
    """
    if not members_to_sync:
        return "The node has just started, and will be ready in a few seconds."
    return (
        "The node cannot vote until it has synced records from"
        f" {format_count(members_to_sync, 'other member')}. It will"
        " not vote on requests made before it started."
    )


def _print_voting_blockers(out: Console, status: NodeStatus) -> None:
    if status.get("undecidable"):
        out.print(f"No decisions can be made: {status['undecidable']}")
    for message in status["meeting"]:
        out.print(f"Connections: {message}")
    if not status["votes"] and not _is_disk_reverted(status):
        out.print(_explain_not_voting(status["quorum"] - 1))
    if not status["governance_complete"]:
        out.print("The node has not received the taxonomy or policies yet, so it cannot evaluate any steps.")
    if not status["engine_accepted"]:
        out.print(
            "This version of Comity uses a policy engine that the coalition does not accept, so this node's"
            " votes are ignored."
        )


def _describe_reachability(member: MemberStatus) -> str:
    if relay := member["relay"]:
        return f"via {relay}"
    return "this node" if member["self"] else "yes" if member["connected"] else "no"


def _print_node_status(out: Console, status: NodeStatus) -> None:
    # The quorum and the list of members say nothing about a working node that has no partners.
    is_alone = len(status["members"]) == 1 and _is_member(status) and status["quorum_reachable"]
    if out.is_brief and is_alone:
        out.print(f"The node for {status['member']} has been running since {format_time(status['started'])}.")
        _print_voting_blockers(out, status)
        _print_problems(out, status)
        if (log := status["log"]) and (log["witnesses"] or log["set_back"]):
            _print_log_status(out, log)
        _print_intent_summary(out, status)
        return
    out.print(f"{status['node']} has been running since {format_time(status['started'])}")
    if not _is_member(status):
        out.print(
            f"{status['member']} is not a member of {status['coalition_name']} in epoch {status['epoch']}."
            " The node can still show and export its existing records, but it does not vote.",
            "To rejoin, send your card file to a member and ask them to run:",
            "  comity coalition admit CARD --out FILE",
        )
        return
    out.print(f"Coalition {status['coalition_name']}, epoch {status['epoch']}: {status['tolerance']}.")
    out.print(
        f"{status['reachable']} of {format_count(len(status['members']), 'member')} reachable"
        f" ({status['quorum']} required for a quorum): {_describe_quorum(status)}."
    )
    _print_voting_blockers(out, status)
    print_table(
        out,
        ("MEMBER", "REACHABLE", "SINCE", "VERSION"),
        (
            (
                member["member"],
                _describe_reachability(member),
                format_time(member["since"]) if member["since"] else "not seen since this node started",
                # A node that hasn't been restarted since an upgrade may not report versions.
                ", ".join(member.get("versions", ())) or "unknown",
            )
            for member in status["members"]
        ),
        "",
    )
    unreachable_members = [
        member["member"]
        for member in status["members"]
        if not (member["connected"] or member["problem"] or member["dials_out"])
    ]
    if unreachable_members:
        out.print(f"Ask {' and '.join(unreachable_members)} to check that their node is running.")
        out.print(
            "If a member's address has changed, get the coalition.toml file from its node directory and run:"
        )
        out.print("  comity coalition join FILE")
    _print_problems(out, status)
    if log := status["log"]:
        _print_log_status(out, log)
    _print_intent_summary(out, status)


def _print_problems(out: Console, status: NodeStatus) -> None:
    for member in status["members"]:
        if member["problem"]:
            out.print(f"{member['member']}: {member['problem']}")
            if member["cure"]:
                out.print(f"  {member['cure']}")
        if member["misbehaviour"]["count"]:
            _print_misbehavior(out, member["member"], member["misbehaviour"], counted=member["counted"])
    for name, proofs in status["misbehaviour_of_others"].items():
        _print_misbehavior(out, name, proofs, counted=True)
    # Problems with members and votes have already been printed above.
    for problem in (
        problem
        for problem in status.get("problems", ())
        if problem["check"] not in _CHECKS_PRINTED_SEPARATELY
    ):
        out.print(f"Problem: {problem['sentence']}")
        if problem["command"]:
            out.print(f"  {problem['command']}")


def _print_intent_summary(out: Console, status: NodeStatus) -> None:
    intent_counts = ", ".join(
        f"{count} {intent_status}" for intent_status, count in status["intents"].items()
    )
    out.print(f"Your organization's intents: {intent_counts or 'none'}.")
    for waiting_intent in status["waiting"]:
        needs = " and ".join(format_reason(need) for need in waiting_intent["needs"])
        out.print(
            f"  {shorten_id(waiting_intent['intent'])} {waiting_intent['standing']}:"
            f" {' '.join(waiting_intent['assets'])}" + (f"; requires {needs}" if needs else "")
        )
    if status["waiting"]:
        out.print("Run `comity waiting` to see why these intents are waiting and what to do.")


def _print_log_status(out: Console, log: LogStatus) -> None:
    out.print(f"Log: {log['summary']}")
    if failing := [f"{row['witness']} ({row['problem']})" for row in log["witnesses"] if row["problem"]]:
        out.print(f"Witnesses that are not cosigning the log: {', '.join(failing)}.")


def _print_misbehavior(out: Console, member: str, misbehavior: MemberMisbehavior, *, counted: bool) -> None:
    proofs = misbehavior["proofs"]
    rules = ", ".join(sorted({proof["rule"] for proof in proofs}))
    proof_summary = (
        "This node has 1 proof"
        if misbehavior["count"] == 1
        else f"This node has {misbehavior['count']} proofs"
    )
    if not counted and rules != "two_histories":
        proof_summary += (
            ". The member's votes do not count toward a quorum until the next configuration version (epoch)"
        )
    out.print(f"{member} has signed contradictory records ({rules}). {proof_summary}.")
    if "two_histories" in misbehavior:
        out.print(f"{misbehavior['two_histories'].removesuffix('.')}.")
    first = shorten_id(proofs[0]["id"])
    out.print(
        "To export a proof that anyone can verify, run:",
        f"  comity lineage export {first} --out proof.bundle",
    )
