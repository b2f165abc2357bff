"""A size-limited, in-memory cache of the execution log records that a member has used recently.

The execution log contains the records of individual steps, such as intents, votes, permits, and materializations.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterable
from typing import Any, Final

from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.serialization.verified import AnyRecord

RECENT_BYTES_MAX: Final = 24 * 1_048_576
"""The maximum total size of the signed records, about 26,000 records. Their Python objects use about five times as much
memory.

The lineage of an asset that is derived from 10,000 partitions takes up to 18 MiB, so its records are loaded only once.
"""


class RecentRecords(OrderedDict[bytes, AnyRecord]):
    """A cache of verified records by ID, ordered from oldest to newest.

    Attributes:
        size: the total size of all headers and bodies, in bytes.
        used: the IDs of the records that were added or read since the last call to `evict_unused`.
    """

    def __init__(self) -> None:
        super().__init__()
        self.size = 0
        self.used: set[bytes] = set()
        self._materialization_ids: dict[tuple[bytes, str], set[bytes]] = {}

    def get(self, record_id: bytes, default: Any = None) -> Any:
        record = super().get(record_id, default)
        if record is not None:
            self.used.add(record_id)
        return record

    def list_sorted(self, record_ids: Collection[bytes]) -> tuple[AnyRecord, ...]:
        """Return the records with the given IDs, sorted by ID, and mark them as used. All must be in the cache."""
        self.used.update(record_ids)
        return tuple(map(self.__getitem__, sorted(record_ids)))

    def list_materializations(self, subject: bytes, assets: Iterable[str]) -> tuple[AnyRecord, ...]:
        """Return the cached materialization records of `assets` that refer to `subject`, sorted by ID."""
        groups = (self._materialization_ids.get((subject, asset), ()) for asset in assets)
        return self.list_sorted(set[bytes]().union(*groups))

    def add(self, record: AnyRecord) -> None:
        self[record.id] = record
        self.used.add(record.id)
        self.size += _get_record_size(record)
        for key in _get_materialization_keys(record):
            self._materialization_ids.setdefault(key, set()).add(record.id)

    def evict_oldest(self) -> AnyRecord | None:
        """Remove and return the oldest record if the cache exceeds its size limit, or else return `None`."""
        return self._remove(next(iter(self))) if self.size > RECENT_BYTES_MAX else None

    def evict_unused(self) -> list[AnyRecord]:
        """Remove and return the records that haven't been used since the last call."""
        unused = [i for i in self if i not in self.used]
        self.used = set()
        return [self._remove(record_id) for record_id in unused]

    def _remove(self, record_id: bytes) -> AnyRecord:
        record = self.pop(record_id)
        self.size -= _get_record_size(record)
        for key in _get_materialization_keys(record):
            self._materialization_ids[key].discard(record_id)
            if not self._materialization_ids[key]:
                del self._materialization_ids[key]
        return record


def _get_materialization_keys(record: AnyRecord) -> set[tuple[bytes, str]]:
    if not isinstance(record.body, MaterializationRecord):
        return set()
    return {(subject, record.body.asset) for subject in record.header.subject}


def _get_record_size(record: AnyRecord) -> int:
    return len(record.record.header_bytes) + len(record.record.body_bytes or b"")
