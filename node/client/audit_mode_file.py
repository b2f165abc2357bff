"""Reads, matches, and edits the patterns that select the assets in audit mode.

Steps that write these assets run unchanged, and the node records the decisions that it would have made.

CLI commands write the patterns to the file `observed.json` in the node directory. The node and the Dagster integration
read the file for every step, so turning audit mode off takes effect immediately. Turning audit mode on takes effect
only after the node has signed the change (see `comity.node.maintenance.audit_mode_signing`).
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
"""The maximum file size, which is enough for tens of thousands of patterns."""
ALL_ASSETS_PATTERN: Final = "*/**"
_EXCLUSION_PREFIX: Final = "!"


@dataclass(frozen=True, slots=True)
class AuditModePatterns:
    """An ordered list of patterns that selects the assets in audit mode, by fully qualified ID.

    The last pattern that matches an asset wins. A pattern that starts with `!` excludes assets from audit mode.

    The list that the node has signed can lag behind the list that the operator requests in `observed.json`. An object
    can therefore contain both lists, and an asset is then in audit mode only if both lists select it.

    Attributes:
        wish: the optional second list, as requested by the operator. If it is set, `patterns` is the signed list.
    """

    patterns: tuple[str, ...] = ()
    wish: AuditModePatterns | None = None

    def covers(self, asset: str) -> bool:
        """Check whether the asset with the fully qualified ID `asset` is in audit mode."""
        matching = (
            rule for rule in reversed(self.patterns) if matches_pattern(_strip_exclusion_prefix(rule), asset)
        )
        return not _is_exclusion(next(matching, _EXCLUSION_PREFIX)) and (
            self.wish is None or self.wish.covers(asset)
        )

    def split_by_policy_coverage(self, governed: Collection[str]) -> tuple[tuple[str, ...], int]:
        """Split the audit mode patterns into those that overlap a policy's asset patterns and those that don't.

        `governed` contains the policy's asset patterns. Exclusions, which start with `!`, are treated specially: they
        are never counted, and they are returned only if an ordinary pattern overlaps too.

        Returns:
            A pair: the overlapping patterns, and the number of patterns that don't overlap.
        """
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
        """Format the patterns as human-readable text, such as `a/**, except a/b`."""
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
        """Return a copy of the audit mode patterns with a new pattern, `rule`, that overrides the existing ones.

        Later patterns take precedence, so the new pattern is inserted after the last pattern that it conflicts with.
        Patterns that no longer have any effect are removed.
        """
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
            # No later rule conflicts with the new rule, so group it with the rules of the same kind (inclusion or
            # exclusion).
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
    """Read the audit mode patterns from the node directory `home`. If the file is missing, the list is empty.

    Raises:
        `ConfigError`: if the file is unreadable or malformed.
    """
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
