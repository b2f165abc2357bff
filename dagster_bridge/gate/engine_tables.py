"""Opens a Dagster asset's `comity.Table`, checks it before and after execution, and runs the asset's query."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final, cast

import dagster as dg

from comity.dagster_bridge.gate.output_stores import find_declared_table
from comity.dagster_bridge.introspection.asset_facts import get_partition_conditions, get_subject_column
from comity.dagster_bridge.introspection.internals import AssetGraph, StepExecutionContext
from comity.dagster_bridge.introspection.resources import bind_connection_resource
from comity.dagster_bridge.introspection.return_types import ReturnKind, iter_step_producers
from comity.dagster_bridge.introspection.step_facts import (
    get_asset_metadata,
    get_step_asset_id,
    list_output_partitions,
)
from comity.node.client import CodedReason, PermittedOutput, StepResponse
from comity.node.client.local_node import LOCAL_ENVIRONMENT
from comity.node.client.step_schemas import DatasetLocation
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import sha256
from comity.steps.enforcement.checking import require_within_permit
from comity.steps.enforcement.obligations import parse_count_obligations, require_uniform_partitions
from comity.steps.engines.engine_base import Engine
from comity.steps.engines.table import Query, Table
from comity.steps.lifecycle.errors import WriteRefused, translate_store_errors
from comity.steps.project_stores.enforceable import OutputUnderPermit
from comity.steps.project_stores.stored_content import DATA, DataLocation
from comity.steps.storage.interfaces import MeasuredVersion
from comity.steps.tables.formats import build_unwritable_error

if TYPE_CHECKING:
    from comity.steps.engines.connections import ConnectedTable, PartitionFilter
    from comity.steps.engines.publishing import PublishResult
    from comity.steps.engines.step_written_tables import TableStateBeforeStep

TRIAL_RESOURCE_KEY: Final = "comity_trial"
"""The key of a resource that exists only in the definitions that `comity dev` runs."""


@dataclass(frozen=True, slots=True)
class EngineTables:
    """The database and Spark tables that a Dagster code location declares for its assets.

    Attributes:
        data: The declared data locations, keyed by asset name pattern.
        is_trial: Whether a developer is running the project locally with production's database connections.
        snapshots: For each asset, its permit and the state of its table before the step ran. These are retained until
            the table is checked again after the step.
    """

    data: Mapping[str, DataLocation]
    is_trial: bool = False
    snapshots: dict[dg.AssetKey, tuple[OutputUnderPermit, TableStateBeforeStep]] = field(
        default_factory=dict[dg.AssetKey, tuple[OutputUnderPermit, "TableStateBeforeStep"]]
    )

    def get_table(self, context: StepExecutionContext, key: dg.AssetKey) -> Table | None:
        """Return an asset's declared table, or `None` if its location is not a table or is invalid."""
        return find_declared_table("/".join(key.path), get_asset_metadata(context, key), self.data)

    def infer_write_kinds(self, context: StepExecutionContext) -> dict[dg.AssetKey, ReturnKind]:
        """Predict how each output that may be a database table is written: by a returned query or directly.

        For an op in a graph, the result covers the graph's outputs.
        """
        write_kinds: dict[dg.AssetKey, ReturnKind | None] = {
            producer.key: producer.infer_engine_write_kind(
                has_table=self.get_table(context, producer.key) is not None
            )
            for producer in iter_step_producers(context)
        }
        return {key: write_kind for key, write_kind in write_kinds.items() if write_kind}

    def require_no_trial(self, context: StepExecutionContext, keys: Iterable[dg.AssetKey]) -> None:
        """Raise `WriteRefused` if a local trial run would write any output in `keys` to production's tables."""
        if not self.is_trial:
            return
        key = next(iter(keys), None)
        if key is not None:
            text = (
                f"{get_step_asset_id(context, key)} is stored in a database table, so a trial run could overwrite"
                " production data. Run it in a preview that has a separate database, and confirm this with"
                " govern(defs, preview_writes='allow'). If the asset's function returns a DataFrame, add"
                " that return type annotation instead."
            )
            raise WriteRefused(text, [CodedReason("preview_not_apart", {"realm": LOCAL_ENVIRONMENT})])

    @contextlib.contextmanager
    def open_table(self, context: StepExecutionContext, key: dg.AssetKey) -> Generator[ConnectedTable]:
        """Connect to an asset's declared table.

        Raises `ConfigError` if no table is declared, and otherwise the same errors as
        `comity.steps.engines.connections.open_table`.
        """
        table = self.get_table(context, key)
        if table is None:
            raise ConfigError(
                "The asset's function returns a Query, but no target table is configured. Set a"
                f" comity.Table in the asset's `{DATA}` metadata or in govern(defs, data=...)."
            )
        from comity.steps.engines.connections import open_table

        with open_table(bind_connection_resource(table, context), "/".join(key.path)) as target:
            yield replace(target, log=context.log)

    def hash_table_location(self, context: StepExecutionContext, key: dg.AssetKey) -> str:
        """Hash the location of an output's table, or return an empty string if the table doesn't exist.

        Raises `WriteRefused` if the table can't be opened.
        """
        with (
            translate_store_errors(WriteRefused, f"{get_step_asset_id(context, key)} was not written", None),
            self.open_table(context, key) as target,
        ):
            return hash_dataset_location(target.get_dataset())

    def check_before_execution(
        self,
        context: StepExecutionContext,
        key: dg.AssetKey,
        under_permit: OutputUnderPermit,
        *,
        has_query: bool,
    ) -> None:
        """Check that the permit can be enforced on an output's table before the asset's function runs.

        If `has_query` is false, the function writes the table directly instead of returning a query.

        Raises:
            WriteRefused: for a query, if the engine can't apply the permit or replace the table. For a direct write, if
                the declared columns or existing rows exceed the permit, or if an obligation such as masking can't be
                verified.
        """
        from comity.steps.engines.step_written_tables import inspect_table_before_step, require_checkable

        with translate_store_errors(
            WriteRefused,
            f"Cannot start materializing {get_step_asset_id(context, key)}",
            under_permit.response,
        ):
            if not has_query:
                require_checkable(under_permit.permitted, under_permit.declared)
            with self.open_table(context, key) as target:
                filters = _build_partition_filters(context, key, target)
                if has_query:
                    from comity.steps.engines.publishing import require_publishable

                    require_publishable(target, under_permit.permitted, filters)
                else:
                    snapshot = inspect_table_before_step(
                        target, under_permit.permitted, filters, self._iter_table_names(context)
                    )
                    self.snapshots[key] = under_permit, snapshot

    def write_query_result(
        self,
        context: StepExecutionContext,
        key: dg.AssetKey,
        query: Query,
        permitted: Sequence[PermittedOutput],
        response: StepResponse | None,
        note: Callable[[Engine, str], None] | None = None,
    ) -> PublishResult:
        """Run a query and write its result to the asset's table, with the permit applied.

        Without a permit, the whole result is written. If the write is refused, the table is left unchanged. The
        optional `note` callback receives a database engine and a SQL string (see
        `comity.steps.engines.publishing.publish_query`).

        Raises:
            WriteRefused: if the query fails, or its result doesn't fit the table or the permit. Also raised in a local
                development run that uses production's connections. With a permit, there are two more cases: the query
                reads an asset that is not an input, or the partitions need restrictions that a single query can't
                apply.
        """
        from comity.steps.engines.publishing import publish_query

        self.require_no_trial(context, [key])
        with (
            translate_store_errors(
                WriteRefused, f"{get_step_asset_id(context, key)} was not written", response
            ),
            self.open_table(context, key) as target,
        ):
            require_uniform_restrictions(permitted)
            if permitted:
                self._require_only_inputs_read(context, key, target, query)
            filters = _build_partition_filters(context, key, target)
            subject = get_subject_column(get_asset_metadata(context, key))
            return publish_query(target, query, next(iter(permitted), None), filters, subject, note)

    def _require_only_inputs_read(
        self, context: StepExecutionContext, key: dg.AssetKey, target: ConnectedTable, query: Query
    ) -> None:
        """Refuse a query that reads the table of an asset that is not a declared input.

        Otherwise, that asset's data classes would not propagate to the output.
        """
        from comity.steps.engines.query_parsing import find_referenced_tables

        graph = _get_full_asset_graph(context)
        output_table = self.get_table(context, key)
        same_connection: dict[str, Table] = {}
        for asset_key in graph.get_all_asset_keys():
            asset = "/".join(asset_key.path)
            table = find_declared_table(asset, graph.get(asset_key).metadata, self.data)
            if table is not None and output_table is not None and table.connection == output_table.connection:
                same_connection[asset] = table
        read_tables = target.find_matching_assets(find_referenced_tables(target, query.sql), same_connection)
        declared = {
            read_tables.get("/".join(asset_key.path)) for asset_key in (key, *graph.get(key).parent_keys)
        }
        if undeclared := sorted(asset for asset, name in read_tables.items() if name not in declared):
            text = (
                "The query reads the table of an asset that is not a declared input. Add"
                f" {', '.join(undeclared)} to `deps`."
            )
            raise build_unwritable_error("query_invalid", text)

    def check_after_execution(
        self, context: StepExecutionContext, key: dg.AssetKey, under_permit: OutputUnderPermit
    ) -> dict[str, MeasuredVersion]:
        """Check a table that the asset's function wrote directly, and return the measured content of each partition.

        Raises:
            WriteRefused: if the table contains more than the permit allows, or can't be read.
        """
        try:
            return self._check_written_table(context, key, under_permit)
        except WriteRefused:
            # The step stops here, but a function that loads several tables has already written the others, so check
            # them too.
            for other_key, (other_under_permit, _) in list(self.snapshots.items()):
                try:
                    self._check_written_table(context, other_key, other_under_permit)
                except WriteRefused as exc:
                    context.log.warning("Comity: %s", exc)
            raise

    def _iter_table_names(self, context: StepExecutionContext) -> Iterator[str]:
        """Yield each asset's table name, without its schema.

        For an asset with no declared table, yield the asset's name, which is what an IO manager calls its table.
        """
        graph = _get_full_asset_graph(context)
        for key in graph.get_all_asset_keys():
            table = find_declared_table("/".join(key.path), graph.get(key).metadata, self.data)
            yield (table.split_name(str, key.path[-1]) if table is not None else key.path)[-1]

    def _check_written_table(
        self, context: StepExecutionContext, key: dg.AssetKey, under_permit: OutputUnderPermit
    ) -> dict[str, MeasuredVersion]:
        error_prefix = f"The function ran, but {get_step_asset_id(context, key)} was not recorded"
        from comity.steps.engines.step_written_tables import TableStateBeforeStep, inspect_table_after_step

        with (
            translate_store_errors(WriteRefused, error_prefix, under_permit.response),
            self.open_table(context, key) as target,
        ):
            filters = _build_partition_filters(context, key, target)
            subject = get_subject_column(get_asset_metadata(context, key))
            _, snapshot = self.snapshots.pop(key, (under_permit, TableStateBeforeStep()))
            return inspect_table_after_step(
                target, under_permit.permitted, filters, subject, snapshot, self._iter_table_names(context)
            )

    def check_table_of_returned_value(
        self, context: StepExecutionContext, key: dg.AssetKey, under_permit: OutputUnderPermit
    ) -> None:
        """Check an asset's declared table after its function returned a value, in case it also wrote to the table.

        A view or a missing table is accepted. Nothing is checked if the permit doesn't require Comity to inspect the
        output, or if a developer is running the project locally with production's connections.

        Raises:
            WriteRefused: if the table contains more than the permit allows, or can't be read.
        """
        if not under_permit.requires_inspection or self.is_trial or self.get_table(context, key) is None:
            return
        error_prefix = f"The function ran, but {get_step_asset_id(context, key)} was not recorded"
        from comity.steps.engines.contents import EngineRows

        with (
            translate_store_errors(WriteRefused, error_prefix, under_permit.response),
            self.open_table(context, key) as target,
        ):
            engine = target.engine
            with target.open_snapshot(hide_values=True):
                name = engine.find_table(target.name)
                if name is None:
                    return
                # A view may still show the previous version, as the views of Comity's IO manager do.
                is_view = name[-1] not in engine.list_sibling_tables(name)
                if is_view:
                    return
                for partition_filter in _build_partition_filters(context, key, target).values():
                    rows = EngineRows(
                        engine,
                        target.build_partition_subquery(partition_filter),
                        "added_to",
                        f"Table {target.sql}",
                    )
                    require_within_permit(rows, under_permit.permitted)


