"""`comity.step`: the block in which a program reads verified inputs and writes permitted outputs."""

from __future__ import annotations

import contextlib
import logging
import sys
import time
import uuid
from collections.abc import Generator, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial, reduce
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar, overload

from comity.node.client import (
    CodedReason,
    InputSpec,
    NodeError,
    OutputSpec,
    RefusalRequest,
    StepRequest,
    StepResponse,
)
from comity.node.client.export_detection import detect_export
from comity.node.client.local_node import OUTSIDE, LocalNode, is_listening
from comity.protocol.bodies.engine_media_types import is_engine_table
from comity.protocol.errors import ConfigError
from comity.steps.enforcement.column_names import find_replaced_columns
from comity.steps.evidence.caller import attach_step_source, measure_running_code
from comity.steps.evidence.direct_writes import find_direct_writes_in_block
from comity.steps.evidence.measurement import CELLS, CodeMeasurement, measure_context
from comity.steps.lifecycle import permit_requests
from comity.steps.lifecycle.errors import (
    ReadRefused,
    StepError,
    StepRefused,
    WriteRefused,
    build_input_missing_error,
    build_node_unavailable_error,
    build_store_error,
    translate_store_errors,
)
from comity.steps.lifecycle.exports import report_audit_mode_output
from comity.steps.lifecycle.saved_output import mark_errors_after_append
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.lifecycle.versions import NewVersion
from comity.steps.lifecycle.withheld_messages import iter_withheld_log_messages
from comity.steps.node_access.asset_names import (
    explain_file_asset_mismatch,
    explain_invalid_asset_name,
    find_foreign_output_causes,
)
from comity.steps.node_access.governed_assets import read_governed_assets
from comity.steps.node_access.launch_tickets import (
    TicketFacts,
    encode_ticket,
    resolve_requester,
    select_credential_or_ticket,
)
from comity.steps.node_access.node_location import NodeLocation, create_node_client, resolve_project_node
from comity.steps.node_access.retrying_client import NODE_WAIT_S_MIN, RetryingClient
from comity.steps.python_api.assets import Asset, StoreOrPath, parse_assets, require_string_list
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
from comity.steps.tables.data_frames import PANDAS, RequestedTableType, disable_disk_spill
from comity.steps.tables.formats import as_sentence, is_spark_frame_class
from comity.steps.tables.table_inspection import find_column_names

if TYPE_CHECKING:
    import pandas as pd

ORCHESTRATOR: Final = "comity-step"
_RUN_AGAIN: Final = (
    "Once that requirement is met, run the step again. An approval is valid only for the same step of the"
    " same job, with the same code and inputs."
)

log = logging.getLogger("comity")
T = TypeVar("T")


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


