"""Cuts a long list so that each member gets an equal share, and no member can hide the records of another.

The time of a record is what its author says, and may lie years ahead.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from operator import itemgetter
from typing import TypeVar

from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import AnyRecord

T = TypeVar("T")
RecordT = TypeVar("RecordT", bound=SignedRecord | AnyRecord)


def select_round_robin(candidates: Iterable[T], get_member: Callable[[T], str], limit: int) -> list[T]:
    """At most `most` things, taken from each member in turn: the first of each, then the second of each."""
    counts = Counter[str]()
    ranked: list[tuple[int, T]] = []
    for candidate in candidates:
        member = get_member(candidate)
        counts[member] += 1
        ranked.append((counts[member], candidate))
    ranked.sort(key=itemgetter(0))
    return [candidate for _, candidate in ranked[:limit]]


def select_latest_per_member(records: Iterable[RecordT], limit: int) -> list[RecordT]:
    """The newest records of every member in fair shares, at most `most` of them, the newest of all first."""
    chosen = select_round_robin(
        sorted(records, key=get_time_sort_key, reverse=True), lambda record: record.header.member, limit
    )
    return sorted(chosen, key=get_time_sort_key, reverse=True)


def get_time_sort_key(record: SignedRecord | AnyRecord) -> tuple[int, bytes]:
    return record.header.at, record.id
