"""Reads the details of a running step's intent from Dagster, such as its assets, run config, and earlier attempts.

A graph-backed asset counts as one step, however many ops it has. All of its ops report the same details under the name
of the outermost graph, so the Comity node sees a single intent.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final
from zlib import crc32

import dagster as dg

from comity.dagster_bridge.introspection.asset_facts import (
    build_input_specs,
    collect_output_and_upstream_ids,
    find_input_keys,
    get_asset_id_from_graph,
    iter_output_specs,
    trace_view_sources,
)
from comity.dagster_bridge.introspection.column_facts import DBT_ID
from comity.dagster_bridge.introspection.export_detection import find_step_export_signals
from comity.dagster_bridge.introspection.internals import StepExecutionContext, get_code_location_name
from comity.dagster_bridge.introspection.partner_mappings import (
    is_partitioned_partner_asset,
    require_safe_mappings,
)
from comity.dagster_bridge.introspection.purposes import PURPOSE_KEY
from comity.dagster_bridge.introspection.reversibility import ReversibilityByAsset
from comity.node.client import StepRequest
from comity.node.client.suspected_tests import detect_test_sign
from comity.node.launching.ticket_tags import read_ticket_from_tags
from comity.protocol.serialization.identifiers import sha256

CONTINUES_TAG: Final = "comity/continues"
"""Tag on a run that replaces a partially refused run. The ID of the original run."""

RESUMED_MAX: Final = 100
"""The maximum number of earlier executions to consider, which equals the maximum number of attempts per intent."""
_ROOT_TAG: Final = "dagster/root_run_id"
"""The tag that Dagster sets on every re-execution."""


@dataclass(frozen=True, slots=True)
class StepFacts:
    """The information that Dagster has about one step (an op or a graph-backed asset) in one run.

    Assets are identified by their Comity IDs, which have the form `<member>/<path>`. For your organization's own
    assets, the `<member>/` prefix is omitted.
    """

    request: StepRequest
    """The part of the intent that Dagster provides. Its ticket comes from a run tag, which proves nothing: only the
    ticket's signature does.
    """
    ancestors: frozenset[str]
    """Every direct or indirect upstream asset of the outputs."""
    run_assets: tuple[str, ...]
    """The assets that the whole run is going to materialize."""

    @property
    def has_no_assets(self) -> bool:
        return not (self.request.outputs or self.request.inputs or self.request.checks or self.run_assets)

    @property
    def output_assets(self) -> frozenset[str]:
        return frozenset(output.asset for output in self.request.outputs)

    @property
    def input_assets(self) -> frozenset[str]:
        return frozenset(step_input.asset for step_input in self.request.inputs)


def collect_step_facts(
    context: StepExecutionContext, stores: ReversibilityByAsset, uncheckable: Collection[str]
) -> StepFacts:
    """Collect the facts for a running step's intent from its Dagster context.

    Raises:
        `ConfigError`: if there are more partitions than one intent allows, or a partner's asset has no name.
    """
    # Dagster skips `Gate.check_mappings` for the inner ops of a graph.
    check_step_mappings(context)
    op_context = dg.OpExecutionContext(context)
    keys = _list_output_keys(context)
    partitions = tuple(str(key) for key in op_context.partition_keys) if context.has_partitions else ()
    graph = context.job_def.asset_layer.asset_graph
    where = f"step {context.step.key}"
    input_keys = _collect_input_keys(context, keys)
    assets_def = context.assets_def
    selected = context.dagster_run.asset_selection or context.job_def.asset_layer.selected_asset_keys
    resumes = list_reexecuted_runs(context.instance, context.dagster_run)
    signs = find_step_export_signals(context, keys)
    outputs = [
        replace(output, sign=signs[output.asset]) if output.asset in signs else output
        for output in iter_output_specs(where, graph, keys, partitions, stores, uncheckable)
    ]
    inputs = build_input_specs(where, graph, context.instance, keys, input_keys, partitions)
    checks = assets_def.check_keys if assets_def is not None else ()
    is_dbt = any(DBT_ID in graph.get(key).metadata for key in keys)
    request = StepRequest(
        orchestrator="dagster",
        run=context.run_id,
        step=context.node_handle.root.name if assets_def is not None else context.step.key,
        job=context.job_def.name,
        code="",
        outputs=outputs,
        inputs=list(inputs),
        checks=sorted(f"{get_step_asset_id(context, check.asset_key)}:{check.name}" for check in checks),
        location=get_code_location_name(context.dagster_run),
        purpose=context.dagster_run.tags.get(PURPOSE_KEY, ""),
        ticket=read_ticket_from_tags(context.dagster_run.tags),
        continues=get_replaced_run_id(context.dagster_run),
        resumes=list(resumes),
        configuration=hash_run_config(context.dagster_run),
        goes_on=list(_find_runs_that_started_graph(context, resumes)),
        # dbt can skip individual models.
        together=not is_dbt,
        unloaded=[] if is_dbt else _list_unloaded_inputs(context),
        test_sign=detect_test_sign(has_ephemeral_instance=context.instance.is_ephemeral),
        materialized=_list_materialized_partitions(context, input_keys) if is_dbt else {},
    )
    return StepFacts(
        request,
        ancestors=collect_output_and_upstream_ids(graph, keys, input_keys)[1],
        run_assets=tuple(sorted(get_step_asset_id(context, key) for key in selected)),
    )


def _list_materialized_partitions(
    context: StepExecutionContext, keys: Collection[dg.AssetKey]
) -> dict[str, list[int]]:
    graph = context.job_def.asset_layer.asset_graph
    materialized: dict[str, list[int]] = {}
    for key in filter(graph.has, keys):
        node = graph.get(key)
        if node.partitions_def is not None and DBT_ID not in node.metadata:
            defined = node.partitions_def.get_partition_keys(dynamic_partitions_store=context.instance)
            partitions = context.instance.get_materialized_partitions(key).intersection(defined)
            materialized[get_step_asset_id(context, key)] = sorted(
                crc32(each.encode()) for each in partitions
            )
    return materialized


def _list_unloaded_inputs(context: StepExecutionContext) -> list[str]:
    """Return the assets in a step's `deps`. The list is empty inside a graph, where another op may load them."""
    if context.node_handle.parent is not None:
        return []
    keys = set(iter_op_input_keys(context)).difference(iter_op_input_keys(context, loaded=True))
    return sorted(get_step_asset_id(context, key) for key in keys)


