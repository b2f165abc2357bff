"""Opens a Dagster asset's `comity.Table` outside of its own step, for filter lists, adoptions, and agents."""

from __future__ import annotations

import contextlib
from collections.abc import Generator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import dagster as dg

from comity.dagster_bridge.introspection.asset_facts import get_partition_conditions
from comity.dagster_bridge.introspection.resources import bind_connection_resource
from comity.dagster_bridge.introspection.return_types import iter_asset_producers
from comity.steps.engines.connections import ConnectedTable, PartitionFilter, open_table
from comity.steps.engines.engine_base import EngineFailedError
from comity.steps.engines.table import Table


def find_missing_duckdb_file(connector: object, database: object) -> str:
    """Return `database` if it is a DuckDB file that doesn't exist, which connecting would create, or else `""`.

    `connector` is the Dagster resource or database client that would connect.
    """
    if not any(kind.__module__.startswith("dagster_duckdb") for kind in type(connector).__mro__):
        return ""
    path = database.get_value() if isinstance(database, dg.EnvVar) else database
    # A colon marks `:memory:`, MotherDuck, and URLs.
    is_missing = isinstance(path, str) and ":" not in path and not Path(path).expanduser().exists()
    return str(path) if is_missing else ""


@dataclass(frozen=True, slots=True)
class DeclaredTable:
    """The `comity.Table` that is declared for an asset, together with the asset's node in Dagster's asset graph."""

    definitions: dg.Definitions
    node: Any
    table: Table
    instance: dg.DagsterInstance | None = None

    @contextlib.contextmanager
    def open_partition(self, partition: str = "") -> Generator[tuple[ConnectedTable, PartitionFilter]]:
        """Connect to the table, and yield it with a filter that selects the rows of one partition."""
        with open_table(
            bind_connection_resource(self.table, self.definitions, self.instance),
            "/".join(self.node.key.path),
        ) as target:
            yield target, get_partition_conditions(self.node, partition, self.table.partition_column)

    def find_missing_file(self) -> str:
        """Return the path of the table's DuckDB file if that file doesn't exist, or else an empty string."""
        source: object = self.table.connection
        resource = (self.definitions.resources or {}).get(source) if isinstance(source, str) else source
        return find_missing_duckdb_file(resource, getattr(resource, "database", None))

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
            if self.find_missing_file():
                return False
            with contextlib.suppress(EngineFailedError), self.open_partition() as (target, _):
                return target.get_dataset() is not None
        return write_kind is not None
