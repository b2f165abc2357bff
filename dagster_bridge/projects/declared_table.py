"""Opens, hashes, and checks a Dagster asset's `comity.Table` outside of a run, for `comity adopt` and agents."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator
from dataclasses import dataclass, replace
from typing import Any

import dagster as dg

from comity.dagster_bridge.introspection.asset_facts import get_partition_conditions, get_subject_column
from comity.dagster_bridge.introspection.resources import bind_connection_resource
from comity.dagster_bridge.introspection.return_types import iter_asset_producers
from comity.node.client import PermittedOutput
from comity.protocol.errors import ConfigError
from comity.steps.engines.connections import ConnectedTable, PartitionFilter, open_table
from comity.steps.engines.contents import measure_for_verification
from comity.steps.engines.engine_base import EngineFailedError
from comity.steps.engines.reading import is_table_media_type
from comity.steps.engines.step_written_tables import TableStateBeforeStep, inspect_table_after_step
from comity.steps.engines.table import Table
from comity.steps.storage.interfaces import UNBOUND, FileError, MeasuredVersion


@dataclass(frozen=True, slots=True)
class DeclaredTable:
    """The `comity.Table` that is declared for an asset, together with the asset's node in Dagster's asset graph."""

    definitions: dg.Definitions
    node: Any
    table: Table

    @contextlib.contextmanager
    def open_partition(self, partition: str = "") -> Generator[tuple[ConnectedTable, PartitionFilter]]:
        """Connect to the table, and yield it with a filter that selects the rows of one partition."""
        with open_table(
            bind_connection_resource(self.table, self.definitions), "/".join(self.node.key.path)
        ) as target:
            yield target, get_partition_conditions(self.node, partition, self.table.partition_column)

    def contains_asset_data(self) -> bool:
        """Check whether the asset's data is actually stored in the database table that is declared for it.

        It may not be, because `govern(data=...)` can declare tables for many assets with one name pattern. The pattern
        may also match an asset that returns a DataFrame instead of writing to a table.
        """
        producers = iter_asset_producers(self.node.assets_def) if self.node.is_materializable else ()
        write_kind = next(
            (
                producer.infer_engine_write_kind(has_table=True)
                for producer in producers
                if producer.key == self.node.key
            ),
            "itself",
        )
        if write_kind == "unknown":
            with contextlib.suppress(EngineFailedError), self.open_partition() as (target, _):
                return target.get_dataset() is not None
        return write_kind is not None

    def list_columns(self) -> list[str]:
        """Return the table's column names, or an empty list if the table can't be read."""
        with (
            contextlib.suppress(FileError, ConfigError),
            self.open_partition() as (target, _),
            target.engine.open_read_transaction(f"Cannot inspect {target}"),
        ):
            return list(target.engine.get_column_types(target.sql))
        return []

    def probe_partition(
        self, get_recorded_media_type: Callable[[str], str], partition: str
    ) -> MeasuredVersion:
        """Measure just enough of a partition to tell whether it exists and whether it matches its record."""
        with self.open_partition(partition) as (target, partition_filter):
            if partition_filter and not target.has_partition_rows(partition_filter):
                return replace(UNBOUND, bound_by="table")
            if (media_type := get_recorded_media_type(partition)) and is_table_media_type(media_type):
                return measure_for_verification(target, partition_filter, media_type)
            gets_digest = self.table.digest and (partition_filter or not partition)
            return replace(UNBOUND, bound_by="") if gets_digest else UNBOUND

    def check_and_measure(self, permitted: PermittedOutput) -> MeasuredVersion:
        """Check that a partition complies with its permit, and return its digest, row count, and columns.

        Raises the same errors as `inspect_table_after_step`.
        """
        partition, subject = permitted.partition, get_subject_column(self.node.metadata)
        with self.open_partition(partition) as (target, partition_filter):
            table_names = (
                key.path[-1] for key in self.definitions.resolve_asset_graph().get_all_asset_keys()
            )
            contents = inspect_table_after_step(
                target,
                permitted,
                {partition: partition_filter},
                subject,
                TableStateBeforeStep(has_rows=False),
                table_names,
            )
            return contents[partition]
