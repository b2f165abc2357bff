"""Read and write CSV without guesses: each cell is its text, and each row has as many cells as the header.

Table libraries guess when they read a CSV file. pandas takes cells beyond the header for an index, `007` for 7, and the
text `NA` for a missing value. No such guess may decide whether a table is within its permit. `csv_types` has the types
that quotes tell. Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import contextlib
import csv
import importlib
import io
import json
import re
import sys
from collections.abc import Iterable, Sequence
from decimal import Decimal, InvalidOperation
from itertools import takewhile
from typing import Any, Final

import numpy as np

from comity.steps.tables.formats import unwritable
from comity.steps.tables.pandas_types import pa, pandas_frame, pc, pd

arrow_csv: Any = importlib.import_module("pyarrow.csv")

BLOCK_BYTES: Final = 1_048_576
"""Bytes that are parsed at once, if each row fits into them."""
ROW_BYTES_MAX: Final = 64 * 1_048_576
"""Longest row, because a block has to hold a whole row."""

MISSING: Final = [*arrow_csv.ConvertOptions().null_values, "None", "<NA>"]
"""Cells that pandas reads as missing values."""
_EXACT: Final[dict[str, Any]] = (
    {} if tuple(map(int, pd.__version__.split(".")[:2])) >= (3, 1) else {"float_precision": "round_trip"}
)
"""Makes pandas read floats to the last digit. From 3.1 on, pandas always does this, and warns about the option."""
_HEAD_ROWS: Final = 1_000
"""Rows that settle most columns of texts."""
_WHOLE: Final = r"(0|[1-9][0-9]*)"
_NUMBER: Final = (
    rf"^\s*[+-]?({_WHOLE}(e[+-]?[0-9]+|E[+-][0-9]+)?|{_WHOLE}?\.[0-9]*([eE][+-]?[0-9]+)?|[iI]nf(inity)?)\s*$"
)
"""A number as programs write it. `01067` and `1E10` are codes: no program writes a number like that."""
_DIALLED: Final = r"^\s*\+[0-9]+\s*$"
_SIGNED: Final = r"^\s*(-[0-9.]|[+]?[0-9]*\.[0-9])"
"""`+4922147800` is a telephone number, unless a negative number or a fraction stands in its column."""
_TRUTHS: Final = ["True", "False", "TRUE", "FALSE", "true", "false"]
_CELL: Final = re.compile(rb'(?:\xef\xbb\xbf)?(?:"((?:[^"]|"")*)"|[^,\r\n]*)(,|\r\n|\r|\n|\Z)')

_AS_WRITTEN: Final = b"comity: cells of a CSV file"
"""Marks a table whose texts are the cells of a file, in its metadata. The entry can list the quoted columns."""
_PARSING: Final = arrow_csv.ParseOptions(newlines_in_values=True)


def column_names(data: bytes) -> list[str]:
    """The names in the header. A column without a name gets the name that pandas gives it.

    Raises:
        ValueError: there is no header, or one that is no UTF-8.
    """
    lines = io.TextIOWrapper(io.BytesIO(data), "utf-8-sig", errors="surrogateescape", newline="")
    try:
        names = next((row for row in csv.reader(lines) if row), None)
    except csv.Error as exc:
        raise ValueError("a name is too long") from exc
    if names is None:
        raise ValueError("there is no header")
    # A byte that is no letter cannot be encoded.
    "".join(names).encode()
    return [name or f"Unnamed: {position}" for position, name in enumerate(names)]


def cells(
    data: bytes, names: Sequence[str], columns: Iterable[str] = (), *, empty_is_none: bool = False
) -> Any:
    """Read some columns of a CSV file as text, into an Arrow table with all rows. All rows must fit the header.

    Args:
        names: the names in the header (`column_names`).
        columns: the wanted columns. Missing columns are left out. If none exists, the first column is read.
        empty_is_none: an empty cell is a missing value, not the empty text. Common writers do not distinguish them.

    Raises:
        ValueError: a row has more or fewer cells than the header, is longer than `ROW_BYTES_MAX`, or is no UTF-8.
    """
    wanted = set(columns)
    # By position, because two columns may have the same name.
    read = [position for position, name in enumerate(names) if name in wanted] or [0]
    keys = [str(position) for position in read]
    converting = arrow_csv.ConvertOptions(
        include_columns=keys,
        column_types=dict.fromkeys(keys, pa.string()),
        null_values=[""],
        strings_can_be_null=empty_is_none,
    )
    table = converted(data, len(names), converting).rename_columns([names[position] for position in read])
    return table.replace_schema_metadata({_AS_WRITTEN: "[]"})


def holds_cells(table: Any) -> bool:
    """Whether a table comes from `cells`. Then its texts may stand for numbers, too."""
    return _AS_WRITTEN in (table.schema.metadata or {})


def with_quoted(table: Any, columns: Sequence[str]) -> Any:
    """A table from `cells` that knows which of its columns the quotes of the file tell to be text."""
    return table.replace_schema_metadata({_AS_WRITTEN: json.dumps(columns)})


def quoted_in(table: Any) -> list[str]:
    """The columns that `with_quoted` has named."""
    columns: list[str] = json.loads(table.schema.metadata[_AS_WRITTEN])
    return columns


def converted(data: bytes, width: int, converting: Any) -> Any:
    """Columns of a CSV file as an Arrow table. They are named by their positions."""
    keys = [str(position) for position in range(width)]

    def parse(block_bytes: int) -> Any:
        # Threads cost more than they save in a file of one block.
        threads = len(data) > BLOCK_BYTES
        reading = arrow_csv.ReadOptions(use_threads=threads, block_size=block_bytes, column_names=keys)
        return arrow_csv.read_csv(
            _rows(data), read_options=reading, parse_options=_PARSING, convert_options=converting
        )

    try:
        return parse(BLOCK_BYTES)
    except pa.ArrowInvalid:
        # A row may be longer than a common block.
        return parse(ROW_BYTES_MAX)


def data_frame(data: bytes) -> Any:
    """A CSV file as a pandas data frame. Texts stay texts, whole numbers stay whole, and pandas guesses other types.

    Raises:
        ValueError: it is no table, see `cells`.
    """
    names = column_names(data)
    keys = [str(position) for position in range(len(names))]
    # All cells are read, because each row has to fit the header.
    converting = arrow_csv.ConvertOptions(column_types=dict.fromkeys(keys, pa.string()), null_values=[])
    columns = converted(data, len(names), converting).columns
    others = {place: column for place, column in enumerate(columns) if not _holds_texts(column, MISSING)}
    # If all names are in quotes, as R writes them, a text `NA` is in quotes as well. Otherwise it is no missing value.
    absent = MISSING if _quotes_all_names(data) else [""]
    frame = pd.read_csv(
        io.BytesIO(data),
        index_col=False,
        dtype={place: str for place in range(len(names)) if place not in others},
        keep_default_na=False,
        na_values={place: MISSING if place in others else absent for place in range(len(names))},
        # Otherwise pandas guesses the types of each part of a large file, and rounds numbers to join the parts.
        low_memory=False,
        **_EXACT,
    )
    for place, column in others.items():
        # If values are missing, pandas reads whole numbers as floats, or as text if they have more than 63 bits.
        if len(column) == len(frame) and not pd.api.types.is_integer_dtype(frame.dtypes.iloc[place]):
            missing = pc.is_in(column, value_set=pa.array(MISSING))
            numbers = pc.if_else(missing, None, pc.utf8_trim_whitespace(column))
            for kind in (pa.int64(), pa.uint64()) if 0 < numbers.null_count < len(numbers) else ():
                with contextlib.suppress(pa.ArrowInvalid):
                    frame.isetitem(place, pandas_frame(pa.table({"": numbers.cast(kind)}))[""])
                    break
    return frame


def csv_bytes(frame: Any) -> bytes:
    """The cells of a pandas data frame as CSV, without its index. No quotes tell text that looks like numbers.

    Raises:
        UnwritableError: a column has an empty name, and readers would give it another one; or its name has a NUL
            character, after which Arrow skips rows.
    """
    if any(not name or "\0" in name for name in frame.columns):
        message = "a column has an empty name, or one with a NUL character, which CSV cannot hold: rename it"
        raise unwritable("columns_not_named", message)
    sink = io.BytesIO()
    # Lists are written as numpy shows them, which leaves out most of a long one and the last digits of its numbers.
    with np.printoptions(threshold=sys.maxsize, floatmode="unique"):
        frame.to_csv(sink, index=False, lineterminator="\n")
        # Outside of quotes, \r ends a row. Python's writer does not quote it before 3.13.
        if b"\r" in sink.getvalue():
            names = io.StringIO()
            csv.writer(names).writerow(frame.columns)
            # Names are in quotes only if they need them: then the quotes of other cells mark texts.
            sink = io.BytesIO(names.getvalue().removesuffix("\r\n").encode() + b"\n")
            sink.seek(0, io.SEEK_END)
            frame.to_csv(sink, index=False, header=False, lineterminator="\n", quoting=csv.QUOTE_NONNUMERIC)
    return sink.getvalue()


def _rows(data: bytes) -> Any:
    """The bytes below the header, with a line end after the last line.

    Arrow may lose rows if it has to skip a header with a zero byte. So the header is left out here.
    """
    data = data.lstrip(b"\r\n")
    if not data.endswith((b"\n", b"\r")):
        data += b"\n"
    rows = pa.py_buffer(data).slice(_header_bytes(data))
    # Arrow accepts a file with an empty line, and no empty file.
    return rows if rows.size else pa.py_buffer(b"\n")


def _holds_texts(column: Any, missing: Sequence[str]) -> bool:
    """Whether the cells of a column are texts, although no quotes say so: `01067` is a code, and `NA` may be a country.

    They are texts if they are not all numbers or truth values, or if a number would lose digits.

    Args:
        missing: cells that are missing values in a column of numbers or truth values.
    """
    return (
        _is_text(column.slice(0, _HEAD_ROWS), missing)
        or (len(column) > _HEAD_ROWS and _is_text(column, missing))
        or (_has(column, _DIALLED) and not _has(column, _SIGNED))
    )


def _has(column: Any, form: str) -> bool:
    return bool(pc.any(pc.match_substring_regex(column, form)).as_py())


def seems_typed(column: Any) -> bool:
    """Whether readers take cells without quotes for numbers or truth values."""
    return not _holds_texts(column, MISSING)


def would_merge(column: Any) -> bool:
    """Whether different cells would be read as one number, as the codes `250.1` and `250.10` would."""
    if not seems_typed(column):
        return False
    texts = pc.unique(pc.utf8_trim_whitespace(column.drop_null()))
    texts = texts.filter(pc.invert(pc.is_in(texts, value_set=pa.array(MISSING))))
    try:
        return len(set(map(Decimal, texts.to_pylist()))) < len(texts)
    except InvalidOperation:
        return False


def _is_text(column: Any, missing: Sequence[str]) -> bool:
    absent = pc.is_in(column, value_set=pa.array([*missing, None], pa.string()))
    numbers = pc.fill_null(pc.match_substring_regex(column, _NUMBER), fill_value=True)
    truths = pc.is_in(column, value_set=pa.array(_TRUTHS))
    return not any(pc.all(pc.or_(kind, absent), min_count=0).as_py() for kind in (numbers, truths))


def _header_bytes(data: bytes) -> int:
    """The length of the header with its line end."""
    return next(cell.end() for cell in _CELL.finditer(data) if cell[2] != b",")


def _quotes_all_names(data: bytes) -> bool:
    """Whether each name is in quotes. Programs that write names so, such as R, also write texts in quotes."""
    end = _header_bytes(data)
    names = takewhile(lambda cell: cell.start() < end, _CELL.finditer(data))
    return all(name[1] is not None for name in names)
