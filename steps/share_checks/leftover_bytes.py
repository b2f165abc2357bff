"""Accounts for every byte of a Parquet file, to find leftovers such as an earlier file to which it was appended.

Between its magic bytes and its footer, a file may contain only pages, page indexes, and Bloom filters that the footer
refers to. Each of them is measured, because the lengths in the footer could include other bytes.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final, cast

from comity.steps.share_checks.thrift import Struct, decode_struct
from comity.steps.share_checks.uploaded_tables import (
    BATCH_BYTES,
    PARQUET_MAGIC,
    TRAILER_BYTES,
    UploadedParquet,
)

# Field numbers in parquet.thrift. An entry with two numbers is a position and a length.
_FILE_ROW_GROUPS: Final = 4
_GROUP_CHUNKS: Final = 1
_GROUP_ROWS: Final = 3
_CHUNK_METADATA: Final = 3
_CHUNK_OFFSET_INDEX: Final = (4, 5)
_CHUNK_COLUMN_INDEX: Final = (6, 7)
_COLUMN_VALUES: Final = 5
_COLUMN_BYTES: Final = 7
_COLUMN_FIRST_PAGES: Final = (9, 11)
_COLUMN_BLOOM_FILTER: Final = 14
_PAGE_BYTES: Final = 3
_PAGE_DICTIONARY: Final = 7
_PAGE_DATA: Final = 5
_PAGE_DATA_V2: Final = 8
_PAGE_VALUES: Final = 1
_INDEX_PAGES: Final = 1
_BLOOM_BYTES: Final = 1

_BLOOM_BITS_PER_VALUE: Final = 8
"""Parquet's Bloom filter sets this many bits for each value."""
_HEADER_BYTES: Final = 1_024
"""Enough for a usual page header. A header with long statistics is read again."""


@dataclass(frozen=True, slots=True)
class _Part:
    """A range of the file. If it has a column chunk's pages, `chunk` is the footer's description of them."""

    start: int
    end: int
    chunk: Struct | None = None


def has_leftover_bytes(table: UploadedParquet) -> bool:
    """Check whether a file has any bytes besides its footer and the structures that its row groups consist of."""
    try:
        previous = _Part(0, len(PARQUET_MAGIC))
        for part in sorted(_iter_parts(table), key=lambda part: (part.start, part.end)):
            if part.start != previous.end and not _is_copy_of_description(table, previous, part.start):
                return True
            previous = part
    except (LookupError, TypeError, ValueError, RecursionError):
        return True
    return previous.end != table.size or table.read_range(0, len(PARQUET_MAGIC)) != PARQUET_MAGIC


def _iter_parts(table: UploadedParquet) -> Iterator[_Part]:
    """Yield the ranges that are accounted for, and raise `ValueError` if one contains more than it should."""
    footer, length = table.footer
    if table.read_range(table.size - TRAILER_BYTES, 4) != length.to_bytes(4, "little"):
        raise ValueError("the footer is followed by other bytes")
    yield _Part(table.size - TRAILER_BYTES - length, table.size)
    for group in footer[_FILE_ROW_GROUPS]:
        for column, chunk in zip(table.metadata.schema, group[_GROUP_CHUNKS], strict=True):
            values = chunk[_CHUNK_METADATA][_COLUMN_VALUES]
            if not column.max_repetition_level and values != group[_GROUP_ROWS]:
                raise ValueError("a column has values beyond the last row")
            yield from _iter_chunk_parts(table, chunk)


def _iter_chunk_parts(table: UploadedParquet, chunk: Struct) -> Iterator[_Part]:
    column: Struct = chunk[_CHUNK_METADATA]
    start = min(filter(None, map(column.get, _COLUMN_FIRST_PAGES)), default=0)
    end = start + column[_COLUMN_BYTES]
    categories, page_values = _count_page_values(table, start, end)
    if sum(page_values) != column[_COLUMN_VALUES]:
        raise ValueError("a column has pages that aren't read")
    if end > start:
        yield _Part(start, end, chunk)
    for position, length in (_CHUNK_OFFSET_INDEX, _CHUNK_COLUMN_INDEX):
        if chunk.get(length):
            index, used = decode_struct(table.read_range(chunk[position], chunk[length]))
            if len(index[_INDEX_PAGES]) > len(page_values):
                raise ValueError("a page index describes pages that the column lacks")
            yield _Part(chunk[position], chunk[position] + used)
    if bloom_start := column.get(_COLUMN_BLOOM_FILTER):
        yield _measure_bloom_filter(table, bloom_start, categories + sum(page_values))


def _count_page_values(table: UploadedParquet, start: int, end: int) -> tuple[int, list[int]]:
    """Return the number of values in a column chunk's dictionary, and in each of its data pages."""
    categories = 0
    page_values: list[int] = []
    position = start
    while position < end:
        header, length = _read_header(table, position)
        if position == start and _PAGE_DICTIONARY in header:
            categories = header[_PAGE_DICTIONARY][_PAGE_VALUES]
        else:
            page_values.append((header.get(_PAGE_DATA) or header[_PAGE_DATA_V2])[_PAGE_VALUES])
        if header[_PAGE_BYTES] < 0:
            raise ValueError("a page has a negative size")
        position += length + header[_PAGE_BYTES]
    if position != end:
        raise ValueError("a column's pages don't fill its range")
    return categories, page_values


def _read_header(table: UploadedParquet, start: int) -> tuple[Struct, int]:
    try:
        return decode_struct(table.read_range(start, _HEADER_BYTES))
    except IndexError:
        return decode_struct(table.read_range(start, BATCH_BYTES))


def _measure_bloom_filter(table: UploadedParquet, start: int, values: int) -> _Part:
    header, length = _read_header(table, start)
    end = start + length + header[_BLOOM_BYTES]
    if not start < end <= table.size:
        raise ValueError("a Bloom filter has an impossible size")
    bits = 0
    for position in range(start + length, end, BATCH_BYTES):
        bits += int.from_bytes(table.read_range(position, min(BATCH_BYTES, end - position))).bit_count()
    if bits > values * _BLOOM_BITS_PER_VALUE:
        raise ValueError("a Bloom filter contains more values than its column")
    return _Part(start, end)


def _is_copy_of_description(table: UploadedParquet, pages: _Part, end: int) -> bool:
    """Check whether the bytes after a column chunk only repeat its description, as Polars and older writers do."""
    if pages.chunk is None or end < pages.end:
        return False
    copy, length = _read_header(table, pages.end)
    if not copy or pages.end + length != end:
        return False
    return _is_repeated(copy, pages.chunk) or _is_repeated(copy, pages.chunk[_CHUNK_METADATA])


def _is_repeated(copy: Any, original: Any) -> bool:
    if isinstance(copy, dict):
        fields = cast("Struct", copy)
        originals = cast("Struct", original) if isinstance(original, dict) else {}
        return all(
            number in originals and _is_repeated(fields[number], originals[number]) for number in fields
        )
    # A writer may know a position only after it has written the copy.
    return bool(isinstance(copy, int) or copy == original)
