"""Defines the filters and pagination for the API's lists, and encodes them as a query string.

The node applies them in `node/views/paging.py`.
"""

from __future__ import annotations

import urllib.parse
from dataclasses import asdict, dataclass
from typing import Any, Final

NEXT_PAGE_HEADER: Final = "Comity-Next"
"""The response header that contains the `before` value for the next page, if more entries remain."""
REMAINING_COUNT_HEADER: Final = "Comity-Left-Out"
"""The response header that contains the number of remaining entries, if the node counted them."""
REMAINING_COUNT_MAX: Final = 10_000
"""The number of remaining entries at which the node stops counting. A count one higher than this means "more than this
many".
"""
LIMIT_MAX: Final = 1_000


@dataclass(frozen=True, slots=True)
class ListFilter:
    """The filters and page size for a list request. Empty fields don't filter anything.

    Attributes:
        since: include only entries at or after this time, in Unix seconds.
        before: include only entries before this time, or before the previous page's `NEXT_PAGE_HEADER` value.
        asset: include only entries for assets that match this pattern. Your own assets need no member prefix.
        data_class: include only entries for assets with this data class, or only credentials with this authority class.
        outcome: include only entries with this outcome, status, or state, as shown in the list.
        person: include only entries for this person or agent, specified by SPIFFE ID or by a suffix of that ID.
        member: include only entries for this member.
        limit: the maximum number of entries per response, or 0 for the default.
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
        """Encode the filters as a URL query string with a leading `?`, or return an empty string if none is set."""
        fields = {"class" if name == "data_class" else name: value for name, value in asdict(self).items()}
        filters = {name: value for name, value in fields.items() if value}
        return f"?{urllib.parse.urlencode(filters, errors='surrogateescape')}" if filters else ""


@dataclass(frozen=True, slots=True)
class ListPage:
    """One page of a list.

    Attributes:
        next: the value to pass as `ListFilter.before` to get the remaining entries. Empty if there are none.
        left_out: the number of remaining entries, capped at `REMAINING_COUNT_MAX` + 1. It is 0 if there are none or the
            node did not count them.
    """

    rows: list[Any]
    next: str = ""
    left_out: int = 0
