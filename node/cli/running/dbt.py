"""The `comity dbt` command, which runs a dbt command under permits. `steps/dbt_command/` does the work."""

from __future__ import annotations

import sys
from contextlib import nullcontext, redirect_stdout
from typing import TYPE_CHECKING, Annotated, Final, Literal

import typer

from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.options import (
    CommonOptions,
    RunCredentialOption,
    TicketOption,
    declare_argument,
    declare_number_option,
    declare_option,
    find_step_node_directory,
)
from comity.node.cli.terminal.output import print_json

if TYPE_CHECKING:
    from comity.node.client.version_responses import DbtReport

app = create_command_group()

_EXIT_STATUS_HELP: Final = (
    "[bold]Exit status:[/bold] As for dbt: 0 success; 1 a model or test failed, or Comity stopped it;"
    " 2 invalid option, project, or subcommand."
)


@register_command(
    app,
    "dbt",
    "comity dbt build",
    "comity dbt --purpose reporting --wait 600 build -s +partner_export -t prod",
    statuses=_EXIT_STATUS_HELP,
    forwards_arguments=True,
)
def run_dbt(
    at: CommonOptions,
    arguments: Annotated[
        list[str], declare_argument("COMMAND", "dbt's subcommand, followed by dbt's own arguments.")
    ],
    purpose: Annotated[
        str, declare_option("NAME", "Purpose of the run. Defaults to the node's setting.")
    ] = "",
    wait: Annotated[
        int, declare_number_option(0, 3_600, "Maximum time to wait for the decision.", metavar="SECONDS")
    ] = 60,
    unbound_reads: Annotated[
        Literal["declared", "allow"],
        declare_option(
            "MODE", "Pass `allow` to use tables whose records have gaps, except as inputs of an export."
        ),
    ] = "declared",
    credential: RunCredentialOption = "",
    ticket: TicketOption = None,
) -> None:
    """Run dbt with your policy enforced, and record each model that it builds.

    Use `comity dbt build` in place of `dbt build`. The same goes for run, seed, snapshot, test, and retry.
    Subcommands that build no models run unchanged, and clone runs only in a preview. Put Comity's options before
    the subcommand, and dbt's options after it.

    A refused or deferred model fails like any other model, and appears in run_results.json with the reason. With
    --json, Comity prints a report to stdout, and dbt's output goes to stderr. See docs/dbt.md.
    """
    from comity.node.dev.dbt_project import load_dbt_function

    home = find_step_node_directory(at.home)
    if credential and home is not None:
        credential = at.load_signing_context().resolve_record_id(credential, "credential")
    with redirect_stdout(sys.stderr) if at.as_json else nullcontext():
        report: DbtReport = load_dbt_function("command")(
            arguments,
            home,
            purpose=purpose,
            credential=credential,
            ticket=str(ticket.absolute()) if ticket else None,
            wait_s=float(wait),
            is_waived=unbound_reads == "allow",
        )
    if at.as_json:
        print_json(report)
    raise typer.Exit(report["status"])
