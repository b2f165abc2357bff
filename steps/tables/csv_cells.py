"""Read and write the cells of CSV, and decide their types: quoted text, codes, numbers, times and missing values.

Checks read CSV without guesses: each cell is its text, and each row has as many cells as the header.

Table libraries guess when they read a CSV file. pandas takes cells beyond the header for an index, `007` for 7, and the
text `NA` for a missing value. No such guess may decide whether a table is within its permit.

CSV has no types. Here quotes tell text from other values, and readers of CSV do not mind them:

    code,"seen",n
    "01067",2026-01-02 08:30:00.000000,7

A quoted cell is text. A name in quotes that needs none stands above times or exact decimals. The types of all other
columns are guessed, and so are all types if a file quotes everything, unless the guess would make one number of two
texts. Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import contextlib
import csv
import importlib
import io
import json
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Sequence
from decimal import Decimal, InvalidOperation
from itertools import takewhile
from typing import Any, Final

import numpy as np

from comity.steps.tables import duckdb_types
from comity.steps.tables.formats import build_unwritable_error
from comity.steps.tables.pandas_types import STRING_TYPES, convert_to_pandas, decode_dictionary, pa, pc, pd

arrow_csv: Any = importlib.import_module("pyarrow.csv")

BLOCK_BYTES: Final = 1_048_576
"""Bytes that are parsed at once, if each row fits into them."""
ROW_BYTES_MAX: Final = 64 * 1_048_576
"""Longest row, because a block has to hold a whole row."""

MISSING_VALUES: Final = [*arrow_csv.ConvertOptions().null_values, "None", "<NA>"]
"""Cells that pandas reads as missing values."""
_EXACT_FLOAT_OPTIONS: Final[dict[str, Any]] = (
    {} if tuple(map(int, pd.__version__.split(".")[:2])) >= (3, 1) else {"float_precision": "round_trip"}
)
"""Makes pandas read floats to the last digit. From 3.1 on, pandas always does this, and warns about the option."""
_HEAD_ROWS: Final = 1_000
"""Rows that settle most columns of texts."""
_INTEGER: Final = r"(0|[1-9][0-9]*)"
_NUMBER: Final = (
    rf"^\s*[+-]?({_INTEGER}(e[+-]?[0-9]+|E[+-][0-9]+)?|{_INTEGER}?\.[0-9]*([eE][+-]?[0-9]+)?"
    r"|[iI]nf(inity)?)\s*$"
)
"""A number as programs write it. `01067` and `1E10` are codes: no program writes a number like that."""
_PHONE_LIKE: Final = r"^\s*\+[0-9]+\s*$"
_NEGATIVE_OR_FRACTION: Final = r"^\s*(-[0-9.]|[+]?[0-9]*\.[0-9])"
"""`+4922147800` is a telephone number, unless a negative number or a fraction stands in its column."""
_BOOLEAN_STRINGS: Final = ["True", "False", "TRUE", "FALSE", "true", "false"]
_CELL: Final = re.compile(rb'(?:\xef\xbb\xbf)?(?:"((?:[^"]|"")*)"|[^,\r\n]*)(,|\r\n|\r|\n|\Z)')

_RAW_CELLS_KEY: Final = b"comity: cells of a CSV file"
"""Marks a table whose texts are the cells of a file, in its metadata. The entry lists the quoted columns."""
_PARSE_OPTIONS: Final = arrow_csv.ParseOptions(newlines_in_values=True)

_SCAN_BLOCK_BYTES: Final = 16 * 1_048_576
"""Bytes that are searched for quotes at once."""
_NEEDS_QUOTES: Final = re.compile(r'[",\r\n]')
_QUOTE, _COMMA, _LINE, _RETURN = b'",\n\r'
_SINGLE_COLUMN_NULL: Final = "NA"
"""A missing cell in a table of one column, in which an empty line would be no row."""
_ZONE: Final = r"([+-]\d\d)(\d\d)$"
_ISO_DATETIME: Final = r"^(\d{4}-\d\d-\d\d($|[T ]\d\d:\d\d)|\d\d:\d\d:\d\d)"
_INTEGER_LIMIT: Final = 2**64
"""pandas reads whole numbers from here on as text."""
_TEMPORAL_TYPES: Final = (
    pa.date32(),
    *(pa.timestamp(unit, tz=zone) for zone in (None, "UTC") for unit in ("us", "ns")),
)


def read_csv_header(data: bytes) -> list[str]:
    """The names in the header. A column without a name gets the name that pandas gives it.

    Raises:
        ValueError: there is no header, or one that is no UTF-8.
    """
    lines = io.TextIOWrapper(io.BytesIO(data), "utf-8-sig", errors="surrogateescape", newline="")
    try:
        names = next((row for row in csv.reader(lines) if row), None)
    except csv.Error as exc:
        raise ValueError("a column name is too long") from exc
    if names is None:
        raise ValueError("missing header row in the CSV file")
    # A byte that is no letter cannot be encoded.
    "".join(names).encode()
    return [name or f"Unnamed: {position}" for position, name in enumerate(names)]


def read_csv_strings(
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
    requested = set(columns)
    # By position, because two columns may have the same name.
    positions = [position for position, name in enumerate(names) if name in requested] or [0]
    table = _read_columns(data, len(names), positions, null_values=[""], strings_can_be_null=empty_is_none)
    return table.rename_columns([names[position] for position in positions])


def read_string_frame(data: bytes) -> Any:
    """The cells as texts in a pandas data frame. Empty cells are missing, and so are the last cells of a short row."""
    return pd.read_csv(io.BytesIO(data), dtype=str, keep_default_na=False, na_values=[""])


def iter_csv_batches(file: Any, schema: Any) -> Iterator[Any]:
    """The cells of an open file as texts, in batches. An empty cell without quotes is missing."""
    read_options = arrow_csv.ReadOptions(block_size=4 * BLOCK_BYTES, column_names=schema.names)
    convert_options = arrow_csv.ConvertOptions(
        column_types=schema, null_values=[""], strings_can_be_null=True, quoted_strings_can_be_null=False
    )
    for number, batch in enumerate(arrow_csv.open_csv(file, read_options, _PARSE_OPTIONS, convert_options)):
        # The first row is the header.
        yield pa.Table.from_batches([batch]).slice(0 if number else 1)


def _read_columns(data: bytes, width: int, positions: Iterable[int], **null_options: Any) -> Any:
    """Some columns of a CSV file as text. `missing` are Arrow's options about the cells that count as missing."""
    keys, selected_keys = list(map(str, range(width))), list(map(str, positions))
    convert_options = arrow_csv.ConvertOptions(
        include_columns=selected_keys, column_types=dict.fromkeys(selected_keys, pa.string()), **null_options
    )

    def parse(block_bytes: int) -> Any:
        # Threads cost more than they save in a file of one block.
        threads = len(data) > BLOCK_BYTES
        read_options = arrow_csv.ReadOptions(use_threads=threads, block_size=block_bytes, column_names=keys)
        return arrow_csv.read_csv(_strip_header(data), read_options, _PARSE_OPTIONS, convert_options)

    try:
        return parse(BLOCK_BYTES)
    except pa.ArrowInvalid:
        # A row may be longer than a common block.
        return parse(ROW_BYTES_MAX)


