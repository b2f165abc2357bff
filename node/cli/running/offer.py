"""The `comity offer` command, which offers a table for pooled queries or withdraws an offer.

A site can also use the command to review its responses to queries, and to release aggregates that those responses
withheld.
"""

from __future__ import annotations

import os
import re
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from comity.libraries.phrases import format_count
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.formatting import format_time_to_minute, shorten_id
from comity.node.cli.terminal.invocation import VerbatimText
from comity.node.cli.terminal.options import (
    CommonOptions,
    DaysOption,
    declare_argument,
    declare_flag,
    declare_number_option,
    declare_option,
)
from comity.node.cli.terminal.output import Console, print_output, print_table, show_lines
from comity.node.cli.terminal.progress import show_progress
from comity.node.cli.terminal.risks import confirm_risk
from comity.node.client.problems import RequestRefusedError
from comity.node.messages.commands import add_coalition_option
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.client import NodeClient
    from comity.node.client.pool_schemas import (
        OfferedTable,
        OfferRequest,
        OwnOffer,
        PooledQueryEntry,
    )

SQL_DISPLAY_LENGTH_MAX: Final = 80
_RELEASE_WITHHELD_WARNING: Final = (
    "These aggregates were withheld because the requester could subtract them from an earlier response."
    " Doing so would reveal counts and sums for a few people, or even a single person."
)
_HISTORY_LOSS_WARNING: Final = (
    "The node has lost its record of which rows contributed to its earlier responses. If a few people have"
    " been added or removed since one of those responses, the requester could learn their values by"
    " repeating the query."
)
_TABLE_CHANGE_WARNING: Final = (
    "Aggregates from this table have already been sent. After adding a few rows or removing one person, the"
    " node may have to withhold half of the aggregates in a repeated query, or every mean. To avoid this,"
    " add rows in large batches and use --cut."
)
_RECORDED_QUESTION: Final = "Your decision will be recorded. Accept this risk?"
_STATE_DESCRIPTIONS: Final = {
    "": "was not requested",
    "unanswered": "will be computed when the requester repeats the query",
    "waits": "is waiting",
    "declined": "was declined",
    "ready": "will be sent when the requester repeats the query",
    "left": "has been sent",
}

_STATE_LABELS: Final = {"": "not requested", "waits": "waiting", "left": "sent"}
"""Display labels for response states in the query list. States that are not listed are printed unchanged."""

ColumnMappingOption = Annotated[
    list[str] | None,
    declare_option(
        "NAME=YOURS",
        "Map a column in the coalition's table definition (NAME) to the corresponding column in your table"
        " (YOURS). May be repeated.",
        "--column",
    ),
]
ValueMappingOption = Annotated[
    list[str] | None,
    declare_option(
        "NAME:YOURS=THEIRS",
        "Map a value in your table (YOURS) to the value that the coalition uses (THEIRS) in the column"
        " NAME. For example, sex:F=female maps F to female. Leave THEIRS empty to treat the value as"
        " missing. May be repeated.",
        "--value",
    ),
]
WithoutColumnsOption = Annotated[
    list[str] | None,
    declare_option(
        "NAME",
        "A column that the coalition's policy defines for this table, but that you don't have or don't want"
        " to offer. May be repeated.",
        "--without",
    ),
]
EncodingOption = Annotated[
    str,
    declare_option("NAME", "Encoding of a CSV file that is not UTF-8, such as cp1252.", "--encoding"),
]
TimeZoneOption = Annotated[
    str,
    declare_option(
        "ZONE",
        "Time zone used to convert timezone-aware timestamps to dates. Defaults to this machine's time zone.",
        "--time-zone",
    ),
]
CutOption = Annotated[
    bool,
    declare_flag(
        "--cut",
        "Offer only the rows that exist now (a data cut). Rows added later are excluded until you offer the"
        " table again.",
    ),
]
ReleaseWithheldOption = Annotated[
    str,
    declare_option(
        "QUERY",
        "As an approver, send the aggregates that the node withheld from its response to this query. The"
        " node withheld them because comparing them with earlier responses could reveal information about"
        " individuals.",
        "--release-withheld",
    ),
]

