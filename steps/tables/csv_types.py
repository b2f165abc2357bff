"""Types of columns in CSV, which has none: quotes tell text from other values, and readers of CSV do not mind them.

    code,"seen",n
    "01067",2026-01-02 08:30:00.000000,7

A quoted cell is text. A name in quotes that needs none stands above times or exact decimals. The types of all other
columns are guessed, and so are all types if a file quotes everything, unless the guess would make one number of two
texts. Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Collection, Sequence
from decimal import Decimal, InvalidOperation
from typing import Any, Final

import numpy as np

from comity.steps.tables import csv_cells
from comity.steps.tables.pandas_types import decoded, pa, pandas_frame, pc, pd

_BLOCK_BYTES: Final = 16 * 1_048_576
"""Bytes that are searched for quotes at once."""
_NEEDS_QUOTES: Final = re.compile(r'[",\r\n]')
_QUOTE, _COMMA, _LINE, _RETURN = b'",\n\r'
_NOTHING: Final = "NA"
"""A missing cell in a table of one column, in which an empty line would be no row."""
_ZONE: Final = r"([+-]\d\d)(\d\d)$"
_MOMENT: Final = r"^(\d{4}-\d\d-\d\d($|[T ]\d\d:\d\d)|\d\d:\d\d:\d\d)"
_WHOLE_END: Final = 2**64
"""pandas reads whole numbers from here on as text."""
_MOMENTS: Final = (
    pa.date32(),
    *(pa.timestamp(unit, tz=zone) for zone in (None, "UTC") for unit in ("us", "ns")),
)


def csv_bytes(table: Any) -> bytes:
    """An Arrow table as CSV.

    Raises:
        UnwritableError: a column has an empty name.
    """
    names = [str(name) for name in table.column_names]
    plain = csv_cells.csv_bytes(pandas_frame(table.replace_schema_metadata(None)))
    if not table.num_rows:
        return plain
    texts = csv_cells.cells(plain, names, names)
    pairs = zip(table.columns, texts.columns, strict=True)
    header = [
        _quoted(name) if _is_exact(field.type) or _NEEDS_QUOTES.search(name) else name
        for name, field in zip(names, table.schema, strict=True)
    ]
    return _file(header, [_cells(column.combine_chunks(), text.combine_chunks()) for column, text in pairs])


def data_frame(data: bytes) -> Any:
    """A CSV file as a pandas data frame, with the types that its quotes tell. The others are guessed.

    Raises:
        ValueError: it is no table, see `csv_cells.cells`.
    """
    frame = csv_cells.data_frame(data)
    names = csv_cells.column_names(data)
    quoted, bare = _counted(data, len(names))
    columns = _quoted_texts(data, quoted, bare)
    plain = np.array([not _NEEDS_QUOTES.search(name) for name in names])
    exact = np.flatnonzero(bare[1].astype(bool) & quoted[0].astype(bool) & plain).tolist()
    for position, texts in _texts(data, len(names), [each for each in exact if each not in columns]).items():
        columns[position] = _exact(texts, surely=bool(bare[0].any()))
    found = {str(position): column for position, column in columns.items() if column is not None}
    for position, column in pandas_frame(pa.table(found)).items():
        frame.isetitem(int(position), column)
    return frame


def quoted_columns(data: bytes) -> list[str]:
    """The names of the columns whose quotes say that they are text."""
    names = csv_cells.column_names(data)
    return [names[position] for position in _quoted_texts(data, *_counted(data, len(names)))]


def with_quotes(data: bytes, columns: Collection[str]) -> bytes:
    """A CSV file with quotes around the cells of these columns, if readers would take them for numbers without."""
    if not columns:
        return data
    names = csv_cells.column_names(data)
    texts = csv_cells.cells(data, names, names)
    wanted = [
        name in columns and csv_cells.seems_typed(texts.column(place)) for place, name in enumerate(names)
    ]
    if not any(wanted):
        return data
    cells: list[Any] = []
    for column, is_wanted in zip(texts.columns, wanted, strict=True):
        text = column.combine_chunks().cast(pa.large_string())
        is_missing = pc.is_in(text, value_set=pa.array(csv_cells.MISSING, text.type))
        needs = pc.invert(is_missing) if is_wanted else pc.match_substring_regex(text, _NEEDS_QUOTES.pattern)
        cells.append(pc.if_else(needs, _quoted_cells(text), text))
    return _file([_quoted(name) if _NEEDS_QUOTES.search(name) else name for name in names], cells)


def as_moments(column: Any) -> Any:
    """A column of texts as dates or times, if each text is one as ISO 8601 writes it. Any other column as it is."""
    if not (pa.types.is_string(column.type) or pa.types.is_large_string(column.type)):
        return column
    if not pc.all(pc.match_substring_regex(column, _MOMENT)).as_py():
        return column
    found = _moments(column)
    return column if found is None else found


def _counted(data: bytes, width: int) -> tuple[Any, Any]:
    """As `_quotes`. All counts are 0 if nothing is quoted, or if empty lines stand between the rows."""
    if _QUOTE in data:
        quoted, bare = _quotes(data, width)
        if int((quoted + bare)[0].sum()) >= width - data.startswith(b","):
            return quoted, bare
    return np.zeros((2, width), dtype=np.int64), np.zeros((2, width), dtype=np.int64)


def _quoted_texts(data: bytes, quoted: Any, bare: Any) -> dict[int, Any]:
    """The columns that quotes tell to be text, by position. R writes a missing text as `NA` without quotes."""
    width, positions = len(quoted[1]), np.flatnonzero(quoted[1]).tolist()
    columns = _texts(data, width, positions, csv_cells.MISSING)
    if not bare.any():
        return {place: column for place, column in columns.items() if csv_cells.would_merge(column)}
    return {place: each for place, each in columns.items() if len(each) - each.null_count == quoted[1][place]}


def _file(header: Sequence[str], cells: Sequence[Any]) -> bytes:
    """A CSV file from its names and the cells of each column, which have their quotes."""
    missing = "" if len(header) > 1 else _NOTHING
    filled = (each.cast(pa.large_string()).fill_null("") for each in cells)
    columns = [pc.if_else(pc.equal(each, ""), missing, each) for each in filled]
    lines = _joined(_joined(*columns, between=","), "", between="\n")
    _, ends, data = lines.buffers()
    size = int(np.frombuffer(ends, dtype="<i8")[len(lines)])
    return b"".join([f"{','.join(header)}\n".encode(), memoryview(data)[:size]])


def _is_exact(kind: Any) -> bool:
    """Whether a type is one of times or decimals, which readers would take for text or floats."""
    kind = kind.value_type if pa.types.is_dictionary(kind) else kind
    return bool(pa.types.is_temporal(kind) or pa.types.is_decimal(kind))


def _cells(column: Any, texts: Any) -> Any:
    """The cells of a column. Values of other types than numbers and times are text, as pandas shows them."""
    column = decoded(column)
    kind = column.type
    if pa.types.is_string(kind) or pa.types.is_large_string(kind):
        return _quoted_cells(column)
    if pa.types.is_date(kind) or pa.types.is_timestamp(kind) or pa.types.is_decimal(kind):
        return pc.replace_substring_regex(column.cast(pa.string()), _ZONE, r"\1:\2")
    if _is_exact(kind) or pa.types.is_primitive(kind) or pa.types.is_null(kind):
        return texts
    return _quoted_cells(pc.if_else(column.is_valid(), texts, None))


def _quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def _quoted_cells(texts: Any) -> Any:
    doubled = pc.replace_substring(texts.cast(pa.large_string()), '"', '""')
    return _joined('"', doubled, '"', between="")


def _joined(*parts: Any, between: str) -> Any:
    """Join texts row by row."""
    large = pa.large_string()
    some = [pa.scalar(each, large) if isinstance(each, str) else each.cast(large) for each in parts]
    return pc.binary_join_element_wise(*some, pa.scalar(between, large))


def _quotes(data: bytes, width: int) -> tuple[Any, Any]:
    """Count the cells in quotes, and the other cells that are not empty: for each column, in the header and below."""
    raw = np.frombuffer(data, dtype=np.uint8)
    counts = np.zeros((2, 2, width), dtype=np.int64)
    cell, inside = 0, False
    firsts = np.array([0])
    for start in range(0, len(raw), _BLOCK_BYTES):
        block = raw[start : start + _BLOCK_BYTES]
        within = np.logical_xor.accumulate(block == _QUOTE) ^ inside
        inside = bool(within[-1])
        ends = np.flatnonzero(((block == _COMMA) | (block == _LINE)) & ~within) + start + 1
        firsts = np.concatenate([firsts, ends])
        here, firsts = firsts[firsts < len(raw)], np.array([], dtype=np.int64)
        letters = raw[here]
        numbers = np.arange(cell, cell + len(here))
        cell += len(here)
        kinds = (letters == _QUOTE, ~np.isin(letters, (_QUOTE, _COMMA, _LINE, _RETURN)))
        places = np.minimum(numbers // width, 1) * width + numbers % width
        for kind, chosen in enumerate(kinds):
            counts[kind] += np.bincount(places[chosen], minlength=2 * width).reshape(2, width)
    return counts[0], counts[1]


def _texts(data: bytes, width: int, positions: Sequence[int], missing: Sequence[str] = ()) -> dict[int, Any]:
    """Some columns as text. Cells without quotes are missing if they are empty, or one of `missing`."""
    if not positions:
        return {}
    keys = [str(position) for position in positions]
    converting = csv_cells.arrow_csv.ConvertOptions(
        include_columns=keys,
        column_types=dict.fromkeys(keys, pa.string()),
        null_values=["", *missing, *([_NOTHING] if width == 1 else [])],
        strings_can_be_null=True,
        quoted_strings_can_be_null=False,
    )
    return dict(zip(positions, csv_cells.converted(data, width, converting).columns, strict=True))


def _exact(texts: Any, *, surely: bool) -> Any:
    """A column of decimals or times from its texts; None if they are neither.

    Args:
        surely: numbers are decimals. Otherwise they are decimals only if floats would round them.
    """
    with contextlib.suppress(InvalidOperation):
        numbers = [None if each is None else Decimal(each) for each in texts.to_pylist()]
        known = [each for each in numbers if each is not None]
        rounded = any(each != Decimal(repr(float(each))) or abs(each) >= _WHOLE_END for each in known)
        return pa.chunked_array([pa.array(numbers)]) if surely or rounded else None
    if (found := _moments(texts)) is not None:
        return found
    with contextlib.suppress(ValueError):
        return pa.chunked_array([pa.Array.from_pandas(pd.to_timedelta(texts.to_pandas()))])
    return None


def _moments(texts: Any) -> Any:
    """A column of dates or times from its texts; None if they are neither."""
    for kind in _MOMENTS:
        with contextlib.suppress(pa.ArrowInvalid):
            return texts.cast(kind)
    for unit in ("us", "ns"):
        with contextlib.suppress(pa.ArrowInvalid):
            moments = _joined("1970-01-01", texts, between=" ").cast(pa.timestamp(unit))
            return moments.cast(pa.time64(unit))
    return None