def step(  # noqa: PLR0913  # every option has a default; nobody gives them by position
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
            Defaults to the node's credential, which `comity init` names `automation/dagster`.
        ticket: A person's or agent's launch ticket file, to use instead of a credential. Defaults to `COMITY_TICKET`.
        code_root: The directory of Python files to hash as the step's code. Defaults to the caller's top-level package.
        revision: The commit that the code comes from, which is included in the step's records.

    Raises:
        ConfigError: An argument is invalid, or the code can't be measured (hashed).
        StepRefused: The step is not permitted. `ReadRefused` and `WriteRefused` are subclasses of this error.
        StepDeferred: A requirement, such as an approval, hasn't been met. The error's `needs` list the requirements.
        InputMissing: An input hasn't been written yet.
        NodeUnavailable: The node didn't respond.
    """
    permit_requests.validate_wait_max(wait_max_s)
    require_string_list("purpose, name, job, run, and revision", [purpose, name, job, run or "", revision])
    caller = sys._getframe(1)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
    code = measure_running_code(caller, code_root)
    node = resolve_project_node(home, code.root, notebook=isinstance(caller.f_globals.get(CELLS), list))
    reading, writing = resolve_locations(
        parse_assets(inputs, "inputs"), parse_assets(outputs, "outputs"), store, node
    )
    form = StepRequest(
        orchestrator=ORCHESTRATOR,
        run=run or str(uuid.uuid4()),
        step=name or (writing or reading)[0].asset.name,
        job=job or Path(str(caller.f_globals.get("__file__", "notebook"))).stem,
        code=code.digest,
        outputs=[_build_output_spec(place) for place in writing],
        inputs=[InputSpec(place.name, place.asset.partition) for place in reading],
        revision=revision,
        purpose=purpose,
        together=True,
    )
    form, code = attach_step_source(_attach_authorization(form, credential, ticket, node), code, caller)
    return _run_governed_block(form, code, node, wait_max_s, reading, writing)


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
        self._course, self._inputs, self._outputs = course, inputs, outputs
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
        return self._course.answer.outcome

    @property
    def causes(self) -> list[CodedReason]:
        """The reasons why the outcome is `restrict`."""
        return list(self._course.answer.causes)

    @property
    def intent(self) -> str:
        """The ID of the step's intent, which you can pass to `comity why`. Empty if the step is `ungoverned`."""
        return self._course.answer.intent

    @overload
    def read(
        self, asset: str, *, partition: str | None = None, columns: Sequence[str] | None = None
    ) -> pd.DataFrame: ...

    @overload
    def read(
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
        wanted = RequestedTableType(table_kind, by_partition=False, columns=columns)
        if wanted.kind is None or isinstance(columns, str):
            raise ConfigError(
                "read() expects `kind` to be a pandas, Polars, Arrow, or DuckDB table class, and `columns`"
                " to be a list."
            )
        places = self._find_locations(self._inputs, "inputs", asset, partition)
        with _translate_errors(ReadRefused, f"Cannot read {asset}", self._course):
            tables: list[Any] = [
                place.parse_version(self._read_input_version(place, loads=True)) for place in places
            ]
            names = self._columns_read.setdefault(asset, set())
            for part in tables:
                names.update(getattr(part, "column_names", None) or part.columns)
            table = wanted.convert_table(tables[0]) if len(tables) == 1 else wanted.combine_partitions(tables)
            self._course.track_loaded_input(
                places[0].name, table, (partition, tuple(() if columns is None else columns))
            )
            return disable_disk_spill(table) if self._course.has_sealed_data else table

    def _read_spark_frame(self, asset: str, partition: str | None, columns: Sequence[str] | None) -> object:
        places = self._find_locations(self._inputs, "inputs", asset, partition)
        with _translate_errors(ReadRefused, f"Cannot read {asset}", self._course):
            frames = [place.read_spark_frame(partial(self._read_input_version, place)) for place in places]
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
        place, *others = self._find_locations(self._outputs, "outputs", asset, partition)
        if others:
            raise ConfigError(
                f"The step writes several partitions of {asset}. Specify one with partition=..."
            )
        self._written.pop(id(place), None)
        has_read_all = len(self._columns_read) == len({source.asset.name for source in self._inputs})
        read = set[str]().union(*self._columns_read.values()) if has_read_all else None
        place.asset.validate_column_annotations(find_column_names(table), read)
        with _translate_errors(WriteRefused, f"{asset} was not written", self._course):
            place.discard_output()
            place.write(self._course, place.validate_output_value(table))
        if self._course.answer.in_audit_mode:
            store = place.store
            course = self._course
            report_audit_mode_output(
                course.client,
                course.form,
                course.answer,
                place.name,
                lambda: store.resolve_written_tables(table) if store else table,
            )
        self._written[id(place)] = place

    def _find_locations(
        self, places: Sequence[AssetLocation], option: str, asset: object, partition: str | None
    ) -> list[AssetLocation]:
        if not isinstance(asset, str):
            raise ConfigError(
                f"read() and write() expect the asset name as a string, got {type(asset).__name__}."
            )
        if not self._is_open:
            raise ConfigError(
                f"The `with` block of step {self._course.name} has already exited. Call read() and write()"
                " inside the block."
            )
        named = [p for p in places if p.asset.name == asset and partition in (None, p.asset.partition)]
        if not named:
            wanted = f"partition {partition} of {asset}" if partition else asset
            raise ConfigError(
                f"Step {self._course.name} does not list {wanted} in its {option}. Add it to {option}=[...]."
            )
        return named

    def _read_input_version(self, place: AssetLocation, *, loads: bool = False) -> StoredVersion[Any]:
        """The version of an input, verified if a policy covers it."""
        asset, partition = place.to_input_asset(self._course, loads=loads), place.asset.partition
        try:
            if not self._needs_verification(place):
                return asset.read_current(partition)
            version = self._course.read_input(asset, partition)
        except FileMissingError as exc:
            advice = " If the asset is stored elsewhere, specify its store with store=... or COMITY_STORE."
            if place.is_partners and place.store is not None:
                advice = (
                    " If the partner shares it through their node, use a store without `exchange` for this"
                    " asset."
                )
            text = f"Cannot read {place.asset.name}: {as_sentence(exc)}{'' if place.asset.table else advice}"
            raise build_input_missing_error(text, place.asset.name) from exc
        except ReadRefused as exc:
            is_other = exc.codes == ["content_changed"] and place.is_callers
            if not (
                is_other and is_engine_table(self._course.fetch_recorded_media_type(place.name, partition))
            ):
                raise
            advice = (
                "The recorded content hash was computed inside a database or Spark. Specify"
                " table=comity.Table(...) for the asset, or load it as a Spark DataFrame."
            )
            raise ReadRefused(f"{as_sentence(exc)} {advice}", exc.causes, self._course.answer) from None
        self._retry_partner_copies(place, version)
        return version

    def _retry_partner_copies(self, place: AssetLocation, version: StoredVersion[Any]) -> None:
        """Retry the copies of an own input that were refused or have failed."""
        store = place.store
        if place.is_partners or not isinstance(store, Files) or not store.publish:
            return
        client = self._course.client
        with contextlib.suppress(NodeError):
            member = client.get_governed_assets().member
            copied = store.retry_pending_copies(lambda: client, member, place.asset.slot, version)
            if copied.given is not None:
                log.warning("Comity: %s", copied.given.format_warning())
            for cause in copied.refused:
                log.warning(
                    "Comity: %s was not copied to some or all partners: %s", place.name, cause.message
                )

    def _needs_verification(self, place: AssetLocation) -> bool:
        return place.is_partners or self._course.should_verify_input(place.name)

    def _prefetch_partner_inputs(self) -> None:
        """Have the writers of shared inputs give a first range. So the block does not run if one of them refuses."""
        shared = [place for place in self._inputs if isinstance(place, PartnerNodeLocation)]
        first = {place.name: place for place in sorted(shared, key=lambda p: p.asset.partition, reverse=True)}
        for place in first.values():
            with _translate_errors(ReadRefused, f"Cannot read {place.name}", self._course):
                place.to_input_asset(self._course, loads=False)

    def _verify_engine_inputs(self) -> None:
        """Verify the inputs in engines. The block reads them with its own SQL."""
        for place in self._inputs:
            if place.asset.table is not None and self._needs_verification(place):
                with _translate_errors(ReadRefused, f"Cannot verify {place.name}", self._course):
                    self._read_input_version(place)

    def _verify_unread_inputs(self) -> None:
        """The records name every input, and the block may have opened one by itself."""
        for place in self._inputs:
            if (place.name, place.asset.partition) in self._course.reads:
                continue
            if self._needs_verification(place):
                with _translate_errors(ReadRefused, f"Cannot verify {place.name}", self._course):
                    self._read_input_version(place)

    def _commit(self) -> None:
        """Check all outputs, and only then record them."""
        # A query may read a table that the block has written, so such tables are checked first.
        self._written = {id(out): out for out in self._outputs if out.asset.writes_itself} | self._written
        course, written = self._course, list(self._written.values())
        for place in self._outputs:
            if id(place) not in self._written:
                log.warning(
                    "Comity: The step did not write %s, so it is unchanged.", place.asset.slot.describe()
                )
        if written and course.has_permit:
            self._verify_unread_inputs()
        for place in written:
            with _translate_errors(WriteRefused, f"{place.name} was not written", course):
                if place.verify(course) is not None:
                    # This records why the version is discarded, and raises the error.
                    place.commit(course)
        # A place that cannot stage is checked only once it has the table. No staged version is recorded before that.
        for place in sorted(written, key=lambda place: place.store is not None):
            what = (
                "was not written" if place.store is not None else "may have been stored, but was not recorded"
            )
            if place.asset.table is not None:
                what = "was not recorded" if place.asset.writes_itself else "was not written"
            with _translate_errors(WriteRefused, f"{place.name} {what}", course):
                version = place.commit(course)
            if version is not None:
                self._report_version(place.asset, version)

    def _report_version(self, asset: Asset, version: NewVersion) -> None:
        """Note a recorded version, and warn of what differs from the table that the block wrote."""
        course, kept, content = self._course, version.restricted, version.measured
        sentences = [sentence for _, sentence in iter_withheld_log_messages(asset.name, [version])]
        written = content.columns if content is not None else ()
        sentences += [
            f"The permit masks column {source} by name, but does not mask column {column}, which is derived"
            " from it."
            for column in set(asset.sources).intersection(written)
            - find_replaced_columns(written, version.permitted)
            for source in find_replaced_columns(asset.sources[column], version.permitted)
        ]
        if version.became != "promoted":
            way = course.answer.way_reason or f"the step runs in {course.answer.apart}"
            sentences.append(f"The new version of {asset.name} does not replace the previous version: {way}")
        if (copied := version.copied) is not None:
            form = RefusalRequest(course.form.run, course.name, [asset.name], "")
            sentences.append(copied.given.format_warning() if copied.given is not None else "")
            sentences.append(report_refused_copies(course.client, form, [copied])[0])
        for sentence in filter(None, sentences):
            log.warning("Comity: %s", sentence)
        rows, columns = content.rows if content is not None else 0, tuple(written)
        withheld = (tuple(kept.columns_withheld), kept.rows_withheld) if kept is not None else ((), 0)
        self.versions.append(
            Version(asset.name, asset.partition, version.actuation, rows, columns, *withheld)
        )

    def _close(self) -> None:
        self._is_open = False
        for place in self._outputs:
            # The next writer deletes a staged version that the disk does not let go now.
            with contextlib.suppress(FileError):
                place.discard_output()


@contextlib.contextmanager
def _run_governed_block(
    form: StepRequest,
    code: CodeMeasurement,
    node: NodeLocation | None,
    wait_max_s: float,
    inputs: Sequence[AssetLocation],
    outputs: Sequence[AssetLocation],
) -> Generator[Step]:
    """Take a block through the course of a step."""
    # The frame with the `with` statement. The one in between is contextlib's.
    scan = cache(partial(find_direct_writes_in_block, sys._getframe(2)))  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
    course = _request_permit(form, code, node, wait_max_s, [*inputs, *outputs])
    block = Step(course, inputs, outputs)
    try:
        block._prefetch_partner_inputs()  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
        if causes := [cause for output in course.answer.left_out for cause in output.causes]:
            # The permit is for the other outputs, and a block cannot leave one out.
            raise StepRefused(
                f"Step {form.step} was refused: {permit_requests.format_reasons(causes)}.",
                causes,
                course.answer,
            )
        permitted = course.require_all_outputs_permitted()
        for place in outputs:
            with _translate_errors(WriteRefused, f"Cannot materialize {place.name}", course):
                place.require_writable(course)
        block._verify_engine_inputs()  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
        if permitted:
            course.start(permitted, has_read=bool(course.reads))
            for place in outputs:
                with _translate_errors(WriteRefused, f"Cannot materialize {place.name}", course):
                    place.begin_output(course)
        course.client.enable_retries(log.warning)
        for output in permitted:
            course.exports.warn_about_direct_writes(output, scan)
            course.exports.warn_if_undeclared_export(output, scan)
        yield block
        with mark_errors_after_append(course):
            block._commit()  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
    except StepError as exc:
        course.report_failure(exc.codes)
        course.exports.report_blocking_personal_columns(exc.causes)
        if exc.is_local:
            course.report_stop(f"Comity: {exc}", exc.codes)
        raise
    except BaseException as exc:
        if isinstance(exc, SystemExit):
            log.warning(
                "Comity: SystemExit was raised inside the `with` block of step %s, so nothing was recorded.",
                form.step,
            )
        course.report_failure()
        course.annotate_error(exc, form.step)
        raise
    finally:
        block._close()  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def _request_permit(
    form: StepRequest,
    code: CodeMeasurement,
    node: NodeLocation | None,
    wait_max_s: float,
    places: Sequence[AssetLocation],
) -> StepLifecycle:
    """Ask the node. Raises: StepError: the work may not be done. ConfigError: the name of an asset is wrong."""
    began, wait_s = (
        time.monotonic(),
        min(wait_max_s, permit_requests.WAIT_SLICE_S) or permit_requests.FIRST_WAIT_S,
    )
    form = replace(form, context=measure_context(code), wait_s=wait_s)

    def log_waiting(answer: StepResponse, needs: str, left_s: float) -> None:
        text = "Comity: Step %s is waiting up to %.0f s for %s (intent %s)."
        log.warning(text, form.step, left_s, needs, answer.intent[: permit_requests.INTENT_SHOWN])

    if isinstance(node, LocalNode) and not is_listening(node.home):
        log.warning("Comity: %s", node.format_startup_message())
    if isinstance(node, LocalNode) and (notice := node.format_skipped_rules_notice()):
        log.warning("Comity: %s", notice)
    try:
        client = RetryingClient(create_node_client(node), max(wait_max_s, NODE_WAIT_S_MIN), say=log.warning)
        governed = read_governed_assets(node)
    except ConfigError as exc:
        raise build_node_unavailable_error(f"Cannot get a decision for step {form.step}", exc) from exc
    for number, place in enumerate(places):
        asset, store, is_input = place.asset, place.store, number < len(form.inputs)
        if problem := explain_invalid_asset_name(place.name, governed):
            raise ConfigError(problem)
        # A local node's samples and its inputs from outside have other names than their records.
        if isinstance(store, NamedFileStore) and not place.name.startswith(OUTSIDE):
            problem = explain_file_asset_mismatch(
                asset.name, asset.partition, store.file, governed, is_input=is_input
            )
        if problem:
            raise ConfigError(f"Cannot use {asset.file} for {asset.slot.describe()}: {problem}")
    if causes := find_foreign_output_causes([output.asset for output in form.outputs], governed):
        raise StepRefused(f"Step {form.step} was refused: {permit_requests.format_reasons(causes)}.", causes)
    try:
        answer = permit_requests.request_decision(client, form, wait_max_s, log_waiting, code.root)
    except NodeError as exc:
        raise permit_requests.build_submission_error(form.step, exc) from exc
    if answer.outcome not in permit_requests.GOES_AHEAD:
        raise permit_requests.build_not_permitted_error(
            form.step, answer, time.monotonic() - began, _RUN_AGAIN
        )
    return StepLifecycle(client, form, answer, code, wait_max_s=wait_max_s)


@contextlib.contextmanager
def _translate_errors(kind: type[StepRefused], what: str, course: StepLifecycle) -> Generator[None]:
    """As `refusing`. A version stays recorded if its copy for partners fails."""
    try:
        yield
    except CopyFailedError as exc:
        raise build_store_error(
            kind, "The asset was materialized, but has not been copied to partners yet", exc
        ) from exc
    except Exception:
        # A second intent may have replaced the answer meanwhile.
        with translate_store_errors(kind, what, course.answer):
            raise


def _attach_authorization(
    form: StepRequest, credential: str, ticket: Path | str | None, node: NodeLocation | None
) -> StepRequest:
    if credential and ticket is not None:
        raise ConfigError("A step accepts either an automation `credential` or a `ticket`, not both.")
    credential, requester = resolve_requester(credential, None, ticket, node)
    facts = TicketFacts(form.run, form.job, (), (), form.purpose)
    credential, signed = select_credential_or_ticket(
        credential, encode_ticket(requester.sign_ticket(facts)) if requester else ""
    )
    return replace(form, credential=credential, ticket=signed)


def _describe_export_indicator(place: AssetLocation) -> str:
    store = place.store
    is_published = (
        isinstance(store, Files) and find_publish_pattern(store.publish, place.asset.name) is not None
    )
    return detect_export("", published=is_published)


def _build_output_spec(place: AssetLocation) -> OutputSpec:
    asset, store = place.asset, place.store
    return OutputSpec(
        place.name,
        asset.partition,
        list(asset.columns) if asset.columns is not None else None,
        reversible=store is not None and store.versions > 0,
        isolates=store is not None,
        external_effect=asset.external_effect,
        sign=_describe_export_indicator(place),
        column_notes=asset.build_column_annotations(),
        # Nobody can tell beforehand whether `save` replaces the table.
        keeps_rows=place.is_callers or asset.writes_itself,
    )
