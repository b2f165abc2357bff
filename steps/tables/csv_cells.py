"""Reads and writes CSV cells, and determines their types: text, codes, numbers, times, and missing values.

Permit checks read CSV without type inference: each cell is a string, and each row must have as many cells as the
header. Table libraries guess when they read CSV. For example, pandas treats extra cells as an index, `007` as 7, and
the string `NA` as a missing value. Such guesses must never decide whether a table complies with its permit.

CSV has no types, so Comity marks some types with quotes, which other CSV readers ignore:

    code,"seen",n
    "01067",2026-01-02 08:30:00.000000,7

- A quoted cell, like `"01067"`, is text.
- A column name with unnecessary quotes, like `"seen"`, marks a column of times or exact decimals. If the name
  needs quotes anyway, or if it is a column of decimals and every name is quoted, as R writes them, the column also
  has its first value in quotes.
- The types of all other columns, like `n`, are inferred.

If a file quotes every cell, its quotes carry no information, so all types are inferred. Even then, a column stays text
if two different strings in it would become the same number.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import codecs
import contextlib
import csv
import importlib
import io
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from decimal import Decimal, InvalidOperation
from typing import Any, Final

import numpy as np

from comity.steps.tables import duckdb_types
from comity.steps.tables.formats import FileFormatError, build_unwritable_error
from comity.steps.tables.local_time import TICKS_PER_SECOND, convert_to_local_time
from comity.steps.tables.pandas_types import (
    STRING_TYPES,
    convert_to_pandas,
    decode_dictionary,
    may_contain_any,
    pa,
    pc,
    pd,
)

arrow_csv: Any = importlib.import_module("pyarrow.csv")

BLOCK_BYTES: Final = 1_048_576
"""The number of bytes to parse at a time, provided that every row fits in a block."""
ROW_BYTES_MAX: Final = 64 * 1_048_576
"""The maximum row length. A block must contain a whole row."""

MISSING_VALUES: Final = [*arrow_csv.ConvertOptions().null_values, "None", "<NA>"]
"""The strings that pandas reads as missing values."""
MISSING_MARKERS: Final = [*MISSING_VALUES, "\\N"]
"""The strings that pandas reads as missing values, and the one that PostgreSQL and MySQL write."""
_EXACT_FLOAT_OPTIONS: Final[dict[str, Any]] = (
    {} if tuple(map(int, pd.__version__.split(".")[:2])) >= (3, 1) else {"float_precision": "round_trip"}
)
"""Options that make pandas read floats at full precision. pandas 3.1 and later always do so, and warn about the option.
"""
_HEAD_ROWS: Final = 1_000
"""The number of leading rows to check first, which is enough to recognize most text columns."""
_INTEGER: Final = r"(0|[1-9][0-9]*)"
_NUMBER: Final = (
    rf"^\s*[+-]?({_INTEGER}(e[+-]?[0-9]+|E[+-][0-9]+)?|{_INTEGER}?\.[0-9]*([eE][+-]?[0-9]+)?"
    r"|[iI]nf(inity)?)\s*$"
)
"""Matches a number as programs write it. `01067` and `1E10` are treated as codes, because no program writes numbers
that way.
"""
_SHORT_NUMBER: Final = r"^-?[0-9.]{1,15}$"
"""Matches a number with so few digits that a float doesn't round it."""
_PHONE_LIKE: Final = r"^\s*\+[0-9]+\s*$"
_NEGATIVE_OR_FRACTION: Final = r"^\s*(-[0-9.]|[+]?[0-9]*\.[0-9])"
"""Matches a negative number or a fraction. `+4922147800` is treated as a phone number unless its column has such a
value.
"""
_BOOLEAN_STRINGS: Final = ["True", "False", "TRUE", "FALSE", "true", "false"]
_CELL: Final = re.compile(rb'(?:\xef\xbb\xbf)?(?:"((?:[^"]|"")*)"|[^,\r\n]*)(,|\r\n|\r|\n|\Z)')

_RAW_CELLS_KEY: Final = b"comity: cells of a CSV file"
"""The metadata key that marks a table whose strings are the raw cells of a CSV file. Its value lists the quoted
columns.
"""
_MISSING_IDS_KEY: Final = b"comity: missing values of a CSV file"
"""The metadata key that lists, for each column of raw cells, the `MISSING_MARKERS` that can't be a person's ID."""
STREAMED_CELLS_METADATA: Final = {_RAW_CELLS_KEY: b"[]"}
"""The metadata of raw cells that are read in batches. Later quotes are unknown, so no marker is a person's ID."""
PARSE_OPTIONS: Final = arrow_csv.ParseOptions(newlines_in_values=True)

