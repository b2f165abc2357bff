"""Tracks the possible values (the domain) of a rule attribute, for `attestation/policy/satisfiability.py`.

Each domain's methods apply a condition and return a narrower domain, or `None` if no value is left. A domain may
contain too many values but never too few, so if the lint calls a rule unsatisfiable, no request can match it.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final, TypeAlias

from comity.attestation.policy.vocabulary import (
    Glob,
    NameKind,
    add_ancestor_classes,
    can_name_match,
    globs_overlap,
    is_valid_name,
    parse_glob,
)
from comity.protocol.serialization.identifiers import matches_pattern

HIERARCHICAL_KINDS: Final[frozenset[NameKind]] = frozenset({"authority class", "data class"})
"""The kinds of name that form class hierarchies. A set that contains such a class also contains all of its ancestors.
"""


@dataclass(frozen=True, slots=True)
class BoolDomain:
    """The possible values of a Boolean attribute: true, false, or both."""

    values: frozenset[bool] = frozenset({False, True})

    def narrow_to(self, value: bool) -> BoolDomain | None:  # noqa: FBT001  # the Boolean is a value, not a flag
        return BoolDomain(frozenset({value})) if value in self.values else None


@dataclass(frozen=True, slots=True)
class IntegerDomain:
    """The possible values of an integer attribute, as sorted, nonadjacent intervals."""

    intervals: tuple[tuple[int, int], ...]

    @property
    def minimum(self) -> int:
        return self.intervals[0][0]

    @property
    def maximum(self) -> int:
        return self.intervals[-1][1]

    def narrow_to_range(self, minimum: int | None = None, maximum: int | None = None) -> IntegerDomain | None:
        remaining = tuple(
            (low, high)
            for start, end in self.intervals
            if (low := start if minimum is None else max(start, minimum))
            <= (high := end if maximum is None else min(end, maximum))
        )
        return IntegerDomain(remaining) if remaining else None

    def exclude_value(self, value: int) -> IntegerDomain | None:
        below = self.narrow_to_range(maximum=value - 1)
        above = self.narrow_to_range(minimum=value + 1)
        remaining = (*(below.intervals if below else ()), *(above.intervals if above else ()))
        return IntegerDomain(remaining) if remaining else None


@dataclass(frozen=True, slots=True)
class TextDomain:
    """The possible values of a string attribute in a Cedar rule, as tracked by the linter.

    Attributes:
        only: the possible strings, or `None` if they can't be enumerated.
        excluded: the strings that are ruled out.
        shapes: glob patterns, at least one of which the string must match, or `None` if nothing is known.
        like: glob patterns, all of which the string must match.
        excluded_patterns: asset patterns that the string must not match.
    """

    kind: NameKind
    only: frozenset[str] | None = None
    excluded: frozenset[str] = frozenset()
    shapes: tuple[Glob, ...] | None = None
    like: tuple[Glob, ...] = ()
    excluded_patterns: tuple[str, ...] = ()

    def narrow_to(self, names: Iterable[str]) -> TextDomain | None:
        allowed = frozenset(name for name in names if is_valid_name(self.kind, name))
        return replace(self, only=allowed if self.only is None else self.only & allowed).prune()

    def exclude_values(self, names: Iterable[str]) -> TextDomain | None:
        return replace(self, excluded=self.excluded.union(names)).prune()

    def require_match(self, pattern: Glob) -> TextDomain | None:
        return (
            replace(self, like=(*self.like, pattern)).prune() if can_name_match(self.kind, pattern) else None
        )

    def exclude_matches(self, pattern: Glob) -> TextDomain | None:
        if self.only is None:
            return self
        return self.exclude_values(name for name in self.only if globs_overlap(pattern, tuple(name)))

    def prune(self) -> TextDomain | None:
        """Return this domain without the strings that violate its constraints, or `None` if no string is left."""
        if self.only is None:
            shapes = self.shapes or (parse_glob("*"),)
            possible = any(all(globs_overlap(shape, pattern) for pattern in self.like) for shape in shapes)
            return self if possible else None
        remaining = frozenset(name for name in self.only - self.excluded if self._matches_patterns(name))
        return replace(self, only=remaining, excluded=frozenset()) if remaining else None

    def _matches_patterns(self, name: str) -> bool:
        literal_pattern: Glob = tuple(name)
        return (
            (self.shapes is None or any(globs_overlap(shape, literal_pattern) for shape in self.shapes))
            and all(globs_overlap(pattern, literal_pattern) for pattern in self.like)
            and not any(matches_pattern(pattern, name) for pattern in self.excluded_patterns)
        )


@dataclass(frozen=True, slots=True)
class SetDomain:
    """The possible values of an attribute that is a set of strings.

    Attributes:
        has: the strings that must be in the set.
        lacks: the strings that must not be in the set.
        within: the only strings that may be in the set, or `None` if they can't be enumerated.
        empty: whether the set is empty, or `None` if that isn't known.
    """

    kind: NameKind
    has: frozenset[str] = frozenset()
    lacks: frozenset[str] = frozenset()
    within: frozenset[str] | None = None
    empty: bool | None = None

    def _add_ancestor_classes(self, names: Iterable[str]) -> frozenset[str]:
        return add_ancestor_classes(names) if self.kind in HIERARCHICAL_KINDS else frozenset(names)

    def can_contain(self, name: str) -> bool:
        required = self._add_ancestor_classes((name,))
        return (
            self.empty is not True
            and is_valid_name(self.kind, name)
            and not required & self.lacks
            and (self.within is None or required <= self.within)
        )

    def require_all(self, names: Iterable[str]) -> SetDomain | None:
        required = frozenset(names)
        if not all(self.can_contain(name) for name in required):
            return None
        return replace(self, has=self.has | self._add_ancestor_classes(required))

    def require_any(self, names: Iterable[str]) -> SetDomain | None:
        possible = [name for name in set(names) if self.can_contain(name)]
        if not possible:
            return None
        return self.require_all(possible) if len(possible) == 1 else self.constrain_emptiness(False)

    def exclude_values(self, names: Iterable[str]) -> SetDomain | None:
        excluded = self.lacks.union(names)
        # `has` also contains the ancestors of its classes, so excluding an ancestor is detected as a conflict too.
        if excluded & self.has or (
            self.empty is False and self.within is not None and self.within <= excluded
        ):
            return None
        return replace(self, lacks=excluded)

    def require_subset_of(self, names: Iterable[str]) -> SetDomain | None:
        allowed = frozenset(names)
        remaining = allowed if self.within is None else allowed & self.within
        if not self.has <= remaining or (self.empty is False and not remaining - self.lacks):
            return None
        return replace(self, within=remaining)

    def constrain_emptiness(self, empty: bool) -> SetDomain | None:  # noqa: FBT001  # a value, not a flag
        if self.empty is not None and self.empty is not empty:
            return None
        if empty and self.has:
            return None
        if not empty and self.within is not None and not self.within - self.lacks:
            return None
        return replace(self, empty=empty)


Domain: TypeAlias = BoolDomain | IntegerDomain | TextDomain | SetDomain
