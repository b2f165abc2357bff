"""`comity node status`: prints reachable members, quorum, witnesses and open intents, and waits with `--until`."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Final, Literal

import typer

from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.errors import NEGATIVE, fail
from comity.node.cli.terminal.options import CommonOptions, number
from comity.node.cli.terminal.output import Console, print_json, show, table
from comity.node.cli.terminal.progress import work
from comity.node.cli.terminal.words import counted, short, term, when

if TYPE_CHECKING:
    from comity.node.client import NodeClient
    from comity.node.client.answers import (
        CoalitionStatuses,
        LogStatus,
        MemberStatus,
        Misbehaviour,
        NodeStatus,
    )

app = new_app()

POLL_S: Final = 0.2
WITHIN_S_MAX: Final = 3_600.0
_PRINTED_APART: Final = ("quorum", "node", "engine", "peer", "log", "coalition")


@command(
    app, "status", "comity node status", "comity node status --until all --within 30 --json", in_each=True
)
def status(
    at: CommonOptions,
    until: Annotated[
        Literal["quorum", "all"] | None,
        typer.Option(
            help="Wait until the node runs and votes, and a quorum or all members are reachable. Status 1 if that"
            " takes too long."
        ),
    ] = None,
    within: Annotated[
        float, number(0.0, WITHIN_S_MAX, "Wait at most this long, with --until.", metavar="SECONDS")
    ] = 30.0,
) -> None:
    """Show the state of the node: which members it reaches, whether a decision is possible, and what is open.

    To use the command as a health check, pass only `--json`. It then succeeds as long as the node responds, with any
    number of coalitions and even without a quorum.
    """
    from comity.node.client import NodeError
    from comity.node.core.covered_assets import OUT

    if at.as_json and until is None and not at.coalition and at.hand().home.undecided is not None:
        print_json(_fetch_statuses(at))
        return
    try:
        with work("waiting", as_json=at.as_json) as shown:
            view = awaited_status(at.hand().reader(), until, within if until is not None else 0.0, shown.told)
    except NodeError as exc:
        if exc.code == OUT and until is not None:
            # This coalition decides nothing, however well the others do.
            fail(exc, as_json=at.as_json)
        raise
    is_late = until is not None and not _is_reached(view, until)

    def say(out: Console) -> None:
        _say_status(out, view)
        for coalition in view.get("coalitions_out", ()):
            out.print(f"The coalition {coalition['name']} is out: {coalition['problem']}.")
        if until is not None and is_late:
            _say_late(out, view, until)

    show(view, at.as_json, say)
    if is_late:
        raise typer.Exit(NEGATIVE)


def _fetch_statuses(at: CommonOptions) -> CoalitionStatuses:
    """Fetch every coalition's status. An unavailable one is only listed: the node still serves the others."""
    from comity.node.client import NodeError
    from comity.node.client.coalition_choice import UNKNOWN, label, present
    from comity.node.coalition.memberships import home_coalitions
    from comity.node.core.covered_assets import OUT

    hand = at.hand()
    client, coalitions = hand.reader(), list(home_coalitions(hand.home).values())
    result: CoalitionStatuses = {"statuses": {}, "unavailable": {}}
    for entry in present(coalitions):
        name = label(entry, coalitions)
        try:
            result["statuses"][name] = client.within(entry.coalition or entry.name).status()
        except NodeError as exc:
            # UNKNOWN: the coalition was just joined, and the node has not loaded it yet.
            if exc.code not in (OUT, UNKNOWN):
                raise
            result["unavailable"][name] = exc.message
    return result


def awaited_status(
    client: NodeClient, until: str | None, within_s: float, on_wait: Callable[[str], None] = lambda _: None
) -> NodeStatus:
    """Poll the status until it is as wanted, the node is no member, or time is up. `on_wait` gets each reason."""
    from comity.node.client import NodeNotRunningError
    from comity.node.client.node_errors import NodeStartingError

    deadline = time.monotonic() + within_s
    while True:
        late = time.monotonic() >= deadline
        try:
            state = client.status()
        except NodeNotRunningError as exc:
            # The user may have started the node a moment ago.
            if late and until is not None and isinstance(exc, NodeStartingError):
                raise NodeStartingError(
                    f"not reached within {within_s:g} s: {exc.message}",
                    hint="a node starts slowly on a busy machine. Wait longer, with --within",
                ) from None
            if late:
                raise
            on_wait("waiting for the node to start")
        else:
            if late or until is None or _is_reached(state, until) or not _is_member(state):
                return state
            on_wait(_wait_reason(state, until))
        time.sleep(POLL_S)