def _read_with_inferred_types(data: bytes, names: Sequence[str]) -> Any:
    """A CSV file as a pandas data frame. Texts stay texts, whole numbers stay whole, and pandas guesses other types."""
    # All cells are read, because each row has to fit the header.
    columns = _read_columns(data, len(names), range(len(names)), null_values=[]).columns
    typed_columns = {
        position: column for position, column in enumerate(columns) if looks_numeric_or_boolean(column)
    }
    # If all names are in quotes, as R writes them, a text `NA` is in quotes as well. Otherwise it is no missing value.
    text_null_values = MISSING_VALUES if _is_header_fully_quoted(data) else [""]
    frame = pd.read_csv(
        io.BytesIO(data),
        index_col=False,
        dtype={position: str for position in range(len(names)) if position not in typed_columns},
        keep_default_na=False,
        na_values={
            position: MISSING_VALUES if position in typed_columns else text_null_values
            for position in range(len(names))
        },
        # Otherwise pandas guesses the types of each part of a large file, and rounds numbers to join the parts.
        low_memory=False,
        **_EXACT_FLOAT_OPTIONS,
    )
    for position, column in typed_columns.items():
        # If values are missing, pandas reads whole numbers as floats, or as text if they have more than 63 bits.
        if len(column) == len(frame) and not pd.api.types.is_integer_dtype(frame.dtypes.iloc[position]):
            missing = pc.is_in(column, value_set=pa.array(MISSING_VALUES))
            numbers = pc.if_else(missing, None, pc.utf8_trim_whitespace(column))
            if 0 < numbers.null_count < len(numbers):
                for kind in (pa.int64(), pa.uint64()):
                    with contextlib.suppress(pa.ArrowInvalid):
                        frame.isetitem(position, convert_to_pandas(pa.table({"": numbers.cast(kind)}))[""])
                        break
    return frame


