"""Hashes the exports that an upload step lists in `deps`, through their IO managers.

An upload step returns no table, so its inputs are all that Comity can check. Other steps that list an input in `deps`
compare a hash only at a declared location.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from dataclasses import replace
from typing import cast

import dagster as dg

from comity.dagster_bridge.gate.output_stores import VerifyingIOManager, measure_with_manager
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.dagster_bridge.introspection.lake_managers import get_lake_manager_kind, open_lake_snapshot
from comity.dagster_bridge.introspection.project_io_managers import AssetLoader, list_context_partitions
from comity.dagster_bridge.introspection.step_facts import get_step_asset_id
from comity.protocol.bodies.engine_media_types import is_engine_table
from comity.protocol.errors import ComityError
from comity.protocol.serialization.name_escaping import AssetPartitionKey
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.project_stores.stored_content import UNREAD, ProjectStoreInput
from comity.steps.storage.interfaces import LAKE_TABLE_MEDIA_TYPE, UNBOUND, FileMissingError, MeasuredVersion


def verify_upload_inputs(
    step: StepLifecycle, context: StepExecutionContext, keys: Iterable[dg.AssetKey]
) -> None:
    """Compare inputs with their records if the step uploads them. An input that can't be hashed remains unverified.

    Raises:
        `ReadRefused`: if an input doesn't match its record.
    """
    outputs = step.response.outputs
    if (
        step.response.apart
        or not outputs
        or not all(out.has_allowlist and not out.columns for out in outputs)
    ):
        return
    graph = context.job_def.asset_layer.asset_graph
    with AssetLoader(
        getattr(graph, "source_asset_graph", graph), context.instance, _measure_stored
    ) as loader:
        for key in keys:
            name = get_step_asset_id(context, key)
            partitions = [spec.partition for spec in step.request.inputs if spec.asset == name]
            contents = {
                partition: content
                for partition in partitions
                if (content := _try_to_measure(loader, context, key, partition)) is not None
                and _is_comparable(content.media_type, step.fetch_recorded_media_type(name, partition))
            }
            stored = {partition: (content, UNREAD) for partition, content in contents.items()}
            for partition in stored:
                step.read_input(ProjectStoreInput(name, stored.__getitem__), partition)
            if len(stored) < len(partitions):
                # An input counts as hashed only if all of its partitions are.
                for partition in stored:
                    del step.reads[AssetPartitionKey(name, partition)]


def _is_comparable(measured: str, recorded: str) -> bool:
    """Check whether data was hashed in the same way as for its record, given the two media types."""
    is_same_place = is_engine_table(measured) == is_engine_table(recorded)
    is_same_lake = measured.startswith(LAKE_TABLE_MEDIA_TYPE) == recorded.startswith(LAKE_TABLE_MEDIA_TYPE)
    return bool(recorded) and is_same_place and is_same_lake


def _try_to_measure(
    loader: AssetLoader, context: StepExecutionContext, key: dg.AssetKey, partition: str
) -> MeasuredVersion | None:
    # The IO manager may need run configuration that this step lacks, and the project's code may raise any exception.
    with contextlib.suppress(Exception):
        config = context.run_config.get("resources")
        content = cast(
            "MeasuredVersion",
            loader.load_asset_value(key, partition_key=partition or None, resource_config=config),
        )
        # The digest of a sealed file is only its header's claim.
        return None if content.seal or content.bound_by == "nothing" else content
    return None


def _measure_stored(manager: dg.IOManager, context: dg.InputContext) -> MeasuredVersion:
    if isinstance(manager, VerifyingIOManager):
        try:
            return manager.kept(context)
        except FileMissingError:
            raise
        except ComityError:
            # Comity can read whatever it wrote, so this matches no record.
            return replace(UNBOUND, bound_by="")
    (partition,) = list_context_partitions(context)
    lake = open_lake_snapshot(manager, context, partition) if get_lake_manager_kind(manager) else None
    return lake.measure_content() if lake is not None else measure_with_manager(manager, context)[0]
