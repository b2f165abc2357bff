"""Compares the values, type, and category order of a column with the result of the same operation without Comity."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from datetime import timedelta
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from fidelity.conversions import Effect
from fidelity.tables import CATEGORIES


def find_column_difference(
    name: str, actual: pa.ChunkedArray, expected: pa.ChunkedArray, effects: Collection[Effect]
) -> str:
    """Describe the first difference that `effects` don't allow, or return an empty string."""
    if len(actual) != len(expected):
        return f"has {len(actual)} rows instead of {len(expected)}"
    has_values = any(part is not None for value in expected.to_pylist() for part in _iter_parts(value))
    if Effect.TEXT in effects:
        return _compare_text(actual, expected)
    actual_type = _normalize_type(actual.type)
    expected_type = _normalize_type(expected.type)
    if actual_type != expected_type and has_values and Effect.RETYPED in effects:
        actual = _cast_back(actual, expected_type)
    # Unlike `==`, the representation distinguishes `-0.0` from `0.0`, and finds NaN equal to itself.
    for actual_value, expected_value in zip(
        map(repr, actual.to_pylist()), map(repr, expected.to_pylist()), strict=True
    ):
        if actual_value != expected_value:
            return f"has {actual_value} instead of {expected_value}"
    if (
        actual_type != expected_type
        and Effect.RETYPED not in effects
        and (has_values or Effect.UNTYPED not in effects)
    ):
        return f"has type {actual_type} instead of {expected_type}"
    return _compare_order(name, actual, expected, effects) if name in CATEGORIES and has_values else ""


def _normalize_type(data_type: pa.DataType) -> pa.DataType:
    """Remove the differences between Arrow types that concern only the layout in memory, including dictionaries."""
    if pa.types.is_dictionary(data_type):
        return _normalize_type(data_type.value_type)
    if pa.types.is_list(data_type) or pa.types.is_large_list(data_type):
        return pa.list_(_normalize_type(data_type.value_type))
    if pa.types.is_struct(data_type):
        return pa.struct([(field.name, _normalize_type(field.type)) for field in data_type])
    layouts = {pa.large_string(): pa.string(), pa.string_view(): pa.string(), pa.large_binary(): pa.binary()}
    return layouts.get(data_type, data_type)


def _cast_back(column: pa.ChunkedArray, data_type: pa.DataType) -> pa.ChunkedArray:
    if getattr(data_type, "tz", None) and not column.type.tz:
        # Like Spark's `toPandas`, pandas gets the local time of the test's Spark session.
        return pc.assume_timezone(column, "Europe/Oslo").cast(data_type)
    if not pa.types.is_interval(column.type):
        return column.cast(data_type)
    durations = [
        value and timedelta(days=value.days, microseconds=value.nanoseconds // 1000)
        for value in column.to_pylist()
    ]
    return pa.chunked_array([durations], data_type)


def _iter_parts(value: Any) -> Iterator[Any]:
    if isinstance(value, (list, dict)):
        for part in value.values() if isinstance(value, dict) else value:
            yield from _iter_parts(part)
    else:
        yield value


def _compare_text(actual: pa.ChunkedArray, expected: pa.ChunkedArray) -> str:
    for text, value in zip(actual.to_pylist(), expected.to_pylist(), strict=True):
        parts = [str(part) for part in _iter_parts(value) if part is not None]
        if (text is None) != (value is None) or not all(part in text for part in parts):
            return f"has {text!r:.100} instead of {value!r:.100}"
    return ""


def _get_categories(column: pa.ChunkedArray) -> tuple[list[Any] | None, bool]:
    """Return a column's categories, or `None` if it has none, and whether they are ordered."""
    array = column.combine_chunks()
    array = array.values if isinstance(array, (pa.ListArray, pa.LargeListArray)) else array
    if not pa.types.is_dictionary(array.type):
        return None, False
    return array.dictionary.to_pylist(), array.type.ordered


def _compare_order(
    name: str, actual: pa.ChunkedArray, expected: pa.ChunkedArray, effects: Collection[Effect]
) -> str:
    categories, is_ordered = _get_categories(actual)
    expected_categories, should_be_ordered = _get_categories(expected)
    if is_ordered and categories != [category for category in CATEGORIES[name] if category in categories]:
        return f"has the order {categories}"
    if Effect.UNORDERED in effects:
        return ""
    if categories is None and expected_categories is not None:
        return "is no longer categorical"
    return "has lost its order without a warning" if should_be_ordered and not is_ordered else ""