_JOIN_ROWS: Final = 65_536
"""The number of rows to join into lines at a time, which bounds the size of intermediate copies."""
_NEEDS_QUOTES: Final = re.compile(r'[",\r\n]')
_NAN_STRINGS: Final = ["NaN", "nan"]
"""How programs that distinguish NaN from a missing value write NaN."""
SINGLE_COLUMN_NULL: Final = "NA"
"""How a missing value is written in a single-column table, where an empty line wouldn't be read as a row."""
_DAYS_MAX: Final = 11_000_000
"""The distance from 1970 up to which dates are written. Arrow can't format years beyond 32767."""
_ISO_DATETIME: Final = r"^(\d{4}-\d\d-\d\d($|[T ]\d\d:\d\d)|\d\d:\d\d:\d\d)"
_INTEGER_LIMIT: Final = 2**64
"""pandas reads integers of this size or larger as text."""
_TEMPORAL_TYPES: Final = (
    pa.date32(),
    *(pa.timestamp(unit, tz=zone) for zone in (None, "UTC") for unit in ("us", "ns")),
)


def read_csv_header(data: bytes) -> list[str]:
    """Return the column names in a CSV file's header. An unnamed column gets the name that pandas would give it.

    Raises:
        ValueError: if the header is missing or isn't valid UTF-8.
    """
    lines = io.TextIOWrapper(io.BytesIO(data), "utf-8-sig", errors="surrogateescape", newline="")
    try:
        names = next((row for row in csv.reader(lines) if row), None)
    except csv.Error as exc:
        raise ValueError("a column name is too long") from exc
    if names is None:
        raise ValueError("missing header row in the CSV file")
    # Encoding raises an error if the header contained bytes that aren't valid UTF-8.
    "".join(names).encode()
    return [name or f"Unnamed: {position}" for position, name in enumerate(names)]


def read_verbatim_header(data: bytes) -> tuple[list[str], str]:
    """Return the cells of a CSV file's header exactly as written, including quotes, and the header's line ending."""
    cells: list[str] = []
    for cell in _CELL.finditer(data.removeprefix(codecs.BOM_UTF8).lstrip(b"\r\n")):
        cells.append(cell[0].removesuffix(cell[2]).decode())
        if cell[2] != b",":
            return cells, cell[2].decode() or "\n"
    raise ValueError("missing header row in the CSV file")


def read_verbatim_cells(data: bytes, width: int, positions: Sequence[int]) -> list[Any]:
    """Read the CSV columns at `positions`, with each cell exactly as written, including its quotes."""
    # If every quote is tripled, the parser keeps the quotes around a cell.
    table = _read_columns(data.replace(b'"', b'"""'), width, positions, 3 * ROW_BYTES_MAX, null_values=[])
    return list(map(_restore_inner_quotes, table.columns))


def _restore_inner_quotes(cells: Any) -> Any:
    """Undo the tripling of quotes inside cells. They are doubled in a quoted cell, but single in one like `5" disk`."""
    if not has_regex_match(cells, '"""'):
        return cells
    inner = pc.replace_substring(pc.utf8_slice_codeunits(cells, 1, -1), '"""', '""')
    quoted = join_elementwise('"', inner, '"', separator="")
    return pc.if_else(pc.starts_with(cells, '"'), quoted, pc.replace_substring(cells, '"""', '"'))


def build_long_row_error(subject: str = "A row") -> FileFormatError:
    return FileFormatError(
        f"{subject} of the CSV file is longer than the limit of {ROW_BYTES_MAX // 1_048_576} MiB.",
        "Use Parquet for values of this size.",
    )


def read_csv_strings(
    data: bytes, names: Sequence[str], columns: Iterable[str] = (), *, empty_is_none: bool = False
) -> Any:
    """Read the selected columns of a CSV file into an Arrow table of strings, checking every row against the header.

    Args:
        names: the column names in the header, from `read_csv_header`.
        columns: the columns to read. Columns that don't exist are skipped, and if none exist, the first column is read.
        empty_is_none: whether to read an empty cell as null instead of an empty string. Common writers don't
            distinguish the two.

    Raises:
        ValueError: if a row has more or fewer cells than the header, or isn't valid UTF-8.
        `UnwritableError`: if a row is longer than `ROW_BYTES_MAX`.
    """
    requested = set(columns)
    # Select by position, because two columns may have the same name.
    positions = [position for position, name in enumerate(names) if name in requested] or [0]
    table = _read_columns(data, len(names), positions, null_values=[""], strings_can_be_null=empty_is_none)
    return table.rename_columns([names[position] for position in positions])


