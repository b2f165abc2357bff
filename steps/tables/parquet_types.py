"""Saves and restores the types that Parquet would lose: non-string categories, and times with second precision.

A file contains plain values, which any reader understands, and type hints in its metadata. The hints are always derived
from the table that is being written, after its permit has been applied. A reader uses a hint only if it changes no
value.
"""

from __future__ import annotations

import contextlib
import importlib
from collections.abc import Callable, Iterable
from typing import Annotated, Any, Final

import msgspec

pa: Any = importlib.import_module("pyarrow")
pc: Any = importlib.import_module("pyarrow.compute")

TYPE_HINTS_KEY: Final = b"comity.types"
_CATEGORIES_MAX: Final = 100_000
"""Every reader parses the file's footer, so a column with more categories is stored without a hint."""


class _TypeHint(msgspec.Struct, frozen=True, omit_defaults=True):
    in_seconds: bool = False
    categories: list[Annotated[list[str | None], msgspec.Meta(max_length=_CATEGORIES_MAX)]] = []
    """A single list of the categories, in order. Interval categories have two lists, for their left and right bounds.
    """
    is_ordered: bool = False
    has_integer_ends: bool = False


def is_interval(data_type: Any) -> bool:
    return getattr(data_type, "extension_name", "") == "pandas.interval"


def is_plain_extension_type(data_type: Any) -> bool:
    """Check whether an Arrow type is a UUID, period, or interval extension type.

    Unlike other extension types, these contain no information other than their values.
    """
    name = getattr(data_type, "extension_name", "")
    if name in ("pandas.period", "pandas.interval"):
        with contextlib.suppress(TypeError, ValueError, NotImplementedError):
            return bool(
                data_type.to_pandas_dtype()
                and pa.types.is_primitive(getattr(data_type, "subtype", data_type.storage_type))
            )
    return name == "arrow.uuid"


def unify_categories(column: Any) -> Any:
    """Combine the chunks of a dictionary-encoded Arrow column into one array with a single dictionary.

    If all chunks have equal dictionaries, their indices are concatenated directly. This avoids Arrow's
    `unify_dictionaries`, which fails for dictionaries of intervals even if they are equal.
    """
    chunks = [chunk for chunk in column.chunks if len(chunk)] or column.chunks or [pa.nulls(0, column.type)]
    if all(chunk.dictionary.equals(chunks[0].dictionary) for chunk in chunks[1:]):
        indices = pa.concat_arrays([chunk.indices for chunk in chunks])
        return pa.DictionaryArray.from_arrays(indices, chunks[0].dictionary, ordered=column.type.ordered)
    return column.unify_dictionaries().combine_chunks()


def has_special_categories(data_type: Any) -> bool:
    """Check whether an Arrow type is a dictionary whose value type would be lost in Parquet or pandas.

    This applies if the values have a time zone, or have a UUID, period, or interval extension type.
    """
    if not pa.types.is_dictionary(data_type):
        return False
    return is_plain_extension_type(data_type.value_type) or bool(getattr(data_type.value_type, "tz", None))


def to_stored_field(field: Any) -> Any:
    return (
        field.with_type(to_stored_values(pa.nulls(0, field.type)).type)
        if has_special_categories(field.type)
        else field
    )


def to_stored_values(array: Any) -> Any:
    """Decode a dictionary array of extension or time zone-aware values to the plain values to store in Parquet.

    Integer interval bounds become floats, because pandas misreads a missing integer interval.
    """
    categories = array.dictionary
    if _has_integer_bounds(categories.type):
        categories = _cast_interval_bounds(categories, pa.float64())
    return categories.take(array.indices)


def _has_integer_bounds(data_type: Any) -> bool:
    return is_interval(data_type) and bool(pa.types.is_integer(data_type.subtype))


def _cast_interval_bounds(intervals: Any, subtype: Any) -> Any:
    data_type = intervals.type.__class__(subtype, intervals.type.closed)
    return data_type.wrap_array(intervals.storage.cast(data_type.storage_type))


def build_type_hint_metadata(table: Any) -> dict[str, str]:
    """Return the schema metadata that `apply_type_hints` needs to restore a table's types. Most tables need none."""
    hints = {
        name: hint for name in table.column_names if (hint := _build_type_hint(table[name])) != _TypeHint()
    }
    return {TYPE_HINTS_KEY.decode(): msgspec.json.encode(hints).decode()} if hints else {}


def _build_type_hint(column: Any) -> _TypeHint:
    is_dictionary = pa.types.is_dictionary(column.type)
    data_type = column.type.value_type if is_dictionary else column.type
    in_seconds = (pa.types.is_timestamp(data_type) or pa.types.is_time32(data_type)) and data_type.unit == "s"
    if is_dictionary and _can_store_categories(data_type):
        with contextlib.suppress(pa.ArrowException):
            if len(categories := unify_categories(column).dictionary) <= _CATEGORIES_MAX:
                lists = [part.cast(pa.string()).to_pylist() for part in split_into_primitives(categories)]
                return _TypeHint(in_seconds, lists, column.type.ordered, _has_integer_bounds(data_type))
    return _TypeHint(in_seconds)


