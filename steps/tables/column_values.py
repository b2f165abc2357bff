"""Normalizes and hashes column values consistently across types and table libraries, to detect copied columns.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final
from uuid import UUID

import numpy as np

from comity.steps.tables.arrow import (
    is_batch_reader,
    is_lazy_frame,
    pa,
    pc,
    pd,
    redact_errors,
    replace_view_types,
)
from comity.steps.tables.batches import (
    get_batch_source,
    read_first_batches,
    read_next_batch,
    resume_batches,
)
from comity.steps.tables.data_frames import ARROW, POLARS, RELATION, convert_to_kind, get_table_kind_for_class
from comity.steps.tables.duckdb_types import is_duckdb_relation
from comity.steps.tables.formats import build_unwritable_error, is_spark_batch_frame, is_spark_class, is_table
from comity.steps.tables.json_values import collect_json_values
from comity.steps.tables.local_time import convert_to_local_time
from comity.steps.tables.pandas_types import ARROW_ERRORS, concatenate_string_bytes
from comity.steps.tables.parquet_batches import ParquetTable
from comity.steps.tables.table_inspection import (
    InspectedTable,
    convert_series_to_arrow,
    find_column_names,
    is_columnar_dict,
)

ENGINE_ROWS: Final = 100_000
"""The number of rows to fetch for comparison from an output in a database or in Spark, which may have billions of rows.
"""
UNNAMED_INDEX: Final = "(index)"
"""The placeholder name for an unnamed pandas index. A project's own store may save such an index, but no permit can
refer to it.
"""
_HASH_BATCH_SIZE: Final = 16_384
"""The number of strings to hash at a time, chosen to fit in the CPU cache."""
_WORD_BYTES: Final = 8
_SHORT_BYTES: Final = 128
"""The maximum length of strings that are hashed together. Longer strings are hashed individually, because each 8-byte
word of the longest string costs one pass over the array.
"""
_MIXER: Final = np.uint64(0x9E3779B97F4A7C15)
_MASKS: Final = np.array([(1 << 8 * size) - 1 for size in range(_WORD_BYTES + 1)], "uint64")
_UUID_BYTES: Final = 16


@dataclass(frozen=True, slots=True)
class LazyColumn:
    """A column of a table, batch, or partition, whose values are loaded as an Arrow array by calling `read`."""

    name: str
    rows: int
    read: Callable[[], Any]


def iter_in_memory_columns(value: Any, *, snapshot: bool = False) -> Iterator[LazyColumn]:
    """Yield the columns of the tables in `value`, without running a query or consuming a stream.

    `value` is a table or a collection of tables. A lazy table yields no columns, because reading it would run its
    query. If `snapshot` is true, later changes to `value` don't affect the yielded columns.
    """
    kind = get_table_kind_for_class(value.__class__)
    if isinstance(value, pd.DataFrame | pd.Series):
        frame: Any = pd.DataFrame(value)
        for cells in (*_iter_index_columns(frame.index), *(cells for _, cells in frame.items())):
            yield LazyColumn(
                str(cells.name),
                len(frame),
                partial(_convert_series_to_arrow, cells.copy() if snapshot else cells),
            )
    elif kind == ARROW:
        for position, name in enumerate(value.column_names):
            yield LazyColumn(name, len(value), partial(value.select([position]).column, 0))
    elif kind == POLARS:
        yield from (
            LazyColumn(cells.name, len(cells), cells.clone().to_arrow) for cells in value.get_columns()
        )
    elif isinstance(value, ParquetTable):
        yield from (
            LazyColumn(name, len(value), partial(_read_parquet_column, value, name)) for name in value.columns
        )
    elif _is_table_mapping(value):
        for part in value.values():
            yield from iter_in_memory_columns(part, snapshot=snapshot)
    elif value.__class__ in (dict, list, tuple) and find_column_names(value):
        for part in value if any(map(is_table, value)) else [_convert_rows_to_frame(value)]:
            yield from iter_in_memory_columns(part, snapshot=snapshot)


def _iter_index_columns(index: Any) -> Iterator[Any]:
    """Yield each level of a pandas index as a `Series`, skipping unnamed integer levels (row numbers)."""
    for level in map(index.get_level_values, range(index.nlevels)):
        if level.name is not None:
            yield pd.Series(level)
        elif not pd.api.types.is_integer_dtype(level):
            yield pd.Series(level, name=UNNAMED_INDEX)


def _is_table_mapping(value: Any) -> bool:
    """Check whether a value is a mapping that may contain one table per key, such as one per partition."""
    return issubclass(value.__class__, Mapping) and not is_columnar_dict(value)


def _convert_series_to_arrow(cells: Any) -> Any:
    if cells.dtype == object and any(isinstance(cell, UUID) for cell in cells.head()):
        # Convert UUIDs directly, because Arrow takes several times as long.
        with contextlib.suppress(AttributeError):
            return pa.array([cell.bytes for cell in cells.dropna().tolist()], pa.binary(_UUID_BYTES))
    if cells.dtype == object and any(isinstance(cell, dict) for cell in cells):
        with contextlib.suppress(*ARROW_ERRORS):
            return pa.array(cells, from_pandas=True)
        # The documents of a JSON column need not share their types.
        with contextlib.suppress(TypeError, ValueError):
            return pa.array(list(map(json.dumps, cells.dropna())), pa.json_())
    try:
        return convert_series_to_arrow(cells)
    except (TypeError, ValueError):
        # A project's own store may accept values that Arrow doesn't, such as sparse arrays.
        return pa.array([str(cell).encode(errors="replace") for cell in cells.dropna()], pa.binary())


def _read_parquet_column(table: ParquetTable, name: str) -> Any:
    return table.select([name]).read_all().column(0)


def _convert_rows_to_frame(rows: Any) -> Any:
    """Convert plain Python rows to a pandas DataFrame, first turning pydantic models into dicts for pandas."""
    if is_columnar_dict(rows):
        return pd.DataFrame(rows)
    return pd.DataFrame([dict(row) if hasattr(row.__class__, "model_fields") else row for row in rows])


@redact_errors
def tee_table(
    value: Any, tee_reader: Callable[[Any], tuple[object, object]] | None = None
) -> tuple[object, object]:
    """Return two tables with the same content as `value`: the first to inspect, and the second to write.

    This is needed because some tables can be read only once, namely an Arrow batch reader and a DuckDB relation that
    reads from such a reader. A batch reader is loaded into memory, unless `tee_reader` is given to handle it.
    """
    if is_batch_reader(value) and tee_reader is not None:
        return tee_reader(value)
    if is_batch_reader(value):
        table = value.read_all()
        return table, table.to_reader()
    if is_duckdb_relation(value):
        first, rest = read_first_batches(_iter_query_batches(value))
        if rest is None and first:
            table = pa.concat_tables(first)
            return table, convert_to_kind(table, RELATION) if _is_exhausted(value) else value
    if not _is_table_mapping(value) or not any(
        is_batch_reader(part) or is_duckdb_relation(part) for part in value.values()
    ):
        return value, value
    pairs = {name: tee_table(part, tee_reader) for name, part in value.items()}
    return {name: pair[0] for name, pair in pairs.items()}, {name: pair[1] for name, pair in pairs.items()}


def tee_first_batches(reader: Any) -> tuple[object, object]:
    """Return a table with a reader's first batches, up to `LARGE_TABLE_BYTES`, and a reader over all rows."""
    first, rest = read_first_batches(_iter_stream_batches(reader))
    table = pa.concat_tables([reader.schema.empty_table(), *first])
    return table, table.to_reader() if rest is None else _to_reader(
        reader.schema, resume_batches(first, rest)
    )