app = create_command_group()


class _TableMismatchError(RequestRefusedError):
    of_lines = True


NameOption = Annotated[
    str,
    declare_option(
        "TABLE",
        "Name of the table in the coalition's policy. If the policy defines only one table, defaults to"
        " that table. Otherwise, defaults to the name of the file or asset that you offer.",
        "--as",
    ),
]
PerDayOption = Annotated[
    int,
    declare_number_option(
        0,
        1_000_000,
        "Maximum number of queries per member per day. Use this to set a lower limit than the coalition's"
        " policy allows.",
    ),
]
_AGGREGATE_LABELS: Final = {"counts of rows": "row counts", "counts of persons": "counts of people"}
"""Display names for the keys of `OwnOffer.figures_held`."""

RequesterOption = Annotated[
    list[str] | None,
    declare_option("MEMBER", "Only respond to queries from this member. May be repeated.", "--requester"),
]
WithdrawOption = Annotated[
    str, declare_option("TABLE", "Withdraw the offer for this table. No more responses will be sent.")
]
ShowOption = Annotated[
    str, declare_option("QUERY", "Show a query and everything that was sent in response.", "--show")
]
MinGroupSizeOption = Annotated[
    int,
    declare_number_option(
        0,
        1_000_000,
        "Minimum number of people in a group. Use this to set a higher minimum than the coalition's policy"
        " requires.",
        "--min-group-size",
    ),
]
AcceptLossOption = Annotated[
    str,
    declare_option(
        "TABLE",
        "Resume normal responses for this table if the node's history of earlier responses is lost, is full,"
        " or no longer matches the table. The node uses that history to stop requesters from singling out"
        " individuals by comparing results, so it restricts its responses until you accept the loss. Your"
        " decision is recorded.",
    ),
]
ApprovalOption = Annotated[
    str,
    declare_option(
        "CLASS", "Require a person in this authority class to approve each response.", "--approval"
    ),
]
SourceArgument = Annotated[
    str, declare_argument("SOURCE", "The CSV file, Parquet file, or governed asset to offer.")
]


