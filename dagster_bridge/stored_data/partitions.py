"""Hashes one stored partition and checks it against a permit, in each kind of store that Comity can read."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import dagster as dg

from comity.dagster_bridge.gate.output_stores import VerifyingIOManager, measure_with_manager
from comity.dagster_bridge.introspection.lake_managers import get_lake_manager_kind, open_lake_snapshot
from comity.dagster_bridge.introspection.project_io_managers import (
    get_partition_paths,
    is_database_manager,
    list_context_partitions,
)
from comity.dagster_bridge.projects.declared_table import DeclaredTable, find_missing_duckdb_file
from comity.node.client import PermittedOutput, StepResponse
from comity.node.client.stored_data_schemas import LatestRecord
from comity.protocol.bodies.engine_media_types import is_engine_table
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS
from comity.steps.enforcement.checking import TableToCheck, require_within_permit
from comity.steps.enforcement.column_names import find_allowed_columns, fold_case
from comity.steps.enforcement.existing_data import require_no_pseudonyms, require_permitted_index
from comity.steps.enforcement.export_checks import require_allowlist, validate_export_columns
from comity.steps.enforcement.nested_fields import NESTED_SEPARATOR
from comity.steps.enforcement.obligations import (
    NOT_ENFORCEABLE,
    has_output_constraints,
    is_withholding_data,
    needs_pii_scan,
    with_obligations_satisfied,
)
from comity.steps.engines import step_written_tables
from comity.steps.engines.contents import EngineRows, measure_for_verification
from comity.steps.engines.exports import build_skipped_scan_warnings
from comity.steps.engines.reading import is_table_media_type
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.project_stores.enforceable import OutputUnderPermit, ValueSummary
from comity.steps.project_stores.stored_content import (
    UNREAD,
    DataLocation,
    add_table_shape,
    measure_declared_location,
    measure_loaded_value,
    resolve_declared_location,
)
from comity.steps.storage.interfaces import LAKE_TABLE_MEDIA_TYPE, UNBOUND, FileMissingError, MeasuredVersion
from comity.steps.tables.formats import UnhashableError, build_unwritable_error

if TYPE_CHECKING:
    from comity.node.data_subjects.subject_index import SubjectSet
    from comity.steps.lakes.snapshot import LakeSnapshot
    from comity.steps.tables.table_inspection import InspectedTable

BILLED_DIALECTS: Final = frozenset({"athena", "bigquery", "databricks", "redshift", "snowflake"})
"""The warehouses that can bill for each query, where an inspection scans only exports and restricted tables."""
_NOT_YET_HASHED: Final = replace(UNBOUND, bound_by="")
"""A stand-in that matches no record, for a table that gets its hash when it is adopted."""


class EmptyPartitionError(FileMissingError):
    """A table exists, but contains no rows for a partition."""


@dataclass
class StoredPartition:
    """A partition's stored data. The base class stands for data that Comity can't open.

    Attributes:
        content: The data's digest, computed as for its record where possible.
    """

    content: MeasuredVersion = UNBOUND

    @property
    def is_readable(self) -> bool:
        return type(self) is not StoredPartition

    @property
    def columns(self) -> Sequence[str]:
        """The table's columns. Empty if the data isn't a table, or if its columns are unknown."""
        return ()

    def matches(self, record: LatestRecord) -> bool:
        digests = ((self.content.digest, self.content.size), self.content.unfiltered)
        is_hashed = self.content.bound_by != "nothing" and self.content is not _NOT_YET_HASHED
        return (
            is_hashed
            and (record.digest, record.size) in digests
            and record.is_sealed == bool(self.content.seal)
        )

    def is_comparable(self, record: LatestRecord) -> bool:
        """Check whether the digests of the data and the record would be equal if the data were unchanged."""
        is_hashed = self.content.bound_by != "nothing" and self.content is not _NOT_YET_HASHED
        is_same_kind = is_engine_table(record.media_type) <= is_engine_table(self.content.media_type)
        return is_hashed and bool(record.digest) and is_same_kind

    def is_compacted(self, record: LatestRecord) -> bool:
        """Check whether the data's files differ from its record, but its rows don't."""
        del record
        return False

    def has_other_columns(self, record: LatestRecord) -> bool:
        """Check whether a table whose record has no content hash has gained or lost columns since that record."""
        del record
        return False

    def hash_if_deferred(self) -> None:
        """Hash a table whose scan was put off because its warehouse bills for it."""

    def needs_filter_lists(self, permitted: PermittedOutput) -> bool:
        """Check whether `measure_for_adoption` needs values that the node provides only when the work starts."""
        return any(obligation.code in LIST_FILTERS for obligation in permitted.obligations)

    def check(self, permitted: PermittedOutput) -> MeasuredVersion:
        """Check the data against a permit, including the PII scan, and return its content with the permitted columns.

        Raises:
            `UnwritableError`: if the data violates the permit, or with `NOT_ENFORCEABLE` if that can't be ruled out.
        """
        if is_withholding_data(permitted) or needs_pii_scan(permitted):
            raise build_unwritable_error(
                NOT_ENFORCEABLE,
                "Comity cannot read the data as a table, so it cannot check it against the policy.",
            )
        columns = require_within_permit(
            TableToCheck(self.columns, fold_name=fold_case, what="The table"), permitted
        )
        return replace(self.content, columns=columns) if columns else self.content

    def list_withheld_columns(self, permitted: PermittedOutput) -> list[str]:
        """Return the columns that contain values although the permit withholds them."""
        del permitted
        return []

    def list_unchecked(self, permitted: PermittedOutput) -> list[str]:
        """Describe what `check` leaves out in this kind of store."""
        del permitted
        return []

    def measure_for_adoption(
        self, lifecycle: StepLifecycle, permitted: PermittedOutput, subject: str
    ) -> MeasuredVersion:
        """Check that the data proves a permit, and return the content to record, with the IDs in column `subject`."""
        del lifecycle
        require_no_pseudonyms(self.columns, permitted)
        content = self.check(permitted)
        return replace(content, subjects=self.collect_subjects(subject)) if subject else content

    def collect_subjects(self, column: str) -> SubjectSet:
        raise build_unwritable_error(
            NOT_ENFORCEABLE,
            f"It declares the subject column {column!r}, but Comity cannot read the data as a table.",
        )


@dataclass(kw_only=True)
class _TablePartition(StoredPartition):
    """Data whose rows are checked in this process or in Spark."""

    def open_table(self, permitted: PermittedOutput | None = None) -> InspectedTable | None:
        """Open the data that `content` describes, or return `None` if it isn't a table."""
        raise NotImplementedError

    def check(self, permitted: PermittedOutput) -> MeasuredVersion:
        from comity.steps.project_stores.stored_table import verify_stored_table

        if not has_output_constraints(permitted) or (table := self.open_table(permitted)) is None:
            return super().check(permitted)
        allowed = list(find_allowed_columns(table.names, permitted, fold_case))
        require_allowlist(permitted, table.names)
        validate_export_columns([*allowed, *self._list_withheld(table, permitted)], permitted)
        output = OutputUnderPermit(StepResponse("", "execute"), permitted, (), None)
        return verify_stored_table(self.content, table, output, ValueSummary(names=allowed, had_data=True))

    def measure_for_adoption(
        self, lifecycle: StepLifecycle, permitted: PermittedOutput, subject: str
    ) -> MeasuredVersion:
        # The columns of a directory, or of a list of rows, are known only once it is opened as a table.
        if permitted.obligations and not self.columns and (table := self.open_table()) is not None:
            require_no_pseudonyms(table.names, permitted)
        return super().measure_for_adoption(lifecycle, permitted, subject)

    def list_withheld_columns(self, permitted: PermittedOutput) -> list[str]:
        table = self.open_table()
        return self._list_withheld(table, permitted) if table is not None else []

    @staticmethod
    def _list_withheld(table: InspectedTable, permitted: PermittedOutput) -> list[str]:
        allowed = find_allowed_columns(table.names, permitted, fold_case)
        names = [name for name in table.names if name not in allowed]
        if table.spark_frame is not None:
            return []
        return [
            name
            for name in names
            if any(
                name in part.column_names and part.column(name).null_count < part.num_rows
                for part in table.read_columns([name])
            )
        ]

    def collect_subjects(self, column: str) -> SubjectSet:
        from comity.steps.project_stores.spark_frames import FrameRows, open_frame_as_view
        from comity.steps.tables.subjects import collect_subjects

        if (table := self.open_table()) is None:
            return super().collect_subjects(column)
        if table.spark_frame is None:
            return collect_subjects(column, table.names, table.read_columns)
        with open_frame_as_view(table.spark_frame, redact=True) as (engine, rows):
            return FrameRows(engine, rows, "older").collect_subjects(column)


