"""Tracks how far this node has read each peer's governance records, such as credentials and policies.

The node pulls these records one page at a time and saves its position, called a *cursor*. This module also detects when
the node has caught up with a peer. The functions run in the node's worker thread.

Spec: docs/spec/peer.md section 5.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from comity import __version__
from comity.node.core.batches import decode_next_batch
from comity.node.core.core import CoalitionCore
from comity.node.store.rows import FeedCursor
from comity.protocol.exchange.frames import FeedFrame, PageFrame, encode_frame

READER_VERSION: Final = 2
"""Increment this when a release accepts records that the previous one rejected, so that nodes pull all records again.
"""


def get_feed_cursor(core: CoalitionCore, peer: str) -> FeedCursor | None:
    """Return how far this node has read a peer's governance records, such as credentials, or `None` if unknown.

    The position is reset when a Comity upgrade accepts records that were rejected before (see `READER_VERSION`).
    """
    return core.store.get_cursor(_build_cursor_name(peer), core.coalition)


def _build_cursor_name(peer: str) -> str:
    return f"{peer} {READER_VERSION}"


def build_feed_request(core: CoalitionCore, peer: str) -> bytes:
    """Build the encoded request for the next page of a peer's governance records."""
    cursor = get_feed_cursor(core, peer)
    if cursor is None:
        return encode_frame(FeedFrame(version=__version__))
    return encode_frame(FeedFrame(cursor.position, cursor.incarnation, version=__version__))


def admit_next_batch(core: CoalitionCore, records: Sequence[bytes], position: int, source: str) -> int:
    """Verify and store the next batch from a list of a peer's records, and return the index at which to continue.

    The batch is stored in one transaction. Call `CoalitionCore.notify_requester_of_new_records` after the last batch,
    so that deferred intents are rechecked.

    Raises:
        `DecodeError`: if an item is not a valid record. In that case, none of the batch is stored.
    """
    batch, next_position = decode_next_batch(records, position, core.record_set.state)
    if batch:
        core.admit_records(batch, source=source, notify=False)
    return next_position


def advance_feed_cursor(core: CoalitionCore, peer: str, page: PageFrame) -> bool:
    """Save the position reached in a peer's governance records, and return whether there are more pages."""
    before = get_feed_cursor(core, peer)
    cursor = FeedCursor(page.incarnation, page.position)
    if cursor != before:
        core.store.set_cursor(_build_cursor_name(peer), core.coalition, cursor)
    # A page that doesn't advance the cursor ends the round, even if the peer claims that there are more.
    return page.more and cursor != before


def finish_pull_round(core: CoalitionCore, member: str, page: PageFrame) -> None:
    """Record whether this node has caught up with a member, after pulling the last page of that member's records.

    The node has normally caught up at this point. The exception is a page whose `position` field is 0. A member sends
    such a page if it believes that this organization has left the coalition, and the page omits all records except
    epochs. If this organization rejoins, the node must pull the omitted records before it counts as caught up.
    """
    if page.position:
        core.voter.mark_synced(member)
    else:
        core.voter.mark_out_of_sync(member)