def _iter_stream_batches(reader: Any) -> Iterator[Any]:
    batches = iter(reader)
    while (batch := read_next_batch(batches)) is not None:
        yield pa.Table.from_batches([batch], reader.schema)


def _to_reader(schema: Any, tables: Iterable[Any]) -> Any:
    return pa.RecordBatchReader.from_batches(
        schema, (batch for table in tables for batch in table.to_batches())
    )


def _iter_query_batches(query: Any) -> Iterator[Any]:
    if is_duckdb_relation(query):
        # Don't use `get_batch_source`, which would reject types that only the project's own store can save.
        return map(pa.table, pa.RecordBatchReader.from_stream(query))
    source = get_batch_source(query)
    return source.read(None) if source is not None else iter([query.collect()])


def _is_exhausted(relation: Any) -> bool:
    """Check whether a DuckDB relation that has returned rows is now empty, because it wraps a single-use reader."""
    with contextlib.suppress(Exception):
        return not len(relation.limit(1))
    return True


def iter_computed_columns(value: Any) -> Iterator[LazyColumn]:
    """Yield the columns of the tables in `value`, running lazy queries and reading stored tables in batches.

    Any other value is passed to `iter_in_memory_columns`.

    Raises:
        `UnwritableError`: if a query fails. Also raised if a query can be read only once, because no rows would be left
            for the code that reads it next.
    """
    if is_spark_batch_frame(frame := value.spark_frame if isinstance(value, InspectedTable) else value):
        yield from iter_in_memory_columns(_sample_spark_frame(frame))
    elif isinstance(value, InspectedTable):
        yield from (
            column for part in value.read_columns(value.names) for column in iter_in_memory_columns(part)
        )
    elif _is_table_mapping(value):
        for part in value.values():
            yield from iter_computed_columns(part)
    elif is_lazy_frame(value) or is_duckdb_relation(value):
        rows = 0
        for batch in _iter_query_batches(value):
            rows += len(batch)
            yield from iter_in_memory_columns(batch)
        if rows and is_duckdb_relation(value) and _is_exhausted(value):
            raise build_unwritable_error(
                "not_a_table",
                "The relation can be read only once, but Comity needs to read it again after inspecting it."
                " Return its rows as an Arrow table instead.",
            )
    elif (
        is_table(value)
        and get_table_kind_for_class(value.__class__) is None
        and not is_spark_class(value.__class__)
    ):
        yield from iter_in_memory_columns(pa.table(value))
    else:
        yield from iter_in_memory_columns(value)


