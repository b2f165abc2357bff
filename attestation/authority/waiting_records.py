"""Keeps received records until the certificate or credential of their key arrives, within limits for each source.

These records are not verified yet, so a source could send anything. Each source therefore has limits of its own, in
records and in bytes, and cannot use up those of another source.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import zip_longest
from typing import Final, TypeAlias

from comity.protocol.serialization.envelope import Signature, SignedRecord

WAITING_RECORDS_MAX: Final = 512
"""Waiting records of one source. Beyond this, the oldest is dropped; it is pulled again with its authority."""
WAITING_BYTES_MAX: Final = 4 * 1_048_576
"""Bytes of the waiting records of one source: one answer of a peer."""
SOURCES_MAX: Final = 256
"""Sources with records that wait: more than there are members with a node each."""

_CopyKey: TypeAlias = tuple[bytes, tuple[Signature, ...], bool]
"""Id, signatures, and whether the body is absent. Copies with one id can differ in the other two, and a bad copy must
not replace a good one."""


class WaitingRecords:
    """The records that wait, by source and by the authority that they wait for."""

    def __init__(self) -> None:
        self._sources: OrderedDict[str, OrderedDict[_CopyKey, tuple[SignedRecord, bytes]]] = OrderedDict()
        self._bytes: dict[str, int] = {}

    def enqueue(self, record: SignedRecord, source: str, authority_id: bytes) -> None:
        """Let a record wait for the authority `wanted`. Beyond the limits, the oldest record or source is dropped."""
        queue = self._sources.setdefault(source, OrderedDict())
        copy_key = (record.id, record.signatures, record.body_bytes is None)
        if copy_key in queue:
            return
        queue[copy_key] = (record, authority_id)
        self._bytes[source] = self._bytes.get(source, 0) + _compute_record_size(record)
        while len(queue) > WAITING_RECORDS_MAX or self._bytes[source] > WAITING_BYTES_MAX:
            _, (oldest, _) = queue.popitem(last=False)
            self._bytes[source] -= _compute_record_size(oldest)
        while len(self._sources) > SOURCES_MAX:
            evicted, _ = self._sources.popitem(last=False)
            del self._bytes[evicted]

    def pop_for_authority(self, authority: bytes) -> list[tuple[SignedRecord, str]]:
        """Remove the records that waited for an authority, and return them with their sources."""
        released: list[tuple[SignedRecord, str]] = []
        for source, queue in self._sources.items():
            for copy_key in [c for c, (_, authority_id) in queue.items() if authority_id == authority]:
                record, _ = queue.pop(copy_key)
                self._bytes[source] -= _compute_record_size(record)
                released.append((record, source))
        return sorted(released, key=lambda pair: (pair[0].id, pair[1]))

    def list_missing_authorities(self) -> tuple[bytes, ...]:
        """Ids of the authorities that records wait for. Sources take turns, so no source crowds out another."""
        turns = [
            dict.fromkeys(authority_id for _, authority_id in queue.values())
            for queue in self._sources.values()
        ]
        ordered = (
            authority_id for turn in zip_longest(*turns) for authority_id in turn if authority_id is not None
        )
        return tuple(dict.fromkeys(ordered))


def _compute_record_size(record: SignedRecord) -> int:
    return (
        len(record.header_bytes)
        + len(record.body_bytes or b"")
        + sum(len(s.value) for s in record.signatures)
    )
