"""Filters the rows of an audit report.

Implements `--class`, `--asset`, `--purpose`, `--person`, `--agent`, `--partner`, and `--outcome`.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from comity.attestation.policy.releases import EVERYBODY, is_class_within
from comity.node.audit.rows import ReportRow
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.serialization.identifiers import Timestamp, matches_pattern
from comity.protocol.serialization.name_escaping import escape_asset_name


class ReportQuery(msgspec.Struct, frozen=True, kw_only=True):
    """An audit report's period, from `since` (inclusive) to `before` (exclusive), and its row filters.

    A row passes a filter if it matches any of the filter's values.

    Attributes:
        assets: patterns that must match an entire asset ID.
        names: whether the report includes people's names.
    """

    since: Timestamp
    before: Timestamp
    classes: tuple[str, ...] = ()
    assets: tuple[str, ...] = ()
    purposes: tuple[str, ...] = ()
    people: tuple[str, ...] = ()
    agents: tuple[str, ...] = ()
    partners: tuple[str, ...] = ()
    outcomes: tuple[str, ...] = ()
    template: str = ""
    names: bool = False

    def matches(self, row: ReportRow) -> bool:
        """Check whether a report row passes all filters."""
        requesters = (row.requester, *row.on_behalf_of)
        others = (*row.approved_by, *row.declined_by, *row.authors, *row.reviewers, *row.looked_by)
        return (
            (not self.outcomes or self._matches_outcome(row))
            and (not self.purposes or row.purpose in self.purposes)
            and (not self.classes or self._matches_class(row))
            and (not self.assets or any(map(self._matches_asset, (row.asset, *row.inputs))))
            and (not self.people or matches_any_name(self.people, (*requesters, *others)))
            and (not self.agents or matches_any_name(self.agents, requesters))
            and (not self.partners or self._matches_partner(row))
        )

    def _matches_outcome(self, row: ReportRow) -> bool:
        # A request can be declined by one person, and then be permitted or refused.
        return row.outcome in self.outcomes or ("declined" in self.outcomes and bool(row.declined_by))

    def _matches_class(self, row: ReportRow) -> bool:
        # Include data with no known classes, because nothing shows that it lacks the requested class.
        row_classes = (*row.classes, *row.input_classes)
        is_unknown = not row_classes and row.epoch is None
        return is_unknown or any(
            is_class_within(name, filter_class) for name in row_classes for filter_class in self.classes
        )

    def _matches_asset(self, asset_text: str) -> bool:
        asset = escape_asset_name(asset_text)
        return any(matches_pattern(pattern, get_extract_source(asset) or asset) for pattern in self.assets)

    def _matches_partner(self, row: ReportRow) -> bool:
        return not {row.member, row.recipient, *row.owners}.isdisjoint((*self.partners, EVERYBODY))

    def list_filters(self) -> list[tuple[str, str]]:
        """Return the name and values of each active filter.

        The names are the keys of `filter` in `--json` output, so they must not change.
        """
        filters = {
            "class of the data, of an input or of a column": self.classes,
            "asset, made or read": self.assets,
            "purpose": self.purposes,
            "person": self.people,
            "agent": self.agents,
            "partner": self.partners,
            "outcome": self.outcomes,
        }
        return [(name, " or ".join(values)) for name, values in filters.items() if values]


def matches_any_name(filter_names: tuple[str, ...], names: Iterable[str]) -> bool:
    """Check whether any of `names` matches one of `filter_names`, either in full or by its last path segments."""
    suffixes = tuple(f"/{name.removeprefix('spiffe://')}" for name in filter_names)
    return any(f"/{name.partition(' ')[0]}".endswith(suffixes) for name in names)
