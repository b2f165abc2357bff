"""The `comity export` command, which sends a table to a destination as a file. `steps/export/` does the work."""

from __future__ import annotations

import os
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from comity.node.cli.running import export_options as declared
from comity.node.cli.running import export_output, export_terms
from comity.node.cli.running.exec import require_tables_extra
from comity.node.cli.running.export_layout import parse_layout
from comity.node.cli.running.export_lists import convert_csv_advice, parse_lists
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import DEFERRED, NEGATIVE, UNREACHABLE, USAGE, get_exit_status
from comity.node.cli.terminal.options import (
    CommonOptions,
    RunCredentialOption,
    TicketOption,
    declare_flag,
    declare_number_option,
    find_step_node_directory,
)
from comity.node.cli.terminal.output import print_json, print_to_stderr, show_lines
from comity.node.client.erasure_schemas import HASHES_MAX
from comity.node.client.file_names import SEQUENCE_MAX
from comity.node.client.recipient_client import record_told_by_hand
from comity.node.client.recipient_schemas import RECIPIENTS_FILE
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.errors import ConfigError, DecodeError
from comity.protocol.limits import BUNDLE_BYTES_MAX

if TYPE_CHECKING:
    from comity.steps.export.attempts import ExportAttempt
    from comity.steps.export.command import Export
    from comity.steps.export.options import ExportOptions
    from comity.steps.lifecycle.errors import StepError

app = create_command_group()

_EXIT_STATUS_HELP: Final = (
    f"[bold]Exit status:[/bold] 0 delivered; {NEGATIVE} refused, failed, or delivery not confirmed; {USAGE} invalid"
    f" option or setting; {UNREACHABLE} node unreachable; {DEFERRED} decision pending; 130 interrupted."
)
_FEED_OPTIONS_MESSAGE: Final = (
    "--missing, --date, --sequence, and --yes apply only to recipients. Add --all or --recipient."
)
_SEQUENCE_HELP: Final = "With --recipient, the delivery's sequence number. The node continues from it."
_DirectUpload = Annotated[
    bool,
    declare_flag(
        "--direct-upload", "Write the final name directly, for an SFTP server that can't rename files."
    ),
]
_ConfirmErasures = Annotated[
    int,
    declare_number_option(
        0,
        HASHES_MAX,
        "With --recipient, send a large erasure notice for up to this many people.",
        metavar="PEOPLE",
    ),
]
_ToldByHand = Annotated[
    bool,
    declare_flag(
        "--told-by-hand",
        "With --recipient, send nothing, and record that someone has told it the erasures that no notice can list.",
    ),
]
_SequenceNumber = Annotated[int, declare_number_option(0, SEQUENCE_MAX, _SEQUENCE_HELP, metavar="NUMBER")]


