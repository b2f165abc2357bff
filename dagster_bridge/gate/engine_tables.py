"""Opens a Dagster asset's `comity.Table`, checks it before and after the work, and checks and runs its query."""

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
from comity.steps.engines.connections import ConnectedTable, PartitionFilter, open_table
from comity.steps.engines.contents import EngineRows
from comity.steps.engines.engine_base import Engine
from comity.steps.engines.step_written_tables import (
    TableStateBeforeStep,
    inspect_table_after_step,
    inspect_table_before_step,
    require_checkable,
)
from comity.steps.engines.table import Query, Table
from comity.steps.lifecycle.errors import WriteRefused, translate_store_errors
from comity.steps.project_stores.enforceable import OutputUnderPermit
from comity.steps.project_stores.stored_content import DATA, DataLocation
from comity.steps.storage.interfaces import MeasuredVersion
from comity.steps.tables.formats import build_unwritable_error

if TYPE_CHECKING:
    from comity.steps.engines.publishing import PublishResult

TRIAL_RESOURCE_KEY: Final = "comity_trial"
"""The key of a resource that only the definitions of `comity dev` have."""


@dataclass(frozen=True, slots=True)
class EngineTables:
    """The tables that a code location declares.

    Attributes:
        data: the places by a pattern of asset names.
        is_trial: whether a developer tries the project out, with the connections of production.
        before: by asset, the permit and the result of `inspect_table_before_step`, until the table has had its second look.
    """

    data: Mapping[str, DataLocation]
    is_trial: bool = False
    snapshots: dict[dg.AssetKey, tuple[OutputUnderPermit, TableStateBeforeStep]] = field(
        default_factory=dict[dg.AssetKey, tuple[OutputUnderPermit, TableStateBeforeStep]]
    )

    def get_table(self, context: StepExecutionContext, key: dg.AssetKey) -> Table | None:
        """The table of an asset; None if it has another place, or a wrong one."""
        return find_declared_table("/".join(key.path), get_asset_metadata(context, key), self.data)

    def infer_write_kinds(self, context: StepExecutionContext) -> dict[dg.AssetKey, ReturnKind]:
        """How each output that may stay in an engine is made. For an op of a graph, these are the graph's outputs."""
        write_kinds: dict[dg.AssetKey, ReturnKind | None] = {
            producer.key: producer.infer_engine_write_kind(
                has_table=self.get_table(context, producer.key) is not None
            )
            for producer in iter_step_producers(context)
        }
        return {key: write_kind for key, write_kind in write_kinds.items() if write_kind}

    def require_no_trial(self, context: StepExecutionContext, keys: Iterable[dg.AssetKey]) -> None:
        """Raise `WriteRefused` if this is a trial and `keys` has any output: it would write production's table."""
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
        """Connect to the table of an asset. Raises as `connections.opened`."""
        table = self.get_table(context, key)
        if table is None:
            raise ConfigError(
                "The asset's function returns a Query, but no target table is configured. Set a"
                f" comity.Table in the asset's `{DATA}` metadata or in govern(defs, data=...)."
            )
        with open_table(bind_connection_resource(table, context), "/".join(key.path)) as target:
            yield replace(target, log=context.log)

    def hash_table_location(self, context: StepExecutionContext, key: dg.AssetKey) -> str:
        """A digest of the place of an output's table; empty if it does not exist. Raises as `publish`."""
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
        """Check an output's table before the function runs. Without a query, the function writes the table by itself.

        Raises:
            WriteRefused: with a query, the engine cannot apply the permit or replace the table. Without a query, the
                declared columns or old rows exceed the permit, or no check can prove an obligation, such as masking.
        """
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
        """Write the table of a query. Without a permit, all of it is written. `note` is as in `publishing.publish`.

        Raises:
            WriteRefused: this is a developer's trial, or the query fails or does not fit the table or permit. Under a
                permit, also if it reads an asset that is not an input, or its partitions cannot be restricted
                together. The table stays as it was.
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
        """Refuse a query that names the table of an asset which is not among its inputs. Its classes would be lost."""
        from comity.steps.engines.query_parsing import find_referenced_tables

        graph, output_table = _get_full_asset_graph(context), self.get_table(context, key)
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
        """The content of each partition of a table that the function has written by itself.

        Raises:
            WriteRefused: it has more than the permit allows, or cannot be read.
        """
        try:
            return self._check_written_table(context, key, under_permit)
        except WriteRefused:
            # The step ends here, and a loader has written its other tables too.
            for other_key, (other_under_permit, _) in list(self.snapshots.items()):
                try:
                    self._check_written_table(context, other_key, other_under_permit)
                except WriteRefused as exc:
                    context.log.warning("Comity: %s", exc)
            raise

    def _iter_table_names(self, context: StepExecutionContext) -> Iterator[str]:
        """Yield the name of each asset's table, without its schema. An IO manager names a table after its asset."""
        graph = _get_full_asset_graph(context)
        for key in graph.get_all_asset_keys():
            table = find_declared_table("/".join(key.path), graph.get(key).metadata, self.data)
            yield (table.split_name(str, key.path[-1]) if table is not None else key.path)[-1]

    def _check_written_table(
        self, context: StepExecutionContext, key: dg.AssetKey, under_permit: OutputUnderPermit
    ) -> dict[str, MeasuredVersion]:
        error_prefix = f"The function ran, but {get_step_asset_id(context, key)} was not recorded"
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
        """Check the declared table of an output whose function has returned a value. It may have written both.

        A view or a missing table passes. Nothing is checked in a trial, or if the permit allows an unseen result.

        Raises:
            WriteRefused: the table has more than the permit allows, or cannot be read.
        """
        if not under_permit.requires_inspection or self.is_trial or self.get_table(context, key) is None:
            return
        error_prefix = f"The function ran, but {get_step_asset_id(context, key)} was not recorded"
        with (
            translate_store_errors(WriteRefused, error_prefix, under_permit.response),
            self.open_table(context, key) as target,
        ):
            engine = target.engine
            with (
                engine.translate_errors(f"Cannot read {target}", hide_values=True),
                engine.open_transaction(writes=False),
            ):
                name = engine.find_table(target.name)
                if name is None:
                    return
                # A view may show the version before, as that of Comity's IO manager does.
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
    """All assets of the code location. The graph of a job has only the selected assets, and their inputs."""
    graph: Any = context.job_def.asset_layer.asset_graph
    while (source_graph := getattr(graph, "source_asset_graph", graph)) is not graph:
        graph = source_graph
    return cast("AssetGraph", graph)


def hash_dataset_location(dataset: DatasetLocation | None) -> str:
    """Tells a table from those of other servers and databases; empty if its place is not known."""
    return sha256(f"{dataset.namespace} {dataset.name}".encode()).hex() if dataset is not None else ""


def require_uniform_restrictions(permitted: Sequence[PermittedOutput]) -> None:
    """Raise `UnwritableError` unless one query can be restricted for all of these partitions.

    They need the same obligations, each about single rows.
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
    node, partitions = context.job_def.asset_layer.get(key), list_output_partitions(context, key)
    return {
        partition: get_partition_conditions(node, partition, target.table.partition_column)
        for partition in partitions
    }
