"""Lists and transforms the *leaves* of an Arrow column, which are the scalar arrays in its lists, structs, and maps.

A column that isn't nested is its own leaf. Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import count
from typing import Any

import numpy as np

from comity.steps.tables.arrow import get_child_fields, pa, pc


def get_nesting_kind(data_type: Any) -> str:
    """Return DuckDB's name for a nested Arrow type (`struct`, `map`, `array`, or `list`), or `""` for a scalar."""
    types = pa.types
    if types.is_struct(data_type):
        return "struct" if data_type.num_fields else ""
    if types.is_map(data_type):
        return "map"
    if types.is_fixed_size_list(data_type):
        return "array"
    lists = (types.is_list, types.is_large_list, types.is_list_view, types.is_large_list_view)
    return "list" if any(predicate(data_type) for predicate in lists) else ""


def list_leaf_types(data_type: Any) -> list[Any]:
    """Return the scalar types nested in an Arrow type, in the order in which `map_leaves` numbers them."""
    if not get_nesting_kind(data_type):
        return [data_type]
    return [leaf for field in get_child_fields(data_type) for leaf in list_leaf_types(field.type)]


def map_leaves(column: Any, transform: Callable[[Any, int], Any]) -> Any:
    """Apply `transform` to each array of scalars in a possibly nested Arrow column, and return the new column.

    Each such array, for example one field of a struct, is called a leaf. `transform` is called for every leaf of every
    chunk, with the leaf's values and the leaf's position in the column's type. It never sees values that Arrow stores
    but doesn't expose, such as those under a null row or outside a slice.
    """
    chunks = column.chunks or [pa.nulls(0, column.type)]
    return pa.chunked_array([_map_array_leaves(chunk, transform, count()) for chunk in chunks])


def _map_array_leaves(array: Any, transform: Callable[[Any, int], Any], leaf_indices: Iterator[int]) -> Any:
    data_type = array.type
    nesting = get_nesting_kind(array.type)
    if not nesting:
        return transform(array, next(leaf_indices))
    missing = array.is_null()
    if nesting == "struct":
        fields = [_map_array_leaves(child, transform, leaf_indices) for child in array.flatten()]
        return pa.StructArray.from_arrays(fields, [field.name for field in data_type], mask=missing)
    if nesting == "map":
        array = pa.ListArray.from_buffers(
            pa.list_(data_type.field(0)),
            len(array),
            array.buffers()[:2],
            offset=array.offset,
            children=[array.values],
        )
    ends = np.concatenate([[0], np.cumsum(pc.list_value_length(array).fill_null(0).to_numpy())])
    # A null offset makes the list null.
    offsets = pa.array(ends, pa.int32(), mask=np.append(missing.to_numpy(zero_copy_only=False), False))
    if nesting == "map":
        keys, items = (
            _map_array_leaves(child, transform, leaf_indices) for child in array.flatten().flatten()
        )
        return pa.MapArray.from_arrays(offsets, keys, items)
    lists = pa.ListArray.from_arrays(offsets, _map_array_leaves(array.flatten(), transform, leaf_indices))
    is_same = nesting == "array" and lists.type.value_type == data_type.value_type
    return array if is_same and lists.values.equals(array.flatten()) else lists
