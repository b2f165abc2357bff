"""Verifies inputs and prepares outputs that IO managers store in Delta Lake or Iceberg.

The format-specific code is in `steps/lakes`.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import dagster as dg

from comity.dagster_bridge.gate.output_stores import get_output_manager
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.dagster_bridge.introspection.lake_managers import (
    get_lake_manager_kind,
    get_lake_write_mode,
    get_output_partition_filter,
    open_lake_snapshot,
)
from comity.dagster_bridge.introspection.project_io_managers import (
    build_output_context,
    is_database_manager,
    list_context_partitions,
)
from comity.node.client import CodedReason
from comity.steps.lifecycle.errors import ReadRefused, WriteRefused, translate_store_errors
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.project_stores.enforceable import OutputUnderPermit
from comity.steps.storage.interfaces import LAKE_TABLE_MEDIA_TYPE, MeasuredVersion

if TYPE_CHECKING:
    from comity.steps.lakes.snapshot import LakeSnapshot
    from comity.steps.lakes.writing import LakeOutput


def prepare_lake_outputs(
    lifecycle: StepLifecycle,
    context: StepExecutionContext,
    output_name: str,
    under_permit: OutputUnderPermit | None,
) -> dict[str, LakeOutput]:
    """Prepare to write an output to a Delta or Iceberg table, and return a `LakeOutput` for each partition.

    Returns an empty dict if the output has no permit, or its IO manager doesn't use such a table.

    Raises:
        WriteRefused: if the table can't accept rows under the permit, or its existing rows violate the permit.
    """
    if under_permit is None:
        return {}
    manager = get_output_manager(context, output_name)
    if not get_lake_manager_kind(manager):
        return {}
    from comity.steps.lakes.writing import LakeOutput

    output_context = build_output_context(context, output_name, None)
    outputs = dict[str, LakeOutput]()
    with translate_store_errors(
        WriteRefused, f"Cannot start materializing {under_permit.permitted.asset}", lifecycle.response
    ):
        for partition in list_context_partitions(output_context):
            partition_permit = replace(
                under_permit,
                permitted=lifecycle.require_permitted_output(under_permit.permitted.asset, partition),
            )
            open_lake = partial(open_lake_snapshot, manager, output_context, partition)
            where = get_output_partition_filter(manager, output_context, partition)
            outputs[partition] = LakeOutput(lifecycle, partition_permit, open_lake, outputs.values(), where)
            outputs[partition].validate_before_write(get_lake_write_mode(manager, output_context))
    return outputs


class LakeInput:
    """A loader for a step input that adds verification if the input is a Delta or Iceberg table.

    Such a table is hashed from its files, and `load` checks that it hasn't changed since then. `load` also accepts any
    other kind of input, but doesn't check it.
    """

    def __init__(self, lifecycle: StepLifecycle, name: str, manager: Any, context: dg.InputContext) -> None:
        self._lifecycle = lifecycle
        self._name = name
        self._manager = manager
        self._context = context
        self._hashed_tables: dict[str, LakeSnapshot] = {}

    def measure_partition(self, partition: str) -> MeasuredVersion | None:
        """Hash a partition from its Delta or Iceberg files.

        Returns `None` if the partition is not in such a table, or its record uses a different kind of digest.
        """
        if not get_lake_manager_kind(self._manager):
            return None
        media_type = self._lifecycle.fetch_recorded_media_type(self._name, partition)
        if media_type and not media_type.startswith(LAKE_TABLE_MEDIA_TYPE):
            return None
        from comity.steps.lakes.writing import translate_lake_errors

        with (
            translate_store_errors(ReadRefused, f"Cannot verify {self._name}", self._lifecycle.response),
            translate_lake_errors(),
        ):
            if (lake := open_lake_snapshot(self._manager, self._context, partition)) is None:
                return None
            self._hashed_tables[partition] = lake
            return lake.measure_content()

    def load(self) -> object:
        """Load the input through its IO manager.

        Raises `ReadRefused` if a Delta or Iceberg table has changed since it was verified.
        """
        value = self._manager.load_input(self._context)
        if self._hashed_tables and is_database_manager(self._manager):
            from comity.steps.tables.arrow import is_batch_reader, is_lazy_frame

            # Collect lazy results now so that, as with other databases, the step gets the rows that were verified.
            if is_lazy_frame(value) or is_batch_reader(value):
                value = value.collect().lazy() if is_lazy_frame(value) else value.read_all().to_reader()
        for partition, lake in self._hashed_tables.items():
            if not lake.has_same_content(open_lake_snapshot(self._manager, self._context, partition)):
                text = (
                    f"Comity detected a change to {lake.name} while loading {self._name}. Run the step again."
                )
                raise ReadRefused(
                    text, [CodedReason("content_changed", message=text)], self._lifecycle.response
                )
        return value
