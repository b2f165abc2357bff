"""Hashes tables that aren't stored as files, such as those in the DuckDB store.

The digest is the SHA-256 hash of a canonical encoding, which supports a limited set of column types and is defined in
docs/spec/table.md. It depends only on the table's content, not on its layout in a database or in Arrow. Chunks, slices,
dictionaries, compression, and the bytes underlying a null have no effect.

A large table arrives in batches, and its digest is a hash of the digests of its row groups. Background threads hash the
groups while the rows are being written or read.

Importing this module imports pyarrow.
"""

from __future__ import annotations

import hashlib
import importlib
from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, Final, Self

from comity.protocol.serialization.encoding import pack
from comity.steps.tables.arrow import Table, pa, redact_errors
from comity.steps.tables.batches import iter_even_batches
from comity.steps.tables.formats import build_unwritable_error

# NumPy's type hints don't cover this module's use of the raw memory of arrays.
np: Any = importlib.import_module("numpy")

TABLE_MEDIA_TYPE: Final = "application/vnd.comity.table.v1"
ENCODING_NAME: Final = "comity-table-1"

LARGE_TABLE_MEDIA_TYPE: Final = "application/vnd.comity.table.v2"
LARGE_ENCODING_NAME: Final = "comity-table-2"
_GROUP_DIGEST_BYTES: Final = 32
_THREADS: Final = 2
_PENDING_GROUPS_MAX: Final = 4
"""The maximum number of row groups that wait in memory to be hashed."""

_DECIMAL_WORDS: Final = 2
"""The number of 8-byte words in a decimal value."""
_MICROSECONDS: Final = "us"

_FIXED_WIDTH_TYPES: Final = (
    *((getattr(pa, f"int{bits}")(), f"int{bits}", f"<i{bits // 8}") for bits in (8, 16, 32, 64)),
    *((getattr(pa, f"uint{bits}")(), f"uint{bits}", f"<u{bits // 8}") for bits in (8, 16, 32, 64)),
    (pa.float32(), "float", "<f4"),
    (pa.float64(), "double", "<f8"),
    (pa.date32(), "date", "<i4"),
    (pa.time64(_MICROSECONDS), "time", "<i8"),
    *((pa.timestamp(unit), f"timestamp[{unit}]", "<i8") for unit in ("s", "ms", "us", "ns")),
    (pa.timestamp(_MICROSECONDS, tz="UTC"), "instant", "<i8"),
)
"""The fixed-width types, each as its Arrow type, its name in the canonical encoding, and its NumPy dtype."""


@dataclass(frozen=True, slots=True)
class TableDigest:
    """The hex SHA-256 digest of a table's canonical encoding, with the encoding's size in bytes and its media type."""

    digest: str
    size: int
    media_type: str = TABLE_MEDIA_TYPE


@redact_errors
def cast_to_canonical_types(table: Table) -> Table:
    """Cast a table to the limited set of column types that table digests are computed from.

    - Dictionary and view types are decoded to plain values.
    - Time zone-aware timestamps are converted to UTC, in microseconds.
    - Times of day are converted to microseconds.
    - Naive timestamps keep their unit.

    Raises:
        `UnwritableError`: if a column's type is not supported, or casting it would lose precision.
    """
    names = [str(name) for name in table.column_names]
    return pa.Table.from_arrays(list(map(_cast_to_canonical_type, names, table.columns)), names=names)


@redact_errors
def compute_table_digest(table: Table) -> TableDigest:
    """Compute the digest of an in-memory table, raising the same errors as `cast_to_canonical_types`."""
    digest, size = _hash_table(table, hashlib.sha256())
    return TableDigest(digest.hex(), size)


def iter_canonical_bytes(table: Table) -> Iterator[Any]:
    """Yield, in chunks, the canonical encoding of a table that its digest is computed from."""
    canonical = cast_to_canonical_types(table)
    header: list[Any] = [ENCODING_NAME, int(canonical.num_rows), encode_header_fields(canonical.schema)]
    yield pack(header)
    for column in canonical.columns:
        # Encode one column at a time, so that at most one column is duplicated in memory.
        yield from _encode_column(column)


def encode_header_fields(schema: Any) -> list[list[str]]:
    """Return the `[name, type]` pair for each column, which form part of the data that a table's digest covers.

    `schema` must already use the types that `cast_to_canonical_types` produces.
    """
    return [[str(field.name), _get_canonical_type_name(field.type)] for field in schema]


