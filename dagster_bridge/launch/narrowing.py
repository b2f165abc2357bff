"""Splits a partially permitted run into replacement runs, and chooses their assets, partition ranges, and tags.

Dagster can't change an existing run's asset selection. A partially permitted run is therefore canceled, and a new run
is created for each part.

Each new run refers to the original run, and has an ID that is derived from the original's ID. If the launcher crashes
and retries, it therefore finds the runs that it already created. Unrelated runs can't pass as replacements, because
their IDs don't match.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cache, partial
from itertools import count, groupby
from typing import TYPE_CHECKING, Any, Final

import dagster as dg

from comity.dagster_bridge.introspection.instance import (
    ASSET_PARTITION_RANGE_END_TAG,
    ASSET_PARTITION_RANGE_START_TAG,
    create_replacement_run,
    plan_subset_job,
)
from comity.dagster_bridge.introspection.launch_facts import find_partitions_definition
from comity.dagster_bridge.introspection.purposes import PURPOSE_KEY
from comity.dagster_bridge.introspection.step_facts import CONTINUES_TAG, get_replaced_run_id
from comity.node.client import compute_continuation_id
from comity.node.launching.ticket_tags import is_ticket_tag
from comity.protocol.serialization.name_escaping import AssetPartitionKey

if TYPE_CHECKING:
    from comity.dagster_bridge.introspection.instance import Workspace
    from comity.dagster_bridge.introspection.internals import AssetGraph
    from comity.dagster_bridge.introspection.launch_facts import LaunchFacts

COMITY_TAG_PREFIX: Final = "comity/"
_SYSTEM_PREFIX: Final = ".dagster/"


@dataclass(frozen=True, slots=True)
class RunPart:
    """The assets that one replacement run materializes, and its partition range if the assets are partitioned.

    For a single partition, `first` and `last` are equal.
    """

    keys: frozenset[dg.AssetKey]
    first: str = ""
    last: str = ""


def split_into_run_parts(facts: LaunchFacts, slots: frozenset[AssetPartitionKey]) -> tuple[RunPart, ...]:
    """Split a set of asset partitions into parts that can each be executed as one Dagster run.

    Assets that Dagster can only materialize together are either all included or all omitted. Consecutive partitions
    that have the same assets form one part.
    """
    keys = {name: key for unit in facts.steps for name, key in unit.keys.items()}
    in_run = frozenset(keys.values())
    selections: list[tuple[str, frozenset[dg.AssetKey]]] = []
    for partition in facts.partitions or ("",):
        selected = {key for name, key in keys.items() if (name, partition) in slots or (name, "") in slots}
        executable = (
            key for key in selected if facts.graph.get(key).execution_set_asset_keys & in_run <= selected
        )
        selections.append((partition, frozenset(executable)))
    has_dimensions = isinstance(
        find_partitions_definition(facts.graph, keys.values()), dg.MultiPartitionsDefinition
    )
    return tuple(_group_partition_ranges(selections, has_dimensions=has_dimensions))


def _group_partition_ranges(
    selections: Iterable[tuple[str, frozenset[dg.AssetKey]]], *, has_dimensions: bool
) -> Iterator[RunPart]:
    for keys, group in groupby(selections, key=lambda selection: selection[1]):
        partitions = [partition for partition, _ in group]
        if keys:
            bounds = (
                _group_multidimensional_ranges(partitions)
                if has_dimensions
                else [(partitions[0], partitions[-1])]
            )
            yield from (RunPart(keys, first, last) for first, last in bounds)


def _group_multidimensional_ranges(partitions: Iterable[str]) -> list[tuple[str, str]]:
    """Group multidimensional partition keys into ranges, and return the first and last key of each range.

    Dagster interprets such a range as the cross product of one range in each dimension.
    """
    ranges: list[tuple[str, str]] = []
    previous_keys: list[str] = []
    for _, group in groupby(partitions, key=lambda partition: partition.partition("|")[0]):
        row = list(group)
        others = [key.partition("|")[2] for key in row]
        first = ranges.pop()[0] if others == previous_keys else row[0]
        ranges.append((first, row[-1]))
        previous_keys = others
    return ranges


def get_original_run_id(run: dg.DagsterRun) -> str:
    """Return the ID of the run that `run` replaces, or its own ID if it doesn't replace a run."""
    return get_replaced_run_id(run) or run.run_id


def create_replacement_runs(
    instance: dg.DagsterInstance, run: dg.DagsterRun, workspace: Workspace, parts: Iterable[RunPart]
) -> list[str]:
    """Create the runs that replace a partially permitted run, or find them if they already exist.

    Returns one run ID for each item in `parts`, without submitting the runs. The node recognizes only the first
    `CONTINUATIONS_MAX` replacements as continuing the original run. Any further replacements must request their
    decisions as if they were unrelated runs.
    """
    created: list[str] = []
    numbers = count()
    # Parts that have the same assets use the same job.
    plan_job = cache(partial(plan_subset_job, instance, run, workspace))
    for part in parts:
        while True:
            run_id = compute_continuation_id(get_original_run_id(run), next(numbers))
            existing = instance.get_run_by_id(run_id)
            if existing is None:
                graph = workspace.asset_graph
                create_replacement_run(
                    instance,
                    run,
                    run_id,
                    _build_replacement_tags(run, part, graph),
                    plan_job(part.keys),
                    graph,
                )
            elif existing.parent_run_id != run.run_id or existing.asset_selection != part.keys:
                continue
            created.append(run_id)
            break
    return created


def _build_replacement_tags(run: dg.DagsterRun, part: RunPart, graph: AssetGraph) -> dict[str, Any]:
    """Build the tags for a run that replaces part of a partially permitted run.

    The original run's tags are copied, except for the Comity tags that apply only to the original. Its purpose and
    launch ticket are kept.
    """
    tags = {
        key: value
        for key, value in run.tags.items()
        if not key.startswith(_SYSTEM_PREFIX)
        and (not key.startswith(COMITY_TAG_PREFIX) or key == PURPOSE_KEY or is_ticket_tag(key))
    }
    if part.first and part.first == part.last:
        tags.pop(ASSET_PARTITION_RANGE_START_TAG, None)
        tags.pop(ASSET_PARTITION_RANGE_END_TAG, None)
        definition = find_partitions_definition(graph, part.keys)
        # With multidimensional partitions, a step reads its key for each dimension from a separate tag.
        tags |= definition.get_tags_for_partition_key(part.first) if definition is not None else {}
    elif part.first:
        tags[ASSET_PARTITION_RANGE_START_TAG] = part.first
        tags[ASSET_PARTITION_RANGE_END_TAG] = part.last
    return tags | {CONTINUES_TAG: get_original_run_id(run)}
