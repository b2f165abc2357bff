"""`comity.step`, the context manager in which a program reads verified inputs and writes permitted outputs."""

from __future__ import annotations

import contextlib
import logging
import sys
import time
import uuid
from collections.abc import Callable, Generator, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial, reduce
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, overload

from comity.libraries.export_detection import detect_export
from comity.node.client import (
    CodedReason,
    InputSpec,
    NodeError,
    OutputSpec,
    RefusalRequest,
    StepRequest,
    StepResponse,
)
from comity.node.client.connections import DEFAULT_OUTAGE_WAIT_S, resolve_outage_wait
from comity.node.client.local_node import EXTERNAL_DOMAIN, LocalNode, is_listening
from comity.protocol.bodies.engine_media_types import is_engine_table
from comity.protocol.errors import ConfigError
from comity.steps.enforcement.column_names import find_replaced_columns
from comity.steps.evidence.caller import attach_step_source, measure_running_code
from comity.steps.evidence.direct_writes import DirectWrite, find_direct_writes_in_block
from comity.steps.evidence.measurement import NOTEBOOK_CELLS, CodeMeasurement, measure_context
from comity.steps.lifecycle import permit_requests
from comity.steps.lifecycle.default_store import StoreOrPath, resolve_store_option
from comity.steps.lifecycle.errors import (
    ReadRefused,
    StepError,
    StepRefused,
    WriteRefused,
    build_input_missing_error,
    build_node_access_error,
    build_store_error,
    translate_store_errors,
)
from comity.steps.lifecycle.exports import OutputCode, report_audit_mode_output
from comity.steps.lifecycle.input_evidence import InputFacts
from comity.steps.lifecycle.saved_output import mark_errors_after_append
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.lifecycle.versions import NewVersion
from comity.steps.lifecycle.withheld_messages import iter_withheld_log_messages
from comity.steps.node_access.asset_names import (
    explain_file_asset_mismatch,
    explain_invalid_asset_name,
    find_foreign_output_causes,
)
from comity.steps.node_access.governed_assets import fetch_governed_assets, read_governed_assets
from comity.steps.node_access.launch_tickets import (
    attach_authorization,
)
from comity.steps.node_access.node_location import NodeLocation, create_node_client, resolve_project_node
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.python_api.assets import Asset, parse_assets, require_string_list
from comity.steps.python_api.location_base import AssetLocation
from comity.steps.python_api.locations import PartnerNodeLocation, resolve_locations
from comity.steps.storage.exchange.partner_copies import (
    CopyFailedError,
    find_publish_pattern,
    report_refused_copies,
)
from comity.steps.storage.files.named_file import NamedFileStore
from comity.steps.storage.files.store import Files
from comity.steps.storage.interfaces import FileError, FileMissingError, StoredVersion
from comity.steps.storage.store import Store
from comity.steps.tables.data_frames import PANDAS, RequestedTableType, disable_disk_spill
from comity.steps.tables.formats import as_sentence, is_spark_frame_class
from comity.steps.tables.table_inspection import find_column_names

if TYPE_CHECKING:
    import pandas as pd

ORCHESTRATOR: Final = "comity-step"
_RETRY_ADVICE: Final = (
    "Once that requirement is met, run the step again. An approval is valid only for the same step of the"
    " same job, with the same code and inputs."
)

log = logging.getLogger("comity")


@dataclass(frozen=True, slots=True)
class Version:
    """An asset version that a step has written.

    Attributes:
        asset: The name of the output.
        partition: The partition key, or an empty string if the asset is not partitioned.
        record: The ID of the version's signed record, which you can pass to `comity lineage` and `comity why`.
        rows: The number of rows in the version.
        columns: The columns in the version.
        columns_withheld: The columns that the step wrote but Comity dropped.
        rows_withheld: The number of rows that the step wrote but Comity filtered out.
    """

    asset: str
    partition: str
    record: str
    rows: int
    columns: tuple[str, ...]
    columns_withheld: tuple[str, ...]
    rows_withheld: int


