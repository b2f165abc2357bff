"""Finds out whether a filter list has been written since the record that a restored node has of it.

A list needn't be among a step's dependencies, or even in its project, because the policy can name any asset.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import cast

import dagster as dg

from comity.dagster_bridge.gate.hashed_deps import verify_partition
from comity.dagster_bridge.gate.lost_writes import LostWrites
from comity.dagster_bridge.gate.output_stores import VerifyingIOManager, find_declared_location
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.dagster_bridge.introspection.project_io_managers import AssetLoader
from comity.protocol.serialization.name_escaping import split_asset_name, unescape_asset_names
from comity.steps.engines.table import Table
from comity.steps.lifecycle.errors import ReadRefused, StepError
from comity.steps.lifecycle.input_evidence import ListState
from comity.steps.lifecycle.restored_lists import compare_stored_list
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.project_stores.stored_content import (
    DataLocation,
    ProjectStoreInput,
    measure_declared_location,
)


def find_list_state(
    step: StepLifecycle,
    context: StepExecutionContext,
    name: str,
    lost: LostWrites,
    locations: Mapping[str, DataLocation],
) -> ListState:
    """Compare a list with its record, using both its stored data and Dagster's event log."""
    key = dg.AssetKey(split_asset_name(unescape_asset_names(name)))
    try:
        state = _compare_stored_data(step, context, name, key, locations)
    except ReadRefused as exc:
        state = "lost" if {"content_changed", "lineage_of_another"}.intersection(exc.codes) else "unknown"
    except StepError:
        raise
    except Exception:  # noqa: BLE001  # the project's own code may raise any exception
        state = "unknown"
    if not any(lost.iter_lost_versions(key, {""})):
        return state
    # A schedule often writes the same list again. Warn even so, because the store may have been reverted too.
    return "doubtful" if state == "matches" else "lost"


def _compare_stored_data(
    step: StepLifecycle,
    context: StepExecutionContext,
    name: str,
    key: dg.AssetKey,
    locations: Mapping[str, DataLocation],
) -> ListState:
    def compare(manager: dg.IOManager, input_context: dg.InputContext) -> ListState:
        if isinstance(manager, VerifyingIOManager):
            return compare_stored_list(step.client, step.response, manager.open_input(input_context))
        return "matches" if verify_partition(step, name, manager, input_context) else "unknown"

    graph = context.job_def.asset_layer.asset_graph
    graph = getattr(graph, "source_asset_graph", graph)
    # A preview's stores may differ from those that contain production's list.
    if step.response.apart or not graph.has(key):
        return "unknown"
    location = find_declared_location("/".join(key.path), graph.get(key).metadata, locations)
    if location is not None and not isinstance(location, Table):
        if not step.fetch_recorded_media_type(name, ""):
            return "unknown"
        step.read_input(ProjectStoreInput(name, partial(measure_declared_location, location)), "")
        return "matches"
    with AssetLoader(graph, context.instance, compare) as loader:
        return cast(
            "ListState", loader.load_asset_value(key, resource_config=context.run_config.get("resources"))
        )
