"""Fetches PostgreSQL rows in the binary format of `record_send`, and splits them into Arrow arrays.

A record has its number of fields, and then each field's type, length, and bytes. A null has the length -1. NumPy reads
one field of all records at a time, which is several times faster than creating a Python object for each value.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import codecs
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import itemgetter
from typing import Any, Final, TypeAlias

import numpy as np

from comity.steps.engines.engine_base import BATCH_ROWS
from comity.steps.tables.arrow import pa
from comity.steps.tables.infinite_dates import INFINITE_DAYS, INFINITE_MICROSECONDS

FetchBinary: TypeAlias = Callable[[str, int], Iterable[list[tuple[Any, ...]]]]
"""Yields the rows of a query whose columns are `bytea`, in lists of a given length."""

_NUMBER_FORMATS: Final[dict[int, str]] = {
    pa.bool_().id: "?",
    pa.int16().id: "i2",
    pa.int32().id: "i4",
    pa.int64().id: "i8",
    pa.float32().id: "f4",
    pa.float64().id: "f8",
    pa.date32().id: "i4",
    pa.time64("us").id: "i8",
    pa.timestamp("us").id: "i8",
}
"""The NumPy format of each Arrow type that PostgreSQL sends as one big-endian number."""
BINARY_TYPES: Final = frozenset({*_NUMBER_FORMATS, pa.binary().id})
"""The IDs of the Arrow types that `RecordFields.read_values` accepts."""
_EPOCH_DAYS: Final = 10_957
"""The days from 1970, where Arrow's times start, to 2000, where PostgreSQL's do."""
_EPOCH_MICROSECONDS: Final = _EPOCH_DAYS * 86_400_000_000
_WORD_BYTES: Final = 4
_FETCH_ROWS: Final = 8_192
_ROW_BYTES: Final = 1_024
"""The amount of data for which a record takes up one row of a fetch."""
_BATCH_BYTES: Final = 8 * 1_048_576
"""The size at which a batch ends early."""


def build_records_sql(fields: Sequence[str], rows: str) -> str:
    """Return a query for the records of the table expression `rows`, which have the SQL expressions `fields`.

    A fetch is limited in rows and not in bytes, and a table's long rows may come at any point. Each long record is
    therefore followed by null rows in proportion to its size.
    """
    # `offset 0` prevents the server from building the record again for each of its uses.
    records = f"select record_send(row({', '.join(fields)})) as data from {rows} comity_rows offset 0"
    padding = (
        f"select generate_series(0, length(data) / {_ROW_BYTES}) as n where length(data) >= {_ROW_BYTES}"
    )
    return (
        f"select case when n > 0 then null else data end from ({records}) comity_records"
        f" left join lateral ({padding}) comity_padding on true"
    )


def iter_record_batches(fetch_binary: FetchBinary, sql: str, encoding: str) -> Iterator[RecordFields]:
    """Run a query from `build_records_sql`, and combine its fetches, because each batch has a fixed cost."""
    parts: list[bytes] = []
    sizes: list[int] = []
    for rows in fetch_binary(sql, _FETCH_ROWS):
        cells: Iterator[bytes | None] = map(itemgetter(0), rows)
        records = list(filter(None, cells))
        parts.append(b"".join(records))
        sizes += map(len, records)
        if len(sizes) >= BATCH_ROWS or sum(map(len, parts)) >= _BATCH_BYTES:
            batch = RecordFields(b"".join(parts), sizes, encoding)
            parts = []
            sizes = []
            yield batch
    if sizes:
        yield RecordFields(b"".join(parts), sizes, encoding)


class RecordFields:
    """The fields of some records. Each read returns the next field of all records as an Arrow array.

    Args:
        data: The concatenated records.
        sizes: The length of each record.
        encoding: The Python codec for the fields that are text.
    """

    def __init__(self, data: bytes, sizes: Sequence[int], encoding: str) -> None:
        self._data = pa.py_buffer(data)
        self._encoding = codecs.lookup(encoding).name
        lengths = np.array(sizes, "int64")
        self._positions: Any = np.cumsum(lengths) - lengths + _WORD_BYTES

    def read_values(self, kind: Any) -> Any:
        """Read a field that has the binary format of one of the `BINARY_TYPES`.

        Raises:
            OverflowError: if a timestamp is too late for Arrow.
        """
        if pa.types.is_binary(kind):
            return self._read_bytes().cast(kind)
        starts, lengths = self._advance()
        is_null = lengths < 0
        numbers = self._gather(np.where(is_null, 0, starts), _NUMBER_FORMATS[kind.id])
        numbers[is_null] = 0
        if pa.types.is_date(kind):
            numbers = _shift_epoch(numbers, _EPOCH_DAYS, INFINITE_DAYS)
        elif pa.types.is_timestamp(kind):
            numbers = _shift_epoch(numbers, _EPOCH_MICROSECONDS, INFINITE_MICROSECONDS)
        elif pa.types.is_floating(kind):
            # The server treats all NaNs as equal, whatever their bits.
            numbers[np.isnan(numbers)] = np.nan
        return pa.array(numbers, mask=is_null if is_null.any() else None).view(kind)

    def read_texts(self) -> Any:
        """Read a field that is text.

        Raises:
            ValueError: if a value isn't valid in the encoding.
        """
        values = self._read_bytes()
        if self._encoding == "utf-8":
            return values.cast(pa.string())
        texts = [None if value is None else value.decode(self._encoding) for value in values.to_pylist()]
        return pa.array(texts, pa.string())

    def _read_bytes(self) -> Any:
        starts, lengths = self._advance()
        if not len(starts):
            return pa.array([], pa.large_binary())
        bounds = np.column_stack([starts, self._positions]).ravel()
        with_gaps = pa.Array.from_buffers(
            pa.large_binary(), len(bounds) - 1, [None, pa.py_buffer(bounds), self._data]
        )
        is_null = lengths < 0
        return with_gaps.take(pa.array(np.arange(0, len(bounds), 2), mask=is_null if is_null.any() else None))

    def _advance(self) -> tuple[Any, Any]:
        """Return where the next field's bytes start in each record, and their lengths."""
        lengths = self._gather(self._positions + _WORD_BYTES, "i4")
        starts = self._positions + 2 * _WORD_BYTES
        self._positions = starts + np.maximum(lengths, 0)
        return starts, lengths

    def _gather(self, positions: Any, number_format: str) -> Any:
        """Return the big-endian number at each byte position."""
        if not len(positions):
            return np.empty(0, number_format)
        stored = np.dtype(f">{number_format}")
        at_every_byte: Any = np.ndarray(self._data.size - stored.itemsize + 1, stored, self._data, strides=1)
        return at_every_byte[positions].astype(number_format)


def _shift_epoch(numbers: Any, shift: int, infinity: int) -> Any:
    """Convert times since 2000 to times since 1970. PostgreSQL's infinite times are the extreme numbers."""
    is_finite = (numbers > -infinity) & (numbers < infinity)
    if (is_finite & (numbers >= infinity - shift)).any():
        raise OverflowError
    return np.where(is_finite, numbers + shift, np.maximum(numbers, -infinity))
