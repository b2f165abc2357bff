"""Paginates the API's lists, newest first, and filters their entries by time, asset, class, person, and outcome.

If there is no filter and there are too many entries, each member gets an equal share of the first page, so that no
member can crowd out another's records. This matters because a record's timestamp is chosen by its author, and may be
years in the future.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice, product
from typing import Final, TypeAlias

from comity.attestation.policy.releases import is_class_within
from comity.node.client.list_filters import REMAINING_COUNT_MAX, ListFilter, ListPage
from comity.node.client.problems import RequestRefusedError
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.listing_quotas import (
    get_time_sort_key,
    select_latest_per_member,
    select_round_robin,
)
from comity.node.store.rows import QUERY_ROWS_MAX
from comity.protocol.errors import ConfigError
from comity.protocol.limits import INT_MAX
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import DIGEST_BYTES, are_patterns_overlapping, matches_pattern
from comity.protocol.serialization.name_escaping import qualify_asset_pattern

LISTED_MAX: Final = 200
"""The default number of rows in a list. It is about as many as a person would read, and a few hundred kilobytes at
most.
"""
SCANNED_MAX: Final = 2_000
"""The maximum number of records that one request scans for matches. They take about a tenth of a second on the worker
thread.
"""
SORT_KEY_DIGITS: Final = 16
"""The number of ID digits that are used to order entries with the same timestamp."""

SortKey: TypeAlias = tuple[int, str]
"""An entry's position in a list: its timestamp and the hex prefix of its ID. Lists are sorted newest first."""
_LATEST: Final[SortKey] = (INT_MAX, "ff" * DIGEST_BYTES)
"""A sort key that is later than that of any entry."""


