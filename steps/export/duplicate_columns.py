"""Finds the columns of a table that duplicate another one, apart from empty cells and a few differing rows."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import numpy as np

from comity.steps.tables.arrow import Table, pa, pc
from comity.steps.tables.pandas_types import STRING_TYPES

DISTINCT_VALUES_MIN: Final = 3
"""Columns with fewer distinct values, such as flags, are often equal by coincidence."""
EQUAL_SHARE_MIN: Final = 0.9
"""The fraction of the rows with a value in both columns in which a duplicate has the same value as its source."""
_PROBED_ROWS: Final = 10


def find_duplicates(table: Table, names: Sequence[str], sources: Sequence[str]) -> dict[str, list[str]]:
    """Return the columns in `names` that duplicate any of `sources`, with those sources."""
    if not sources:
        return {}

    # Comparing every pair would take quadratic time, so first look up a few of each column's cells in an index.
    probes = {name: _list_first_cells(table.column(name)) for name in names}
    rows = sorted({row for cells in probes.values() for row, _ in cells})
    positions = pa.array(rows, pa.int64())
    by_cell = defaultdict[tuple[int, str], list[str]](list)
    for source in sources:
        with suppress(pa.ArrowException):
            texts = table.column(source).take(positions).cast(pa.large_string()).to_pylist()
            for cell in zip(rows, texts, strict=True):
                by_cell[cell].append(source)

    duplicates: dict[str, list[str]] = {}
    for name, cells in probes.items():
        hits = Counter[str]()
        for cell in cells:
            hits.update(by_cell.get(cell, ()))
        candidates = [source for source, count in hits.items() if 2 * count >= len(cells)]
        if found := [each for each in candidates if _is_duplicate(table.column(name), table.column(each))]:
            duplicates[name] = sorted(found)
    return duplicates


def _list_first_cells(column: Any) -> list[tuple[int, str]]:
    """Return the row and the text of the first occurrence of a few of a column's values."""
    with suppress(pa.ArrowException):
        is_filled = pc.not_equal(column, "") if column.type in STRING_TYPES else column.is_valid()
        rows = np.flatnonzero(is_filled.fill_null(fill_value=False).to_numpy())
        # Most columns have enough different values in their first rows.
        for count in (2 * _PROBED_ROWS, len(rows)):
            texts = column.take(rows[:count]).cast(pa.large_string())
            distinct = pc.unique(texts)[:_PROBED_ROWS]
            if len(distinct) >= DISTINCT_VALUES_MIN:
                found: Any = rows[pc.index_in(distinct, value_set=texts).to_numpy()]
                return list(zip(found.tolist(), distinct.to_pylist(), strict=True))
    return []


def _is_duplicate(column: Any, source: Any) -> bool:
    with suppress(pa.ArrowException):
        texts = column.cast(pa.large_string())
        originals = source.cast(pa.large_string())
        is_filled = pc.and_(pc.not_equal(texts, ""), pc.not_equal(originals, ""))
        same = texts.filter(pc.and_(is_filled, pc.equal(texts, originals)))
        is_mostly_equal = len(same) >= EQUAL_SHARE_MIN * pc.sum(is_filled, min_count=0).as_py()
        return bool(is_mostly_equal and pc.count_distinct(same).as_py() >= DISTINCT_VALUES_MIN)
    return False
