"""Keeps an older or empty version of an export from replacing a delivered one, and notes when an older one may have.

Exports take turns through leases, but a suspended process can lose its lease between its last check and its commit. The
node sees only the order of the reports, so it can say no more than that the older file may have landed last.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import Any

from comity.node.client.problems import RequestRefusedError
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import load_intent_state
from comity.node.core.intent_state import decode_intent_state
from comity.node.derived_state.applied_lists import ListTracer
from comity.node.derived_state.assets import format_local_asset_name
from comity.node.derived_state.deliveries import find_route
from comity.node.derived_state.export_attempts import list_attempts
from comity.node.derived_state.filter_lists import find_current_list_obligations, get_filter_list_ids
from comity.node.derived_state.pending_exports import compute_row_limit
from comity.node.derived_state.recipients import find_recipient_at
from comity.node.derived_state.versions import Version, list_records_across_coalitions
from comity.node.intents.execution.delivery_observations import require_route
from comity.node.store.state_rows import DeliveryRow
from comity.protocol.bodies.deliveries import Delivery
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.limits import STRING_BYTES_MAX
from comity.protocol.serialization.encoding import decode


def require_no_newer_delivery(core: CoalitionCore, version: Version) -> None:
    """Refuse to send a version if a newer one, of any export, has been delivered to its destination."""
    if _list_newer_versions(core, version, ()):
        message = "Another run has delivered a newer version to the same destination."
        raise RequestRefusedError("export_not_sendable", message, 409)


def require_not_emptying(core: CoalitionCore, version: Version) -> None:
    """Refuse to send a version without rows if the last delivery to its destination, or of its feed, had rows."""
    if version.body.content.rows:
        return
    previous = _find_previous_delivery(core, version)
    if (previous is not None and previous[1].body.content.rows) or _count_last_feed_rows(core, version):
        message = "The export has no rows, so an empty file would replace the last delivery, which had rows."
        hint = "If the recipient should get an empty file, add `--allow-empty`."
        raise RequestRefusedError("export_not_sendable", message, 409, hint)


def _count_last_feed_rows(core: CoalitionCore, version: Version) -> int:
    """Return the rows in the export's last delivery to the same recipient, whose files may have dated names."""
    recipient = find_recipient_at(core, require_route(core, version).destination)
    if recipient is None:
        return 0
    for attempt in reversed(list_attempts(core, version.body.asset)):
        if attempt.recipient == recipient.entry.key and attempt.status == "delivered":
            return attempt.rows
    return 0


def require_approved_row_count(core: CoalitionCore, version: Version) -> None:
    """Refuse to send a version that has more rows than its approvers were told, because its source has since grown."""
    counted = require_route(core, version).source_rows
    rows = version.body.content.rows
    if counted is not None and rows > compute_row_limit(counted):
        message = (
            f"The export has {rows:,} rows, but its approval covers at most {compute_row_limit(counted):,}."
        )
        hint = "Run the export again to request a new approval."
        raise RequestRefusedError("export_not_sendable", message, 409, hint)


def require_same_filters(core: CoalitionCore, version: Version) -> None:
    """Refuse to send a version that lacks a list with which another export's last delivery there was filtered."""
    tracer = ListTracer(core)
    previous = _find_previous_delivery(core, version) if tracer.lists_in_use else None
    if previous is None or previous[1].body.asset == version.body.asset:
        return
    applied = {each.asset for each in tracer.trace(core, version)}
    for lost in sorted(tracer.trace(*previous)):
        required = get_filter_list_ids(core, find_current_list_obligations(core, lost.table))
        if lost.asset in required and lost.asset not in applied:
            message = (
                "The last file at this destination was filtered with the list"
                f" {format_local_asset_name(core, lost.asset)}, but this export isn't."
            )
            hint = (
                f"Add the `{lost.code}` setting of {format_local_asset_name(core, lost.table)} to this export's entry."
                " If the export is unrelated, send it to another file."
            )
            raise RequestRefusedError("export_not_sendable", message, 409, hint)


def _find_previous_delivery(core: CoalitionCore, version: Version) -> tuple[CoalitionCore, Version] | None:
    """Return the version, of any export, that was last delivered to a version's destination."""
    destination = require_route(core, version).destination
    latest = [(each, found) for each in core.coalitions if (found := _find_last_delivered(each, destination))]
    return max(latest, key=lambda pair: pair[1].header.at, default=None)


def _find_last_delivered(core: CoalitionCore, destination: str) -> Version | None:
    rows = [
        row
        for row in core.store.find_all(DeliveryRow)
        if decode(row.details, Delivery, STRING_BYTES_MAX).destination == destination
    ]
    last = max(rows, key=lambda row: core.store.get_row_number(row.record), default=None)
    return core.record_set.get(last.version, MaterializationRecord) if last else None


def note_send_check(core: CoalitionCore, version: Version, *, is_refused: bool) -> None:
    """Save the result of a version's last check. If it passed, its commit follows every upload reported so far."""
    if is_refused:
        _update_state(core, version, is_send_refused=True)
    else:
        _update_state(core, version, is_send_refused=False, overtaken_by="")


def note_overtaken_versions(
    core: CoalitionCore, version: Version, being_sent: Collection[bytes], *, is_repeat: bool
) -> bool:
    """Mark the newer versions that a reported upload may have replaced, and return whether there are any.

    Args:
        being_sent: The IDs of the versions whose runs may have committed an upload that they haven't reported yet.
        is_repeat: Whether the upload was already reported, in which case it can't have replaced anything since.
    """
    has_overtaken = False
    for coalition, newer in _list_newer_versions(core, version, being_sent):
        if not is_repeat:
            _update_state(coalition, newer, overtaken_by=version.id.hex())
        if load_intent_state(coalition, newer.body.intent).overtaken_by == version.id.hex():
            has_overtaken = True
    return has_overtaken


def _list_newer_versions(
    core: CoalitionCore, version: Version, being_sent: Collection[bytes]
) -> list[tuple[CoalitionCore, Version]]:
    """Return the later versions with the same destination that were delivered, or are among `being_sent`."""
    destination = require_route(core, version).destination
    own_records = dict(list_records_across_coalitions(core, version))
    newer: list[tuple[CoalitionCore, Version]] = []
    for coalition in core.coalitions:
        own = own_records.get(coalition)
        store = coalition.store
        candidates = {*being_sent, *_iter_delivered_versions(coalition, since=version.header.at)}
        for other in coalition.record_set.get_all(candidates, MaterializationRecord):
            route = find_route(coalition, other.body.intent)
            if route is None or route.destination != destination:
                continue
            # Timestamps have whole seconds, so use them only to compare records in different stores.
            if own is None:
                is_newer = other.header.at > version.header.at
            else:
                is_newer = store.get_row_number(other.id) > store.get_row_number(own.id)
            if is_newer:
                newer.append((coalition, other))
    return newer


def _iter_delivered_versions(core: CoalitionCore, since: int) -> Iterator[bytes]:
    member = core.identity.member
    for record in core.store.find_by_kind("observation", member=member, since=since, limit=-1):
        for subject in record.header.subject:
            if core.store.find(DeliveryRow, subject) is not None:
                yield subject


def _update_state(core: CoalitionCore, version: Version, **changes: Any) -> None:
    for coalition, record in list_records_across_coalitions(core, version):
        row = coalition.store.get_intent(record.body.intent)
        if row is None:
            continue
        state = decode_intent_state(row.state)
        updated = replace(state, **changes)
        if updated != state:
            coalition.store.save_intent(replace(row, state=updated.encode()))