def list_recent_records(core: CoalitionCore, kinds: Sequence[str], limit: int) -> list[SignedRecord]:
    """List up to `limit` of the most recent stored records of the given kinds, with a fair share for each member."""

    def read_latest_records(member: str | None, count: int) -> list[SignedRecord]:
        coalition = core.coalition
        by_kind = (core.store.find_by_kind(k, coalition=coalition, member=member, limit=count) for k in kinds)
        # Truncate the merged list so that it has no gaps, because the results for one kind may reach further back than
        # those for another.
        return list(islice(heapq.merge(*by_kind, key=get_time_sort_key, reverse=True), count))

    records = read_latest_records(None, limit)
    if len(records) >= limit:
        own_member = core.identity.member
        members = core.record_set.epoch.members
        share = max(1, limit // max(1, len(members) - 1))
        records += [
            r
            for member in members
            for r in read_latest_records(member, limit if member == own_member else share)
        ]
    return select_latest_per_member({record.id: record for record in records}.values(), limit)


# Pagination


@dataclass(frozen=True, slots=True)
class PageCursor:
    """The position at which a page starts in a newest-first list of several members' entries.

    The first page gives each member an equal share of the space, so it may go further back in time for some members.
    `members` stores a separate starting position for each of those members, so that later pages neither repeat nor skip
    an entry.
    """

    place: SortKey
    members: Mapping[str, SortKey] = field(default_factory=dict[str, SortKey])

    @classmethod
    def parse(cls, text: str) -> PageCursor:
        """Parse a page cursor from the string that `__str__` produces.

        Raises:
            ValueError: if the string is not a valid cursor.
        """
        sort_key, *others = text.split(",")
        return cls(
            _parse_sort_key(sort_key),
            {m: _parse_sort_key(at) for m, _, at in (part.partition(":") for part in others)},
        )

    def __str__(self) -> str:
        return ",".join(
            [
                _format_sort_key(self.place),
                *(f"{m}:{_format_sort_key(at)}" for m, at in sorted(self.members.items())),
            ]
        )

    def includes(self, member: str, sort_key: SortKey) -> bool:
        """Check whether a member's entry belongs on the page that starts at this cursor, or on a later page."""
        return sort_key < min(self.place, self.members.get(member, self.place))

    def advance_past(self, sort_key: SortKey) -> PageCursor:
        """Return the cursor for the page that starts just after the entry with the given sort key."""
        return PageCursor(sort_key, {member: at for member, at in self.members.items() if at < sort_key})


def _build_second_page_cursor(shown: Iterable[tuple[str, SortKey]]) -> PageCursor:
    """Build the cursor at which the second page of a list starts.

    `shown` has a `(member, sort key)` pair for each entry on the first page, newest first.
    """
    last = dict(shown)
    return PageCursor(max(last.values()), last).advance_past(max(last.values()))


@dataclass(frozen=True, slots=True)
class ResolvedFilter:
    """A parsed list filter, with one `matches_` method for each property of an entry that can be filtered.

    Attributes:
        pattern: a pattern for fully qualified asset IDs, or an empty string to match every asset.
        start: the cursor at which the page starts, or `None` to start at the newest entry.
    """

    wanted: ListFilter
    pattern: str = ""
    start: PageCursor | None = None

    @property
    def limit(self) -> int:
        return self.wanted.limit or LISTED_MAX

    @classmethod
    def from_selection(
        cls, core: CoalitionCore, selection: ListFilter, outcomes: Sequence[str] = ()
    ) -> ResolvedFilter:
        """Validate and parse a selection, for a list whose entries can have the given outcomes or states.

        Raises:
            `RequestRefusedError`: with the code `form_invalid`, if the selection is invalid.
        """
        if selection.outcome and selection.outcome not in outcomes:
            message = f"{selection.outcome!r:.80} is not a valid outcome or status for this list."
            raise RequestRefusedError("form_invalid", message, 422, f"Choose one of: {', '.join(outcomes)}.")
        try:
            member = core.identity.member
            domains = core.coalitions.collect_writer_domains()
            pattern = selection.asset and qualify_asset_pattern(
                selection.asset, member=member, domains=domains, of_everybody=True
            )
            start = PageCursor.parse(selection.before) if selection.before else None
        except (ConfigError, ValueError) as exc:
            raise RequestRefusedError("form_invalid", f"Invalid filter: {exc}", 422) from exc
        return cls(selection, pattern, start)

    def matches_assets(self, assets: Iterable[str]) -> bool:
        return not self.pattern or any(matches_pattern(self.pattern, asset) for asset in assets)

    def matches_patterns(self, patterns: Iterable[str]) -> bool:
        """Check whether any of `patterns` matches an asset that this filter selects."""
        return not self.pattern or any(are_patterns_overlapping(self.pattern, other) for other in patterns)

    def matches_classes(self, classes: Iterable[str]) -> bool:
        data_class = self.wanted.data_class
        return not data_class or any(is_class_within(name, data_class) for name in classes)

    def matches_outcome(self, *outcomes: str) -> bool:
        return self.wanted.outcome in ("", *outcomes)

    def matches_people(self, people: Iterable[str]) -> bool:
        person_filter = self.wanted.person
        return not person_filter or any(
            person == person_filter or person.endswith(f"/{person_filter}") for person in people
        )

    def matches_member(self, member: str) -> bool:
        return self.wanted.member in ("", member)


def paginate_stored_records(
    core: CoalitionCore,
    kinds: Sequence[str],
    row_filter: ResolvedFilter,
    build_row: Callable[[SignedRecord], object],
) -> ListPage:
    """Return one page of the stored records of the given kinds, newest first.

    Without a filter, the first page gives each member a fair share, as `list_recent_records` does. The following pages
    contain each remaining record exactly once.

    Args:
        build_row: a function that returns the list entry for a record, or `None` if the record doesn't match.
    """
    selection = row_filter.wanted
    if selection == ListFilter():
        shown = list_recent_records(core, kinds, LISTED_MAX)
        more = any(islice(_iter_stored_records(core, kinds, "", _LATEST), LISTED_MAX, None))
        rows = [entry for record in shown if (entry := build_row(record)) is not None]
        if not more:
            return ListPage(rows)
        next_cursor = _build_second_page_cursor(
            (record.header.member, _get_record_sort_key(record)) for record in shown
        )
        return ListPage(rows, str(next_cursor), _count_remaining_records(core, kinds, 0, _LATEST, len(shown)))
    rows = list[object]()
    start = row_filter.start or PageCursor(_LATEST)
    next_cursor = start
    for scanned, record in enumerate(_iter_candidate_records(core, kinds, row_filter, start.place)):
        if record.header.at < selection.since:
            break
        is_new = start.includes(record.header.member, _get_record_sort_key(record))
        entry = build_row(record) if is_new and scanned < SCANNED_MAX else None
        if scanned == SCANNED_MAX or (entry is not None and len(rows) == row_filter.limit):
            is_counted = (
                not next_cursor.members and replace(selection, since=0, before="", limit=0) == ListFilter()
            )
            left_out = (
                _count_remaining_records(core, kinds, selection.since, next_cursor.place) if is_counted else 0
            )
            return ListPage(rows, str(next_cursor), left_out)
        if entry is not None:
            rows.append(entry)
        next_cursor = start.advance_past(_get_record_sort_key(record))
    return ListPage(rows)


def _count_remaining_records(
    core: CoalitionCore, kinds: Sequence[str], since: int, start: SortKey, shown: int = 0
) -> int:
    """Count the stored records that remain after the current page.

    `start` is the position at which the page starts, and `shown` is the number of records on the page.
    """
    before = (start[0], bytes.fromhex(start[1]))
    limit = REMAINING_COUNT_MAX + 1
    count = sum(core.store.count(k, since=since, before=before, limit=limit + shown) for k in kinds)
    return min(limit, count - shown)


def paginate_rows[T](
    rows: Iterable[T],
    sort_key: Callable[[T], SortKey],
    get_member: Callable[[T], str],
    row_filter: ResolvedFilter,
) -> ListPage:
    """Return one page of in-memory entries, newest first, using the same rules as `paginate_stored_records`."""
    start = row_filter.start or PageCursor(_LATEST)
    eligible = [
        e
        for e in rows
        if sort_key(e)[0] >= row_filter.wanted.since and start.includes(get_member(e), sort_key(e))
    ]
    newest = sorted(eligible, key=sort_key, reverse=True)
    if len(newest) <= row_filter.limit:
        return ListPage(newest)
    if row_filter.wanted == ListFilter():
        shown = sorted(select_round_robin(newest, get_member, LISTED_MAX), key=sort_key, reverse=True)
        next_cursor = _build_second_page_cursor((get_member(row), sort_key(row)) for row in shown)
    else:
        shown = newest[: row_filter.limit]
        next_cursor = start.advance_past(sort_key(shown[-1]))
    return ListPage(shown, str(next_cursor), min(REMAINING_COUNT_MAX + 1, len(newest) - len(shown)))


def _iter_candidate_records(
    core: CoalitionCore, kinds: Sequence[str], row_filter: ResolvedFilter, start: SortKey
) -> Iterator[SignedRecord]:
    """Yield the intents or decisions that may match a filter, newest first from the position `start`.

    If the filter specifies a single asset, the asset's intents are looked up in the store's index, and decisions are
    found through those intents. All stored decisions are scanned instead if the asset has too many intents.
    """
    store = core.store
    member = row_filter.wanted.member
    if not row_filter.pattern or "*" in row_filter.pattern:
        return _iter_stored_records(core, kinds, member, start)
    find_intents = partial(store.find_intent_ids, core.coalition, asset=row_filter.pattern)

    def read_intent_page(before: tuple[int, bytes], limit: int) -> list[SignedRecord]:
        return store.get(find_intents(member=member or None, before=before, limit=limit))

    if "intent" in kinds:
        return _iter_query_results(read_intent_page, start)
    intents = find_intents()
    if len(intents) == QUERY_ROWS_MAX:
        return _iter_stored_records(core, kinds, member, start)
    decisions = {
        record.id: record
        for intent, kind in product(intents, kinds)
        for record in store.find_by_subject(intent, kind, member=member or None)
        if _get_record_sort_key(record) < start
    }
    return iter(sorted(decisions.values(), key=get_time_sort_key, reverse=True))


def _iter_stored_records(
    core: CoalitionCore, kinds: Sequence[str], member: str, start: SortKey
) -> Iterator[SignedRecord]:
    """Yield the stored records of the given kinds, newest first from the position `start`."""
    of_kind = partial(core.store.find_by_kind, coalition=core.coalition, member=member or None)
    return heapq.merge(
        *(_iter_query_results(partial(of_kind, kind), start) for kind in kinds),
        key=get_time_sort_key,
        reverse=True,
    )


def _iter_query_results(query: Callable[..., list[SignedRecord]], start: SortKey) -> Iterator[SignedRecord]:
    """Yield every result from the position `start` onward, by paging a store query that takes `before` and `limit`."""
    before = (start[0], bytes.fromhex(start[1]))
    while True:
        page = query(before=before, limit=LISTED_MAX + 1)
        yield from page
        if len(page) <= LISTED_MAX:
            return
        before = get_time_sort_key(page[-1])


def _get_record_sort_key(record: SignedRecord) -> SortKey:
    return build_sort_key(record.header.at, record.id.hex())


def build_sort_key(at: int, record: str) -> SortKey:
    """Build a list entry's sort key from its timestamp and the hex ID of its record."""
    return at, record[:SORT_KEY_DIGITS]


def _format_sort_key(sort_key: SortKey) -> str:
    """Format a sort key in the syntax that `ListFilter.before` uses."""
    return f"{sort_key[0]}-{sort_key[1]}"


def _parse_sort_key(text: str) -> SortKey:
    at, _, digits = text.partition("-")
    return min(int(at), INT_MAX), bytes.fromhex(digits).hex()