@register_command(
    app,
    "export",
    "comity export exports/vendor --from customers.csv --to vendor.csv --bundle vendor.bundle",
    "comity export exports/vendor --from postgresql://reader@db/warehouse --table marts.customers"
    " --to s3://outbound/vendor.csv.gz --list lists/opt_outs=opt_outs.csv --id-column customer_id",
    "comity export --all --dry-run",
    "comity export --recipient rxco",
    statuses=_EXIT_STATUS_HELP,
    has_details=True,
)
def export(
    at: CommonOptions,
    asset: declared.Asset = "",
    source: declared.Source = "",
    destination: declared.Destination = "",
    recipients: declared.Recipients = None,
    all_recipients: declared.AllRecipients = False,
    missing: declared.Missing = False,
    day: declared.Day = "",
    sequence: _SequenceNumber = 0,
    confirm_erasures: _ConfirmErasures = 0,
    told_by_hand: _ToldByHand = False,
    yes: declared.Yes = False,
    dry_run: declared.DryRun = False,
    table: declared.Table = "",
    lists: declared.Lists = None,
    id_column: declared.IdColumns = None,
    bundle: declared.Bundle = None,
    layout: declared.Layout = None,
    columns: declared.Columns = None,
    encrypt_to: export_terms.EncryptTo = None,
    min_rows: export_terms.MinRows = 0,
    max_shrink: export_terms.MaxShrink = "",
    accept_types: export_terms.AcceptTypes = False,
    direct_upload: _DirectUpload = False,
    source_asset: declared.SourceAsset = "",
    unrecorded: declared.Unrecorded = False,
    allow_row_security: declared.AllowRowSecurity = False,
    allow_missing_columns: declared.AllowMissingColumns = False,
    allow_empty: declared.AllowEmpty = False,
    separator: declared.Separator = "",
    encoding: declared.Encoding = "",
    header: declared.Header = 0,
    decimal: declared.Decimal = "",
    units: declared.Units = None,
    list_separator: declared.ListSeparators = None,
    list_encoding: declared.ListEncodings = None,
    list_header: declared.ListHeaders = None,
    list_decimal: declared.ListDecimals = None,
    list_units: declared.ListUnits = None,
    purpose: declared.Purpose = "",
    wait: declared.Wait = 0,
    credential: RunCredentialOption = "",
    ticket: TicketOption = None,
) -> None:
    """Send the permitted columns and rows of a table to a file, and record the delivery.

    Comity applies the export's allowlist, masks, and filters, and scans the result for PII. It then records the
    file's hash, checks again that the file may be sent, uploads it, and signs the delivery. If the export is refused or
    interrupted, the destination keeps its previous file.

    A new export needs an allowlist. In a terminal, and without partners, the command prompts for one, and starts the
    node if it has never run. Otherwise, it sends nothing until you have run `comity policy review`. If the source has
    a record, it must match that record. See docs/exporter.md.

    With --recipient or --all, the exports and their settings come from the node. See docs/recipients.md.
    """
    _prepare_table_libraries()
    from comity.steps.export.attempts import ExportAttempt
    from comity.steps.export.options import ExportOptions
    from comity.steps.tables.formats import CsvSettings

    if (confirm_erasures or told_by_hand) and len(recipients or []) != 1:
        raise ConfigError("--confirm-erasures and --told-by-hand need exactly one --recipient.")
    if recipients and told_by_hand:
        _record_told_by_hand(at, recipients[0], is_dry_run=dry_run)
        return
    home = find_step_node_directory(at.home)
    if credential and home is not None:
        credential = at.load_signing_context().resolve_record_id(credential, "credential")
    separator = separator.replace("\\t", "\t")
    list_csv = _group_list_settings(list_separator, list_encoding, list_header, list_decimal, list_units)
    is_feed_job = bool(recipients or all_recipients)
    attempt = ExportAttempt("" if is_feed_job else asset, home, is_dry_run=dry_run)
    with attempt.report_failures():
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
            csv=CsvSettings(
                separator=separator, encoding=encoding, decimal=decimal, header=header, units=units
            ),
            purpose=purpose,
            wait_s=float(wait),
            home=home,
            credential=credential,
            ticket=ticket,
            layout=parse_layout(layout or [], columns or []),
            encrypt_to=export_terms.read_key_text(encrypt_to),
            min_rows=min_rows,
            max_shrink=export_terms.parse_max_shrink(max_shrink),
            accepts_types=accept_types,
            confirmed_erasures=confirm_erasures,
            is_direct_upload=direct_upload,
        )
    if not is_feed_job:
        if missing or day or sequence or yes:
            raise ConfigError(_FEED_OPTIONS_MESSAGE)
        _run_single_export(at, options, attempt, bundle)
        return
    from comity.node.cli.running.export_feeds import FeedJob, FeedSelection

    _require_valid_selection(options, recipients or [], is_for_all=all_recipients)
    _require_only_job_options(options, bundle)
    FeedJob(at, options, FeedSelection(recipients or [], day, missing, dry_run, yes, sequence)).run()


def _group_list_settings(*values: list[str] | None) -> dict[str, list[str]]:
    """Return the values of each `--list-SETTING` option, by the setting's name."""
    names = ("separator", "encoding", "header", "decimal", "units")
    return {name: given or [] for name, given in zip(names, values, strict=True)}


def _record_told_by_hand(at: CommonOptions, recipient: str, *, is_dry_run: bool) -> None:
    if is_dry_run:
        raise ConfigError("--told-by-hand sends nothing. Remove --dry-run.")
    record_told_by_hand(at.load_signing_context().create_operator_client(), recipient)
    show_lines({"recipient": recipient}, at.as_json, f"Recorded that someone has told {recipient}.")