def step(  # noqa: PLR0913  # every option has a default and is keyword-only
    *,
    inputs: Iterable[Asset | str] = (),
    outputs: Iterable[Asset | str] = (),
    purpose: str = "",
    store: StoreOrPath | None = None,
    name: str = "",
    job: str = "",
    run: str | None = None,
    wait_max_s: float = 60.0,
    home: Path | str | None = None,
    credential: str = "",
    ticket: Path | str | None = None,
    code_root: Path | str | None = None,
    revision: str = "",
    unbound_reads: Literal["declared", "allow"] = "declared",
) -> contextlib.AbstractContextManager[Step]:
    """Run a `with` block as a governed step. The block runs only if the step is permitted.

    ```python
    with comity.step(inputs=["patients"], outputs=["partner_export"]) as step:
        patients = step.read("patients")
        step.write("partner_export", patients[patients.days > 0])
    ```

    New versions are recorded when the block exits. If the block raises an error, the previous versions remain current.

    Args:
        inputs: The assets that the block reads, as names or `comity.Asset` objects.
        outputs: The assets that the block writes, in the same form as `inputs`. Unwritten outputs are left unchanged.
        purpose: The purpose of the step. Defaults to the node's `purpose` setting.
        store: A directory, `.duckdb` file, `comity.Files`, or `comity.DuckDB`. Defaults to `COMITY_STORE`, then `data`.
        name: The step's name in its records. Defaults to the name of its first output.
        job: The job that the step belongs to, such as a DAG or a flow. Defaults to the name of the calling file.
        run: The orchestrator's run ID. Defaults to a new ID. A retry with the same ID writes a new version.
        wait_max_s: The number of seconds to wait for a decision before raising `StepDeferred`, up to 3,600. If 0, the
            step waits only for the first votes, for up to 5 seconds.
        home: The node directory. Defaults to `COMITY_HOME`, a worker's environment variables, or a local node.
        credential: An automation credential's ID, or a preview such as `preview/pr-12` (see also `COMITY_PREVIEW`).
            Defaults to the node's credential, which `comity init` names `automation/pipeline`.
        ticket: A person's or agent's launch ticket file, to use instead of a credential. Defaults to `COMITY_TICKET`.
        code_root: The directory of Python files to hash as the step's code. Defaults to the caller's top-level package.
        revision: The commit that the code comes from, which is included in the step's records.
        unbound_reads: With `allow`, the step may read an input whose record has no content hash even if the data may
            have been written after that record, for example in audit mode. This never applies to an export's inputs.

    Raises:
        ConfigError: An argument is invalid, or the code can't be measured (hashed).
        StepRefused: The step is not permitted. `ReadRefused` and `WriteRefused` are subclasses of this error.
        StepDeferred: A requirement, such as an approval, hasn't been met. The error's `needs` list the requirements.
        InputMissing: An input hasn't been written yet.
        NodeUnavailable: The node didn't respond.
    """
    permit_requests.validate_wait_max(wait_max_s)
    require_string_list("purpose, name, job, run, and revision", [purpose, name, job, run or "", revision])
    if unbound_reads not in ("declared", "allow"):
        raise ConfigError(
            f"Invalid value {unbound_reads!r} for unbound_reads. Expected 'declared' or 'allow'."
        )
    caller = sys._getframe(1)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
    code = measure_running_code(caller, code_root)
    node = resolve_project_node(
        home, code.root, notebook=isinstance(caller.f_globals.get(NOTEBOOK_CELLS), list)
    )
    input_locations, output_locations = resolve_locations(
        parse_assets(inputs, "inputs"), parse_assets(outputs, "outputs"), store, node
    )
    request = StepRequest(
        orchestrator=ORCHESTRATOR,
        run=run or str(uuid.uuid4()),
        step=name or (output_locations or input_locations)[0].asset.name,
        job=job or Path(str(caller.f_globals.get("__file__", "notebook"))).stem,
        code=code.digest,
        outputs=[],
        revision=revision,
        purpose=purpose,
    )
    request = build_step_request(request, input_locations, output_locations)
    request, code = attach_step_source(attach_authorization(request, credential, ticket, node), code, caller)
    stores = _list_stores(store, [*input_locations, *output_locations])
    # Nothing declares what a script does with the exports that it reads.
    facts = InputFacts(is_waived=unbound_reads == "allow", stores=stores, may_send=True)
    return run_governed_block(request, code, node, wait_max_s, input_locations, output_locations, facts)


