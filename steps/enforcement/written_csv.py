"""Applies a permit to a CSV file that a step wrote, and detects withheld columns that are merged into another.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from typing import Final

import numpy as np

from comity.node.client import PermittedOutput
from comity.steps.enforcement.column_names import find_replaced_columns, fold_case, resolve_column_obligations
from comity.steps.enforcement.obligations import RestrictedTable
from comity.steps.enforcement.restriction import restrict_table
from comity.steps.tables.arrow import Table, pa
from comity.steps.tables.batches import collect_table
from comity.steps.tables.csv_header import ExpectedColumns
from comity.steps.tables.csv_normalization import SAMPLE_ROWS
from comity.steps.tables.csv_rewriting import rewrite_csv
from comity.steps.tables.formats import FileFormatError

_ROW_NUMBER_COLUMN: Final = "_comity_"
"""A temporary column that tracks which rows are kept. Its name has no word that a policy's wildcard could match."""
_SEPARATOR: Final = re.compile(r"[\t;|]")
_PUNCTUATION: Final = re.compile(r"\W")


def build_expected_columns(permitted: PermittedOutput | None) -> ExpectedColumns:
    """Return the column names by which a permit identifies the header of a CSV file."""
    if permitted is None:
        return ExpectedColumns()

    def select_mentioned(names: list[str]) -> set[str]:
        allowed = set(permitted.filter_allowed_columns(names))
        if permitted.columns:
            return allowed
        mentioned = {obligation.column for obligation in resolve_column_obligations(names, permitted)}
        if permitted.withheld_keys:
            mentioned.update(set(names) - allowed)
        return mentioned

    # A permit doesn't say which column of a filter list has the IDs.
    is_required = bool(permitted.columns) and not permitted.is_filter_list
    return ExpectedColumns(select_mentioned, is_required, permitted.is_filter_list)


def restrict_csv(
    data: bytes, cells: Table, permitted: PermittedOutput, select_rows: Callable[[Table], Table] | None = None
) -> tuple[bytes, RestrictedTable]:
    """Return the permitted part of a canonical CSV file, and a report of what was removed.

    `cells` is the file's table, from `parse_written_table`. `select_rows` takes a sample before the permit is applied.

    Raises:
        `UnwritableError`: if the permit can't be met, or a remaining column would be read differently.
    """
    if not permitted.filter_allowed_columns(cells.column_names):
        # Without this, the column of row numbers would hide that no column remains.
        restrict_table(cells, permitted)
    number_column = _ROW_NUMBER_COLUMN
    while number_column in map(fold_case, cells.column_names):
        number_column += "_"
    numbered_permit = replace(
        permitted,
        columns=[*permitted.columns, number_column] if permitted.columns else [],
        exempt=[*permitted.exempt, number_column],
    )
    numbered = cells.append_column(number_column, pa.array(np.arange(cells.num_rows)))
    restriction = restrict_table(select_rows(numbered) if select_rows else numbered, numbered_permit)
    table = collect_table(restriction.table)
    rows = table.column(number_column).to_numpy()
    table = table.drop_columns([number_column])
    return rewrite_csv(data, cells, table, rows), replace(restriction, table=table)


def require_no_merged_columns(cells: Table, permitted: PermittedOutput) -> None:
    """Reject a single-column CSV table if its first lines contain the name of a column that the permit restricts.

    Such a file may have been split at the wrong character, or have its real header below a title. Its format alone
    doesn't show that, because `ward diagnosis` is also a valid name for one column.
    """
    if cells.num_columns > 1:
        return
    (name,) = cells.column_names
    values: list[str] = cells.column(0).slice(0, SAMPLE_ROWS).drop_null().to_pylist()
    candidates = [_SEPARATOR.split(line) for line in (name, *values) if _SEPARATOR.search(line)]
    candidates += [name.split(mark) for mark in _PUNCTUATION.findall(name) if mark in "".join(values)]
    parts: set[str] = set()
    for candidate in candidates:
        parts.update(part.strip(' "') for part in candidate)
    # A permit that lists its columns allows no other, so only a permit that withholds columns by name is at risk.
    withheld = set[str]() if permitted.columns else parts.difference(permitted.filter_allowed_columns(parts))
    if permitted.filter_allowed_columns([name]) and (withheld or find_replaced_columns(parts, permitted)):
        raise FileFormatError(
            "The CSV file was read as a single column, but seems to contain a column that the permit restricts.",
            'Set `separator` and `header`, or set `separator = ","` if the file has only one column.',
            "separator",
        )
