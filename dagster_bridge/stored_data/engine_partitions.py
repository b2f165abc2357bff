"""Hashes and checks a stored partition of a `comity.Table`, inside its database or Spark."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from comity.dagster_bridge.introspection.declared_table import DeclaredTable
from comity.node.client import PermittedOutput
from comity.node.client.adoption_schemas import LatestRecord
from comity.steps.enforcement.existing_data import require_no_pseudonyms
from comity.steps.enforcement.obligations import (
    has_output_constraints,
    needs_pii_scan,
    with_obligations_satisfied,
)
from comity.steps.engines import step_written_tables
from comity.steps.engines.contents import EngineRows, measure_for_verification
from comity.steps.engines.exports import build_skipped_scan_warnings
from comity.steps.engines.reading import is_table_media_type
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.storage.interfaces import FileMissingError, MeasuredVersion
from comity.steps.stored_data.partitions import (
    NOT_YET_HASHED,
    EmptyPartitionError,
    StoredPartition,
    require_database_file,
)

if TYPE_CHECKING:
    pass

BILLED_DIALECTS: Final = frozenset({"athena", "bigquery", "databricks", "redshift", "snowflake"})
"""The warehouses that can bill for each query, where an inspection scans only exports and restricted tables."""


@dataclass(kw_only=True)
class EnginePartition(StoredPartition):
    """A partition of a `comity.Table`, which is hashed and checked inside its database or Spark."""

    keeps_rows = True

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
        require_database_file(table.find_missing_file())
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
                stored.content = NOT_YET_HASHED
        return stored

    @property
    def columns(self) -> Sequence[str]:
        return self.names

    def list_non_empty_columns(self, names: Sequence[str]) -> list[str]:
        return self._query_non_empty_columns(lambda _: names)

    def _query_non_empty_columns(self, select: Callable[[EngineRows], Sequence[str]]) -> list[str]:
        with (
            self.table.open_partition(self.partition) as (target, _),
            target.open_snapshot(hide_values=True),
        ):
            rows = EngineRows(target.engine, target.sql, "older")
            return rows.list_non_empty_columns(list(select(rows)))

    def hash_if_deferred(self) -> None:
        if media_type := self.deferred_media_type:
            with self.table.open_partition(self.partition) as (target, partition_filter):
                self.content = measure_for_verification(target, partition_filter, media_type)
                self.deferred_media_type = ""

    def has_changed_since_opened(self, record: LatestRecord) -> bool:
        return not self.open(self.table, self.partition, record, avoids_charges=False).matches(record)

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

        return self._query_non_empty_columns(list_withheld)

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
