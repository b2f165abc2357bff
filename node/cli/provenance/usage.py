"""`comity usage`: count governed materializations, sign the count, and check a partner's count with `--compare`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import msgspec
import typer

from comity.node.cli.provenance.audit import NamesOption
from comity.node.cli.provenance.report_output import SAID_MAX
from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.formatting import counted, short
from comity.node.cli.terminal.options import CommonOptions, option
from comity.node.cli.terminal.output import Console, show, table
from comity.node.cli.terminal.progress import work
from comity.node.cli.terminal.time_options import SinceOption, UntilOption, period_of
from comity.node.messages.escaping import word
from comity.protocol.errors import ConfigError

app = new_app()


@command(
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
        Path | None, option("DIR", "Also write a signed usage statement to this new directory.", "--out")
    ] = None,
    compare: Annotated[
        Path | None,
        option("DIR", "Directory containing a usage statement to compare with this node's records."),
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
    from comity.node.audit.report_context import sources
    from comity.node.audit.signed_folder import new_folder
    from comity.node.audit.usage import UsageStatement, lines_of, write_lines

    if compare is not None:
        if since or until or out is not None:
            raise ConfigError(
                "--compare cannot be used with --since, --until, or --out. The period is taken from the"
                " statement."
            )
        _compare(at, compare)
        return
    with sources(at.hand(), names=names) as source, work("reading records", as_json=at.as_json):
        begin, end = period_of(since, until, source.past.now)
        lines = lines_of(source.store, source.past, begin, end)
        if out is not None:
            with new_folder(out) as folder:
                write_lines(folder, lines)
                source.sign(
                    folder, UsageStatement(claim="usage", **source.heading(), since=begin, before=end)
                )

    def say(console: Console) -> None:
        cells = (
            (
                line.member,
                line.holder,
                short(line.credential),
                line.asset,
                line.materializations,
                *("-" if count is None else count for count in (line.rows, line.size)),
            )
            for line in lines
        )
        heads = ("MEMBER", "HOLDER", "CREDENTIAL", "ASSET", "MATERIALIZATIONS", "ROWS", "BYTES")
        table(console, heads, cells, "Nothing was written in this period.")
        if out is not None:
            console.print(
                f"Wrote a signed statement to {out}. The payer can check it with:",
                f"  comity usage --compare {word(out)}",
            )

    value = {"since": begin, "before": end, "lines": [line.figures() for line in lines]}
    show(value | {"folder": str(out or "")}, at.as_json, say)


def _compare(at: CommonOptions, folder: Path) -> None:

    from comity.attestation.bundles.roots import Roots
    from comity.node.audit.report_context import sources
    from comity.node.audit.signed_folder import STATEMENT, decoded, verified_statement
    from comity.node.audit.usage import UsageStatement, disputes, read_lines

    with sources(at.hand(), names=False) as source, work("comparing", as_json=at.as_json):
        # The statement may be older than the newest epoch.
        first = source.store.coalition
        statement, _ = verified_statement(folder, Roots(first, 0, first, "", 0))
        if statement.claim != "usage":
            raise ConfigError(
                f"{folder} is an audit report, not a usage statement. Check it with `comity verify` instead."
            )
        lines = read_lines(folder, statement)
        claim = decoded((folder / STATEMENT).read_bytes(), UsageStatement, STATEMENT)
        disputed, requested = disputes(source.store, source.past, claim, lines)
    total = sum(line.materializations for line in lines)

    def say(out: Console) -> None:
        out.print(
            f"{claim.member} reports {counted(total, 'materialization')} in {counted(len(lines), 'line')}."
        )
        if requested:
            out.print(
                f"For {requested} of those materializations, this node has only the request, so it cannot"
                " compare row or byte counts."
            )
        for dispute in disputed:
            out.print(f"Disputed: {dispute.asset}, under credential {short(dispute.credential)}")
            for record, why in list(dispute.records.items())[:SAID_MAX]:
                out.print(f"  {record}: {why}")
            if len(dispute.records) > SAID_MAX:
                out.print(f"  ... and {len(dispute.records) - SAID_MAX} more. Use --json to list them.")
        out.print(f"Disputed lines: {len(disputed)}.")

    value = {"member": claim.member, "materializations": total, "only_requested": requested}
    show(value | {"disputed": msgspec.to_builtins(disputed)}, at.as_json, say)
    if disputed:
        raise typer.Exit(NEGATIVE)
