"""Finds the columns of a table that duplicate another one, in all of their filled cells or in many of them."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from comity.steps.tables.arrow import Table, pa, pc
from comity.steps.tables.pandas_types import STRING_TYPES, may_contain_any

DISTINCT_VALUES_MIN: Final = 3
"""Columns with fewer distinct values, such as flags, are often equal by coincidence."""
PARTIAL_VALUES_MIN: Final = 10
PARTIAL_SHARE_MIN: Final = 0.5
"""The number and the fraction of two columns' distinct pairs of values that must be equal, unless all of them are.

Counting rows instead would make any two columns that are mostly zero duplicates.
"""
_PROBED_ROWS: Final = 10

type _Cell = tuple[int, str]


def find_duplicates(table: Table, names: Sequence[str], sources: Sequence[str]) -> dict[str, list[str]]:
    """Return the columns in `names` that duplicate any of `sources`, with those sources."""
    if not sources:
        return {}

    # Comparing every pair would take quadratic time, so first look up a few of each column's cells in an index.
    probes = {name: _list_first_cells(table.column(name)) for name in names}
    rows = sorted({row for cells in probes.values() for row, _ in cells})
    positions = pa.array(rows, pa.int64())
    by_cell = defaultdict[_Cell, set[str]](set)
    for source in sources:
        with suppress(pa.ArrowException):
            texts = _normalize(table.column(source).take(positions)).to_pylist()
            for cell in zip(rows, texts, strict=True):
                by_cell[cell].add(source)

    duplicates: dict[str, list[str]] = {}
    for name, cells in probes.items():
        candidates = _list_candidates(cells, by_cell)
        if found := [each for each in candidates if _is_duplicate(table.column(name), table.column(each))]:
            duplicates[name] = found
    return duplicates


def _normalize(column: Any) -> Any:
    """Convert a column to text without the differences that hide nothing: case, padding, and a fraction of zero."""
    texts = pc.utf8_lower(pc.utf8_trim_whitespace(column.cast(pa.large_string())))
    return pc.replace_substring_regex(texts, r"\.0+$", "") if may_contain_any(texts, b".") else texts


def _list_first_cells(column: Any) -> list[_Cell]:
    """Return the row and the text of a column's first filled cells, and of the first cells with other values."""
    with suppress(pa.ArrowException):
        is_filled = pc.not_equal(column, "") if column.type in STRING_TYPES else column.is_valid()
        rows = pc.indices_nonzero(is_filled)
        # Most columns have enough different values in their first rows.
        for count in (2 * _PROBED_ROWS, len(rows)):
            texts = _normalize(column.take(rows[:count]))
            distinct = pc.unique(texts)[:_PROBED_ROWS]
            if len(distinct) >= DISTINCT_VALUES_MIN:
                firsts = pc.index_in(distinct, value_set=texts).to_pylist()
                found = sorted({*firsts, *range(min(len(texts), _PROBED_ROWS))})
                return list(zip(rows.take(found).to_pylist(), texts.take(found).to_pylist(), strict=True))
    return []


def _list_candidates(cells: list[_Cell], by_cell: Mapping[_Cell, set[str]]) -> list[str]:
    """Return the sources that share enough of a column's first cells. Repeated values often match by chance."""
    matches = [by_cell.get(cell, set[str]()) for cell in cells]
    if not matches:
        return []
    if len({text for _, text in cells}) < _PROBED_ROWS:
        return sorted(matches[0].intersection(*matches[1:]))
    hits = Counter[str]()
    for sources in matches:
        hits.update(sources)
    # Each repeated value has added a cell.
    hits_min = DISTINCT_VALUES_MIN + len(cells) - _PROBED_ROWS
    return sorted(source for source, count in hits.items() if count >= hits_min)


def _is_duplicate(column: Any, source: Any) -> bool:
    with suppress(pa.ArrowException):
        cells = pa.table({"text": _normalize(column), "original": _normalize(source)})
        is_filled = pc.and_(*(pc.not_equal(texts, "") for texts in cells.columns))
        pairs = cells.filter(is_filled).group_by(cells.column_names).aggregate([])
        equal: int = pc.sum(pc.equal(*pairs.columns), min_count=0).as_py()
        if equal == len(pairs):
            return equal >= DISTINCT_VALUES_MIN
        return equal >= max(PARTIAL_VALUES_MIN, PARTIAL_SHARE_MIN * len(pairs))
    return False
