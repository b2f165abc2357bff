"""Reads a run's planned steps, their order, and their partitions, so that intents can be sent before the launch.

The information comes from the run's execution plan and its code location's asset graph. Each step reports the same
facts when it starts (see `step_facts`), so it finds the intent that was submitted for it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import dagster as dg

from comity.dagster_bridge.introspection.asset_facts import (
    build_input_specs,
    collect_output_and_upstream_ids,
    find_input_keys,
    get_asset_id_from_graph,
    iter_output_specs,
)
from comity.dagster_bridge.introspection.instance import (
    ASSET_PARTITION_RANGE_END_TAG,
    ASSET_PARTITION_RANGE_START_TAG,
    PARTITION_NAME_TAG,
    iter_plan_outputs,
)
from comity.dagster_bridge.introspection.internals import partition_loading_context
from comity.dagster_bridge.introspection.partner_mappings import require_safe_mappings
from comity.dagster_bridge.introspection.reversibility import ReversibilityByAsset
from comity.node.client import LAUNCH_LATER_STEPS_MAX, LAUNCH_STEPS_MAX, InputSpec, LaunchStepSpec, OutputSpec
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import AssetPartitionKey

if TYPE_CHECKING:
    from comity.dagster_bridge.introspection.internals import AssetGraph


@dataclass(frozen=True, slots=True)
class PlannedStep:
    """An op or graph in a run's plan that materializes assets, with its inputs and outputs.

    Attributes:
        keys: the Dagster keys of the step's assets, by asset ID.
        in_run_inputs: the input partitions that the same run materializes.
    """

    name: str
    keys: Mapping[str, dg.AssetKey]
    outputs: tuple[OutputSpec, ...]
    inputs: tuple[InputSpec, ...]
    in_run_inputs: frozenset[AssetPartitionKey] = frozenset()
    external_inputs: tuple[InputSpec, ...] = ()
    """The step's inputs, with each input that the same run materializes replaced by that input's own sources."""
    is_indivisible: bool = False
    """Whether Dagster can materialize the step's assets only all together, as for a graph or a function without
    `can_subset`.
    """
    depends_on_pooled_query: bool = False
    """Whether the step runs a pooled query, or reads the result of one in the same run. If so, the owners of its inputs
    are known only when the step runs.
    """

    @property
    def output_partitions(self) -> frozenset[AssetPartitionKey]:
        return frozenset(AssetPartitionKey(output.asset, output.partition) for output in self.outputs)

    def to_launched_step(self, purpose: str) -> LaunchStepSpec:
        """Convert this step to the `LaunchStepSpec` for which the launcher requests a permit.

        `purpose` is the purpose that the step's assets declare, if any.
        """
        return LaunchStepSpec(self.name, list(self.outputs), list(self.inputs), self.is_indivisible, purpose)

    def to_unsubmitted_step(self) -> LaunchStepSpec:
        """Describe just enough of this step to find its coalitions, and to tell it from a step for another range.

        The result has the first and last partition of each output, and one partition of each input.
        """
        first = {spec.asset: spec for spec in reversed(self.outputs)}
        last = {spec.asset: spec for spec in self.outputs}
        outputs = [
            OutputSpec(spec.asset, spec.partition, reads=spec.reads)
            for spec in self.outputs
            if spec is first[spec.asset] or spec is last[spec.asset]
        ]
        inputs = {spec.asset: InputSpec(spec.asset, spec.partition) for spec in self.inputs}
        return LaunchStepSpec(self.name, outputs, list(inputs.values()))

    def to_dry_run_step(self, purpose: str) -> LaunchStepSpec:
        """Convert this step to a `LaunchStepSpec` that a dry run can evaluate before the step's inputs exist.

        Each input that the same run has yet to produce is replaced by the assets that it will be derived from (see
        `external_inputs`).
        """
        return LaunchStepSpec(
            self.name, list(self.outputs), list(self.external_inputs), self.is_indivisible, purpose
        )


@dataclass(frozen=True, slots=True)
class LaunchFacts:
    """The planned steps of a Dagster run, ordered so that each step follows the steps that produce its inputs."""

    graph: AssetGraph
    steps: tuple[PlannedStep, ...]
    partitions: tuple[str, ...]
    upstream_assets: frozenset[str]
    """The IDs of all direct and indirect ancestors of the run's outputs."""

    @property
    def output_assets(self) -> frozenset[str]:
        return frozenset(name for step in self.steps for name in step.keys)

    @property
    def _predictable_steps(self) -> Iterable[PlannedStep]:
        return (step for step in self.steps if not step.depends_on_pooled_query)

    @property
    def ready_steps(self) -> tuple[PlannedStep, ...]:
        """The steps that need no input from this run, up to `LAUNCH_STEPS_MAX`.

        The other steps send their intents when they start.
        """
        return tuple(step for step in self._predictable_steps if not step.in_run_inputs)[:LAUNCH_STEPS_MAX]

    @property
    def dependent_steps(self) -> tuple[PlannedStep, ...]:
        """The steps that read assets that the same run materializes, up to `LAUNCH_LATER_STEPS_MAX`."""
        return tuple(step for step in self._predictable_steps if step.in_run_inputs)[:LAUNCH_LATER_STEPS_MAX]