def read_string_frame(data: bytes) -> Any:
    """Read a CSV file into a pandas DataFrame of strings.

    Empty cells become missing values. A row with too few cells is padded with missing values.
    """
    return pd.read_csv(io.BytesIO(data), dtype=str, keep_default_na=False, na_values=[""])


def iter_csv_batches(file: Any, schema: Any) -> Iterator[Any]:
    """Yield the rows of an open CSV file as Arrow tables of strings. An empty, unquoted cell is null."""
    read_options = arrow_csv.ReadOptions(block_size=4 * BLOCK_BYTES, column_names=schema.names)
    convert_options = arrow_csv.ConvertOptions(
        column_types=schema, null_values=[""], strings_can_be_null=True, quoted_strings_can_be_null=False
    )
    for number, batch in enumerate(arrow_csv.open_csv(file, read_options, PARSE_OPTIONS, convert_options)):
        # Skip the header, which is the first row.
        yield pa.Table.from_batches([batch]).slice(0 if number else 1)


def _read_columns(
    data: bytes, width: int, positions: Iterable[int], row_bytes_max: int = ROW_BYTES_MAX, **null_options: Any
) -> Any:
    """Read the CSV columns at `positions` as strings. `null_options` are Arrow's options for recognizing nulls."""
    keys = list(map(str, range(width)))
    selected_keys = list(map(str, positions))
    convert_options = arrow_csv.ConvertOptions(
        include_columns=selected_keys, column_types=dict.fromkeys(selected_keys, pa.string()), **null_options
    )

    def parse(block_bytes: int) -> Any:
        # For a file that fits in one block, threads cost more than they save.
        threads = len(data) > BLOCK_BYTES
        read_options = arrow_csv.ReadOptions(use_threads=threads, block_size=block_bytes, column_names=keys)
        return arrow_csv.read_csv(_strip_header(data), read_options, PARSE_OPTIONS, convert_options)

    with contextlib.suppress(pa.ArrowInvalid):
        return parse(BLOCK_BYTES)
    try:
        # Retry with the largest block size, because a row may be longer than a regular block.
        return parse(row_bytes_max)
    except pa.ArrowInvalid as exc:
        if str(exc).startswith("straddling object"):
            raise build_long_row_error() from None
        raise


def _read_with_inferred_types(data: bytes, names: Sequence[str]) -> Any:
    """Read a CSV file into a pandas DataFrame, preserving text and integers and letting pandas infer other types."""
    # Read every column, to verify that each row matches the header.
    columns = _read_columns(data, len(names), range(len(names)), null_values=[]).columns
    typed_columns = {
        position: column for position, column in enumerate(columns) if looks_numeric_or_boolean(column)
    }
    # If all names are quoted, as R writes them, the text `NA` is quoted too. Otherwise, `NA` in a text column isn't a
    # missing value.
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
        # Otherwise, pandas infers types separately for each chunk of a large file, and rounds numbers when it joins the
        # chunks.
        low_memory=False,
        **_EXACT_FLOAT_OPTIONS,
    )
    for position, column in typed_columns.items():
        # If values are missing, pandas reads integers as floats, or as text if they have more than 63 bits.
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
    """Serialize a pandas DataFrame to CSV without its index.

    Unlike `serialize_table_to_csv`, this doesn't add quotes to distinguish text such as `007` from numbers.

    Raises:
        `UnwritableError`: if a column name is empty or contains a NUL character. CSV readers would replace an empty
            name, and a NUL character makes Arrow skip rows.
    """
    if any(not name or "\0" in name for name in frame.columns):
        message = (
            "A column name is empty or contains a NUL character, so it cannot be written to CSV. Rename the"
            " column."
        )
        raise build_unwritable_error("columns_not_named", message)
    sink = io.BytesIO()
    frame.to_csv(sink, index=False, lineterminator="\n")
    return sink.getvalue()