def serialize_frame_to_csv(frame: Any) -> bytes:
    """The cells of a pandas data frame as CSV, without its index. No quotes tell text that looks like numbers.

    Raises:
        UnwritableError: a column has an empty name, and readers would give it another one; or its name has a NUL
            character, after which Arrow skips rows.
    """
    if any(not name or "\0" in name for name in frame.columns):
        message = (
            "A column name is empty or contains a NUL character, so it cannot be written to CSV. Rename the"
            " column."
        )
        raise build_unwritable_error("columns_not_named", message)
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


def _strip_header(data: bytes) -> Any:
    """The bytes below the header, with a line end after the last line.

    Arrow may lose rows if it has to skip a header with a zero byte. So the header is left out here.
    """
    data = data.lstrip(b"\r\n")
    if not data.endswith((b"\n", b"\r")):
        data += b"\n"
    rows = pa.py_buffer(data).slice(_measure_header_length(data))
    # Arrow accepts a file with an empty line, and no empty file.
    return rows if rows.size else pa.py_buffer(b"\n")


def has_regex_match(column: Any, pattern: str) -> bool:
    return bool(pc.any(pc.match_substring_regex(column, pattern)).as_py())


def looks_numeric_or_boolean(column: Any) -> bool:
    """Whether readers take cells without quotes for numbers or truth values.

    They are texts if they are not all numbers or truth values, or if a number would lose digits: `01067` is a code, and
    `NA` may be a country.
    """
    if _has_non_numeric_text(column.slice(0, _HEAD_ROWS)):
        return False
    if len(column) > _HEAD_ROWS and _has_non_numeric_text(column):
        return False
    return not has_regex_match(column, _PHONE_LIKE) or has_regex_match(column, _NEGATIVE_OR_FRACTION)


def has_numeric_collisions(column: Any) -> bool:
    """Whether different cells would be read as one number, as the codes `250.1` and `250.10` would."""
    if not looks_numeric_or_boolean(column):
        return False
    texts = pc.unique(pc.utf8_trim_whitespace(column.drop_null()))
    texts = texts.filter(pc.invert(pc.is_in(texts, value_set=pa.array(MISSING_VALUES))))
    try:
        return len(set(map(Decimal, texts.to_pylist()))) < len(texts)
    except InvalidOperation:
        return False


def _has_non_numeric_text(column: Any) -> bool:
    absent = pc.is_in(column, value_set=pa.array([*MISSING_VALUES, None], pa.string()))
    numbers = pc.fill_null(pc.match_substring_regex(column, _NUMBER), fill_value=True)
    booleans = pc.is_in(column, value_set=pa.array(_BOOLEAN_STRINGS))
    return not any(pc.all(pc.or_(kind, absent), min_count=0).as_py() for kind in (numbers, booleans))


