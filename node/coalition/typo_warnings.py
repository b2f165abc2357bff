"""Warns if the name of a step's output misses a stricter entry of the policy by one typing mistake."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from comity.node.coalition.protections import PolicyComparison
from comity.protocol.bodies.governance import Policy
from comity.protocol.serialization.name_escaping import AssetName, assets_as_written, parts_of

_LETTERS_MIN: Final = 5
"""Shorter names are often one letter apart, such as `cars` and `cats`."""


class AssetTypoDetector:
    """The parts of a policy's patterns, indexed so that a step with thousands of outputs stays quick."""

    def __init__(self, policy: Policy) -> None:
        self._policy = policy
        self._parts = defaultdict[str, set[str]](set)
        parts = {part for entry in policy.assets for part in AssetName.of_id(entry.pattern).parts}
        for part in parts - {"", "*", "**"}:
            for key in _shortened(part):
                self._parts[key].add(part)

    def has_entry(self, asset: str) -> bool:
        """Whether an entry names the whole path of an asset."""
        exact = (asset, f"*/{AssetName.of_id(asset).path}")
        return any(entry.pattern in exact for entry in self._policy.assets)

    def warnings(self, asset: str) -> Iterator[str]:
        for typed, meant in self._corrections(asset):
            own, entry = self._policy.entry_for(asset), self._policy.entry_for(meant)
            if entry is None or entry is own:
                continue
            if own is not None and typed in parts_of(own.pattern):
                continue
            if missed := PolicyComparison(self._policy, self._policy).lost_by_name(meant, asset):
                yield (
                    f"{AssetName.of_id(asset).written_path} almost matches the stricter policy entry"
                    f" {assets_as_written(entry.pattern)}, under which Comity would {'; '.join(missed)}. If"
                    " the asset name is a typo, correct it. Otherwise, add a separate policy entry for the"
                    " asset."
                )

    def _corrections(self, asset: str) -> Iterator[tuple[str, str]]:
        """Each part of a name that may be mistyped, with the whole name after its correction."""
        parts = parts_of(asset)
        for place, part in enumerate(parts[1:], 1):
            alike = {other for key in _shortened(part) for other in self._parts.get(key, ())}
            for other in sorted(alike - {part}):
                if _is_mistyped(part, other):
                    yield part, "/".join([*parts[:place], other, *parts[place + 1 :]])


def _letters(name: str) -> str:
    return re.sub(r"[_.-]", "", name.lower())


def _shortened(name: str) -> set[str]:
    """A name whole, and without any one of its letters."""
    letters = _letters(name)
    return {letters[:place] + letters[place + 1 :] for place in range(len(letters) + 1)}


def _is_mistyped(name: str, other: str) -> bool:
    """Whether two names with a common shortened form differ by a mistake. Numbers and marks such as `_a` are meant."""
    typed, meant = _letters(name), _letters(other)
    if typed == meant:
        return re.findall(r"\d+", name) == re.findall(r"\d+", other)
    if len(meant) < _LETTERS_MIN:
        return False
    if re.findall("[a-z]{3,}", name.lower()) == re.findall("[a-z]{3,}", other.lower()):
        return False
    if len(typed) != len(meant):
        return True
    return sorted(typed) == sorted(meant) or sum(map(str.__ne__, typed, meant)) == 1