def _sample_spark_frame(frame: Any) -> Any:
    """Load a Spark DataFrame's first rows into pandas. A `bigint` becomes a decimal, so that it isn't rounded."""
    casts = [
        f"cast(c{position} as decimal(19, 0))" if kind == "bigint" else f"c{position}"
        for position, (_, kind) in enumerate(frame.dtypes)
    ]
    numbered = frame.limit(ENGINE_ROWS).toDF(*(f"c{position}" for position in range(len(casts))))
    return numbered.selectExpr(*casts).toDF(*frame.columns).toPandas()


def iter_leaf_arrays(cells: Any, *, parse_json: bool = False) -> Iterator[Any]:
    """Yield the arrays of scalar values in a column: the column itself, or its nested items and fields.

    With `parse_json`, the values inside JSON documents are yielded after the documents' text.
    """
    cells = replace_view_types(pa.table({"": cells})).column(0)
    kind = cells.type
    descend = partial(iter_leaf_arrays, parse_json=parse_json)
    if pa.types.is_dictionary(kind):
        # Decode instead of casting, because Arrow can't cast a dictionary of nested values, such as `pandas.cut`
        # intervals.
        yield from descend(
            pa.chunked_array([chunk.dictionary_decode() for chunk in cells.chunks], kind.value_type)
        )
    elif isinstance(kind, pa.BaseExtensionType):
        stored = pa.chunked_array([chunk.storage for chunk in cells.chunks], kind.storage_type)
        yield from descend(stored)
        if parse_json and kind.extension_name == "arrow.json":
            for values in collect_json_values(stored.drop_null().to_pylist()):
                yield from descend(values)
    elif pa.types.is_map(kind):
        yield from descend(cells.cast(pa.list_(pa.struct([kind.key_field, kind.item_field]))))
    elif pa.types.is_struct(kind):
        for field in cells.flatten():
            yield from descend(field)
    elif hasattr(kind, "value_field"):
        yield from descend(pc.list_flatten(cells))
    else:
        yield cells