def _measure_header_length(data: bytes) -> int:
    """The length of the header with its line end."""
    return next(cell.end() for cell in _CELL.finditer(data) if cell[2] != b",")


def _is_header_fully_quoted(data: bytes) -> bool:
    """Whether each name is in quotes. Programs that write names so, such as R, also write texts in quotes."""
    end = _measure_header_length(data)
    names = takewhile(lambda cell: cell.start() < end, _CELL.finditer(data))
    return all(name[1] is not None for name in names)


def serialize_table_to_csv(table: Any) -> bytes:
    """An Arrow table as CSV, with the quotes that tell its types. Raises as `serialize_frame_to_csv`."""
    if _RAW_CELLS_KEY in (table.schema.metadata or {}):
        # Its texts may stand for numbers, too.
        return quote_text_columns(serialize_frame_to_csv(convert_to_pandas(table)), get_quoted_columns(table))
    names = [str(name) for name in table.column_names]
    plain = serialize_frame_to_csv(convert_to_pandas(table.replace_schema_metadata(None)))
    if not table.num_rows:
        return plain
    texts = read_csv_strings(plain, names, names)
    pairs = zip(table.columns, texts.columns, strict=True)
    header = [
        duckdb_types.quote_identifier(name)
        if _is_temporal_or_decimal(field.type) or _NEEDS_QUOTES.search(name)
        else name
        for name, field in zip(names, table.schema, strict=True)
    ]
    return _join_into_csv(
        header, [_format_cells(column.combine_chunks(), text.combine_chunks()) for column, text in pairs]
    )


def read_typed_frame(data: bytes) -> Any:
    """A CSV file in pandas, with the types that its quotes tell. The others are guessed. Raises as `cells`."""
    names = read_csv_header(data)
    frame = _read_with_inferred_types(data, names)
    quoted, unquoted = _count_quotes_if_aligned(data, len(names))
    columns = _read_quoted_text_columns(data, quoted, unquoted)
    plain = np.array([not _NEEDS_QUOTES.search(name) for name in names])
    exact = np.flatnonzero(unquoted[1].astype(bool) & quoted[0].astype(bool) & plain).tolist()
    for position, texts in _read_nullable_strings(
        data, len(names), [at for at in exact if at not in columns]
    ).items():
        columns[position] = _parse_decimals_or_times(texts, force_decimal=bool(unquoted[0].any()))
    typed = {str(position): column for position, column in columns.items() if column is not None}
    for position, column in convert_to_pandas(pa.table(typed)).items():
        frame.isetitem(int(position), column)
    return frame


def read_raw_csv_cells(data: bytes, names: Sequence[str]) -> Any:
    """All cells of a file that the work has written. An empty one is missing. `serialize_table_to_csv` keeps the quotes of texts."""
    table = read_csv_strings(data, names, names, empty_is_none=True)
    quoted = [
        names[position]
        for position in _read_quoted_text_columns(data, *_count_quotes_if_aligned(data, len(names)))
    ]
    return table.replace_schema_metadata({_RAW_CELLS_KEY: json.dumps(quoted)})


def get_quoted_columns(table: Any) -> list[str]:
    """The columns of a table from `read_raw_csv_cells` whose quotes say that they are text."""
    columns: list[str] = json.loads(table.schema.metadata[_RAW_CELLS_KEY])
    return columns