def _is_member(status: NodeStatus) -> bool:
    return any(member["self"] for member in status["members"])


def _is_set_back(status: NodeStatus) -> bool:
    return (log := status.get("log")) is not None and log["set_back"]


def _is_reached(status: NodeStatus, until: str) -> bool:
    if not (status["governance_complete"] and status["votes"] and _is_member(status)):
        return False
    if status.get("undecidable"):
        return False
    if until == "quorum":
        return status["quorum_reachable"]
    return status["reachable"] == len(status["members"])


def _wait_reason(status: NodeStatus, until: str) -> str:
    if not status["governance_complete"]:
        return "waiting for taxonomy and policies"
    if _is_set_back(status):
        return "waiting: the node's disk was set back, so no decision is possible"
    if status.get("undecidable") and status["reachable"] >= status["quorum"]:
        return "waiting: members cannot meet, so no decision is possible"
    wanted = status["quorum"] if until == "quorum" else len(status["members"])
    if status["reachable"] < wanted:
        return f"waiting: {counted(status['reachable'], 'member')} reachable, {wanted} are needed"
    if until == "quorum" and not status["quorum_reachable"]:
        return f"waiting: {_votes_missing(status)}"
    return "waiting: the node reads the records of other members, and does not vote yet"


def _quorum_in_words(status: NodeStatus) -> str:
    if status["quorum_reachable"]:
        return "quorum available"
    if status.get("undecidable") and status["reachable"] >= status["quorum"]:
        return "no decision is possible"
    return "no quorum is reachable" if status["reachable"] < status["quorum"] else _votes_missing(status)


def _votes_missing(status: NodeStatus) -> str:
    """Return which members are in reach, but cast votes that do not count. So the others are no quorum."""
    silent = [peer["member"] for peer in status["members"] if peer["connected"] and not peer["counted"]]
    return f"the votes of {', '.join(silent)} do not count, so nothing can be decided"


def _say_late(out: Console, status: NodeStatus, until: str) -> None:
    """Say why the node is not as wanted yet, and what to do next."""
    if not _is_member(status):
        return
    out.print(f"Not reached in time: {_wait_reason(status, until).removeprefix('waiting: ')}.")
    away = [member["member"] for member in status["members"] if not member["connected"]]
    is_in_reach = status["reachable"] >= status["quorum"]
    if is_in_reach and (status.get("undecidable") or (until == "quorum" and not status["quorum_reachable"])):
        out.print("The reason, and what to do: comity node status")
    elif away:
        out.print(f"Ask {', '.join(away)} whether their nodes run: comity node status")
        out.print("If they do, look for the cause here and there: comity node doctor")
    else:
        out.print(
            f"All members are reachable, so wait longer: comity node status --until {until} --within 300"
        )


def _why_no_vote(others: int) -> str:
    """Say why a member's node does not vote yet. `others` are the members whose records it needs."""
    if not others:
        return "The node has just started, and votes in a few seconds."
    return (
        f"The node does not vote yet: first it reads the records of {counted(others, 'other member')}. It never votes"
        " on requests from before it began."
    )


def _say_obstacles(out: Console, status: NodeStatus) -> None:
    if status.get("undecidable"):
        out.print(f"No decision is possible: {status['undecidable']}.")
    for sentence in status.get("meeting", ()):
        out.print(f"Connections: {sentence}.")
    if not status["votes"] and not _is_set_back(status):
        out.print(_why_no_vote(status["quorum"] - 1))
    if not status["governance_complete"]:
        out.print("The taxonomy or the policies have not arrived yet: nothing can be judged.")
    if not status["engine_accepted"]:
        out.print(
            "This version judges by an engine that the coalition does not accept: its votes do not count."
        )


