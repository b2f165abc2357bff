"""Finds out whether the filter lists that a step relies on are pending in its run, changed, or unreadable.

A list needn't be among a step's dependencies, or even in its project, because the policy can name any asset.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, cast

import dagster as dg

from comity.dagster_bridge.gate.engine_inputs import open_manager_table
from comity.dagster_bridge.gate.hashed_deps import measure_partition
from comity.dagster_bridge.gate.output_stores import VerifyingIOManager, find_declared_location
from comity.dagster_bridge.gate.pending_lists import is_list_pending
from comity.dagster_bridge.introspection.asset_facts import is_external_with_io_manager
from comity.dagster_bridge.introspection.declared_table import DeclaredTable
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.dagster_bridge.introspection.project_io_managers import AssetLoader
from comity.dagster_bridge.introspection.resources import bind_connection_resource
from comity.protocol.bodies.engine_media_types import is_engine_table
from comity.protocol.serialization.name_escaping import AssetName, AssetPartitionKey
from comity.steps.engines.table import Table
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.lifecycle.stored_lists import (
    UNREADABLE_COPY,
    ListCopy,
    RecordedList,
    describe_hashed_copy,
    describe_labeled_copy,
)
from comity.steps.project_stores.stored_content import (
    DataLocation,
    measure_loaded_value,
    measure_path,
    resolve_declared_location,
)
from comity.steps.storage.interfaces import MeasuredVersion


def inspect_filter_lists(
    step: StepLifecycle,
    context: StepExecutionContext,
    definitions: dg.Definitions | None,
    locations: Mapping[str, DataLocation],
) -> None:
    """Add the state of each of a step's lists to its input facts. A matching input counts as verified."""
    graph = context.job_def.asset_layer.asset_graph
    graph = getattr(graph, "source_asset_graph", graph)
    project = ProjectLists(graph, definitions, locations, context.instance, context)
    inputs = {spec.asset for spec in step.request.inputs}
    for asset in step.own_filter_lists:
        name = AssetName.from_id(asset)
        key = dg.AssetKey(name.unescaped_parts)
        recorded = RecordedList(step.client, step.response, asset)
        if not graph.has(key):
            step.input_facts.lists[name.path] = recorded.compare(tuple)
            continue
        slot = AssetPartitionKey(name.path, "")
        if is_list_pending(context, step.response, key, recorded):
            step.input_facts.lists[name.path] = "pending"
        elif slot in step.reads:
            step.input_facts.lists[name.path] = "matches" if recorded.record.media_type else "unknown"
        else:
            find_copies = partial(_find_copies, context.log, project, key, recorded)
            step.input_facts.lists[name.path] = recorded.compare(find_copies)
            if recorded.match and not recorded.match.is_sealed and name.path in inputs:
                step.reads[slot] = recorded.record.actuation


def _find_copies(
    log: dg.DagsterLogManager, project: ProjectLists, key: dg.AssetKey, recorded: RecordedList
) -> list[ListCopy | None]:
    media_type = recorded.record.media_type
    try:
        return [project.hash_list(key, recorded.asset, media_type)]
    except Exception as exc:  # noqa: BLE001  # the project's own code may raise any exception
        # The error's own message may quote the data.
        text = "Comity: Could not load the list %s (%s), so it was not compared with its record."
        log.info(text, key.to_user_string(), type(exc).__name__)
        return []


@dataclass(frozen=True, slots=True)
class ProjectLists:
    """Hashes a list where a Dagster project stores it. `context` is the running step, if there is one."""

    graph: Any
    definitions: dg.Definitions | None
    locations: Mapping[str, DataLocation]
    instance: dg.DagsterInstance
    context: StepExecutionContext | None = None

    def hash_list(self, key: dg.AssetKey, asset: str, media_type: str) -> ListCopy | None:
        """Hash a list in the same way as its record, which has this media type, or return `None` if that can't be done.

        The result is `UNREADABLE_COPY` if the list isn't at the location that the project declares.

        Raises:
            Exception: whatever the project's code raises, for example because its IO manager never stored the list.
        """
        node = self.graph.get(key)
        location = find_declared_location("/".join(key.path), node.metadata, self.locations)
        try:
            return self._hash_copy(node, location, asset, media_type)
        except Exception as exc:
            # Outside a step, the process is confined, so any other error may be due to that.
            is_evidence = self.context is not None or isinstance(exc, FileNotFoundError)
            if is_evidence and self._is_declared(node, location, media_type):
                return UNREADABLE_COPY
            raise

    def _is_declared(self, node: Any, location: DataLocation | None, media_type: str) -> bool:
        if not isinstance(location, Table):
            return location is not None or is_external_with_io_manager(node)
        if self.definitions is None:
            return False
        declared = DeclaredTable(self.definitions, node, location, self.instance)
        return is_engine_table(media_type) or declared.contains_asset_data()

    def _hash_copy(
        self, node: Any, location: DataLocation | None, asset: str, media_type: str
    ) -> ListCopy | None:
        if isinstance(location, Table):
            if content := self._hash_table(node, location, media_type):
                return describe_hashed_copy(content, media_type)
        elif location is not None:
            # A file isn't parsed, because one that can no longer be read as a table differs from its record too.
            stored = resolve_declared_location(location, "")
            # A function's string is taken for a path only if that path exists.
            if stored is None or isinstance(stored, str):
                raise FileNotFoundError
            content = measure_path(stored) if isinstance(stored, Path) else measure_loaded_value(stored)[0]
            return describe_hashed_copy(content, media_type)
        config = self.context.run_config.get("resources") if self.context else None
        hash_input = partial(_hash_with_manager, asset, media_type)
        with AssetLoader(self.graph, self.instance, hash_input) as loader:
            return cast("ListCopy | None", loader.load_asset_value(node.key, resource_config=config))

    def _hash_table(self, node: Any, table: Table, media_type: str) -> MeasuredVersion | None:
        """Hash a declared table, or return `None` if it doesn't exist or an IO manager stores the list instead."""
        from comity.steps.engines.contents import measure_for_verification
        from comity.steps.engines.reading import is_table_media_type

        if self.definitions is None or not is_table_media_type(media_type):
            return None
        # The step's own resource may have been configured at launch.
        if self.context and any(table.connection == name for name in self.context.required_resource_keys):
            table = bind_connection_resource(table, self.context)
        declared = DeclaredTable(self.definitions, node, table, self.instance)
        if declared.find_missing_file() or not (
            is_engine_table(media_type) or declared.contains_asset_data()
        ):
            return None
        with declared.open_partition() as (target, _):
            with target.engine.open_read_transaction(f"Cannot read {target}"):
                if target.engine.find_table(target.name) is None:
                    return None
            return measure_for_verification(target, {}, media_type)


def _hash_with_manager(
    asset: str, media_type: str, manager: dg.IOManager, context: dg.InputContext
) -> ListCopy | None:
    if isinstance(manager, VerifyingIOManager):
        version = manager.open_input(context).read_current("")
        copy = describe_labeled_copy(asset, version.digest, version.size, version.sidecar)
        content = MeasuredVersion(version.digest, version.size, version.media_type)
        copy = copy or describe_hashed_copy(content, media_type)
        return copy and replace(copy, is_sealed=version.sealed is not None)
    with ExitStack() as stack:
        if is_engine_table(media_type) and (target := open_manager_table(manager, context, stack)):
            from comity.steps.engines.contents import measure_for_verification

            return describe_hashed_copy(measure_for_verification(target, {}, media_type), media_type)
    return describe_hashed_copy(measure_partition(manager, context, "")[0], media_type)