def is_number_or_time(cells: Any) -> bool:
    """Check whether an array has a numeric, temporal, or Boolean type, and therefore can't contain text."""
    return bool(pa.types.is_primitive(cells.type) or pa.types.is_decimal(cells.type))


def normalize_to_strings(cells: Any) -> Any:
    """Convert an array of scalars to trimmed, lowercase strings, preserving order and dropping null or empty values."""
    try:
        texts = _normalize_for_string_cast(cells.drop_null()).cast(pa.large_string()).combine_chunks()
    except pa.ArrowException:
        # Fall back to `repr` for bytes that aren't valid text, and for types such as intervals.
        texts = pa.array(list(map(repr, cells.drop_null().to_pylist())), pa.large_string())
    if is_number_or_time(cells) or not len(texts):
        return texts
    if concatenate_string_bytes(texts).isascii():
        texts = pc.ascii_lower(pc.ascii_trim_whitespace(texts))
    else:
        # Python uppercases `ß` to `SS`, so treat the two as equal.
        texts = pc.replace_substring(pc.utf8_lower(pc.utf8_upper(pc.utf8_trim_whitespace(texts))), "ß", "ss")
    if pc.any(pc.ends_with(texts, ".0")).as_py():
        # pandas adds `.0` to integers if any value in the column is missing.
        texts = pc.replace_substring_regex(texts, r"^(-?\d+)\.0$", r"\1")
    is_non_empty = pc.not_equal(pc.binary_length(texts), 0)
    return texts if pc.all(is_non_empty).as_py() else texts.filter(is_non_empty)


def _normalize_for_string_cast(cells: Any) -> Any:
    """Convert an array so that equal values cast to the same string: `3.0` becomes `3`, and midnight becomes a date."""
    kind = cells.type
    if pa.types.is_timestamp(kind):
        local = convert_to_local_time(cells) if kind.tz else None
        if local is not None and pc.floor_temporal(local, unit="day").equals(local):
            cells = local
        cells = cells.cast(pa.timestamp("us"), safe=False)
        if (days := cells.cast(pa.date32())).cast(cells.type).equals(cells):
            return days
        timestamps = cells.cast(pa.large_string())
        return pc.replace_substring(pc.replace_substring(timestamps, ".000000", ""), " 00:00:00", "")
    if pa.types.is_floating(kind) or pa.types.is_decimal(kind):
        cells = cells.filter(pc.invert(pc.is_nan(cells)))
        with contextlib.suppress(pa.ArrowInvalid):
            return cells.cast(pa.int64())
        return cells if pa.types.is_floating(kind) else cells.cast(pa.string()).cast(pa.float64())
    if kind == pa.binary(_UUID_BYTES):
        digits = b"".join(cells.to_numpy()).hex().encode()
        rows = np.frombuffer(digits, "uint8").reshape(-1, 2 * _UUID_BYTES)
        parts = [
            pa.array(part.copy().view(f"S{part.shape[1]}").ravel())
            for part in np.hsplit(rows, [8, 12, 16, 20])
        ]
        return pa.chunked_array([pc.binary_join_element_wise(*parts, b"-")])
    return cells