def _cast_to_canonical_type(name: str, column: Any) -> Any:
    data_type = column.type
    target_type = _get_canonical_type(data_type)
    if target_type is None:
        raise build_unwritable_error(
            "column_not_writable",
            f"Column {name!r} has type {data_type}, which Comity cannot store in a database table. Cast it to a"
            " primitive type, or flatten each of its fields into its own column.",
            column=name,
        )
    if data_type == target_type:
        return column
    try:
        return column.cast(target_type)
    except pa.ArrowException:
        raise build_unwritable_error(
            "column_not_writable",
            f"The values in column {name!r} would lose precision if stored as {target_type}. Round them first.",
            column=name,
        ) from None


def _get_canonical_type(data_type: Any) -> Any:
    """Return the canonical type that an Arrow type is hashed as, or `None` if the type is not supported."""
    types = pa.types
    if types.is_dictionary(data_type):
        return _get_canonical_type(data_type.value_type)
    if types.is_string(data_type) or types.is_large_string(data_type) or types.is_string_view(data_type):
        return pa.string()
    if types.is_date(data_type):
        return pa.date32()
    if types.is_time(data_type):
        return pa.time64(_MICROSECONDS)
    if types.is_timestamp(data_type):
        # A time zone affects only how a time is displayed, so it is not preserved.
        return data_type if data_type.tz is None else pa.timestamp(_MICROSECONDS, tz="UTC")
    if types.is_decimal(data_type):
        return pa.decimal128(data_type.precision, data_type.scale) if types.is_decimal128(data_type) else None
    if types.is_null(data_type):
        # Database columns can't be untyped.
        return pa.int32()
    binary = types.is_binary(data_type) or types.is_large_binary(data_type) or types.is_binary_view(data_type)
    if binary or types.is_fixed_size_binary(data_type):
        return pa.binary()
    fixed = any(data_type == fixed_type for fixed_type, _, _ in _FIXED_WIDTH_TYPES)
    return data_type if fixed or types.is_boolean(data_type) else None


def _get_canonical_type_name(data_type: Any) -> str:
    if pa.types.is_boolean(data_type):
        return "bool"
    if pa.types.is_string(data_type):
        return "text"
    if pa.types.is_binary(data_type):
        return "bytes"
    if pa.types.is_decimal(data_type):
        return f"decimal({data_type.precision},{data_type.scale})"
    return next(name for fixed_type, name, _ in _FIXED_WIDTH_TYPES if fixed_type == data_type)


def _encode_column(column: Any) -> Iterator[Any]:
    """Yield a column's canonical encoding: a validity bitmap with one bit per row, followed by the values."""
    is_valid = np.concatenate(
        [np.empty(0, dtype=bool), *(_build_validity_mask(chunk) for chunk in column.chunks)]
    )
    yield np.packbits(is_valid, bitorder="little").tobytes()
    if pa.types.is_string(column.type) or pa.types.is_binary(column.type):
        yield from _encode_variable_width(column)
    elif pa.types.is_boolean(column.type):
        values = [chunk.fill_null(False).to_numpy(zero_copy_only=False) for chunk in column.chunks]
        yield np.packbits(np.concatenate([np.empty(0, dtype=bool), *values]), bitorder="little").tobytes()
    else:
        for chunk in column.chunks:
            if len(chunk):
                yield _as_byte_view(
                    _encode_decimals(chunk) if pa.types.is_decimal(chunk.type) else _encode_fixed_width(chunk)
                )


def _build_validity_mask(chunk: Any) -> Any:
    if not chunk.null_count:
        return np.ones(len(chunk), dtype=bool)
    return chunk.is_valid().to_numpy(zero_copy_only=False)


def _encode_fixed_width(chunk: Any) -> Any:
    """Return a chunk's fixed-width values as a NumPy array, with nulls as zero and a single bit pattern for NaN."""
    (name,) = (name for fixed_type, _, name in _FIXED_WIDTH_TYPES if fixed_type == chunk.type)
    if pa.types.is_temporal(chunk.type):
        chunk = chunk.view(pa.int32() if pa.types.is_date(chunk.type) else pa.int64())
    values = (chunk.fill_null(0) if chunk.null_count else chunk).to_numpy().astype(name, copy=False)
    if pa.types.is_floating(chunk.type):
        is_nan = np.isnan(values)
        if is_nan.any():
            values = np.where(is_nan, np.array(np.nan, dtype=name), values)
    return values


