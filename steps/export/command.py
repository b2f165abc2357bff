"""Runs an export: imports its filter lists, stages and records the file, and delivers it."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Any, Final

from comity.libraries.openpgp import PublicKey, strip_encrypted_suffix
from comity.node.client import CodedReason, NodeError, PermittedOutput, StepRequest
from comity.node.client.connections import DEFAULT_OUTAGE_WAIT_S, resolve_outage_wait
from comity.node.client.delivery_schemas import (
    EXPORT_ORCHESTRATOR,
    LIST_IMPORT_ORCHESTRATOR,
    ExportRoute,
    SendCheckRequest,
)
from comity.node.client.file_layout import resolve_layout
from comity.node.client.recipient_client import fetch_job_recipients
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import escape_asset_name, has_member_prefix
from comity.steps.evidence.measurement import CodeMeasurement, measure_code
from comity.steps.exec.work_folder import open_private_folder
from comity.steps.export.attempts import ExportAttempt
from comity.steps.export.delivery import Delivery, ListChangedError
from comity.steps.export.destinations import require_reachable
from comity.steps.export.encryption import load_recipient_key
from comity.steps.export.file_source import FileSource
from comity.steps.export.file_urls import FileUrl
from comity.steps.export.filter_lists import ListImport, build_asset_lease
from comity.steps.export.mistakes import Expectations
from comity.steps.export.options import ExportOptions
from comity.steps.export.packing import StagedFile
from comity.steps.export.project import find_export_project
from comity.steps.export.report import ExportReport
from comity.steps.export.source import Source, SourceLocation, find_source_record
from comity.steps.export.staging import ExportLocation, StagedLocation
from comity.steps.lifecycle.errors import (
    ReadRefused,
    StepError,
    StepRefused,
    translate_node_error,
    translate_store_errors,
)
from comity.steps.lifecycle.input_evidence import InputFacts
from comity.steps.lifecycle.leases import hold_requested_lease
from comity.steps.node_access.launch_tickets import attach_authorization
from comity.steps.node_access.node_location import create_node_client, find_configured_node
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.python_api.assets import Asset
from comity.steps.python_api.step import Version, build_step_request, log, run_governed_block
from comity.steps.storage.interfaces import FileError
from comity.steps.tables.arrow import pa
from comity.steps.tables.csv_header import ExpectedColumns
from comity.steps.tables.formats import CsvSettings, UnwritableError

_FOLDER_PREFIX: Final = "comity-export-"
_SOURCE_UNUSABLE: Final = "The source is not usable"
_OVERWRITES_SOURCE: Final = "--to is one of the export's sources, which would be overwritten."
_SIGN: Final = "`comity export` sends it"


def connect_to_node(options: ExportOptions) -> RetryingClient:
    outage_wait_s = resolve_outage_wait(max(options.wait_s, DEFAULT_OUTAGE_WAIT_S))
    return RetryingClient(
        create_node_client(find_configured_node(options.home)), outage_wait_s, notify=log.warning
    )


class Export:
    """One run of `comity export`.

    Args:
        imported_lists: The record of each list that the job has already imported, by name. This run adds its own.

    Attributes:
        current_list: The list that is being imported, or whose import has failed.
        permitted: What the permit allows, with its keys, once the file has been staged.

    Raises:
        `ConfigError`: if an option is invalid, or no node is configured.
    """

    def __init__(
        self,
        options: ExportOptions,
        attempt: ExportAttempt,
        show_progress: Callable[[str], None],
        imported_lists: dict[str, str],
    ) -> None:
        self._options = options
        self._show_progress = show_progress
        self._attempt = attempt
        self._imported_lists = imported_lists
        self._run_id = attempt.run
        self._asset = Asset(options.asset, external_effect=True)
        self._destination = FileUrl.parse(options.destination)
        attempt.destination = self._destination.display
        # The format and the compression follow from the name that the recipient finally sees.
        content_name = options.name_in_zip or strip_encrypted_suffix(self._destination.path)
        self._content = replace(self._destination, path=content_name)
        self._layout = resolve_layout(options.layout, self._content.path.rpartition("/")[2])
        self._source = self._create_source()
        # Report an invalid list before anything is imported.
        for entry in options.lists:
            self._create_list_source(entry)
        self.current_list: ListImport | None = None
        self._node = find_configured_node(options.home)
        self.client = connect_to_node(options)
        self._recipient = ""
        self._key: PublicKey | None = None
        self._purpose = options.purpose
        self._route: ExportRoute | None = None
        self._inputs: list[Asset] = []
        self.permitted: PermittedOutput | None = None
        self.report = ExportReport(
            options.asset, destination=self._destination.display, name_in_zip=options.name_in_zip
        )

    def _create_source(self) -> Source:
        options = self._options
        if options.csv != CsvSettings() and (options.table or options.source.lower().endswith(".parquet")):
            raise ConfigError(
                "--separator, --encoding, --header, --decimal, and --units describe a CSV source, and this source"
                " isn't one. To change the file that is written, use --layout instead, as in --layout separator='|'."
            )
        if options.table:
            from comity.steps.export.database_urls import get_duckdb_path
            from comity.steps.export.table_source import TableSource

            database = get_duckdb_path(options.source)
            if database is not None and Path(database).resolve() == self._destination.local_path:
                raise ConfigError(_OVERWRITES_SOURCE)
            return TableSource(
                options.source,
                options.table,
                allows_hidden_rows=options.allows_hidden_rows,
                snapshot=options.snapshot,
            )
        if not _has_table_suffix(options.source):
            raise ConfigError("--from must be a .csv or .parquet file. To read from a database, add --table.")
        return self._create_file_source(options.source, options.csv)

    def _create_file_source(self, location: str, settings: CsvSettings) -> Source:
        url = FileUrl.parse(location)
        # Adding an empty suffix resolves a local link.
        if url.with_suffix_added("").display == self._destination.display:
            raise ConfigError(_OVERWRITES_SOURCE)
        return FileSource(url, settings)

    def _create_list_source(self, entry: ListImport) -> Source:
        if _has_table_suffix(entry.source):
            source = self._create_file_source(entry.source, entry.csv)
            source.expected_columns = ExpectedColumns.from_names([entry.id_column], is_list=True)
            return source
        if not (self._options.table or entry.database) or "://" in entry.source:
            raise ConfigError(
                f"The source of the list {entry.asset} must be a .csv or .parquet file, or the name of a table in"
                " the --from database."
            )
        from comity.steps.export.table_source import TableSource

        return TableSource(entry.database or self._options.source, entry.source, is_list=True)

    def run(self) -> None:
        """Send the export, and fill in `report`.

        Raises:
            `StepError`: if the export is refused or deferred, or its delivery isn't confirmed.
            `ConfigError`: if an option is invalid.
        """
        try:
            self._run_once(is_second_run=False)
        except ListChangedError as exc:
            log.warning("Comity: %s Running the export once more.", exc)
            self._attempt.report_failure("input_without_lineage")
            self.report.intent = ""
            self._source = self._create_source()
            self._imported_lists.clear()
            self._run_once(is_second_run=True)

    def _run_once(self, *, is_second_run: bool) -> None:
        self.prepare()
        with ExitStack() as open_files:
            with self.take_turn():
                staged = self.stage(open_files, is_second_run=is_second_run)
            Delivery(
                self.client, [staged], self._show_progress, is_direct=self._options.is_direct_upload
            ).send()

    def prepare(self) -> None:
        """Import the lists, and check the source and the destination."""
        # Other steps use the same lists, so record them even if this export turns out to be impossible.
        for entry in self._options.lists:
            self.current_list = entry
            if entry.asset not in self._imported_lists:
                self._imported_lists[entry.asset] = self._import_list(entry)
        self.current_list = None
        self._route, self._inputs = self._check_route()

    def stage(self, open_files: ExitStack, *, is_second_run: bool) -> StagedFile:
        """Write and record the file, which `open_files` closes. Call `prepare` first, and hold the turn."""
        with open_staging_folder() as folder:
            output = ExportLocation(
                self._asset, folder, self._content.file_format, self._expectations, self._layout
            )
            version = self._run_step(self._source, self._inputs, output, self._route, self._read_rows)
            self.report.version = version
            self.permitted = output.permitted
            self._attempt.version = version.record
            # Open the file and delete it, so that nothing remains even if the upload is killed.
            file = open_files.enter_context(output.file.open("rb"))
        check = SendCheckRequest(
            version.record,
            is_second_run,
            [self._imported_lists[entry.asset] for entry in self._options.lists],
            not self._options.allows_empty,
            self._run_id,
            self._attempt.date,
            self._attempt.sequence,
            self._options.min_rows,
            self._options.max_shrink,
            output.writer.describe_types(accepts_changes=self._options.accepts_types),
        )
        return StagedFile(
            file=file,
            digest=output.digest,
            version=version,
            columns=[each.name or each.column for each in self._layout.columns] or version.columns,
            destination=self._destination,
            is_gzipped=self._content.is_gzipped,
            key=self._key,
            check=check,
            attempt=self._attempt,
            report=self.report,
            writer=output.writer,
        )

    @property
    def _expectations(self) -> Expectations:
        lists = {entry.asset: entry.id_column for entry in self._options.lists}
        return Expectations(lists, self._source.is_separator_detected, self._options.allows_missing_columns)

    def _check_route(self) -> tuple[ExportRoute, list[Asset]]:
        """Check the destination and the source, and return them with the source's recorded partitions."""
        self._show_progress("checking the source and the destination")
        self._find_recipient()
        self._key = load_recipient_key(self._options.encrypt_to)
        with report_file_errors("The destination is not usable"):
            require_reachable(self._destination)
        route, inputs = self._locate(self._source, self._options.source_asset)
        self.report.source = route.source
        self.report.source_asset = inputs[0].name if inputs else ""
        key = self._key.details if self._key else None
        return replace(route, key=key, name_in_zip=self._options.name_in_zip), inputs

    def _find_recipient(self) -> None:
        """Adopt the purpose of the destination's recipient, because the predictions for the export depend on it."""
        # The request for the permit reports any error, and the node decides whether the destination is allowed.
        with suppress(NodeError):
            for each in fetch_job_recipients(self.client).recipients:
                if each.state != "removed" and self._destination.display.startswith(each.entry.to):
                    self._recipient = each.entry.key
                    self._purpose = self._options.purpose or each.entry.purpose
        intended = self._attempt.recipient
        if intended and self._recipient not in ("", intended):
            text = (
                f"The job's configuration would send the file of {intended} to {self._destination.display}, which"
                f" belongs to {self._recipient}. Check the job's endpoint or account."
            )
            raise StepRefused(text, [CodedReason("destination_not_allowed", message=text)])

    @contextmanager
    def take_turn(self) -> Generator[None]:
        """Wait until no other run is recording this export, because both would write the same version."""
        step = self._authorize(StepRequest("", self._run_id, self._asset.name, "", "", []))
        request = build_asset_lease(self._asset.name, step)
        with ExitStack() as stack:
            try:
                stack.enter_context(hold_requested_lease(self.client, request, log.warning))
            except NodeError as exc:
                raise translate_node_error(StepRefused, f"Cannot export {step.step}", exc) from exc
            yield

    def describe_file(self) -> str:
        """Return the delivered file's path from the working directory, or its name if it is elsewhere."""
        path = Path(self._destination.path)
        is_below = self._destination.local_path is not None and path.is_relative_to(Path.cwd())
        return str(path.relative_to(Path.cwd())) if is_below else path.name

    def _locate(self, source: Source, source_asset: str) -> tuple[ExportRoute, list[Asset]]:
        with report_file_errors(_SOURCE_UNUSABLE):
            identity = source.identify()
        try:
            with report_file_errors(_SOURCE_UNUSABLE):
                inputs, is_ignored = find_source_record(
                    self.client, source, identity, source_asset, is_unrecorded=self._options.is_unrecorded
                )
        except NodeError as exc:
            raise translate_node_error(ReadRefused, f"Cannot look up {identity.display}", exc) from exc
        return ExportRoute(
            identity.display, self._destination.display, is_ignored, self._content.is_gzipped
        ), inputs

    def _import_list(self, entry: ListImport) -> str:
        """Record a list's IDs, unless the node already has them, and return the ID of the record."""
        source = self._create_list_source(entry)
        try:
            _, inputs = self._locate(source, "")
        except StepRefused as exc:
            self._record_failed_import(entry, exc)
            raise
        if any(each.name == entry.asset for each in inputs):
            raise ConfigError(
                f"A governed step already writes {entry.asset} to this location. Remove its --list."
            )
        template = self._authorize(StepRequest("", self._run_id, entry.asset, self._options.asset, "", []))
        with entry.take_turn(self.client, template) as require_turn:
            if record := entry.find_record(self.client, self._create_list_source(entry)):
                return record

            def read_ids(reader: Any) -> Any:
                ids = entry.read_ids(reader)
                require_turn()
                output.asset = replace(output.asset, subject=ids.column_names[0])
                return ids

            with open_staging_folder() as folder:
                output = StagedLocation(Asset(entry.asset), folder, "parquet")
                self.report.lists.append(self._run_step(source, inputs, output, None, read_ids))
        return self.report.lists[-1].record

    def _record_failed_import(self, entry: ListImport, error: StepRefused) -> None:
        """Start and fail the step of a list whose source is missing, so that other steps stop trusting its record."""

        def fail(_: Any) -> Any:
            raise error

        with suppress(StepError), open_staging_folder() as folder:
            output = StagedLocation(Asset(entry.asset), folder, "parquet")
            self._run_step(self._create_list_source(entry), [], output, None, fail)

    def _authorize(self, request: StepRequest) -> StepRequest:
        options = self._options
        request = replace(request, purpose=request.purpose or options.purpose)
        return attach_authorization(request, options.credential, options.ticket, self._node)

    def _build_request(
        self, source: Source, inputs: Sequence[Asset], output: StagedLocation, route: ExportRoute | None
    ) -> tuple[StepRequest, CodeMeasurement, list[SourceLocation]]:
        options = self._options
        name = output.asset.name
        if has_member_prefix(name) or any(each.name == name for each in inputs):
            raise ConfigError(
                f"Choose another name than {name}, without a domain and different from the source's."
            )
        locations = [SourceLocation(asset, source) for asset in inputs]
        code = measure_code(Path(__file__).parent)
        template = StepRequest(
            EXPORT_ORCHESTRATOR if route else LIST_IMPORT_ORCHESTRATOR,
            self._run_id,
            name,
            options.asset,
            code.digest,
            [],
        )
        request = build_step_request(replace(template, route=route), locations, [output])
        if route is not None:
            outputs = [replace(request.outputs[0], sign=_SIGN, isolates=False)]
            imported = [escape_asset_name(entry.asset) for entry in options.lists]
            request = replace(request, outputs=outputs, imported_lists=imported, purpose=self._purpose)
        return self._authorize(request), code, locations

    def _run_step(
        self,
        source: Source,
        inputs: Sequence[Asset],
        output: StagedLocation,
        route: ExportRoute | None,
        read: Callable[[Any], Any],
    ) -> Version:
        options = self._options
        name = output.asset.name
        request, code, locations = self._build_request(source, inputs, output, route)
        if route is not None and not inputs:
            allowlist = self._predict_approved_columns(request)
            if allowlist is not None:
                request = replace(
                    request, route=replace(route, source_rows=self._count_source_rows(allowlist))
                )
        facts = InputFacts(writes={each.name: source.describe_writes(each.name) for each in locations})
        self._show_progress(f"requesting a permit for {name}")
        with (
            run_governed_block(
                request,
                code,
                self._node,
                options.wait_s,
                locations,
                [output],
                facts,
                project=find_export_project(self._node),
            ) as step,
            source.open_snapshot(),
        ):
            if inputs:
                self._show_progress(f"comparing the source with the record of {inputs[0].name}")
                step.read(inputs[0].name, pa.Table)
            if route is not None:
                source.expected_columns = ExpectedColumns.from_names(output.allowlist)
            with report_file_errors(f"Cannot read the source of {name}"):
                reader = output.open_source(source, is_recorded=bool(inputs))
                source.require_claimed_columns(reader.schema.names)
                rows = read(reader)
            step.write(name, rows)
            self._show_progress(f"checking and recording {name}")
        if route is not None:
            self.report.intent = step.intent
        return step.versions[0]

    def _predict_approved_columns(self, request: StepRequest) -> list[str] | None:
        """Return the columns that an approval would allow, or `None` if the export needs no approval."""
        # The request for the permit reports any error.
        with suppress(NodeError):
            prediction = self.client.explain(replace(request, route=None))
            if any(need.code == "approval" for need in prediction.needs):
                outputs = list(chain(prediction.outputs, *prediction.lifted))
                return outputs[0].columns if outputs else []
        return None

    def _count_source_rows(self, allowlist: list[str]) -> int:
        """Count the source's rows for the approver, because no record specifies them."""
        self._show_progress("counting the source's rows for the approver")
        source = self._create_source()
        source.expected_columns = ExpectedColumns.from_names(allowlist)
        with (
            translate_store_errors(StepRefused, f"Cannot read the source of {self._asset.name}", None),
            source.open_snapshot(),
        ):
            return source.count_rows()

    def _read_rows(self, reader: Any) -> Any:
        def iter_batches() -> Iterator[Any]:
            rows = 0
            for batch in reader:
                rows += batch.num_rows
                self._show_progress(f"read {rows:,} rows")
                yield batch

        return pa.RecordBatchReader.from_batches(reader.schema, iter_batches())


def open_staging_folder() -> AbstractContextManager[Path]:
    return open_private_folder(Path(tempfile.gettempdir()), _FOLDER_PREFIX)


@contextmanager
def report_file_errors(what: str) -> Generator[None]:
    """Convert the errors of a source or destination to `StepRefused`. An invalid option remains a `ConfigError`."""
    try:
        yield
    except (FileError, UnwritableError):
        with translate_store_errors(StepRefused, what, None):
            raise


def _has_table_suffix(location: str) -> bool:
    return location.lower().endswith((".csv", ".csv.gz", ".parquet"))
