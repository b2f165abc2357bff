"""Find differences between a site's new and earlier figures (layers) that would reveal too few persons.

A subtraction takes some earlier cells from some new cells. Samples and totals rule out most subtractions. All rows are
compared for the others. Spec: docs/spec/pooling.md.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

from comity.protocol.pooling.figures import Cause
from comity.steps.pooling.layers import (
    Array,
    Layer,
    cells_at,
    distinct_pairs,
    np,
    ranks_in,
    starts_of,
    unpacked,
)

_DENSE_PAIRS: Final = 65_536
"""Up to so many pairs of cells are counted in a table, and more by sorting."""


@dataclass(frozen=True)
class Context:
    """The least group, the person of each row number (0 without an id), and the reader of stored arrays.

    Attributes:
        by_owner: all row numbers, ordered by person. `starts` has the first place of each person.
        reach: the most rows that fewer than `least` persons have.
        width: the width of a range of rows. It tells nothing of the persons with the most rows.
    """

    least: int
    owners: Array
    by_owner: Array
    starts: Array
    reach: int
    width: int
    read: Callable[[bytes], bytes]


class Conflict(NamedTuple):
    """New cells that must not all be exact.

    One of them may leave as the range from its count plus `low` to its count plus `high`. Both bounds follow from the
    other figures, and None is no bound. The range of the cell `subtracted` is mirrored. With `is_inherited`, the cells
    would make an earlier range exact.
    """

    cells: tuple[int, ...]
    low: int | None
    high: int | None
    cause: Cause
    is_inherited: bool = False
    subtracted: int = 0


class _Overlaps(NamedTuple):
    """Pairs of a new and an old cell, with the number of rows that are in both."""

    new: Array
    old: Array
    rows: Array


class _Subtractions(NamedTuple):
    """The number of the subtraction in which each new and each old cell takes part, or 0."""

    new: Array
    old: Array


class Candidate:
    """A new layer, with all that its comparisons have in common."""

    def __init__(self, layer: Layer, context: Context) -> None:
        self.layer, self.context = layer, context
        self._corrected: dict[bytes, dict[int, set[int]]] = {}

    @cached_property
    def labels(self) -> Array:
        return unpacked(self.context.read(self.layer.planes), self.layer.end, len(self.context.owners))

    @cached_property
    def members(self) -> tuple[Array, Array]:
        """Each cell with each of its persons, ordered by cell."""
        return _members(self.labels, self.context.owners)

    def memberships(self, rows: Array) -> tuple[Array, Array]:
        """The place of each of some row numbers, with each cell that has any row of its person."""
        context = self.context
        persons = context.owners[rows]
        lengths = (context.starts[persons + 1] - context.starts[persons]) * (persons > 0)
        all_rows = context.by_owner[np.repeat(context.starts[persons], lengths) + ranks_in(lengths)]
        return distinct_pairs(np.repeat(np.arange(len(rows)), lengths), self.labels[all_rows])

    def corrected(self, old: Layer) -> dict[int, set[int]]:
        """For each cell of a sum, the persons whose values differ from those of an old sum: enough to count them."""
        if not self.layer.amounts or old.amounts in (b"", self.layer.amounts):
            return {}
        if old.amounts not in self._corrected:
            now, then = (
                np.frombuffer(self.context.read(layer.amounts), "<u4") for layer in (self.layer, old)
            )
            now, then = now[: len(then)], then[: len(now)]
            rows = np.flatnonzero((now != then) & (then > 0) & (self.labels[: len(now)] > 0))
            cells, persons = distinct_pairs(self.labels[rows], self.context.owners[rows])
            starts = starts_of(cells)
            self._corrected[old.amounts] = {
                int(cells[start]): set(part[: self.context.least + 1].tolist())
                for start, part in zip(starts, np.split(persons, starts)[1:], strict=True)
            }
        return self._corrected[old.amounts]


class Comparison:
    """A new layer beside an old one. `cause` is given for figures that the old layer holds back."""

    def __init__(self, candidate: Candidate, old: Layer, cause: Cause) -> None:
        self._candidate, self._context = candidate, candidate.context
        self._new, self._old = candidate.layer, old
        self._cause: Cause = cause
        self._end = self._new.end + old.end
        self._units = {self._new.unit, old.unit}
        (new_cells, new_rows), (old_cells, old_rows) = self._new.sample, old.sample
        self._of_new = self._count_overlaps(
            new_cells, cells_at(self._context.read(old.planes), old.end, new_rows)
        )
        self._of_old = self._count_overlaps(candidate.labels[old_rows], old_cells)
        self._overlaps = _Overlaps(*map(np.concatenate, zip(self._of_new, self._of_old, strict=True)))
        self._is_sampled = True
        self._parents = self._containing_cells()

    def conflicts(self, exact: Array) -> list[Conflict]:
        """The conflicts that arise if these new cells leave exact."""
        conflicts: list[Conflict] = []
        for subtractions, side in self._subtractions(exact):
            is_used = self._used(subtractions)
            if not is_used.any():
                continue
            is_even = is_used & (self._balance(subtractions, "checksums") == 0)
            is_open = is_used & ~is_even & self._may_be_few(subtractions, side)
            if is_open.any():
                if self._is_sampled:
                    self._overlaps = self._count_overlaps(self._candidate.labels, self._old_labels())
                    self._is_sampled, self._parents = False, self._containing_cells()
                    return self.conflicts(exact)
                conflicts += self._of_other_rows(subtractions, is_open, side)
            if is_even.any():
                conflicts += self._of_same_rows(subtractions, is_even, side)
        return [*self._inherited(exact), *conflicts, *self._of_person_sets]

    def known_totals(self) -> list[tuple[int, ...]]:
        """Sets of new cells whose counts add up to an exact old count."""
        subtractions = self._new_in_old(self._parents[0], self._new.exact, self._old.exact)
        return [_cells(subtractions.new, number) for number in self._equal(subtractions)]

    def _old_labels(self) -> Array:
        return unpacked(self._context.read(self._old.planes), self._old.end, len(self._context.owners))

    def _joint(self, new: Array, old: Array) -> Array:
        kind = np.min_scalar_type(self._new.end * self._old.end)
        return new.astype(kind) * kind.type(self._old.end) + old.astype(kind)

    def _count_overlaps(self, new: Array, old: Array) -> _Overlaps:
        if self._new.end * self._old.end <= max(_DENSE_PAIRS, len(new)):
            table = np.bincount(self._joint(new, old))
            pairs = np.flatnonzero(table)
            rows = table[pairs]
        else:
            pairs, rows = np.unique(self._joint(new, old), return_counts=True)
        new, old = np.divmod(pairs.astype(np.int64), self._old.end)
        return _Overlaps(new, old, rows)

    def _containing_cells(self) -> tuple[Array, Array]:
        """For the new and for the old cells, the cell of the other layer that contains them, or 0."""
        new, old, _ = self._overlaps
        return _sole_partner(new, old, self._new, self._old), _sole_partner(old, new, self._old, self._new)

    def _new_in_old(self, parents: Array, new: Array, old: Array) -> _Subtractions:
        return _Subtractions(parents * (new & old[parents]), np.arange(self._old.end) * old)

    def _old_in_new(self, parents: Array, new: Array, old: Array) -> _Subtractions:
        return _Subtractions(np.arange(self._new.end) * new, parents * (old & new[parents]))

    def _subtractions(self, exact: Array) -> Iterator[tuple[_Subtractions, int]]:
        """All subtractions. The side is 1 if a new cell contains the old cells, -1 for the reverse, and else 0."""
        least, old_exact = self._context.least, self._old.exact
        of_new, of_old = self._parents
        if of_new.any():
            yield self._new_in_old(of_new, exact, old_exact), -1
        if of_old.any():
            yield self._old_in_new(of_old, exact, old_exact), 1
        new, old, rows = self._of_old
        if (mostly := _main_partner(old, new, rows, self._old.end, least))[of_old == 0].any():
            yield self._old_in_new(mostly, exact, old_exact), 0
        new, old, rows = self._of_new
        if (mostly := _main_partner(new, old, rows, self._new.end, least))[of_new == 0].any():
            yield self._new_in_old(mostly, exact, old_exact), 0
        is_near = (np.bincount(new, rows)[new] - rows < least) & exact[new] & old_exact[old]
        is_near &= abs(self._new.sizes[new] - self._old.sizes[old]) <= self._context.reach
        is_near &= self._new.checksums[new] != self._old.checksums[old]
        new, old = new[is_near], old[is_near]
        while len(new):
            chosen = starts_of(new)
            chosen = chosen[np.unique(old[chosen], return_index=True)[1]]
            pairs = _Subtractions(np.zeros(self._new.end, int), np.zeros(self._old.end, int))
            pairs.new[new[chosen]] = pairs.old[old[chosen]] = new[chosen]
            yield pairs, 0
            new, old = np.delete(new, chosen), np.delete(old, chosen)
        connected = self._connected(exact)
        is_one = connected.new[exact].min(initial=self._end) == connected.new.max()
        if not (is_one and connected.old[old_exact].all()):
            yield connected, 0
        if abs(self._new.sizes @ exact - self._old.sizes @ old_exact) <= self._context.reach:
            yield _Subtractions(exact.astype(int), old_exact.astype(int)), 0

    def _connected(self, exact: Array) -> _Subtractions:
        """The cells that hang together by common rows, such as one ward by sex and the same ward by year."""
        new, old, _ = self._overlaps
        is_exact = exact[new] & self._old.exact[old]
        new, old = new[is_exact], old[is_exact]
        of_new, of_old = np.arange(self._new.end) * exact, np.zeros(self._old.end, int)
        while (of_new[new] != of_old[old]).any():
            np.maximum.at(of_old, old, of_new[new])
            np.maximum.at(of_new, new, of_old[old])
            of_new = of_new[of_new]
        return _Subtractions(of_new, of_old)

    def _used(self, subtractions: _Subtractions) -> Array:
        is_used = np.bincount(subtractions.new, minlength=self._end) > 0
        is_used &= np.bincount(subtractions.old, minlength=self._end) > 0
        is_used[0] = False
        return is_used

    def _balance(self, subtractions: _Subtractions, total: str) -> Array:
        """For each subtraction, a total of its new cells less that of its old cells."""
        balance = np.zeros(self._end, np.int64)
        np.add.at(balance, subtractions.new, getattr(self._new, total))
        np.subtract.at(balance, subtractions.old, getattr(self._old, total))
        return balance

    def _equal(self, subtractions: _Subtractions) -> Array:
        differs = self._balance(subtractions, "checksums") | self._balance(subtractions, "counts")
        return np.flatnonzero(self._used(subtractions) & (differs == 0))

    def _may_be_few(self, subtractions: _Subtractions, side: int) -> Array:
        """A sample may take too many cells for contained, and never too few. So a remainder is at least its balance."""
        rows = self._balance(subtractions, "sizes")
        if not side:
            return abs(rows) <= self._context.reach
        remainder = side * rows
        # If the parts exceed their whole, at least one of them is not contained in it.
        smallest = np.full(self._end, len(self._context.owners))
        parts, layer = (subtractions.old, self._old) if side > 0 else (subtractions.new, self._new)
        np.minimum.at(smallest, parts, layer.sizes)
        may_be_few = remainder + smallest * (remainder < 0) <= self._context.reach
        if self._units == {"persons"}:
            may_be_few |= abs(self._balance(subtractions, "counts")) < self._context.least
        return may_be_few

    def _of_other_rows(self, subtractions: _Subtractions, is_open: Array, side: int) -> Iterator[Conflict]:
        least, rows = self._context.least, self._overlaps.rows
        new, old = subtractions.new[self._overlaps.new], subtractions.old[self._overlaps.old]
        added, removed = (np.bincount(numbers, rows * (new != old), self._end) for numbers in (new, old))
        difference = self._balance(subtractions, "counts")
        is_small = is_open & (difference != 0) & (abs(difference) < least)
        # Rows less the persons of other rows is no figure, unless each of these persons has one row.
        is_small &= self._units == {"persons"}
        counts_rows = difference == added - removed
        is_few = is_open & (counts_rows | is_small) & (added + removed <= self._context.reach)
        is_unsure = is_few & (added + removed >= least)
        if is_unsure.any():
            is_few &= self._persons_between(subtractions, is_unsure) < least
        is_few |= is_small & (side * difference > 0)
        for number in np.flatnonzero(is_few):
            cells = _cells(subtractions.new, number)
            yield self._conflict(
                cells, int(difference[number]), both_ways=bool(added[number] * removed[number])
            )

    def _persons_between(self, subtractions: _Subtractions, is_wanted: Array) -> Array:
        """For some subtractions, the persons with a row on one side only."""
        new, old, owners = self._rare_rows
        new, old = subtractions.new[new], subtractions.old[old]
        numbers = np.concatenate([new, old])
        numbers, _ = _members(numbers * (is_wanted[numbers] & np.tile(new != old, 2)), np.tile(owners, 2))
        return np.bincount(numbers, minlength=self._end)

    @cached_property
    def _rare_rows(self) -> tuple[Array, Array, Array]:
        """The new cell, the old cell and the person of each row in an overlap that few persons can fill."""
        new, old = self._candidate.labels, self._old_labels()
        is_rare = np.zeros(self._new.end * self._old.end, bool)
        is_rare[self._joint(*self._overlaps[:2])] = self._overlaps.rows <= self._context.reach
        rows = np.flatnonzero(is_rare.take(self._joint(new, old)))
        return new[rows], old[rows], self._context.owners[rows]

    def _of_same_rows(self, subtractions: _Subtractions, is_even: Array, side: int) -> Iterator[Conflict]:
        """The same rows can differ in a few corrected values, or in a few persons who count more than once."""
        least = self._context.least
        if side and "persons" in self._units and "values" not in self._units:
            difference = self._balance(subtractions, "counts")
            for number in np.flatnonzero(is_even & (difference != 0) & (abs(difference) < least)):
                yield self._conflict(_cells(subtractions.new, number), int(difference[number]))
        corrected: dict[int, set[int]] = {}
        for cell, persons in self._candidate.corrected(self._old).items():
            corrected.setdefault(subtractions.new[cell], set()).update(persons)
        for subtraction, persons in corrected.items():
            if is_even[subtraction] and len(persons - {0}) < least:
                yield Conflict(_cells(subtractions.new, subtraction), None, None, self._cause)

    def _conflict(self, cells: tuple[int, ...], difference: int, *, both_ways: bool = False) -> Conflict:
        width = self._context.least - 1 if "persons" in self._units else self._context.width
        low, high = (-width - difference, width - difference) if abs(difference) <= width else (None, None)
        if both_ways:
            return Conflict(cells, low, high, self._cause)
        if difference > 0:
            return Conflict(cells, 1 - difference, high, self._cause)
        return Conflict(cells, low, -1 - difference, self._cause)

    def _inherited(self, exact: Array) -> Iterator[Conflict]:
        """New cells from which the count behind an old range would follow."""
        if not self._old.ranges:
            return
        is_range = np.zeros(self._old.end, bool)
        is_range[list(self._old.ranges)] = True
        of_new, of_old = self._parents
        for subtractions in (
            self._new_in_old(of_new, exact, is_range),
            self._old_in_new(of_old, exact, is_range | self._old.exact),
        ):
            ranges = np.bincount(subtractions.old[is_range], minlength=self._end)
            numbers = self._equal(subtractions)
            for number in numbers[ranges[numbers] == 1]:
                (cell,) = _cells(subtractions.old * is_range, number)
                (low, high, cause), count = self._old.ranges[cell], int(self._old.counts[cell])
                above = None if high is None else high - count
                yield Conflict(_cells(subtractions.new, number), low - count, above, cause, is_inherited=True)

    @cached_property
    def _of_person_sets(self) -> list[Conflict]:
        if self._units != {"persons"}:
            return []
        return [
            self._conflict((new,), int(self._new.counts[new] - self._old.counts[old]))
            for new, old in _near_person_sets(self._candidate, self._old)
        ]


def inner_conflicts(candidate: Candidate) -> Iterator[Conflict]:
    """Conflicts between the groups of one count of persons, because a person can be in several groups."""
    layer = candidate.layer
    for larger, smaller in _near_person_sets(candidate, layer) if layer.unit == "persons" else ():
        difference = int(layer.counts[larger] - layer.counts[smaller])
        if difference > 0:
            high = candidate.context.least - 1 - difference
            yield Conflict((larger, smaller), 1 - difference, high, "threshold", subtracted=smaller)


def _near_person_sets(candidate: Candidate, old: Layer) -> Iterator[tuple[int, int]]:
    """Pairs of a new and an old cell with unequal counts and nearly the same persons, whatever their rows."""
    new, context = candidate.layer, candidate.context
    counts = np.sort(new.counts[new.exact])
    below = [np.searchsorted(counts, old.counts + step) for step in (1 - context.least, 0, 1, context.least)]
    has_neighbour = old.exact & ((below[0] < below[1]) | (below[2] < below[3]))
    if not has_neighbour.any():
        return
    sampled, rows = old.sample[:, has_neighbour[old.sample[0]]]
    places, cells = candidate.memberships(rows)
    pairs, hits = np.unique((cells * old.end + sampled[places])[cells > 0], return_counts=True)
    ours, theirs = np.divmod(pairs, old.end)
    gaps = abs(new.counts[ours] - old.counts[theirs])
    is_near = (np.bincount(sampled)[theirs] - hits < context.least) & (gaps > 0) & (gaps < context.least)
    if not is_near.any():
        return
    members = _members(unpacked(context.read(old.planes), old.end, len(context.owners)), context.owners)
    for cell, other in zip(ours[is_near].tolist(), theirs[is_near].tolist(), strict=True):
        between = np.setxor1d(_persons(candidate.members, cell), _persons(members, other), assume_unique=True)
        if len(between) < context.least:
            yield cell, other


def _members(labels: Array, owners: Array) -> tuple[Array, Array]:
    counts = (labels > 0) & (owners > 0)
    return distinct_pairs(labels[counts], owners[counts])


def _persons(members: tuple[Array, Array], cell: int) -> Array:
    first, last = np.searchsorted(members[0], [cell, cell + 1])
    return members[1][first:last]


def _cells(numbers: Array, number: Array) -> tuple[int, ...]:
    return tuple(np.flatnonzero(numbers == number).tolist())


def _sole_partner(cells: Array, partners: Array, layer: Layer, other: Layer) -> Array:
    sole = np.zeros(layer.end, int)
    sole[cells] = partners
    sole[cells[sole[cells] != partners]] = sole[0] = 0
    return sole * (layer.sizes <= other.sizes[sole])


def _main_partner(cells: Array, partners: Array, hits: Array, end: int, least: int) -> Array:
    """For each cell, the cell of the other layer that has all but a few of its sampled persons, or 0."""
    is_main = np.bincount(cells, hits)[cells] - hits < np.minimum(hits, least)
    main = np.zeros(end, int)
    main[cells[is_main]] = partners[is_main]
    return main
