"""Handles an export that has neither rows nor columns, such as the result of `pd.DataFrame([])`.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

from typing import Any

from comity.node.client import PermittedOutput
from comity.steps.enforcement.export_checks import require_allowlist
from comity.steps.enforcement.obligations import RestrictedTable
from comity.steps.tables.arrow import pa, pd
from comity.steps.tables.data_frames import POLARS, convert_to_kind, get_table_kind_for_class
from comity.steps.tables.table_inspection import find_column_names


def restrict_empty_export(value: Any, permitted: PermittedOutput) -> RestrictedTable | None:
    """Build the table to write for an export that has no rows and no columns. Return `None` for other values.

    For Comity's own stores, the empty table has the allowlisted columns, because CSV and DuckDB need at least one
    column. For a project's own IO manager, it has no columns, just as it would without Comity.

    Raises:
        `UnwritableError`: if the export has no allowlist.
    """
    kind = value.__class__
    if permitted.export is None or get_table_kind_for_class(kind) is None:
        return None
    if find_column_names(value) or getattr(value, "shape", None) != (0, 0):
        return None
    require_allowlist(permitted)
    # Build a new table, because the metadata of the original may contain data.
    table = pa.table({})
    empty_value: object = table
    if kind is not pa.Table:
        empty_value = pd.DataFrame() if isinstance(value, pd.DataFrame) else convert_to_kind(table, POLARS)
    header = pa.table({name: pa.nulls(0) for name in permitted.columns})
    return RestrictedTable(header, (), (), empty_value) if type(empty_value) is kind else None
