"""Finds the columns of a table that duplicate another one, in all of their filled cells or in many of them."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from random import Random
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
_IDENTIFIER_CELLS: Final = 500_000
"""The most rows and cells that are searched for copies of identifying values, however small their share is."""
_IDENTIFIER_CHARS_MIN: Final = 5
_IDENTIFIER_CHARS_MAX: Final = 200
"""Longer texts are compared by their beginnings, to limit memory usage."""
_EMPTY_SUFFIX: Final = r"(\.0+|[ t]00:00:00(\.0+)?(z|[+-][0-9:]+)?)$"
"""Matches a fraction of zero, or the time of a date that has been converted to a timestamp."""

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

    duplicates = _find_copied_identifiers(table, names, sources)
    for name, cells in probes.items():
        candidates = _list_candidates(cells, by_cell)
        if found := [each for each in candidates if _is_duplicate(table.column(name), table.column(each))]:
            duplicates[name] = list(dict.fromkeys(found + duplicates.get(name, [])))
    return duplicates


def _find_copied_identifiers(
    table: Table, names: Sequence[str], sources: Sequence[str]
) -> dict[str, list[str]]:
    """Find the columns that share identifying values with a source, in the same rows, far more often than by chance."""
    count = min(
        len(table), _IDENTIFIER_ROWS, max(_IDENTIFIER_CELLS // table.num_columns, 2 * PARTIAL_VALUES_MIN)
    )
    # A fixed stride could miss every row of a repeating pattern.
    rows = pa.array(sorted(Random(0).sample(range(len(table)), count)), pa.int64())  # noqa: S311  # not a secret

    # Two columns that draw on the same values agree by chance about as often as each value occurs.
    originals: list[Table] = []
    shared_min: dict[str, float] = {}
    for source in sources:
        cells = _list_identifiers(table, source, rows)
        distinct: int = pc.count_distinct(cells["text"]).as_py()
        shared_min[source] = PARTIAL_VALUES_MIN * len(cells) / max(distinct, 1)
        if 0 < shared_min[source] <= distinct:
            originals.append(cells)
    if not originals or not names:
        return {}

    copies = pa.concat_tables(_list_identifiers(table, name, rows) for name in names)
    known = pa.concat_tables(originals)
    if not len(copies := copies.filter(pc.is_in(copies["text"], known["text"]))):
        return {}
    shared = copies.join(
        known,
        ["row", "text"],
        join_type="inner",
        right_suffix="_source",
        use_threads=False,
    )
    counts = shared.group_by(["name", "name_source"]).aggregate([("text", "count_distinct")])
    found: dict[str, list[str]] = {}
    for pair in counts.sort_by("name_source").to_pylist():
        if pair["text_count_distinct"] >= shared_min[pair["name_source"]]:
            found.setdefault(pair["name"], []).append(pair["name_source"])
    return found


def _list_identifiers(table: Table, name: str, rows: Any) -> Table:
    """Return the row, the text, and the column's name of the values that are long enough to identify something."""
    column = table.column(name).take(rows)
    while isinstance(column.type, (pa.ListType, pa.LargeListType, pa.FixedSizeListType)):
        rows = rows.take(pc.list_parent_indices(column))
        column = pc.list_flatten(column)
    column = decode_dictionary(column)
    texts = _normalize(
        pc.utf8_slice_codeunits(column, 0, _IDENTIFIER_CHARS_MAX) if column.type in STRING_TYPES else column
    )
    cells = pa.table({"row": rows, "text": texts, "name": pa.repeat(name, len(rows))})
    return cells.filter(pc.greater_equal(pc.binary_length(texts), _IDENTIFIER_CHARS_MIN))


def _normalize(column: Any) -> Any:
    """Convert a column to text without the differences that hide nothing: case, padding, and trailing zeros."""
    try:
        texts = column.cast(pa.large_string())
    except pa.ArrowException:
        # Arrow has no text for lists, structs, and arbitrary bytes.
        texts = pa.chunked_array([list(map(_format_cell, column))], pa.large_string())
    texts = pc.utf8_lower(pc.utf8_trim_whitespace(texts))
    return pc.replace_substring_regex(texts, _EMPTY_SUFFIX, "") if may_contain_any(texts, b".:") else texts


def _format_cell(cell: Any) -> str | None:
    """Return a cell's text, or `None` if it is empty or has a date that Python can't represent, such as infinity."""
    with suppress(OverflowError, ValueError):
        if value := cell.as_py():
            return repr(value)
    return None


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
