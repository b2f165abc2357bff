"""Reads the published entries of `recipients.toml`, and decides which recipients may still get files.

Recipients are local state, which must never be sent to another member.
"""

from __future__ import annotations

from datetime import UTC, datetime

import msgspec

from comity.node.client.recipient_schemas import (
    Feed,
    PublishedRecipient,
    RecipientEntry,
    RecipientState,
    UnknownPeriod,
)
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.locations import is_within
from comity.node.store.state_rows import RecipientRow
from comity.protocol.serialization.name_escaping import escape_asset_name


def format_today(core: CoalitionCore) -> str:
    return datetime.fromtimestamp(core.clock.now(), UTC).date().isoformat()


def get_latest_restore(core: CoalitionCore) -> str:
    """Return a string that identifies the node's latest restore, or an empty string if it was never restored."""
    restores = core.restore_state.read_restores()
    return f"{restores[-1].at} {restores[-1].key}" if restores else ""


def list_unknown_periods(core: CoalitionCore) -> list[UnknownPeriod]:
    return [UnknownPeriod(restore.backup, restore.at) for restore in core.restore_state.read_restores()]


def list_recipient_rows(core: CoalitionCore) -> dict[str, RecipientRow]:
    """Return the latest revision of each recipient's entry, by key."""
    rows = core.coalitions.node_state.find_all(RecipientRow)
    return {row.key: row for row in sorted(rows, key=lambda row: (row.key, row.revision))}


def list_recipients(core: CoalitionCore) -> list[PublishedRecipient]:
    """Return every recipient that was ever published, with its latest entry, in the order of the keys."""
    rows = list_recipient_rows(core)
    if not rows:
        return []
    today = format_today(core)
    restore = get_latest_restore(core)
    recipients: list[PublishedRecipient] = []
    for row in rows.values():
        entry = msgspec.json.decode(row.entry, type=RecipientEntry)
        state: RecipientState = "active"
        if row.is_removed:
            state = "removed"
        elif entry.until and entry.until < today:
            state = "ended"
        elif row.restore != restore:
            state = "restored"
        recipients.append(PublishedRecipient(entry, state, row.at, row.record.hex()))
    return recipients


def get_feed_asset(core: CoalitionCore, feed: Feed) -> str:
    """Return the ID of a feed's export."""
    return f"{core.identity.member}/{escape_asset_name(feed.export)}"


def find_feed(core: CoalitionCore, entry: RecipientEntry, asset: str) -> Feed | None:
    return next((feed for feed in entry.files if get_feed_asset(core, feed) == asset), None)


def list_export_recipients(core: CoalitionCore, asset: str) -> list[PublishedRecipient]:
    """Return the recipients that have an export among their files, including ended and removed ones."""
    return [each for each in list_recipients(core) if find_feed(core, each.entry, asset)]


def find_recipient_at(core: CoalitionCore, destination: str) -> PublishedRecipient | None:
    """Return the recipient whose location contains a file. A removed recipient counts only if no other one does."""
    found = [each for each in list_recipients(core) if is_within(destination, each.entry.to)]
    return min(found, key=lambda each: (each.state == "removed", -each.published_at), default=None)
