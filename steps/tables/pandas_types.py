"""Converts pandas DataFrames to Arrow and back, preserving pandas dtypes and rejecting mixed-type columns.

Arrow types are less specific than pandas dtypes. For example, an Arrow integer column could have been `int64`, `Int64`,
or `object` in pandas. The `pandas` entry in the schema metadata records the original dtype. When a table is written to
a file, that entry keeps only the dtypes that would otherwise be lost on reading. All other pandas metadata is omitted,
because it may contain withheld data.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import importlib
import json
from collections.abc import Iterable, Mapping
from datetime import date, datetime, time
from itertools import accumulate
from typing import Any, Final, cast

import msgspec

from comity.steps.tables.duckdb_types import ENUM, TYPE_MARKERS_KEY, read_type_markers, with_type_markers
from comity.steps.tables.formats import UnwritableError, build_unwritable_error
from comity.steps.tables.frame_layout import LAYOUT_KEY, read_layout, restore_frame
from comity.steps.tables.parquet_types import (
    TYPE_HINTS_KEY,
    apply_type_hints,
    has_special_categories,
    unify_categories,
)

# pyarrow has no type hints, so it is imported as `Any`. Only whole tables are passed out of this module.
pa: Any = importlib.import_module("pyarrow")
pc: Any = importlib.import_module("pyarrow.compute")
pd: Any = importlib.import_module("pandas")
# Make pandas register its extension types. Otherwise, Arrow reads periods and intervals as numbers.
pa.array(pd.PeriodIndex([], freq="D"))

STRING_TYPES: Final = (pa.string(), pa.large_string())
_NULLABLE_DTYPES: Final = {
    **{f"{sign}int{bits}": f"{sign.upper()}Int{bits}" for sign in ("", "u") for bits in (8, 16, 32, 64)},
    "float": "Float32",
    "double": "Float64",
    "bool": "boolean",
    "string": "string",
    "large_string": "string",
}
"""The nullable pandas dtype for each Arrow type name."""
TABLE_KIND_KEY: Final = b"comity.table"
"""The metadata key that stores the table class that a step returned, if it isn't a pandas DataFrame."""
_ARROW_COLUMNS_KEY: Final = b"comity.arrow_columns"
"""The metadata key that lists, as JSON, the columns that had an `ArrowDtype` in pandas."""
STORED_METADATA_KEYS: Final = frozenset(
    {b"pandas", TABLE_KIND_KEY, _ARROW_COLUMNS_KEY, TYPE_MARKERS_KEY, LAYOUT_KEY, TYPE_HINTS_KEY}
)
"""All of the metadata keys that Comity writes to a Parquet file."""

ARROW_ERRORS: Final = (pa.ArrowException, TypeError, ValueError, OverflowError)
"""The errors that Arrow and pandas raise when a conversion fails. Their messages contain data values, so they are never
shown. Otherwise a withheld value could reach Dagster's event log.
"""
_COERCING_TYPE_KEYWORDS: Final = ("date", "time", "duration", "binary")
"""Substrings that identify the Arrow types to which Arrow silently coerces values of other types."""
_DATE_TYPE_NAMES: Final = {"date", "datetime", "datetime64", "Timestamp"}
_CONTAINERS: Final = {"list", "tuple", "set", "dict", "ndarray"}
_REPORTED_TYPES_MAX: Final = 8
"""The maximum number of value types to list in an error message."""


def drop_row_number_columns(table: Any) -> Any:
    """Drop the row-number columns that pandas writes to a Parquet file after rows were filtered or sorted."""
    metadata: dict[str, Any] = table.schema.pandas_metadata or {}
    index: list[Any] = metadata.get("index_columns", [])
    unnamed = [name for name in index if isinstance(name, str) and name.startswith("__index_level_")]
    return table.drop_columns(
        [name for name in unnamed if pa.types.is_integer(table.schema.field(name).type)]
    )