@register_command(
    app,
    "offer",
    "comity offer visits.csv --cut",
    "comity offer stays.parquet --as visits --column sex=gender --value sex:F=female --value sex:M=male",
    "comity offer visits --as visits --min-group-size 10 --approval data-protection-officer",
    "comity offer",
    "comity offer --show QUERY",
    "comity offer --withdraw visits",
)
def offer(
    at: CommonOptions,
    source: SourceArgument = "",
    name: NameOption = "",
    cut: CutOption = False,
    column: ColumnMappingOption = None,
    value: ValueMappingOption = None,
    without: WithoutColumnsOption = None,
    encoding: EncodingOption = "",
    time_zone: TimeZoneOption = "",
    least_group: MinGroupSizeOption = 0,
    approval: ApprovalOption = "",
    asker: RequesterOption = None,
    per_day: PerDayOption = 0,
    days: DaysOption = 365,
    limit: Annotated[
        int, declare_number_option(1, 100_000, "Maximum number of queries to list.", "--limit")
    ] = 20,
    question: ShowOption = "",
    withdraw: WithdrawOption = "",
    accept_loss: AcceptLossOption = "",
    yes: Annotated[
        bool,
        declare_flag(
            "--yes", "Confirm --accept-loss, --release-withheld, or an offer that drops a restriction."
        ),
    ] = False,
    let_go: ReleaseWithheldOption = "",
    key: Annotated[
        Path | None, declare_option("FILE", "With --release-withheld: your private key.", "--key")
    ] = None,
    credential: Annotated[
        str, declare_option("CREDENTIAL", "With --release-withheld: your credential.", "--credential")
    ] = "",
) -> None:
    """Offer a table for your coalition's pooled queries, or list offers and queries.

    The node checks your table against the definition in the coalition's policy, and reports any mismatches.
    Partners never receive rows. They receive only counts and sums, and only for groups that contain enough
    people.

    Offering a table again replaces the previous offer, so repeat any options that you want to keep.
    Dropping a restriction requires confirmation. If you omit SOURCE, the command lists your offers and the queries
    that the node has received.

    The node must be running, with Comity's `tables` and `duckdb` pip extras installed.
    """
    from comity.node.client import NodeClient
    from comity.node.client.pool_schemas import OfferRequest

    if sum(map(bool, (source, question, withdraw, accept_loss, let_go))) > 1:
        raise ConfigError(
            "Specify only one of SOURCE, --show, --withdraw, --accept-loss, or --release-withheld."
        )
    if not source and any(
        (name, cut, column, value, without, encoding, time_zone, least_group, approval, asker, per_day)
    ):
        raise ConfigError(
            "These options apply only when creating an offer. Specify the file or asset you want to offer."
        )
    client = NodeClient.from_directory(at.load_signing_context().home.path, "operator").with_coalition(
        at.coalition
    )
    if source:
        columns = dict(_split_option("--column", "NAME=YOURS", "(.+?)=(.+)", text) for text in column or ())
        file, asset = _resolve_offer_source(source)
        values = _parse_value_mappings(value or [])
        request = OfferRequest(
            name.lower() or _infer_table_name(at, source), file, asset, columns, values, without or []
        )
        request = replace(
            request, cut=cut, encoding=encoding, time_zone=time_zone or _detect_local_time_zone()
        )
        restricted_request = replace(request, least_group=least_group, approval=approval, askers=asker or [])
        if not yes and (dropped := _list_dropped_restrictions(at, restricted_request)):
            risk = "This offer would reveal more than your previous one."
            confirm_risk(at, f"{risk} To keep the previous restrictions, add `{' '.join(dropped)}`.")
        _create_offer(at, client, replace(restricted_request, questions_per_day=per_day, days=days))
    elif withdraw or accept_loss:
        _withdraw_or_accept_loss(at, client, withdraw.lower(), accept_loss.lower(), yes=yes)
    elif question:
        _print_query_details(at, client, _find_query_by_prefix(client, question))
    elif let_go:
        _release_withheld_aggregates(at, _find_query_by_prefix(client, let_go), key, credential, yes=yes)
    else:
        _print_offers_and_queries(at, client, limit)


def _fetch_offered_tables(at: CommonOptions) -> list[OfferedTable]:
    from comity.node.client import NodeClient, pool_client

    return pool_client.list_offered_tables(
        NodeClient.from_directory(at.load_signing_context().home.path).with_coalition(at.coalition)
    )


def _infer_table_name(at: CommonOptions, source: str) -> str:
    names = {offered.terms.name for offered in _fetch_offered_tables(at)}
    return names.pop() if len(names) == 1 else Path(source).stem.lower()


def _list_dropped_restrictions(at: CommonOptions, request: OfferRequest) -> list[str]:
    """List the restrictions of this site's previous offer that a new offer of the table would drop.

    Each restriction is returned as the command-line option that set it, such as `--min-group-size 10`.
    """
    member = at.load_signing_context().read_config().member
    table = next((each for each in _fetch_offered_tables(at) if each.terms.name == request.table), None)
    previous = next((entry for entry in table.offers if entry.site == member), None) if table else None
    if table is None or previous is None:
        return []
    approvals = (table.terms.approval, request.approval)
    options = [f"--approval {quote_for_shell(name)}" for name in previous.approvals if name not in approvals]
    if previous.least_group > max(request.least_group, table.terms.least_group):
        options.append(f"--min-group-size {previous.least_group}")
    if not request.askers:
        options += (f"--requester {asker}" for asker in previous.askers)
    # A column that the table definition no longer has can't be queried.
    offered = {name.casefold() for name in table.terms.names} - {name.casefold() for name in request.lacks}
    options += (f"--without {quote_for_shell(name)}" for name in previous.lacks if name.casefold() in offered)
    return [*options, "--cut"] if previous.cut and not request.cut else options


