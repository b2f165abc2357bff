"""Cuts the API's lists into pages, the newest first, and matches entries by time, asset, class, person and outcome.

If nothing is chosen and there are very many entries, each member gets an equal share. So no member can hide the records
of another. The time of a record is what its author says, and may lie years ahead.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice, product
from typing import Final, TypeAlias, TypeVar

from comity.attestation.policy.releases import is_class_within
from comity.node.client.list_filters import LEFT_OUT_MAX, ListFilter, ListPage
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
from comity.protocol.serialization.identifiers import DIGEST_BYTES, is_pattern_within, matches_pattern
from comity.protocol.serialization.name_escaping import qualify_asset_pattern

LISTED_MAX: Final = 200
"""The number of rows in a list: as many as a person looks through, and a few hundred kilobytes at most."""
LOOKED_AT_MAX: Final = 2_000
"""The number of records that one request looks through for wanted entries: a tenth of a second of the worker."""
PLACE_DIGITS: Final = 16
"""Digits of an id that tell entries of one second apart."""

T = TypeVar("T")
SortKey: TypeAlias = tuple[int, str]
"""The place of an entry in a list: its time, and the beginning of an id in hex. The newest is the first."""
_LATEST: Final[SortKey] = (INT_MAX, "ff" * DIGEST_BYTES)
"""No entry has a later place."""


def list_recent_records(core: CoalitionCore, kinds: Sequence[str], most: int) -> list[SignedRecord]:
    """The newest stored records of some kinds, at most `most` of them."""

    def read_latest_records(member: str | None, count: int) -> list[SignedRecord]:
        coalition = core.coalition
        by_kind = (core.store.find_by_kind(k, coalition=coalition, member=member, limit=count) for k in kinds)
        # Without a gap: of one kind there may be older records among them than of another.
        return list(islice(heapq.merge(*by_kind, key=get_time_sort_key, reverse=True), count))

    records = read_latest_records(None, most)
    if len(records) >= most:
        own, members = core.identity.member, core.holdings.epoch.members
        share = max(1, most // max(1, len(members) - 1))
        records += [
            r for member in members for r in read_latest_records(member, most if member == own else share)
        ]
    return select_latest_per_member({record.id: record for record in records}.values(), most)


# Pages


@dataclass(frozen=True, slots=True)
class PageCursor:
    """The place where a page begins, and the places of members whose entries begin further back.

    The first page shows more of the past of one member than of another. `members` says how much, so that the next pages
    have each of the other entries once.
    """

    place: SortKey
    members: Mapping[str, SortKey] = field(default_factory=dict[str, SortKey])

    @classmethod
    def parse(cls, text: str) -> PageCursor:
        """Raises: ValueError: the text is not what `__str__` writes."""
        place, *others = text.split(",")
        return cls(
            _parse_sort_key(place),
            {m: _parse_sort_key(at) for m, _, at in (part.partition(":") for part in others)},
        )

    def __str__(self) -> str:
        return ",".join(
            [
                _format_sort_key(self.place),
                *(f"{m}:{_format_sort_key(at)}" for m, at in sorted(self.members.items())),
            ]
        )

    def includes(self, member: str, place: SortKey) -> bool:
        """Whether an entry is on this page or on a later one."""
        return place < min(self.place, self.members.get(member, self.place))

    def advance_past(self, place: SortKey) -> PageCursor:
        """The start of the page that follows an entry."""
        return PageCursor(place, {member: at for member, at in self.members.items() if at < place})


def _build_second_page_cursor(shown: Iterable[tuple[str, SortKey]]) -> PageCursor:
    """The start of the second page. `shown` has the entries of the first page, the newest first."""
    last = dict(shown)
    return PageCursor(max(last.values()), last).advance_past(max(last.values()))


@dataclass(frozen=True, slots=True)
class ResolvedFilter:
    """Compares entries with a selection, each by the facts that are known of it.

    Attributes:
        pattern: the pattern of whole asset ids; empty for every asset.
        start: where the page begins; None for the newest entry.
    """

    wanted: ListFilter
    pattern: str = ""
    start: PageCursor | None = None

    @property
    def limit(self) -> int:
        return self.wanted.limit or LISTED_MAX

    @classmethod
    def from_selection(
        cls, core: CoalitionCore, wanted: ListFilter, outcomes: Sequence[str] = ()
    ) -> ResolvedFilter:
        """Read a selection for a list whose entries can have these `outcomes` or states.

        Raises:
            Refused: `form_invalid`.
        """
        if wanted.outcome and wanted.outcome not in outcomes:
            message = f"{wanted.outcome!r:.80} is not a valid outcome or status for this list."
            raise RequestRefusedError("form_invalid", message, 422, f"Choose one of: {', '.join(outcomes)}.")
        try:
            member, domains = core.identity.member, core.coalitions.collect_writer_domains()
            pattern = wanted.asset and qualify_asset_pattern(
                wanted.asset, member=member, domains=domains, of_everybody=True
            )
            start = PageCursor.parse(wanted.before) if wanted.before else None
        except (ConfigError, ValueError) as exc:
            raise RequestRefusedError("form_invalid", f"Invalid filter: {exc}", 422) from exc
        return cls(wanted, pattern, start)

    def matches_assets(self, assets: Iterable[str]) -> bool:
        return not self.pattern or any(matches_pattern(self.pattern, asset) for asset in assets)

    def matches_patterns(self, patterns: Iterable[str]) -> bool:
        """Whether a pattern in an entry matches some of the wanted assets."""
        return not self.pattern or any(
            is_pattern_within(self.pattern, other) or is_pattern_within(other, self.pattern)
            for other in patterns
        )

    def matches_classes(self, classes: Iterable[str]) -> bool:
        wanted = self.wanted.data_class
        return not wanted or any(is_class_within(name, wanted) for name in classes)

    def matches_outcome(self, *outcomes: str) -> bool:
        return self.wanted.outcome in ("", *outcomes)

    def matches_people(self, people: Iterable[str]) -> bool:
        wanted = self.wanted.person
        return not wanted or any(person == wanted or person.endswith(f"/{wanted}") for person in people)

    def matches_member(self, member: str) -> bool:
        return self.wanted.member in ("", member)


def paginate_stored_records(
    core: CoalitionCore, kinds: Sequence[str], chosen: ResolvedFilter, row: Callable[[SignedRecord], object]
) -> ListPage:
    """One page of stored records, the newest first.

    Without a selection the page has fair shares, like `newest_stored`. The next pages have every other record once.

    Args:
        row: returns the entry for a record; None if it is not wanted.
    """
    wanted = chosen.wanted
    if wanted == ListFilter():
        shown = list_recent_records(core, kinds, LISTED_MAX)
        more = any(islice(_iter_stored_records(core, kinds, "", _LATEST), LISTED_MAX, None))
        rows = [entry for record in shown if (entry := row(record)) is not None]
        if not more:
            return ListPage(rows)
        following = _build_second_page_cursor(
            (record.header.member, _get_record_sort_key(record)) for record in shown
        )
        return ListPage(rows, str(following), _count_remaining_records(core, kinds, 0, _LATEST, len(shown)))
    rows, start = list[object](), chosen.start or PageCursor(_LATEST)
    following = start
    for looked_at, record in enumerate(_iter_candidate_records(core, kinds, chosen, start.place)):
        if record.header.at < wanted.since:
            break
        is_new = start.includes(record.header.member, _get_record_sort_key(record))
        entry = row(record) if is_new and looked_at < LOOKED_AT_MAX else None
        if looked_at == LOOKED_AT_MAX or (entry is not None and len(rows) == chosen.limit):
            is_counted = (
                not following.members and replace(wanted, since=0, before="", limit=0) == ListFilter()
            )
            left_out = (
                _count_remaining_records(core, kinds, wanted.since, following.place) if is_counted else 0
            )
            return ListPage(rows, str(following), left_out)
        if entry is not None:
            rows.append(entry)
        following = start.advance_past(_get_record_sort_key(record))
    return ListPage(rows)


def _count_remaining_records(
    core: CoalitionCore, kinds: Sequence[str], since: int, start: SortKey, shown: int = 0
) -> int:
    """How many stored records are left out from a place on, without those that are `shown`."""
    before, most = (start[0], bytes.fromhex(start[1])), LEFT_OUT_MAX + 1
    count = sum(core.store.count(k, since=since, before=before, limit=most + shown) for k in kinds)
    return min(most, count - shown)


def paginate_rows(
    rows: Iterable[T], place: Callable[[T], SortKey], member_of: Callable[[T], str], chosen: ResolvedFilter
) -> ListPage:
    """One page of entries that are all in memory, the newest first. Otherwise like `page_of_records`."""
    start = chosen.start or PageCursor(_LATEST)
    wanted = [
        e for e in rows if place(e)[0] >= chosen.wanted.since and start.includes(member_of(e), place(e))
    ]
    newest = sorted(wanted, key=place, reverse=True)
    if len(newest) <= chosen.limit:
        return ListPage(newest)
    if chosen.wanted == ListFilter():
        shown = sorted(select_round_robin(newest, member_of, LISTED_MAX), key=place, reverse=True)
        following = _build_second_page_cursor((member_of(row), place(row)) for row in shown)
    else:
        shown = newest[: chosen.limit]
        following = start.advance_past(place(shown[-1]))
    return ListPage(shown, str(following), min(LEFT_OUT_MAX + 1, len(newest) - len(shown)))


def _iter_candidate_records(
    core: CoalitionCore, kinds: Sequence[str], chosen: ResolvedFilter, start: SortKey
) -> Iterator[SignedRecord]:
    """The intents, or the decisions, that may be wanted, from a place on and the newest first.

    The store finds the intents for one asset. Decisions are found through them, unless they are too many to read.
    """
    store, member = core.store, chosen.wanted.member
    if not chosen.pattern or "*" in chosen.pattern:
        return _iter_stored_records(core, kinds, member, start)
    asking = partial(store.find_intent_ids, core.coalition, asset=chosen.pattern)

    def read_intent_page(before: tuple[int, bytes], limit: int) -> list[SignedRecord]:
        return store.get(asking(member=member or None, before=before, limit=limit))

    if "intent" in kinds:
        return _iter_query_results(read_intent_page, start)
    intents = asking()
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
    """The stored records of some kinds from a place on, the newest first."""
    of_kind = partial(core.store.find_by_kind, coalition=core.coalition, member=member or None)
    return heapq.merge(
        *(_iter_query_results(partial(of_kind, kind), start) for kind in kinds),
        key=get_time_sort_key,
        reverse=True,
    )


def _iter_query_results(query: Callable[..., list[SignedRecord]], start: SortKey) -> Iterator[SignedRecord]:
    """All answers from a place on to a query of the store that takes `before` and `limit`."""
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
    """The place of an entry in its list, by its time and the id of its record in hex."""
    return at, record[:PLACE_DIGITS]


def _format_sort_key(place: SortKey) -> str:
    """A place as `Selection.before` names it."""
    return f"{place[0]}-{place[1]}"


def _parse_sort_key(text: str) -> SortKey:
    at, _, digits = text.partition("-")
    return min(int(at), INT_MAX), bytes.fromhex(digits).hex()
