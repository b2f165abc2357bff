"""Keeps an older version of an export from replacing a delivered one, and notes when an older one may have.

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
from comity.node.derived_state.assets import format_local_asset_name
from comity.node.derived_state.deliveries import find_route
from comity.node.derived_state.filter_lists import find_current_list_obligations, get_filter_list_ids
from comity.node.derived_state.list_tracing import ListTracer
from comity.node.derived_state.pending_exports import compute_row_limit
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
    if not tracer.lists_in_use:
        return
    route = require_route(core, version)
    previous = find_previous_delivery(core, version.body.asset, route.destination, route.name_in_zip)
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


def find_previous_delivery(
    core: CoalitionCore, asset: str, destination: str, name_in_zip: str
) -> tuple[CoalitionCore, Version] | None:
    """Return the version, of any export, that a file of `asset` would replace at its destination."""
    latest: list[tuple[CoalitionCore, Version]] = []
    for coalition in core.coalitions:
        for delivery, version in _iter_latest_deliveries(coalition, destination):
            is_sibling = bool(name_in_zip) and delivery.name_in_zip not in ("", name_in_zip)
            if version.body.asset == asset or not is_sibling:
                latest.append((coalition, version))
                break
    return max(latest, key=lambda pair: pair[1].header.at, default=None)


def _iter_latest_deliveries(core: CoalitionCore, destination: str) -> Iterator[tuple[Delivery, Version]]:
    """Yield the deliveries to a destination in one coalition, newest first."""
    found: list[tuple[DeliveryRow, Delivery]] = []
    for row in core.store.find_all(DeliveryRow):
        delivery = decode(row.details, Delivery, STRING_BYTES_MAX)
        if delivery.destination == destination:
            found.append((row, delivery))
    found.sort(key=lambda pair: core.store.get_row_number(pair[0].record), reverse=True)
    for row, delivery in found:
        if (version := core.record_set.get(row.version, MaterializationRecord)) is not None:
            yield delivery, version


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
    own_route = require_route(core, version)
    own_records = dict(list_records_across_coalitions(core, version))
    newer: list[tuple[CoalitionCore, Version]] = []
    for coalition in core.coalitions:
        own = own_records.get(coalition)
        store = coalition.store
        candidates = {*being_sent, *_iter_delivered_versions(coalition, since=version.header.at)}
        for other in coalition.record_set.get_all(candidates, MaterializationRecord):
            route = find_route(coalition, other.body.intent)
            if route is None or route.destination != own_route.destination:
                continue
            # The other exports in a ZIP file are sent with this one, and don't replace it.
            is_sibling = bool(own_route.name_in_zip) and route.name_in_zip not in ("", own_route.name_in_zip)
            if is_sibling and other.body.asset != version.body.asset:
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
