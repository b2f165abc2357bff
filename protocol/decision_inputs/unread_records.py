"""The governance records that are stored and not in memory yet, by the keys under which `State` finds records.

A coalition has many thousands of credentials, revocations and acknowledgements after some years. Most of them are never
asked for again. So a node reads them when a query needs them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec


class UnreadRecordSummary(msgspec.Struct, frozen=True, gc=False):
    """The fields of a header under which a record is found."""

    kind: str
    member: str
    name: str = ""
    authority: bytes | None = None
    subject: tuple[bytes, ...] = ()


read_brief: Final[Callable[[bytes], UnreadRecordSummary]] = msgspec.msgpack.Decoder(
    UnreadRecordSummary
).decode
"""Reads a header that this node has verified before. It checks no more than the types of these fields."""


class UnreadRecords:
    """The records that `State` has to read before it answers a query that concerns them."""

    def __init__(self) -> None:
        self._by_id: dict[bytes, UnreadRecordSummary] = {}
        self._about: dict[bytes, list[bytes]] = {}
        self._named: dict[tuple[str, str, str], list[bytes]] = {}
        self._kinds: Counter[str] = Counter()

    def add(self, record_id: bytes, brief: UnreadRecordSummary) -> None:
        self._by_id[record_id] = brief
        self._kinds[brief.kind] += 1
        for subject in brief.subject:
            self._about.setdefault(subject, []).append(record_id)
        if brief.name:
            self._named.setdefault((brief.kind, brief.member, brief.name), []).append(record_id)

    def __len__(self) -> int:
        return len(self._by_id)

    def __contains__(self, record_id: object) -> bool:
        return record_id in self._by_id

    def count(self, kind: str) -> int:
        return self._kinds[kind]

    def list_ids(self) -> list[bytes]:
        return list(self._by_id)

    def list_ids_by_kind(self, kind: str) -> list[bytes]:
        return [i for i, brief in self._by_id.items() if brief.kind == kind] if self._kinds[kind] else []

    def find_ids_by_subject(self, subjects: Iterable[bytes]) -> list[bytes]:
        return [i for subject in subjects for i in self._about.get(subject, ())]

    def find_ids_by_name(self, header: Any) -> list[bytes]:
        """The records with the kind, member and name of a header."""
        return self._named.get((header.kind, header.member, header.name), [])

    def pop_with_authorities(self, ids: Iterable[bytes]) -> list[bytes]:
        """Remove records and the authorities above them. Returns the ids, each authority before what it vouches for."""
        taken: list[bytes] = []
        for record_id in ids:
            way_up: list[bytes] = []
            wanted: bytes | None = record_id
            while wanted is not None and (brief := self._by_id.pop(wanted, None)) is not None:
                self._kinds[brief.kind] -= 1
                way_up.append(wanted)
                wanted = brief.authority
            taken += reversed(way_up)
        return taken
