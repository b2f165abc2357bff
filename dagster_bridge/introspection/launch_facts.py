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
from comity.node.client import LAUNCHED_LATER_MAX, LAUNCHED_STEPS_MAX, InputSpec, LaunchStepSpec, OutputSpec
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
    inside: frozenset[AssetPartitionKey] = frozenset()
    outside: tuple[InputSpec, ...] = ()
    """The inputs, with those that the run itself makes replaced by what these are made of."""
    together: bool = False
    """Whether Dagster makes its assets only together: one function without `can_subset`, or one graph."""
    awaits_answers: bool = False
    """Whether it pools answers, or reads what the run pools. Only its step can know the owners of its inputs."""

    @property
    def output_partitions(self) -> frozenset[AssetPartitionKey]:
        return frozenset(AssetPartitionKey(output.asset, output.partition) for output in self.outputs)

    def to_launched_step(self, purpose: str) -> LaunchStepSpec:
        """The unit as it is asked for. `purpose` is that of its assets, if they name one."""
        return LaunchStepSpec(self.name, list(self.outputs), list(self.inputs), self.together, purpose)

    def to_dry_run_step(self, purpose: str) -> LaunchStepSpec:
        """The unit as a dry run can judge it before its inputs exist: with `outside` as its inputs."""
        return LaunchStepSpec(self.name, list(self.outputs), list(self.outside), self.together, purpose)


@dataclass(frozen=True, slots=True)
class LaunchFacts:
    """The units of a run. Each unit comes after the units that make its inputs."""

    graph: AssetGraph
    units: tuple[PlannedStep, ...]
    partitions: tuple[str, ...]
    origins: frozenset[str]
    """Every asset that the outputs of the run come from, however far up."""

    @property
    def output_assets(self) -> frozenset[str]:
        return frozenset(name for unit in self.units for name in unit.keys)

    @property
    def _predictable_steps(self) -> Iterable[PlannedStep]:
        return (unit for unit in self.units if not unit.awaits_answers)

    @property
    def ready_steps(self) -> tuple[PlannedStep, ...]:
        """The units whose inputs all exist, up to `LAUNCHED_STEPS_MAX`. The other units ask when they begin."""
        return tuple(unit for unit in self._predictable_steps if not unit.inside)[:LAUNCHED_STEPS_MAX]

    @property
    def dependent_steps(self) -> tuple[PlannedStep, ...]:
        """The units that read assets which the run itself makes, up to `LAUNCHED_LATER_MAX`."""
        return tuple(unit for unit in self._predictable_steps if unit.inside)[:LAUNCHED_LATER_MAX]


def read_launch_facts(
    run: dg.DagsterRun,
    graph: AssetGraph,
    instance: dg.DagsterInstance,
    stores: ReversibilityByAsset,
    unseen: Collection[str],
    pooled: Collection[str] = (),
) -> LaunchFacts | None:
    """The facts of a run that makes assets; None for any other. `GateFacts` explains the last three parameters.

    Raises:
        ConfigError: a partition does not exist, a partner's asset has no name, or there are more partitions than one
            intent can hold.
    """
    by_unit = _group_assets_by_step(run, graph, instance)
    if not by_unit:
        return None
    all_keys = {key for keys in by_unit.values() for key in keys}
    partitions = _read_run_partitions(run, instance, find_partitions_definition(graph, all_keys))
    units = [
        _build_planned_step(name, keys, graph, instance, partitions, stores, unseen)
        for name, keys in sorted(by_unit.items())
    ]
    units = [replace(unit, awaits_answers=all(name in pooled for name in unit.keys)) for unit in units]
    return LaunchFacts(
        graph, _sort_topologically(units), partitions, collect_output_and_upstream_ids(graph, all_keys)[1]
    )


def collect_run_asset_ids(
    run: dg.DagsterRun, graph: AssetGraph, instance: dg.DagsterInstance
) -> tuple[frozenset[str], frozenset[str]]:
    """As `names_concerned`, for a run."""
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
    by_unit: dict[str, set[dg.AssetKey]] = {}
    for unit, key in iter_plan_outputs(plan):
        wanted = run.asset_selection is None or key in run.asset_selection
        if wanted and graph.has(key) and graph.get(key).is_materializable:
            by_unit.setdefault(unit, set()).add(key)
    return by_unit


def _build_planned_step(
    name: str,
    keys: set[dg.AssetKey],
    graph: AssetGraph,
    instance: dg.DagsterInstance,
    partitions: tuple[str, ...],
    stores: ReversibilityByAsset,
    unseen: Collection[str],
) -> PlannedStep:
    where = f"step {name}"
    ordered = tuple(sorted(keys, key=lambda key: tuple(key.path)))
    outputs = tuple(iter_output_specs(where, graph, ordered, partitions, stores, unseen))
    try:
        inputs = build_input_specs(where, graph, instance, ordered, find_input_keys(graph, keys), partitions)
    except Exception:
        # Explain Dagster's error. Otherwise the check is left to the step, because this graph may list outdated keys.
        require_safe_mappings(graph, ordered, ())
        raise
    together = any(len(graph.get(key).execution_set_asset_keys) > 1 for key in ordered)
    return PlannedStep(
        name,
        {get_asset_id_from_graph(graph, key): key for key in ordered},
        outputs,
        inputs,
        together=together,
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


def _sort_topologically(units: list[PlannedStep]) -> tuple[PlannedStep, ...]:
    """The units with `inside` and `outside` filled in, each after the units that make its inputs."""
    maker: dict[AssetPartitionKey, PlannedStep] = {
        slot: unit for unit in units for slot in unit.output_partitions
    }
    done: dict[str, PlannedStep] = {}
    waiting = list(units)
    while waiting:
        ready = [unit for unit in waiting if all(name in done for name in _find_upstream_steps(unit, maker))]
        # Slots cannot form a cycle. If Dagster's partition mapping reports one, the units keep their present order.
        for unit in ready or waiting:
            done[unit.name] = _trace_step_inputs(unit, maker, done)
        waiting = [unit for unit in waiting if unit.name not in done]
    return tuple(done.values())


def _find_upstream_steps(unit: PlannedStep, maker: Mapping[AssetPartitionKey, PlannedStep]) -> set[str]:
    slots = (AssetPartitionKey(read.asset, read.partition) for read in unit.inputs)
    return {maker[slot].name for slot in slots if slot in maker} - {unit.name}


def _trace_step_inputs(
    unit: PlannedStep, maker: Mapping[AssetPartitionKey, PlannedStep], done: Mapping[str, PlannedStep]
) -> PlannedStep:
    inside: set[AssetPartitionKey] = set()
    outside: set[AssetPartitionKey] = set()
    for unit_input in unit.inputs:
        slot = AssetPartitionKey(unit_input.asset, unit_input.partition)
        source = maker.get(slot)
        if source is None or source.name == unit.name:
            outside.add(slot)
        elif source.name in done:
            inside.add(slot)
            outside.update(AssetPartitionKey(far.asset, far.partition) for far in done[source.name].outside)
    forms = tuple(InputSpec(asset=asset, partition=partition) for asset, partition in sorted(outside))
    awaits = unit.awaits_answers or any(done[maker[slot].name].awaits_answers for slot in inside)
    return replace(unit, inside=frozenset(inside), outside=forms, awaits_answers=awaits)