def _strip_header(data: bytes) -> Any:
    """Return the rows of a CSV file without the header, ending with a line break.

    The header is removed here because Arrow may lose rows when it skips a header that contains a NUL byte.
    """
    data = data.lstrip(b"\r\n")
    if not data.endswith((b"\n", b"\r")):
        data += b"\n"
    rows = pa.py_buffer(data).slice(measure_header_length(data))
    # Arrow accepts a file with one blank line, but not an empty file.
    return rows if rows.size else pa.py_buffer(b"\n")


def has_value(column: Any) -> Any:
    """Return a mask of the cells in a column that are neither null nor one of the `MISSING_VALUES`."""
    return pc.invert(
        pc.is_in(column.cast(pa.large_string()).fill_null(""), value_set=pa.array(MISSING_VALUES))
    )


def has_regex_match(column: Any, pattern: str) -> bool:
    return bool(pc.any(pc.match_substring_regex(column, pattern)).as_py())


def looks_numeric_or_boolean(column: Any) -> bool:
    """Check whether a column of unquoted CSV cells should be read as numbers or Booleans instead of text.

    Either all values must be numbers, or all must be Booleans. Any other column stays text, because `NA` in such a
    column may mean Namibia rather than a missing value. A column also stays text if parsing would lose digits, such as
    the leading zero of `01067`.
    """
    if _has_non_numeric_text(column.slice(0, _HEAD_ROWS)):
        return False
    if len(column) > _HEAD_ROWS and _has_non_numeric_text(column):
        return False
    return not has_regex_match(column, _PHONE_LIKE) or has_regex_match(column, _NEGATIVE_OR_FRACTION)


def has_numeric_collisions(column: Any) -> bool:
    """Check whether different strings in a column would parse to the same number, like `250.1` and `250.10`."""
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


def measure_header_length(data: bytes) -> int:
    """Return the length of a CSV file's header in bytes, including its line ending."""
    return next(cell.end() for cell in _CELL.finditer(data) if cell[2] != b",")


def _is_header_fully_quoted(data: bytes) -> bool:
    """Check whether every column name is quoted. Programs that quote all names, such as R, also quote all text."""
    return all(name.startswith('"') for name in read_verbatim_header(data)[0])


def serialize_table_to_csv(table: Any) -> bytes:
    """Serialize an Arrow table to CSV, using quotes to mark text, time, and decimal columns.

    This function raises the same errors as `serialize_frame_to_csv`.
    """
    names = [str(name) for name in table.column_names]
    if _RAW_CELLS_KEY in (table.schema.metadata or {}):
        # These strings are raw CSV cells that may represent numbers, so quote only the columns that were quoted
        # originally. Quotes also distinguish an empty string from null.
        quoted_names = get_quoted_columns(table)
        columns = [column.cast(pa.large_string()) for column in table.columns]
        cells = [
            quote_cells(texts, is_quoted=has_value(texts) if name in quoted_names else pc.equal(texts, ""))
            for name, texts in zip(names, columns, strict=True)
        ]
        return join_into_csv(list(map(quote_if_needed, names)), cells)
    frame = convert_to_pandas(table.replace_schema_metadata(None))
    for position, column in enumerate(table.columns):
        is_tensor = isinstance(column.type, pa.FixedShapeTensorType)
        if is_tensor or pa.types.is_nested(column.type):
            # pandas would get NumPy arrays, whose text has no commas, so Python would parse `['a' 'b']` as `['ab']`.
            frame.isetitem(position, pd.Series(column.to_pylist(), dtype=object))
    plain = serialize_frame_to_csv(frame)
    if not table.num_rows:
        return plain
    texts = read_csv_strings(plain, names, names)
    pairs = zip(table.columns, texts.columns, strict=True)
    header = [
        quote_if_needed(name, is_quoted=_is_temporal_or_decimal(field.type))
        for name, field in zip(names, table.schema, strict=True)
    ]
    cells = [_format_cells(column.combine_chunks(), text.combine_chunks()) for column, text in pairs]
    for position in find_unmarked_columns(header, table.schema):
        cells[position] = quote_first_value(cells[position])
    return join_into_csv(header, cells, blank_line=SINGLE_COLUMN_NULL)


