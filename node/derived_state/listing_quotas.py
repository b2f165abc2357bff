"""Truncates long listings so that each member gets an equal share, and no member can crowd out another's records.

Simply listing the newest records would not be safe, because a member chooses its records' timestamps and could date
them years in the future.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from operator import itemgetter

from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import AnyRecord


def select_round_robin[T](candidates: Iterable[T], get_member: Callable[[T], str], limit: int) -> list[T]:
    """Select up to `limit` candidates round-robin by member: each member's first, then each one's second, and so on."""
    counts = Counter[str]()
    ranked: list[tuple[int, T]] = []
    for candidate in candidates:
        member = get_member(candidate)
        counts[member] += 1
        ranked.append((counts[member], candidate))
    ranked.sort(key=itemgetter(0))
    return [candidate for _, candidate in ranked[:limit]]


def select_latest_per_member[RecordT: SignedRecord | AnyRecord](
    records: Iterable[RecordT], limit: int
) -> list[RecordT]:
    """Select up to `limit` of the newest records, split evenly among members, and return them newest first."""
    chosen = select_round_robin(
        sorted(records, key=get_time_sort_key, reverse=True), lambda record: record.header.member, limit
    )
    return sorted(chosen, key=get_time_sort_key, reverse=True)


def get_time_sort_key(record: SignedRecord | AnyRecord) -> tuple[int, bytes]:
    return record.header.at, record.id
