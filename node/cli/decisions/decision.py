"""`comity decision`: list and show permits and refusals, with every vote."""

from __future__ import annotations

from typing import Annotated

import typer

from comity.node.cli.decisions.decision_output import say_decision
from comity.node.cli.decisions.evaluation_traces import say_traces
from comity.node.cli.decisions.intent_output import ID_DIGITS, RUN_DIGITS, slots_of
from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.formatting import minute
from comity.node.cli.terminal.listing import assets_wanted, page_of, show_list
from comity.node.cli.terminal.options import CommonOptions, ListOptions, argument, flag
from comity.node.cli.terminal.output import Console, show, table
from comity.node.cli.terminal.progress import work

app = new_app("decision", "List and inspect decisions (permits and refusals) and their votes.")


@command(
    app,
    "list",
    "comity decision list",
    "comity decision list --asset 'reports/**' --person operator/me",
    in_each=True,
    option_help={
        "data_class": (
            "Only show decisions about assets with this data class. The filter uses the classes that the"
            " assets had when the decision was made."
        ),
        "outcome": (
            "Only show decisions with this outcome: `execute`, `restrict`, or `refuse`. Pass `permitted` to"
            " match both `execute` and `restrict`."
        ),
    },
)
def list_decisions(at: ListOptions) -> None:
    """List the most recent permits and refusals stored on the local node.

    A decision on a partner's step is listed only if one of your own steps has read that step's output. Your
    node does not receive the other decisions on partners' steps.
    """
    page, wanted, own = page_of(at, "decisions"), assets_wanted(at), at.hand().config().member

    def say(out: Console) -> None:
        table(
            out,
            ("ASSETS", "OUTCOME", "TIME", "STEP", "RUN", "DECISION", "INTENT"),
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
            "A partner's decision is listed only after this node receives it along with data that a step"
            " here reads."
        )

    show_list(page, at, say)


@command(
    app,
    "show",
    "comity decision show DECISION",
    "comity decision show INTENT --trace",
    "comity decision show VOTE --trace --json",
)
def show_decision(
    at: CommonOptions,
    named: Annotated[
        str, argument("DECISION", "ID of the decision or its intent, or a prefix of at least 6 characters.")
    ],
    working: Annotated[
        bool,
        flag(
            "--trace",
            "Re-evaluate every vote and show what it was based on: credentials, attestation evidence,"
            " approvals, the request's confidence score (weight), rules, inputs, and any records that"
            " count against the request, such as revocations. With this option, you can also pass the ID of"
            " an undecided intent or a single vote.",
            former="--working",
        ),
    ] = False,
) -> None:
    """Show a decision, including its votes and the reasons for them.

    With --trace, your node re-evaluates the policy for each vote. The command exits with status 1 if a result
    differs from the signed vote, or if a vote cannot be re-evaluated.
    """
    hand = at.hand()
    client = hand.reader()
    wanted = hand.id_of(named, "permit", "refusal", "intent", *(("vote",) if working else ()))
    if not working:
        value = client.decision(wanted)
        show(value, at.as_json, lambda out: say_decision(out, value))
        return
    with work("re-evaluating votes and fetching records from other members", as_json=at.as_json):
        traces = client.workings(wanted)
    decided = client.decision(traces["decision"]) if traces["decision"] else None

    def say(out: Console) -> None:
        say_decision(out, decided) if decided else out.print(f"Intent {traces['intent']}: not decided")
        say_traces(out, traces)

    show({**decided, **traces} if decided else traces, at.as_json, say)
    if traces["votes_missing"] or not all(v["equal"] for w in traces["workings"] for v in w["votes"]):
        raise typer.Exit(NEGATIVE)
