"""Indexes the stored governance records that `GovernanceIndex` hasn't loaded into memory yet.

After a few years, a coalition has many thousands of credentials, revocations, and acknowledgments, most of which are
never needed again. A node therefore loads them only when a query needs them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec


class UnreadRecordSummary(msgspec.Struct, frozen=True, gc=False):
    """The fields of a record header that are used to look up the record."""

    kind: str
    member: str
    name: str = ""
    authority: bytes | None = None
    subject: tuple[bytes, ...] = ()


decode_header_summary: Final[Callable[[bytes], UnreadRecordSummary]] = msgspec.msgpack.Decoder(
    UnreadRecordSummary
).decode
"""Decodes a header that this node has already verified. It checks only the types of the summary's fields."""


class UnreadRecords:
    """The stored records that `GovernanceIndex` hasn't loaded yet, and must load when a query involves them."""

    def __init__(self) -> None:
        self._by_id: dict[bytes, UnreadRecordSummary] = {}
        self._by_subject: dict[bytes, list[bytes]] = {}
        self._by_name: dict[tuple[str, str, str], list[bytes]] = {}
        self._kinds: Counter[str] = Counter()

    def add(self, record_id: bytes, summary: UnreadRecordSummary) -> None:
        self._by_id[record_id] = summary
        self._kinds[summary.kind] += 1
        for subject in summary.subject:
            self._by_subject.setdefault(subject, []).append(record_id)
        if summary.name:
            self._by_name.setdefault((summary.kind, summary.member, summary.name), []).append(record_id)

    def __len__(self) -> int:
        return len(self._by_id)

    def __contains__(self, record_id: object) -> bool:
        return record_id in self._by_id

    def count(self, kind: str) -> int:
        return self._kinds[kind]

    def list_ids(self) -> list[bytes]:
        return list(self._by_id)

    def list_ids_by_kind(self, kind: str) -> list[bytes]:
        return [i for i, summary in self._by_id.items() if summary.kind == kind] if self._kinds[kind] else []

    def find_ids_by_subject(self, subjects: Iterable[bytes]) -> list[bytes]:
        return [i for subject in subjects for i in self._by_subject.get(subject, ())]

    def find_ids_by_name(self, header: Any) -> list[bytes]:
        """Return the IDs of the records that have the same kind, member, and name as `header`."""
        return self._by_name.get((header.kind, header.member, header.name), [])

    def pop_with_authorities(self, ids: Iterable[bytes]) -> list[bytes]:
        """Remove the given records from the set of records that aren't loaded yet, and return the removed IDs.

        The certificates and credentials that authorize those records are removed too. In the result, each certificate
        or credential comes before the records that it authorizes.
        """
        removed: list[bytes] = []
        for record_id in ids:
            authority_chain: list[bytes] = []
            current_id: bytes | None = record_id
            while current_id is not None and (summary := self._by_id.pop(current_id, None)) is not None:
                self._kinds[summary.kind] -= 1
                authority_chain.append(current_id)
                current_id = summary.authority
            removed += reversed(authority_chain)
        return removed
