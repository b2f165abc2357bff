"""Runs an export: imports its filter lists, stages and records the file, uploads it, and confirms the delivery."""

from __future__ import annotations

import tempfile
import uuid
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, BinaryIO, Final

from comity.node.client import CodedReason, NodeError, NotFoundError, StepRequest
from comity.node.client.connections import DEFAULT_OUTAGE_WAIT_S, resolve_outage_wait
from comity.node.client.delivery_schemas import EXPORT_ORCHESTRATOR, DeliveryRequest, ExportRoute
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import escape_asset_name, has_member_prefix
from comity.steps.evidence.measurement import measure_code
from comity.steps.exec.work_folder import open_private_folder
from comity.steps.export.destinations import UploadedFile, require_reachable, upload_file
from comity.steps.export.file_source import FileSource
from comity.steps.export.file_urls import FileUrl
from comity.steps.export.filter_lists import ListImport
from comity.steps.export.mistakes import Expectations
from comity.steps.export.source import Source, SourceLocation, find_source_record
from comity.steps.export.staging import ExportLocation, StagedLocation
from comity.steps.lifecycle.errors import (
    ReadRefused,
    StepError,
    StepRefused,
    translate_node_error,
    translate_store_errors,
)
from comity.steps.lifecycle.input_evidence import InputFacts, ListState
from comity.steps.node_access.launch_tickets import attach_authorization
from comity.steps.node_access.node_location import create_node_client, find_configured_node
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.python_api.assets import Asset
from comity.steps.python_api.step import Version, build_step_request, log, run_governed_block
from comity.steps.storage.interfaces import FileError
from comity.steps.tables.arrow import Table, pa
from comity.steps.tables.formats import CsvSettings, UnwritableError, as_sentence

_FOLDER_PREFIX: Final = "comity-export-"
_SIGN: Final = "`comity export` sends it"


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportOptions:
    """The options of `comity export`, as its help describes them. URLs may contain passwords."""

    asset: str
    source: str = field(repr=False)
    table: str
    destination: str = field(repr=False)
    lists: Sequence[ListImport]
    source_asset: str
    is_unrecorded: bool
    csv: CsvSettings
    purpose: str
    wait_s: float
    home: Path | None
    credential: str
    ticket: Path | None


@dataclass(slots=True)
class ExportReport:
    """What an export has done so far. `comity export --json` prints it, even after a failure.

    Attributes:
        outcome: `delivered`, `not_confirmed` if the version was recorded but its delivery wasn't, or else the outcome
            of the step that stopped the export.
        source_asset: The asset whose record the source must match, if there is one.
        lists: The new versions of the lists that have changed.
        sha256, size: The digest and size of the uploaded bytes.
    """

    asset: str
    outcome: str = ""
    source: str = ""
    source_asset: str = ""
    destination: str = ""
    lists: list[Version] = field(default_factory=list[Version])
    intent: str = ""
    version: Version | None = None
    sha256: str = ""
    size: int = 0
    delivery: str = ""


class DeliveryError(StepError):
    """The export was recorded, but its upload failed or the node didn't sign the delivery."""

    @property
    def outcome(self) -> str:
        return "not_confirmed"