def check_step_mappings(context: StepExecutionContext) -> None:
    """Reject a running step whose partition mappings could select the wrong partitions of a partner's asset."""
    graph = context.job_def.asset_layer.asset_graph
    keys = _list_output_keys(context)
    if any(is_partitioned_partner_asset(graph, parent) for parent in find_input_keys(graph, keys)):
        partitions = dg.OpExecutionContext(context).partition_keys if context.has_partitions else ()
        require_safe_mappings(graph, keys, partitions)


def get_step_outputs_and_ancestors(context: StepExecutionContext) -> tuple[frozenset[str], frozenset[str]]:
    """Return the IDs of the assets that a step materializes, and the IDs of all their upstream assets."""
    keys = _list_output_keys(context)
    return collect_output_and_upstream_ids(
        context.job_def.asset_layer.asset_graph, keys, _collect_input_keys(context, keys)
    )


def list_step_view_sources(context: StepExecutionContext) -> list[str]:
    """Return the IDs of the assets that a step reads through the dbt views among its inputs."""
    graph = context.job_def.asset_layer.asset_graph
    sources = set[dg.AssetKey]()
    for key in _collect_input_keys(context, _list_output_keys(context)):
        sources |= trace_view_sources(graph, key)[1]
    full_graph = getattr(graph, "source_asset_graph", graph)
    return sorted(get_asset_id_from_graph(full_graph, source) for source in sources)


def _find_runs_that_started_graph(context: StepExecutionContext, resumes: Iterable[str]) -> tuple[str, ...]:
    """Return the IDs of the runs in which earlier ops of this step's graph-backed asset may already have run.

    That can be the current run or, for a re-execution, a previous run. The result is empty if the step is not part of a
    graph, or if the step is a retry that starts the graph over.
    """
    if context.node_handle.parent is None:
        return ()
    run = context.dagster_run
    unit = context.node_handle.root.name
    upstream_steps = {key for step_input in context.step.step_inputs for key in step_input.dependency_keys}
    upstream_in_graph = {key for key in upstream_steps if key.partition(".")[0] == unit}
    if run.step_keys_to_execute is not None and not upstream_in_graph.issubset(run.step_keys_to_execute):
        # This run re-executes from the failed step, so the preceding steps ran in an earlier run. Only earlier runs
        # with the same configuration are included.
        earlier = filter(None, map(context.instance.get_run_by_id, resumes))
        same = (other.run_id for other in earlier if hash_run_config(other) == hash_run_config(run))
        return (run.run_id, *same)
    return (run.run_id,) if upstream_in_graph or context.previous_attempt_count == 0 else ()


def get_replaced_run_id(run: dg.DagsterRun) -> str:
    """Return the ID of the run that `run` replaces, or an empty string if it is not a replacement.

    If only part of a run is permitted, the launch gate replaces it with new runs. Their `comity/continues` tag contains
    the original run's ID.

    The tag alone isn't enough, because Dagster also copies it to re-executions. This function therefore also checks
    that the ID of `run` was derived from the original ID, as a replacement's is.
    """
    first = run.tags.get(CONTINUES_TAG, "")
    if not first:
        return ""
    from comity.node.client.launch_schemas import is_continuation

    return first if is_continuation(run.run_id, first) else ""


