"""Tracks this node's cursor in each peer's governance records, and detects when a pull has caught up.

The records are pulled one page at a time. The functions run in the node's worker thread.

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
    """Return the position up to which this release has read a peer's governance records, or `None`."""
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
    """Verify and store the next batch of a peer's records in one transaction, and return the next position.

    Call `CoalitionCore.notify_requester_of_new_records` after the last batch, so that deferred intents are rechecked.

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
    """Update whether this node has caught up with a member, after reading the member's last page of records.

    A page that stays at position 0 contains only epochs, which means that the member considers this organization to
    have left the coalition. If the organization is admitted again, this node must first read the remaining records.
    """
    if page.position:
        core.voter.mark_synced(member)
    else:
        core.voter.mark_out_of_sync(member)
