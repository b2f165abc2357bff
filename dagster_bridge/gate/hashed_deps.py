"""Hashes the filter lists and the uploaded exports that a step lists in `deps`, through their IO managers.

An upload step returns no table, so its inputs are all that Comity can check. The node applies a filter list from its
own index, which lacks anyone who was added to the stored list by hand. Other inputs in `deps` are hashed only at a
declared location.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import replace
from typing import cast

import dagster as dg

from comity.dagster_bridge.gate.output_stores import VerifyingIOManager, measure_with_manager
from comity.dagster_bridge.introspection.column_facts import DBT_ID
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.dagster_bridge.introspection.lake_managers import get_lake_manager_kind, open_lake_snapshot
from comity.dagster_bridge.introspection.project_io_managers import AssetLoader, list_context_partitions
from comity.dagster_bridge.introspection.return_types import iter_step_producers
from comity.dagster_bridge.introspection.step_facts import get_asset_metadata, get_step_asset_id
from comity.protocol.bodies.engine_media_types import is_engine_table
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS
from comity.protocol.errors import ComityError
from comity.protocol.serialization.name_escaping import AssetName, AssetPartitionKey
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.project_stores.enforceable import NON_DATA_TYPES
from comity.steps.project_stores.stored_content import UNREAD, ProjectStoreInput, add_table_shape
from comity.steps.storage.interfaces import LAKE_TABLE_MEDIA_TYPE, UNBOUND, FileMissingError, MeasuredVersion


def verify_exports_and_lists(
    step: StepLifecycle, context: StepExecutionContext, keys: Sequence[dg.AssetKey]
) -> None:
    """Compare the filter lists and uploaded exports among `keys` with their records, where they can be hashed.

    Raises:
        `ReadRefused`: if an input doesn't match its record, or has a partition with data but no record.
    """
    to_hash = {*_list_uploaded_inputs(step, context, keys), *_list_filter_lists(step, context, keys)}
    if step.response.apart or not to_hash:
        return
    graph = context.job_def.asset_layer.asset_graph
    with AssetLoader(
        getattr(graph, "source_asset_graph", graph), context.instance, _measure_stored
    ) as loader:
        for key in sorted(to_hash):
            name = get_step_asset_id(context, key)
            partitions = [spec.partition for spec in step.request.inputs if spec.asset == name]
            hashed = [
                partition
                for partition in partitions
                if (content := _try_to_measure(loader, context, key, partition)) is not None
                and _verify_partition(step, name, partition, content)
            ]
            if hashed != partitions:
                # An input counts as hashed only if all of its partitions are.
                for partition in partitions:
                    step.reads.pop(AssetPartitionKey(name, partition), None)


def _list_filter_lists(
    step: StepLifecycle, context: StepExecutionContext, keys: Sequence[dg.AssetKey]
) -> list[dg.AssetKey]:
    names = {
        str(obligation.parameters.get("list")).removeprefix(f"{AssetName.from_id(output.asset).member}/")
        for output in step.response.outputs
        for obligation in output.obligations
        if obligation.code in LIST_FILTERS
    }
    return [key for key in keys if get_step_asset_id(context, key) in names]


def _list_uploaded_inputs(
    step: StepLifecycle, context: StepExecutionContext, keys: Sequence[dg.AssetKey]
) -> list[dg.AssetKey]:
    """List the inputs that the step may send somewhere, whether or not the policy calls the step itself an export."""
    outputs = step.response.outputs
    if outputs and all(output.has_allowlist and not output.columns for output in outputs):
        return list(keys)
    ids = step.response.export_inputs
    names = {*ids, *(AssetName.from_id(asset).path for asset in ids)}
    exports = [key for key in keys if get_step_asset_id(context, key) in names]
    return exports if exports and not _stores_tables(context) else []


def _stores_tables(context: StepExecutionContext) -> bool:
    """Check whether all of a step's assets are known to be tables, to which Comity applies the step's own permit."""
    for producer in iter_step_producers(context):
        value_type = producer.infer_value_type()
        may_be_upload = value_type is object or issubclass(value_type, NON_DATA_TYPES)
        if may_be_upload and DBT_ID not in get_asset_metadata(context, producer.key):
            return False
    return True


def _verify_partition(step: StepLifecycle, name: str, partition: str, content: MeasuredVersion) -> bool:
    """Have the node verify a stored partition, and return whether it compared a hash."""
    recorded = step.fetch_recorded_media_type(name, partition)
    is_comparable = _is_comparable(content.media_type, recorded)
    # A permit omits the partitions that have no record, but the step's own code would still find their data.
    has_data = content.bound_by != "table" or content.rows > 0
    if is_comparable or (partition and has_data and not recorded):
        step.read_input(ProjectStoreInput(name, lambda _: (content, UNREAD)), partition)
    return is_comparable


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
    if lake is not None:
        return lake.measure_content()
    content, value = measure_with_manager(manager, context)
    return content if value is UNREAD or value is None else add_table_shape(content, value, None)