def _can_store_categories(data_type: Any) -> bool:
    return bool(
        pa.types.is_primitive(data_type)
        or pa.types.is_decimal(data_type)
        or is_plain_extension_type(data_type)
    )


def split_into_primitives(array: Any) -> list[Any]:
    """Split an array into primitive arrays that Arrow can hash and print exactly.

    Intervals become one array per bound, and times become integers.
    """
    if is_interval(array.type):
        return [part for end in array.storage.flatten() for part in split_into_primitives(end)]
    if isinstance(array.type, pa.BaseExtensionType):
        return [array.storage]
    return [array.view(f"int{array.type.bit_width}") if pa.types.is_temporal(array.type) else array]


def _join_primitives(parts: list[Any], data_type: Any) -> Any:
    """Rebuild an array of type `data_type` from the primitive arrays that `split_into_primitives` returned."""
    if is_interval(data_type):
        ends = [part.view(data_type.subtype) for part in parts]
        return data_type.wrap_array(pa.StructArray.from_arrays(ends, fields=list(data_type.storage_type)))
    return (
        data_type.wrap_array(parts[0])
        if isinstance(data_type, pa.BaseExtensionType)
        else parts[0].view(data_type)
    )


def read_type_hints(schema: Any) -> dict[str, _TypeHint]:
    """Return the type hints in an Arrow schema's metadata by column name, or none if they are malformed."""
    metadata: dict[bytes, bytes] = schema.metadata or {}
    try:
        return msgspec.json.decode(metadata.get(TYPE_HINTS_KEY, b"{}"), type=dict[str, _TypeHint])
    except (ValueError, RecursionError, msgspec.DecodeError):
        return {}


def apply_type_hints(table: Any) -> Any:
    """Restore a table's types from the hints in its metadata, and remove the hints.

    Hints that are malformed or don't fit the values are ignored.
    """
    metadata: dict[bytes, bytes] = table.schema.metadata or {}
    if TYPE_HINTS_KEY not in metadata:
        return table
    hints = read_type_hints(table.schema)
    del metadata[TYPE_HINTS_KEY]
    for position, field in enumerate(table.schema):
        if field.name in hints and _can_store_categories(field.type):
            with contextlib.suppress(pa.ArrowException, TypeError, ValueError):
                column = _restore_column(table.column(position), hints[field.name])
                table = table.set_column(position, field.with_type(column.type), column)
    return table.replace_schema_metadata(metadata)


def has_unused_hints(schema: Any, read_batches: Callable[[list[str]], Iterable[Any]]) -> bool:
    """Check whether a file's type hints mention a column that it lacks, or a category that none of its rows uses."""
    metadata: dict[bytes, bytes] = schema.metadata or {}
    for name, hint in msgspec.json.decode(
        metadata.get(TYPE_HINTS_KEY, b"{}"), type=dict[str, _TypeHint]
    ).items():
        if name not in schema.names:
            return True
        unused = [set(texts) - {None} for texts in hint.categories]
        batches = iter(read_batches([name]))
        while any(unused):
            if (batch := next(batches, None)) is None:
                return True
            column = _restore_column(batch[name], _TypeHint(hint.in_seconds))
            for texts, part in zip(
                unused, split_into_primitives(pa.concat_arrays(column.chunks)), strict=True
            ):
                # Integer bounds of intervals are stored as floats.
                values = part.cast(pa.int64()) if hint.has_integer_ends else part
                texts.difference_update(pc.unique(values.cast(pa.string())).to_pylist())
    return False


def _restore_column(column: Any, hint: _TypeHint) -> Any:
    if hint.in_seconds and pa.types.is_timestamp(column.type):
        column = column.cast(pa.timestamp("s", column.type.tz))
    elif hint.in_seconds and pa.types.is_time32(column.type):
        column = column.cast(pa.time32("s"))
    if not hint.categories:
        return column
    parts = split_into_primitives(pa.concat_arrays(column.chunks or [pa.nulls(0, column.type)]))
    category_parts = [
        pa.array(texts, pa.string()).cast(part.type)
        for texts, part in zip(hint.categories, parts, strict=True)
    ]
    indices = pc.index_in(
        _encode_as_integers(parts, category_parts), _encode_as_integers(category_parts, category_parts)
    )
    categories = _join_primitives(category_parts, column.type)
    if hint.has_integer_ends and is_interval(column.type):
        categories = _cast_interval_bounds(categories, pa.int64())
    in_pandas = pa.table({"": categories}).to_pandas()[""]
    if indices.null_count != column.null_count or in_pandas.hasnans or not in_pandas.is_unique:
        return column
    return pa.DictionaryArray.from_arrays(indices, categories, ordered=hint.is_ordered)


def _encode_as_integers(parts: list[Any], category_parts: list[Any]) -> Any:
    """Encode values that have several parts, such as an interval's two bounds, as one integer each.

    `parts` has one array per part, and `category_parts` has a list of allowed values for each part. Each part of a
    value is looked up in the corresponding list, and the positions found are combined into one integer. The integer is
    null if any lookup fails.
    """
    numbers = pa.scalar(0, pa.int64())
    for part, category_values in zip(parts, category_parts, strict=True):
        numbers = pc.add(pc.multiply(numbers, len(category_values)), pc.index_in(part, category_values))
    return numbers
