"""Warns if the name of a step's output misses a stricter entry of the policy by one typing mistake."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from comity.node.coalition.protections import PolicyComparison
from comity.protocol.bodies.governance import Policy
from comity.protocol.serialization.name_escaping import AssetName, split_asset_name, unescape_asset_names

_LETTERS_MIN: Final = 5
"""Shorter names are often one letter apart, such as `cars` and `cats`."""


class AssetTypoDetector:
    """The parts of a policy's patterns, indexed so that a step with thousands of outputs stays quick."""

    def __init__(self, policy: Policy) -> None:
        self._policy = policy
        self._parts = defaultdict[str, set[str]](set)
        parts = {part for entry in policy.assets for part in AssetName.from_id(entry.pattern).parts}
        for part in parts - {"", "*", "**"}:
            for key in _build_deletion_variants(part):
                self._parts[key].add(part)

    def has_exact_entry(self, asset: str) -> bool:
        """Whether an entry names the whole path of an asset."""
        exact = (asset, f"*/{AssetName.from_id(asset).path}")
        return any(entry.pattern in exact for entry in self._policy.assets)

    def iter_warnings(self, asset: str) -> Iterator[str]:
        for typed, intended in self._iter_corrections(asset):
            matched_entry, entry = self._policy.find_entry(asset), self._policy.find_entry(intended)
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
        """Each part of a name that may be mistyped, with the whole name after its correction."""
        parts = split_asset_name(asset)
        for index, part in enumerate(parts[1:], 1):
            similar = {other for key in _build_deletion_variants(part) for other in self._parts.get(key, ())}
            for other in sorted(similar - {part}):
                if _is_mistyped(part, other):
                    yield part, "/".join([*parts[:index], other, *parts[index + 1 :]])


def _normalize_name(name: str) -> str:
    return re.sub(r"[_.-]", "", name.lower())


def _build_deletion_variants(name: str) -> set[str]:
    """A name whole, and without any one of its letters."""
    letters = _normalize_name(name)
    return {letters[:index] + letters[index + 1 :] for index in range(len(letters) + 1)}


def _is_mistyped(name: str, other: str) -> bool:
    """Whether two names with a common shortened form differ by a mistake. Numbers and marks such as `_a` are meant."""
    typed, intended = _normalize_name(name), _normalize_name(other)
    if typed == intended:
        return re.findall(r"\d+", name) == re.findall(r"\d+", other)
    if len(intended) < _LETTERS_MIN:
        return False
    if re.findall("[a-z]{3,}", name.lower()) == re.findall("[a-z]{3,}", other.lower()):
        return False
    if len(typed) != len(intended):
        return True
    return sorted(typed) == sorted(intended) or sum(map(str.__ne__, typed, intended)) == 1