def quote_text_columns(data: bytes, columns: Collection[str]) -> bytes:
    """A CSV file with quotes around the cells of these columns, if readers would take them for numbers without."""
    if not columns:
        return data
    names = read_csv_header(data)
    texts = read_csv_strings(data, names, names)
    quote_flags = [
        name in columns and looks_numeric_or_boolean(texts.column(position))
        for position, name in enumerate(names)
    ]
    if not any(quote_flags):
        return data
    written: list[Any] = []
    for column, should_quote in zip(texts.columns, quote_flags, strict=True):
        text = column.combine_chunks().cast(pa.large_string())
        is_missing = pc.is_in(text, value_set=pa.array(MISSING_VALUES, text.type))
        needs_quotes = (
            pc.invert(is_missing) if should_quote else pc.match_substring_regex(text, _NEEDS_QUOTES.pattern)
        )
        written.append(pc.if_else(needs_quotes, _quote_cells(text), text))
    header = [duckdb_types.quote_identifier(name) if _NEEDS_QUOTES.search(name) else name for name in names]
    return _join_into_csv(header, written)


def parse_iso_datetimes(column: Any) -> Any:
    """A column of texts as dates or times, if each text is one as ISO 8601 writes it. Any other column as it is."""
    if column.type not in STRING_TYPES:
        return column
    if not pc.all(pc.match_substring_regex(column, _ISO_DATETIME)).as_py():
        return column
    timestamps = _try_parse_temporal(column)
    return column if timestamps is None else timestamps


def _count_quotes_if_aligned(data: bytes, width: int) -> tuple[Any, Any]:
    """As `_count_quotes`. All counts are 0 if nothing is quoted, or if empty lines stand between the rows."""
    if _QUOTE in data:
        quoted, unquoted = _count_quotes(data, width)
        if int((quoted + unquoted)[0].sum()) >= width - data.startswith(b","):
            return quoted, unquoted
    return np.zeros((2, width), dtype=np.int64), np.zeros((2, width), dtype=np.int64)


def _read_quoted_text_columns(data: bytes, quoted: Any, unquoted: Any) -> dict[int, Any]:
    """The columns that quotes tell to be text, by position. R writes a missing text as `NA` without quotes."""
    width, positions = len(quoted[1]), np.flatnonzero(quoted[1]).tolist()
    columns = _read_nullable_strings(data, width, positions, MISSING_VALUES)
    if not unquoted.any():
        return {position: column for position, column in columns.items() if has_numeric_collisions(column)}
    return {
        position: text
        for position, text in columns.items()
        if len(text) - text.null_count == quoted[1][position]
    }


def _join_into_csv(header: Sequence[str], cells: Sequence[Any]) -> bytes:
    """A CSV file from its names and the cells of each column, which have their quotes."""
    missing = "" if len(header) > 1 else _SINGLE_COLUMN_NULL
    filled = (column.cast(pa.large_string()).fill_null("") for column in cells)
    columns = [pc.if_else(pc.equal(column, ""), missing, column) for column in filled]
    lines = _join_elementwise(_join_elementwise(*columns, separator=","), "", separator="\n")
    _, ends, data = lines.buffers()
    size = int(np.frombuffer(ends, dtype="<i8")[len(lines)])
    return b"".join([f"{','.join(header)}\n".encode(), memoryview(data)[:size]])


def _is_temporal_or_decimal(kind: Any) -> bool:
    """Whether a type is one of times or decimals, which readers would take for text or floats."""
    kind = kind.value_type if pa.types.is_dictionary(kind) else kind
    return bool(pa.types.is_temporal(kind) or pa.types.is_decimal(kind))


def _format_cells(column: Any, texts: Any) -> Any:
    """The cells of a column. Values of other types than numbers and times are text, as pandas shows them."""
    column = decode_dictionary(column)
    kind = column.type
    if kind in STRING_TYPES:
        return _quote_cells(column)
    if pa.types.is_date(kind) or pa.types.is_timestamp(kind) or pa.types.is_decimal(kind):
        return pc.replace_substring_regex(column.cast(pa.string()), _ZONE, r"\1:\2")
    if _is_temporal_or_decimal(kind) or pa.types.is_primitive(kind) or pa.types.is_null(kind):
        return texts
    return _quote_cells(pc.if_else(column.is_valid(), texts, None))


