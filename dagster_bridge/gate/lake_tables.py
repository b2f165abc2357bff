"""Verifies inputs, prepares outputs and adopts tables that IO managers keep in Delta or Iceberg (`steps/lakes`)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import dagster as dg

from comity.dagster_bridge.gate.output_stores import kept_by, manager_of
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.dagster_bridge.introspection.lake_managers import lake_kind, lake_of, mode_of, partition_of
from comity.dagster_bridge.introspection.project_io_managers import (
    is_database,
    partitions_in,
    storing_context,
)
from comity.node.client import CodedReason
from comity.steps.lifecycle.errors import ReadRefused, WriteRefused, refusing
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.project_stores.enforceable import OutputUnderPermit
from comity.steps.project_stores.stored_content import loaded_content
from comity.steps.storage.interfaces import LAKE_TABLE, MeasuredVersion

if TYPE_CHECKING:
    from comity.steps.lakes.snapshot import LakeSnapshot
    from comity.steps.lakes.writing import LakeOutput


def lake_outputs(
    course: StepLifecycle,
    context: StepExecutionContext,
    output_name: str,
    under_permit: OutputUnderPermit | None,
) -> dict[str, LakeOutput]:
    """The partitions of an output whose work has begun, if its IO manager keeps it in a lake table.

    Raises:
        WriteRefused: the table cannot take rows under the permit, or its old rows break the permit.
    """
    if under_permit is None:
        return {}
    manager = manager_of(context, output_name)
    if not lake_kind(manager):
        return {}
    from comity.steps.lakes.writing import LakeOutput

    storing, outputs = storing_context(context, output_name, None), dict[str, LakeOutput]()
    with refusing(WriteRefused, f"Cannot start materializing {under_permit.permitted.asset}", course.answer):
        for partition in partitions_in(storing):
            of_partition = replace(
                under_permit, permitted=course.permitted(under_permit.permitted.asset, partition)
            )
            opened, where = (
                partial(lake_of, manager, storing, partition),
                partition_of(manager, storing, partition),
            )
            outputs[partition] = LakeOutput(course, of_partition, opened, outputs.values(), where)
            outputs[partition].require_room(mode_of(manager, storing))
    return outputs


class LakeInput:
    """An input whose partitions are verified by their files, and then loaded by its IO manager."""

    def __init__(self, course: StepLifecycle, name: str, manager: Any, context: dg.InputContext) -> None:
        self._course, self._name, self._manager, self._context = course, name, manager, context
        self._hashed: dict[str, LakeSnapshot] = {}

    def content(self, partition: str) -> MeasuredVersion | None:
        """The content of a partition; None if it is not in a lake table, or its record has another kind of digest."""
        if not lake_kind(self._manager):
            return None
        recorded = self._course.recorded_as(self._name, partition)
        if recorded and not recorded.startswith(LAKE_TABLE):
            return None
        from comity.steps.lakes.writing import readable

        with refusing(ReadRefused, f"Cannot verify {self._name}", self._course.answer), readable():
            if (lake := lake_of(self._manager, self._context, partition)) is None:
                return None
            self._hashed[partition] = lake
            return lake.content()

    def loaded(self) -> object:
        """The value that the IO manager loads. Raises: ReadRefused: the table has changed since it was verified."""
        value = self._manager.load_input(self._context)
        if self._hashed and is_database(self._manager):
            from comity.steps.tables.arrow import is_query, is_reader

            # As with other databases, the step gets the rows that were verified.
            if is_query(value) or is_reader(value):
                value = value.collect().lazy() if is_query(value) else value.read_all().to_reader()
        for partition, lake in self._hashed.items():
            if not lake.is_same(lake_of(self._manager, self._context, partition)):
                text = (
                    f"Comity detected a change to {lake.name} while loading {self._name}. Run the step again."
                )
                raise ReadRefused(text, [CodedReason("content_changed", message=text)], self._course.answer)
        return value


@dataclass(frozen=True, slots=True)
class LakePartition:
    """A partition that `comity adopt` has found in a lake table. `kept` hashes it as earlier releases did."""

    lake: LakeSnapshot
    content: MeasuredVersion
    kept: Callable[[], tuple[MeasuredVersion, object]]

    @staticmethod
    def of(manager: object, context: dg.InputContext) -> LakePartition | None:
        lake = lake_of(manager, context, partitions_in(context)[0]) if lake_kind(manager) else None
        return (
            None if lake is None else LakePartition(lake, lake.content(), partial(kept_by, manager, context))
        )

    def as_recorded(self, media_type: str) -> MeasuredVersion | None:
        """The content for a record with another kind of digest; None for any other record."""
        if not media_type or media_type.startswith(LAKE_TABLE):
            return None
        try:
            return self.kept()[0]
        except Exception:  # noqa: BLE001  # an IO manager may need the annotation of a reader
            return loaded_content(self.lake.table())[0]

    def adopted(self, course: StepLifecycle, asset: str, partition: str) -> MeasuredVersion:
        """The content for the record. Raises: UnwritableError: the rows do not show that they meet the permit."""
        from comity.steps.lakes.writing import LakeOutput

        under_permit = OutputUnderPermit(course.answer, course.permitted(asset, partition), (), None)
        return LakeOutput(course, under_permit, lambda: self.lake).adopted(self.lake, self.content)