def find_unmarked_columns(header: Sequence[str], schema: Any) -> list[int]:
    """Return the positions of the time and decimal columns whose quoted name isn't enough to mark their type."""
    is_header_quoted = all(name.startswith('"') for name in header)
    positions: list[int] = []
    for position, field in enumerate(schema):
        kind = field.type.value_type if pa.types.is_dictionary(field.type) else field.type
        has_ambiguous_quotes = needs_quotes(field.name) or (is_header_quoted and pa.types.is_decimal(kind))
        if has_ambiguous_quotes and _is_temporal_or_decimal(kind):
            positions.append(position)
    return positions


def quote_first_value(texts: Any) -> Any:
    """Mark a column as times or exact decimals if the quotes around its name can't.

    A column with only one value is returned unchanged, because a column in which all cells are quoted is text.
    """
    positions = pc.indices_nonzero(has_value(texts))
    if len(positions) <= 1:
        return texts
    return quote_cells(texts, is_quoted=pa.array(np.arange(len(texts)) == positions[0].as_py()))


def read_typed_frame(data: bytes) -> Any:
    """Read a CSV file into a pandas DataFrame, using the file's quotes as hints about the column types.

    Quoted cells are text, unless the file quotes every cell. A column name with unnecessary quotes marks a column of
    times or exact decimals. All other types are inferred. This function raises the same errors as `read_csv_strings`.
    """
    names = read_csv_header(data)
    frame = _read_with_inferred_types(data, names)
    quoted, unquoted = _count_quotes(data, len(names))
    columns = _read_quoted_text_columns(data, quoted, unquoted)
    has_mark = np.array([not needs_quotes(name) for name in names]) | (quoted[1] == 1)
    exact = np.flatnonzero(unquoted[1].astype(bool) & quoted[0].astype(bool) & has_mark).tolist()
    for position, texts in _read_nullable_strings(
        data, len(names), [at for at in exact if at not in columns]
    ).items():
        is_marked = bool(unquoted[0].any() or quoted[1][position])
        columns[position] = _parse_decimals_or_times(texts, force_decimal=is_marked)
    typed = {str(position): column for position, column in columns.items() if column is not None}
    for position, column in convert_to_pandas(pa.table(typed)).items():
        frame.isetitem(int(position), column)
    return frame


def with_nans(frame: Any, data: bytes) -> Any:
    """Return a CSV file's DataFrame, or an Arrow table if the file has NaN, which pandas can't tell from null."""
    floats = [position for position, dtype in enumerate(frame.dtypes) if dtype == np.float64]
    if not floats or not any(text.encode() in data for text in _NAN_STRINGS):
        return frame
    columns = _read_columns(data, frame.shape[1], floats, null_values=[]).columns
    masks = [pc.is_in(texts, value_set=pa.array(_NAN_STRINGS)) for texts in columns]
    if not any(pc.any(is_nan).as_py() for is_nan in masks):
        return frame
    try:
        table = pa.Table.from_pandas(frame, preserve_index=False)
    except OverflowError:
        # Only pandas can represent an integer of more than 64 bits.
        return frame
    for position, is_nan in zip(floats, masks, strict=True):
        values = pc.if_else(is_nan, np.nan, table.column(position))
        table = table.set_column(position, table.field(position), values)
    return table


def read_raw_csv_cells(data: bytes, names: Sequence[str]) -> Any:
    """Read all cells of a CSV file that a step wrote directly, as strings, with empty cells as null.

    The table's metadata lists the quoted text columns, so that `serialize_table_to_csv` can preserve their quotes.
    """
    table = read_csv_strings(data, names, names, empty_is_none=True)
    quoted = [
        names[position] for position in _read_quoted_text_columns(data, *_count_quotes(data, len(names)))
    ]
    missing = _find_missing_markers(data, table, quoted)
    return table.replace_schema_metadata(
        {_RAW_CELLS_KEY: json.dumps(quoted), _MISSING_IDS_KEY: json.dumps(missing)}
    )


def _find_missing_markers(data: bytes, table: Any, quoted_names: Sequence[str]) -> dict[str, list[str]]:
    """Return the `MISSING_MARKERS` in each column that are unquoted, or that `read_typed_frame` reads as missing."""
    markers = pa.array(MISSING_MARKERS)
    positions = [
        position
        for position, texts in enumerate(table.columns)
        if pc.any(pc.is_in(texts, value_set=markers)).as_py()
    ]
    missing: dict[str, list[str]] = {}
    if not positions:
        return missing
    is_header_quoted = _is_header_fully_quoted(data)
    for position, cells in zip(
        positions, read_verbatim_cells(data, table.num_columns, positions), strict=True
    ):
        name = table.field(position).name
        texts = table.column(position)
        ignores_quotes = name not in quoted_names and (is_header_quoted or looks_numeric_or_boolean(texts))
        missing[name] = markers.filter(
            pc.is_in(markers, value_set=texts if ignores_quotes else cells)
        ).to_pylist()
    return missing