def _how_reached(member: MemberStatus) -> str:
    if relay := member.get("relay"):
        return f"through {relay}"
    return "this node" if member["self"] else "yes" if member["connected"] else "no"


def _say_status(out: Console, status: NodeStatus) -> None:
    out.print(f"{status['node']} has been running since {when(status['started'])}")
    if not _is_member(status):
        out.print(
            f"{status['member']} is not a member of {status['coalition_name']} in epoch"
            f" {status['epoch']}. Its node shows"
            " and exports what it has, and takes part in no decision.",
            "To come back, send your card to a member, which runs: comity coalition admit CARD --out FILE",
        )
        return
    out.print(f"Coalition {status['coalition_name']}, epoch {status['epoch']}: {status['tolerance']}.")
    out.print(
        f"{status['reachable']} of {len(status['members'])} members reachable, a quorum is {status['quorum']}:"
        f" {_quorum_in_words(status)}."
    )
    _say_obstacles(out, status)
    table(
        out,
        ("MEMBER", "REACHABLE", "SINCE", "VERSION"),
        (
            (
                member["member"],
                _how_reached(member),
                when(member["since"]) if member["since"] else "never since this node began",
                # A node that was not restarted since the upgrade may not say it.
                ", ".join(member.get("versions", ())) or "unknown",
            )
            for member in status["members"]
        ),
        "",
    )
    away = [
        member["member"]
        for member in status["members"]
        if not (member["connected"] or member["problem"] or member.get("dials_out"))
    ]
    if away:
        out.print(f"Ask {' and '.join(away)} whether the node runs.")
        out.print("If its address has changed, join with the coalition.toml in its node directory:")
        out.print("  comity coalition join FILE")
    for member in status["members"]:
        if member["problem"]:
            out.print(f"{member['member']}: {member['problem']}.")
            if member["cure"]:
                out.print(f"  {member['cure']}")
        if member["misbehaviour"]["count"]:
            _say_misbehaviour(out, member["member"], member["misbehaviour"], counted=member["counted"])
    for name, proofs in status["misbehaviour_of_others"].items():
        _say_misbehaviour(out, name, proofs, counted=True)
    # The lines above have the problems of members and votes.
    for problem in (
        problem for problem in status.get("problems", ()) if problem["check"] not in _PRINTED_APART
    ):
        out.print(f"Problem: {problem['sentence']}.")
        if problem["command"]:
            out.print(f"  {problem['command']}")
    if log := status.get("log"):
        _say_log(out, log)
    listed = ", ".join(f"{count} {standing}" for standing, count in status["intents"].items())
    out.print(f"Own intents: {listed or 'none'}.")
    for waits in status["waiting"]:
        needs = " and ".join(term(need) for need in waits["needs"])
        out.print(
            f"  {short(waits['intent'])} {waits['standing']}: {' '.join(waits['assets'])}"
            + (f"; needs {needs}" if needs else "")
        )
    if status["waiting"]:
        out.print("`comity waiting` says why, and what to do.")


def _say_log(out: Console, log: LogStatus) -> None:
    out.print(f"Log: {log['summary']}.")
    if failing := [f"{row['witness']} ({row['problem']})" for row in log["witnesses"] if row["problem"]]:
        out.print(f"Witnesses that do not cosign: {', '.join(failing)}.")


def _say_misbehaviour(out: Console, member: str, misbehaviour: Misbehaviour, *, counted: bool) -> None:
    proofs = misbehaviour["proofs"]
    rules = ", ".join(sorted({proof["rule"] for proof in proofs}))
    held = "1 proof is held" if misbehaviour["count"] == 1 else f"{misbehaviour['count']} proofs are held"
    if not counted and rules != "two_histories":
        held += "; its votes do not count towards a quorum until the next configuration version"
    out.print(f"{member} has provably contradicted itself ({rules}): {held}.")
    if "two_histories" in misbehaviour:
        out.print(f"{misbehaviour['two_histories']}.")
    first = short(proofs[0]["id"])
    out.print(f"To let anybody verify this: comity lineage export {first} --out proof.bundle")
