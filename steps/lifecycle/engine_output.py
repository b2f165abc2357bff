"""The base class for outputs in a database engine, such as a warehouse or Spark.

Comity either writes the rows of a query, or checks the table that the step wrote.
"""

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
    """An output that is a table in a database engine.

    `value` is a query or a Spark DataFrame, unless the step has written the table itself.
    """

    _published: PublishResult | None = None

    @abstractmethod
    def publish(self) -> PublishResult:
        """Apply the permit, then write, check, and hash the rows, all in one database transaction."""

    @abstractmethod
    def inspect_written_table(self) -> Mapping[str, MeasuredVersion]:
        """Check the table that the step wrote against its permit, and return the hashed content of each partition."""

    def apply_permit(self) -> None:
        if isinstance(self.value, Query) or is_spark_batch_frame(self.value):
            self._published = self.publish()
            self.restricted = self._published.restricted

    def measure_stored_partitions(self) -> Mapping[str, MeasuredVersion]:
        return self.inspect_written_table() if self._published is None else self._published.contents