@dataclass(kw_only=True)
class LoadedPartition(_TablePartition):
    """A file or a value that is loaded again whenever its rows are needed, so that no table stays in memory.

    Attributes:
        read: A function that returns the data's digest together with the data or its path.
    """

    read: Callable[[], tuple[MeasuredVersion, object]]
    has_shape: bool = False
    """Whether `content` already has the table's row count and columns."""

    def _read_unchanged(self) -> object:
        content, value = self.read()
        if (content.digest, content.size) != (
            self.content.digest,
            self.content.size,
        ) and content is not UNBOUND:
            raise build_unwritable_error(NOT_ENFORCEABLE, "The data changed while Comity was checking it.")
        self.content, self.has_shape = content, True
        return value

    @property
    def columns(self) -> Sequence[str]:
        if not self.has_shape:
            self._read_unchanged()
        return self.content.columns

    def open_table(self, permitted: PermittedOutput | None = None) -> InspectedTable | None:
        from comity.steps.tables.table_inspection import inspect_table_value

        value = self._read_unchanged()
        if permitted is not None:
            require_permitted_index(value, permitted)
        return inspect_table_value(value)


@dataclass(kw_only=True)
class LakePartition(_TablePartition):
    """A partition of a Delta or Iceberg table, which is hashed from its files."""

    lake: LakeSnapshot
    measure_value: Callable[[], tuple[MeasuredVersion, object]]
    """A function that hashes the partition as earlier releases did, for comparison with their records."""

    @property
    def columns(self) -> Sequence[str]:
        return list[str](self.lake.schema.names)

    def matches(self, record: LatestRecord) -> bool:
        if not record.media_type or record.media_type.startswith(LAKE_TABLE_MEDIA_TYPE):
            return super().matches(record)
        return StoredPartition(self._legacy_content).matches(record)

    @cached_property
    def _legacy_content(self) -> MeasuredVersion:
        try:
            return self.measure_value()[0]
        except Exception:  # noqa: BLE001  # an IO manager may require the input's type annotation
            return measure_loaded_value(self.lake.read_table())[0]

    def is_compacted(self, record: LatestRecord) -> bool:
        from comity.steps.lakes.writing import is_only_compacted

        return bool(record.digest) and is_only_compacted(
            self.lake, lambda content: StoredPartition(content).matches(record), {}
        )

    def needs_filter_lists(self, permitted: PermittedOutput) -> bool:
        del permitted
        return True

    def open_table(self, permitted: PermittedOutput | None = None) -> InspectedTable | None:
        del permitted
        return self.lake.as_table_view(self.lake.files)

    def list_unchecked(self, permitted: PermittedOutput) -> list[str]:
        return ["deleted rows and earlier snapshots"] if is_withholding_data(permitted) else []

    def measure_for_adoption(
        self, lifecycle: StepLifecycle, permitted: PermittedOutput, subject: str
    ) -> MeasuredVersion:
        from comity.steps.lakes.writing import LakeOutput

        output = LakeOutput(
            lifecycle, OutputUnderPermit(lifecycle.response, permitted, (), None), lambda: self.lake
        )
        content = output.verify_existing_table(self.lake, self.content)
        return replace(content, subjects=self.collect_subjects(subject)) if subject else content


