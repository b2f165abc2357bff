"""Implements `comity decision`, which lists and shows permits and refusals with their votes."""

from __future__ import annotations

from typing import Annotated

import typer

from comity.node.cli.decisions.decision_output import print_decision
from comity.node.cli.decisions.evaluation_traces import print_evaluation_traces
from comity.node.cli.decisions.intent_output import ID_DIGITS, RUN_DIGITS, format_asset_partitions
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.formatting import format_time_to_minute
from comity.node.cli.terminal.listing import fetch_page, resolve_asset_pattern, show_list
from comity.node.cli.terminal.options import CommonOptions, ListOptions, declare_argument, declare_flag
from comity.node.cli.terminal.output import Console, print_output, print_table
from comity.node.cli.terminal.progress import show_progress

app = create_command_group("decision", "List and inspect decisions (permits and refusals) and their votes.")


@register_command(
    app,
    "list",
    "comity decision list",
    "comity decision list --asset 'reports/**' --person operator/me",
    per_coalition=True,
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
    page = fetch_page(at, "decisions")
    asset_pattern = resolve_asset_pattern(at)
    own_member = at.load_signing_context().read_config().member

    def print_decisions(out: Console) -> None:
        print_table(
            out,
            ("ASSETS", "OUTCOME", "TIME", "STEP", "RUN", "DECISION", "INTENT"),
            (
                (
                    format_asset_partitions(row["slots"], asset_pattern, own_member),
                    row["outcome"],
                    format_time_to_minute(row["t"]),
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

    show_list(page, at, print_decisions)


@register_command(
    app,
    "show",
    "comity decision show DECISION",
    "comity decision show INTENT --trace",
    "comity decision show VOTE --trace --json",
    has_details=True,
)
def show_decision(
    at: CommonOptions,
    named: Annotated[
        str,
        declare_argument(
            "DECISION", "ID of the decision or its intent, or a prefix of at least 6 characters."
        ),
    ],
    working: Annotated[
        bool,
        declare_flag(
            "--trace",
            "Re-evaluate every vote and show what it was based on: credentials, attestation evidence,"
            " approvals, the request's confidence score (weight), rules, inputs, and any records that"
            " count against the request, such as revocations. With this option, you can also pass the ID of"
            " an undecided intent or a single vote.",
        ),
    ] = False,
) -> None:
    """Show a decision, including its votes and the reasons for them.

    With --trace, your node re-evaluates the policy for each vote. The command exits with status 1 if a result
    differs from the signed vote, or if a vote cannot be re-evaluated.
    """
    signing = at.load_signing_context()
    client = signing.create_reader_client()
    record_id = signing.resolve_record_id(
        named, "permit", "refusal", "intent", *(("vote",) if working else ())
    )
    if not working:
        value = client.get_decision(record_id)
        print_output(value, at.as_json, lambda out: print_decision(out, value))
        return
    with show_progress("re-evaluating votes and fetching records from other members", as_json=at.as_json):
        traces = client.get_evaluation_traces(record_id)
    decision = client.get_decision(traces["decision"]) if traces["decision"] else None

    def print_decision_and_traces(out: Console) -> None:
        print_decision(out, decision) if decision else out.print(f"Intent {traces['intent']}: not decided")
        print_evaluation_traces(out, traces)

    print_output({**decision, **traces} if decision else traces, at.as_json, print_decision_and_traces)
    if traces["votes_missing"] or not all(v["equal"] for w in traces["workings"] for v in w["votes"]):
        raise typer.Exit(NEGATIVE)
