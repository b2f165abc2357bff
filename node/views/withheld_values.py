"""Implements `comity withheld`: pages through the values that obligations removed from this organization's tables.

This node retains the values for a limited number of days.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id
from comity.protocol.serialization.name_escaping import unescape_column_name

if TYPE_CHECKING:
    from comity.node.client.version_responses import WithheldPage, WithheldRows

PAGE_ROWS: Final = 100
"""The maximum number of entries on one page. Each entry has at most 1 MB of values."""
PAGE_CHARS: Final = 4 * 1_048_576
"""The maximum total length of the values on a page, not counting its last entry. This keeps a response within the limit
of 16 MB.
"""


def get_withheld_values_page(core: CoalitionCore, days: int, asset: str = "", skip: int = 0) -> WithheldPage:
    """Return one page of withheld values, newest first, for one asset or for all assets.

    The first `skip` entries are skipped. `days` is the retention period to report in the response.
    """
    stored = core.store.list_withheld(
        resolve_asset_id(core, asset) if asset else None, skip=skip, limit=PAGE_ROWS
    )
    rows: list[WithheldRows] = []
    chars = 0
    for at, row in stored:
        if chars > PAGE_CHARS:
            break
        chars += sum(map(len, row.values))
        rows.append(
            {
                "intent": row.intent.hex(),
                "asset": row.asset,
                "partition": row.partition,
                "at": at,
                "obligation": row.obligation,
                "column": unescape_column_name(row.column),
                "rows": row.rows,
                "values": list(row.values),
            }
        )
    is_last = len(rows) == len(stored) < PAGE_ROWS
    return {"days": days, "withheld": rows, "next": 0 if is_last else skip + len(rows)}
