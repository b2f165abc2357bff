"""Reads the attempts of `comity export` to send a file, and derives whether each feed is healthy.

An attempt is local state. The node saves it as unconfirmed at the file's last check, before any byte is sent.
Deliveries from before 0.9.0 have a signed observation, but no attempt.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

import msgspec

from comity.node.client.recipient_schemas import (
    Attempt,
    AttemptStatus,
    FeedState,
    FeedStatus,
    PublishedRecipient,
)
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import load_intent_state
from comity.node.derived_state.recipients import find_feed, get_feed_asset, list_recipients
from comity.node.derived_state.versions import Version, list_records_across_coalitions
from comity.node.store.rows import DAY_S
from comity.node.store.state_rows import AttemptRow, DeliveryRow

PROBLEM_STATES: Final[tuple[FeedState, ...]] = ("failed", "unconfirmed", "overdue")
UNSENT_EXPORT_SHOWN_S: Final = 7 * DAY_S
"""How long a failure is reported for an export that has no recipient and no delivery, whose name may be a typo."""

_DECODER: Final = msgspec.json.Decoder(Attempt)


def list_attempts(core: CoalitionCore, asset: str = "") -> list[Attempt]:
    """Return the attempts to send one export or all exports, oldest first."""
    rows = core.coalitions.node_state.find_all(AttemptRow, *filter(None, [asset]))
    return [_DECODER.decode(row.attempt) for row in sorted(rows, key=lambda row: (row.at, row.number))]


def identify_version(core: CoalitionCore, version: Version) -> str:
    """Return the ID under which a version's attempt is saved, whichever coalition's record is given."""
    return min(record.id for _, record in list_records_across_coalitions(core, version)).hex()


def find_attempt(core: CoalitionCore, asset: str, name: str) -> Attempt | None:
    """Return the attempt that is saved under the ID of its version or, if it has none, of its run."""
    row = core.coalitions.node_state.find(AttemptRow, asset, name)
    return _DECODER.decode(row.attempt) if row is not None else None


def derive_version_status(
    core: CoalitionCore, version_id: bytes, intent: bytes, attempt: Attempt | None
) -> AttemptStatus:
    """Return whether a version was sent. Every view uses this status, so that they can't contradict each other."""
    is_reported = attempt is not None and attempt.status == "delivered"
    if is_reported or core.store.find(DeliveryRow, version_id) is not None:
        return "delivered"
    if attempt is not None:
        return attempt.status
    # The version may be older than 0.9.0, or a restore may have lost its attempt.
    return "failed" if load_intent_state(core, intent).is_send_refused else "unconfirmed"


def list_feed_statuses(core: CoalitionCore) -> list[FeedStatus]:
    """Return the state of each recipient's feeds, and of each export that `comity export` sends without a recipient."""
    by_asset = defaultdict[str, list[Attempt]](list)
    for attempt in list_attempts(core):
        by_asset[attempt.asset].append(attempt)

    statuses: list[FeedStatus] = []
    recipients = list_recipients(core)
    for recipient in recipients:
        for asset in dict.fromkeys(get_feed_asset(core, feed) for feed in recipient.entry.files):
            own = [attempt for attempt in by_asset.get(asset, ()) if attempt.recipient == recipient.entry.key]
            statuses.append(_derive_status(core, asset, recipient, own))

    for asset, attempts in sorted(by_asset.items()):
        # An export that was taken out of a recipient's files is no longer expected to arrive.
        if attempts[-1].recipient or any(find_feed(core, each.entry, asset) for each in recipients):
            continue
        was_sent = any(attempt.status != "failed" for attempt in attempts)
        if was_sent or core.clock.now() - attempts[-1].at < UNSENT_EXPORT_SHOWN_S:
            statuses.append(_derive_status(core, asset, None, attempts))
    return statuses


def _derive_status(
    core: CoalitionCore, asset: str, recipient: PublishedRecipient | None, attempts: Sequence[Attempt]
) -> FeedStatus:
    last = attempts[-1] if attempts else None
    delivered = next((attempt for attempt in reversed(attempts) if attempt.status == "delivered"), None)
    key = recipient.entry.key if recipient else ""
    if recipient is not None and recipient.state in ("ended", "removed"):
        return FeedStatus(asset, key, "stopped", last, delivered)

    due_at = 0
    if recipient is not None and recipient.entry.expect_every_s:
        due_at = (delivered.at if delivered else recipient.published_at) + recipient.entry.expect_every_s
    is_overdue = bool(due_at) and core.clock.now() > due_at
    state: FeedState = "ok" if delivered else "never_sent"
    if last is not None and last.status != "delivered":
        state = last.status
    elif is_overdue:
        state = "overdue"
    is_first_try = not is_overdue and all(attempt.status == "delivered" for attempt in attempts[-2:-1])
    return FeedStatus(asset, key, state, last, delivered, due_at, is_first_try)