def _detect_local_time_zone() -> str:
    """Return the name of this machine's time zone, or `UTC` if it can't be determined."""
    import zoneinfo

    setting = os.environ.get("TZ", "/etc/localtime").removeprefix(":")
    location = str(Path(setting).resolve()) if setting.startswith("/") else setting
    # The link may point into `zoneinfo.default` on macOS, or into `zoneinfo/posix` on some Linux systems.
    name = re.sub(r".*zoneinfo[^/]*/(posix/|right/)?", "", location)
    try:
        return "UTC" if name == "Etc/UTC" else zoneinfo.ZoneInfo(name).key
    except (KeyError, ValueError, OSError):
        return "UTC"


def _split_option(name: str, expected_format: str, pattern: str, text: str) -> tuple[str, str]:
    parts = re.fullmatch(pattern, text, re.DOTALL)
    if parts is None:
        raise ConfigError(f"Invalid {name} {text}. Use the format {expected_format}.")
    return parts[1], parts[2]


def _parse_value_mappings(texts: list[str]) -> dict[str, dict[str, str]]:
    values: dict[str, dict[str, str]] = {}
    for text in texts:
        name, pair = _split_option("--value", "NAME:YOURS=THEIRS, as in sex:F=female", "(.+?):(.*=.*)", text)
        # The equals sign in a value such as `>=65` isn't a separator.
        local, shared = _split_option("--value", "NAME:YOURS=THEIRS", "(.*?)(?<![<>])=(.*)", pair)
        values.setdefault(name, {})[local] = shared
    return values


def _resolve_offer_source(source: str) -> tuple[str, str]:
    """Resolve the SOURCE argument of `comity offer` to a `(file path, asset name)` pair. Either item may be empty.

    If SOURCE is a governed asset's data file, the asset's name is returned too, so that the asset's rules still apply
    to the offer.
    """
    from comity.steps.storage.disk.asset_folder import read_materialization_record

    path = Path(source).absolute()
    if not path.is_file():
        return "", source
    version = read_materialization_record(path.resolve())
    return (str(path), "") if version is None else (str(path.resolve()), version.asset)


def _create_offer(at: CommonOptions, client: NodeClient, request: OfferRequest) -> None:
    from comity.node.client import NodeError, pool_client

    with show_progress("reading the table", as_json=at.as_json):
        try:
            offered = pool_client.offer_table(client, request)
        except NodeError as exc:
            if exc.code == "offer_refused":
                raise _TableMismatchError(exc.code, exc.message, hint=exc.hint) from None
            raise
    lines = _describe_offer(offered)
    if not request.asset:
        lines.append(
            f"The node rereads the file whenever it changes. Your rules for the asset {request.table} apply to"
            " this file."
        )
    if offered.figures_held:
        lines.append(_TABLE_CHANGE_WARNING)
    show_lines(
        msgspec.to_builtins(offered), at.as_json, *lines, "To list incoming queries, run `comity offer`."
    )


def _describe_offer(offered: OwnOffer) -> list[str]:
    entry = offered.entry
    lines = [
        (
            f"{offered.source} is offered as {offered.table} in {offered.coalition_name},"
            f" until {format_time_to_minute(entry.until)}."
        )
    ]
    if offered.rows or not offered.problems:
        lines.append(
            f"  Queries cover {format_count(offered.rows, 'row')} from {format_count(offered.persons, 'individual')}."
        )
    if entry.cut:
        lines.append(
            f"  The data cut was taken at {format_time_to_minute(entry.cut)}."
            f" New rows ({offered.waiting_rows:,} so far)"
            " are excluded until you offer the table again. Corrections and withdrawals take effect"
            " immediately."
        )
    lines.append(f"  An aggregate is sent only if it covers at least {entry.least_group} people.")
    lines += [
        f"  Each response requires approval from a person in the authority class {name}."
        for name in entry.approvals
    ]
    if entry.askers:
        lines.append(f"  Only {', '.join(entry.askers)} may query the table.")
    if entry.lacks:
        lines.append(f"  Queries that use {', '.join(entry.lacks)} are declined.")
    if offered.form is not None:
        lines += _describe_offer_options(offered.form)
    if offered.figures_held:
        history_summary = ", ".join(
            f"{count:,} {_AGGREGATE_LABELS.get(kind, kind)}" for kind, count in offered.figures_held.items()
        )
        lines.append(
            f"  The response history contains {history_summary}. It can store up to {offered.figures_max:,} aggregates"
            " of each kind."
        )
    lines += [f"  {assumption}" for assumption in offered.assumptions]
    return lines + [f"  Problem: {problem}" for problem in offered.problems]