def _convert_frame(frame: Any) -> Any:
    """Convert a DataFrame to an Arrow table without its index, listing its `ArrowDtype` columns in the metadata."""
    table = pa.Table.from_pandas(_densify_sparse_columns(frame), preserve_index=False)
    arrow_columns = [name for name, dtype in frame.dtypes.items() if isinstance(dtype, pd.ArrowDtype)]
    table = table.replace_schema_metadata(
        {**table.schema.metadata, _ARROW_COLUMNS_KEY: json.dumps(arrow_columns)}
    )
    return with_type_markers(
        table, {name: [ENUM] for name, dtype in frame.dtypes.items() if _has_custom_category_order(dtype)}
    )


def _has_custom_category_order(dtype: Any) -> bool:
    """Check whether a dtype is an unordered categorical whose string categories aren't in alphabetical order.

    pandas sorts such a column by category, although Arrow records no order for it.
    """
    if not isinstance(dtype, pd.CategoricalDtype) or dtype.ordered:
        return False
    return bool(dtype.categories.inferred_type == "string" and not dtype.categories.is_monotonic_increasing)


def _densify_sparse_columns(frame: Any) -> Any:
    """Convert a DataFrame's sparse columns, which Arrow doesn't support, to dense columns with the same values."""
    sparse = [name for name, dtype in frame.dtypes.items() if isinstance(dtype, pd.SparseDtype)]
    return frame.astype({name: frame[name].dtype.subtype for name in sparse}) if sparse else frame


def get_schema_metadata(schema: Any) -> dict[bytes, bytes]:
    metadata: dict[bytes, bytes] | None = schema.metadata
    return metadata or {}


def build_stored_metadata(schema: Any) -> dict[str, str] | None:
    """Return the part of an Arrow schema's metadata to store with a table, or `None` if there is nothing to store.

    These entries are kept:

    - The table's Python class, such as `polars.DataFrame`.
    - The description of its original pandas index and column labels.
    - The type information that Arrow can't express.
    """
    entries = _index_column_entries(schema.pandas_metadata)
    described_fields = [(field, entries[field.name]) for field in schema if field.name in entries]
    columns = [
        _build_column_entry(field, entry["numpy_type"])
        for field, entry in described_fields
        if _has_nullable_dtype(entry, field)
    ]
    listed = json.loads(get_schema_metadata(schema).get(_ARROW_COLUMNS_KEY, b"[]"))
    arrow_columns = [name for name in schema.names if name in listed]
    kind_entry = (
        {TABLE_KIND_KEY.decode(): schema.metadata[TABLE_KIND_KEY].decode()}
        if TABLE_KIND_KEY in get_schema_metadata(schema)
        else {}
    )
    stored = _build_pandas_metadata({}, columns) if columns else {}
    if markers := {
        name: leaves for name, leaves in read_type_markers(schema.metadata).items() if name in schema.names
    }:
        stored[TYPE_MARKERS_KEY.decode()] = json.dumps(markers, sort_keys=True)
    if (layout := read_layout(schema)) is not None:
        stored[LAYOUT_KEY.decode()] = msgspec.json.encode(
            msgspec.structs.replace(layout, is_stored=True)
        ).decode()
    return {
        **kind_entry,
        **({_ARROW_COLUMNS_KEY.decode(): json.dumps(arrow_columns)} if arrow_columns else {}),
        **stored,
    } or None


def convert_to_pandas(table: Any) -> Any:
    """Convert an Arrow table to a pandas DataFrame, using the dtypes that its metadata specifies.

    An integer column with no saved dtype gets a NumPy dtype. If it has nulls, it gets a nullable pandas dtype instead,
    because NumPy integers can't be missing and floats would round large values.
    """
    metadata: dict[str, Any] = table.schema.pandas_metadata or {}
    entries = _index_column_entries(metadata)
    arrow_columns = set(json.loads(get_schema_metadata(table.schema).get(_ARROW_COLUMNS_KEY, b"[]")))
    converted: dict[int, Any] = {}
    for position, (field, column) in enumerate(zip(table.schema, table.columns, strict=True)):
        entry = entries.get(field.name, _build_column_entry(field, ""))
        is_arrow_dtype = field.name in arrow_columns or str(entry["numpy_type"]).endswith("[pyarrow]")
        array = pd.arrays.ArrowExtensionArray(column) if is_arrow_dtype else _convert_exactly(column)
        if array is not None:
            converted[position] = array
            table = table.set_column(position, field.name, pa.nulls(len(column)))
            entries.pop(field.name, None)
        elif pa.types.is_integer(field.type) and column.null_count and not _has_nullable_dtype(entry, field):
            entries[field.name] = {**entry, "numpy_type": _NULLABLE_DTYPES[str(field.type)]}
    if entries or converted:
        table = table.replace_schema_metadata(_build_pandas_metadata(metadata, list(entries.values())))
    # Integers nested in lists and structs can't have a nullable dtype, so convert them to objects if they have nulls.
    frame = table.to_pandas(integer_object_nulls=True)
    for position, column in converted.items():
        frame.isetitem(position, column)
    return frame


