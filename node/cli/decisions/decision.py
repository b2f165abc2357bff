"""`comity decision`: list and show permits and refusals, with every vote."""

from __future__ import annotations

from typing import Annotated

import typer

from comity.node.cli.decisions.decision_words import say_decision
from comity.node.cli.decisions.evaluation_traces import say_traces
from comity.node.cli.decisions.intent_words import ID_DIGITS, RUN_DIGITS, slots_of
from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.listing import assets_wanted, page_of, show_list
from comity.node.cli.terminal.options import CommonOptions, ListOptions, argument, flag
from comity.node.cli.terminal.output import Console, show, table
from comity.node.cli.terminal.progress import work
from comity.node.cli.terminal.words import minute

app = new_app("decision", "List and show permits and refusals, with every vote.")


@command(
    app,
    "list",
    "comity decision list",
    "comity decision list --asset 'reports/**' --person operator/me",
    in_each=True,
)
def list_decisions(at: ListOptions) -> None:
    """List the newest permits and refusals that the local node holds.

    A partner's decision reaches this node together with its output, if that output is read here. Other decisions of
    partners do not.
    """
    page, wanted, own = page_of(at, "decisions"), assets_wanted(at), at.hand().config().member

    def say(out: Console) -> None:
        table(
            out,
            ("ASSETS", "OUTCOME", "AT", "STEP", "RUN", "DECISION", "INTENT"),
            (
                (
                    slots_of(row["slots"], wanted, own),
                    row["outcome"],
                    minute(row["t"]),
                    row["step"],
                    row["run"][:RUN_DIGITS],
                    row["decision"][:ID_DIGITS],
                    row["intent"][:ID_DIGITS],
                )
                for row in page.rows
            ),
            "No decisions.",
        )
        out.print(
            "Partners' decisions are listed once they have reached this node, together with data that is read "
            "here."
        )

    show_list(page, at, say)


@command(
    app,
    "show",
    "comity decision show DECISION",
    "comity decision show INTENT --working",
    "comity decision show VOTE --working --json",
)
def show_decision(
    at: CommonOptions,
    named: Annotated[
        str, argument("DECISION", "The id of the decision or of its intent, or at least its first 6 digits.")
    ],
    working: Annotated[
        bool,
        flag(
            "--working",
            "Judge every vote again, and show its evaluation trace: credentials, evidence, approvals, weights, "
            "rules, inputs and adverse records. Also works for an intent without a decision, and for one "
            "vote.",
        ),
    ] = False,
) -> None:
    """Show one decision, with its votes and their reasons.

    With --working the status is 1 if a vote differs from what is judged here, or cannot be judged again.
    """
    hand = at.hand()
    client = hand.reader()
    wanted = hand.id_of(named, "permit", "refusal", "intent", *(("vote",) if working else ()))
    if not working:
        value = client.decision(wanted)
        show(value, at.as_json, lambda out: say_decision(out, value))
        return
    with work("the node judges again, and fetches what other members hold", as_json=at.as_json):
        traces = client.workings(wanted)
    decided = client.decision(traces["decision"]) if traces["decision"] else None

    def say(out: Console) -> None:
        say_decision(out, decided) if decided else out.print(f"Intent {traces['intent']}: not decided")
        say_traces(out, traces)

    show({**decided, **traces} if decided else traces, at.as_json, say)
    if traces["votes_missing"] or not all(v["equal"] for w in traces["workings"] for v in w["votes"]):
        raise typer.Exit(NEGATIVE)
