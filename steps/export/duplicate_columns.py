"""Finds the columns of a table that duplicate another one, in all of their filled cells or in many of them."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from comity.steps.tables.arrow import Table, pa, pc
from comity.steps.tables.pandas_types import STRING_TYPES, decode_dictionary, may_contain_any

DISTINCT_VALUES_MIN: Final = 3
"""Columns with fewer distinct values, such as flags, are often equal by coincidence."""
PARTIAL_VALUES_MIN: Final = 10
PARTIAL_SHARE_MIN: Final = 0.5
"""The number and the fraction of two columns' distinct pairs of values that must be equal, unless all of them are.

Counting rows instead would make any two columns that are mostly zero duplicates.
"""
_PROBED_ROWS: Final = 10
_IDENTIFIER_ROWS: Final = 10_000
"""The number of rows that are searched for copies of identifying text, however small their share is."""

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

    duplicates = _find_copied_identifiers(table.slice(0, _IDENTIFIER_ROWS), names, sources)
    for name, cells in probes.items():
        candidates = _list_candidates(cells, by_cell)
        if found := [each for each in candidates if _is_duplicate(table.column(name), table.column(each))]:
            duplicates[name] = list(dict.fromkeys(found + duplicates.get(name, [])))
    return duplicates


def _find_copied_identifiers(
    table: Table, names: Sequence[str], sources: Sequence[str]
) -> dict[str, list[str]]:
    """Find the columns that repeat, in the same rows, text that occurs only once in a mostly distinct source."""
    originals = _label_texts(table, sources, only_identifiers=True)
    if not len(originals) or not len(cells := _label_texts(table, names, only_identifiers=False)):
        return {}
    positions = pc.index_in(cells["cell"], value_set=originals["cell"].combine_chunks())
    copies = cells["name"].filter(positions.is_valid()).to_pylist()
    copied = originals["name"].take(positions.drop_null()).to_pylist()
    found: dict[str, list[str]] = {}
    for (name, source), count in Counter(zip(copies, copied, strict=True)).most_common():
        if count >= PARTIAL_VALUES_MIN:
            found.setdefault(name, []).append(source)
    return found


def _label_texts(table: Table, names: Sequence[str], *, only_identifiers: bool) -> Table:
    """List the cells of the text columns among `names`, each prefixed with its row, next to its column's name."""
    rows = pa.array(map(str, range(len(table))), pa.large_string())
    colon = pa.scalar(":", pa.large_string())
    cells: list[Any] = []
    labels: list[Any] = []
    for name in names:
        if (column := decode_dictionary(table.column(name))).type not in STRING_TYPES:
            continue
        texts = _normalize(column)
        labelled = pc.binary_join_element_wise(rows, texts, colon)
        labelled = labelled.filter(_find_identifiers(texts)) if only_identifiers else labelled.drop_null()
        cells += labelled.chunks
        labels.append(pa.repeat(name, len(labelled)))
    return pa.table(
        {"cell": pa.chunked_array(cells, pa.large_string()), "name": pa.chunked_array(labels, pa.string())}
    )


def _find_identifiers(texts: Any) -> Any:
    """Return a mask of the values with letters that occur once, or of none if most values are repeated."""
    counts = pc.value_counts(texts.filter(pc.match_substring_regex(texts, r"\pL\pL")))
    single = counts.field("values").filter(pc.equal(counts.field("counts"), 1))
    is_varied = 2 * len(counts) > pc.sum(counts.field("counts"), min_count=0).as_py()
    return pc.is_in(texts, value_set=single if is_varied else single[:0])


def _normalize(column: Any) -> Any:
    """Convert a column to text without the differences that hide nothing: case, padding, and a fraction of zero."""
    try:
        texts = column.cast(pa.large_string())
    except pa.ArrowException:
        # Arrow has no text for lists, structs, and arbitrary bytes.
        values = [repr(value) if value else None for value in column.to_pylist()]
        texts = pa.chunked_array([values], pa.large_string())
    texts = pc.utf8_lower(pc.utf8_trim_whitespace(texts))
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
