"""Converts values to Arrow tables, reads and writes Parquet and CSV, and validates column names and sizes.

All processing happens in Arrow, and equal tables produce identical bytes. Everything that a permit withholds is removed
before the first byte is written, so withheld data doesn't survive in schema metadata or in a dictionary's unused
values. The size of a partner's table is limited by `partner_bytes_max`.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import functools
import importlib
import io
import re
import sys
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from comity.protocol.errors import ComityError
from comity.protocol.limits import COLUMN_CHARS_MAX, COLUMNS_MAX
from comity.protocol.serialization.name_escaping import escape_column_name
from comity.steps.tables import csv_cells
from comity.steps.tables.duckdb_types import (
    is_duckdb_relation,
    require_lossless_arrow_types,
    with_relation_type_markers,
)
from comity.steps.tables.formats import (
    FileFormat,
    FileFormatError,
    UnwritableError,
    build_unwritable_error,
    is_table,
    supports_arrow_stream,
)
from comity.steps.tables.frame_layout import flatten_frame, with_layout
from comity.steps.tables.pandas_types import (
    ARROW_ERRORS,
    build_stored_metadata,
    convert_frame_losslessly,
    to_original_frame,
)
from comity.steps.tables.parquet_reader import ParquetReader
from comity.steps.tables.parquet_types import (
    build_type_hint_metadata,
    has_special_categories,
    to_stored_field,
    to_stored_values,
)

# pyarrow has no type hints, so it is imported as `Any`. Only whole tables are passed out of this module.
pa: Any = importlib.import_module("pyarrow")
pc: Any = importlib.import_module("pyarrow.compute")
pd: Any = importlib.import_module("pandas")


class _LazyParquetModule:
    """A proxy that imports `pyarrow.parquet` on first use, because that import is slow (it loads cloud clients)."""

    def __getattr__(self, name: str) -> Any:
        return getattr(importlib.import_module("pyarrow.parquet"), name)


pq: Any = _LazyParquetModule()


Table: TypeAlias = Any
"""A `pyarrow.Table`."""

ROW_GROUP_ROWS: Final = 1_048_576
"""The number of rows per Parquet row group. It is fixed so that equal tables produce identical bytes."""
BATCH_ROWS: Final = 16_384
"""The number of rows to read at a time from a partner's file, which is a few megabytes for a typical table."""
CELL_BYTES_MIN: Final = 8
"""The minimum memory that a cell uses, which is the size of a number or of a reference to an object."""
_LONE_SURROGATE: Final = re.compile("[\ud800-\udfff]")
"""Matches an unpaired surrogate, which is half of a character outside the Basic Multilingual Plane."""
_POLARS_ONLY: Final = re.compile(r"(?<![\w'\"])(Object|U?Int128)(?=$|[,)}])")
"""Matches a type that Arrow doesn't support, in the string representation of a Polars type."""


@dataclass(frozen=True, slots=True)
class ReadLimits:
    """Limits for reading a table that another party wrote.

    `bytes_max` is the maximum size in memory, and `rows` is the row count that the version's record specifies.
    """

    bytes_max: int
    rows: int | None = None


