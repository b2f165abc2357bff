"""`comity pool`: asks all sites one question, and prints or writes the pooled answer; `--tables` and `--explain`."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec
import typer

from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.errors import DEFERRED, STATUSES
from comity.node.cli.terminal.formatting import minute, short
from comity.node.cli.terminal.invocation import VerbatimText
from comity.node.cli.terminal.options import (
    CommonOptions,
    ForceOption,
    RunCredentialOption,
    argument,
    flag,
    number,
    option,
    require_free,
)
from comity.node.cli.terminal.output import Console, print_json, show, show_lines, table, tell
from comity.node.client.problems import RequestRefusedError, first_of
from comity.node.messages.escaping import word
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.client import NodeClient
    from comity.node.client.pool_schemas import CollectResponse, OfferedTable
    from comity.steps.pooling.requester import PoolOptions, PoolResult

ROWS_SHOWN: Final = 200
"""Rows that are printed if the result also goes to a file."""

app = new_app()

ProofOption = Annotated[
    Path | None,
    option(
        "FILE",
        "Write a proof that can be checked with `comity verify`. The proof contains each site's response.",
        "--proof",
    ),
]
AssetOption = Annotated[
    str,
    option(
        "NAME",
        "Also store the result as a governed asset with this name, in COMITY_STORE or the `data` directory.",
        "--asset",
    ),
]
WaitOption = Annotated[
    int,
    number(
        0,
        3_600,
        "Number of seconds to wait for sites that are offline or whose responses are pending.",
        "--wait",
    ),
]
DescribeOption = Annotated[
    str,
    option(
        "TABLE",
        "Instead of running a SELECT statement, generate descriptive statistics for this table, like the"
        ' "Table 1" of a clinical study.',
        "--describe",
    ),
]
ColumnsOption = Annotated[
    list[str] | None,
    option(
        "NAMES",
        "With --describe: comma-separated list of columns to include. Defaults to all columns.",
        "--columns",
    ),
]
ByOption = Annotated[
    str,
    option(
        "KEY",
        "With --describe: the column to group by. The coalition's policy must list it as one of the"
        " table's keys.",
        "--by",
    ),
]
PartialOption = Annotated[
    bool,
    flag(
        "--partial",
        "Combine the available responses even if some sites have not responded. If a site's response is"
        " missing, none of the resulting aggregates is exact.",
    ),
]


@command(
    app,
    "pool",
    "comity pool --tables",
    "comity pool --describe visits --by sex --out table1.csv",
    'comity pool "SELECT ward, count(DISTINCT patient_id) AS patients, avg(days) FROM visits GROUP BY ALL"',
    'comity pool "SELECT sex, median(days) FROM visits GROUP BY sex" --out days.csv --proof days.proof',
    statuses=(
        f"{STATUSES} The command exits with status {DEFERRED} if a site has not responded yet or a quorum is"
        " unavailable."
    ),
)
def pool(
    at: CommonOptions,
    sql: Annotated[str, argument("SQL", "A single SELECT statement that queries one offered table.")] = "",
    describe: DescribeOption = "",
    by: ByOption = "",
    columns: ColumnsOption = None,
    tables: Annotated[
        bool, flag("--tables", "List the available tables, their columns, and the sites that offer them.")
    ] = False,
    explain: Annotated[
        bool, flag("--explain", "Show what each site would run, without sending the query.")
    ] = False,
    sites: Annotated[
        list[str] | None, option("MEMBERS", "Comma-separated list of sites to query. Defaults to all sites.")
    ] = None,
    partial: PartialOption = False,
    by_site: Annotated[bool, flag("--by-site", "Also show the aggregates for each site.")] = False,
    out: Annotated[
        Path | None, option("FILE", "Write the result to this CSV or Parquet file.", "--out")
    ] = None,
    proof: ProofOption = None,
    asset: AssetOption = "",
    purpose: Annotated[
        str,
        option(
            "NAME",
            "Purpose of the query, such as research. Defaults to the purpose configured for the node or the"
            " coalition.",
        ),
    ] = "",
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

    # Arrow imports NumPy, whose idle threads would spin.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    client = _client(at)
    if tables or not any((sql, describe, by, columns)):
        offered = pool_client.offered_tables(client)
        show(msgspec.to_builtins(offered), at.as_json, lambda console: _say_tables(console, offered))
        return
    _require_writable(out, proof, force=force)
    from comity.steps.pooling import requester

    chosen = _listed(sites)
    sql, notes = requester.question_text(client, sql, describe, by, _listed(columns), chosen)
    if explain:
        _explain(at, client, sql, chosen, notes)
        return
    place = requester.table_for(asset, None)
    request = requester.PoolOptions(
        sql, chosen, partial, by_site, purpose, credential, wait, bool(proof), place, notes=notes
    )
    _pool(at, client, request, out, proof)


def _require_writable(out: Path | None, proof: Path | None, *, force: bool) -> None:
    for file in filter(None, (out, proof)):
        require_free(file, force=force)
        if not os.access(file.parent, os.W_OK):
            raise ConfigError(f"Cannot write {file}, because its directory does not exist or is read-only.")
    from comity.steps.pooling.result_table import require_result_path

    if out is not None:
        require_result_path(out)


def _listed(texts: list[str] | None) -> list[str]:
    return [name.strip() for text in texts or () for name in text.split(",")]


def _client(at: CommonOptions) -> NodeClient:
    from comity.node.client import NodeClient
    from comity.node.client.connections import worker_access
    from comity.node.node_dir.node_directory import find_home

    access = worker_access() if at.home is None else None
    if access:
        return NodeClient.of_worker(access).within(at.coalition)
    return NodeClient.of_home(find_home(at.home, os.environ).path).within(at.coalition)


def _pool(
    at: CommonOptions, client: NodeClient, request: PoolOptions, out: Path | None, proof: Path | None
) -> None:
    from comity.steps.lifecycle.errors import StepDeferred, StepError
    from comity.steps.pooling import requester
    from comity.steps.pooling.result_table import write_result

    def say_answer(site: str, answer: CollectResponse) -> None:
        if not at.as_json:
            tell(requester.site_state_text(site, answer))

    try:
        outcome = requester.pooled(client, request, say_answer)
    except StepDeferred as exc:
        states = exc.details.values()
        hint = "Contact the site's operator." if "declined" in states else "Rerun the command later."
        if "answered" in states:
            hint += " To continue without these sites, add --partial, or select the other sites with --sites."
        if at.as_json:
            code = next(iter(exc.codes), "not_permitted")
            print_json({"error": {"code": code, "message": str(exc), "hint": hint}, "sites": exc.details})
        tell(f"{str(exc).removesuffix('.')}. {hint}")
        raise typer.Exit(DEFERRED) from exc
    except StepError as exc:
        raise exc.node_error or RequestRefusedError(next(iter(exc.codes), "not_permitted"), str(exc)) from exc
    lines = [
        (
            f"Recorded the result as version {short(outcome.version)}. The participating sites are among its"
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
            f"To verify it, run: comity verify {word(proof)} --fingerprint"
            f" {_fingerprint(outcome.proof.bundle)}"
        )
    show(_as_json(outcome), at.as_json, lambda console: _say(console, outcome, lines, is_cut=out is not None))


def _fingerprint(bundle: bytes) -> str:
    from comity.attestation.bundles.roots import fingerprint, roots_at
    from comity.protocol.exchange.bundle import decode_bundle

    return fingerprint(roots_at(decode_bundle(bundle).epochs, -1)).hex()


def _as_json(outcome: PoolResult) -> dict[str, Any]:

    return {
        "question": outcome.question.question,
        "version": outcome.version,
        "sites": {site: answer.state for site, answer in outcome.sites.items()},
        "cuts": outcome.cut_dates,
        "columns": outcome.result.table.column_names,
        # Decimals and dates become strings, and a number that is not finite becomes null.
        "rows": msgspec.json.decode(msgspec.json.encode(outcome.result.table.to_pylist())),
        "notes": list(outcome.result.notes),
    }


def _say(out: Console, outcome: PoolResult, lines: list[str], *, is_cut: bool) -> None:
    result = outcome.result
    rows = result.texts[:ROWS_SHOWN] if is_cut else result.texts
    table(out, result.headings, rows, "The result has no rows.")
    if len(rows) < len(result.texts):
        out.print(f"and {len(result.texts) - len(rows):,} more rows")
    out.print("", *result.notes, *lines)


def _explain(at: CommonOptions, client: NodeClient, sql: str, chosen: list[str], notes: list[str]) -> None:
    from comity.steps.pooling.compiler import site_sql
    from comity.steps.pooling.requester import compiled_for

    compiled, offered = compiled_for(client, sql)
    text, sites = site_sql(compiled.plan, compiled.terms), dict[str, str]()
    for offer in offered.offers:
        lacked = ", ".join(name for name in compiled.plan.columns if name in offer.lacks)
        reason = offer.ended or (lacked and f"it does not offer {lacked}")
        approval = f", after approval by {' and '.join(offer.approvals)}" if offer.approvals else ""
        gives = f"would return aggregates that cover at least {offer.least_group} people{approval}"
        sites[offer.site] = f"would decline: {reason}" if reason else gives
    sites = {site: sites.get(site, "does not offer the table") for site in chosen or sites}
    lines = ["Each site would run:", *(VerbatimText(f"  {line}") for line in text.splitlines()), ""]
    lines += [f"{site} {words}." for site, words in sites.items()] or ["No site offers the table yet."]
    value = {"sql": text, "plan": msgspec.to_builtins(compiled.plan), "sites": sites}
    show_lines(value, at.as_json, *lines, *notes, "Nothing was sent.")


def _say_tables(out: Console, tables: list[OfferedTable]) -> None:
    if not tables:
        out.print("No active policy defines a table for pooled queries. See docs/pool.md.")
    for offered in tables:
        terms = offered.terms
        out.print(
            f"{terms.name}, in {offered.coalition_name}. Can be queried by:"
            f" {', '.join(terms.askers) or 'all members'}."
        )
        columns = [(terms.person, "", "count(DISTINCT ...)", "")] if terms.person else []
        for column in terms.columns:
            uses = ["group, filter"] if column.key else []
            uses += ["sum, mean, variance"] if column.measure else []
            uses += ["median, histogram"] if column.edges else []
            uses += [f"group and filter at thresholds {', '.join(column.cutoffs)}"] if column.cutoffs else []
            columns.append((column.name, column.type, ", ".join(uses), first_of(column.values)))
        table(out, ("COLUMN", "TYPE", "OPERATIONS", "VALUES"), columns, "")
        if terms.person is None:
            out.print("Each row represents one person.")
        out.print()
        offers = (
            (
                offer.site,
                offer.least_group,
                ", ".join(offer.approvals) or "none",
                ", ".join(offer.lacks),
                ", ".join(offer.askers),
                minute(offer.cut)[:10] if offer.cut else "none",
                offer.ended or minute(offer.until),
            )
            for offer in offered.offers
        )
        table(
            out,
            ("SITE", "MIN GROUP SIZE", "APPROVAL", "NOT OFFERED", "RESTRICTED TO", "DATA CUT", "EXPIRES"),
            offers,
            "No site currently offers this table.",
        )
        for offer in offered.offers:
            if offer.loss_accepted:
                out.print(
                    f"{offer.site} lost its history of earlier responses, and accepted the risk at"
                    f" {minute(offer.loss_accepted)}."
                )
        out.print()
