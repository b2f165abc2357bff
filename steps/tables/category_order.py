"""Merges the categories of several partitions without inventing an order, and passes ordered categories to DuckDB.

A restricted partition lists only the categories that its rows use, because the others may be withheld values. Even the
positions of the remaining categories would reveal something about the others, so they aren't stored either. The
writer's order can therefore be recovered only if the partitions' lists overlap enough to determine it.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import graphlib
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from itertools import count, pairwise
from typing import Any

import msgspec

from comity.steps.tables.arrow import Table, pa, pc
from comity.steps.tables.duckdb_types import (
    ENUM,
    NESTED_TYPE_IDS,
    TYPE_MARKERS_KEY,
    get_child_types,
    quote_identifier,
    quote_literal,
    read_type_markers,
    with_type_markers,
)
from comity.steps.tables.leaves import list_leaf_types, map_leaves
from comity.steps.tables.pandas_types import STRING_TYPES, get_schema_metadata
from comity.steps.tables.parquet_types import TYPE_HINTS_KEY, read_type_hints


def merge_category_orders[C: Hashable](orders: Iterable[Sequence[C]], categories: set[C]) -> list[C] | None:
    """Merge the category orders of several partitions into a single order of `categories`.

    Return `None` if the orders contradict each other, or if they allow more than one merged order.
    """
    sorter = graphlib.TopologicalSorter[C](dict.fromkeys(categories, ()))
    for order in orders:
        for before, after in pairwise(category for category in order if category in categories):
            sorter.add(after, before)
    merged: list[C] = []
    try:
        sorter.prepare()
    except graphlib.CycleError:
        return None
    while len(ready := sorter.get_ready()) == 1:
        merged += ready
        sorter.done(*ready)
    return None if ready else merged


def list_ordered_leaves(schema: Any, name: str) -> list[int]:
    """Return the positions of a column's leaves that are ordered categories or DuckDB enums."""
    markers = dict(enumerate(read_type_markers(schema.metadata).get(name, ())))
    return [
        leaf
        for leaf, data_type in enumerate(list_leaf_types(schema.field(name).type))
        if pa.types.is_dictionary(data_type) and (data_type.ordered or markers.get(leaf) == ENUM)
    ]


def unify_partition_categories(joined: Table, partitions: Sequence[Table]) -> tuple[Table, list[str]]:
    """Give each categorical column of the concatenated `partitions` one list of categories, in the writer's order.

    Return the new table, and the names of the columns that are now unordered because their order is unknown.
    """
    markers = read_type_markers(joined.schema.metadata)
    for partition in partitions:
        markers = read_type_markers(partition.schema.metadata) | markers
    joined, lost = _merge_type_hints(with_type_markers(joined, markers), partitions)
    for position, field in enumerate(joined.schema):
        if not any(map(pa.types.is_dictionary, list_leaf_types(field.type))):
            continue
        column, is_known = _unify_column(joined[position], list_ordered_leaves(joined.schema, field.name))
        joined = joined.set_column(position, field.with_type(column.type), column)
        if not is_known:
            lost.append(field.name)
            markers[field.name] = ["" if marker == ENUM else marker for marker in markers.get(field.name, ())]
    metadata = get_schema_metadata(joined.schema)
    metadata.pop(TYPE_MARKERS_KEY, None)
    markers = {name: leaves for name, leaves in markers.items() if any(leaves)}
    return with_type_markers(joined.replace_schema_metadata(metadata or None), markers), lost


def _merge_type_hints(joined: Table, partitions: Sequence[Table]) -> tuple[Table, list[str]]:
    """Merge the non-string categories in the metadata of Parquet files, and list the columns that lose their order."""
    found = [read_type_hints(partition.schema) for partition in partitions if len(partition)]
    merged = {name: hint for hints in reversed(found) for name, hint in hints.items()}
    lost: list[str] = []
    for name, hint in merged.items():
        orders = {tuple(zip(*hints[name].categories, strict=False)) for hints in found if name in hints}
        if len(orders) == 1:
            continue
        order = merge_category_orders(orders, set[Any]().union(*orders))
        parts = [list(part) for part in zip(*(order or ()), strict=False)]
        merged[name] = msgspec.structs.replace(hint, categories=parts)
        if order is None and hint.is_ordered:
            lost.append(name)
    metadata = {TYPE_HINTS_KEY: msgspec.json.encode(merged)} if merged else {}
    return joined.replace_schema_metadata(get_schema_metadata(joined.schema) | metadata or None), lost


def _list_dictionary_leaves(column: Any) -> list[tuple[int, Any]]:
    """Return every array of a column that has categories, each with its position among the column's leaves."""
    found: list[tuple[int, Any]] = []

    def collect(array: Any, leaf: int) -> Any:
        if pa.types.is_dictionary(array.type) and len(array.dictionary):
            found.append((leaf, array))
        return array

    map_leaves(column, collect)
    return found


