"""Keeps the cursor in each peer's governance records, and notes when a pull has caught up with that peer.

The records come page by page. The functions run on the core.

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
"""Raise this number when a release takes records that the one before refused. It then reads all records again."""


def get_feed_cursor(core: CoalitionCore, peer: str) -> FeedCursor | None:
    """The position up to which this release has read a peer's governance records."""
    return core.store.get_cursor(_build_cursor_name(peer), core.coalition)


def _build_cursor_name(peer: str) -> str:
    return f"{peer} {READER_VERSION}"


def build_feed_request(core: CoalitionCore, peer: str) -> bytes:
    """The next request to a peer."""
    cursor = get_feed_cursor(core, peer)
    if cursor is None:
        return encode_frame(FeedFrame(version=__version__))
    return encode_frame(FeedFrame(cursor.position, cursor.incarnation, version=__version__))


def admit_next_batch(core: CoalitionCore, records: Sequence[bytes], position: int, source: str) -> int:
    """Admit the next few records of a peer, in one commit. Returns the position after them.

    Call `CoalitionCore.notify_requester_of_new_records` after the last portion, so that deferred intents are looked at again.

    Raises:
        DecodeError: one of them is not a record. Then no record of this portion is admitted.
    """
    batch, next_position = decode_next_batch(records, position, core.record_set.state)
    if batch:
        core.admit_records(batch, source=source, notify=False)
    return next_position


def advance_feed_cursor(core: CoalitionCore, peer: str, page: PageFrame) -> bool:
    """Store the position up to which a peer's governance records were admitted. Returns whether there are more."""
    before = get_feed_cursor(core, peer)
    cursor = FeedCursor(page.incarnation, page.position)
    if cursor != before:
        core.store.set_cursor(_build_cursor_name(peer), core.coalition, cursor)
    # A page that does not move the cursor ends the round, even if the peer claims that there are more.
    return page.more and cursor != before


def finish_pull_round(core: CoalitionCore, member: str, page: PageFrame) -> None:
    """Note that the last page of a member was read.

    A page that stays at position 0 has only the epochs: to that member, this organization has left the coalition. If it
    is admitted again, this node first has to read the other records.
    """
    if page.position:
        core.voter.mark_synced(member)
    else:
        core.voter.mark_out_of_sync(member)