def _describe_offer_options(request: OfferRequest) -> list[str]:
    options = [f"--column {quote_for_shell(f'{name}={local}')}" for name, local in request.columns.items()]
    for name, values in request.values.items():
        options += [
            f"--value {quote_for_shell(f'{name}:{local}={shared}')}" for local, shared in values.items()
        ]
    if request.encoding:
        options.append(f"--encoding {quote_for_shell(request.encoding)}")
    if request.questions_per_day:
        options.append(f"--per-day {request.questions_per_day}")
    return [f"  Other options: {' '.join(options)}"] if options else []


def _withdraw_or_accept_loss(
    at: CommonOptions, client: NodeClient, withdraw: str, accept_loss: str, *, yes: bool
) -> None:
    from comity.node.client import pool_client
    from comity.node.client.pool_schemas import OfferChangeRequest

    if accept_loss and not yes:
        confirm_risk(at, _HISTORY_LOSS_WARNING, _RECORDED_QUESTION)
    with show_progress("updating the offer", as_json=at.as_json):
        change = (
            OfferChangeRequest(withdraw, "withdraw")
            if withdraw
            else OfferChangeRequest(accept_loss, "accept_loss")
        )
        offered = pool_client.update_offer(client, change)
    text = (
        f"Withdrew the offer for {withdraw}. No more responses will be sent, but requesters keep the"
        " aggregates they have already received."
        if withdraw
        else "Recorded that you accepted the loss. The node started a new response history, based on the"
        " earlier queries and the table's current rows."
    )
    show_lines(msgspec.to_builtins(offered), at.as_json, text, *offered.problems)


def _print_offers_and_queries(at: CommonOptions, client: NodeClient, limit: int) -> None:
    from comity.node.client import pool_client

    with show_progress("checking the tables against their definitions", as_json=at.as_json):
        offers = pool_client.list_own_offers(client)
    newest = pool_client.list_queries(client, limit + 1)
    queries = newest[:limit]
    is_truncated = len(newest) > limit

    def print_result(out: Console) -> None:
        lines = [line for offered in offers for line in _describe_offer(offered)]
        out.print(
            *lines
            or [
                (
                    "Your organization is not offering any tables. To see the table definitions, run"
                    " `comity pool --tables`."
                )
            ],
            "",
        )
        rows = (
            (
                shorten_id(query.question),
                format_time_to_minute(query.at),
                query.asker,
                _format_response_state(query),
                _shorten_sql(query.sql),
            )
            for query in queries
        )
        print_table(
            out, ("QUERY", "RECEIVED", "REQUESTER", "RESPONSE", "SQL"), rows, "No queries have been received."
        )
        if is_truncated:
            out.print("Older queries are not shown. To see them, increase --limit.")
        if queries:
            out.print(
                "To see what was sent for a query, or why nothing was, run `comity offer --show QUERY`."
            )

    print_output(
        msgspec.to_builtins({"offers": offers, "questions": queries, "cut": is_truncated}),
        at.as_json,
        print_result,
    )


def _format_response_state(query: PooledQueryEntry) -> str:
    label = _STATE_LABELS.get(query.state, query.state)
    return f"sent; newer response: {label}" if query.left and query.state != "left" else label