def hash_run_config(run: dg.DagsterRun) -> str:
    """Return the hex digest of a run's stored configuration, or an empty string if the run has no configuration.

    The digest covers the whole run's configuration and doesn't depend on key order. Replacement runs and re-executions
    get the same configuration.
    """
    # The type annotation of `serialize_value` doesn't include this type.
    config: Any = run.run_config
    return sha256(dg.serialize_value(config).encode()).hex() if config else ""


def list_reexecuted_runs(instance: dg.DagsterInstance, run: dg.DagsterRun) -> tuple[str, ...]:
    """If `run` is a re-execution, return the IDs of the finished runs in its Dagster run group.

    The group consists of the original run and all of its re-executions, regardless of who launched them. Unfinished
    runs are excluded, because a re-execution must not take over work that another run is still doing.
    """
    root = run.root_run_id
    parent = run.parent_run_id
    if root is None or parent is None:
        return ()
    group = instance.get_runs(dg.RunsFilter(tags={_ROOT_TAG: root}), limit=RESUMED_MAX)
    earlier = [*group, *filter(None, map(instance.get_run_by_id, {root, parent}))]
    return tuple(sorted({other.run_id for other in earlier if other.is_finished} - {run.run_id}))


def list_output_partitions(context: StepExecutionContext, key: dg.AssetKey) -> tuple[str, ...]:
    """Return the partition keys of an asset that this step materializes, or `("",)` if it is unpartitioned."""
    node = context.job_def.asset_layer.get(key)
    if node.partitions_def is None or not context.has_partitions:
        return ("",)
    return tuple(str(partition) for partition in dg.OpExecutionContext(context).partition_keys)


def get_check_partition(evaluation: dg.AssetCheckEvaluation) -> str:
    """Return the partition key of an asset check evaluation, or an empty string if it has none.

    Older Dagster releases don't have the `partition` field.
    """
    return str(getattr(evaluation, "partition", None) or "")


def iter_op_input_keys(context: StepExecutionContext, *, loaded: bool = False) -> Iterator[dg.AssetKey]:
    """Yield the asset keys that the current op declares as inputs, except for assets that the op itself defines.

    If `loaded` is true, yield only the inputs whose values Dagster loads.
    """
    outputs = context.assets_def.keys if context.assets_def is not None else frozenset[dg.AssetKey]()
    for step_input in context.step.step_inputs:
        key = get_input_asset_key(context, step_input.name)
        if key is None or key in outputs:
            continue
        if not loaded or not context.op_def.input_def_named(step_input.name).dagster_type.is_nothing:
            yield key


def get_input_asset_key(context: StepExecutionContext, input_name: str) -> dg.AssetKey | None:
    """Return the asset key of one of the current op's inputs, or `None` if the input is not an asset."""
    # An op that belongs to no asset can specify an asset key directly, with dg.In(asset_key=...).
    explicit_key = context.op_def.input_def_named(input_name).hardcoded_asset_key
    layer = context.job_def.asset_layer
    return explicit_key or layer.get_asset_key_for_node_input(context.node_handle, input_name)


def get_step_asset_id(context: StepExecutionContext, key: dg.AssetKey) -> str:
    """Return the Comity asset ID for an asset key in this step's job."""
    return get_asset_id_from_graph(context.job_def.asset_layer.asset_graph, key)


def get_asset_metadata(context: StepExecutionContext, key: dg.AssetKey) -> Mapping[str, Any]:
    """Return an asset's definition metadata, or an empty mapping if the asset is not in this step's job."""
    layer = context.job_def.asset_layer
    return layer.get(key).metadata if layer.has(key) else {}


def is_reading_all_partitions(context: StepExecutionContext, key: dg.AssetKey) -> bool:
    """Check whether a step depends on an input as a whole, rather than on specific partitions."""
    graph = context.job_def.asset_layer.asset_graph
    return all(
        isinstance(graph.get_partition_mapping(output, key), dg.AllPartitionMapping)
        for output in _list_output_keys(context)
        if key in graph.get(output).parent_keys
    )


def _list_output_keys(context: StepExecutionContext) -> tuple[dg.AssetKey, ...]:
    """Return the sorted asset keys that the current op or its graph materializes in this run."""
    assets_def = context.assets_def
    if assets_def is None or not assets_def.is_materializable:
        return ()
    return tuple(sorted(assets_def.keys, key=lambda key: tuple(key.path)))


def _collect_input_keys(context: StepExecutionContext, keys: Iterable[dg.AssetKey]) -> set[dg.AssetKey]:
    """Return the asset keys that the current op or its graph reads: its inputs and its assets' dependencies."""
    outputs = frozenset(keys)
    assets_def = context.assets_def
    input_keys = set(assets_def.keys_by_input_name.values()) if assets_def is not None else set[dg.AssetKey]()
    # A subset of a multi-asset declares the inputs of the whole multi-asset, and receives those that have values.
    input_keys |= set(iter_op_input_keys(context, loaded=True))
    if assets_def is not None and not assets_def.is_materializable:
        input_keys |= set(assets_def.keys)
    return (input_keys - outputs) | find_input_keys(context.job_def.asset_layer.asset_graph, outputs)
