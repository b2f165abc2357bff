"""Splits records into frames to send and small portions to admit, and skips a record that crashes admission.

Waiting calls get a turn between the portions.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import structlog

from comity.attestation.state_machines.record_set import AdmissionResult, RecordSet
from comity.protocol.errors import StoreError
from comity.protocol.limits import FRAME_BYTES_MAX
from comity.protocol.serialization.envelope import SignedRecord, decode_record, peek_record_id
from comity.protocol.serialization.kinds import list_kinds_with_trait

PORTION_RECORDS_MAX: Final = 16
"""Records that are admitted before waiting calls get a turn: some milliseconds, and one flush to the disk."""
log = structlog.get_logger("comity.node")

FRAME_RECORDS_BYTES_MAX: Final = FRAME_BYTES_MAX - 65_536
"""Bytes of records that fit into a frame, beside its other content."""
_WITH_RULES: Final = list_kinds_with_trait("has_rules")


@dataclass(frozen=True, slots=True)
class RequestWithRecords:
    """A request whose records are admitted first. Then `answer` is sent; if None, the request is processed again."""

    records: tuple[bytes, ...]
    answer: bytes | None


def split_into_frames(records: Iterable[bytes]) -> Iterator[tuple[bytes, ...]]:
    """Split records into lists that each fit into one frame."""
    portion: list[bytes] = []
    size = 0
    for record in records:
        if portion and size + len(record) > FRAME_RECORDS_BYTES_MAX:
            yield tuple(portion)
            portion, size = [], 0
        portion.append(record)
        size += len(record) + 8
    if portion:
        yield tuple(portion)


def are_slow_to_admit(records: Iterable[SignedRecord]) -> bool:
    """Whether some of the records take so long to admit that other calls should not wait for all of them."""
    return any(record.header.kind in _WITH_RULES for record in records)


def decode_next_batch(
    records: Sequence[bytes], position: int, held: Container[object]
) -> tuple[list[SignedRecord], int]:
    """The next few records that are not held, and the position after them. A record with rules ends the portion.

    Every member sends all governance records, so a node gets each of them several times.

    Raises:
        DecodeError: one of them is not a record.
    """
    portion: list[SignedRecord] = []
    while position < len(records) and len(portion) < PORTION_RECORDS_MAX:
        data = records[position]
        position += 1
        if peek_record_id(data) in held:
            continue
        portion.append(decode_record(data))
        if are_slow_to_admit(portion[-1:]):
            break
    return portion, position


def admit_records_safely(holdings: RecordSet, offered: list[SignedRecord], source: str) -> AdmissionResult:
    """Admit records. If a record makes the machines fail, it is logged, and the others are still admitted."""
    try:
        return holdings.admit(offered, source)
    except StoreError:
        # The disk failed, not a record: the node stops.
        raise
    except Exception:
        log.exception("record_unbearable")
    parts: list[AdmissionResult] = []
    for record in offered:
        try:
            parts.append(holdings.admit([record], source))
        except StoreError:
            raise
        except Exception:
            log.exception("record_unbearable", record=record.id.hex(), member=record.header.member)
    # Records that the first try admitted are held already, and have to be stored, too.
    held = (verified for record in offered if (verified := holdings.peek(record.id)) is not None)
    admitted = {r.id: r for r in (*held, *(a for part in parts for a in part.admitted))}
    return AdmissionResult(
        tuple(admitted.values()),
        tuple(r for part in parts for r in part.parked),
        tuple(r for part in parts for r in part.rejected),
    )