def read_launch_facts(
    run: dg.DagsterRun,
    graph: AssetGraph,
    instance: dg.DagsterInstance,
    stores: ReversibilityByAsset,
    unchecked_assets: Collection[str],
    pooled: Collection[str] = (),
) -> LaunchFacts | None:
    """Return the planned steps and partitions of a run, or `None` if the run materializes no assets.

    `stores`, `unchecked_assets`, and `pooled` come from the code location's `govern` settings (`GateFacts`).

    Raises:
        `ConfigError`: if a partition doesn't exist, a partner's asset has no valid ID, or there are more partitions
            than one intent can contain.
    """
    by_step = _group_assets_by_step(run, graph, instance)
    if not by_step:
        return None
    all_keys = {key for keys in by_step.values() for key in keys}
    partitions = _read_run_partitions(run, instance, find_partitions_definition(graph, all_keys))
    steps = [
        _build_planned_step(name, keys, graph, instance, partitions, stores, unchecked_assets)
        for name, keys in sorted(by_step.items())
    ]
    steps = [
        replace(step, depends_on_pooled_query=all(name in pooled for name in step.keys)) for step in steps
    ]
    return LaunchFacts(
        graph, _sort_topologically(steps), partitions, collect_output_and_upstream_ids(graph, all_keys)[1]
    )


def collect_run_asset_ids(
    run: dg.DagsterRun, graph: AssetGraph, instance: dg.DagsterInstance
) -> tuple[frozenset[str], frozenset[str]]:
    """Return the IDs of the assets that a run materializes, and the IDs of all their ancestors."""
    return collect_output_and_upstream_ids(
        graph, {key for keys in _group_assets_by_step(run, graph, instance).values() for key in keys}
    )


def _group_assets_by_step(
    run: dg.DagsterRun, graph: AssetGraph, instance: dg.DagsterInstance
) -> dict[str, set[dg.AssetKey]]:
    """Return the keys of the assets that a run materializes, grouped by top-level op or graph."""
    if run.execution_plan_snapshot_id is None:
        return {}
    plan = instance.get_execution_plan_snapshot(run.execution_plan_snapshot_id)
    by_step: dict[str, set[dg.AssetKey]] = {}
    for step, key in iter_plan_outputs(plan):
        is_selected = run.asset_selection is None or key in run.asset_selection
        if is_selected and graph.has(key) and graph.get(key).is_materializable:
            by_step.setdefault(step, set()).add(key)
    return by_step


def _build_planned_step(
    name: str,
    keys: set[dg.AssetKey],
    graph: AssetGraph,
    instance: dg.DagsterInstance,
    partitions: tuple[str, ...],
    stores: ReversibilityByAsset,
    unchecked_assets: Collection[str],
) -> PlannedStep:
    step_label = f"step {name}"
    ordered = tuple(sorted(keys, key=lambda key: tuple(key.path)))
    outputs = tuple(iter_output_specs(step_label, graph, ordered, partitions, stores, unchecked_assets))
    try:
        inputs = build_input_specs(
            step_label, graph, instance, ordered, find_input_keys(graph, keys), partitions
        )
    except Exception:
        # Check the mappings only to explain Dagster's error. Otherwise the step checks them, because this graph may
        # list outdated keys.
        require_safe_mappings(graph, ordered, ())
        raise
    is_indivisible = any(len(graph.get(key).execution_set_asset_keys) > 1 for key in ordered)
    return PlannedStep(
        name,
        {get_asset_id_from_graph(graph, key): key for key in ordered},
        outputs,
        inputs,
        is_indivisible=is_indivisible,
    )


