"""Speeds up a node's start: marks the stored governance records that need no second verification.

Reading and verifying all governance records again would take most of the time of a start. So the store keeps a mark:
how many records of the feed were verified, with a digest of their headers and signatures under a secret of the node. A
start reads only the headers of these records. The records themselves are read when needed (`RecordSet.register_stored_headers`).

The mark moves over a record when this node has done everything that followed from it, such as an acknowledgement.

If the bytes or the node's key have changed, the digest differs, and every record is verified again. So nobody gains
anything by changing a backup.
"""

from __future__ import annotations

import gc
import hmac
from collections.abc import Callable, Generator
from contextlib import contextmanager
from itertools import takewhile
from typing import Final

from comity.attestation.authority.authoring import SigningIdentity
from comity.node.store.queries import Store
from comity.node.store.rows import encode_signatures
from comity.node.store.state_rows import VerifiedProgressRow
from comity.protocol.limits import PAGE_BYTES_MAX, PAGE_RECORDS_MAX
from comity.protocol.serialization.envelope import SignedRecord

WATERMARK_INTERVAL: Final = 500
"""New records after which the mark moves. So a start verifies about as many records again, which takes a moment."""
_SECRET: Final = b"comity verified feed v2"


@contextmanager
def pause_gc() -> Generator[None, None, None]:
    """Read many records that stay in memory. The garbage collector would go through them again and again."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


class VerifiedFeed:
    """The mark of one coalition's feed, after `count` records."""

    def __init__(self, store: Store, coalition: bytes, author: SigningIdentity) -> None:
        self._store = store
        self._coalition = coalition
        secret = hmac.digest(author.salt_key, _SECRET, "sha256")
        self._digest = hmac.new(secret, coalition, "sha256")
        self.count = 0

    def load_verified_headers(self) -> list[tuple[bytes, bytes]]:
        """Ids and headers of the records before the mark. Empty if the store has changed, so all are verified again."""
        mark = self._store.find(VerifiedProgressRow, self._coalition)
        rows = self._store.read_feed_headers(self._coalition, mark.records) if mark is not None else []
        digest = self._digest.copy()
        for row in rows:
            digest.update(b"".join(row))
        if mark is None or not hmac.compare_digest(digest.digest(), mark.digest):
            return []
        self._digest, self.count = digest, len(rows)
        return [(record_id, header) for record_id, header, _ in rows]

    def iter_unverified_pages(self) -> Generator[tuple[SignedRecord, ...]]:
        """The records after the mark, page by page."""
        position = self.count
        while page := self._read_page(position):
            yield page
            position += len(page)

    def advance_watermark(self, record_count: int, is_verified: Callable[[SignedRecord], bool]) -> None:
        """If `WATERMARK_INTERVAL` of the `held` records are new, move the mark one page, up to the first unverified record."""
        if record_count - self.count < WATERMARK_INTERVAL:
            return
        before = self.count
        for record in takewhile(is_verified, self._read_page(self.count)):
            self._digest.update(_build_digest_input(record))
            self.count += 1
        if self.count > before:
            self._store.save(VerifiedProgressRow(self._coalition, self.count, self._digest.digest()))

    def _read_page(self, position: int) -> tuple[SignedRecord, ...]:
        """The records after a position. Positions have no gaps, so the position is the number of records before it."""
        page = self._store.read_feed_page(
            self._coalition, position, records_max=PAGE_RECORDS_MAX, bytes_max=PAGE_BYTES_MAX
        )
        return page.records


def _build_digest_input(record: SignedRecord) -> bytes:
    """The bytes that stand for a record, as `Store.read_feed_headers` returns them. The header commits to the body."""
    return b"".join((record.id, record.header_bytes, encode_signatures(record)))