def _unify_column(column: Any, ordered_leaves: Sequence[int]) -> tuple[Any, bool]:
    """Re-encode a column so that all of its chunks share their categories, and report whether their order is known."""
    arrays: dict[int, list[Any]] = defaultdict(list)
    for leaf, array in _list_dictionary_leaves(column):
        arrays[leaf].append(array)
    merged = {
        leaf: _merge_dictionaries(parts, is_ordered=leaf in ordered_leaves) for leaf, parts in arrays.items()
    }

    def encode(array: Any, leaf: int) -> Any:
        if leaf not in merged:
            return array
        categories, is_known = merged[leaf]
        indices = array.indices
        if len(array.dictionary) and not array.dictionary.equals(categories):
            indices = pc.index_in(array.dictionary, categories).take(indices)
        index_type = array.type.index_type
        fits = len(categories) <= 2 ** (index_type.bit_width - pa.types.is_signed_integer(index_type))
        return pa.DictionaryArray.from_arrays(
            indices.cast(index_type if fits else pa.int32()),
            categories,
            ordered=array.type.ordered and is_known,
        )

    unified = map_leaves(column, encode)
    if list_leaf_types(unified.type) == list_leaf_types(column.type):
        # `map_leaves` doesn't preserve the kind of list.
        unified = unified.cast(column.type)
    return unified, all(is_known for _, is_known in merged.values())


def _merge_dictionaries(arrays: Sequence[Any], *, is_ordered: bool) -> tuple[Any, bool]:
    """Return the categories of several dictionary arrays, and whether they are in the order that the writer chose."""
    dictionaries = [array.dictionary for array in arrays]
    if all(dictionary.equals(dictionaries[0]) for dictionary in dictionaries):
        return dictionaries[0], True
    categories = pc.unique(pa.chunked_array(dictionaries))
    if is_ordered:
        positions = [pc.index_in(dictionary, categories) for dictionary in dictionaries]
        orders = {tuple(part.to_pylist()) for part in positions}
        order = merge_category_orders(orders, set(range(len(categories))))
        if order is None:
            # Categories that no row uses don't affect any comparison, so their order doesn't have to be known.
            used = set[int]()
            for part, array in zip(positions, arrays, strict=True):
                used.update(part.take(pc.unique(array.indices).drop_null()).to_pylist())
            order = merge_category_orders(orders, used)
        if order is not None:
            return categories.take(pa.array(order, pa.int64())), True
    # pandas sorts unordered categories by default, and sorts and groups rows in the order of their categories.
    return categories.sort(), not is_ordered


def cast_categories_to_enums(
    relation: Any, schema: Any, read_columns: Callable[[Sequence[str]], Iterable[Table]]
) -> Any:
    """Cast a DuckDB relation's ordered string categories to enums, because DuckDB would compare them as strings.

    `schema` is the Arrow schema behind the relation. `read_columns` is called only if a column has such categories.
    """
    columns = list(map(quote_identifier, relation.columns))
    for position, field in enumerate(schema):
        if not (leaves := list_ordered_leaves(schema, field.name)):
            continue
        orders: dict[int, set[tuple[str, ...]]] = defaultdict(set)
        for table in read_columns([field.name]):
            for leaf, array in _list_dictionary_leaves(table[field.name]):
                if leaf in leaves and array.type.value_type in STRING_TYPES:
                    orders[leaf].add(tuple(array.dictionary.drop_null().to_pylist()))
        enums = (_format_enum_type(orders[leaf]) for leaf in count())
        sql_type = _replace_leaf_types(relation.types[position], enums)
        columns[position] += f"::{sql_type} AS {columns[position]}"
    has_casts = columns != list(map(quote_identifier, relation.columns))
    return relation.project(", ".join(columns)) if has_casts else relation


def _format_enum_type(orders: set[tuple[str, ...]]) -> str:
    """Return the SQL type for the given lists of categories, or an empty string if no enum can represent them."""
    order = merge_category_orders(orders, set[str]().union(*orders))
    if not order or any("\0" in category for category in order):
        return ""
    return f"ENUM({', '.join(map(quote_literal, order))})"


def _replace_leaf_types(duckdb_type: Any, replacements: Iterator[str]) -> str:
    """Format a DuckDB type as SQL, replacing each of its leaves with the next replacement unless that is empty."""
    if duckdb_type.id not in NESTED_TYPE_IDS:
        return next(replacements) or str(duckdb_type)
    children = {
        name: _replace_leaf_types(child, replacements) for name, child in get_child_types(duckdb_type)
    }
    if duckdb_type.id == "struct":
        return f"STRUCT({', '.join(f'{quote_identifier(name)} {child}' for name, child in children.items())})"
    inner = ", ".join(children.values())
    return (
        f"MAP({inner})"
        if duckdb_type.id == "map"
        else f"{inner}[{dict(duckdb_type.children).get('size', '')}]"
    )