def _run_single_export(
    at: CommonOptions, options: ExportOptions, attempt: ExportAttempt, bundle: Path | None
) -> None:
    """Run an export that the command line describes, and help a person in a terminal through its first run."""
    from comity.node.cli.running import export_first_use
    from comity.steps.export.attempts import ExportAttempt

    if not (options.asset and options.source and options.destination):
        raise ConfigError(
            "Specify ASSET, --from, and --to. To send published feeds, use --recipient or --all."
        )
    is_guided = not attempt.is_dry_run and export_first_use.can_guide_user(at, options.home)
    if is_guided:
        export_first_use.start_unused_node(at)
    job, error = _run_export(options, attempt, bundle, as_json=at.as_json)
    needs_allowlist = error is not None and "export_unlisted" in error.codes
    if (
        is_guided
        and needs_allowlist
        and export_first_use.choose_columns(at, options.asset, job.report.destination)
    ):
        job, error = _run_export(
            options, ExportAttempt(options.asset, options.home), bundle, as_json=at.as_json
        )

    if error is not None:
        raise _report_failure(job, options, error, as_json=at.as_json)
    if attempt.is_dry_run:
        show_lines(asdict(job.report), at.as_json, *export_output.describe_preview(job.report))
    else:
        _report_delivery(job, bundle, as_json=at.as_json)


def _run_export(
    options: ExportOptions, attempt: ExportAttempt, bundle: Path | None, *, as_json: bool
) -> tuple[Export, StepError | None]:
    """Run an export once, and return it with the error that stopped it, if there was one."""
    from comity.node.cli.running.export_unpublished import require_destination_in_file
    from comity.steps.export.command import Export
    from comity.steps.export.dry_run import DryRun
    from comity.steps.lifecycle.errors import StepError

    error: StepError | None = None
    with export_output.show_export_progress(as_json=as_json) as progress:
        with attempt.report_failures():
            job = (DryRun if attempt.is_dry_run else Export)(options, attempt, progress.update, {})
            if bundle is not None:
                _require_bundle_path(bundle, job.report.destination)
        try:
            with attempt.report_failures():
                require_destination_in_file(job, options)
                job.run()
        except StepError as exc:
            error = exc
        except KeyboardInterrupt:
            progress.print_above(f"comity: Interrupted. {job.report.describe_failure()}")
            raise
    return job, error


def _require_valid_selection(options: ExportOptions, recipients: list[str], *, is_for_all: bool) -> None:
    """Refuse the options that `--all` can't be combined with."""
    if not is_for_all:
        return
    if recipients:
        raise ConfigError("Pass either --recipient or --all.")
    if options.max_shrink is not None or options.accepts_types:
        option = "--accept-types" if options.accepts_types else "--max-shrink"
        raise ConfigError(f"{option} would apply to every feed. Replace --all with --recipient.")


def _require_only_job_options(options: ExportOptions, bundle: Path | None) -> None:
    """Refuse the options that a recipient's entry specifies, so that a command line can't override a reviewed feed."""
    if bundle is not None:
        raise ConfigError(
            "--bundle describes one file, so it can't be used with --recipient or --all. Remove it, and after the"
            " delivery, run `comity lineage export EXPORT --out FILE` for each file that a recipient wants to verify."
        )
    if options.has_feed_settings:
        raise ConfigError(
            f"With --recipient or --all, each feed's settings come from comity/{RECIPIENTS_FILE}. Remove ASSET and all"
            " options except --date, --sequence, --missing, --max-shrink, --confirm-erasures, --dry-run, --yes, --wait,"
            " --accept-types, --credential, --ticket, --home, --verbose, and --json."
        )


def _require_bundle_path(bundle: Path, destination: str) -> None:
    """Fail before anything is sent if the bundle couldn't be written, or would replace anything but a bundle."""
    from comity.node.node_dir.private_files import read_file
    from comity.protocol.exchange.bundle import decode_bundle

    if str(bundle.resolve()) == destination:
        raise ConfigError("--bundle and --to are the same file. Pass another name to --bundle.")
    if bundle.suffix.lower() in (".csv", ".gz", ".parquet"):
        raise ConfigError("--bundle has the extension of a table. Pass a name such as vendor.bundle.")
    if not bundle.parent.is_dir():
        raise ConfigError("--bundle must be a file in an existing local directory, such as vendor.bundle.")
    try:
        if bundle.exists() and bundle.stat().st_size:
            decode_bundle(read_file(bundle, BUNDLE_BYTES_MAX)[0])
    except (ConfigError, DecodeError):
        raise ConfigError(f"{bundle} exists and is not a bundle. Pass another name to --bundle.") from None


def _report_failure(job: Export, options: ExportOptions, error: StepError, *, as_json: bool) -> typer.Exit:
    report = job.report
    message = convert_csv_advice(str(error), job.current_list, options.lists)
    value = export_output.build_failure_json(report, error, message)
    if as_json:
        print_json(value)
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
    lines = [*export_output.describe_imports(report), export_output.describe_delivery(report)]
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


def _prepare_table_libraries() -> None:
    require_tables_extra()
    # Arrow imports NumPy, whose idle OpenBLAS threads would otherwise busy-wait.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