def find_partitions_definition(
    graph: AssetGraph, keys: Iterable[dg.AssetKey]
) -> dg.PartitionsDefinition[Any] | None:
    """Return the partitions definition that a run's partitioned assets share, or `None` if none is partitioned."""
    return next((defined for key in keys if (defined := graph.get(key).partitions_def) is not None), None)


def _read_run_partitions(
    run: dg.DagsterRun, instance: dg.DagsterInstance, definition: dg.PartitionsDefinition[Any] | None
) -> tuple[str, ...]:
    """Return the partition keys that a run's tags select, interpreted as the run's steps will interpret them.

    Raises:
        `ConfigError`: if the partition doesn't exist.
    """
    partition = run.tags.get(PARTITION_NAME_TAG)
    if partition is not None:
        with partition_loading_context(dynamic_partitions_store=instance):
            if definition is not None and not definition.has_partition_key(partition):
                # A run for a partition that can't exist would wait forever.
                raise ConfigError(f"Partition {partition} does not exist.")
        return (partition,)
    first = run.tags.get(ASSET_PARTITION_RANGE_START_TAG)
    last = run.tags.get(ASSET_PARTITION_RANGE_END_TAG)
    if first is None or last is None or definition is None:
        return ()
    with partition_loading_context(dynamic_partitions_store=instance):
        return tuple(map(str, definition.get_partition_keys_in_range(dg.PartitionKeyRange(first, last))))


def _sort_topologically(steps: list[PlannedStep]) -> tuple[PlannedStep, ...]:
    """Sort a run's steps so that each comes after the steps that produce its inputs.

    The returned steps also record which of their inputs the run itself produces (`in_run_inputs`), and which data from
    outside the run they depend on (`external_inputs`).
    """
    producers: dict[AssetPartitionKey, PlannedStep] = {
        slot: step for step in steps for slot in step.output_partitions
    }
    done: dict[str, PlannedStep] = {}
    remaining = list(steps)
    while remaining:
        ready = [
            step for step in remaining if all(name in done for name in _find_upstream_steps(step, producers))
        ]
        # Partitions can't form a cycle. If Dagster's partition mapping reports one anyway, the steps keep their current
        # order.
        for step in ready or remaining:
            done[step.name] = _trace_step_inputs(step, producers, done)
        remaining = [step for step in remaining if step.name not in done]
    return tuple(done.values())


def _find_upstream_steps(step: PlannedStep, producers: Mapping[AssetPartitionKey, PlannedStep]) -> set[str]:
    slots = (AssetPartitionKey(step_input.asset, step_input.partition) for step_input in step.inputs)
    return {producers[slot].name for slot in slots if slot in producers} - {step.name}


def _trace_step_inputs(
    step: PlannedStep, producers: Mapping[AssetPartitionKey, PlannedStep], done: Mapping[str, PlannedStep]
) -> PlannedStep:
    in_run: set[AssetPartitionKey] = set()
    external: set[AssetPartitionKey] = set()
    for step_input in step.inputs:
        slot = AssetPartitionKey(step_input.asset, step_input.partition)
        source = producers.get(slot)
        if source is None or source.name == step.name:
            external.add(slot)
        elif source.name in done:
            in_run.add(slot)
            external.update(
                AssetPartitionKey(upstream_input.asset, upstream_input.partition)
                for upstream_input in done[source.name].external_inputs
            )
    external_inputs = tuple(
        InputSpec(asset=asset, partition=partition) for asset, partition in sorted(external)
    )
    depends_on_pool = step.depends_on_pooled_query or any(
        done[producers[slot].name].depends_on_pooled_query for slot in in_run
    )
    return replace(
        step,
        in_run_inputs=frozenset(in_run),
        external_inputs=external_inputs,
        depends_on_pooled_query=depends_on_pool,
    )