def to_original_frame(table: Any) -> Any:
    """Convert a stored table to pandas, with its original categories, index, and column labels."""
    return restore_frame(convert_to_pandas(apply_type_hints(table)), read_layout(table.schema))


def _convert_exactly(column: Any) -> Any:
    """Return a pandas array for a column whose values `to_pandas` would change, or `None` for any other column."""
    dtype = column.type
    if _has_nanoseconds(column):
        return pd.arrays.ArrowExtensionArray(column)
    # Older releases of Arrow can't convert unsigned dictionary indices, which DuckDB uses for enums.
    is_unsigned = pa.types.is_dictionary(dtype) and pa.types.is_unsigned_integer(dtype.index_type)
    if has_special_categories(dtype) or is_unsigned:
        array = unify_categories(column)
        categories = pd.Index(convert_to_pandas(pa.table({"": array.dictionary}))[""]).rename(None)
        return pd.Categorical.from_codes(
            array.indices.cast(pa.int64()).fill_null(-1).to_numpy(), categories, dtype.ordered
        )
    return pd.array(column.to_pylist(), object) if dtype == pa.uuid() else None


def _has_nanoseconds(column: Any) -> bool:
    """Check whether a column has times of day with nanoseconds, which Python's `time` can't represent."""
    if not (pa.types.is_time64(column.type) and column.type.unit == "ns"):
        return False
    truncated = column.cast(pa.time64("us"), safe=False).cast(column.type)
    return not truncated.equals(column)


def _has_nullable_dtype(entry: Mapping[str, Any], field: Any) -> bool:
    """Check whether a column's saved pandas metadata specifies a nullable dtype, such as `Int64`.

    The dtype must also match the column's current Arrow type, because the metadata is stale if the column has been
    cast.
    """
    return bool(entry["numpy_type"] == _NULLABLE_DTYPES.get(str(field.type)))


def _index_column_entries(metadata: Mapping[str, Any] | None) -> dict[str, dict[str, Any]]:
    """Return the per-column entries of pandas metadata, keyed by the column's Arrow field name."""
    return {entry.get("field_name", entry["name"]): entry for entry in (metadata or {}).get("columns", [])}


def _build_column_entry(field: Any, dtype: str) -> dict[str, Any]:
    return {
        "name": field.name,
        "field_name": field.name,
        "pandas_type": str(field.type),
        "numpy_type": dtype,
        "metadata": None,
    }


def _build_pandas_metadata(metadata: Mapping[str, Any], columns: list[dict[str, Any]]) -> dict[str, str]:
    return {"pandas": json.dumps({"index_columns": [], "column_indexes": [], **metadata, "columns": columns})}


def list_free_form_metadata(schema: Any) -> list[bytes]:
    """Return the keys of the Arrow schema metadata that neither pandas nor Comity uses to describe types."""
    return [key for key in get_schema_metadata(schema) if key != b"pandas" and not key.startswith(b"comity")]


def strip_sensitive_metadata(table: Any) -> Any:
    """Remove the metadata that could contain withheld values from an Arrow table.

    Three things are removed:

    - The pandas `attrs`.
    - Comity's hints for restoring column types, such as lists of categories.
    - The level names of the pandas column index (`DataFrame.columns.names`).
    """
    layout = read_layout(table.schema)
    removed = (b"PANDAS_ATTRS", TYPE_HINTS_KEY, LAYOUT_KEY)
    metadata = {key: value for key, value in get_schema_metadata(table.schema).items() if key not in removed}
    if layout is not None:
        metadata[LAYOUT_KEY] = msgspec.json.encode(msgspec.structs.replace(layout, axes=[]))
    if (pandas_metadata := table.schema.pandas_metadata) is not None:
        metadata[b"pandas"] = json.dumps({**pandas_metadata, "attributes": {}}).encode()
    return table.replace_schema_metadata(metadata or None)


