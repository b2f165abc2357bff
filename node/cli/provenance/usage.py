"""The `comity usage` command, which counts governed materializations and signs the counts.

With `--compare`, the command checks a partner's counts against this node's records.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import msgspec
import typer

from comity.libraries.phrases import format_count
from comity.node.cli.provenance.audit import NamesOption
from comity.node.cli.provenance.report_output import PRINTED_FINDINGS_MAX
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.formatting import shorten_id
from comity.node.cli.terminal.options import CommonOptions, declare_option
from comity.node.cli.terminal.output import Console, print_output, print_table
from comity.node.cli.terminal.progress import show_progress
from comity.node.cli.terminal.time_options import SinceOption, UntilOption, parse_period
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.errors import ConfigError

app = create_command_group()


@register_command(
    app,
    "usage",
    "comity usage --since 2026-11-01 --until 2026-11-30 --out november",
    "comity usage --compare november",
    statuses=(
        "Exit status: 0 on success, 1 if a usage statement is not authentic or contradicts your node's"
        " records, or 2 if an option is invalid."
    ),
)
def usage(
    at: CommonOptions,
    since: SinceOption = "",
    until: UntilOption = "",
    out: Annotated[
        Path | None,
        declare_option("DIR", "Also write a signed usage statement to this new directory.", "--out"),
    ] = None,
    compare: Annotated[
        Path | None,
        declare_option("DIR", "Directory containing a usage statement to compare with this node's records."),
    ] = None,
    names: NamesOption = False,
) -> None:
    """Count governed materializations, or check a partner's usage statement.

    The command counts materializations by member, credential, and asset, for example for billing. The counts
    include all of your own organization's asset versions. They include a partner's versions only if your node
    has needed their records.

    With --out, the command writes a usage statement, which is a directory that contains the counts
    (usage.csv), the ID of every counted version (usage.jsonl), and a signed record of the counts.

    If a partner sends you a usage statement as the basis for a bill, check it with --compare. A line in the
    statement is marked as disputed if your node's records contradict it. If your node has a step's intent but
    not its materialization record, it can confirm only that the work was requested and not refused. It cannot
    confirm that the work was done, or verify the row and byte counts.
    """
    from comity.node.audit.report_context import open_report_context
    from comity.node.audit.signed_folder import create_output_folder
    from comity.node.audit.usage import UsageStatement, compute_usage_lines, write_usage_lines

    if compare is not None:
        if since or until or out is not None:
            raise ConfigError(
                "--compare cannot be used with --since, --until, or --out. The period is taken from the"
                " statement."
            )
        _compare_statement(at, compare)
        return
    with (
        open_report_context(at.load_signing_context(), names=names) as source,
        show_progress("reading records", as_json=at.as_json),
    ):
        begin, end = parse_period(since, until, source.history.now)
        lines = compute_usage_lines(source.store, source.history, begin, end)
        if out is not None:
            with create_output_folder(out) as folder:
                write_usage_lines(folder, lines)
                source.sign_report(
                    folder,
                    UsageStatement(claim="usage", **source.build_statement_fields(), since=begin, before=end),
                )

    def print_result(console: Console) -> None:
        cells = (
            (
                line.member,
                line.holder,
                shorten_id(line.credential),
                line.asset,
                line.materializations,
                *("-" if count is None else count for count in (line.rows, line.size)),
            )
            for line in lines
        )
        headers = ("MEMBER", "HOLDER", "CREDENTIAL", "ASSET", "MATERIALIZATIONS", "ROWS", "BYTES")
        print_table(console, headers, cells, "Nothing was written in this period.")
        if out is not None:
            console.print(
                f"Wrote a signed statement to {out}. The payer can check it with:",
                f"  comity usage --compare {quote_for_shell(out)}",
            )

    value = {"since": begin, "before": end, "lines": [line.to_summary_dict() for line in lines]}
    print_output(value | {"folder": str(out or "")}, at.as_json, print_result)


def _compare_statement(at: CommonOptions, folder: Path) -> None:

    from comity.attestation.bundles.roots import Roots
    from comity.node.audit.report_context import open_report_context
    from comity.node.audit.signed_folder import STATEMENT_FILE, decode_report_json, verify_folder_statement
    from comity.node.audit.usage import UsageStatement, find_usage_disputes, read_usage_lines

    with (
        open_report_context(at.load_signing_context(), names=False) as source,
        show_progress("comparing", as_json=at.as_json),
    ):
        # Pin the coalition's first epoch, because the statement may predate the latest epoch.
        coalition_id = source.store.coalition
        statement, _ = verify_folder_statement(folder, Roots(coalition_id, 0, coalition_id, "", 0))
        if statement.claim != "usage":
            raise ConfigError(
                f"{folder} is an audit report, not a usage statement. Check it with `comity verify` instead."
            )
        lines = read_usage_lines(folder, statement)
        claim = decode_report_json((folder / STATEMENT_FILE).read_bytes(), UsageStatement, STATEMENT_FILE)
        disputed, requested_only = find_usage_disputes(source.store, source.history, claim, lines)
    total = sum(line.materializations for line in lines)

    def print_result(out: Console) -> None:
        out.print(
            f"{claim.member} reports {format_count(total, 'materialization')} in {format_count(len(lines), 'line')}."
        )
        if requested_only:
            out.print(
                f"For {requested_only} of those materializations, this node has only the request, so it cannot"
                " compare row or byte counts."
            )
        for dispute in disputed:
            out.print(f"Disputed: {dispute.asset}, under credential {shorten_id(dispute.credential)}")
            for record, reason in list(dispute.records.items())[:PRINTED_FINDINGS_MAX]:
                out.print(f"  {record}: {reason}")
            if len(dispute.records) > PRINTED_FINDINGS_MAX:
                out.print(
                    f"  ... and {len(dispute.records) - PRINTED_FINDINGS_MAX} more. Use --json to list them."
                )
        out.print(f"Disputed lines: {len(disputed)}.")

    value = {"member": claim.member, "materializations": total, "only_requested": requested_only}
    print_output(value | {"disputed": msgspec.to_builtins(disputed)}, at.as_json, print_result)
    if disputed:
        raise typer.Exit(NEGATIVE)
