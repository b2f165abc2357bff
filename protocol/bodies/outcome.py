"""Defines outcomes (execute, restrict, defer, refuse), and combines their modes, extents and obligations as a lattice.

An outcome says how far one class of items may go. Outcomes combine by the meet: the lower mode, the common
extent, all obligations of both. The meet is commutative, associative and idempotent, so the order in which
rules, bundles and scopes are consulted never matters (law 6). A claim is *supported* by an outcome that
permits at least as much.

Spec: docs/spec/outcome.md.
"""

from __future__ import annotations

import enum
from typing import Annotated, Final, TypeAlias, TypeVar

import msgspec

from comity.protocol.limits import COLUMNS_MAX, INTENT_PARTITIONS_MAX, RANGES_MAX
from comity.protocol.serialization.encoding import CanonicalStruct, encode
from comity.protocol.serialization.identifiers import Code, Int, ShortText


class OutcomeKind(enum.StrEnum):
    """The defined set of modes, from the least permissive."""

    REFUSE = "refuse"
    """The request is wrong; the causes say why."""
    DEFER = "defer"
    """Something named is missing; the needs say what."""
    RESTRICT = "restrict"
    """Part of the work is allowed, or the work is allowed under obligations."""
    EXECUTE = "execute"
    """All the requested work is allowed."""

    @property
    def rank(self) -> int:
        return _RANKS[self]


_RANKS: Final = {mode: rank for rank, mode in enumerate(OutcomeKind)}

_Index: TypeAlias = Annotated[int, msgspec.Meta(ge=0, lt=max(INTENT_PARTITIONS_MAX, COLUMNS_MAX))]
Range: TypeAlias = tuple[_Index, _Index]
"""First and last index, both included."""
Ranges: TypeAlias = Annotated[tuple[Range, ...], msgspec.Meta(max_length=RANGES_MAX)]
"""A set of indices: ascending ranges that neither overlap nor touch."""

Parameter: TypeAlias = Int | ShortText


class ParameterizedCode(CanonicalStruct, frozen=True):
    """A stable code with typed parameters. People read the code's page; programs read the parameters."""

    code: Code
    parameters: Annotated[dict[ShortText, Parameter], msgspec.Meta(max_length=8)] = {}  # noqa: RUF012  # msgspec copies it


class Obligation(ParameterizedCode, frozen=True):
    """Something that the actuation must do, e.g. `min_group_rows` with `column` and `rows`."""


class Need(ParameterizedCode, frozen=True):
    """Something whose arrival would lift a deferral, e.g. `approval` with `class`."""


class Cause(CanonicalStruct, frozen=True):
    """Why an outcome is less than *execute*.

    `rule` is the `@id` of the policy rule that fired, or empty if an invariant of the protocol is the cause.
    """

    code: Code
    rule: ShortText = ""
    parameters: Annotated[dict[ShortText, Parameter], msgspec.Meta(max_length=8)] = {}  # noqa: RUF012  # msgspec copies it


_EXTENT_EMPTY: Final = Cause(code="extent_empty")


class Extent(CanonicalStruct, frozen=True):
    """Which of the declared items and columns of one class: indices into the intent's own lists.

    If an extent is permitted, every subset of it is permitted, too. If a class declares no columns, its extents have
    no columns.
    """

    items: Ranges = ()
    columns: Ranges = ()

    def __post_init__(self) -> None:
        if not (are_ranges_canonical(self.items) and are_ranges_canonical(self.columns)):
            raise ValueError("ranges must be ascending, with first <= last and a gap between adjacent ranges")


class Outcome(CanonicalStruct, frozen=True):
    """The decision on one class of items: how far it may go, and why not further."""

    mode: OutcomeKind
    extent: Extent
    obligations: tuple[Obligation, ...] = ()
    needs: tuple[Need, ...] = ()
    causes: tuple[Cause, ...] = ()


_T = TypeVar("_T", Obligation, Need, Cause)


def merge_reasons(*groups: tuple[_T, ...]) -> tuple[_T, ...]:
    """All terms of the groups, each once, in the order of their canonical bytes."""
    by_bytes = {encode(reason): reason for group in groups for reason in group}
    return tuple(by_bytes[key] for key in sorted(by_bytes))


def contains_all_reasons(outer: tuple[_T, ...], inner: tuple[_T, ...]) -> bool:
    """Whether every term of `inner` is in `outer`."""
    return {encode(reason) for reason in inner} <= {encode(reason) for reason in outer}


