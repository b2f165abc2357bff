"""Narrows the possible values of an attribute (its domain) under conditions, for the lint's `satisfiability.py`.

The methods of each kind of domain return a narrower domain, or None if no value is left. A domain may keep too many
values, but never too few. So if a rule is called unsatisfiable, no request satisfies it.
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
"""Kinds of classes. A set that holds a class also holds all classes that the class lies within."""


@dataclass(frozen=True, slots=True)
class BoolDomain:
    """One of two values, or both."""

    values: frozenset[bool] = frozenset({False, True})

    def narrow_to(self, value: bool) -> BoolDomain | None:  # noqa: FBT001  # it is the value
        return BoolDomain(frozenset({value})) if value in self.values else None


@dataclass(frozen=True, slots=True)
class IntegerDomain:
    """Integers, as intervals that do not touch, in order."""

    intervals: tuple[tuple[int, int], ...]

    @property
    def minimum(self) -> int:
        return self.intervals[0][0]

    @property
    def maximum(self) -> int:
        return self.intervals[-1][1]

    def narrow_to_range(self, least: int | None = None, most: int | None = None) -> IntegerDomain | None:
        remaining = tuple(
            (low, high)
            for start, end in self.intervals
            if (low := start if least is None else max(start, least))
            <= (high := end if most is None else min(end, most))
        )
        return IntegerDomain(remaining) if remaining else None

    def exclude_value(self, value: int) -> IntegerDomain | None:
        below, above = self.narrow_to_range(most=value - 1), self.narrow_to_range(least=value + 1)
        remaining = (*(below.intervals if below else ()), *(above.intervals if above else ()))
        return IntegerDomain(remaining) if remaining else None


@dataclass(frozen=True, slots=True)
class TextDomain:
    """One text.

    Attributes:
        only: the possible texts; None if they cannot be listed.
        never: texts that are excluded.
        shapes: patterns of which at least one matches the text; None if nothing is known.
        like: patterns that all match the text.
        outside: asset patterns of which none matches the text.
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
        """This domain without impossible texts, or None if no text is left."""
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
    """A set of texts.

    Attributes:
        has: texts that are in the set.
        lacks: texts that are not in the set.
        within: the only texts that may be in the set; None if they cannot be listed.
        empty: whether the set is empty; None if this is not known.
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
        # `has` also holds the classes that its classes lie within, so a lacking class is found in it.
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

    def constrain_emptiness(self, empty: bool) -> SetDomain | None:  # noqa: FBT001  # it is what is said of it
        if self.empty is not None and self.empty is not empty:
            return None
        if empty and self.has:
            return None
        if not empty and self.within is not None and not self.within - self.lacks:
            return None
        return replace(self, empty=empty)


Domain: TypeAlias = BoolDomain | IntegerDomain | TextDomain | SetDomain