def get_id_column(table: Any, name: str) -> Any:
    """Return a table's column of IDs. If it has the raw cells of a CSV file, markers such as `NA` become null."""
    column = table.column(name)
    metadata: dict[bytes, bytes] = table.schema.metadata or {}
    markers = MISSING_MARKERS if _RAW_CELLS_KEY in metadata else None
    if _MISSING_IDS_KEY in metadata:
        markers = json.loads(metadata[_MISSING_IDS_KEY]).get(name)
    if not markers or column.type not in STRING_TYPES:
        return column
    return pc.if_else(pc.is_in(column, value_set=pa.array(markers)), None, column)


def with_empty_cells_as_null(table: Any, names: Iterable[str]) -> Any:
    """Replace `""` with null in the given columns of raw CSV cells. Any other table is returned unchanged."""
    if _RAW_CELLS_KEY in (table.schema.metadata or {}):
        for name in names:
            column = table.column(name)
            if column.type in STRING_TYPES:
                column = pc.if_else(pc.equal(column, ""), None, column)
                table = table.set_column(table.column_names.index(name), name, column)
    return table


def get_quoted_columns(table: Any) -> list[str]:
    """Return the columns that were quoted as text in the source file of a table from `read_raw_csv_cells`."""
    columns: list[str] = json.loads(table.schema.metadata[_RAW_CELLS_KEY])
    return columns


def needs_quotes(text: str) -> bool:
    return _NEEDS_QUOTES.search(text) is not None


def quote_if_needed(text: str, *, is_quoted: bool = False) -> str:
    """Return a string as a CSV cell, in quotes if it needs them or `is_quoted` is true."""
    return duckdb_types.quote_identifier(text) if is_quoted or needs_quotes(text) else text


def quote_cells(column: Any, *, is_quoted: Any = False) -> Any:
    """Return a column as CSV cells, in quotes where needed or where `is_quoted`, a Boolean or a mask, is true."""
    texts = column.cast(pa.large_string())
    mask = pc.or_(pc.match_substring_regex(texts, _NEEDS_QUOTES.pattern), is_quoted)
    return pc.if_else(mask, quote_all_cells(texts), texts) if pc.any(mask).as_py() else texts


def parse_iso_datetimes(column: Any) -> Any:
    """Parse a string column as dates or times if every value is in ISO 8601 format, or else return it unchanged."""
    if column.type not in STRING_TYPES:
        return column
    if not pc.all(pc.match_substring_regex(column, _ISO_DATETIME)).as_py():
        return column
    timestamps = _try_parse_temporal(column)
    return column if timestamps is None else timestamps


def _read_quoted_text_columns(data: bytes, quoted: Any, unquoted: Any) -> dict[int, Any]:
    """Return the CSV columns whose quoting marks them as text, keyed by position.

    Unquoted missing values are allowed in these columns, because R writes a missing string as an unquoted `NA`.
    """
    width = len(quoted[1])
    positions = np.flatnonzero(quoted[1]).tolist()
    columns = _read_nullable_strings(data, width, positions, MISSING_VALUES)
    if not unquoted.any():
        return {position: column for position, column in columns.items() if has_numeric_collisions(column)}
    return {
        position: text
        for position, text in columns.items()
        if len(text) - text.null_count == quoted[1][position]
    }


def join_into_csv(
    header: Sequence[str], cells: Sequence[Any], *, line_ending: str = "\n", blank_line: str = '""'
) -> bytes:
    """Assemble a CSV file from its header names and each column's cells, which must already be quoted as needed.

    `blank_line` replaces an empty cell of a single-column table, because readers skip blank lines.
    """
    parts: list[Any] = [((",".join(header) or '""') + line_ending).encode()]
    columns = [column.cast(pa.large_string()).fill_null("") for column in cells]
    if len(columns) == 1:
        is_whitespace = pc.match_substring_regex(columns[0], r"^[ \t]+$")
        texts = pc.if_else(is_whitespace, quote_all_cells(columns[0]), columns[0])
        columns = [pc.if_else(pc.equal(texts, ""), blank_line, texts)]
    for batch in pa.table(columns, names=header).to_batches(_JOIN_ROWS):
        lines = join_elementwise(join_elementwise(*batch.columns, separator=","), "", separator=line_ending)
        if len(lines):
            _, ends, data = lines.buffers()
            parts.append(memoryview(data)[: int(np.frombuffer(ends, dtype="<i8")[len(lines)])])
    return b"".join(parts)


