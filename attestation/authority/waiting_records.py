"""Buffers received records until the certificate or credential for their signing key arrives.

These records are not verified yet, so a sender could send anything. Each sender therefore has its own limits on records
and bytes, and can't use up the space of another sender.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import zip_longest
from typing import Final, TypeAlias

from comity.protocol.serialization.envelope import Signature, SignedRecord

WAITING_RECORDS_MAX: Final = 512
"""The maximum number of waiting records per source. Beyond this limit, the oldest record is dropped, and is pulled
again later with its certificate or credential.
"""
WAITING_BYTES_MAX: Final = 4 * 1_048_576
"""The maximum total size of one source's waiting records, which equals one response from a peer."""
SOURCES_MAX: Final = 256
"""The maximum number of sources that have waiting records. This exceeds the number of members, at one node each."""

_CopyKey: TypeAlias = tuple[bytes, tuple[Signature, ...], bool]
"""A record's ID, its signatures, and whether its body is absent. Copies with the same ID can differ in the last two,
and an invalid copy must not replace a valid copy.
"""


class WaitingRecords:
    """A buffer of unverified records, by sender, that await the certificate or credential for their signing key."""

    def __init__(self) -> None:
        self._sources: OrderedDict[str, OrderedDict[_CopyKey, tuple[SignedRecord, bytes]]] = OrderedDict()
        self._bytes: dict[str, int] = {}

    def enqueue(self, record: SignedRecord, source: str, authority_id: bytes) -> None:
        """Buffer a record until the certificate or credential with the ID `authority_id` arrives.

        If the sender (`source`) exceeds its limit on records or bytes, its oldest records are dropped. If there are too
        many senders, the earliest sender's records are all dropped.
        """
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
        """Remove and return the records that were waiting for a certificate or credential, with their sources."""
        released: list[tuple[SignedRecord, str]] = []
        for source, queue in self._sources.items():
            for copy_key in [c for c, (_, authority_id) in queue.items() if authority_id == authority]:
                record, _ = queue.pop(copy_key)
                self._bytes[source] -= _compute_record_size(record)
                released.append((record, source))
        return sorted(released, key=lambda pair: (pair[0].id, pair[1]))

    def list_missing_authorities(self) -> tuple[bytes, ...]:
        """Return the IDs of the certificates and credentials that buffered records are waiting for.

        The result takes one ID from each sender's records in turn, so that no sender can crowd out another.
        """
        turns = [
            dict.fromkeys(authority_id for _, authority_id in queue.values())
            for queue in self._sources.values()
        ]
        ordered: list[bytes] = []
        for turn in zip_longest(*turns):
            ordered.extend(authority_id for authority_id in turn if authority_id is not None)
        return tuple(dict.fromkeys(ordered))


def _compute_record_size(record: SignedRecord) -> int:
    return (
        len(record.header_bytes)
        + len(record.body_bytes or b"")
        + sum(len(s.value) for s in record.signatures)
    )