def _encode_decimals(chunk: Any) -> Any:
    """Return a chunk's decimals as pairs of 64-bit words, with the low word first and nulls as zero."""
    words = np.frombuffer(chunk.buffers()[1], dtype="<u8")
    values = words[chunk.offset * _DECIMAL_WORDS : (chunk.offset + len(chunk)) * _DECIMAL_WORDS].reshape(
        -1, _DECIMAL_WORDS
    )
    return (
        np.where(_build_validity_mask(chunk)[:, None], values, 0).astype("<u8")
        if chunk.null_count
        else values
    )


def _encode_variable_width(column: Any) -> Iterator[Any]:
    """Yield the encoding of a string or binary column: each value's end offset in the column, then all the bytes."""
    large = pa.large_string() if pa.types.is_string(column.type) else pa.large_binary()
    chunks = [chunk.cast(large) for chunk in column.chunks if len(chunk)]
    empty = "" if pa.types.is_string(column.type) else b""
    chunks = [chunk.fill_null(empty) if chunk.null_count else chunk for chunk in chunks]
    base_offset = 0
    spans: list[tuple[Any, int, int]] = []
    for chunk in chunks:
        _, offsets, data = chunk.buffers()
        ends = np.frombuffer(offsets, dtype="<i8")[chunk.offset : chunk.offset + len(chunk) + 1]
        first = int(ends[0])
        last = int(ends[-1])
        yield _as_byte_view((ends[1:] - first + base_offset).astype("<i8", copy=False))
        base_offset += last - first
        spans.append((data, first, last))
    for data, first, last in spans:
        if last > first:
            yield memoryview(data)[first:last]


def _as_byte_view(values: Any) -> memoryview:
    return memoryview(np.ascontiguousarray(values)).cast("B")


class LargeTableHasher:
    """A context manager that computes a large table's digest while its rows are streamed through it."""

    def __init__(self, schema: Any) -> None:
        self._fields = encode_header_fields(cast_to_canonical_types(schema.empty_table()).schema)
        self._threads = ThreadPoolExecutor(_THREADS)
        self._pending: deque[Future[tuple[bytes, int]]] = deque()
        self._group_digests: list[bytes] = []
        self._size = 0
        self.rows = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._threads.shutdown(cancel_futures=True)

    def hash_batches(self, tables: Iterable[Table]) -> Iterator[Table]:
        """Yield a table's rows in fixed-size groups, hashing each group in the background.

        Each group is first passed through `cast_to_canonical_types`, which converts columns to the types that digests
        use. This method raises the same errors as that function.
        """
        for group in iter_even_batches(tables, is_exact=True):
            canonical = cast_to_canonical_types(group)
            self.rows += canonical.num_rows
            # On CPUs without SHA-256 instructions, BLAKE2b is nearly twice as fast.
            hasher = hashlib.blake2b(digest_size=_GROUP_DIGEST_BYTES)
            self._pending.append(self._threads.submit(_hash_table, canonical, hasher))
            if len(self._pending) > _PENDING_GROUPS_MAX:
                self._collect_oldest_digest()
            yield canonical

    def compute_digest(self) -> TableDigest:
        """Wait for background hashing to finish, and return the digest of all rows that `hash_batches` has yielded."""
        while self._pending:
            self._collect_oldest_digest()
        header: list[Any] = [LARGE_ENCODING_NAME, self.rows, self._fields]
        hasher = hashlib.sha256(pack(header))
        hasher.update(b"".join(self._group_digests))
        return TableDigest(hasher.hexdigest(), self._size, LARGE_TABLE_MEDIA_TYPE)

    def _collect_oldest_digest(self) -> None:
        digest, size = self._pending.popleft().result()
        self._group_digests.append(digest)
        self._size += size


def _hash_table(table: Table, hasher: Any) -> tuple[bytes, int]:
    """Feed a table's canonical encoding to `hasher`, and return the digest and the encoding's size in bytes."""
    size = 0
    for part in iter_canonical_bytes(table):
        hasher.update(part)
        size += len(part)
    return hasher.digest(), size