class Export:
    """One run of `comity export`.

    Raises:
        `ConfigError`: if an option is invalid, or no node is configured.
    """

    def __init__(self, options: ExportOptions, show_progress: Callable[[str], None]) -> None:
        self._options = options
        self._show_progress = show_progress
        self._run_id = str(uuid.uuid4())
        self._asset = Asset(options.asset, external_effect=True)
        self._destination = FileUrl.parse(options.destination)
        self._source = self._create_source(options.source, options.table)
        self._lists = [(entry, self._create_list_source(entry)) for entry in options.lists]
        self._list_states: dict[str, ListState] = {}
        self._list_ids: dict[str, Table] = {}
        self._node = find_configured_node(options.home)
        outage_wait_s = resolve_outage_wait(max(options.wait_s, DEFAULT_OUTAGE_WAIT_S))
        self.client = RetryingClient(create_node_client(self._node), outage_wait_s, notify=log.warning)
        self.report = ExportReport(options.asset, destination=self._destination.display)

    def _create_source(self, location: str, table: str) -> Source:
        if table:
            from comity.steps.export.database_source import DatabaseSource

            return DatabaseSource(location, table)
        if not _has_table_suffix(location):
            raise ConfigError("--from must be a .csv or .parquet file. To read from a database, add --table.")
        return self._create_file_source(location, self._options.csv)

    def _create_file_source(self, location: str, settings: CsvSettings) -> Source:
        url = FileUrl.parse(location)
        # Adding an empty suffix resolves a local link.
        if url.with_suffix_added("").display == self._destination.display:
            raise ConfigError("--to is one of the export's sources, which would be overwritten.")
        return FileSource(url, settings)

    def _create_list_source(self, entry: ListImport) -> Source:
        if _has_table_suffix(entry.source):
            return self._create_file_source(entry.source, CsvSettings())
        if not self._options.table or "://" in entry.source:
            raise ConfigError(
                f"The source of the list {entry.asset} must be a .csv or .parquet file, or the name of a table in"
                " the --from database."
            )
        return self._create_source(self._options.source, entry.source)

    def run(self) -> None:
        """Send the export, and fill in `report`.

        Raises:
            `StepError`: if the export is refused or deferred, or its delivery isn't confirmed.
            `ConfigError`: if an option is invalid.
        """
        self._show_progress("checking the source and the destination")
        with _report_file_errors("The destination is not usable"):
            require_reachable(self._destination)
        route, inputs = self._locate(self._source, self._options.source_asset)
        self.report.source = route.source
        self.report.source_asset = inputs[0].name if inputs else ""
        for entry, source in self._lists:
            self._import_list(entry, source)
        expected = Expectations(self._list_ids, self._source.is_separator_detected)
        with _open_staging_folder() as folder:
            output = ExportLocation(self._asset, folder, self._destination.file_format, expected)
            try:
                version = self._run_step(self._source, inputs, output, route, self._read_rows)
            except StepError as exc:
                if not self._list_states or "input_without_lineage" not in exc.codes:
                    raise
                # After audit mode, the node needs a new record of a list even if it is unchanged.
                self._list_states.clear()
                for entry, _ in self._lists:
                    self._import_list(entry, self._create_list_source(entry), is_forced=True)
                version = self._run_step(self._source, inputs, output, route, self._read_rows)
            self.report.version = version
            # Open the file and delete it, so that nothing remains even if the upload is killed.
            file = output.file.open("rb")
        with file:
            self._deliver(file, output.digest, version)

    def describe_file(self) -> str:
        """Return the delivered file's path from the working directory, or its name if it is elsewhere."""
        path = Path(self._destination.path)
        is_below = self._destination.local_path is not None and path.is_relative_to(Path.cwd())
        return str(path.relative_to(Path.cwd())) if is_below else path.name

    def _locate(self, source: Source, source_asset: str) -> tuple[ExportRoute, list[Asset]]:
        with _report_file_errors("The source is not usable"):
            identity = source.identify()
        try:
            inputs, is_ignored = find_source_record(
                self.client, identity, source_asset, is_unrecorded=self._options.is_unrecorded
            )
        except NotFoundError:
            raise ConfigError(
                "The node is too old for `comity export`. Upgrade it to 0.8.0 or later."
            ) from None
        except NodeError as exc:
            raise translate_node_error(ReadRefused, f"Cannot look up {identity.display}", exc) from exc
        destination = self._destination
        return ExportRoute(identity.display, destination.display, is_ignored, destination.is_gzipped), inputs

    def _import_list(self, entry: ListImport, source: Source, *, is_forced: bool = False) -> None:
        """Record a list's IDs, from which the node builds its index."""
        _, inputs = self._locate(source, "")
        if any(each.name == entry.asset for each in inputs):
            raise ConfigError(
                f"A governed step already writes {entry.asset} to this location. Remove its --list."
            )
        unchanged = (
            None if is_forced else entry.read_if_recorded(self.client, self._create_list_source(entry))
        )
        if unchanged is not None:
            self._list_ids[entry.asset] = unchanged
            self._list_states[escape_asset_name(entry.asset)] = "matches"
            return

        def read_ids(reader: Any) -> Any:
            ids = entry.read_ids(reader)
            self._list_ids[entry.asset] = ids
            output.asset = replace(output.asset, subject=ids.column_names[0])
            return ids

        with _open_staging_folder() as folder:
            output = StagedLocation(Asset(entry.asset), folder, "parquet")
            self.report.lists.append(self._run_step(source, inputs, output, None, read_ids))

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
        if has_member_prefix(name) or any(each.name == name for each in inputs):
            raise ConfigError(
                f"Choose another name than {name}, without a domain and different from the source's."
            )
        locations = [SourceLocation(asset, source) for asset in inputs]
        code = measure_code(Path(__file__).parent)
        template = StepRequest(
            EXPORT_ORCHESTRATOR if route else "comity-export-list",
            self._run_id,
            name,
            options.asset,
            code.digest,
            [],
        )
        request = build_step_request(
            replace(template, purpose=options.purpose, route=route), locations, [output]
        )
        if route is not None:
            request = replace(request, outputs=[replace(request.outputs[0], sign=_SIGN, isolates=False)])
        request = attach_authorization(request, options.credential, options.ticket, self._node)
        facts = InputFacts(writes={each.name: source.describe_writes(each.name) for each in locations})
        facts.lists = dict(self._list_states) if route else {}
        self._show_progress(f"requesting a permit for {name}")
        with (
            run_governed_block(
                request, code, self._node, options.wait_s, locations, [output], facts, project=Path.cwd()
            ) as step,
            source.open_snapshot(),
        ):
            if inputs:
                self._show_progress(f"comparing the source with the record of {inputs[0].name}")
                step.read(inputs[0].name, pa.Table)
            with _report_file_errors(f"Cannot read the source of {name}"):
                rows = read(source.open_reader())
            step.write(name, rows)
            self._show_progress(f"checking and recording {name}")
        if route is not None:
            self.report.intent = step.intent
        return step.versions[0]

    def _read_rows(self, reader: Any) -> Any:
        def iter_batches() -> Iterator[Any]:
            rows = 0
            for batch in reader:
                rows += batch.num_rows
                self._show_progress(f"read {rows:,} rows")
                yield batch

        return pa.RecordBatchReader.from_batches(reader.schema, iter_batches())

    def _deliver(self, file: BinaryIO, digest: str, version: Version) -> None:
        destination = self._destination
        uploaded: UploadedFile | None = None
        try:
            uploaded = upload_file(
                file, digest, destination, lambda size: self._show_progress(f"uploaded {size / 1e6:,.0f} MB")
            )
            self.report.sha256 = uploaded.sha256
            self.report.size = uploaded.size
            self.client.enable_retries(log.warning)
            request = DeliveryRequest(version.record, destination.display, uploaded.sha256, uploaded.size)
            self.report.delivery = self.client.confirm_delivery(request).record
        except (FileError, ConfigError, NodeError) as exc:
            problem = "The upload failed" if uploaded is None else "The node didn't sign the completed upload"
            text = f"Delivery not confirmed. {problem}: {as_sentence(exc)} Run the export again."
            raise DeliveryError(text, [CodedReason("delivery_not_confirmed", message=text)]) from exc
        self.report.outcome = "delivered"


def _open_staging_folder() -> AbstractContextManager[Path]:
    return open_private_folder(Path(tempfile.gettempdir()), _FOLDER_PREFIX)


@contextmanager
def _report_file_errors(what: str) -> Generator[None]:
    """Convert the errors of a source or destination to `StepRefused`. An invalid option remains a `ConfigError`."""
    try:
        yield
    except (FileError, UnwritableError):
        with translate_store_errors(StepRefused, what, None):
            raise


def _has_table_suffix(location: str) -> bool:
    return location.lower().endswith((".csv", ".csv.gz", ".parquet"))