def build_step_request(
    template: StepRequest, inputs: Sequence[AssetLocation], outputs: Sequence[AssetLocation]
) -> StepRequest:
    """Add a step's inputs and outputs to its request. The step writes either all of the outputs or none."""
    return replace(
        template,
        outputs=[_build_output_spec(location) for location in outputs],
        inputs=[InputSpec(location.name, location.asset.partition) for location in inputs],
        together=True,
    )


def _list_stores(default: StoreOrPath | None, locations: Sequence[AssetLocation]) -> list[Store]:
    """List the stores of a step that may contain other assets too, such as a filter list."""
    stores = [resolve_store_option(default)]
    for store in (location.store for location in locations):
        if store is not None and not isinstance(store, NamedFileStore) and store not in stores:
            stores.append(store)
    return stores


class Step:
    """A permitted step. `comity.step` provides this object to its `with` block.

    The step's records list all of its inputs, so any input that the block didn't read is verified when the block exits.
    If a staged output fails its check at that point, none of the outputs are recorded.

    Outputs are recorded one at a time. If the node fails partway through, the outputs that were already recorded keep
    their records.

    Attributes:
        versions: A `comity.Version` for each output that was recorded when the block exited.
    """

    def __init__(
        self, course: StepLifecycle, inputs: Sequence[AssetLocation], outputs: Sequence[AssetLocation]
    ) -> None:
        self._lifecycle = course
        self._inputs = inputs
        self._outputs = outputs
        self._written: dict[int, AssetLocation] = {}
        self._columns_read: dict[str, set[str]] = {}
        self._is_open = True
        self.versions: list[Version] = []

    @property
    def outcome(self) -> str:
        """The step's outcome: `execute`, `restrict`, or `ungoverned`.

        A step is `ungoverned` if no policy is enforced for any of its inputs or outputs. In that case, its outputs are
        written in full and have no records. For any other outcome, every output is recorded.
        """
        return self._lifecycle.response.outcome

    @property
    def causes(self) -> list[CodedReason]:
        """The reasons why the outcome is `restrict`."""
        return list(self._lifecycle.response.causes)

    @property
    def intent(self) -> str:
        """The ID of the step's intent, which you can pass to `comity why`. Empty if the step is `ungoverned`."""
        return self._lifecycle.response.intent

    @overload
    def read(
        self, asset: str, *, partition: str | None = None, columns: Sequence[str] | None = None
    ) -> pd.DataFrame: ...

    @overload
    def read[T](
        self, asset: str, kind: type[T], *, partition: str | None = None, columns: Sequence[str] | None = None
    ) -> T: ...

    def read(
        self,
        asset: str,
        kind: type[object] | None = None,
        *,
        partition: str | None = None,
        columns: Sequence[str] | None = None,
    ) -> object:
        """Verify an input against its record, and return it as a table. The data isn't parsed until it is verified.

        Args:
            asset: The name of one of the step's inputs.
            kind: The type to return: `pandas.DataFrame` (the default), `polars.DataFrame`, `polars.LazyFrame`,
                `pyarrow.Table`, `pyarrow.RecordBatchReader`, or `duckdb.DuckDBPyRelation`. A Spark table can also be
                returned as a `pyspark.sql.DataFrame`, which reads its rows lazily.
            partition: The partition to read, which must be declared in the step's inputs. By default, all declared
                partitions are combined into one table.
            columns: The columns to return. Defaults to all columns.

        Raises:
            ReadRefused: The data doesn't match the version that the decision was based on.
            InputMissing: The table was not found in the store.
            ConfigError: `asset` is not an input of the step, or `kind` is not a supported table type.
        """
        if isinstance(kind, type) and is_spark_frame_class(kind):
            return self._read_spark_frame(asset, partition, columns)
        table_kind = PANDAS if kind is None else RequestedTableType.from_annotation(kind, None).kind
        requested_type = RequestedTableType(table_kind, by_partition=False, columns=columns)
        if requested_type.kind is None or isinstance(columns, str):
            raise ConfigError(
                "read() expects `kind` to be a pandas, Polars, Arrow, or DuckDB table class, and `columns`"
                " to be a list."
            )
        locations = self._find_locations(self._inputs, "inputs", asset, partition)
        with _translate_errors(ReadRefused, f"Cannot read {asset}", self._lifecycle):
            tables: list[Any] = [
                location.parse_version(self._read_input_version(location, loads=True))
                for location in locations
            ]
            names = self._columns_read.setdefault(asset, set())
            for part in tables:
                names.update(getattr(part, "column_names", None) or part.columns)
            table = locations[0].convert_tables(tables, requested_type)
            self._lifecycle.track_loaded_input(
                locations[0].name, table, (partition, tuple(() if columns is None else columns))
            )
            return disable_disk_spill(table) if self._lifecycle.has_sealed_data else table

    def _read_spark_frame(self, asset: str, partition: str | None, columns: Sequence[str] | None) -> object:
        locations = self._find_locations(self._inputs, "inputs", asset, partition)
        with _translate_errors(ReadRefused, f"Cannot read {asset}", self._lifecycle):
            frames = [
                location.read_spark_frame(partial(self._read_input_version, location))
                for location in locations
            ]
        frame = reduce(lambda one, other: one.unionByName(other), frames)
        self._columns_read.setdefault(asset, set()).update(frame.columns)
        if columns is None:
            return frame
        return frame.select([frame[f"`{name.replace('`', '``')}`"] for name in columns])

    def write(self, asset: str, table: object, *, partition: str | None = None) -> None:
        """Apply the permit to a table and stage the result. Readers can't see the result until the block exits.

        Args:
            asset: The name of one of the step's outputs. If you write the same output twice, the last table is used.
            table: A pandas, Polars, Arrow, or DuckDB table, a `comity.WrittenFile`, or a `comity.Query`, which runs
                when the block exits. You can also pass a Spark DataFrame if the asset has a `save` function or its
                `table` is in Spark. Changes that you make to the table afterward don't affect the output. A DataFrame's
                index may contain only row numbers. Values from a CSV file remain strings if the store uses a format
                other than CSV.
            partition: The partition to write, if the step declares more than one partition of this asset.

        Raises:
            WriteRefused: The table can't be made to comply with the permit, or the store rejected it.
            ConfigError: `asset` is not an output of the step, or `classes` or `sources` refers to a missing column.
        """
        location, *others = self._find_locations(self._outputs, "outputs", asset, partition)
        if others:
            raise ConfigError(
                f"The step writes several partitions of {asset}. Specify one with partition=..."
            )
        self._written.pop(id(location), None)
        has_read_all = len(self._columns_read) == len({source.asset.name for source in self._inputs})
        input_columns = set[str]().union(*self._columns_read.values()) if has_read_all else None
        location.asset.validate_column_annotations(find_column_names(table), input_columns)

        def describe_table() -> object:
            return location.store.resolve_written_tables(table) if location.store else table

        self._lifecycle.exports.check_written_result(self._lifecycle.response, location.name, lambda: table)
        if location.asset.file or location.asset.save:
            self._lifecycle.exports.check_new_file(
                self._lifecycle.response, location.name, location.find_dataset(), describe_table
            )
        with _translate_errors(WriteRefused, f"{asset} was not written", self._lifecycle):
            location.discard_output()
            location.write(self._lifecycle, location.validate_output_value(table))
        if self._lifecycle.response.in_audit_mode:
            lifecycle = self._lifecycle
            report_audit_mode_output(
                lifecycle.client,
                lifecycle.request,
                lifecycle.response,
                location.name,
                describe_table,
            )
        self._written[id(location)] = location

    def _find_locations(
        self, locations: Sequence[AssetLocation], option: str, asset: object, partition: str | None
    ) -> list[AssetLocation]:
        if not isinstance(asset, str):
            raise ConfigError(
                f"read() and write() expect the asset name as a string, got {type(asset).__name__}."
            )
        if not self._is_open:
            raise ConfigError(
                f"The `with` block of step {self._lifecycle.name} has already exited. Call read() and write()"
                " inside the block."
            )
        matches = [p for p in locations if p.asset.name == asset and partition in (None, p.asset.partition)]
        if not matches:
            description = f"partition {partition} of {asset}" if partition else asset
            raise ConfigError(
                f"Step {self._lifecycle.name} does not list {description} in its {option}. Add it to {option}=[...]."
            )
        return matches

    def _read_input_version(self, location: AssetLocation, *, loads: bool = False) -> StoredVersion[Any]:
        """Return the stored version of an input, verified against its record if it is governed or a partner's asset."""
        asset = location.to_input_asset(self._lifecycle, loads=loads)
        partition = location.asset.partition
        try:
            if not self._needs_verification(location):
                return asset.read_current(partition)
            version = self._lifecycle.read_input(asset, partition)
        except FileMissingError as exc:
            advice = " If the asset is stored elsewhere, specify its store with store=... or COMITY_STORE."
            if location.is_partner_asset and location.store is not None:
                advice = (
                    " If the partner shares it through their node, use a store without `exchange` for this"
                    " asset."
                )
            text = f"Cannot read {location.asset.name}: {as_sentence(exc)}{'' if location.asset.table else advice}"
            raise build_input_missing_error(text, location.asset.name) from exc
        except ReadRefused as exc:
            may_be_hash_mismatch = exc.codes == ["content_changed"] and location.uses_load_and_save
            if not (
                may_be_hash_mismatch
                and is_engine_table(self._lifecycle.fetch_recorded_media_type(location.name, partition))
            ):
                raise
            advice = (
                "The recorded content hash was computed inside a database or Spark. Specify"
                " table=comity.Table(...) for the asset, or load it as a Spark DataFrame."
            )
            raise ReadRefused(f"{as_sentence(exc)} {advice}", exc.causes, self._lifecycle.response) from None
        self._retry_partner_copies(location, version)
        return version

    def _retry_partner_copies(self, location: AssetLocation, version: StoredVersion[Any]) -> None:
        """Retry any refused or failed attempt to copy an input to partners.

        This applies only to inputs that this organization wrote.
        """
        store = location.store
        if location.is_partner_asset or not isinstance(store, Files) or not store.publish:
            return
        client = self._lifecycle.client
        with contextlib.suppress(NodeError):
            member = client.get_governed_assets().member
            copied = store.retry_pending_copies(lambda: client, member, location.asset.slot, version)
            if copied.wildcard is not None:
                log.warning("Comity: %s", copied.wildcard.format_warning())
            for cause in copied.refusal_causes:
                log.warning(
                    "Comity: %s was not copied to some or all partners: %s", location.name, cause.message
                )

    def _needs_verification(self, location: AssetLocation) -> bool:
        return location.is_partner_asset or self._lifecycle.should_verify_input(location.name)

    def _prefetch_partner_inputs(self) -> None:
        """Start downloading each input that a partner shares, before the step's `with` block runs.

        If a partner refuses a download, the step fails without running the block.
        """
        shared = [location for location in self._inputs if isinstance(location, PartnerNodeLocation)]
        first = {
            location.name: location
            for location in sorted(shared, key=lambda p: p.asset.partition, reverse=True)
        }
        for location in first.values():
            with _translate_errors(ReadRefused, f"Cannot read {location.name}", self._lifecycle):
                location.to_input_asset(self._lifecycle, loads=False)

    def _verify_engine_inputs(self) -> None:
        """Verify inputs that are database or Spark tables up front, because the block reads them with its own SQL."""
        # Even an ungoverned source of a filter list is opened, to check that the login sees all of its rows.
        writes_list = self._lifecycle.response.writes_filter_list
        for location in self._inputs:
            if location.asset.table is not None and (writes_list or self._needs_verification(location)):
                with _translate_errors(ReadRefused, f"Cannot verify {location.name}", self._lifecycle):
                    self._read_input_version(location)

    def _verify_unread_inputs(self) -> None:
        """Verify the inputs that the block didn't read through Comity.

        The step's records list every input, and the block may have opened an input directly.
        """
        for location in self._inputs:
            if (location.name, location.asset.partition) in self._lifecycle.reads:
                continue
            if self._needs_verification(location):
                with _translate_errors(ReadRefused, f"Cannot verify {location.name}", self._lifecycle):
                    self._read_input_version(location)

    def _commit(self) -> None:
        """Check all outputs, and only then record them."""
        # A query may read a table that the block wrote directly, so those tables are checked first.
        self._written = {id(out): out for out in self._outputs if out.asset.writes_itself} | self._written
        lifecycle = self._lifecycle
        written = list(self._written.values())
        for location in self._outputs:
            if id(location) not in self._written:
                log.warning(
                    "Comity: The step did not write %s, so it is unchanged.", location.asset.slot.describe()
                )
        if written and lifecycle.has_permit:
            self._verify_unread_inputs()
        for location in written:
            with _translate_errors(WriteRefused, f"{location.name} was not written", lifecycle):
                if location.verify(lifecycle) is not None:
                    # Committing a failed version records why it is discarded, and raises the error.
                    location.commit(lifecycle)
        # A location that can't stage is checked only after the table is stored. Commit those first, so that no staged
        # version is recorded before they pass.
        for location in sorted(written, key=lambda location: location.store is not None):
            what = (
                "was not written"
                if location.store is not None
                else "may have been stored, but was not recorded"
            )
            if location.asset.table is not None:
                what = "was not recorded" if location.asset.writes_itself else "was not written"
            with _translate_errors(WriteRefused, f"{location.name} {what}", lifecycle):
                version = location.commit(lifecycle)
            if version is not None:
                self._report_version(location.asset, version)

    def _report_version(self, asset: Asset, version: NewVersion) -> None:
        """Add a recorded version to `versions`, and log warnings about how it differs from what the block wrote."""
        lifecycle = self._lifecycle
        restricted_table = version.restricted
        content = version.measured
        for level, message in iter_withheld_log_messages(asset.name, [version]):
            # Python shows only warnings by default. `comity export` hides the routine ones, which report no problem.
            log.warning("Comity: %s", message, extra={"is_routine": level < logging.WARNING})
        written = content.columns if content is not None else ()
        messages = [
            f"The permit masks column {source} by name, but does not mask column {column}, which is derived"
            " from it."
            for column in set(asset.sources).intersection(written)
            - find_replaced_columns(written, version.permitted)
            for source in find_replaced_columns(asset.sources[column], version.permitted)
        ]
        if version.state != "promoted":
            reason = lifecycle.response.way_reason or f"the step runs in {lifecycle.response.apart}"
            messages.append(
                f"The new version of {asset.name} does not replace the previous version: {reason}"
            )
        if (copied := version.copied) is not None:
            request = RefusalRequest(lifecycle.request.run, lifecycle.name, [asset.name], "")
            messages.append(copied.wildcard.format_warning() if copied.wildcard is not None else "")
            messages.append(report_refused_copies(lifecycle.client, request, [copied])[0])
        for message in filter(None, messages):
            log.warning("Comity: %s", message)
        rows = content.rows if content is not None else 0
        columns = tuple(written)
        withheld = (
            (tuple(restricted_table.columns_withheld), restricted_table.rows_withheld)
            if restricted_table is not None
            else ((), 0)
        )
        self.versions.append(
            Version(asset.name, asset.partition, version.actuation, rows, columns, *withheld)
        )

    def _close(self) -> None:
        self._is_open = False
        for location in self._outputs:
            # If a staged version can't be deleted now, the next writer deletes it.
            with contextlib.suppress(FileError):
                location.discard_output()