@dataclass(kw_only=True)
class EnginePartition(StoredPartition):
    """A partition of a `comity.Table`, which is hashed and checked inside its database or Spark."""

    table: DeclaredTable
    partition: str
    names: list[str] = field(default_factory=list[str])
    deferred_media_type: str = ""
    """If the table hasn't been hashed because its warehouse bills for that, the media type of its record."""

    @staticmethod
    def open(
        table: DeclaredTable, partition: str, record: LatestRecord, *, avoids_charges: bool
    ) -> EnginePartition:
        """Measure just enough of a partition to tell whether it exists and whether it matches its record."""
        _require_database_file(table.find_missing_file())
        stored = EnginePartition(table=table, partition=partition)
        with table.open_partition(partition) as (target, partition_filter):
            engine = target.engine
            with engine.open_read_transaction(f"Cannot read {target}"):
                if engine.find_table(target.name) is None:
                    raise FileMissingError(f"Cannot find {target}.")
                stored.names = list(engine.get_column_types(target.sql))
            media_type = record.media_type if record.digest and is_table_media_type(record.media_type) else ""
            if avoids_charges and engine.dialect in BILLED_DIALECTS and record.actuation:
                stored.deferred_media_type = media_type
            elif (
                partition_filter and not record.actuation and not target.has_partition_rows(partition_filter)
            ):
                raise EmptyPartitionError("The table contains no rows for the partition.")
            elif media_type:
                stored.content = measure_for_verification(target, partition_filter, media_type)
            elif table.table.digest and (partition_filter or not partition):
                stored.content = _NOT_YET_HASHED
        return stored

    @property
    def columns(self) -> Sequence[str]:
        return self.names

    def has_other_columns(self, record: LatestRecord) -> bool:
        added, removed = ((), ()) if record.digest else list_column_changes(self.names, record.columns)
        if removed or not added or record.is_adopted:
            return bool(added or removed)
        # A governed step may leave a withheld column in the table as an empty placeholder.
        return bool(self._list_non_empty_columns(lambda _: added))

    def _list_non_empty_columns(self, select: Callable[[EngineRows], Sequence[str]]) -> list[str]:
        with (
            self.table.open_partition(self.partition) as (target, _),
            target.engine.open_read_transaction(f"Cannot read {target}", hide_values=True),
        ):
            rows = EngineRows(target.engine, target.sql, "older")
            return rows.list_non_empty_columns(list(select(rows)))

    def hash_if_deferred(self) -> None:
        if media_type := self.deferred_media_type:
            with self.table.open_partition(self.partition) as (target, partition_filter):
                self.content, self.deferred_media_type = (
                    measure_for_verification(target, partition_filter, media_type),
                    "",
                )

    def _iter_table_names(self) -> Iterator[str]:
        return (key.path[-1] for key in self.table.definitions.resolve_asset_graph().get_all_asset_keys())

    def check(self, permitted: PermittedOutput) -> MeasuredVersion:
        if has_output_constraints(permitted):
            with self.table.open_partition(self.partition) as (target, partition_filter):
                step_written_tables.require_existing_columns_permitted(
                    target, permitted, self._iter_table_names()
                )
                step_written_tables.require_existing_rows_permitted(target, permitted, partition_filter)
        return self.content

    def list_withheld_columns(self, permitted: PermittedOutput) -> list[str]:
        def list_withheld(rows: EngineRows) -> list[str]:
            allowed = rows.get_allowed_columns(permitted)
            return [name for name in rows.names if name not in allowed]

        return self._list_non_empty_columns(list_withheld)

    def list_unchecked(self, permitted: PermittedOutput) -> list[str]:
        if not needs_pii_scan(permitted):
            return []
        with self.table.open_partition(self.partition) as (target, _):
            is_skipped = build_skipped_scan_warnings(target.engine, self.names, permitted)
            return [f"the PII scan, which {target.engine.dialect} doesn't support"] if is_skipped else []

    def measure_for_adoption(
        self, lifecycle: StepLifecycle, permitted: PermittedOutput, subject: str
    ) -> MeasuredVersion:
        del lifecycle
        require_no_pseudonyms(self.names, permitted)
        with self.table.open_partition(self.partition) as (target, partition_filter):
            contents = step_written_tables.inspect_table_after_step(
                target,
                with_obligations_satisfied(permitted),
                {self.partition: partition_filter},
                subject,
                step_written_tables.TableStateBeforeStep(has_rows=False),
                self._iter_table_names(),
            )
            step_written_tables.require_existing_rows_permitted(target, permitted, partition_filter)
        return contents[self.partition]


