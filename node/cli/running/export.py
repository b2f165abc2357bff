"""The `comity export` command, which sends a table to a destination as a file. `steps/export/` does the work."""

from __future__ import annotations

import logging
import signal
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from comity.libraries.phrases import format_count
from comity.node.cli.running.exec import require_tables_extra
from comity.node.cli.running.export_lists import convert_csv_advice, parse_lists
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import DEFERRED, NEGATIVE, UNREACHABLE, USAGE, get_exit_status
from comity.node.cli.terminal.formatting import shorten_id
from comity.node.cli.terminal.options import (
    CommonOptions,
    RunCredentialOption,
    TicketOption,
    declare_argument,
    declare_flag,
    declare_number_option,
    declare_option,
    find_step_node_directory,
)
from comity.node.cli.terminal.output import print_json, print_to_stderr, show_lines
from comity.node.cli.terminal.progress import ProgressLine, show_progress
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.errors import ConfigError, DecodeError
from comity.protocol.limits import BUNDLE_BYTES_MAX

if TYPE_CHECKING:
    from comity.steps.export.command import Export, ExportOptions
    from comity.steps.lifecycle.errors import StepError

app = create_command_group()

_EXIT_STATUS_HELP: Final = (
    f"[bold]Exit status:[/bold] 0 delivered; {NEGATIVE} refused, failed, or delivery not confirmed; {USAGE} invalid"
    f" option or setting; {UNREACHABLE} node unreachable; {DEFERRED} decision pending."
)
_FROM_HELP: Final = (
    "A .csv or .parquet file (path or URL), or, with --table, a postgresql:// or snowflake:// URL or a"
    " DuckDB file. Snowflake is experimental."
)
_TO_HELP: Final = "A .csv, .csv.gz, or .parquet file: a path, or an s3://, gs://, az://, or sftp:// URL."
_BUNDLE_HELP: Final = "Write a bundle for the recipient. It reveals your policy and upstream asset names."
_WAIT_HELP: Final = "Maximum time to wait for an approval or a quorum."
_LIST_HELP: Final = (
    "Import a filter list, such as opt-outs, before the export. SOURCE is a file, or a table in the --from database."
    " Can be repeated."
)
_ID_COLUMN_HELP: Final = "The column that contains a list's IDs. Pass it once, or once for each --list."
_LIST_CSV_HELP: Final = "Like --{}, for CSV lists. Pass it once, once for each --list, or as ASSET=VALUE."
_ROW_SECURITY_HELP: Final = (
    "Export the rows that the login can see, although row-level security applies to --table."
)


