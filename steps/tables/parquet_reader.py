"""Comity's only Parquet reader, which preserves the INT96 timestamps that Spark, Hive, and Impala write.

Arrow reads INT96 values as nanoseconds, and silently corrupts timestamps outside the years 1677 to 2262, such as those
in the year 9999. This reader reads a column with such a timestamp in microseconds instead. All other columns are read
as Arrow normally reads them.
"""

from __future__ import annotations

import contextlib
import importlib
import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import groupby
from operator import itemgetter
from typing import Any, Final

from comity.steps.tables.pandas_types import get_schema_metadata, pa, pc

_SCAN_ROWS: Final = 65_536
"""The number of rows whose timestamps are compared at a time."""
_BATCH_BYTES: Final = 16 * 1_048_576
"""The size that a batch should not exceed, judging by its row group's average row. It keeps memory use low."""
_NEGATIVE_TIME_REMAINDER: Final = 2**64 % 1_000
"""Older Arrow releases wrote a negative time of day for timestamps before 1970. Such a timestamp is correct only when
read as nanoseconds, and its nanosecond and microsecond readings differ by this remainder.
"""
_SPARK_SCHEMA: Final = b"org.apache.spark.sql.parquet.row.metadata"


@dataclass(frozen=True, slots=True)
class Int96ScanResult:
    """The result of scanning a Parquet file's INT96 timestamps.

    Attributes:
        out_of_range_columns: the columns that contain a timestamp outside the range of nanosecond timestamps.
        has_nanoseconds: whether reading in microseconds would change any timestamp.
    """

    out_of_range_columns: frozenset[str]
    has_nanoseconds: bool