def list_column_changes(stored: Sequence[str], recorded: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the columns that were added and removed since a record. There are none if either list is unknown.

    A record omits the bookkeeping columns of the loading tool dlt, and includes the columns of dlt's child tables.
    """
    if not (stored and recorded):
        return [], []
    old, new = {name.casefold() for name in recorded}, {name.casefold() for name in stored}
    added = [name for name in stored if name.casefold() not in old and not name.startswith("_dlt_")]
    return added, [name for name in recorded if name.casefold() not in new and NESTED_SEPARATOR not in name]


def _require_database_file(missing_path: str) -> None:
    if missing_path:
        raise FileMissingError(f"The database file {missing_path} doesn't exist.")


def open_declared_partition(location: DataLocation, partition: str) -> StoredPartition:
    """Hash a partition at a declared location that is a path or a function. Raises whatever reading it raises."""

    def read() -> tuple[MeasuredVersion, object]:
        data = resolve_declared_location(location, partition)
        if isinstance(data, Path):
            return measure_declared_location(data, "")[0], data
        return measure_loaded_value(data)

    return LoadedPartition(read()[0], read=read, has_shape=True)


def open_managed_partition(manager: Any, context: dg.InputContext) -> StoredPartition:
    """Hash the partition that an IO manager stores. `AssetLoader` calls this in place of loading an input."""
    (partition,) = list_context_partitions(context)
    if is_database_manager(manager):
        database = (context.resource_config or {}).get("database")
        _require_database_file(find_missing_duckdb_file(manager._db_client, database))  # noqa: SLF001
    if (
        get_lake_manager_kind(manager)
        and (lake := open_lake_snapshot(manager, context, partition)) is not None
    ):
        measure_value = partial(measure_with_manager, manager, context)
        return LakePartition(lake.measure_content(), lake=lake, measure_value=measure_value)
    if isinstance(manager, VerifyingIOManager):
        try:
            content = manager.kept(context)
        except FileMissingError:
            # Comity's IO managers hand values that aren't tables to another IO manager.
            with contextlib.suppress(Exception):
                return open_managed_partition(manager.beside(context.instance), context)
            raise
        if content.seal:
            return StoredPartition(content)
        return LoadedPartition(content, read=partial(manager.read_stored, context), has_shape=True)

    def read() -> tuple[MeasuredVersion, object]:
        # A file is loaded before it is hashed again, so that a change in between shows.
        loaded = UNREAD if get_partition_paths(manager, context) is None else manager.load_input(context)
        measured, value = measure_with_manager(manager, context)
        value = loaded if value is UNREAD else value
        # A function that returns nothing may write elsewhere, so a hash of its `None` would prove nothing.
        return UNBOUND if value is None else add_table_shape(measured, value, None), value

    try:
        content, value = measure_with_manager(manager, context)
    except UnhashableError:
        return StoredPartition()
    if value is UNREAD or value is None:
        return LoadedPartition(content, read=read)
    content = add_table_shape(content, value, None)
    if partition and content.bound_by == "table" and not content.rows:
        raise EmptyPartitionError("The table contains no rows for the partition.")
    return LoadedPartition(content, read=read, has_shape=True)
