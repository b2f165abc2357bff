"""Refuses an export that is empty, has too few rows, has shrunk too much, or has a column whose format has changed.

Some recipients treat a file as a full replacement, and deactivate everyone who is missing from it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from comity.node.client.delivery_schemas import SendCheckRequest
from comity.node.client.file_layout import ColumnKind
from comity.node.client.problems import RequestRefusedError, format_truncated_list
from comity.node.client.recipient_schemas import RECIPIENTS_FILE, Attempt
from comity.node.client.row_contract import DEFAULT_LOST_ROWS_MAX, DEFAULT_MAX_SHRINK, RowCheckRequest
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.export_attempts import list_attempts
from comity.node.derived_state.locations import get_directory
from comity.node.derived_state.recipients import find_feed, find_recipient_at
from comity.node.derived_state.versions import Version
from comity.node.intents.execution.delivery_observations import require_route
from comity.node.intents.execution.delivery_order import find_previous_delivery

_PUBLISH: Final = f"in comity/{RECIPIENTS_FILE}, and run `comity policy publish`"
_KIND_NAMES: Final[dict[ColumnKind, str]] = {
    "boolean": "a Boolean",
    "date": "a date",
    "timestamp": "a timestamp",
    "decimal": "a decimal number",
    "other": "text, an integer, or another type",
}


def require_version_rows(core: CoalitionCore, version: Version, check: SendCheckRequest) -> None:
    """Check the number of rows in a version's record, as part of the last check before its upload."""
    route = require_route(core, version)
    request = RowCheckRequest(
        version.body.asset,
        route.destination,
        version.body.content.rows,
        check.refuses_emptying,
        check.min_rows,
        check.max_shrink,
        route.name_in_zip,
        check.types,
    )
    require_row_contract(core, request)


def require_row_contract(core: CoalitionCore, request: RowCheckRequest) -> None:
    """Check a file's rows against the request's limits and its feed's. `request.asset` must be an asset's ID."""
    recipient = find_recipient_at(core, request.destination)
    feed = find_feed(core, recipient.entry, request.asset) if recipient is not None else None
    key = recipient.entry.key if recipient is not None else ""
    rows = request.rows
    _require_same_types(core, request, key)

    # The minimum applies even to the first delivery.
    if feed is not None and rows < feed.min_rows:
        remedy = f"set `min_rows = {rows}`" if rows > 0 else "remove `min_rows` for this one delivery"
        raise _build_minimum_error(rows, feed.min_rows, f"{remedy} {_PUBLISH}")
    if rows < request.min_rows:
        raise _build_minimum_error(rows, request.min_rows, f"pass `--min-rows {rows}`")

    # An empty file has its own option, which also lifts the limit on shrinkage.
    if rows <= 0:
        if request.refuses_emptying:
            _require_not_emptying(core, request, key)
        return

    # A limit in the request replaces the feed's, and only a feed has a default.
    limit = request.max_shrink
    if limit is None and feed is not None:
        limit = feed.max_shrink
    if limit is None and feed is None:
        return
    last_rows = _count_last_rows(core, request, key)
    lost = last_rows - rows
    if limit is None and lost <= DEFAULT_LOST_ROWS_MAX:
        return
    limit = DEFAULT_MAX_SHRINK if limit is None else max(limit, 0)
    if lost * 100 > limit * last_rows:
        raise _build_shrink_error(rows, last_rows, limit, is_feed=feed is not None)


def _require_not_emptying(core: CoalitionCore, request: RowCheckRequest, recipient: str) -> None:
    """Refuse an empty file if the last delivery to its destination, or of its feed, had rows."""
    previous = find_previous_delivery(core, request.asset, request.destination, request.name_in_zip)
    replaces_rows = previous is not None and previous[1].body.content.rows > 0
    if replaces_rows or (recipient and _count_last_rows(core, request, recipient)):
        message = "The export has no rows, so an empty file would replace the last delivery, which had rows."
        hint = "Check that the source is complete. If the recipient should get an empty file, add `--allow-empty`."
        raise RequestRefusedError("export_not_sendable", message, 409, hint)


def _require_same_types(core: CoalitionCore, request: RowCheckRequest, recipient: str) -> None:
    """Refuse a column to which one of the layout's formats has started or stopped applying."""
    types = request.types
    if not types.guarded:
        return

    # A column that contains only nulls may have no type, so look for the last delivery in which it had one.
    earlier: dict[str, ColumnKind] = {}
    for attempt in _iter_deliveries(core, request, recipient):
        earlier = attempt.column_kinds | earlier
    changes: list[str] = []
    for name, kind in types.kinds.items():
        before = earlier.get(name, kind)
        if before != kind and (before in types.guarded or kind in types.guarded):
            changes.append(f"{name!r} (was {_KIND_NAMES[before]}; is now {_KIND_NAMES[kind]})")
    if changes:
        message = (
            "The layout would write these columns in another format than in the last delivery, because their types"
            f" have changed: {format_truncated_list(changes)}."
        )
        hint = (
            "Restore the types in the source or in a view. If the recipient expects the new format, run this export"
            " once with `--accept-types`."
        )
        raise RequestRefusedError("export_not_sendable", message, 409, hint)


def _count_last_rows(core: CoalitionCore, request: RowCheckRequest, recipient: str) -> int:
    return next((attempt.rows for attempt in _iter_deliveries(core, request, recipient)), 0)


def _iter_deliveries(core: CoalitionCore, request: RowCheckRequest, recipient: str) -> Iterator[Attempt]:
    """Yield the export's deliveries to the recipient or the directory, where names may have dates, newest first."""
    directory = get_directory(request.destination)
    for attempt in reversed(list_attempts(core, request.asset)):
        is_same_recipient = bool(recipient) and attempt.recipient == recipient
        is_same_directory = get_directory(attempt.destination) == directory
        if attempt.status == "delivered" and (is_same_recipient or is_same_directory):
            yield attempt


def _build_minimum_error(rows: int, minimum: int, remedy: str) -> RequestRefusedError:
    message = f"The export has {rows:,} of the {minimum:,} rows that it must have at least."
    hint = f"Check that the source is complete, and run the export again. If it is complete, {remedy}."
    return RequestRefusedError("export_not_sendable", message, 409, hint)


def _build_shrink_error(rows: int, last_rows: int, limit: int, *, is_feed: bool) -> RequestRefusedError:
    # Round up, so that the suggested limit admits this file.
    percentage = 100 - rows * 100 // last_rows
    message = (
        f"The export has shrunk from {last_rows:,} rows to {rows:,} since its last delivery, which is more than the"
        f" limit of {limit}%. A recipient may deactivate everyone who is missing."
    )
    hint = f"Check that the source is complete. If it is, run this export with `--max-shrink {percentage}%`."
    if is_feed:
        hint += f' If its size always varies, set `max_shrink = "100%"` {_PUBLISH}.'
    return RequestRefusedError("export_not_sendable", message, 409, hint)