def concatenate_string_bytes(texts: Any) -> bytes:
    """Return the concatenated bytes of a column of strings, which are much faster to search than each string.

    The result may include leftover bytes in the place of a null.
    """
    if isinstance(texts, pa.ChunkedArray):
        return b"".join(map(concatenate_string_bytes, texts.chunks))
    if not len(texts):
        return b""
    if texts.type not in (pa.large_string(), pa.large_binary()):
        texts = texts.cast(pa.large_binary())
    _, offsets, data = texts.buffers()
    bounds = pa.Array.from_buffers(pa.int64(), len(texts) + 1, [None, offsets], offset=texts.offset)
    return bytes((data or b"")[bounds[0].as_py() : bounds[-1].as_py()])


def may_contain_any(texts: Any, characters: bytes) -> bool:
    """Check quickly for some ASCII characters, so that a search of each string can be skipped if none occurs."""
    if isinstance(texts, pa.ChunkedArray):
        return any(may_contain_any(chunk, characters) for chunk in texts.chunks)
    data = concatenate_string_bytes(texts)
    return any(character in data for character in characters)


def decode_dictionary(column: Any) -> Any:
    """Decode a dictionary-encoded column to its plain values. Other columns are returned unchanged."""
    if isinstance(column, pa.ChunkedArray) and has_special_categories(column.type):
        return pa.chunked_array(
            [chunk.dictionary_decode() for chunk in column.chunks], column.type.value_type
        )
    return column.cast(column.type.value_type) if pa.types.is_dictionary(column.type) else column


def convert_frame_losslessly(frame: Any) -> Any:
    """Convert a DataFrame to an Arrow table without its index, and verify that no value changes.

    For an object column, Arrow infers the type from the first values and coerces the rest. If the first value is a
    date, for example, it drops the time of day from the others. Every value that could change is therefore compared
    with its original.

    Raises:
        `UnwritableError`: if a column contains values that Arrow cannot write or would change.
    """
    try:
        table = _convert_frame(frame)
    except ARROW_ERRORS:
        table = _convert_frame_with_maps(_densify_sparse_columns(frame))
    for name, column in zip(table.column_names, table.columns, strict=True):
        if frame[name].dtype != object or pa.types.is_map(column.type):
            continue
        may_change = any(word in str(column.type) for word in _COERCING_TYPE_KEYWORDS)
        if may_change and not all(map(_is_value_preserved, frame[name], column.to_pylist())):
            raise _build_mixed_types_error(name, frame[name])
    return table


def _convert_frame_with_maps(frame: Any) -> Any:
    """Convert a DataFrame to Arrow, turning columns of key-value pair lists into maps.

    Any other column that Arrow can't convert raises `UnwritableError`.
    """
    maps: dict[str, Any] = {}
    for name in frame.columns:
        if (problem := _find_conversion_error(name, frame[name])) is not None:
            try:
                maps[name] = _build_map_array(name, frame[name].tolist())
            except ARROW_ERRORS:
                raise problem from None
    try:
        table = _convert_frame(frame.assign(**dict.fromkeys(maps)))
    except ARROW_ERRORS:
        raise build_unwritable_error(
            "column_not_writable", "One of the columns cannot be converted to Arrow."
        ) from None
    for name, column in maps.items():
        table = table.set_column(table.column_names.index(name), name, column)
    return table