def _get_full_asset_graph(context: StepExecutionContext) -> AssetGraph:
    """Return the whole code location's asset graph. A job's graph has only the selected assets and their inputs."""
    graph: Any = context.job_def.asset_layer.asset_graph
    while (source_graph := getattr(graph, "source_asset_graph", graph)) is not graph:
        graph = source_graph
    return cast("AssetGraph", graph)


def hash_dataset_location(dataset: DatasetLocation | None) -> str:
    """Hash a table's server, database, and name, or return an empty string if its location is unknown."""
    return sha256(f"{dataset.namespace} {dataset.name}".encode()).hex() if dataset is not None else ""


def require_uniform_restrictions(permitted: Sequence[PermittedOutput]) -> None:
    """Raise `UnwritableError` unless one query can apply the permit to all of the given partitions at once.

    The partitions must have the same obligations. Each obligation must also work row by row, as a mask does and a
    minimum group size doesn't.
    """
    is_same = all(
        (output.obligations, output.values) == (permitted[0].obligations, permitted[0].values)
        for output in permitted
    )
    by_row = is_same and not (permitted and parse_count_obligations(permitted[0].obligations))
    require_uniform_partitions(
        [replace(output, obligations=[]) for output in permitted] if by_row else permitted
    )


def _build_partition_filters(
    context: StepExecutionContext, key: dg.AssetKey, target: ConnectedTable
) -> dict[str, PartitionFilter]:
    node = context.job_def.asset_layer.get(key)
    partitions = list_output_partitions(context, key)
    return {
        partition: get_partition_conditions(node, partition, target.table.partition_column)
        for partition in partitions
    }
