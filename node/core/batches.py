"""Splits lists of records into network frames for sending, and into small batches for verification.

Verifying a record and adding it to the node's known records is called *admitting* it. Admitting records in small
batches lets the node handle other pending calls in between. A record that causes a crash while it is being admitted is
skipped.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import structlog

from comity.protocol.limits import FRAME_BYTES_MAX
from comity.protocol.serialization.envelope import SignedRecord, decode_record, peek_record_id
from comity.protocol.serialization.kinds import list_kinds_with_trait

BATCH_RECORDS_MAX: Final = 16
"""The number of records to admit before pending calls can run. A batch takes a few milliseconds and one disk flush."""
log = structlog.get_logger("comity.node")

FRAME_RECORDS_BYTES_MAX: Final = FRAME_BYTES_MAX - 65_536
"""The number of bytes of records that fit in a frame, leaving room for the frame's other content."""
_KINDS_WITH_RULES: Final = list_kinds_with_trait("has_rules")


@dataclass(frozen=True, slots=True)
class RequestWithRecords:
    """A request from another node that can be answered only after its attached records are verified and stored.

    Once the records are stored, the node replies with `response`. If `response` is `None`, the node handles the
    original request again to compute a reply.
    """

    records: tuple[bytes, ...]
    response: bytes | None


def split_into_frames(records: Iterable[bytes]) -> Iterator[tuple[bytes, ...]]:
    """Split encoded records into groups that each fit in one network frame."""
    batch: list[bytes] = []
    size = 0
    for record in records:
        if batch and size + len(record) > FRAME_RECORDS_BYTES_MAX:
            yield tuple(batch)
            batch = []
            size = 0
        batch.append(record)
        size += len(record) + 8
    if batch:
        yield tuple(batch)


def are_slow_to_admit(records: Iterable[SignedRecord]) -> bool:
    """Check whether any of the records contain policy rules, which are slow to verify.

    Callers use this to avoid making the node's other calls wait for that verification.
    """
    return any(record.header.kind in _KINDS_WITH_RULES for record in records)


def decode_next_batch(
    records: Sequence[bytes], position: int, known_ids: Container[object]
) -> tuple[list[SignedRecord], int]:
    """Decode the next batch from a list of encoded records, and return it with the index at which to continue.

    A record that contains policy rules ends the batch, because it is slow to verify.

    Records whose IDs are in `known_ids` are skipped. Such duplicates are common, because a node receives the same
    governance records, such as credentials and policies, from every member.

    Raises:
        `DecodeError`: if an item is not a valid record.
    """
    batch: list[SignedRecord] = []
    while position < len(records) and len(batch) < BATCH_RECORDS_MAX:
        data = records[position]
        position += 1
        if peek_record_id(data) in known_ids:
            continue
        batch.append(decode_record(data))
        if are_slow_to_admit(batch[-1:]):
            break
    return batch, position


def log_internal_error(record: SignedRecord, error: Exception) -> None:
    """Log that a record was rejected because reading it raised an unexpected exception."""
    log.error("record_unbearable", record=record.id.hex(), member=record.header.member, exc_info=error)
