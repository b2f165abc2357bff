"""Reads a run's planned steps, their order and their partitions from Dagster, for their intents before the launch.

The facts are read from the run's plan and from the graph of its code location. Each step states the same facts when it
begins (`step_facts`), so it finds the intent that was filed for it.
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
    """One unit of work: the step or graph that makes some assets, with what it makes and reads.

    `keys` are its assets by name. `inside` are the slots among its inputs that the run itself makes.
    """

    name: str
    keys: Mapping[str, dg.AssetKey]
    outputs: tuple[OutputSpec, ...]
    inputs: tuple[InputSpec, ...]
    in_run_inputs: frozenset[AssetPartitionKey] = frozenset()
    external_inputs: tuple[InputSpec, ...] = ()
    """The inputs, with those that the run itself makes replaced by what these are made of."""
    is_indivisible: bool = False
    """Whether Dagster makes its assets only together: one function without `can_subset`, or one graph."""
    depends_on_pooled_query: bool = False
    """Whether it pools answers, or reads what the run pools. Only its step can know the owners of its inputs."""

    @property
    def output_partitions(self) -> frozenset[AssetPartitionKey]:
        return frozenset(AssetPartitionKey(output.asset, output.partition) for output in self.outputs)

    def to_launched_step(self, purpose: str) -> LaunchStepSpec:
        """The unit as it is asked for. `purpose` is that of its assets, if they name one."""
        return LaunchStepSpec(self.name, list(self.outputs), list(self.inputs), self.is_indivisible, purpose)

    def to_dry_run_step(self, purpose: str) -> LaunchStepSpec:
        """The unit as a dry run can judge it before its inputs exist: with `outside` as its inputs."""
        return LaunchStepSpec(
            self.name, list(self.outputs), list(self.external_inputs), self.is_indivisible, purpose
        )


@dataclass(frozen=True, slots=True)
class LaunchFacts:
    """The units of a run. Each unit comes after the units that make its inputs."""

    graph: AssetGraph
    steps: tuple[PlannedStep, ...]
    partitions: tuple[str, ...]
    upstream_assets: frozenset[str]
    """Every asset that the outputs of the run come from, however far up."""

    @property
    def output_assets(self) -> frozenset[str]:
        return frozenset(name for step in self.steps for name in step.keys)

    @property
    def _predictable_steps(self) -> Iterable[PlannedStep]:
        return (step for step in self.steps if not step.depends_on_pooled_query)

    @property
    def ready_steps(self) -> tuple[PlannedStep, ...]:
        """The units whose inputs all exist, up to `LAUNCH_STEPS_MAX`. The other units ask when they begin."""
        return tuple(step for step in self._predictable_steps if not step.in_run_inputs)[:LAUNCH_STEPS_MAX]

    @property
    def dependent_steps(self) -> tuple[PlannedStep, ...]:
        """The units that read assets which the run itself makes, up to `LAUNCH_LATER_STEPS_MAX`."""
        return tuple(step for step in self._predictable_steps if step.in_run_inputs)[:LAUNCH_LATER_STEPS_MAX]


def read_launch_facts(
    run: dg.DagsterRun,
    graph: AssetGraph,
    instance: dg.DagsterInstance,
    stores: ReversibilityByAsset,
    unchecked_assets: Collection[str],
    pooled: Collection[str] = (),
) -> LaunchFacts | None:
    """The facts of a run that makes assets; None for any other. `GateFacts` explains the last three parameters.

    Raises:
        ConfigError: a partition does not exist, a partner's asset has no name, or there are more partitions than one
            intent can hold.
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
    """As `collect_output_and_upstream_ids`, for a run."""
    return collect_output_and_upstream_ids(
        graph, {key for keys in _group_assets_by_step(run, graph, instance).values() for key in keys}
    )


def _group_assets_by_step(
    run: dg.DagsterRun, graph: AssetGraph, instance: dg.DagsterInstance
) -> dict[str, set[dg.AssetKey]]:
    """The assets that a run makes, by unit of work."""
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
        # Explain Dagster's error. Otherwise the check is left to the step, because this graph may list outdated keys.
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
    """The partitions of a run's assets. All partitioned assets of a run have the same partitions."""
    return next((defined for key in keys if (defined := graph.get(key).partitions_def) is not None), None)


def _read_run_partitions(
    run: dg.DagsterRun, instance: dg.DagsterInstance, definition: dg.PartitionsDefinition[Any] | None
) -> tuple[str, ...]:
    """The partitions in a run's tags, as its steps read them. Raises `ConfigError` for an unknown partition."""
    partition = run.tags.get(PARTITION_NAME_TAG)
    if partition is not None:
        with partition_loading_context(dynamic_partitions_store=instance):
            if definition is not None and not definition.has_partition_key(partition):
                # A run for a partition that cannot exist would wait forever.
                raise ConfigError(f"Partition {partition} does not exist.")
        return (partition,)
    first, last = run.tags.get(ASSET_PARTITION_RANGE_START_TAG), run.tags.get(ASSET_PARTITION_RANGE_END_TAG)
    if first is None or last is None or definition is None:
        return ()
    with partition_loading_context(dynamic_partitions_store=instance):
        return tuple(map(str, definition.get_partition_keys_in_range(dg.PartitionKeyRange(first, last))))


def _sort_topologically(steps: list[PlannedStep]) -> tuple[PlannedStep, ...]:
    """The units with `inside` and `outside` filled in, each after the units that make its inputs."""
    producers: dict[AssetPartitionKey, PlannedStep] = {
        slot: step for step in steps for slot in step.output_partitions
    }
    done: dict[str, PlannedStep] = {}
    remaining = list(steps)
    while remaining:
        ready = [
            step for step in remaining if all(name in done for name in _find_upstream_steps(step, producers))
        ]
        # Slots cannot form a cycle. If Dagster's partition mapping reports one, the units keep their present order.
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