def _quote_cells(texts: Any) -> Any:
    doubled = pc.replace_substring(texts.cast(pa.large_string()), '"', '""')
    return _join_elementwise('"', doubled, '"', separator="")


def _join_elementwise(*parts: Any, separator: str) -> Any:
    """Join texts row by row."""
    large = pa.large_string()
    arrays = [pa.scalar(part, large) if isinstance(part, str) else part.cast(large) for part in parts]
    return pc.binary_join_element_wise(*arrays, pa.scalar(separator, large))


def _count_quotes(data: bytes, width: int) -> tuple[Any, Any]:
    """Count the cells in quotes, and the other cells that are not empty: for each column, in the header and below."""
    raw = np.frombuffer(data, dtype=np.uint8)
    counts = np.zeros((2, 2, width), dtype=np.int64)
    cell, inside = 0, False
    cell_starts = np.array([0])
    for start in range(0, len(raw), _SCAN_BLOCK_BYTES):
        block = raw[start : start + _SCAN_BLOCK_BYTES]
        within = np.logical_xor.accumulate(block == _QUOTE) ^ inside
        inside = bool(within[-1])
        ends = np.flatnonzero(((block == _COMMA) | (block == _LINE)) & ~within) + start + 1
        cell_starts = np.concatenate([cell_starts, ends])
        block_starts, cell_starts = cell_starts[cell_starts < len(raw)], np.array([], dtype=np.int64)
        first_bytes = raw[block_starts]
        numbers = np.arange(cell, cell + len(block_starts))
        cell += len(block_starts)
        kinds = (first_bytes == _QUOTE, ~np.isin(first_bytes, (_QUOTE, _COMMA, _LINE, _RETURN)))
        bins = np.minimum(numbers // width, 1) * width + numbers % width
        for kind, mask in enumerate(kinds):
            counts[kind] += np.bincount(bins[mask], minlength=2 * width).reshape(2, width)
    return counts[0], counts[1]


def _read_nullable_strings(
    data: bytes, width: int, positions: Sequence[int], missing: Sequence[str] = ()
) -> dict[int, Any]:
    """Some columns as text. Cells without quotes are missing if they are empty, or one of `missing`."""
    if not positions:
        return {}
    absent = ["", *missing, *([_SINGLE_COLUMN_NULL] if width == 1 else [])]
    table = _read_columns(
        data, width, positions, null_values=absent, strings_can_be_null=True, quoted_strings_can_be_null=False
    )
    return dict(zip(positions, table.columns, strict=True))


def _parse_decimals_or_times(texts: Any, *, force_decimal: bool) -> Any:
    """A column of decimals or times from its texts; None if they are neither.

    Without `surely`, numbers are decimals only if floats would round them.
    """
    with contextlib.suppress(InvalidOperation):
        numbers = [None if text is None else Decimal(text) for text in texts.to_pylist()]
        non_null = [value for value in numbers if value is not None]
        rounded = any(
            value != Decimal(repr(float(value))) or abs(value) >= _INTEGER_LIMIT for value in non_null
        )
        return pa.chunked_array([pa.array(numbers)]) if force_decimal or rounded else None
    if (timestamps := _try_parse_temporal(texts)) is not None:
        return timestamps
    with contextlib.suppress(ValueError):
        return pa.chunked_array([pa.Array.from_pandas(pd.to_timedelta(texts.to_pandas()))])
    return None


def _try_parse_temporal(texts: Any) -> Any:
    """A column of dates or times from its texts; None if they are neither."""
    for kind in _TEMPORAL_TYPES:
        with contextlib.suppress(pa.ArrowInvalid):
            return texts.cast(kind)
    for unit in ("us", "ns"):
        with contextlib.suppress(pa.ArrowInvalid):
            timestamps = _join_elementwise("1970-01-01", texts, separator=" ").cast(pa.timestamp(unit))
            return timestamps.cast(pa.time64(unit))
    return None
