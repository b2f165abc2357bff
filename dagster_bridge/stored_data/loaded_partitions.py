"""Hashes and checks a stored partition that is a file, an IO manager's value, or part of a Delta or Iceberg table."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import dagster as dg

from comity.dagster_bridge.gate.output_stores import VerifyingIOManager, measure_with_manager
from comity.dagster_bridge.introspection.declared_table import find_missing_duckdb_file
from comity.dagster_bridge.introspection.lake_managers import get_lake_manager_kind, open_lake_snapshot
from comity.dagster_bridge.introspection.project_io_managers import (
    get_partition_paths,
    is_database_manager,
    list_context_partitions,
)
from comity.node.client import PermittedOutput, StepResponse
from comity.node.client.adoption_schemas import LatestRecord
from comity.steps.enforcement.column_names import find_allowed_columns, fold_case
from comity.steps.enforcement.existing_data import (
    list_values_outside_rows,
    require_no_pseudonyms,
    require_permitted_index,
)
from comity.steps.enforcement.export_checks import require_allowlist, validate_export_columns
from comity.steps.enforcement.obligations import (
    NOT_ENFORCEABLE,
    has_output_constraints,
    is_withholding_data,
)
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
from comity.steps.stored_data.partitions import (
    EmptyPartitionError,
    StoredPartition,
    require_database_file,
)
from comity.steps.tables.formats import UnhashableError, build_unwritable_error

if TYPE_CHECKING:
    from comity.libraries.data_subjects.subject_index import SubjectSet
    from comity.steps.lakes.snapshot import LakeSnapshot
    from comity.steps.tables.table_inspection import InspectedTable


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

    def list_non_empty_columns(self, names: Sequence[str]) -> list[str]:
        table = self.open_table()
        if table is None:
            return list(names)
        if table.spark_frame is None:
            return self._list_non_empty(table, names)
        from comity.steps.project_stores.spark_frames import FrameRows, open_frame_as_view

        with open_frame_as_view(table.spark_frame, redact=True) as (engine, rows):
            return FrameRows(engine, rows, "older").list_non_empty_columns(list(names))

    def _list_withheld(self, table: InspectedTable, permitted: PermittedOutput) -> list[str]:
        allowed = find_allowed_columns(table.names, permitted, fold_case)
        return self._list_non_empty(table, [name for name in table.names if name not in allowed])

    @staticmethod
    def _list_non_empty(table: InspectedTable, names: Sequence[str]) -> list[str]:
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
    _unchecked: list[str] | None = None

    def _read_unchanged(self) -> object:
        content, value = self.read()
        if (content.digest, content.size) != (
            self.content.digest,
            self.content.size,
        ) and content is not UNBOUND:
            raise build_unwritable_error(NOT_ENFORCEABLE, "The data changed while Comity was checking it.")
        self.content = content
        self.has_shape = True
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

    def list_unchecked(self, permitted: PermittedOutput) -> list[str]:
        if self._unchecked is None and has_output_constraints(permitted):
            from comity.steps.tables.table_inspection import inspect_table_value

            value = self._read_unchanged()
            table = inspect_table_value(value)
            self._unchecked = list_values_outside_rows(value, table, permitted) if table is not None else []
        return self._unchecked or []

    def measure_for_adoption(
        self, lifecycle: StepLifecycle, permitted: PermittedOutput, subject: str
    ) -> MeasuredVersion:
        content = super().measure_for_adoption(lifecycle, permitted, subject)
        if unchecked := self.list_unchecked(permitted):
            problem = (
                f"Comity checks only rows, and the table also has values in {' and in '.join(unchecked)}."
            )
            raise build_unwritable_error(NOT_ENFORCEABLE, problem)
        return content


@dataclass(kw_only=True)
class LakePartition(_TablePartition):
    """A partition of a Delta or Iceberg table, which is hashed from its files."""

    keeps_rows = True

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
        require_database_file(find_missing_duckdb_file(manager._db_client, database))  # noqa: SLF001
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
