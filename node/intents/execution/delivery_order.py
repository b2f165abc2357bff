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
from comity.node.derived_state.deliveries import find_route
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
    """Refuse to send a version without rows if the last delivery to its destination, of any export, had rows."""
    if version.body.content.rows:
        return
    destination = require_route(core, version).destination
    latest = [found for each in core.coalitions if (found := _find_last_delivered(each, destination))]
    if latest and max(latest, key=lambda each: each.header.at).body.content.rows:
        message = "The export has no rows, so an empty file would replace the last delivery, which had rows."
        hint = "If the recipient should get an empty file, add `--allow-empty`."
        raise RequestRefusedError("export_not_sendable", message, 409, hint)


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