@contextlib.contextmanager
def run_governed_block(
    request: StepRequest,
    code: CodeMeasurement,
    node: NodeLocation | None,
    wait_max_s: float,
    inputs: Sequence[AssetLocation],
    outputs: Sequence[AssetLocation],
    facts: InputFacts,
    *,
    project: Path | None = None,
) -> Generator[Step]:
    """Run a `with` block as a governed step: get a permit, yield the `Step`, and then commit its outputs.

    `project` is where to look for the policy files, if that isn't the directory of the code.
    """
    # Frame 2 contains the `with` statement, and frame 1 belongs to contextlib.
    scan = cache(partial(find_direct_writes_in_block, sys._getframe(2)))  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
    lifecycle = _request_permit(request, code, node, wait_max_s, [*inputs, *outputs], project or code.root)
    lifecycle.input_facts = facts
    block = Step(lifecycle, inputs, outputs)
    try:
        block._prefetch_partner_inputs()  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
        if causes := [cause for output in lifecycle.response.left_out for cause in output.causes]:
            # The permit covers only the other outputs, but a block can't skip one of its outputs.
            raise StepRefused(
                f"Step {request.step} was refused: {permit_requests.format_reasons(causes)}.",
                causes,
                lifecycle.response,
            )
        permitted = lifecycle.require_all_outputs_permitted()
        _check_direct_writes(lifecycle, scan)
        for location in outputs:
            with _translate_errors(WriteRefused, f"Cannot materialize {location.name}", lifecycle):
                lifecycle.exports.check_replaced_exports(
                    lifecycle.response, location.name, location.find_dataset
                )
                location.require_writable(lifecycle)
        block._verify_engine_inputs()  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
        if permitted:
            # `Step.read` hashes the other inputs, and `Step._commit` hashes any that the block didn't read.
            input_kinds = lifecycle.classify_inputs(unread="hash_on_read")
            lifecycle.start(permitted, input_kinds=input_kinds, has_read=bool(lifecycle.reads))
            for location in outputs:
                with _translate_errors(WriteRefused, f"Cannot materialize {location.name}", lifecycle):
                    location.begin_output(lifecycle)
        lifecycle.client.enable_retries(log.warning)
        yield block
        with mark_errors_after_append(lifecycle):
            block._commit()  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
    except StepError as exc:
        lifecycle.report_failure(exc.codes)
        lifecycle.exports.report_blocking_personal_columns(exc.causes)
        if exc.is_local:
            lifecycle.report_stop(f"Comity: {exc}", exc.codes)
        raise
    except BaseException as exc:
        if isinstance(exc, SystemExit):
            log.warning(
                "Comity: SystemExit was raised inside the `with` block of step %s, so nothing was recorded.",
                request.step,
            )
        lifecycle.report_failure()
        lifecycle.annotate_error(exc, request.step)
        raise
    finally:
        block._close()  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def _check_direct_writes(lifecycle: StepLifecycle, scan: Callable[..., list[DirectWrite]]) -> None:
    exports = lifecycle.exports
    response = lifecycle.response
    scan_own = partial(scan, is_export=True)

    @cache
    def find_sending_writes() -> list[DirectWrite]:
        # A local file may be meant for a later step, unless the block reads what may be a renamed export.
        writes = [write for write in scan() if write.is_upload]
        others = [write for write in scan_own() if not write.is_upload]
        return [*writes, *others] if others and exports.find_unclassified_inputs(response) else writes

    names = dict.fromkeys(output.asset for output in lifecycle.request.outputs)
    if names:
        exports.check_direct_writes(
            response, [OutputCode(name, scan_own, find_sending_writes) for name in names]
        )
    elif scan():
        exports.check_sent_inputs(response, scan(), lifecycle.should_verify_input)


