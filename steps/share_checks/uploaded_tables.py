"""Reads an uploaded Parquet or CSV file in small batches, so that memory doesn't grow with its size."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Any, Final

from comity.steps.share_checks.plaintext import OpenView
from comity.steps.share_checks.thrift import Struct, decode_struct
from comity.steps.tables import csv_cells
from comity.steps.tables.arrow import BATCH_ROWS, Table, pa, pq
from comity.steps.tables.formats import FileFormat

PARQUET_MAGIC: Final = b"PAR1"
TRAILER_BYTES: Final = 8
"""The footer's length and the magic bytes that follow the footer."""
BATCH_BYTES: Final = 8 * 1_048_576
_BUFFER_BYTES: Final = 65_536
"""How much of each Parquet column is read ahead. Without a buffer, Arrow loads a row group's whole column."""


class UploadedParquet:
    file_format: FileFormat = "parquet"

    def __init__(self, open_view: OpenView) -> None:
        self._open_view = open_view
        self.size = open_view().seek(0, os.SEEK_END)
        self.metadata = pq.read_metadata(open_view())
        self.schema = self.open_reader().schema_arrow
        self.row_groups: list[Any] = [
            self.metadata.row_group(number) for number in range(self.metadata.num_row_groups)
        ]
        self.rows = sum(group.num_rows for group in self.row_groups)

    def read_range(self, start: int, length: int) -> bytes:
        """Read at most `length` bytes at a position, and raise `ValueError` if either number is negative."""
        if min(start, length) < 0:
            raise ValueError("negative position or length")
        view = self._open_view()
        view.seek(start)
        return view.read(length)

    @cached_property
    def footer(self) -> tuple[Struct, int]:
        """The decoded footer and the number of bytes that it uses. Arrow's `metadata` omits some of its fields."""
        length = int.from_bytes(self.read_range(self.size - TRAILER_BYTES, 4), "little")
        return decode_struct(self.read_range(self.size - TRAILER_BYTES - length, length))

    def open_reader(self, **options: Any) -> Any:
        return pq.ParquetFile(
            self._open_view(), metadata=self.metadata, buffer_size=_BUFFER_BYTES, pre_buffer=False, **options
        )

    def iter_batches(self, names: Sequence[str]) -> Iterator[Table]:
        reader = self.open_reader()
        for number in range(len(self.row_groups)):
            for batch in reader.iter_batches(self.get_batch_rows(number), [number], names, use_threads=False):
                yield pa.Table.from_batches([batch])

    def get_batch_rows(self, row_group: int) -> int:
        group = self.row_groups[row_group]
        return max(1, min(BATCH_ROWS, int(BATCH_BYTES * group.num_rows / max(1, group.total_byte_size))))


class UploadedCsv:
    """A CSV file in which every row has been found to have exactly the header's columns. All cells are strings."""

    file_format: FileFormat = "csv"

    def __init__(self, open_view: OpenView) -> None:
        self._open_view = open_view
        self.size = open_view().seek(0, os.SEEK_END)
        head = open_view().read(BATCH_BYTES)
        self.schema = pa.schema([(name, pa.string()) for name in csv_cells.read_csv_header(head)])
        header = head.lstrip(b"\r\n")
        self._rows_offset = len(head) - len(header) + csv_cells.measure_header_length(header)
        self._block_bytes = csv_cells.BLOCK_BYTES
        try:
            self.rows = sum(map(len, self.iter_batches(self.schema.names[:1])))
        except pa.ArrowInvalid:
            # A row may be longer than a regular block.
            self._block_bytes = csv_cells.ROW_BYTES_MAX
            self.rows = sum(map(len, self.iter_batches(self.schema.names[:1])))

    def iter_batches(self, names: Sequence[str]) -> Iterator[Table]:
        view = self._open_view()
        csv = csv_cells.arrow_csv
        if view.seek(self._rows_offset) == self.size:
            return
        read = csv.ReadOptions(
            use_threads=False, block_size=self._block_bytes, column_names=self.schema.names
        )
        convert = csv.ConvertOptions(
            column_types=self.schema,
            include_columns=names,
            null_values=[csv_cells.SINGLE_COLUMN_NULL],
            strings_can_be_null=len(self.schema) == 1,
            quoted_strings_can_be_null=False,
        )
        for batch in csv.open_csv(view, read, csv_cells.PARSE_OPTIONS, convert):
            yield pa.Table.from_batches([batch])


def open_uploaded_table(open_view: OpenView) -> UploadedParquet | UploadedCsv:
    """Open a file as Parquet if it ends like a Parquet file, which is all that some readers require, or else as CSV."""
    view = open_view()
    view.seek(max(0, view.seek(0, os.SEEK_END) - len(PARQUET_MAGIC)))
    return UploadedParquet(open_view) if view.read() == PARQUET_MAGIC else UploadedCsv(open_view)