class ParquetReader:
    """A reader for a Parquet file, given as a path or an open file, that preserves out-of-range INT96 timestamps.

    The column names and the row count are read from the footer alone.

    Args:
        int96_scan: the scan result from an earlier reader of the same bytes. If it is omitted, the INT96 columns are
            scanned.

    Raises:
        ArrowException, OSError: if the file cannot be read.
    """

    def __init__(self, source: Any, int96_scan: Int96ScanResult | None = None) -> None:
        self._source = source
        self._int96_scan = int96_scan
        self._file = self._open_file("ns")
        self.rows = int(self._file.metadata.num_rows)

    def _open_file(self, unit: str) -> Any:
        parquet: Any = importlib.import_module("pyarrow.parquet")
        return parquet.ParquetFile(self._source, pre_buffer=False, coerce_int96_timestamp_unit=unit)

    @cached_property
    def _microsecond_file(self) -> Any:
        return self._open_file("us")

    @property
    def names(self) -> list[str]:
        return list(self._file.schema_arrow.names)

    @property
    def footer_schema(self) -> Any:
        """The schema in the file's footer, read without scanning rows. It lists INT96 timestamps as nanoseconds."""
        return self._file.schema_arrow

    @property
    def schema(self) -> Any:
        schema = self._file.schema_arrow
        for name in self.int96_scan.out_of_range_columns:
            schema = schema.set(schema.get_field_index(name), self._microsecond_file.schema_arrow.field(name))
        return schema

    @property
    def int96_scan(self) -> Int96ScanResult:
        if self._int96_scan is None:
            self._int96_scan = self._scan_int96_columns()
        return self._int96_scan

    def _scan_int96_columns(self) -> Int96ScanResult:
        if all(column.physical_type != "INT96" for column in self._file.schema):
            return Int96ScanResult(frozenset(), has_nanoseconds=False)
        fields = zip(self._file.schema_arrow, self._microsecond_file.schema_arrow, strict=True)
        names = [fine.name for fine, coarse in fields if fine.type != coarse.type]
        out_of_range = set[str]()
        has_nanoseconds = False
        for batches in self._iter_batches_in_both_units(_SCAN_ROWS, names, names):
            for name in names:
                for fine, coarse in zip(
                    *(_iter_timestamp_arrays(batch[name]) for batch in batches), strict=True
                ):
                    if fine.type == coarse.type:
                        continue
                    remainder = _compute_nanosecond_remainder(fine, coarse)
                    has_nanoseconds |= bool(pc.any(pc.not_equal(remainder, 0)).as_py())
                    microseconds = pc.divide(pc.subtract(fine.cast(pa.int64()), remainder), 1_000)
                    differs = pc.not_equal(microseconds, coarse.cast(pa.int64()))
                    if pc.any(pc.and_(differs, pc.not_equal(remainder, _NEGATIVE_TIME_REMAINDER))).as_py():
                        out_of_range.add(name)
        return Int96ScanResult(frozenset(out_of_range), has_nanoseconds)

    def _iter_batches_in_both_units(
        self, rows: int, columns: Sequence[str] | None, coarse_columns: Sequence[str]
    ) -> Iterator[tuple[Any, Any]]:
        """Read the file twice, with nanosecond and with microsecond timestamps, and yield pairs of matching batches.

        The two reads can select different columns, so Arrow may split them into batches differently. The batches are
        therefore re-split, so that both batches in a pair contain the same rows.
        """
        coarse = self._microsecond_file.iter_batches(batch_size=rows, columns=coarse_columns)
        buffered = pa.Table.from_batches([], self._microsecond_file.schema_arrow).select(coarse_columns)
        for batch in self._file.iter_batches(batch_size=rows, columns=columns):
            while len(buffered) < len(batch):
                buffered = pa.concat_tables(
                    [buffered, pa.Table.from_batches([next(coarse)]).select(coarse_columns)]
                )
            yield pa.Table.from_batches([batch]), buffered.slice(0, len(batch))
            buffered = buffered.slice(len(batch))

    def _find_out_of_range_columns(self, columns: Sequence[str] | None) -> list[str]:
        return sorted(
            name for name in self.int96_scan.out_of_range_columns if columns is None or name in columns
        )

    def read(self, columns: Sequence[str] | None = None) -> Any:
        """Read all rows into an Arrow table, optionally with only the given columns."""
        table = self._file.read(columns=columns)
        out_of_range = self._find_out_of_range_columns(columns)
        return (
            _replace_out_of_range_columns(
                table, self._microsecond_file.read(columns=out_of_range).select(out_of_range)
            )
            if out_of_range
            else table
        )

    def iter_batches(self, rows: int, columns: Sequence[str] | None = None) -> Iterator[Any]:
        """Yield the file's rows as record batches of at most `rows` rows each."""
        if out_of_range := self._find_out_of_range_columns(columns):
            for fine, coarse in self._iter_batches_in_both_units(rows, columns, out_of_range):
                yield from _replace_out_of_range_columns(fine, coarse).to_batches()
        else:
            # Arrow's batches span row groups, so only groups with the same batch size are read together.
            for fitting, groups in groupby(enumerate(self._fit_batch_rows(rows, columns)), itemgetter(1)):
                numbers = [number for number, _ in groups]
                yield from self._file.iter_batches(batch_size=fitting, row_groups=numbers, columns=columns)

    def _fit_batch_rows(self, rows: int, columns: Sequence[str] | None) -> Iterator[int]:
        """Yield a batch size for each row group: `rows`, or fewer if the footer shows that the group has wide rows."""
        metadata = self._file.metadata
        selected = None if columns is None else set(columns)
        paths = self._file.reader.column_paths
        leaves = [leaf for leaf, path in enumerate(paths) if selected is None or path[0] in selected]
        for group in map(metadata.row_group, range(metadata.num_row_groups)):
            size = sum(group.column(leaf).total_uncompressed_size for leaf in leaves)
            yield max(1, min(rows, _BATCH_BYTES * group.num_rows // max(size, 1))) if group.num_rows else rows

    def to_arrow_dataset(self, schema: Any) -> Any:
        """Return the columns in `schema` as an Arrow dataset.

        The dataset is normally lazy. It is read into memory if no single timestamp unit suits the whole file: some
        timestamps are outside the range of nanosecond timestamps, while some need nanosecond precision.
        """
        datasets: Any = importlib.import_module("pyarrow.dataset")
        if self.int96_scan.out_of_range_columns and self.int96_scan.has_nanoseconds:
            return datasets.dataset(self.read(schema.names).select(schema.names))
        file_format = datasets.ParquetFileFormat(
            coerce_int96_timestamp_unit="us" if self.int96_scan.out_of_range_columns else "ns"
        )
        return datasets.FileSystemDataset([file_format.make_fragment(self._source)], schema, file_format)


def build_microsecond_read_options() -> Any:
    """Return Parquet options that read INT96 timestamps as microseconds.

    Pass these to a library that opens Parquet files itself, such as `deltalake`. They are suitable only if no timestamp
    is more precise than a microsecond.
    """
    return importlib.import_module("pyarrow.dataset").ParquetReadOptions(coerce_int96_timestamp_unit="us")


def restore_spark_time_zones(table: Any, schema: Any) -> Any:
    """Set the time zone to UTC on the columns that Spark wrote as time zone-aware timestamps.

    INT96 values have no time zone, but Spark's metadata in the file's `schema` identifies these columns.
    """
    instants: list[str] = []
    with contextlib.suppress(KeyError, TypeError, ValueError):
        fields = json.loads(get_schema_metadata(schema)[_SPARK_SCHEMA])["fields"]
        instants = [field["name"] for field in fields if field["type"] == "timestamp"]
    for position, field in enumerate(table.schema):
        if field.name in instants and pa.types.is_timestamp(field.type):
            table = table.set_column(
                position, field.name, table[position].cast(pa.timestamp(field.type.unit, "UTC"))
            )
    return table


def _iter_timestamp_arrays(column: Any) -> Iterator[Any]:
    """Yield the timestamp arrays in a column, including those nested in lists, structs, and maps."""
    data_type = column.type
    if pa.types.is_timestamp(data_type):
        yield column
    elif pa.types.is_struct(data_type):
        for child in column.flatten():
            yield from _iter_timestamp_arrays(child)
    elif pa.types.is_map(data_type):
        yield from _iter_timestamp_arrays(column.cast(pa.list_(data_type.field(0))))
    elif data_type.num_fields:
        yield from _iter_timestamp_arrays(pc.list_flatten(column))


def _compute_nanosecond_remainder(fine: Any, coarse: Any) -> Any:
    """Return the sub-microsecond part of each timestamp, in nanoseconds.

    The arguments contain the same timestamps, read once in nanoseconds (`fine`) and once in microseconds (`coarse`).
    Far-off years overflow a 64-bit nanosecond count, but both sides of the subtraction overflow equally, so the result
    is still correct.
    """
    return pc.subtract(fine.cast(pa.int64()), pc.multiply(coarse.cast(pa.int64()), 1_000))


def _replace_out_of_range_columns(table: Any, coarse: Any) -> Any:
    for field, column in zip(coarse.schema, coarse.columns, strict=True):
        times = column
        fine = table[field.name]
        if pa.types.is_timestamp(field.type):
            is_negative = pc.equal(_compute_nanosecond_remainder(fine, column), _NEGATIVE_TIME_REMAINDER)
            times = pc.if_else(is_negative, fine.cast(field.type, safe=False), column)
        table = table.set_column(table.schema.get_field_index(field.name), field, times)
    return table