def _shorten_sql(sql: str) -> str:
    line = " ".join(sql.split())
    return line if len(line) <= SQL_DISPLAY_LENGTH_MAX else f"{line[:SQL_DISPLAY_LENGTH_MAX]}..."


def _find_query_by_prefix(client: NodeClient, prefix: str) -> PooledQueryEntry:
    from comity.node.client import pool_client

    entries = pool_client.list_queries(client, 2, prefix) if re.fullmatch("[0-9a-f]{1,64}", prefix) else []
    if len(entries) != 1:
        raise ConfigError(
            f"{prefix} does not match exactly one query ID. To list the queries, run:",
            command="comity offer",
        )
    return entries[0]


def _print_query_details(at: CommonOptions, client: NodeClient, query: PooledQueryEntry) -> None:
    from comity.node.client import NodeError, pool_client
    from comity.protocol.pooling.display_tables import DisplayTable

    sent_aggregates: dict[str, DisplayTable | str] = {}
    for version in query.left:
        try:
            sent_aggregates[version] = pool_client.get_aggregates(client, version)
        except NodeError as exc:
            sent_aggregates[version] = exc.message

    def print_result(out: Console) -> None:
        out.print(
            f"{query.asker} queried {', '.join(query.sites)} at {format_time_to_minute(query.at)}, for {query.purpose}:"
        )
        out.print(*(VerbatimText(f"| {line}") for line in query.sql.splitlines()))
        reason = add_coalition_option(query.reason, query.coalition_name)
        response_label = (
            "An earlier response has been sent. A newer response"
            if query.left and query.state != "left"
            else "Your response"
        )
        out.print(": ".join(filter(None, (f"{response_label} {_STATE_DESCRIPTIONS[query.state]}", reason))))
        for version, aggregates in sent_aggregates.items():
            out.print("", f"Sent in version {shorten_id(version)}:")
            if isinstance(aggregates, str):
                out.print(f"The aggregates cannot be shown: {aggregates}")
            else:
                rows = ([cell.text for cell in row] for row in aggregates.rows)
                print_table(out, aggregates.headings, rows, "The response contains no groups.")
        if query.withheld:
            out.print(
                "",
                f"In version {shorten_id(query.answer)}, these aggregates are withheld or sent only as a range:",
            )
            print_table(out, ("GROUP", "AGGREGATE", "REASON"), query.withheld, "")

    print_output(msgspec.to_builtins({"question": query, "left": sent_aggregates}), at.as_json, print_result)


def _release_withheld_aggregates(
    at: CommonOptions, query: PooledQueryEntry, key: Path | None, credential: str, *, yes: bool
) -> None:
    from comity.attestation.authority.authoring import NO_SALT
    from comity.node.signing.context import now
    from comity.protocol.bodies.execution import Observation
    from comity.protocol.pooling.records import AGGREGATES_RELEASED, QUERY_OPEN_S_MAX

    if key is None or not credential:
        raise ConfigError(
            "--release-withheld requires the --key and --credential of a person who is allowed to approve responses."
        )
    if not query.answer:
        raise ConfigError("Your organization has no response to that query.")
    if not yes:
        risk = f"{query.asker} submitted the query {_shorten_sql(query.sql)!r}. {_RELEASE_WITHHELD_WARNING}"
        confirm_risk(at, risk, _RECORDED_QUESTION)
    signing = replace(at, coalition=query.coalition).load_signing_context()
    body = Observation(NO_SALT, AGGREGATES_RELEASED, not_after=now() + QUERY_OPEN_S_MAX)
    record = signing.load_holder_identity(key, signing.load_credential(credential)).create_record(
        "observation", body, now(), subject=(bytes.fromhex(query.answer),), outcome="approved"
    )
    signing.create_operator_client().submit_record(record.to_bytes())
    show_lines(
        {"record": record.id.hex(), "question": query.question},
        at.as_json,
        f"Recorded your decision. When {query.asker} repeats the query, this response will not be checked"
        " against earlier responses.",
        "The response still omits small groups, but the requester can now infer them by subtraction. This"
        " exception no longer applies if the table changes before then.",
    )
