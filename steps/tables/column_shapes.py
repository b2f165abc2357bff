"""Profiles a table's columns from a sample of its rows.

Each profile is a `ColumnShape`, which summarizes a column's type and statistics, such as its number of distinct values.
Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import math
import re
import statistics
from collections.abc import Collection, Iterator
from contextlib import suppress
from itertools import chain
from typing import Any, Final

import numpy as np

from comity.node.client.column_schemas import LABELS_MAX, SHAPE_ROWS, ColumnShape, ShapeType
from comity.steps.tables.arrow import is_batch_reader, pa, pc, replace_view_types
from comity.steps.tables.column_values import LazyColumn, iter_computed_columns, iter_in_memory_columns
from comity.steps.tables.contact_values import detect_contact_kind
from comity.steps.tables.parquet_batches import ParquetTable
from comity.steps.tables.pii_heuristics import guess_pii_kind
from comity.steps.tables.table_inspection import find_column_names

_UUID: Final = pa.binary(16)
_LABEL_CHARS_MAX: Final = 500
_YEAR: Final = re.compile(r"[0-9]{4}-")
_EXTENSION_SHAPE_TYPES: Final[dict[str, ShapeType]] = {
    "arrow.json": "nested",
    "arrow.uuid": "text",
    "pandas.period": "time",
}
_GOLDEN_RATIO: Final = (1 + 5**0.5) / 2
"""The fractional parts of its multiples are evenly spread, and never repeat."""


class _ColumnSample:
    """An even sample of the non-null values of a column that arrives in batches.

    Each value gets a rank between 0 and 1 from its position, and is kept while that is below a limit, which halves
    whenever the sample grows too large. A fixed interval would see only some values of a column that repeats a pattern.
    """

    def __init__(self) -> None:
        self.parts: list[Any] = []
        self._ranks: list[Any] = []
        self._limit = 1.0
        self._cells = 0

    def add(self, cells: Any) -> None:
        non_null = _decode_column(cells).drop_null()
        self.parts.append(non_null)
        self._ranks.append(np.arange(self._cells, self._cells + len(non_null)) * _GOLDEN_RATIO % 1)
        self._cells += len(non_null)
        first_changed = len(self.parts) - 1
        while self._cells * self._limit > SHAPE_ROWS:
            self._limit /= 2
            first_changed = 0
        # Taking every value would only copy the column, whose values may be large.
        for position in range(first_changed, len(self.parts)) if self._limit < 1 else ():
            kept = np.flatnonzero(self._ranks[position] < self._limit)
            self.parts[position] = self.parts[position].take(kept)
            self._ranks[position] = self._ranks[position][kept]

    def concatenate(self) -> Any:
        """Return the sampled values as one Arrow array, raising an error if the batches have no common type."""
        tables = [pa.table({"": part}) for part in self.parts]
        return pa.concat_tables(tables, promote_options="permissive").column(0)[:SHAPE_ROWS]


def compute_column_shapes(value: object, names: Collection[str] | None = None) -> list[ColumnShape]:
    """Return a `ColumnShape` (a statistical profile) for each column of a table, or for the columns in `names`.

    A column that cannot be read gets the type `other`. Tables that aren't in memory are handled as follows:

    - A lazy table's query is run to build the profile, and runs again if the table is used later.
    - An Arrow batch reader isn't read, because it can be read only once.
    - A DuckDB relation over a batch reader is read, which uses up the reader. To avoid that, duplicate the table with
      `tee_table`, and pass the first of the two copies.
    """
    samples: dict[str, _ColumnSample] = {}
    unreadable = set[str]()
    with suppress(Exception):
        all_names = value.columns if isinstance(value, ParquetTable) else find_column_names(value)
        samples = {name: _ColumnSample() for name in all_names or ()}
    with suppress(Exception):
        for column in _iter_columns(value, names):
            sample = samples.setdefault(column.name, _ColumnSample())
            if names is None or column.name in names:
                try:
                    sample.add(column.read())
                except Exception:  # noqa: BLE001  # a value's own class may raise any exception
                    unreadable.add(column.name)
    shapes = {name: ColumnShape(name, "other", 0, 0) for name in samples if names is None or name in names}
    for name in shapes.keys() - unreadable:
        with suppress(Exception):
            shapes[name] = compute_shape(name, samples[name].concatenate())
    return list(shapes.values())


def _iter_columns(value: Any, names: Collection[str] | None) -> Iterator[LazyColumn]:
    if isinstance(value, ParquetTable):
        selected = [name for name in value.columns if names is None or name in names]
        for table in chain([value.schema.empty_table()], value.iter_column_batches(selected)):
            yield from iter_in_memory_columns(table)
    elif is_batch_reader(value):
        yield from iter_in_memory_columns(value.schema.empty_table())
    else:
        yield from iter_computed_columns(value)


def _decode_column(cells: Any) -> Any:
    """Decode a column's view and dictionary types to plain values, which drops a dictionary's unused labels."""
    cells = replace_view_types(pa.table({"": cells})).column(0)
    if pa.types.is_dictionary(cells.type):
        return pa.chunked_array([chunk.dictionary_decode() for chunk in cells.chunks], cells.type.value_type)
    return cells


def compute_shape(name: str, sample: Any, known_type: ShapeType | None = None) -> ColumnShape:
    """Return the `ColumnShape` (a statistical profile) of a column, given an Arrow array of sampled values.

    `known_type` is the column's real type, for use when a database or Spark has returned the values as strings.
    """
    cells = sample.drop_null()
    kind = known_type or _classify_type(cells.type)
    if kind in ("whole", "fraction"):
        return _compute_numeric_shape(name, cells, kind)
    if kind == "text":
        cells = _drop_empty_strings(cells)
    try:
        distinct = len(unique := pc.unique(cells))
    except pa.ArrowException:
        distinct, unique = len(set(map(repr, cells.to_pylist()))), cells[:0]
    if kind == "time":
        return ColumnShape(name, kind, len(cells), distinct, years=_compute_year_span(cells))
    labels: list[object] = unique.to_pylist() if kind == "text" and distinct <= LABELS_MAX else []
    del unique
    resembles = guess_pii_kind([label[:_LABEL_CHARS_MAX] for label in labels if isinstance(label, str)])
    return ColumnShape(
        name, kind, len(cells), distinct, contact=detect_contact_kind([cells]) or "", resembles=resembles
    )


def _classify_type(data_type: Any) -> ShapeType:
    if isinstance(data_type, pa.BaseExtensionType):
        return _EXTENSION_SHAPE_TYPES.get(data_type.extension_name, "other")
    predicates_by_type: dict[ShapeType, tuple[Any, ...]] = {
        "text": (pa.types.is_string, pa.types.is_large_string, _UUID.equals),
        "whole": (pa.types.is_integer,),
        "fraction": (pa.types.is_floating, pa.types.is_decimal),
        "time": (pa.types.is_temporal,),
        "boolean": (pa.types.is_boolean,),
        "nested": (pa.types.is_nested,),
    }
    for name, predicates in predicates_by_type.items():
        if any(predicate(data_type) for predicate in predicates):
            return name
    return "other"


def _drop_empty_strings(texts: Any) -> Any:
    """Remove empty strings, which stand for missing values and would make a sparse column of names look repetitive."""
    if isinstance(texts.type, pa.BaseExtensionType):
        return texts
    has_text = pc.not_equal(pc.binary_length(texts), 0)
    # Filtering copies the strings, which may be large.
    return texts if pc.all(has_text).as_py() else texts.filter(has_text)


def _compute_numeric_shape(name: str, cells: Any, kind: ShapeType) -> ColumnShape:
    numbers: list[float] = [number for number in cells.to_pylist() if math.isfinite(number)]
    if not numbers:
        return ColumnShape(name, kind, 0, 0)
    # Check the values instead of the type, because pandas stores integers as floats if any value is missing.
    if any(number != int(number) for number in numbers):
        return ColumnShape(name, "fraction", len(numbers), len(set(numbers)))
    median = int(statistics.median_high(map(abs, numbers)))
    return ColumnShape(name, "whole", len(numbers), len(set(numbers)), digits=len(str(median)))


def _compute_year_span(cells: Any) -> int:
    if pa.types.is_date(cells.type) or pa.types.is_timestamp(cells.type):
        years = pc.year(cells).to_pylist()
    else:
        years = [int(text[:4]) for text in cells.to_pylist() if _YEAR.match(str(text))]
    years.sort()
    return int(years[-1 - len(years) // 10] - years[len(years) // 10]) if years else 0