def _build_map_array(name: str, cells: list[Any]) -> Any:
    """Convert lists of key-value pairs to an Arrow map array.

    Raises:
        TypeError: if the cells are not lists of pairs.
        `UnwritableError`: if the keys or the values have no common type.
    """
    rows: list[Any] = [None if pd.api.types.is_scalar(cell) and pd.isna(cell) else cell for cell in cells]
    if not all(row is None or (type(row) is list and all(map(_is_pair, row))) for row in rows):
        raise TypeError
    pairs = [pair for row in rows if row for pair in row]
    try:
        keys, items = (
            convert_frame_losslessly(pd.DataFrame({name: pd.Series(side, dtype=object)}))
            .column(0)
            .combine_chunks()
            for side in zip(*pairs, strict=True)
        )
    except UnwritableError:
        keys = items = None
    repeats = (len(row) > len({repr(key) for key, _ in row}) for row in rows if row)
    if keys is None or keys.null_count or any(repeats):
        raise _build_column_error(
            name,
            f"Cannot write column {name!r}, which contains lists of key-value pairs (the way pandas"
            " represents a map). The keys must share one type and be unique within each list, and the"
            " values must share one type. Alternatively, put each pair in its own row with"
            f" df.explode({name!r}).",
        )
    starts = accumulate((len(row or ()) for row in rows), initial=0)
    offsets = [None if row is None else start for row, start in zip([*rows, ()], starts, strict=True)]
    return pa.MapArray.from_arrays(pa.array(offsets, pa.int32()), keys, items)


def _is_pair(value: Any) -> bool:
    return type(value) is tuple and len(cast("tuple[object, ...]", value)) == len(("key", "value"))


def _is_value_preserved(original: object, converted: object) -> bool:
    """Check whether a value survived conversion to Arrow unchanged.

    A value that was converted to `None` counts as unchanged.
    """
    if isinstance(converted, dict):
        fields = cast("Mapping[object, object]", original)
        return all(
            _is_value_preserved(fields.get(name), inner)
            for name, inner in cast("dict[object, object]", converted).items()
        )
    if isinstance(converted, list):
        return all(
            map(_is_value_preserved, cast("Iterable[object]", original), cast("list[object]", converted))
        )
    # A datetime at midnight is equivalent to its date.
    return converted is None or bool(
        original == converted or (type(converted) is date and original == datetime.combine(converted, time()))
    )


def _find_conversion_error(name: str, column: Any) -> UnwritableError | None:
    try:
        pa.Array.from_pandas(column)
    except UnicodeError:
        return _build_column_error(
            name,
            f"Cannot write column {name!r}, because a string contains a character that cannot be encoded as"
            " UTF-8, such as half of a truncated emoji. Replace such characters with"
            f" df[{name!r}].str.encode('utf-8', 'replace').str.decode('utf-8').",
        )
    except ARROW_ERRORS:
        return _build_mixed_types_error(name, column)
    return None


def _build_mixed_types_error(name: str, column: Any) -> UnwritableError:
    """Build the error for a column whose values have no common type, without revealing any of the values."""
    type_names = sorted(set(map(_describe_value_type, column)) - {"NoneType", "NaTType"})
    if any(type_name.endswith("zone") for type_name in type_names):
        remedy = "Make the values either all time zone-aware or all naive."
    elif {type_name.partition(" ")[0] for type_name in type_names} <= _DATE_TYPE_NAMES:
        remedy = f"Convert the column to a single type with pd.to_datetime(df[{name!r}])."
    elif type_names == ["int"]:
        # Integers lack a common type only if they are too large for it.
        remedy = f"Convert the column to UInt64, or to strings with df[{name!r}].astype(str)."
    elif set(type_names) <= _CONTAINERS:
        remedy = (
            "Use a single type for the nested values, or convert the column to strings with"
            f" df[{name!r}].astype(str)."
        )
    else:
        remedy = f"Convert the column to a single type, for example to strings with df[{name!r}].astype(str)."
    found_types = ", ".join(type_names[:_REPORTED_TYPES_MAX])
    return _build_column_error(
        name,
        f"Cannot write column {name!r}, because no Arrow type can represent all of its values (found:"
        f" {found_types}). {remedy}",
    )


def _describe_value_type(value: object) -> str:
    """Return a value's type name, and mention a time zone or nanoseconds, which Arrow could lose."""
    zone = " with a time zone" if getattr(value, "tzinfo", None) is not None else ""
    return type(value).__name__ + (zone or (" with nanoseconds" if getattr(value, "nanosecond", 0) else ""))


def _build_column_error(name: str, message: str) -> UnwritableError:
    parameters: dict[str, Any] = {"column": name} if name else {}
    return build_unwritable_error("column_not_writable", message, **parameters)