def _is_temporal_or_decimal(kind: Any) -> bool:
    """Check whether an Arrow type is temporal or decimal, which CSV readers would parse as text or floats."""
    kind = kind.value_type if pa.types.is_dictionary(kind) else kind
    return bool(pa.types.is_temporal(kind) or pa.types.is_decimal(kind))


def _format_cells(column: Any, texts: Any) -> Any:
    """Format an Arrow column as CSV cells, quoting all values except numbers, Booleans, and times.

    Strings, dates, timestamps, and decimals are formatted by Arrow. For any other type, the cells come from `texts`,
    which holds the same values as pandas formatted them.
    """
    column = decode_dictionary(column)
    kind = column.type
    if kind in STRING_TYPES:
        return quote_all_cells(column)
    if kind == pa.time64("ns"):
        # Python's times, which pandas formats, have only microseconds.
        return column.cast(pa.string())
    if pa.types.is_date(kind) or pa.types.is_timestamp(kind):
        return format_dates(column)
    if pa.types.is_decimal(kind):
        return format_decimals(column)
    if pa.types.is_interval(kind) and column.null_count < len(column):
        raise TypeError("calendar intervals have no CSV format")
    if pa.types.is_floating(kind):
        return pc.if_else(pc.is_nan(column.cast(pa.float64())), _NAN_STRINGS[0], texts)
    if _is_temporal_or_decimal(kind) or pa.types.is_primitive(kind) or pa.types.is_null(kind):
        return texts
    return quote_all_cells(pc.if_else(column.is_valid(), texts, None))


def format_decimals(column: Any) -> Any:
    """Format decimals, or numbers as text, without an exponent. Arrow alone would write a zero as `0E-8`."""
    texts = column.cast(pa.large_string())
    if isinstance(texts, pa.ChunkedArray):
        texts = texts.combine_chunks()
    if not may_contain_any(texts, b"Ee"):
        return texts
    has_exponent = pc.or_(pc.match_substring(texts, "E"), pc.match_substring(texts, "e")).fill_null(
        fill_value=False
    )
    if not pc.any(has_exponent).as_py():
        return texts
    encoded = texts.filter(has_exponent).dictionary_encode()
    plain = pa.array([f"{Decimal(text):f}" for text in encoded.dictionary.to_pylist()], texts.type)
    return pc.replace_with_mask(texts, has_exponent, plain.take(encoded.indices))


def format_dates(column: Any) -> Any:
    """Format dates or timestamps in ISO 8601.

    Raises:
        OverflowError: if a value is infinite, or so distant that Arrow would write another date or a placeholder.
    """
    kind = column.type
    if pa.types.is_date(kind) or kind.unit != "ns":
        for limit in pc.min_max(column).values():
            is_days = pa.types.is_date32(kind)
            per_day = 1 if is_days else 86_400 * TICKS_PER_SECOND[getattr(kind, "unit", "ms")]
            if abs(limit.value or 0) > _DAYS_MAX * per_day:
                raise OverflowError
    if not getattr(kind, "tz", None):
        return column.cast(pa.string())
    # Arrow formats a timestamp many times faster without its time zone, so the offset is appended separately.
    utc = column.cast(pa.timestamp(kind.unit))
    if kind.tz == "UTC":
        return pc.binary_join_element_wise(utc.cast(pa.string()), "Z", "")
    local = convert_to_local_time(column)
    seconds = pc.subtract(local, utc).cast(pa.duration("s")).cast(pa.int64())
    offsets = pc.unique(seconds).drop_null()
    positions = pc.index_in(seconds, value_set=offsets)
    zones = pa.array(map(_format_utc_offset, offsets.to_pylist()), pa.string()).take(positions)
    # At the ends of the range of nanoseconds, the local time can overflow.
    is_overflowed = pc.not_equal(pc.less(local, utc), pc.less(seconds, 0))
    zones = pc.if_else(is_overflowed, "Z", zones)
    shown = pc.if_else(pc.equal(zones, "Z"), utc, local)
    return pc.binary_join_element_wise(shown.cast(pa.string()), zones, "")


