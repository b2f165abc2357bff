"""Reads the stored list of columns that a step last returned for an export.

`intents/deciding/returned_column_tracking.py` writes these lists.
"""

from __future__ import annotations

from typing import Final

import msgspec

from comity.node.client.export_schemas import ReturnedColumns
from comity.node.core.core import CoalitionCore
from comity.node.store.state_rows import ReturnedColumnsRow

PROFILE_ROWS_MIN: Final = 1_000
"""A column profile based on fewer rows than this is recomputed in every run, which is cheap with so few rows."""


def decode_returned_columns(row: ReturnedColumnsRow) -> ReturnedColumns:
    """Decode a database row that lists the columns that a step returned.

    Corrupted data is treated as an empty list, and the next run overwrites it.
    """
    try:
        return msgspec.json.decode(row.note, type=ReturnedColumns)
    except msgspec.DecodeError:
        return ReturnedColumns(row.asset, [])


def find_returned_columns(core: CoalitionCore, asset: str) -> ReturnedColumns | None:
    """Return the columns that a step last returned for an asset, or `None` if none are stored."""
    row = core.coalitions.node_state.find(ReturnedColumnsRow, core.identity.member, asset)
    return decode_returned_columns(row) if row is not None else None


def load_all_returned_columns(core: CoalitionCore) -> dict[str, tuple[int, ReturnedColumns]]:
    """Map each fully qualified asset ID to the time its step last reported columns and the columns reported."""
    rows = core.coalitions.node_state.find_all(ReturnedColumnsRow, core.identity.member)
    return {row.asset: (row.at, decode_returned_columns(row)) for row in rows}


def list_profiled_columns(core: CoalitionCore, asset: str) -> list[str]:
    """Return the columns of an asset whose stored profile covers enough rows that a step can skip profiling them."""
    returned_columns = find_returned_columns(core, asset)
    return (
        [profile.name for profile in returned_columns.shapes if profile.rows >= PROFILE_ROWS_MIN]
        if returned_columns is not None
        else []
    )
