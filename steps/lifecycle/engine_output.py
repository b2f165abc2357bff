"""The base class of outputs in an engine: Comity writes the rows of a query, or checks the table that a step wrote."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from typing import TYPE_CHECKING

from comity.steps.engines.table import Query
from comity.steps.lifecycle.output import InPlaceOutputWriter
from comity.steps.storage.interfaces import MeasuredVersion
from comity.steps.tables.formats import is_spark_batch_frame

if TYPE_CHECKING:
    from comity.steps.engines.publishing import PublishResult


class EngineOutput(InPlaceOutputWriter):
    """A table in an engine. `value` is a query or a frame of Spark, unless the step has written the table itself."""

    _published: PublishResult | None = None

    @abstractmethod
    def publish(self) -> PublishResult:
        """Apply the permit, check the rows and hash them, in one transaction of the engine."""

    @abstractmethod
    def inspect_written_table(self) -> Mapping[str, MeasuredVersion]:
        """Check and hash the table that the step has written."""

    def apply_permit(self) -> None:
        if isinstance(self.value, Query) or is_spark_batch_frame(self.value):
            self._published = self.publish()
            self.restricted = self._published.restricted

    def measure_stored_partitions(self) -> Mapping[str, MeasuredVersion]:
        return self.inspect_written_table() if self._published is None else self._published.contents
