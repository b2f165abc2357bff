"""Detects single typos in names, and reports a typo that lets an output escape a stricter policy entry."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from typing import Final, NamedTuple

from comity.node.client.misspellings import is_one_edit_apart
from comity.node.coalition.protections import PolicyComparison
from comity.node.derived_state.export_entries import has_wildcard, is_export_entry, is_retired
from comity.protocol.bodies.governance import Policy
from comity.protocol.serialization.name_escaping import AssetName, split_asset_name, unescape_asset_names
from comity.protocol.serialization.toml_values import quote_toml_string

_LETTERS_MIN: Final = 5
"""The minimum name length for typo detection. Shorter names, such as `cars` and `cats`, often differ by one letter."""


class AssetTypo(NamedTuple):
    """An asset whose name would match a stricter entry if it were spelled like `intended`."""

    asset: str
    intended: str
    message: str
    escapes_export: bool
    """Whether the asset is evidently meant to be an export, but its entry doesn't make it one."""


class AssetTypoDetector:
    """A detector for asset names that are one typo away from a policy pattern.

    It indexes the patterns' path segments so that a step with thousands of outputs is checked quickly.
    """

    def __init__(self, policy: Policy) -> None:
        self._policy = policy
        self._parts = defaultdict[str, set[str]](set)
        parts = {part for entry in policy.assets for part in AssetName.from_id(entry.pattern).parts}
        for part in parts - {"", "*", "**"}:
            for key in _build_deletion_variants(part):
                self._parts[key].add(part)

    def has_exact_entry(self, asset: str) -> bool:
        """Check whether a policy entry lists the asset's full path without wildcards."""
        exact = (asset, f"*/{AssetName.from_id(asset).path}")
        return any(entry.pattern in exact for entry in self._policy.assets)

    def iter_typos(self, asset: str) -> Iterator[AssetTypo]:
        for typed, intended in self._iter_corrections(asset):
            matched_entry = self._policy.find_entry(asset)
            entry = self._policy.find_entry(intended)
            if entry is None or entry is matched_entry:
                continue
            if matched_entry is not None and typed in split_asset_name(matched_entry.pattern):
                continue
            if missed_protections := PolicyComparison(
                self._policy, self._policy
            ).list_protections_lost_by_rename(intended, asset):
                path = AssetName.from_id(asset).unescaped_path
                message = (
                    f"{path} almost matches the stricter policy entry {unescape_asset_names(entry.pattern)},"
                    f" under which Comity would {'; '.join(missed_protections)}. If either name is a typo,"
                    f" correct it. Otherwise, add an entry with pattern = {quote_toml_string(f'*/{path}')} and"
                    ' data_class = "internal" above any wildcard entries, and publish the policy.'
                )
                # An unrelated folder can be one letter away from a wildcard's, as `experts` is from `exports`.
                is_evident = not has_wildcard(entry.pattern) or sorted(asset) == sorted(intended)
                is_export = matched_entry is not None and is_export_entry(matched_entry)
                is_meant_as_export = is_evident and is_export_entry(entry) and not is_retired(entry)
                yield AssetTypo(asset, intended, message, is_meant_as_export and not is_export)

    def _iter_corrections(self, asset: str) -> Iterator[tuple[str, str]]:
        """Yield each segment of an asset ID that may be mistyped, together with the corrected ID."""
        parts = split_asset_name(asset)
        for index, part in enumerate(parts[1:], 1):
            similar = {other for key in _build_deletion_variants(part) for other in self._parts.get(key, ())}
            for other in sorted(similar - {part}):
                if _is_mistyped(part, other):
                    yield part, "/".join([*parts[:index], other, *parts[index + 1 :]])


def is_name_mistyped(name: str, other: str) -> bool:
    """Check whether `name` differs from `other` by a single typo rather than on purpose."""
    typed = _normalize_name(name)
    intended = _normalize_name(other)
    return (
        name != other
        and (typed == intended or is_one_edit_apart(typed, intended))
        and _is_mistyped(name, other)
    )


def _normalize_name(name: str) -> str:
    return re.sub(r"[_.-]", "", name.lower())


def _build_deletion_variants(name: str) -> set[str]:
    """Return the normalized name and every variant of it with one letter deleted."""
    letters = _normalize_name(name)
    return {letters[:index] + letters[index + 1 :] for index in range(len(letters) + 1)}


def _is_mistyped(name: str, other: str) -> bool:
    """Check whether two similar names differ by a typo rather than on purpose.

    The caller has already found that the names become equal if at most one letter is deleted from each. Differences in
    numbers or in short suffixes such as `_a` are treated as intentional.
    """
    typed = _normalize_name(name)
    intended = _normalize_name(other)
    if typed == intended:
        return re.findall(r"\d+", name) == re.findall(r"\d+", other)
    if len(intended) < _LETTERS_MIN:
        return False
    if re.findall("[a-z]{3,}", name.lower()) == re.findall("[a-z]{3,}", other.lower()):
        return False
    if len(typed) != len(intended):
        return True
    return sorted(typed) == sorted(intended) or sum(map(str.__ne__, typed, intended)) == 1
