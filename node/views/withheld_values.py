"""`comity withheld`: pages the values that obligations left out of own tables. They stay on this node for some days."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id
from comity.protocol.serialization.name_escaping import unescape_column_name

if TYPE_CHECKING:
    from comity.node.client.version_responses import WithheldPage, WithheldRows

PAGE_ROWS: Final = 100
"""Entries of one page. Each has at most 1 MB of values."""
PAGE_CHARS: Final = 4 * 1_048_576
"""Characters of all values of a page, without its last entry: an answer has at most 16 MB."""


def get_withheld_values_page(core: CoalitionCore, days: int, asset: str = "", skip: int = 0) -> WithheldPage:
    """The entries after the first `skip`, the newest first, of one asset or of all. Values are kept for `days`."""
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
