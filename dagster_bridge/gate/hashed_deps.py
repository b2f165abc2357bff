"""Hashes the `deps` of an export or an upload step, through their IO managers.

An upload step returns no table, so its inputs are all that Comity can check. `stored_lists.py` hashes filter lists.
Other inputs in `deps` are hashed only at a declared location.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence, Sized
from functools import partial
from typing import Final

import dagster as dg

from comity.dagster_bridge.gate.output_stores import VerifyingIOManager, measure_with_manager
from comity.dagster_bridge.introspection.column_facts import DBT_ID
from comity.dagster_bridge.introspection.internals import CheckError, StepExecutionContext
from comity.dagster_bridge.introspection.lake_managers import get_lake_manager_kind, open_lake_snapshot
from comity.dagster_bridge.introspection.project_io_managers import AssetLoader, list_context_partitions
from comity.dagster_bridge.introspection.return_types import iter_step_producers
from comity.dagster_bridge.introspection.step_facts import get_asset_metadata, get_step_asset_id
from comity.node.client import CodedReason
from comity.protocol.bodies.engine_media_types import is_engine_table
from comity.protocol.serialization.name_escaping import AssetName, AssetPartitionKey
from comity.steps.lifecycle.errors import ReadRefused, StepError, translate_store_errors
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.project_stores.enforceable import NON_DATA_TYPES
from comity.steps.project_stores.stored_content import UNREAD, ProjectStoreInput, add_table_shape
from comity.steps.storage.interfaces import (
    LAKE_TABLE_MEDIA_TYPE,
    FileMissingError,
    MeasuredVersion,
    describe_asset_partition,
)

_INCONCLUSIVE_ERRORS: Final = (
    FileNotFoundError,
    AttributeError,
    LookupError,
    NotImplementedError,
    TypeError,
    CheckError,
    dg.DagsterError,
)
"""The errors that say nothing against stored data: there is none, or its IO manager needs a real input's context."""


def verify_uploaded_inputs(
    step: StepLifecycle, context: StepExecutionContext, keys: Sequence[dg.AssetKey]
) -> None:
    """Compare the inputs among `keys` that the step may send with their records, where they can be hashed.

    Raises:
        `ReadRefused`: if an input doesn't match its record, or has a partition with data but no record.
    """
    uploaded = list_uploaded_inputs(step, context, keys)
    # `dbt_inputs.py` inspects dbt models through dbt's own connection.
    to_hash = {key for key in uploaded if DBT_ID not in get_asset_metadata(context, key)}
    if step.response.apart or not to_hash:
        return
    graph = context.job_def.asset_layer.asset_graph
    full_graph = getattr(graph, "source_asset_graph", graph)
    for key in sorted(to_hash):
        name = get_step_asset_id(context, key)
        partitions = [spec.partition for spec in step.request.inputs if spec.asset == name]
        with AssetLoader(full_graph, context.instance, partial(_verify_partition, step, name)) as loader:
            is_hashed = _verify_partitions(loader, context, key, partitions)
        if not is_hashed and _is_closed_upload(step) and full_graph.get(key).is_external:
            context.log.warning(
                "Comity: This upload sends %s unverified, because another project writes it. To have it verified,"
                " specify its location in `comity/data` metadata, or move this step to that project.",
                key.to_user_string(),
            )
        if not is_hashed:
            for partition in partitions:
                step.reads.pop(AssetPartitionKey(name, partition), None)


def _verify_partitions(
    loader: AssetLoader, context: StepExecutionContext, key: dg.AssetKey, partitions: Sequence[str]
) -> bool:
    """Verify each partition that has data, and return whether a hash was compared for all partitions."""
    config = context.run_config.get("resources")
    hashed_count = 0
    error_name = ""
    for partition in partitions:
        try:
            if loader.load_asset_value(key, partition_key=partition or None, resource_config=config):
                hashed_count += 1
        except StepError:
            raise
        except (FileNotFoundError, FileMissingError):
            continue
        except Exception as exc:  # noqa: BLE001  # the project's own code may raise any exception
            error_name = type(exc).__name__
    if error_name:
        context.log.warning(
            "Comity: Could not load %s (%s), so it was not fully compared with its record. To have it verified, specify"
            " its location in `comity/data` metadata.",
            key.to_user_string(),
            error_name,
        )
    return hashed_count == len(partitions)


