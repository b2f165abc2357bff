"""Defines decision outcomes (execute, restrict, defer, and refuse) and how they combine.

An outcome specifies what a step may write for one output. Combining two outcomes gives:

- the less permissive of the two kinds,
- the partitions and columns that both allow, and
- the obligations of both.

This operation is the meet of a lattice. It is commutative, associative, and idempotent, so the order in which rules,
policies, and groups of voters are evaluated never matters.

A vote's outcome *supports* a permit if it allows at least as much as the permit grants for that output.

Spec: docs/spec/outcome.md.
"""

from __future__ import annotations

import enum
from typing import Annotated, Final, TypeAlias

import msgspec

from comity.protocol.limits import COLUMNS_MAX, INTENT_PARTITIONS_MAX, RANGES_MAX
from comity.protocol.serialization.encoding import CanonicalStruct, encode
from comity.protocol.serialization.identifiers import Code, Int, ShortText


class OutcomeKind(enum.StrEnum):
    """The four kinds of decision outcome, ordered from least to most permissive."""

    REFUSE = "refuse"
    """The request is not allowed. The outcome's causes explain why."""
    DEFER = "defer"
    """A requirement has not been met yet. The outcome's needs list what is missing."""
    RESTRICT = "restrict"
    """Only part of the work is allowed, or the work is allowed subject to obligations."""
    EXECUTE = "execute"
    """All the requested work is allowed."""

    @property
    def rank(self) -> int:
        return _RANKS[self]


_RANKS: Final = {mode: rank for rank, mode in enumerate(OutcomeKind)}

_Index: TypeAlias = Annotated[int, msgspec.Meta(ge=0, lt=max(INTENT_PARTITIONS_MAX, COLUMNS_MAX))]
Range: TypeAlias = tuple[_Index, _Index]
"""An inclusive range, given as its first and last index."""
Ranges: TypeAlias = Annotated[tuple[Range, ...], msgspec.Meta(max_length=RANGES_MAX)]
"""A set of indices, stored as ascending ranges that are neither overlapping nor adjacent."""

Parameter: TypeAlias = Int | ShortText


class ParameterizedCode(CanonicalStruct, frozen=True):
    """The base class of `Obligation` and `Need`, each of which is a stable code with typed parameters.

    A `Need` is a requirement that would unblock a deferred step. People look up a code's meaning in the documentation,
    and programs read its parameters.
    """

    code: Code
    parameters: Annotated[dict[ShortText, Parameter], msgspec.Meta(max_length=8)] = {}  # noqa: RUF012  # msgspec copies the default


class Obligation(ParameterizedCode, frozen=True):
    """A requirement that a step's output must satisfy, such as `min_group_rows` with `column` and `rows`."""


class Need(ParameterizedCode, frozen=True):
    """A requirement that would unblock a deferred step, such as `approval` with the parameter `class`."""


class Cause(CanonicalStruct, frozen=True):
    """A reason why a step was restricted, deferred, or refused.

    `rule` is the `@id` of the policy rule that applied. It is empty if the cause comes from one of Comity's built-in
    checks instead of from a policy.
    """

    code: Code
    rule: ShortText = ""
    parameters: Annotated[dict[ShortText, Parameter], msgspec.Meta(max_length=8)] = {}  # noqa: RUF012  # msgspec copies the default


_EXTENT_EMPTY: Final = Cause(code="extent_empty")


class Extent(CanonicalStruct, frozen=True):
    """The part of one output that may be written: a subset of its partitions and of its columns.

    Partitions and columns are given as indices into the lists that the intent declares for the output. If an extent is
    permitted, so is every subset of it. If the output declares no columns, its extents have no columns.
    """

    items: Ranges = ()
    columns: Ranges = ()

    def __post_init__(self) -> None:
        if not (are_ranges_canonical(self.items) and are_ranges_canonical(self.columns)):
            raise ValueError("ranges must be ascending, with first <= last and a gap between adjacent ranges")


class Outcome(CanonicalStruct, frozen=True):
    """The decision for one output of a step: what the step may write, and why it may not write more."""

    mode: OutcomeKind
    extent: Extent
    obligations: tuple[Obligation, ...] = ()
    needs: tuple[Need, ...] = ()
    causes: tuple[Cause, ...] = ()


def merge_reasons[T: (Obligation, Need, Cause)](*groups: tuple[T, ...]) -> tuple[T, ...]:
    """Merge tuples of obligations, causes, or needs (requirements that would unblock a deferred step).

    The result has no duplicates, and is sorted by each item's encoded bytes.
    """
    by_bytes = {encode(reason): reason for group in groups for reason in group}
    return tuple(by_bytes[key] for key in sorted(by_bytes))


def contains_all_reasons[T: (Obligation, Need, Cause)](outer: tuple[T, ...], inner: tuple[T, ...]) -> bool:
    """Check whether every item in `inner` is also in `outer`.

    The items are obligations, causes, or needs (requirements that would unblock a deferred step).
    """
    return {encode(reason) for reason in inner} <= {encode(reason) for reason in outer}


def convert_indices_to_ranges(indices: set[int] | frozenset[int]) -> Ranges:
    """Convert a set of indices to sorted, inclusive ranges."""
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
    """Check whether the ranges are ascending, each has first <= last, and neighbors are separated by a gap."""
    previous_last: int | None = None
    for first, last in ranges:
        if first > last or (previous_last is not None and previous_last + 1 >= first):
            return False
        previous_last = last
    return True


def intersect_ranges(left: Ranges, right: Ranges) -> Ranges:
    """Return the intersection of two sets of index ranges, in time linear in the number of ranges."""
    common: list[Range] = []
    i = j = 0
    while i < len(left) and j < len(right):
        first = max(left[i][0], right[j][0])
        last = min(left[i][1], right[j][1])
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
    """Return an `Extent` that allows a whole output, given its number of partitions (`items`) and of columns."""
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
    """Check whether the allowed part of an output (`extent`) leaves nothing to write.

    That is the case if no partitions are allowed. It is also the case if no columns are allowed although the whole
    output (`full`) declares columns.
    """
    return not extent.items or (bool(full.columns) and not extent.columns)


def build_execute_outcome(full: Extent) -> Outcome:
    """Return the most permissive outcome, which allows every partition and column of the whole output (`full`)."""
    return Outcome(mode=OutcomeKind.EXECUTE, extent=full)


def normalize_outcome(outcome: Outcome, full: Extent) -> Outcome:
    """Adjust an outcome's kind so that it is consistent with what the outcome allows.

    - An *execute* outcome becomes *restrict* if it has an obligation, or if it allows less than the whole output
      (`full`).
    - An outcome that allows nothing becomes *refuse*, and gets the cause `extent_empty`.

    `extent_empty` is added even if the outcome was already *refuse*. Otherwise, the list of causes would depend on the
    order in which outcomes are combined.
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
    """Combine two outcomes into one that allows only what both of them allow.

    The result has the causes, obligations, and unmet requirements of both.
    """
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
    """Check whether a vote allows everything that a permit grants for one output.

    `claim` is the permit's outcome for that output. It must:

    - be *restrict* or *execute*, because a permit never contains the other kinds,
    - be of a kind that is no more permissive than the vote's,
    - cover a subset of the vote's partitions and columns, and
    - include all of the vote's obligations.

    See docs/spec/decision.md section 5.
    """
    return (
        OutcomeKind.RESTRICT.rank <= claim.mode.rank <= vote_outcome.mode.rank
        and is_extent_within(claim.extent, vote_outcome.extent)
        and contains_all_reasons(claim.obligations, vote_outcome.obligations)
    )