@register_command(
    app,
    "export",
    "comity export exports/vendor --from customers.csv --to vendor.csv --bundle vendor.bundle",
    "comity export exports/vendor --from postgresql://reader@db/warehouse --table marts.customers"
    " --to s3://outbound/vendor.csv.gz --list lists/opt_outs=opt_outs.csv --id-column customer_id",
    statuses=_EXIT_STATUS_HELP,
)
def export(
    at: CommonOptions,
    asset: Annotated[
        str, declare_argument("ASSET", "The export's name in the policy, such as exports/vendor.")
    ],
    source: Annotated[str, declare_option("SOURCE", _FROM_HELP, "--from")],
    destination: Annotated[str, declare_option("FILE", _TO_HELP, "--to")],
    table: Annotated[
        str, declare_option("NAME", "The table to read from the database, as written in SQL.")
    ] = "",
    lists: Annotated[list[str] | None, declare_option("ASSET=SOURCE", _LIST_HELP, "--list")] = None,
    id_column: Annotated[list[str] | None, declare_option("NAME", _ID_COLUMN_HELP)] = None,
    bundle: Annotated[Path | None, declare_option("FILE", _BUNDLE_HELP)] = None,
    source_asset: Annotated[
        str, declare_option("ASSET", "Require the source to match this asset's record.")
    ] = "",
    unrecorded: Annotated[
        bool,
        declare_flag(
            "--unrecorded", "Ignore the records of a similar location, or of the tables behind a view."
        ),
    ] = False,
    allow_row_security: Annotated[bool, declare_flag("--allow-row-security", _ROW_SECURITY_HELP)] = False,
    allow_missing_columns: Annotated[
        bool,
        declare_flag(
            "--allow-missing-columns", "Send the file even if the source lacks allowlisted columns."
        ),
    ] = False,
    allow_empty: Annotated[
        bool, declare_flag("--allow-empty", "Send a file without rows even if the last delivery had rows.")
    ] = False,
    separator: Annotated[str, declare_option("CHAR", "A CSV source's delimiter. Detected by default.")] = "",
    encoding: Annotated[str, declare_option("NAME", "A CSV source's encoding, if it is not UTF-8.")] = "",
    header: Annotated[
        int, declare_number_option(0, 1_000, "The line number of a CSV source's header. Detected by default.")
    ] = 0,
    decimal: Annotated[
        str, declare_option("CHAR", "A CSV source's decimal separator. Detected by default.")
    ] = "",
    units: Annotated[
        bool | None,
        declare_flag("--units/--no-units", "Whether a row of units follows a CSV source's header."),
    ] = None,
    list_separator: Annotated[
        list[str] | None, declare_option("CHAR", _LIST_CSV_HELP.format("separator"))
    ] = None,
    list_encoding: Annotated[
        list[str] | None, declare_option("NAME", _LIST_CSV_HELP.format("encoding"))
    ] = None,
    list_header: Annotated[list[str] | None, declare_option("LINE", _LIST_CSV_HELP.format("header"))] = None,
    list_decimal: Annotated[
        list[str] | None, declare_option("CHAR", _LIST_CSV_HELP.format("decimal"))
    ] = None,
    list_units: Annotated[
        list[str] | None, declare_option("true|false", _LIST_CSV_HELP.format("units"))
    ] = None,
    purpose: Annotated[
        str, declare_option("NAME", "Purpose of the export. Defaults to the node's setting.")
    ] = "",
    wait: Annotated[int, declare_number_option(0, 3_600, _WAIT_HELP, metavar="SECONDS")] = 0,
    credential: RunCredentialOption = "",
    ticket: TicketOption = None,
) -> None:
    """Send the permitted columns and rows of a table to a file, and record the delivery.

    Comity applies the export's allowlist, masks, and filters, and scans the result for PII. It then records the
    file's hash, checks again that the file may be sent, uploads it, and signs the delivery. If the export is refused or
    interrupted, the destination keeps its previous file.

    The first run of a new export sends nothing. It reports the source's columns, so that `comity policy review` can
    build the allowlist. If the source has a record, it must match that record. See docs/exporter.md.
    """
    require_tables_extra()
    from comity.steps.export.command import ExportOptions
    from comity.steps.tables.formats import CsvSettings

    home = find_step_node_directory(at.home)
    if credential and home is not None:
        credential = at.load_signing_context().resolve_record_id(credential, "credential")
    separator = separator.replace("\\t", "\t")
    list_csv = {
        "separator": list_separator or [],
        "encoding": list_encoding or [],
        "header": list_header or [],
        "decimal": list_decimal or [],
        "units": list_units or [],
    }
    options = ExportOptions(
        asset=asset,
        source=source,
        table=table,
        destination=destination,
        lists=parse_lists(lists or [], id_column or [], list_csv),
        source_asset=source_asset,
        is_unrecorded=unrecorded,
        allows_hidden_rows=allow_row_security,
        allows_missing_columns=allow_missing_columns,
        allows_empty=allow_empty,
        csv=CsvSettings(separator=separator, encoding=encoding, decimal=decimal, header=header, units=units),
        purpose=purpose,
        wait_s=float(wait),
        home=home,
        credential=credential,
        ticket=ticket,
    )
    _run_export(options, bundle, as_json=at.as_json)


def _run_export(options: ExportOptions, bundle: Path | None, *, as_json: bool) -> None:
    from comity.steps.export.attempts import ExportAttempt
    from comity.steps.export.command import Export
    from comity.steps.lifecycle.errors import StepError

    attempt = ExportAttempt(options.asset, options.home)
    error: StepError | None = None
    with _interrupt_on_termination(), show_progress("starting", as_json=as_json) as progress:
        with attempt.report_failures():
            job = Export(options, attempt, progress.update)
            if bundle is not None:
                _require_bundle_path(bundle)
        try:
            with _print_warnings_above(progress), attempt.report_failures():
                job.run()
        except StepError as exc:
            error = exc
        except KeyboardInterrupt:
            progress.print_above(f"comity: Interrupted. {job.report.describe_failure()}")
            raise
    if error is not None:
        raise _report_failure(job, options, error, as_json=as_json)
    _report_delivery(job, bundle, as_json=as_json)


