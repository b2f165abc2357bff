"""The base class that prepares, checks, and records an output. Each kind of store implements it for steps to call."""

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
    """The base class that checks a step's result for one asset, and has the node record a version of each partition.

    A step calls `prepare_result`, `check`, and `record`, in that order. These methods raise `UnwritableError` if the
    data violates the permit, `FileError` if the store fails, and `StepError` if the node refuses.

    Attributes:
        value: The step's result.
        versions: One object for each partition, which tracks how far that partition's write got, even after an error.
            `prepare_result` sets this attribute.
    """

    def __init__(
        self, lifecycle: StepLifecycle, slots: Iterable[AssetPartition], value: object = None
    ) -> None:
        self.lifecycle = lifecycle
        self.slots = list(slots)
        self.value = value
        self.versions: list[NewVersion] = []

    @property
    def permitted(self) -> list[PermittedOutput]:
        return [version.permitted for version in self.versions]

    @final
    def prepare_result(self) -> None:
        """Scan the result for copies of classified input columns, and then apply the permit to the result.

        Finding a copy may narrow the permit.
        """
        lifecycle = self.lifecycle
        name = self.slots[0].name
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
        """Return the tables to compare with the inputs, in a form that `iter_computed_columns` accepts.

        The default is the result itself.
        """
        return value

    @abstractmethod
    def apply_permit(self) -> None:
        """Remove what the permit withholds from the result, before the store receives it."""

    @abstractmethod
    def check(self) -> None:
        """Check the stored data against the permit, and hash the data."""

    @abstractmethod
    def record(self) -> None:
        """Have the node sign a materialization record for each checked version."""

    @final
    def write(self) -> list[NewVersion]:
        """Prepare, check, and record the output in one call, and return the new versions."""
        self.prepare_result()
        self.check()
        self.record()
        return self.versions


class InPlaceOutputWriter(OutputWriter):
    """An output writer for a store that can't stage data, so the data is in place before it is recorded.

    If recording fails, the data remains in the store, but no governed step accepts it.

    Attributes:
        restricted: What Comity removed from the data.
    """

    restricted: RestrictedTable | None = None

    def apply_permit(self) -> None:
        """Do nothing by default, because the step has already stored the data, which can now only be checked."""

    @abstractmethod
    def measure_stored_partitions(self) -> Mapping[str, MeasuredVersion]:
        """Return the hashed content of each stored partition, after checking it against the permit.

        The check uses `require_within_permit` and includes all rows from earlier runs.
        """

    def check(self) -> None:
        contents = self.measure_stored_partitions()
        for version in self.versions:
            version.measured = contents[version.slot.partition]

    def record(self) -> None:
        self.lifecycle.record_in_place(self.versions, self.restricted)
