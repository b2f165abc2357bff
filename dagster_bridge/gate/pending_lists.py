"""Uses a run's execution plan and event log to find out whether the run has yet to write a filter list."""

from __future__ import annotations

from collections import defaultdict
from typing import Final

import dagster as dg

from comity.dagster_bridge.introspection.asset_facts import get_asset_id_from_graph
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.node.client import StepResponse
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS
from comity.protocol.serialization.name_escaping import AssetName
from comity.steps.lifecycle.stored_lists import RecordedList

_ENDED_WITHOUT_FAILURE: Final = {dg.DagsterEventType.STEP_SUCCESS, dg.DagsterEventType.STEP_SKIPPED}


def is_list_pending(
    context: StepExecutionContext, response: StepResponse, key: dg.AssetKey, recorded: RecordedList | None
) -> bool:
    """Check whether this run was meant to write a list, but hadn't done so when the current step got its permit."""
    writer = _find_writing_step(context, key)
    if writer is None:
        return False
    own = _get_root_name(context.step.key)
    # A list that is built after this step, such as the people whom an upload has reached, can't be written first.
    if own in _collect_upstream(context, _get_root_name(writer)):
        return _could_filter_later(context, response, key)
    if not _has_finished(context, writer, key):
        return True
    # Unless Dagster ran the list's step first, the list may have been recorded after the permit.
    if _get_root_name(writer) in _collect_upstream(context, own):
        return False
    # In audit mode, there is no record, and the next run may order the steps differently.
    return recorded is None or recorded.is_superseded()


def _could_filter_later(context: StepExecutionContext, response: StepResponse, key: dg.AssetKey) -> bool:
    """Check whether a list that follows this step filters an output that it isn't derived from.

    If that output depended on the list, Dagster would split the step, as it does for dbt models.
    """
    if context.assets_def is None or not context.assets_def.can_subset:
        return False
    graph = context.job_def.asset_layer.asset_graph
    graph = getattr(graph, "source_asset_graph", graph)
    ancestors = {get_asset_id_from_graph(graph, each) for each in graph.get_ancestor_asset_keys(key)}
    name = get_asset_id_from_graph(graph, key)
    for output in response.outputs:
        asset = AssetName.from_id(output.asset)
        lists = (each.parameters.get("list") for each in output.obligations if each.code in LIST_FILTERS)
        if asset.path not in ancestors and not {name, f"{asset.member}/{name}"}.isdisjoint(lists):
            return True
    return False


def _find_writing_step(context: StepExecutionContext, key: dg.AssetKey) -> str | None:
    """Return the key of the step that materializes an asset in this run, if there is one."""
    layer = context.job_def.asset_layer
    if key not in layer.selected_asset_keys or not layer.get(key).is_materializable:
        return None
    # A step's process may have a plan that executes only that step, so ask the run which steps it executes.
    executed = context.dagster_run.step_keys_to_execute
    for step in context.execution_plan.steps:
        if any(output.properties.asset_key == key for output in step.step_outputs):
            return step.key if executed is None or step.key in executed else None
    return None


def _has_finished(context: StepExecutionContext, writer: str, key: dg.AssetKey) -> bool:
    """Check whether a step has materialized an asset, or has skipped it without failing."""
    instance = context.instance
    ended = instance.get_records_for_run(context.run_id, of_type=_ENDED_WITHOUT_FAILURE).records
    if any(event.event_log_entry.step_key == writer for event in ended):
        return True
    # A step with several outputs may still be running, or may have failed later.
    written = instance.get_records_for_run(context.run_id, of_type=dg.DagsterEventType.ASSET_MATERIALIZATION)
    return any(event.asset_key == key for event in written.records)


def _collect_upstream(context: StepExecutionContext, name: str) -> set[str]:
    """Return the name of an op or graph, and the names of all those that it depends on."""
    parents = defaultdict[str, set[str]](set)
    for step, dependencies in context.execution_plan.get_all_step_deps().items():
        parents[_get_root_name(step)].update(map(_get_root_name, dependencies))
    found = {name}
    unvisited = [name]
    while unvisited:
        new = parents[unvisited.pop()] - found
        found |= new
        unvisited += new
    return found


def _get_root_name(step_key: str) -> str:
    """Return the name of a step's outermost graph, because all of a graph's ops share one permit."""
    return step_key.partition(".")[0].partition("[")[0]
