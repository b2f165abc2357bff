"""The records of decisions that a member keeps in memory: those in use, up to a number of bytes."""

from __future__ import annotations

from collections import OrderedDict
from typing import Any, Final

from comity.protocol.serialization.verified import AnyRecord

RECENT_BYTES_MAX: Final = 24 * 1_048_576
"""Bytes of the signed records, some 26,000 records. Their objects take about five times as much memory.

The lineage of an asset from 10,000 partitions has up to 18 MiB, so its records are loaded only once."""


class RecentRecords(OrderedDict[bytes, AnyRecord]):
    """Verified records by id, the oldest first.

    Attributes:
        size: the bytes of all headers and bodies.
        used: the ids of the records that were held or read since the last call of `evict_unused`.
    """

    def __init__(self) -> None:
        super().__init__()
        self.size = 0
        self.used: set[bytes] = set()

    def get(self, record_id: bytes, default: Any = None) -> Any:
        record = super().get(record_id, default)
        if record is not None:
            self.used.add(record_id)
        return record

    def add(self, record: AnyRecord) -> None:
        self[record.id] = record
        self.used.add(record.id)
        self.size += _get_record_size(record)

    def evict_oldest(self) -> AnyRecord | None:
        """Remove the oldest record if there are too many bytes. Returns the record."""
        return self._remove(next(iter(self))) if self.size > RECENT_BYTES_MAX else None

    def evict_unused(self) -> list[AnyRecord]:
        """Remove the records that were not used since the last call. Returns them."""
        unused, self.used = [i for i in self if i not in self.used], set()
        return [self._remove(record_id) for record_id in unused]

    def _remove(self, record_id: bytes) -> AnyRecord:
        record = self.pop(record_id)
        self.size -= _get_record_size(record)
        return record


def _get_record_size(record: AnyRecord) -> int:
    return len(record.record.header_bytes) + len(record.record.body_bytes or b"")