def _request_permit(
    request: StepRequest,
    code: CodeMeasurement,
    node: NodeLocation | None,
    wait_max_s: float,
    locations: Sequence[AssetLocation],
    project: Path,
) -> StepLifecycle:
    """Submit the step's intent to the node, wait for a decision, and return the lifecycle of the permitted step.

    Raises:
        `StepError`: if the step may not run.
        `ConfigError`: if an asset's name is invalid.
    """
    start_time = time.monotonic()
    wait_s = min(wait_max_s, permit_requests.WAIT_SLICE_S) or permit_requests.FIRST_WAIT_S
    request = replace(request, context=measure_context(code), wait_s=wait_s)

    def log_waiting(response: StepResponse, needs: str, remaining_s: float) -> None:
        text = "Comity: Step %s is waiting up to %.0f s for %s (intent %s)."
        log.warning(
            text, request.step, remaining_s, needs, response.intent[: permit_requests.INTENT_ID_CHARS]
        )

    if isinstance(node, LocalNode) and not is_listening(node.home):
        log.warning("Comity: %s", node.format_startup_message())
    if isinstance(node, LocalNode) and (notice := node.format_skipped_rules_notice()):
        log.warning("Comity: %s", notice)
    try:
        outage_wait_s = resolve_outage_wait(max(wait_max_s, DEFAULT_OUTAGE_WAIT_S))
        client = RetryingClient(create_node_client(node), outage_wait_s, notify=log.warning)
        governed = fetch_governed_assets(client) if client.is_worker else read_governed_assets(node)
    except (ConfigError, NodeError) as exc:
        raise build_node_access_error(f"Cannot get a decision for step {request.step}", exc) from exc
    for number, location in enumerate(locations):
        asset = location.asset
        store = location.store
        is_input = number < len(request.inputs)
        if problem := explain_invalid_asset_name(location.name, governed):
            raise ConfigError(problem)
        # A local node renames its samples and external inputs, so their names don't match their records.
        if isinstance(store, NamedFileStore) and not location.name.startswith(EXTERNAL_DOMAIN):
            problem = explain_file_asset_mismatch(
                asset.name, asset.partition, store.file, governed, is_input=is_input
            )
        if problem:
            raise ConfigError(f"Cannot use {asset.file} for {asset.slot.describe()}: {problem}")
    if causes := find_foreign_output_causes([output.asset for output in request.outputs], governed):
        raise StepRefused(
            f"Step {request.step} was refused: {permit_requests.format_reasons(causes)}.", causes
        )
    try:
        response = permit_requests.request_decision(client, request, wait_max_s, log_waiting, project)
    except NodeError as exc:
        raise permit_requests.build_submission_error(request.step, exc) from exc
    if response.outcome not in permit_requests.RUNNABLE_OUTCOMES:
        raise permit_requests.build_not_permitted_error(
            request.step, response, time.monotonic() - start_time, _RETRY_ADVICE
        )
    return StepLifecycle(client, request, response, code, wait_max_s=wait_max_s, project=project)


