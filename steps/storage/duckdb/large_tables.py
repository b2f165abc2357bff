"""Reads and writes large DuckDB tables in batches, without loading a whole table into memory.

Large tables are hashed with a different method than small tables (docs/spec/table.md). To show which method applies, a
large version is stored in a database table whose name starts with `large_`.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final, cast

from comity.steps.storage.duckdb.attaching import use_all_cores
from comity.steps.storage.duckdb.connection import Connection, fetch_all_rows
from comity.steps.storage.duckdb.versions import (
    LARGE_TABLE_PREFIX,
    quote_version_table,
    save_original_types,
    write_rows,
)
from comity.steps.storage.interfaces import FileError
from comity.steps.tables.duckdb_types import open_relation_reader, quote_identifier
from comity.steps.tables.open_file import OpenFile

if TYPE_CHECKING:
    from comity.steps.tables.arrow import Table
    from comity.steps.tables.batches import BatchedTable
    from comity.steps.tables.digest import TableDigest
    from comity.steps.tables.parquet_batches import ParquetTable

_READ_BATCH_ROWS: Final = 16_384
_BASE_MEMORY_MB: Final = 192
_MEMORY_PER_COLUMN_MB: Final = 4
_BUFFERED_ROWS: Final = 8 * 122_880
"""The number of rows that DuckDB's memory limit leaves room for, on top of the base and per-column amounts. DuckDB
writes rows in groups of 122,880, and fails unless it has memory for several groups.
"""


@dataclass(frozen=True, slots=True)
class StoredTable:
    """A table in an open DuckDB database, whose rows are read lazily in the order in which they were written."""

    connection: Connection
    source: str
    """The table's quoted SQL name."""

    @property
    def schema(self) -> Any:
        from comity.steps.tables.original_types import convert_timestamps_to_utc

        return convert_timestamps_to_utc(self._open_reader("*", "LIMIT 0").schema.empty_table()).schema

    def __len__(self) -> int:
        return int(fetch_all_rows(self.connection, f"SELECT count(*) FROM {self.source}")[0][0])  # noqa: S608  # the name is quoted

    def iter_batches(self, names: Sequence[str] | None = None) -> Generator[Table]:
        """Yield the table's rows in batches, with only the columns in `names`, or all columns if `names` is `None`."""
        from comity.steps.tables.arrow import pa
        from comity.steps.tables.original_types import convert_timestamps_to_utc

        for batch in self._open_reader("*" if names is None else ", ".join(map(quote_identifier, names))):
            yield convert_timestamps_to_utc(pa.Table.from_batches([batch]))

    def _open_reader(self, columns: str, sql_suffix: str = "") -> Any:
        relation = self.connection.sql(f"SELECT {columns} FROM {self.source} {sql_suffix}")  # noqa: S608  # the names are quoted
        _limit_memory(self.connection, len(relation.columns))
        return open_relation_reader(relation, _READ_BATCH_ROWS)


def write_large_table(connection: Connection, table: BatchedTable) -> tuple[str, TableDigest]:
    """Stream a large table into a new database table, and return the new table's name and digest.

    No view exposes the new table yet.

    Raises:
        `UnwritableError`: if the rows cannot be read, or the database cannot store one of them.
    """
    from comity.steps.tables.arrow import pa
    from comity.steps.tables.digest import LargeTableHasher, cast_to_canonical_types
    from comity.steps.tables.original_types import ColumnTypeCollector

    errors: list[BaseException] = []
    types = ColumnTypeCollector(table.schema)
    schema = cast_to_canonical_types(table.schema.empty_table()).schema

    def iter_record_batches(groups: Iterator[Table]) -> Iterator[Any]:
        try:
            for group in groups:
                yield from group.to_batches()
        except BaseException as exc:
            # Save the original exception, because DuckDB consumes this generator and raises its own error instead.
            errors.append(exc)
            raise

    with LargeTableHasher(table.schema) as digest:
        groups = digest.hash_batches(map(types.collect_categories, table.tables))
        first = next(groups, schema.empty_table())
        _limit_memory(connection, len(schema), first.nbytes // max(1, first.num_rows))
        try:
            reader = pa.RecordBatchReader.from_batches(schema, iter_record_batches(chain([first], groups)))
            name = write_rows(connection, reader, LARGE_TABLE_PREFIX)
        except Exception:
            if errors:
                raise errors[0] from None
            raise
        save_original_types(connection, name, types.serialize())
        return name, digest.compute_digest()


def compute_large_digest(table: BatchedTable) -> TableDigest:
    """Compute the digest of a large table by streaming its batches, without writing the table anywhere."""
    from comity.steps.tables.digest import LargeTableHasher

    with LargeTableHasher(table.schema) as digest:
        for _ in digest.hash_batches(table.tables):
            pass
        return digest.compute_digest()


def read_large_table(
    connection: Connection, name: str, folder: Path | None, types: str
) -> tuple[ParquetTable | None, TableDigest]:
    """Copy a large version's rows to a temporary file while hashing them, and return the copy and the digest.

    The table is read once, so the copy contains exactly the rows that were hashed. The copy is an unnamed file that
    disappears when its last reader closes it. Reading from the copy leaves the database free while a step runs.

    Args:
        folder: the directory for the copy, or `None` to compute only the digest. If the directory is not writable, the
            system's temporary directory is used.
        types: the serialized column types that the table had before it was stored in the database.

    Raises:
        `FileError`: if the copy cannot be written.
        `UnwritableError`: if the table has a column type that versions don't support.
    """
    from comity.steps.tables.batches import BatchedTable
    from comity.steps.tables.digest import LargeTableHasher
    from comity.steps.tables.original_types import TypesChangedError, restore_batch_types
    from comity.steps.tables.parquet_batches import ParquetTable, write_scratch_parquet

    table = StoredTable(connection, quote_version_table(name))
    if folder is None:
        return None, compute_large_digest(BatchedTable(table.schema, table.iter_batches()))
    try:
        with (
            tempfile.TemporaryFile(dir=folder if os.access(folder, os.W_OK) else None) as file,
            LargeTableHasher(table.schema) as digest,
        ):
            write_scratch_parquet(
                restore_batch_types(table.schema, digest.hash_batches(table.iter_batches()), types),
                cast("BinaryIO", file),
            )
            file.flush()
            return ParquetTable(OpenFile(file.fileno())), digest.compute_digest()
    except TypesChangedError:
        # Someone has modified the saved types. Use the database's types instead, since the values are verified either
        # way.
        return read_large_table(connection, name, folder, "")
    except OSError as exc:
        raise FileError(f"Cannot create a temporary copy of {name} for reading: {exc.strerror}") from exc


def _limit_memory(connection: Connection, columns: int, row_bytes: int = 0) -> None:
    """Set a memory limit based on the table's width, because DuckDB otherwise caches all it reads or writes."""
    megabytes = _BASE_MEMORY_MB + _MEMORY_PER_COLUMN_MB * columns + _BUFFERED_ROWS * row_bytes // 1_000_000
    use_all_cores(connection)
    connection.execute(f"SET memory_limit = '{megabytes}MB'")