def _format_utc_offset(seconds: int) -> str:
    """Format an offset as `+01:00`. ISO 8601 can't express a historical one with seconds, which becomes `Z` for UTC."""
    if seconds % 60:
        return "Z"
    hours, minutes = divmod(abs(seconds) // 60, 60)
    return f"{'-' if seconds < 0 else '+'}{hours:02}:{minutes:02}"


def quote_all_cells(texts: Any) -> Any:
    doubled = pc.replace_substring(texts.cast(pa.large_string()), '"', '""')
    return join_elementwise('"', doubled, '"', separator="")


def join_elementwise(*parts: Any, separator: str) -> Any:
    """Concatenate string arrays and scalar strings row by row, with `separator` between them."""
    large = pa.large_string()
    arrays = [pa.scalar(part, large) if isinstance(part, str) else part.cast(large) for part in parts]
    return pc.binary_join_element_wise(*arrays, pa.scalar(separator, large))


def _count_quotes(data: bytes, width: int) -> tuple[Any, Any]:
    """Count the quoted cells and the non-empty unquoted cells in each column of a CSV file.

    Returns:
        Two arrays, with the quoted and the unquoted counts. Each has the shape (2, number of columns). Index 0 counts
            the header's cells, and index 1 counts the cells of all data rows. All are 0 if the file has no quotes.
    """
    quoted = np.zeros((2, width), dtype=np.int64)
    filled = np.zeros((2, width), dtype=np.int64)
    if b'"' in data:
        header, _ = read_verbatim_header(data)
        quoted[0] = [name.startswith('"') for name in header]
        filled[0] = list(map(bool, header))
        for position, cells in enumerate(read_verbatim_cells(data, width, range(width))):
            quoted[1, position] = pc.sum(pc.starts_with(cells, '"'), min_count=0).as_py()
            filled[1, position] = pc.sum(pc.not_equal(cells, ""), min_count=0).as_py()
    return quoted, filled - quoted


def _read_nullable_strings(
    data: bytes, width: int, positions: Sequence[int], missing: Sequence[str] = ()
) -> dict[int, Any]:
    """Read the CSV columns at `positions` as strings. An unquoted cell is null if it is empty or is in `missing`."""
    if not positions:
        return {}
    absent = ["", *missing, *([SINGLE_COLUMN_NULL] if width == 1 else [])]
    table = _read_columns(
        data, width, positions, null_values=absent, strings_can_be_null=True, quoted_strings_can_be_null=False
    )
    return dict(zip(positions, table.columns, strict=True))


def _parse_decimals_or_times(texts: Any, *, force_decimal: bool) -> Any:
    """Parse a string column as decimals or times, or return `None` if the values are neither.

    Unless `force_decimal` is true, numbers are parsed as decimals only if floats would round them.
    """
    if not force_decimal and pc.all(pc.match_substring_regex(texts, _SHORT_NUMBER)).as_py():
        return None
    with contextlib.suppress(InvalidOperation):
        numbers = [None if text is None else Decimal(text) for text in texts.to_pylist()]
        non_null = [value for value in numbers if value is not None]
        if not all(value.is_finite() for value in non_null):
            return None
        rounded = any(
            value != Decimal(repr(float(value))) or abs(value) >= _INTEGER_LIMIT for value in non_null
        )
        return pa.chunked_array([pa.array(numbers)]) if force_decimal or rounded else None
    if (timestamps := _try_parse_temporal(texts)) is not None:
        return timestamps
    if not pc.all(pc.match_substring_regex(texts, "day|:|^NaT$")).as_py():
        # pandas warns about words such as `TRUE`, which start like a deprecated unit of time.
        return None
    with contextlib.suppress(ValueError):
        return pa.chunked_array([pa.Array.from_pandas(pd.to_timedelta(texts.to_pandas()))])
    return None


def _try_parse_temporal(texts: Any) -> Any:
    """Parse a string column as dates, timestamps, or times of day, or return `None` if none of these types fits."""
    for kind in _TEMPORAL_TYPES:
        with contextlib.suppress(pa.ArrowInvalid):
            return texts.cast(kind)
    for unit in ("us", "ns"):
        with contextlib.suppress(pa.ArrowInvalid):
            timestamps = join_elementwise("1970-01-01", texts, separator=" ").cast(pa.timestamp(unit))
            return timestamps.cast(pa.time64(unit))
    return None
