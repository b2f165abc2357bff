"""Reads a CSV or Parquet file that a site offers for pooled queries.

CSV cells are read as strings, because their types come from the table definition.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from comity.protocol.errors import ConfigError
from comity.steps.tables import csv_cells
from comity.steps.tables.arrow import Table, parse_written_table
from comity.steps.tables.csv_header import FOOTER_LABEL, MISSING_VALUE_PATTERN, ExpectedColumns
from comity.steps.tables.csv_normalization import NUMBER_PATTERNS, normalize_csv
from comity.steps.tables.formats import CsvSettings, FileFormatError, UnwritableError
from comity.steps.tables.pandas_types import pc

_FORMAT_ADVICE: Final = (
    "Save the file as Parquet, or as UTF-8 CSV with comma separators, decimal points, and column names in"
    " the first line."
)
_ENCODING_ADVICE: Final = (
    "Specify the file's encoding with --encoding, such as `--encoding cp1252` for Western European Windows."
    " If it isn't a text file, export the table as CSV."
)
_BARE_NA: Final = re.compile(rb'("[^"]*")|(?<=[,\n])NA(?=[,\r\n]|\Z)')


def read_offered_file(path: Path, encoding: str = "", names: Collection[str] = ()) -> Table:
    """Read an offered CSV or Parquet file into an Arrow table, accepting common variants of CSV.

    `encoding` applies to a CSV file that has no byte order mark. A title above a header with any of `names` is skipped.

    Raises:
        `ConfigError`: if the file can't be read, is not a table, or can be interpreted in more than one way.
    """
    try:
        data = path.read_bytes()
        if data.startswith(b"PAR1"):
            return parse_written_table(data, "parquet")
        return _parse_csv(data, CsvSettings(encoding=encoding), ExpectedColumns.from_names(names))
    except OSError as exc:
        raise ConfigError(f"Cannot read {path}: {exc.strerror}. Specify a CSV or Parquet file.") from exc
    except FileFormatError as exc:
        # The encoding is the only reader setting that an offer supports.
        advice = {"": exc.advice, "encoding": _ENCODING_ADVICE}
        raise ConfigError(
            f"{path}: {exc.problem} {advice.get(exc.setting, _FORMAT_ADVICE)}".rstrip()
        ) from None
    except UnwritableError as exc:
        raise ConfigError(f"{path}: {exc}") from None


def _parse_csv(data: bytes, settings: CsvSettings, expected: ExpectedColumns) -> Table:
    try:
        uniform = normalize_csv(data, settings, expected, is_offer=True)
    except FileFormatError as exc:
        if exc.setting != "decimal":
            raise
        table = _choose_decimal_format(
            *(_parse_csv(data, replace(settings, decimal=separator), expected) for separator in ".,")
        )
        if table is None:
            raise
        return table
    table = parse_written_table(uniform, "csv")
    if table.num_rows and FOOTER_LABEL.match(str(table.column(0)[-1]).strip()):
        raise FileFormatError(
            "The last row contains totals or a footnote, which would be counted as data.", "Delete that row."
        )
    if _uses_na_for_null(data, table):
        return parse_written_table(_BARE_NA.sub(rb"\1", uniform), "csv")
    return table


def _uses_na_for_null(data: bytes, table: Table) -> bool:
    """Check whether a CSV file uses an unquoted `NA` for null, as R does. In other files, `NA` may mean Namibia."""
    with_na = [column for column in table.columns if pc.any(pc.equal(column, "NA")).as_py()]
    are_numbers = list(map(csv_cells.looks_numeric_or_boolean, with_na))
    if all(are_numbers) or table.num_columns == 1:
        return False
    return any(are_numbers) or (data.startswith(b'"') and b'"NA"' not in data)


def _choose_decimal_format(with_point: Table, with_comma: Table) -> Table | None:
    """Choose between two parses of a CSV file: one with decimal points and one with decimal commas.

    Some values, such as `1,5`, prove which decimal separator the file uses. If a column can be read either way, the
    other columns must prove exactly one separator. If they prove neither or both, the result is `None`.
    """
    if with_point.equals(with_comma):
        return with_point
    proven = set[str]()
    is_ambiguous = False
    for by_point, by_comma in zip(with_point.columns, with_comma.columns, strict=True):
        if not _is_numeric_column(by_point):
            proven.update("," if _is_numeric_column(by_comma) else "")
        elif by_point.equals(by_comma):
            proven.update("." if pc.any(pc.match_substring(by_point, ".")).as_py() else "")
        elif pc.any(pc.match_substring(by_comma, ",")).as_py():
            proven.add(".")
        else:
            is_ambiguous = True
    if is_ambiguous and len(proven) != 1:
        return None
    return with_comma if "," in proven else with_point


def _is_numeric_column(column: Any) -> bool:
    return bool(
        pc.all(pc.match_substring_regex(column, f"{NUMBER_PATTERNS['.']}|{MISSING_VALUE_PATTERN}")).as_py()
    )