def redact_errors[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a function so that its exceptions become an `UnwritableError` without the original message.

    An exception from Arrow, pandas, or a user-defined class may quote withheld values. The new error therefore includes
    only the original exception's type name, and isn't chained to the original. No other code translates these
    exceptions.
    """

    @functools.wraps(function)
    def call_with_redaction(*args: P.args, **kwargs: P.kwargs) -> R:
        error_type = ""
        try:
            return function(*args, **kwargs)
        except ComityError:
            # Comity's own errors, such as that of a lost database connection, quote no values.
            raise
        except Exception as exc:  # noqa: BLE001  # a value's own class may raise any exception
            error_type = type(exc).__name__
        raise build_unwritable_error("not_a_table", f"Cannot process the table ({error_type}).")

    return call_with_redaction


def is_table_source(value: object) -> bool:
    """Check whether a value is a table or can produce one, like a Polars `LazyFrame` or an Arrow batch reader."""
    return is_table(value) or is_lazy_frame(value) or is_batch_reader(value)


def is_batch_reader(value: object) -> bool:
    """Check whether a value is an Arrow `RecordBatchReader`, whose rows can be read only once."""
    return isinstance(value, pa.RecordBatchReader)


def is_lazy_frame(value: object) -> bool:
    """Check whether a value is a Polars `LazyFrame`, without importing Polars if the step hasn't imported it."""
    polars: Any = sys.modules.get("polars")
    return polars is not None and isinstance(value, polars.LazyFrame)


@redact_errors
def convert_to_arrow(value: object) -> Table:
    """Convert a value to an Arrow table. pandas index levels become columns, unless they are just row numbers.

    Raises:
        `UnwritableError`: if the value is not a table, its column names are not distinct strings, its index cannot be
            converted to columns, or a column contains values that Arrow cannot write.
    """
    if isinstance(value, pd.DataFrame):
        frame, layout = flatten_frame(value)
        validate_column_names(list(frame.columns), for_record=False)
        return with_layout(convert_frame_losslessly(frame), layout)
    if isinstance(value, pa.Table):
        table: Table = value
        validate_column_names(table.column_names, for_record=False)
        return replace_view_types(table)
    if is_lazy_frame(value):
        query: Any = value
        value = query.collect()
    if supports_arrow_stream(value) or is_batch_reader(value):
        if is_duckdb_relation(value):
            require_lossless_arrow_types(value)
        _reject_polars_only_types(value)
        streamed: Table = pa.table(value)
        validate_column_names(streamed.column_names, for_record=False)
        return replace_view_types(
            with_relation_type_markers(streamed, value) if is_duckdb_relation(value) else streamed
        )
    if value is None:
        raise build_unwritable_error(
            "not_a_table",
            "There is no value to write. Return a table, or annotate the function with -> None if it writes"
            " its own output.",
        )
    raise build_unwritable_error(
        "not_a_table",
        f"Expected a table, got {type(value).__name__}. Return a pandas DataFrame or an Arrow table, or use"
        " a different IO manager for this asset.",
    )


def _reject_polars_only_types(value: Any) -> None:
    """Raise `UnwritableError` if a Polars data frame has a column type that Arrow doesn't support.

    For the `Object` type, Arrow would receive the addresses of Python objects instead of their values.
    """
    polars: Any = sys.modules.get("polars")
    if polars is None or not isinstance(value, polars.DataFrame):
        return
    for name, data_type in value.schema.items():
        if match := _POLARS_ONLY.search(str(data_type)):
            message = (
                f"Column {name!r} has type {match[0]}, which exists only in Polars. Cast it to another type."
            )
            raise build_unwritable_error("column_not_writable", message, column=name)


def replace_view_types(table: Table) -> Table:
    """Cast a table's string view and binary view columns to the plain types that all readers and formats support."""
    for position, field in enumerate(table.schema):
        column, data_type = table.column(position), _normalize_field(field).type
        if data_type == field.type:
            continue
        if pa.types.is_dictionary(data_type):
            # Arrow can't cast a dictionary of views, which is how Polars exports categorical columns.
            parts = ((chunk.indices, chunk.dictionary.cast(data_type.value_type)) for chunk in column.chunks)
            chunks = [pa.DictionaryArray.from_arrays(*part, ordered=data_type.ordered) for part in parts]
            column = pa.chunked_array(chunks, data_type)
        else:
            column = column.cast(data_type)
        table = table.set_column(position, field.name, column)
    return table


@redact_errors
def serialize_table(table: Table, file_format: FileFormat) -> bytes:
    """Serialize a table to Parquet or CSV. Equal tables produce identical bytes, regardless of chunks and metadata.

    The only pandas metadata that is written is the column types.

    Raises:
        `UnwritableError`: if the format cannot represent a column.
    """
    try:
        return _encode_table(table, file_format)
    except ARROW_ERRORS:
        raise build_write_error(table, file_format) from None


def _encode_table(table: Table, file_format: FileFormat) -> bytes:
    if file_format == "csv":
        return csv_cells.serialize_table_to_csv(table)
    sink = io.BytesIO()
    plain = cast_to_schema(table, build_file_schema(table.schema, table))
    pq.write_table(plain, sink, compression="zstd", version="2.6", row_group_size=ROW_GROUP_ROWS)
    return sink.getvalue()


def build_file_schema(schema: Any, rows: Table) -> Any:
    """Return the Arrow schema to write to a Parquet file.

    `rows` is the whole table or its first row group, and supplies the categories of categorical columns.
    """
    metadata = (build_stored_metadata(schema) or {}) | build_type_hint_metadata(rows)
    return pa.schema(map(to_stored_field, normalize_fields(schema)), metadata=metadata or None)


def cast_to_schema(table: Table, schema: Any) -> Table:
    """Return a table with the column types and metadata of `schema`, combined into a single chunk."""
    columns = [
        pa.chunked_array(list(map(to_stored_values, column.chunks)), field.type)
        if has_special_categories(column.type)
        else column.cast(field.type)
        for column, field in zip(table.columns, schema, strict=True)
    ]
    return pa.Table.from_arrays(columns, schema=schema).combine_chunks()


def build_write_error(table: Table, file_format: FileFormat) -> UnwritableError:
    """Build the error for a table that couldn't be serialized, identifying the first column that fails on its own."""
    for position, field in enumerate(table.schema):
        try:
            _encode_table(table.select([position]), file_format)
        except ARROW_ERRORS:
            message = (
                f"Cannot write column {field.name!r} to a {file_format} file,"
                f" because {_suggest_conversion(field)}."
            )
            return build_unwritable_error("column_not_writable", message, column=field.name)
    column_types = ", ".join(f"{field.name} {field.type}" for field in table.schema)
    return build_unwritable_error(
        "column_not_writable",
        f"Cannot write this combination of columns to a {file_format} file: {column_types}",
    )


def _suggest_conversion(field: Any) -> str:
    data_type = field.type.value_type if pa.types.is_dictionary(field.type) else field.type
    if getattr(data_type, "extension_name", "") == "pandas.interval":
        return (
            'it contains intervals. Convert it with .astype("string"), or pass labels= to pd.cut or pd.qcut'
        )
    return f"its type is {field.type}. Convert it to another type, such as string"


@redact_errors
def parse_table(
    data: bytes, file_format: FileFormat, *, as_arrow: bool, bounds: ReadLimits | None = None
) -> object:
    """Parse verified Parquet or CSV bytes into a pandas DataFrame, or into an Arrow table if `as_arrow` is true.

    Raises:
        `UnwritableError`: if the bytes are not a valid table in that format, or the table exceeds `bounds`.
    """
    with translate_parse_errors(file_format):
        if file_format == "csv":
            if bounds is not None:
                _check_csv_size(data, bounds)
            frame = csv_cells.read_typed_frame(data)
            if not as_arrow:
                return frame
            table = csv_cells.with_nans(frame, data)
            return pa.Table.from_pandas(frame, preserve_index=False) if table is frame else table
        file = ParquetReader(pa.BufferReader(data))
        table = file.read() if bounds is None else _read_parquet_within_limits(file, bounds)
        return table if as_arrow else to_original_frame(table)


@redact_errors
def parse_written_table(data: bytes, file_format: FileFormat) -> Table:
    """Parse the bytes of a file into an Arrow table, without converting any values.

    This is for files that a step wrote directly. CSV cells are returned as strings.

    Raises:
        `UnwritableError`: if `data` is not a valid table in `file_format`, or two columns have the same name.
    """
    with translate_parse_errors(file_format):
        if file_format == "csv":
            names = csv_cells.read_csv_header(data)
            validate_column_names(names)
            return csv_cells.read_raw_csv_cells(data, names)
        table = ParquetReader(pa.BufferReader(data)).read()
        validate_column_names(get_column_names(table))
        return table


@dataclass(frozen=True, slots=True)
class CsvSummary:
    """A CSV table's column names and row count, and the values of the selected columns as strings."""

    names: tuple[str, ...]
    rows: int
    selected: Table


@redact_errors
def summarize_csv(data: bytes, columns: Iterable[str], *, adopted: bool = False) -> CsvSummary:
    """Read a CSV table's column names and row count, plus the values of the selected columns.

    Args:
        columns: the columns whose values to return. Names that aren't in the table are ignored.
        adopted: true if the step wrote the file directly, and false if Comity wrote it. If true, every column is read
            to confirm that the file is readable, and empty cells become null. If false, empty cells become empty
            strings when the values are checked against the permit.

    Raises:
        `UnwritableError`: if the bytes are not a valid CSV table, or two columns have the same name.
    """
    with translate_parse_errors("csv"):
        names = csv_cells.read_csv_header(data)
        validate_column_names(names)
        selected_names = sorted(set(columns) & set(names))
        table = csv_cells.read_csv_strings(
            data, names, names if adopted else selected_names, empty_is_none=adopted
        )
        return CsvSummary(tuple(names), table.num_rows, table.select(selected_names))


def _read_parquet_within_limits(file: ParquetReader, bounds: ReadLimits) -> Table:
    """Read a Parquet file in batches, and raise `UnwritableError` as soon as it exceeds `bounds`.

    The size is checked during the read, because a few compressed bytes can expand to any number of values.
    """
    rows = file.rows
    if bounds.rows is not None and rows != bounds.rows:
        raise build_unwritable_error(
            "rows_not_as_signed",
            f"The file declares {rows} rows, but its record specifies {bounds.rows}.",
            rows=rows,
        )
    _require_size_within_limit(rows * len(file.names) * CELL_BYTES_MIN, bounds)
    validate_column_names(file.names, for_record=False)
    # Arrow copies a row group's whole dictionary into every batch, so dictionary columns are read in larger batches.
    chunks: dict[str, list[Any]] = {name: [] for name in file.names}
    encoded = [field.name for field in file.schema if pa.types.is_dictionary(field.type)]
    plain = [field.name for field in file.schema if not pa.types.is_dictionary(field.type)]
    size = 0
    for names, batch_rows in ((plain, BATCH_ROWS), (encoded, ROW_GROUP_ROWS)):
        for batch in file.iter_batches(batch_rows, names) if names else ():
            size += batch.nbytes
            _require_size_within_limit(size, bounds)
            for name in names:
                chunks[name].append(batch[name])
    columns = [pa.chunked_array(chunks[field.name], field.type) for field in file.schema]
    return pa.Table.from_arrays(columns, schema=file.schema)


def _check_csv_size(data: bytes, bounds: ReadLimits) -> None:
    """Estimate a CSV table's size in memory, and raise `UnwritableError` if it exceeds `bounds`.

    Every line counts as having as many cells as the first line, because short lines are padded when they are read.
    """
    lines = data.count(b"\n") + data.count(b"\r")
    columns = data.partition(b"\n")[0].count(b",") + 1
    _require_size_within_limit(len(data) + lines * columns * CELL_BYTES_MIN, bounds)


def _require_size_within_limit(size: int, bounds: ReadLimits) -> None:
    if size > bounds.bytes_max:
        raise build_unwritable_error(
            "table_too_large",
            f"The table uses more than {bounds.bytes_max} bytes of memory, which is the limit for partner"
            " tables. To load it anyway, increase the IO manager's `partner_bytes_max`.",
            bytes_max=bounds.bytes_max,
        )


def get_float_types(schema: Any) -> dict[str, Any]:
    """Return the types of a table's floating-point columns by name, including those that are dictionary-encoded."""
    types: dict[str, Any] = {}
    for field in schema:
        kind = field.type.value_type if pa.types.is_dictionary(field.type) else field.type
        if pa.types.is_floating(kind):
            types[field.name] = kind
    return types


def get_column_names(table: Any) -> list[str]:
    return [str(name) for name in (table.column_names if isinstance(table, pa.Table) else table.columns)]


@contextmanager
def translate_parse_errors(file_format: FileFormat) -> Generator[None]:
    """Convert parser errors raised inside the context to an `UnwritableError` that reveals no data values."""
    hints: dict[FileFormat, str] = {
        "csv": "It must be UTF-8, and every row must have as many fields as the header.",
        "parquet": 'If it is a CSV file, set `format = "csv"`.',
    }
    try:
        yield
    except (pa.ArrowException, ValueError, OSError):
        name, setting = ("Parquet", "format") if file_format == "parquet" else ("CSV", "")
        raise FileFormatError(f"The file is not a valid {name} file.", hints[file_format], setting) from None


def validate_column_names(names: Sequence[object], *, for_record: bool = True) -> None:
    """Raise `UnwritableError` unless the column names are distinct strings that can be encoded as UTF-8.

    If `for_record` is true, the names must also fit in a materialization record: no name may be empty or too long, and
    there may not be too many names.
    """
    positions: dict[object, int] = {}
    for position, name in enumerate(names, 1):
        if problem := _explain_invalid_name(name, for_record=for_record):
            raise build_unwritable_error("columns_not_named", f"Column {position} {problem}")
        if name in positions:
            raise build_unwritable_error(
                "columns_not_named",
                f"Columns {positions[name]} and {position} are both named {name!r}. Rename one of them.",
            )
        positions[name] = position
    if for_record and len(positions) > COLUMNS_MAX:
        message = (
            f"The table has {len(positions)} columns, but a record can list at most {COLUMNS_MAX}. Split it"
            " into several tables."
        )
        raise build_unwritable_error("columns_not_named", message)


def _explain_invalid_name(name: object, *, for_record: bool) -> str:
    if not isinstance(name, str):
        type_name = type(name).__name__
        return (
            f"has the name {name!r}, which is of type {type_name} instead of a string. Convert the names with"
            " df.columns = df.columns.map(str)."
        )
    if _LONE_SURROGATE.search(name):
        return (
            f"has the name {name!a}, which contains a character that cannot be encoded as UTF-8. Rename the"
            " column."
        )
    if for_record and not name:
        return "has no name. Give it a name."
    if for_record and (length := len(escape_column_name(name))) > COLUMN_CHARS_MAX:
        return (
            f"has a name of {length} characters, but a record allows at most {COLUMN_CHARS_MAX}. Use a"
            " shorter name."
        )
    return ""


def get_child_fields(data_type: Any) -> list[Any]:
    """Return the child fields of a nested Arrow type. For a map, these are the key field and the value field."""
    if pa.types.is_map(data_type):
        return [data_type.key_field, data_type.item_field]
    return [data_type.field(index) for index in range(data_type.num_fields)]


def normalize_fields(schema: Any) -> list[Any]:
    """Return a schema's fields with metadata removed and view types replaced, at every nesting level."""
    return [_normalize_field(field) for field in schema]


def _normalize_field(field: Any) -> Any:
    """Return a field with its metadata removed and its view types replaced, at every nesting level.

    Nested metadata must be removed too, because Parquet stores the entire Arrow schema.
    """
    data_type = field.type
    inner = (
        [] if isinstance(data_type, pa.BaseExtensionType) else normalize_fields(get_child_fields(data_type))
    )
    if pa.types.is_struct(data_type):
        data_type = pa.struct(inner)
    elif pa.types.is_large_list(data_type):
        data_type = pa.large_list(inner[0])
    elif pa.types.is_list(data_type):
        data_type = pa.list_(inner[0])
    elif pa.types.is_fixed_size_list(data_type):
        data_type = pa.list_(inner[0], data_type.list_size)
    elif pa.types.is_map(data_type):
        data_type = pa.map_(*inner, keys_sorted=data_type.keys_sorted)
    elif pa.types.is_dictionary(data_type):
        data_type = pa.dictionary(
            data_type.index_type,
            _normalize_field(pa.field("", data_type.value_type)).type,
            ordered=data_type.ordered,
        )
    elif pa.types.is_string_view(data_type):
        data_type = pa.string()
    elif pa.types.is_binary_view(data_type):
        data_type = pa.binary()
    return pa.field(field.name, data_type, field.nullable)