def _verify_partition(
    step: StepLifecycle, name: str, manager: dg.IOManager, context: dg.InputContext
) -> bool:
    """Have the node verify the partition that an IO manager stores, and return whether it compared a hash."""
    (partition,) = list_context_partitions(context)
    recorded = step.fetch_recorded_media_type(name, partition)
    # A permit omits the partitions that have no record, but the step's own code would still find their data.
    if not recorded and not partition:
        return False
    if isinstance(manager, VerifyingIOManager):
        with (
            translate_store_errors(ReadRefused, f"Cannot verify {name}", step.response),
            contextlib.suppress(FileMissingError),
        ):
            asset = manager.open_input(context)
            # The digest of a sealed file is only its header's claim.
            if asset.read_current(partition).sealed is None:
                step.read_input(asset, partition)
                return bool(recorded)
        return False
    try:
        content, is_empty = measure_partition(manager, context, partition)
    except Exception as exc:
        if not (recorded and _is_closed_upload(step)) or isinstance(exc, _INCONCLUSIVE_ERRORS):
            raise
        # The error's own message may quote the data.
        text = (
            f"{describe_asset_partition(name, partition)} could be loaded when it was recorded, but loading it now"
            f" raises {type(exc).__name__}, so it can't be verified for the upload. If the data is damaged or was"
            " replaced, materialize it again."
        )
        raise ReadRefused(text, [CodedReason("input_not_bound", {"asset": name})], step.response) from None
    is_comparable = content.bound_by != "nothing" and _is_comparable(content.media_type, recorded)
    if is_comparable or not (recorded or is_empty):
        step.read_input(ProjectStoreInput(name, lambda _: (content, UNREAD)), partition)
    return is_comparable


def measure_partition(
    manager: dg.IOManager, context: dg.InputContext, partition: str
) -> tuple[MeasuredVersion, bool]:
    """Hash a partition in one of the project's own stores, and check whether it is empty."""
    lake = open_lake_snapshot(manager, context, partition) if get_lake_manager_kind(manager) else None
    if lake is not None:
        return lake.measure_content(), not lake.files
    content, value = measure_with_manager(manager, context)
    if value is UNREAD:
        return content, False
    if value is None or isinstance(value, Sized):
        return content, value is None or len(value) == 0
    return content, content.bound_by != "value" and not add_table_shape(content, value, None).rows


def list_uploaded_inputs(
    step: StepLifecycle, context: StepExecutionContext, keys: Sequence[dg.AssetKey]
) -> list[dg.AssetKey]:
    """List the inputs that the step may send somewhere, whether or not the policy calls the step itself an export."""
    if _is_closed_upload(step) or _writes_export_table(step, context):
        return list(keys)
    ids = step.response.export_inputs
    names = {*ids, *(AssetName.from_id(asset).path for asset in ids)}
    exports = [key for key in keys if get_step_asset_id(context, key) in names]
    return exports if exports and not _stores_tables(context) else []


def _is_closed_upload(step: StepLifecycle) -> bool:
    outputs = step.response.outputs
    return bool(outputs) and all(output.has_allowlist and not output.columns for output in outputs)


def _writes_export_table(step: StepLifecycle, context: StepExecutionContext) -> bool:
    """Check whether a step's own code, rather than dbt, writes an export that has an allowlist."""
    if not any(output.has_allowlist and output.columns for output in step.response.outputs):
        return False
    return not any(DBT_ID in get_asset_metadata(context, each.key) for each in iter_step_producers(context))


def _stores_tables(context: StepExecutionContext) -> bool:
    """Check whether all of a step's assets are known to be tables, to which Comity applies the step's own permit."""
    for producer in iter_step_producers(context):
        value_type = producer.infer_value_type()
        may_be_upload = value_type is object or issubclass(value_type, (*NON_DATA_TYPES, dict, list, tuple))
        if may_be_upload and DBT_ID not in get_asset_metadata(context, producer.key):
            return False
    return True


def _is_comparable(measured: str, recorded: str) -> bool:
    """Check whether data was hashed in the same way as for its record, given the two media types."""
    is_same_place = is_engine_table(measured) == is_engine_table(recorded)
    is_same_lake = measured.startswith(LAKE_TABLE_MEDIA_TYPE) == recorded.startswith(LAKE_TABLE_MEDIA_TYPE)
    return bool(recorded) and is_same_place and is_same_lake
