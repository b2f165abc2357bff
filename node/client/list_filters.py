"""Encodes the filters and the page of a list as the query of a request. `node/views/paging.py` applies them."""

from __future__ import annotations

import urllib.parse
from dataclasses import asdict, dataclass
from typing import Any, Final

NEXT_PAGE_HEADER: Final = "Comity-Next"
"""The header of an answer that leaves entries out: the value of `before` for the next page."""
REMAINING_COUNT_HEADER: Final = "Comity-Left-Out"
"""The header that says how many entries are left out, if the node has counted them."""
REMAINING_COUNT_MAX: Final = 10_000
"""The node counts no further. One more than this number means that more entries are left out."""
LIMIT_MAX: Final = 1_000


@dataclass(frozen=True, slots=True)
class ListFilter:
    """The wanted entries. Empty fields choose nothing.

    Attributes:
        since: only entries from this time on, in seconds since 1970.
        before: only entries before this time, or the value of `NEXT` of the page before.
        asset: only entries about an asset that matches this pattern. Own assets need no member.
        data_class: only entries about assets of this data class; in a list of credentials, those with this class of
            authority.
        outcome: only entries with this outcome, standing or state, as the list shows it.
        person: only entries of this person or agent: the whole SPIFFE id, or its end.
        member: only entries of this member.
        limit: the most entries in one answer; 0 for the usual number.
    """

    since: int = 0
    before: str = ""
    asset: str = ""
    data_class: str = ""
    outcome: str = ""
    person: str = ""
    member: str = ""
    limit: int = 0

    def to_query_string(self) -> str:
        """The query of a request; empty if everything is wanted."""
        fields = {"class" if name == "data_class" else name: value for name, value in asdict(self).items()}
        filters = {name: value for name, value in fields.items() if value}
        return f"?{urllib.parse.urlencode(filters, errors='surrogateescape')}" if filters else ""


@dataclass(frozen=True, slots=True)
class ListPage:
    """One page of a list.

    Attributes:
        next: the value to pass as `ListFilter.before` to get the remaining entries. Empty if there are none.
        left_out: the number of remaining entries, capped at `REMAINING_COUNT_MAX` + 1. It is 0 if there are none or the node
            did not count them.
    """

    rows: list[Any]
    next: str = ""
    left_out: int = 0
