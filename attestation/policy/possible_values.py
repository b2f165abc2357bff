"""Narrows the possible values of an attribute (its domain) under conditions, for the lint's `satisfiability.py`.

The methods of each kind of domain return a narrower domain, or None if no value is left. A domain may keep too many
values, but never too few. So if a rule is called unsatisfiable, no request satisfies it.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final, TypeAlias

from comity.attestation.policy.vocabulary import Glob, NameKind, can_be_like, fits, glob, meets, with_above
from comity.protocol.serialization.identifiers import pattern_matches

CLOSED_UPWARDS: Final[frozenset[NameKind]] = frozenset({"authority class", "data class"})
"""Kinds of classes. A set that holds a class also holds all classes that the class lies within."""


@dataclass(frozen=True, slots=True)
class BoolDomain:
    """One of two values, or both."""

    may: frozenset[bool] = frozenset({False, True})

    def to(self, value: bool) -> BoolDomain | None:  # noqa: FBT001  # it is the value
        return BoolDomain(frozenset({value})) if value in self.may else None


@dataclass(frozen=True, slots=True)
class IntegerDomain:
    """Integers, as intervals that do not touch, in order."""

    intervals: tuple[tuple[int, int], ...]

    @property
    def least(self) -> int:
        return self.intervals[0][0]

    @property
    def most(self) -> int:
        return self.intervals[-1][1]

    def within(self, least: int | None = None, most: int | None = None) -> IntegerDomain | None:
        left = tuple(
            (low, high)
            for one, other in self.intervals
            if (low := one if least is None else max(one, least))
            <= (high := other if most is None else min(other, most))
        )
        return IntegerDomain(left) if left else None

    def without(self, value: int) -> IntegerDomain | None:
        below, above = self.within(most=value - 1), self.within(least=value + 1)
        left = (*(below.intervals if below else ()), *(above.intervals if above else ()))
        return IntegerDomain(left) if left else None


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
    never: frozenset[str] = frozenset()
    shapes: tuple[Glob, ...] | None = None
    like: tuple[Glob, ...] = ()
    outside: tuple[str, ...] = ()

    def among(self, names: Iterable[str]) -> TextDomain | None:
        wanted = frozenset(name for name in names if fits(self.kind, name))
        return replace(self, only=wanted if self.only is None else self.only & wanted).checked()

    def besides(self, names: Iterable[str]) -> TextDomain | None:
        return replace(self, never=self.never.union(names)).checked()

    def matching(self, pattern: Glob) -> TextDomain | None:
        return (
            replace(self, like=(*self.like, pattern)).checked() if can_be_like(self.kind, pattern) else None
        )

    def not_matching(self, pattern: Glob) -> TextDomain | None:
        if self.only is None:
            return self
        return self.besides(name for name in self.only if meets(pattern, tuple(name)))

    def checked(self) -> TextDomain | None:
        """This domain without impossible texts, or None if no text is left."""
        if self.only is None:
            shapes = self.shapes or (glob("*"),)
            possible = any(all(meets(shape, pattern) for pattern in self.like) for shape in shapes)
            return self if possible else None
        left = frozenset(name for name in self.only - self.never if self._takes(name))
        return replace(self, only=left, never=frozenset()) if left else None

    def _takes(self, name: str) -> bool:
        exactly: Glob = tuple(name)
        return (
            (self.shapes is None or any(meets(shape, exactly) for shape in self.shapes))
            and all(meets(pattern, exactly) for pattern in self.like)
            and not any(pattern_matches(pattern, name) for pattern in self.outside)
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

    def _closed(self, names: Iterable[str]) -> frozenset[str]:
        return with_above(names) if self.kind in CLOSED_UPWARDS else frozenset(names)

    def can_have(self, name: str) -> bool:
        wanted = self._closed((name,))
        return (
            self.empty is not True
            and fits(self.kind, name)
            and not wanted & self.lacks
            and (self.within is None or wanted <= self.within)
        )

    def having(self, names: Iterable[str]) -> SetDomain | None:
        wanted = frozenset(names)
        if not all(self.can_have(name) for name in wanted):
            return None
        return replace(self, has=self.has | self._closed(wanted))

    def having_some(self, names: Iterable[str]) -> SetDomain | None:
        possible = [name for name in set(names) if self.can_have(name)]
        if not possible:
            return None
        return self.having(possible) if len(possible) == 1 else self.being_empty(False)

    def lacking(self, names: Iterable[str]) -> SetDomain | None:
        unwanted = self.lacks.union(names)
        # `has` also holds the classes that its classes lie within, so a lacking class is found in it.
        if unwanted & self.has or (
            self.empty is False and self.within is not None and self.within <= unwanted
        ):
            return None
        return replace(self, lacks=unwanted)

    def among(self, names: Iterable[str]) -> SetDomain | None:
        allowed = frozenset(names)
        left = allowed if self.within is None else allowed & self.within
        if not self.has <= left or (self.empty is False and not left - self.lacks):
            return None
        return replace(self, within=left)

    def being_empty(self, empty: bool) -> SetDomain | None:  # noqa: FBT001  # it is what is said of it
        if self.empty is not None and self.empty is not empty:
            return None
        if empty and self.has:
            return None
        if not empty and self.within is not None and not self.within - self.lacks:
            return None
        return replace(self, empty=empty)


Domain: TypeAlias = BoolDomain | IntegerDomain | TextDomain | SetDomain
