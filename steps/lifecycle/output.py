"""The base class of all outputs: hand over, check, record. Each kind of store implements it, and steps only call it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, final

from comity.node.client import PermittedOutput
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.lifecycle.versions import NewVersion
from comity.steps.storage.interfaces import AssetPartition, MeasuredVersion

if TYPE_CHECKING:
    from comity.steps.enforcement.restriction import RestrictedTable


class OutputWriter(ABC):
    """Some partitions of one asset, on their way from a step's result to their records.

    A step calls `prepare_result`, `check` and `record`, in this order. They raise `UnwritableError` for data beyond the
    permit, `FileError` if the store refuses, and `StepError` if the node does.

    Attributes:
        value: the result of the step.
        versions: from `prepare_result` on, a version for each slot. It says what became of the slot, also after an error.
    """

    def __init__(self, course: StepLifecycle, slots: Iterable[AssetPartition], value: object = None) -> None:
        self.lifecycle, self.slots, self.value = course, list(slots), value
        self.versions: list[NewVersion] = []

    @property
    def permitted(self) -> list[PermittedOutput]:
        return [version.permitted for version in self.versions]

    @final
    def prepare_result(self) -> None:
        """Compare the result with the step's inputs, which may narrow the permit, and then apply the permit."""
        lifecycle, name = self.lifecycle, self.slots[0].name
        if name not in lifecycle.precompared_outputs:
            self.value = lifecycle.check_column_copies(name, self.value, self.get_comparable_tables)
        lifecycle.precompared_outputs.discard(name)
        self.versions = [
            NewVersion(
                slot, lifecycle.get_started_output(lifecycle.require_permitted_output(name, slot.partition))
            )
            for slot in self.slots
        ]
        self.apply_permit()

    def get_comparable_tables(self, value: object) -> object:
        """The tables to compare with the inputs, as `iter_computed_columns` takes them. By default, the result itself."""
        return value

    @abstractmethod
    def apply_permit(self) -> None:
        """Take out of the result what the permit withholds, before the store gets it."""

    @abstractmethod
    def check(self) -> None:
        """Check what the store holds against the permit, and hash it."""

    @abstractmethod
    def record(self) -> None:
        """Have the node sign a record of each checked version."""

    @final
    def write(self) -> list[NewVersion]:
        """Hand over, check and record, for a caller that has nothing to do in between."""
        self.prepare_result()
        self.check()
        self.record()
        return self.versions


class InPlaceOutputWriter(OutputWriter):
    """An output in a store that cannot stage. If it gets no record, the data stay, and no governed step accepts them.

    Attributes:
        restricted: what Comity has taken out.
    """

    restricted: RestrictedTable | None = None

    def apply_permit(self) -> None:
        """Do nothing by default: the step has stored the data already, so they can only be checked."""

    @abstractmethod
    def measure_stored_partitions(self) -> Mapping[str, MeasuredVersion]:
        """The content of each partition, after `require_within_permit` has passed it with all older rows."""

    def check(self) -> None:
        contents = self.measure_stored_partitions()
        for version in self.versions:
            version.measured = contents[version.slot.partition]

    def record(self) -> None:
        self.lifecycle.record_in_place(self.versions, self.restricted)
