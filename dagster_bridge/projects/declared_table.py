"""Opens, hashes and checks a Dagster asset's `comity.Table` outside of any run, for `comity adopt` and for agents."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator
from dataclasses import dataclass, replace
from typing import Any

import dagster as dg

from comity.dagster_bridge.introspection.asset_facts import belongs_in, subject_column
from comity.dagster_bridge.introspection.resources import with_resource
from comity.dagster_bridge.introspection.return_types import origins_in
from comity.node.client import PermittedOutput
from comity.steps.engines.connections import ConnectedTable, PartitionFilter, opened
from comity.steps.engines.contents import recorded_content
from comity.steps.engines.engine_base import EngineFailedError
from comity.steps.engines.reading import is_of_rows
from comity.steps.engines.step_written_tables import TableStateBeforeStep, look_after
from comity.steps.engines.table import Table
from comity.steps.storage.interfaces import UNBOUND, MeasuredVersion


@dataclass(frozen=True, slots=True)
class DeclaredTable:
    """The table that is declared for a node of the asset graph."""

    definitions: dg.Definitions
    node: Any
    table: Table

    @contextlib.contextmanager
    def opened(self, partition: str = "") -> Generator[tuple[ConnectedTable, PartitionFilter]]:
        """Connect to the table. Yields it, and the rows of one partition."""
        with opened(with_resource(self.table, self.definitions), "/".join(self.node.key.path)) as target:
            yield target, belongs_in(self.node, partition, self.table.partition_column)

    def keeps_asset(self) -> bool:
        """Whether the data are in the table. A pattern may also match assets that return data frames."""
        origins = origins_in(self.node.assets_def) if self.node.is_materializable else ()
        making = next(
            (origin.in_engine(has_table=True) for origin in origins if origin.key == self.node.key), "itself"
        )
        if making == "unknown":
            with contextlib.suppress(EngineFailedError), self.opened() as (target, _):
                return target.dataset() is not None
        return making is not None

    def content(self, recorded_as: Callable[[str], str], partition: str) -> MeasuredVersion:
        """As much of the content of a partition as tells whether it exists, and whether its record is about it."""
        with self.opened(partition) as (target, belongs):
            if belongs and not target.has_rows(belongs):
                return replace(UNBOUND, bound_by="table")
            if (kind := recorded_as(partition)) and is_of_rows(kind):
                return recorded_content(target, belongs, kind)
            gets_digest = self.table.digest and (belongs or not partition)
            return replace(UNBOUND, bound_by="") if gets_digest else UNBOUND

    def checked(self, permitted: PermittedOutput) -> MeasuredVersion:
        """The content of a partition, if it is within its permit. Raises as `look_after`."""
        partition, subject = permitted.partition, subject_column(self.node.metadata)
        with self.opened(partition) as (target, belongs):
            others = (key.path[-1] for key in self.definitions.resolve_asset_graph().get_all_asset_keys())
            contents = look_after(
                target, permitted, {partition: belongs}, subject, TableStateBeforeStep(has_rows=False), others
            )
            return contents[partition]
