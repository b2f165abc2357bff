"""The `comity pool` command, which sends one query to all sites and prints or saves the pooled result.

This module also implements `--tables` and `--explain`.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec
import typer

from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import DEFERRED, EXIT_STATUS_HELP
from comity.node.cli.terminal.formatting import format_time_to_minute, shorten_id
from comity.node.cli.terminal.invocation import VerbatimText
from comity.node.cli.terminal.options import (
    CommonOptions,
    ForceOption,
    RunCredentialOption,
    declare_argument,
    declare_flag,
    declare_number_option,
    declare_option,
    require_unused_path,
)
from comity.node.cli.terminal.output import (
    Console,
    print_json,
    print_output,
    print_table,
    print_to_stderr,
    show_lines,
)
from comity.node.client.problems import RequestRefusedError, format_truncated_list
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.client import NodeClient
    from comity.node.client.pool_schemas import CollectResponse, OfferedTable
    from comity.steps.pooling.requester import PoolOptions, PoolResult

PRINTED_ROWS_MAX: Final = 200
"""The maximum number of rows that are printed when the result is also written to a file."""

app = create_command_group()

ProofOption = Annotated[
    Path | None,
    declare_option(
        "FILE",
        "Write a proof that can be checked with `comity verify`. The proof contains each site's response.",
        "--proof",
    ),
]
AssetOption = Annotated[
    str,
    declare_option(
        "NAME",
        "Also store the result as a governed asset with this name, in COMITY_STORE or the `data` directory.",
        "--asset",
    ),
]
WaitOption = Annotated[
    int,
    declare_number_option(
        0,
        3_600,
        "Number of seconds to wait for sites that are offline or whose responses are pending.",
        "--wait",
    ),
]
DescribeOption = Annotated[
    str,
    declare_option(
        "TABLE",
        "Instead of running a SELECT statement, generate descriptive statistics for this table, like the"
        ' "Table 1" of a clinical study.',
        "--describe",
    ),
]
ColumnsOption = Annotated[
    list[str] | None,
    declare_option(
        "NAMES",
        "With --describe: comma-separated list of columns to include. Defaults to all columns.",
        "--columns",
    ),
]
ByOption = Annotated[
    str,
    declare_option(
        "KEY",
        "With --describe: the column to group by. The coalition's policy must list it as one of the"
        " table's keys.",
        "--by",
    ),
]
PartialOption = Annotated[
    bool,
    declare_flag(
        "--partial",
        "Combine the available responses even if some sites have not responded. If a site's response is"
        " missing, none of the resulting aggregates is exact.",
    ),
]
PurposeOption = Annotated[
    str,
    declare_option(
        "NAME",
        "Purpose of the query, such as research. Defaults to the purpose configured for the node or the"
        " coalition.",
    ),
]


@register_command(
    app,
    "pool",
    "comity pool --tables",
    "comity pool --describe visits --by sex --out table1.csv",
    'comity pool "SELECT ward, count(DISTINCT patient_id) AS patients, avg(days) FROM visits GROUP BY ALL"',
    'comity pool "SELECT sex, median(days) FROM visits GROUP BY sex" --out days.csv --proof days.proof',
    statuses=(
        f"{EXIT_STATUS_HELP} The command exits with status {DEFERRED} if a site has not responded yet or a quorum is"
        " unavailable."
    ),
)
def pool(
    at: CommonOptions,
    sql: Annotated[
        str, declare_argument("SQL", "A single SELECT statement that queries one offered table.")
    ] = "",
    describe: DescribeOption = "",
    by: ByOption = "",
    columns: ColumnsOption = None,
    tables: Annotated[
        bool,
        declare_flag("--tables", "List the available tables, their columns, and the sites that offer them."),
    ] = False,
    explain: Annotated[
        bool, declare_flag("--explain", "Show what each site would run, without sending the query.")
    ] = False,
    sites: Annotated[
        list[str] | None,
        declare_option("MEMBERS", "Comma-separated list of sites to query. Defaults to all sites."),
    ] = None,
    partial: PartialOption = False,
    by_site: Annotated[bool, declare_flag("--by-site", "Also show the aggregates for each site.")] = False,
    out: Annotated[
        Path | None, declare_option("FILE", "Write the result to this CSV or Parquet file.", "--out")
    ] = None,
    proof: ProofOption = None,
    asset: AssetOption = "",
    purpose: PurposeOption = "",
    wait: WaitOption = 0,
    credential: RunCredentialOption = "",
    force: ForceOption = False,
) -> None:
    """Send a query to every site that offers a table, and pool their responses.

    Sites send only counts and sums, and withhold any that are based on too few people. If a site withholds
    part of a count, the total is shown as a range. If a site has not responded at all, the command reports
    that site and does not show a result. Rerun the command to collect any responses that have arrived in the
    meantime.

    Every member of the coalition can read your SQL. This command requires Comity's `tables` and `duckdb` pip
    extras.
    """
    from comity.node.client import pool_client

    # Arrow imports NumPy, whose idle OpenBLAS threads would otherwise busy-wait.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    client = _create_client(at)
    if tables or not (sql or describe or by or columns):
        offered = pool_client.list_offered_tables(client)
        print_output(
            msgspec.to_builtins(offered), at.as_json, lambda console: _print_offered_tables(console, offered)
        )
        return
    _require_writable(out, proof, force=force)
    from comity.steps.pooling import requester

    selected_sites = _split_comma_separated(sites)
    sql, notes = requester.build_query_sql(
        client, sql, describe, by, _split_comma_separated(columns), selected_sites
    )
    if explain:
        _explain_query(at, client, sql, selected_sites, notes)
        return
    destination = requester.resolve_result_asset(asset, None)
    request = requester.PoolOptions(
        sql,
        selected_sites,
        partial,
        by_site,
        purpose,
        credential,
        wait,
        bool(proof),
        destination,
        notes=notes,
    )
    _run_pooled_query(at, client, request, out, proof)


def _require_writable(out: Path | None, proof: Path | None, *, force: bool) -> None:
    for file in filter(None, (out, proof)):
        require_unused_path(file, force=force)
        if not os.access(file.parent, os.W_OK):
            raise ConfigError(f"Cannot write {file}, because its directory does not exist or is read-only.")
    from comity.steps.pooling.result_table import require_result_path

    if out is not None:
        require_result_path(out)


def _split_comma_separated(texts: list[str] | None) -> list[str]:
    return [name.strip() for text in texts or () for name in text.split(",")]


def _create_client(at: CommonOptions) -> NodeClient:
    from comity.node.client import NodeClient
    from comity.node.client.connections import read_worker_access
    from comity.node.node_dir.node_directory import find_node_directory

    access = read_worker_access() if at.home is None else None
    if access:
        return NodeClient.from_worker_access(access).with_coalition(at.coalition)
    return NodeClient.from_directory(find_node_directory(at.home, os.environ).path).with_coalition(
        at.coalition
    )


def _run_pooled_query(
    at: CommonOptions, client: NodeClient, request: PoolOptions, out: Path | None, proof: Path | None
) -> None:
    from comity.steps.lifecycle.errors import StepDeferred, StepError
    from comity.steps.pooling import requester
    from comity.steps.pooling.result_table import write_result

    def print_site_response(site: str, response: CollectResponse) -> None:
        if not at.as_json:
            print_to_stderr(requester.format_site_state(site, response))

    try:
        outcome = requester.run_pooled_query(client, request, print_site_response)
    except StepDeferred as exc:
        states = exc.details.values()
        hint = "Contact the site's operator." if "declined" in states else "Rerun the command later."
        if "answered" in states:
            hint += " To continue without these sites, add --partial, or select the other sites with --sites."
        if at.as_json:
            code = next(iter(exc.codes), "not_permitted")
            print_json({"error": {"code": code, "message": str(exc), "hint": hint}, "sites": exc.details})
        print_to_stderr(f"{str(exc).removesuffix('.')}. {hint}")
        raise typer.Exit(DEFERRED) from exc
    except StepError as exc:
        raise exc.node_error or RequestRefusedError(next(iter(exc.codes), "not_permitted"), str(exc)) from exc
    lines = [
        (
            f"Recorded the result as version {shorten_id(outcome.version)}. The participating sites are among its"
            " owners."
        )
    ]
    if request.table is not None:
        lines.append(f"Stored as the asset {request.table[0].name}.")
    if out is not None:
        write_result(outcome.result, out)
        lines.append(f"Wrote {out}.")
    if proof is not None and outcome.proof is not None:
        requester.write_proof(outcome.proof, proof)
        lines.append(
            f"Wrote {proof}. The proof contains each site's response, so treat it as equally confidential."
        )
        lines.append(
            f"To verify it, run: comity verify {quote_for_shell(proof)} --fingerprint"
            f" {_compute_roots_fingerprint(outcome.proof.bundle)}"
        )
    print_output(
        _convert_result_to_dict(outcome),
        at.as_json,
        lambda console: _print_pooled_result(console, outcome, lines, truncate=out is not None),
    )


def _compute_roots_fingerprint(bundle: bytes) -> str:
    from comity.attestation.bundles.roots import build_roots, compute_roots_fingerprint
    from comity.protocol.exchange.bundle import decode_bundle

    return compute_roots_fingerprint(build_roots(decode_bundle(bundle).epochs, -1)).hex()


def _convert_result_to_dict(outcome: PoolResult) -> dict[str, Any]:

    return {
        "question": outcome.question.question,
        "version": outcome.version,
        "sites": {site: response.state for site, response in outcome.sites.items()},
        "cuts": outcome.cut_dates,
        "columns": outcome.result.table.column_names,
        # The JSON round trip converts decimals and dates to strings, and nonfinite numbers to null.
        "rows": msgspec.json.decode(msgspec.json.encode(outcome.result.table.to_pylist())),
        "notes": list(outcome.result.notes),
    }


def _print_pooled_result(out: Console, outcome: PoolResult, lines: list[str], *, truncate: bool) -> None:
    result = outcome.result
    rows = result.texts[:PRINTED_ROWS_MAX] if truncate else result.texts
    print_table(out, result.headings, rows, "The result has no rows.")
    if len(rows) < len(result.texts):
        out.print(f"and {len(result.texts) - len(rows):,} more rows")
    out.print("", *result.notes, *lines)


def _explain_query(
    at: CommonOptions, client: NodeClient, sql: str, selected_sites: list[str], notes: list[str]
) -> None:
    from comity.steps.pooling.compiler import format_site_sql
    from comity.steps.pooling.requester import compile_for_offered_table

    compiled, offered = compile_for_offered_table(client, sql)
    text = format_site_sql(compiled.plan, compiled.terms)
    sites = dict[str, str]()
    for offer in offered.offers:
        missing_columns = ", ".join(name for name in compiled.plan.columns if name in offer.lacks)
        reason = offer.ended or (missing_columns and f"it does not offer {missing_columns}")
        approval = f", after approval by {' and '.join(offer.approvals)}" if offer.approvals else ""
        expected_response = (
            f"would return aggregates that cover at least {offer.least_group} people{approval}"
        )
        sites[offer.site] = f"would decline: {reason}" if reason else expected_response
    sites = {site: sites.get(site, "does not offer the table") for site in selected_sites or sites}
    lines = ["Each site would run:", *(VerbatimText(f"  {line}") for line in text.splitlines()), ""]
    lines += [f"{site} {description}." for site, description in sites.items()] or [
        "No site offers the table yet."
    ]
    value = {"sql": text, "plan": msgspec.to_builtins(compiled.plan), "sites": sites}
    show_lines(value, at.as_json, *lines, *notes, "Nothing was sent.")


def _print_offered_tables(out: Console, tables: list[OfferedTable]) -> None:
    if not tables:
        out.print("No active policy defines a table for pooled queries. See docs/pool.md.")
    for offered in tables:
        definition = offered.terms
        out.print(
            f"{definition.name}, in {offered.coalition_name}. Can be queried by:"
            f" {', '.join(definition.askers) or 'all members'}."
        )
        columns = [(definition.person, "", "count(DISTINCT ...)", "")] if definition.person else []
        for column in definition.columns:
            uses = ["group, filter"] if column.key else []
            uses += ["sum, mean, variance"] if column.measure else []
            uses += ["median, histogram"] if column.edges else []
            uses += [f"group and filter at thresholds {', '.join(column.cutoffs)}"] if column.cutoffs else []
            columns.append((column.name, column.type, ", ".join(uses), format_truncated_list(column.values)))
        print_table(out, ("COLUMN", "TYPE", "OPERATIONS", "VALUES"), columns, "")
        if definition.person is None:
            out.print("Each row represents one person.")
        out.print()
        offers = (
            (
                offer.site,
                offer.least_group,
                ", ".join(offer.approvals) or "none",
                ", ".join(offer.lacks),
                ", ".join(offer.askers),
                format_time_to_minute(offer.cut)[:10] if offer.cut else "none",
                offer.ended or format_time_to_minute(offer.until),
            )
            for offer in offered.offers
        )
        print_table(
            out,
            ("SITE", "MIN GROUP SIZE", "APPROVAL", "NOT OFFERED", "RESTRICTED TO", "DATA CUT", "EXPIRES"),
            offers,
            "No site currently offers this table.",
        )
        for offer in offered.offers:
            if offer.loss_accepted:
                out.print(
                    f"{offer.site} lost its history of earlier responses, and accepted the risk at"
                    f" {format_time_to_minute(offer.loss_accepted)}."
                )
        out.print()
