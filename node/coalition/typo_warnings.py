"""Detects single typos in names, and warns if a typo lets an output escape a stricter policy entry."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from comity.node.coalition.protections import PolicyComparison
from comity.protocol.bodies.governance import Policy
from comity.protocol.serialization.name_escaping import AssetName, split_asset_name, unescape_asset_names

_LETTERS_MIN: Final = 5
"""The minimum name length for typo detection. Shorter names, such as `cars` and `cats`, often differ by one letter."""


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

    def iter_warnings(self, asset: str) -> Iterator[str]:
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
                yield (
                    f"{AssetName.from_id(asset).unescaped_path} almost matches the stricter policy entry"
                    f" {unescape_asset_names(entry.pattern)},"
                    f" under which Comity would {'; '.join(missed_protections)}. If"
                    " the asset name is a typo, correct it. Otherwise, add a separate policy entry for the"
                    " asset."
                )

    def _iter_corrections(self, asset: str) -> Iterator[tuple[str, str]]:
        """Yield each segment of an asset ID that may be mistyped, together with the corrected ID."""
        parts = split_asset_name(asset)
        for index, part in enumerate(parts[1:], 1):
            similar = {other for key in _build_deletion_variants(part) for other in self._parts.get(key, ())}
            for other in sorted(similar - {part}):
                if _is_mistyped(part, other):
                    yield part, "/".join([*parts[:index], other, *parts[index + 1 :]])


def is_one_edit_apart(one: str, other: str) -> bool:
    """Check whether two strings differ by one added, removed, or replaced character, or by two swapped neighbors."""
    if one == other or abs(len(one) - len(other)) > 1:
        return False
    start = next((i for i, pair in enumerate(zip(one, other, strict=False)) if pair[0] != pair[1]), None)
    if start is None:
        return True
    one, other = one[start:], other[start:]
    return one[1:] in (other, other[1:]) or one == other[1:] or one == other[1::-1] + other[2:]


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
