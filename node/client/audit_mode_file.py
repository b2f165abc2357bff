"""Reads `observed.json`, and matches, adds and ends the patterns of the assets in audit mode.

Steps of these assets run as before, and the node records how it would have decided on them.
Commands write the wish into a file in the node's home. The node and the bridge read it for each step, so an end is in
force at once. A beginning counts only when the node has signed it (`comity.node.maintenance.audit_mode_signing`).
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import (
    are_patterns_overlapping,
    is_pattern_within,
    matches_pattern,
)

AUDIT_MODE_FILE: Final = "observed.json"
BYTES_MAX: Final = 1_048_576
"""Some ten thousand patterns."""
ALL_ASSETS_PATTERN: Final = "*/**"
_EXCLUSION_PREFIX: Final = "!"


@dataclass(frozen=True, slots=True)
class AuditModePatterns:
    """Patterns of whole asset ids. The last one that matches an asset counts; `!` before it ends the observation.

    Attributes:
        wish: the patterns in the file, if these are the signed ones. Both have to cover an asset.
    """

    patterns: tuple[str, ...] = ()
    wish: AuditModePatterns | None = None

    def covers(self, asset: str) -> bool:
        """Whether an asset is in audit mode. `asset` is a whole id."""
        matching = (
            rule for rule in reversed(self.patterns) if matches_pattern(_strip_exclusion_prefix(rule), asset)
        )
        return not _is_exclusion(next(matching, _EXCLUSION_PREFIX)) and (
            self.wish is None or self.wish.covers(asset)
        )

    def split_by_policy_coverage(self, governed: Collection[str]) -> tuple[tuple[str, ...], int]:
        """The patterns that overlap those of a coalition's policies, and the number of the others."""
        wildcards = [pattern for pattern in governed if "*" in pattern]
        overlapping = tuple(
            rule
            for rule in self.patterns
            if (bare_pattern := _strip_exclusion_prefix(rule)) in governed
            or any(
                are_patterns_overlapping(bare_pattern, pattern)
                for pattern in (governed if "*" in bare_pattern else wildcards)
            )
        )
        others = {rule for rule in self.patterns if not _is_exclusion(rule)}.difference(overlapping)
        return () if all(map(_is_exclusion, overlapping)) else overlapping, len(others)

    def to_lowercase(self) -> AuditModePatterns:
        return AuditModePatterns(tuple(map(str.lower, self.patterns)), self.wish and self.wish.to_lowercase())

    def with_included(self, pattern: str) -> AuditModePatterns:
        return self._with_rule(pattern)

    def with_excluded(self, pattern: str) -> AuditModePatterns:
        return self._with_rule(_EXCLUSION_PREFIX + pattern)

    def describe(self) -> str:
        """The patterns for people."""
        text = ""
        for previous, pattern in zip(("", *self.patterns), self.patterns, strict=False):
            separator = (
                ""
                if not text
                else "; also "
                if _is_exclusion(previous) and not _is_exclusion(pattern)
                else ", "
            )
            text += separator + (
                f"except {_strip_exclusion_prefix(pattern)}" if _is_exclusion(pattern) else pattern
            )
        return text

    def _with_rule(self, rule: str) -> AuditModePatterns:
        """The same with a later rule, beside the rules that it changes. Rules without an effect are left out."""
        pattern = _strip_exclusion_prefix(rule)
        rules = [old for old in self.patterns if not is_pattern_within(_strip_exclusion_prefix(old), pattern)]
        conflicts = [
            index
            for index, old in enumerate(rules)
            if _is_exclusion(old) != _is_exclusion(rule)
            and are_patterns_overlapping(_strip_exclusion_prefix(old), pattern)
        ]
        position = conflicts[-1] + 1 if conflicts else 0
        if not any(
            _is_exclusion(old) == _is_exclusion(rule)
            and is_pattern_within(pattern, _strip_exclusion_prefix(old))
            for old in rules[position:]
        ):
            # The rules from here on do not contradict it, so it can stand with those of its kind.
            while position < len(rules) and _is_exclusion(rules[position]) != _is_exclusion(rule):
                position += 1
            while position < len(rules) and _is_exclusion(rules[position]) == _is_exclusion(rule):
                position += 1
            rules.insert(position, rule)
        effective: list[str] = []
        for new in rules:
            if not _is_exclusion(new) or any(
                not _is_exclusion(old) and are_patterns_overlapping(old, _strip_exclusion_prefix(new))
                for old in effective
            ):
                effective.append(new)
        return AuditModePatterns(tuple(effective))


def _is_exclusion(rule: str) -> bool:
    return rule.startswith(_EXCLUSION_PREFIX)


def _strip_exclusion_prefix(rule: str) -> str:
    return rule.removeprefix(_EXCLUSION_PREFIX)


def read_audit_mode_patterns(home: Path) -> AuditModePatterns:
    """The assets in audit mode; none without the file. An unreadable or malformed file raises `ConfigError`."""
    path = home / AUDIT_MODE_FILE
    try:
        with path.open("rb") as file:
            data = file.read(BYTES_MAX + 1)
    except FileNotFoundError:
        return AuditModePatterns()
    except OSError as exc:
        raise ConfigError(f"Cannot read {path}: {exc.strerror}.") from exc
    try:
        return AuditModePatterns(msgspec.json.decode(data, type=tuple[str, ...]))
    except msgspec.DecodeError as exc:
        raise ConfigError(
            f"{path} is not a valid audit mode file. If you delete it, policies will be enforced on all"
            f" assets. Parse error: {exc}"
        ) from exc
