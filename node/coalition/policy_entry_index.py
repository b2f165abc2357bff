"""Finds the policy entry for each of a project's assets quickly, even if the project's organization is unknown."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from comity.libraries.sql_tracing.dbt_manifest import DbtTable
from comity.protocol.bodies.governance import AssetRule
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.name_escaping import AssetName, has_member_prefix


class PolicyEntryIndex:
    """An index of a policy's `[[assets]]` entries, for matching them against one organization's dbt project."""

    def __init__(self, rules: Sequence[AssetRule], member: str | None) -> None:
        self.rules = rules
        self._member = member or "*"
        self._patterns = [
            rule.pattern if member else _replace_member_with_wildcard(rule.pattern) for rule in rules
        ]
        # Most patterns match exactly one asset, so they can be looked up without a search.
        self._exact = {p: i for i, p in reversed([*enumerate(self._patterns)]) if not p.endswith("*")}
        self._wildcards = [(i, p) for i, p in enumerate(self._patterns) if p.endswith("*")]

    def to_asset_id(self, asset: str) -> str:
        """Convert an asset's Dagster name to its full ID, adding the member prefix if it is missing."""
        return asset if has_member_prefix(asset) else f"{self._member}/{asset}"

    def find_matching_entry(self, asset: str) -> int | None:
        """Return the index of the first policy entry whose pattern matches `asset`, or `None`."""
        indexes = [
            self._exact[name] for name in (asset, _replace_member_with_wildcard(asset)) if name in self._exact
        ]
        indexes += [index for index, pattern in self._wildcards if matches_pattern(pattern, asset)][:1]
        return min(indexes, default=None)

    def has_exact_entry(self, asset: str) -> bool:
        """Check whether the policy has an entry for exactly this asset, as opposed to a wildcard that matches it."""
        return not self._exact.keys().isdisjoint(
            (self.to_asset_id(asset), _replace_member_with_wildcard(self.to_asset_id(asset)))
        )

    def is_for_member(self, index: int) -> bool:
        """Check whether an entry can match this organization's assets."""
        return self._patterns[index].startswith(("*/", f"{self._member}/"))

    def iter_unmatched_entries(self, tables: Iterable[DbtTable]) -> Iterator[int]:
        """Yield the index of each entry for this organization's assets whose pattern matches none of `tables`."""
        assets = {self.to_asset_id(table.asset) for table in tables}
        exact = assets.union(map(_replace_member_with_wildcard, assets))
        for index, pattern in enumerate(self._patterns):
            has_wildcard = pattern.endswith("*")
            matches = (
                any(matches_pattern(pattern, asset) for asset in assets) if has_wildcard else pattern in exact
            )
            if not matches and self.is_for_member(index):
                yield index


def _replace_member_with_wildcard(asset: str) -> str:
    return f"*/{AssetName.from_id(asset).path}"
