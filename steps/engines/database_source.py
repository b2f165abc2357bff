"""Finds a database table, hashes its partitions, and streams its rows from the snapshot that was hashed.

Exports, agents' queries, and pooled queries all read databases in this way.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any, Final

from comity.steps.engines.connections import ConnectedTable, PartitionFilter
from comity.steps.engines.contents import measure_partition_as
from comity.steps.engines.engine_base import Engine, EngineFailedError
from comity.steps.engines.table import TableName
from comity.steps.storage.interfaces import MeasuredVersion
from comity.steps.tables.arrow import pa

_CANDIDATES_SQL: Final = """
select nspname, relname from pg_class join pg_namespace n on n.oid = relnamespace
where relkind in ('r', 'p', 'v', 'm', 'f') and nspname !~ '^(pg_|information_schema$)'
  and (lower(relname) = lower({asset}) or starts_with(reverse(lower({recorded})), reverse(lower('.' || relname))))
order by starts_with(reverse({recorded}), reverse('.' || nspname || '.' || relname)) desc, nspname, relname
limit {limit}
"""
"""Compares the end of the recorded name instead of splitting that name, because each part may contain dots."""


class UnverifiedRowsError(EngineFailedError):
    """Raised when a table has rows that weren't hashed. The message is a clause, which the caller completes."""


@dataclass(frozen=True, slots=True)
class HashedPartition:
    """The content hash of the rows that a filter selects, computed for the media type in their record."""

    partition_filter: PartitionFilter
    media_type: str
    content: MeasuredVersion

    @property
    def column(self) -> str:
        """The partition column, or an empty string if the whole table was hashed."""
        return next(iter(self.partition_filter), "")


def list_postgresql_candidates(engine: Engine, asset: str, recorded: str, limit: int) -> list[TableName]:
    """List the tables that have the recorded table's name or the asset's name, with the recorded table first."""
    sql = _CANDIDATES_SQL.format(
        asset=engine.quote_literal(asset), recorded=engine.quote_literal(recorded), limit=limit
    )
    with engine.open_read_transaction("Cannot list the tables"):
        names: list[TableName] = engine.run(sql)
    return names


@contextmanager
def open_database_source(
    target: ConnectedTable, is_canceled: Callable[[], bool] = lambda: False
) -> Generator[DatabaseSource]:
    """Start a snapshot of a table, which lasts until the block ends.

    `ConnectedTable.open_snapshot` takes the locks, retries after a reload, and checks for row-level security.
    """
    with target.open_snapshot(hide_values=True), ExitStack() as stack:
        stack.callback(target.engine.abandon_reads)
        yield DatabaseSource(target, is_canceled)


class DatabaseSource:
    """A table or view in an open snapshot. No error repeats the driver's message, which may quote a value."""

    def __init__(self, target: ConnectedTable, is_canceled: Callable[[], bool]) -> None:
        self.target = target
        self._is_canceled = is_canceled
        self._found: dict[str, HashedPartition] = {}

    def find_partition(
        self,
        partition: str,
        media_type: str,
        is_match: Callable[[HashedPartition], bool],
        likely_column: str,
        row_count: int | None = None,
    ) -> HashedPartition | None:
        """Hash the rows that each column selects for a partition key, and last the whole table, until one matches.

        Args:
            likely_column: The column to try first.
            row_count: The number of rows in the record, if selections of another size should be skipped.
        """
        target = self.target
        with self._translate_errors():
            for partition_filter in target.list_partition_filters(partition, likely_column):
                self._require_not_canceled()
                # Count first, because hashing may load the rows, and the wrong table can have any size.
                if row_count is not None:
                    rows = target.build_partition_subquery(partition_filter)
                    if target.engine.count_rows(rows) != row_count:
                        continue
                content = measure_partition_as(target, partition_filter, media_type)
                hashed = HashedPartition(partition_filter, media_type, content)
                if is_match(hashed):
                    self._found[partition] = hashed
                    return hashed
        return None

    def open_reader(self, subquery: str = "") -> Any:
        """Return an Arrow batch reader, which raises `EngineFailedError` if its rows may not be the hashed ones.

        Args:
            subquery: The rows to read, which the caller limits to a partition that was found, if there is one. The
                default is the whole table, in which every row must then belong to one of the partitions found.
        """
        with self._translate_errors():
            if not subquery:
                self._require_no_other_rows()
            reader = self.target.engine.open_row_reader(subquery or self.target.sql)
        batches = self._iter_batches(reader, is_whole_table=not subquery)
        return pa.RecordBatchReader.from_batches(reader.schema, batches)

    def build_column_subquery(self, names: Sequence[str]) -> str:
        columns = ", ".join(map(self.target.engine.quote_identifier, names))
        return f"(select {columns} from {self.target.sql})"

    def get_column_access(self) -> dict[str, bool]:
        with self._translate_errors():
            return self.target.engine.get_column_access(self.target.sql)

    def count_rows(self) -> int:
        with self._translate_errors():
            return self.target.engine.count_rows(self.target.sql)

    def has_equal_spellings(self, column: str) -> bool:
        with self._translate_errors():
            return self.target.engine.has_equal_spellings(self.target.sql, column)

    def _iter_batches(self, reader: Any, *, is_whole_table: bool) -> Iterator[Any]:
        target = self.target
        with self._translate_errors():
            # Pass a batch on only while no table has been replaced.
            for batch in reader:
                self._require_not_canceled()
                target.engine.require_valid_snapshot()
                yield batch
            target.engine.require_valid_snapshot()
            if target.engine.has_snapshots:
                return

            # Without a snapshot, the rows may have changed since they were hashed.
            if is_whole_table:
                self._require_no_other_rows()
            for hashed in self._found.values():
                content = measure_partition_as(target, hashed.partition_filter, hashed.media_type)
                if content.digest != hashed.content.digest:
                    raise UnverifiedRowsError(f"{target} changed while it was being read")

    def _require_no_other_rows(self) -> None:
        target = self.target
        filters = [hashed.partition_filter for hashed in self._found.values()]
        is_partitioned = bool(filters) and all(filters)
        if is_partitioned and target.engine.has_rows(target.build_other_rows_subquery(filters, target.sql)):
            raise UnverifiedRowsError(f"{target} has rows that belong to no recorded partition")

    def _require_not_canceled(self) -> None:
        if self._is_canceled():
            raise EngineFailedError("The call was canceled.")

    def _translate_errors(self) -> AbstractContextManager[None]:
        return self.target.engine.translate_errors(f"Cannot read {self.target}", hide_values=True)