@contextmanager
def _print_warnings_above(progress: ProgressLine) -> Generator[None]:
    """Print each of the steps' warnings once, without disturbing the progress line."""
    printed: set[str] = set()

    def print_instead(record: logging.LogRecord) -> bool:
        if (text := record.getMessage()) not in printed:
            printed.add(text)
            progress.print_above(text)
        return False

    logger = logging.getLogger("comity")
    logger.addFilter(print_instead)
    try:
        yield
    finally:
        logger.removeFilter(print_instead)


@contextmanager
def _interrupt_on_termination() -> Generator[None]:
    """Treat SIGTERM like Ctrl-C, so that a job that its scheduler stops removes its temporary files."""
    previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, previous)


def _require_bundle_path(bundle: Path) -> None:
    """Fail before anything is sent if the bundle couldn't be written, or would replace anything but a bundle."""
    from comity.node.node_dir.private_files import read_file
    from comity.protocol.exchange.bundle import decode_bundle

    if not bundle.parent.is_dir() or bundle.suffix.lower() in (".csv", ".gz", ".parquet"):
        raise ConfigError("--bundle must be a file in an existing local directory, such as vendor.bundle.")
    try:
        if bundle.exists() and bundle.stat().st_size:
            decode_bundle(read_file(bundle, BUNDLE_BYTES_MAX)[0])
    except (ConfigError, DecodeError):
        raise ConfigError(f"{bundle} exists and is not a bundle. Pass another name to --bundle.") from None


def _report_failure(job: Export, options: ExportOptions, error: StepError, *, as_json: bool) -> typer.Exit:
    report = job.report
    report.outcome = error.outcome
    report.intent = report.intent or error.intent
    message = convert_csv_advice(str(error), job.current_list, options.lists)
    if as_json:
        problem = {"code": next(iter(error.codes), error.outcome), "message": message, "hint": ""}
        causes = [asdict(cause) for cause in error.causes]
        needs = [asdict(need) for need in error.needs]
        print_json({**asdict(report), "causes": causes, "needs": needs, "error": problem})
    print_to_stderr(message)
    if report.version is None:
        print_to_stderr(report.describe_failure())
    if error.outcome in ("defer", "held"):
        return typer.Exit(DEFERRED)
    return typer.Exit(NEGATIVE if error.node_error is None else get_exit_status(error.node_error))


def _report_delivery(job: Export, bundle: Path | None, *, as_json: bool) -> None:
    from comity.node.node_dir.private_files import write_file

    report = job.report
    version = report.version
    assert version is not None  # noqa: S101  # a delivered export has a version
    sent = f"{format_count(version.rows, 'row')} and {format_count(len(version.columns), 'column')}"
    lines = [
        *(f"Imported {format_count(each.rows, 'row')} into {each.asset}." for each in report.lists),
        f"Sent {sent} to {report.destination} (record {shorten_id(version.record)}).",
    ]
    value: dict[str, object] = {**asdict(report), "bundle": "", "fingerprint": "", "verify": ""}
    if bundle is None:
        lines.append("To let the recipient verify a file, add --bundle FILE.")
        show_lines(value, as_json, *lines)
        return
    try:
        proof = job.client.fetch_version_bundle(version.record)
        write_file(bundle, proof.bundle, mode=0o644)
    except BaseException:
        print_to_stderr(f"{lines[-1]} The delivery is confirmed, but the bundle was not written.")
        raise
    command = (
        f"comity verify {quote_for_shell(bundle)} --data {quote_for_shell(job.describe_file())}"
        f" --fingerprint {proof.fingerprint}"
    )
    if proof.partners:
        lines.append(f"The bundle reveals the policy and the members of {proof.coalition_name}.")
    lines.append(
        "Give the recipient the bundle and, through another channel, the fingerprint in this command:"
    )
    value |= {"bundle": str(bundle), "fingerprint": proof.fingerprint, "verify": command}
    show_lines(value, as_json, *lines, f"  {command}")
