"""Reads the columns that a step last returned for an export. `intents/deciding/returned_column_tracking.py` notes them."""

from __future__ import annotations

from typing import Final

import msgspec

from comity.node.client.export_schemas import ReturnedColumns
from comity.node.core.core import CoalitionCore
from comity.node.store.state_rows import ReturnedColumnsRow

PROFILE_ROWS_MIN: Final = 1_000
"""A shape from fewer rows is measured again in each run. With so few rows that costs next to nothing."""


def decode_returned_columns(row: ReturnedColumnsRow) -> ReturnedColumns:
    """The content of a row. A damaged note counts as an empty one, and the next run writes it again."""
    try:
        return msgspec.json.decode(row.note, type=ReturnedColumns)
    except msgspec.DecodeError:
        return ReturnedColumns(row.asset, [])


def find_returned_columns(core: CoalitionCore, asset: str) -> ReturnedColumns | None:
    """The notes of all coalitions are in the store of the first."""
    row = core.coalitions.first.store.find(ReturnedColumnsRow, core.identity.member, asset)
    return decode_returned_columns(row) if row is not None else None


def load_all_returned_columns(core: CoalitionCore) -> dict[str, tuple[int, ReturnedColumns]]:
    """By whole asset id: the time of the note, and the note."""
    rows = core.coalitions.first.store.find_all(ReturnedColumnsRow, core.identity.member)
    return {row.asset: (row.at, decode_returned_columns(row)) for row in rows}


def list_profiled_columns(core: CoalitionCore, asset: str) -> list[str]:
    """The columns whose shape a step need not measure again."""
    returned_columns = find_returned_columns(core, asset)
    return (
        [profile.name for profile in returned_columns.shapes if profile.rows >= PROFILE_ROWS_MIN]
        if returned_columns is not None
        else []
    )