def may_contain_any(cells: Any, texts: Any) -> bool:
    """Check whether an array of scalars may contain any of `texts`, which come from `normalize_to_strings`.

    Numbers, dates, and timestamps are compared by value, without converting the array to strings.
    """
    kind = cells.type
    is_temporal = pa.types.is_timestamp(kind) or pa.types.is_date(kind)
    if is_temporal or pa.types.is_integer(kind) or pa.types.is_float64(kind):
        common = pa.timestamp("us") if is_temporal else pa.float64()
        pattern = r"^\d{4}-\d\d-\d\d( [\d:.]+)?$" if is_temporal else r"^-?\d+(\.\d+)?(e[+-]?\d+)?$"
        with contextlib.suppress(pa.ArrowException):
            candidates = texts.filter(pc.match_substring_regex(texts, pattern)).cast(common)
            return bool(
                len(candidates) and pc.any(pc.is_in(cells.cast(common, safe=False), candidates)).as_py()
            )
    return bool(pc.any(pc.is_in(normalize_to_strings(deduplicate_if_repetitive(cells)), texts)).as_py())


def deduplicate_if_repetitive(cells: Any) -> Any:
    """Return the distinct values of a string array if it appears to have few, and otherwise the array unchanged."""
    if cells.type not in (pa.string(), pa.large_string()):
        return cells
    head = cells.slice(0, _HASH_BATCH_SIZE)
    return pa.chunked_array([pc.unique(cells)]) if 2 * len(pc.unique(head)) < len(head) else cells


def sample_non_null(cells: Any, size: int) -> Any:
    """Return at most `size` non-null values, evenly spaced across an array."""
    non_null = cells.drop_null()
    return (
        non_null
        if len(non_null) <= size
        else non_null.take(np.linspace(0, len(non_null) - 1, size).astype("int64"))
    )


def _strip_integer_prefixes(texts: Any) -> Any:
    """Strip leading `+` signs and zeros from integer strings, as a CSV reader does when it parses a phone number."""
    digits = pc.ascii_ltrim(texts, "+0")
    if digits.equals(texts):
        return texts
    return pc.if_else(pc.ascii_is_decimal(digits), digits, texts)


def hash_strings(texts: Any | Sequence[str]) -> Any:
    """Return a 64-bit hash for each string produced by `normalize_to_strings`.

    The hashes are valid only within this process, and don't conceal the values. The hash functions of pandas and Python
    aren't used, because they need a Python object for each string.
    """
    array: Any = pa.array(texts, pa.large_string()) if isinstance(texts, Sequence) else texts
    if not len(array):
        return np.zeros(0, "uint64")
    if len(array) > _HASH_BATCH_SIZE:
        return np.concatenate(
            [hash_strings(array.slice(at, _HASH_BATCH_SIZE)) for at in range(0, len(array), _HASH_BATCH_SIZE)]
        )
    array = _strip_integer_prefixes(array)
    bounds = np.frombuffer(array.buffers()[1], "int64")[array.offset :][: len(array) + 1]
    padded = concatenate_string_bytes(array) + bytes(_WORD_BYTES)
    words: Any = np.ndarray(len(padded) - _WORD_BYTES + 1, "<u8", padded, strides=(1,))
    starts = bounds[:-1] - bounds[0]
    sizes = np.diff(bounds)
    hashes = sizes.astype("uint64") * _MIXER
    long = np.flatnonzero(sizes > _SHORT_BYTES)
    hashes[long] = np.array(list(map(hash, array.take(long).to_pylist())), "int64").view("uint64")
    sizes[long] = 0
    shortest = sizes.min()
    for start in range(0, sizes.max(), _WORD_BYTES):
        rows: Any = slice(None) if start < shortest else np.flatnonzero(sizes > start)
        word = words[starts[rows] + start] & _MASKS[np.minimum(sizes[rows] - start, _WORD_BYTES)]
        word ^= hashes[rows]
        for _ in range(2):
            word *= _MIXER
            word ^= word >> np.uint64(32)
        hashes[rows] = word
    return hashes