def convert_indices_to_ranges(indices: set[int] | frozenset[int]) -> Ranges:
    """Write a set of indices as ranges."""
    ranges: list[Range] = []
    for index in sorted(indices):
        if ranges and ranges[-1][1] == index - 1:
            ranges[-1] = (ranges[-1][0], index)
        else:
            ranges.append((index, index))
    return tuple(ranges)


def convert_ranges_to_indices(ranges: Ranges) -> frozenset[int]:
    return frozenset(index for first, last in ranges for index in range(first, last + 1))


def are_ranges_canonical(ranges: Ranges) -> bool:
    """Ascending, each first <= last, with a gap between neighbours."""
    previous_last: int | None = None
    for first, last in ranges:
        if first > last or (previous_last is not None and previous_last + 1 >= first):
            return False
        previous_last = last
    return True


def intersect_ranges(left: Ranges, right: Ranges) -> Ranges:
    """The common indices, in time linear in the number of ranges."""
    common: list[Range] = []
    i = j = 0
    while i < len(left) and j < len(right):
        first, last = max(left[i][0], right[j][0]), min(left[i][1], right[j][1])
        if first <= last:
            common.append((first, last))
        if left[i][1] < right[j][1]:
            i += 1
        else:
            j += 1
    return tuple(common)


def count_range_indices(ranges: Ranges) -> int:
    return sum(last - first + 1 for first, last in ranges)


def build_full_extent(items: int, columns: int) -> Extent:
    """The extent of a class with that many items and declared columns."""
    return Extent(
        items=((0, items - 1),) if items else (),
        columns=((0, columns - 1),) if columns else (),
    )


def intersect_extents(left: Extent, right: Extent) -> Extent:
    return Extent(
        items=intersect_ranges(left.items, right.items), columns=intersect_ranges(left.columns, right.columns)
    )


def is_extent_within(inner: Extent, outer: Extent) -> bool:
    return inner == outer or intersect_extents(inner, outer) == inner


def is_extent_empty(extent: Extent, full: Extent) -> bool:
    """No item is left, or no column of an output that has columns."""
    return not extent.items or (bool(full.columns) and not extent.columns)


def build_execute_outcome(full: Extent) -> Outcome:
    """The top of the lattice for a class of that extent."""
    return Outcome(mode=OutcomeKind.EXECUTE, extent=full)


def normalize_outcome(outcome: Outcome, full: Extent) -> Outcome:
    """Bring mode and extent into agreement.

    An empty extent becomes *refuse* and always adds its cause, even if something else refused already. Otherwise
    the causes would depend on the order of the meets. *Execute* with less than the whole extent, or with an
    obligation, becomes *restrict*.
    """
    mode = outcome.mode
    causes = outcome.causes
    if is_extent_empty(outcome.extent, full):
        if _EXTENT_EMPTY not in causes:
            causes = merge_reasons(causes, (_EXTENT_EMPTY,))
        mode = OutcomeKind.REFUSE
    elif mode is OutcomeKind.EXECUTE and (outcome.obligations or outcome.extent != full):
        mode = OutcomeKind.RESTRICT
    if mode is outcome.mode and causes is outcome.causes:
        return outcome
    return msgspec.structs.replace(outcome, mode=mode, causes=causes)


def combine_outcomes(left: Outcome, right: Outcome, full: Extent) -> Outcome:
    """The greatest outcome that both permit, with the causes and needs of both."""
    return normalize_outcome(
        Outcome(
            mode=left.mode if left.mode.rank <= right.mode.rank else right.mode,
            extent=intersect_extents(left.extent, right.extent),
            obligations=merge_reasons(left.obligations, right.obligations),
            needs=merge_reasons(left.needs, right.needs),
            causes=merge_reasons(left.causes, right.causes),
        ),
        full,
    )


def supports_claim(vote_outcome: Outcome, claim: Outcome) -> bool:
    """Whether a vote of outcome `own` approves everything that `claim` says (docs/spec/decision.md section 5).

    The claim's mode is at or below the vote's, its extent is a subset, and its obligations are a superset. Both modes
    are at least *restrict*, because no permit claims less.
    """
    return (
        OutcomeKind.RESTRICT.rank <= claim.mode.rank <= vote_outcome.mode.rank
        and is_extent_within(claim.extent, vote_outcome.extent)
        and contains_all_reasons(claim.obligations, vote_outcome.obligations)
    )