@contextlib.contextmanager
def _translate_errors(kind: type[StepRefused], what: str, lifecycle: StepLifecycle) -> Generator[None]:
    """Re-raise storage errors from the `with` block as `kind`, which is a subclass of `StepRefused`.

    Most errors are converted by `translate_store_errors`. A failure to copy an asset to partners is handled here
    instead, because its message must say that the new version was still recorded.
    """
    try:
        yield
    except CopyFailedError as exc:
        raise build_store_error(
            kind, "The asset was materialized, but has not been copied to partners yet", exc
        ) from exc
    except Exception:
        # Look up the response only now, because a second intent may have replaced it.
        with translate_store_errors(kind, what, lifecycle.response):
            raise


def _describe_export_indicator(location: AssetLocation) -> str:
    store = location.store
    is_published = (
        isinstance(store, Files) and find_publish_pattern(store.publish, location.asset.name) is not None
    )
    return detect_export("", published=is_published)


def _build_output_spec(location: AssetLocation) -> OutputSpec:
    asset = location.asset
    store = location.store
    return OutputSpec(
        location.name,
        asset.partition,
        list(asset.columns) if asset.columns is not None else None,
        reversible=store is not None and store.versions > 0,
        isolates=store is not None,
        external_effect=asset.external_effect,
        sign=_describe_export_indicator(location),
        column_notes=asset.build_column_annotations(),
        # There is no way to know in advance whether `save` replaces the table.
        keeps_rows=location.uses_load_and_save or asset.writes_itself,
    )
