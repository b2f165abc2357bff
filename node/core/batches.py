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

BATCH_RECORDS_MAX: Final = 16
"""Records that are admitted before waiting calls get a turn: some milliseconds, and one flush to the disk."""
log = structlog.get_logger("comity.node")

FRAME_RECORDS_BYTES_MAX: Final = FRAME_BYTES_MAX - 65_536
"""Bytes of records that fit into a frame, beside its other content."""
_KINDS_WITH_RULES: Final = list_kinds_with_trait("has_rules")


@dataclass(frozen=True, slots=True)
class RequestWithRecords:
    """A request whose records are admitted first. Then `answer` is sent; if None, the request is processed again."""

    records: tuple[bytes, ...]
    response: bytes | None


def split_into_frames(records: Iterable[bytes]) -> Iterator[tuple[bytes, ...]]:
    """Split records into lists that each fit into one frame."""
    batch: list[bytes] = []
    size = 0
    for record in records:
        if batch and size + len(record) > FRAME_RECORDS_BYTES_MAX:
            yield tuple(batch)
            batch, size = [], 0
        batch.append(record)
        size += len(record) + 8
    if batch:
        yield tuple(batch)


def are_slow_to_admit(records: Iterable[SignedRecord]) -> bool:
    """Whether some of the records take so long to admit that other calls should not wait for all of them."""
    return any(record.header.kind in _KINDS_WITH_RULES for record in records)


def decode_next_batch(
    records: Sequence[bytes], position: int, known_ids: Container[object]
) -> tuple[list[SignedRecord], int]:
    """The next few records that are not held, and the position after them. A record with rules ends the portion.

    Every member sends all governance records, so a node gets each of them several times.

    Raises:
        DecodeError: one of them is not a record.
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


def admit_records_safely(record_set: RecordSet, offered: list[SignedRecord], source: str) -> AdmissionResult:
    """Admit records. If a record makes the machines fail, it is logged, and the others are still admitted."""
    try:
        return record_set.admit(offered, source)
    except StoreError:
        # The disk failed, not a record: the node stops.
        raise
    except Exception:
        log.exception("record_unbearable")
    admissions: list[AdmissionResult] = []
    for record in offered:
        try:
            admissions.append(record_set.admit([record], source))
        except StoreError:
            raise
        except Exception:
            log.exception("record_unbearable", record=record.id.hex(), member=record.header.member)
    # Records that the first try admitted are held already, and have to be stored, too.
    already_admitted = (
        verified for record in offered if (verified := record_set.peek(record.id)) is not None
    )
    admitted = {
        r.id: r for r in (*already_admitted, *(a for admission in admissions for a in admission.admitted))
    }
    return AdmissionResult(
        tuple(admitted.values()),
        tuple(r for admission in admissions for r in admission.parked),
        tuple(r for admission in admissions for r in admission.rejected),
    )
