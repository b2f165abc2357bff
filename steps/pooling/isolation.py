"""The linear algebra that decides whether a weighted sum of released aggregates can isolate a few people.

Each aggregate is a 0/1 vector with one coordinate per table row. Let P be the matrix that projects onto the span of
those vectors. For a given set of people, take the submatrix of P for their rows. Some weighted sum depends only on
those people if and only if that submatrix has the eigenvalue 1. This module bounds the largest eigenvalue from above,
using the trace and Gershgorin circles. See docs/spec/pooling.md, section 5.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from comity.steps.pooling.layers import Array, find_distinct_pairs, find_run_starts, np

EIGENVALUE_MAX: Final = 0.99
"""The limit that an eigenvalue bound must stay below. Its distance from 1 is far larger than any rounding error."""
CIRCLE_ROW_LIMITS: Final = (128, 1_024)
"""How many rows of the projection matrix to compute Gershgorin circles for. The larger number is tried only if the
smaller one is not enough.
"""
SCALING_ROUNDS: Final = 4
"""How many times to compute the Gershgorin circles, rescaling in between. More rounds rarely lower the bound enough."""
_SCALE_MIN: Final = 0.01


class _PersonAtomPairs(NamedTuple):
    """Parallel arrays that count how many rows each person has in each atom.

    An atom is a set of rows that all contribute to exactly the same aggregates. The arrays are sorted by person number.
    Person 0, which stands for all rows without a person ID, comes first.
    """

    person: Array
    atom: Array
    size: Array

    def filter(self, mask: Array) -> _PersonAtomPairs:
        return _PersonAtomPairs(self.person[mask], self.atom[mask], self.size[mask])


class IsolationCheck:
    """A check that no weighted sum of aggregates isolates fewer people than the minimum group size.

    Rows that contribute to exactly the same aggregates form a set called an atom. The check tracks only the people in
    rare atoms, which are atoms with fewer people than the minimum group size. All rows without a person ID are assigned
    to person number 0.
    """

    def __init__(self, atom: Array, person: Array, atoms: int, min_group_size: int) -> None:
        self._min_group_size = min_group_size
        max_rare_size = np.sort(np.bincount(person)[1:])[1 - min_group_size :].sum()
        may_be_rare = np.bincount(atom[person > 0], minlength=atoms) <= max_rare_size
        chosen = may_be_rare[atom]
        pairs, sizes = np.unique(person[chosen].astype(np.int64) << 32 | atom[chosen], return_counts=True)
        person_atoms = _PersonAtomPairs(pairs >> 32, pairs & 0xFFFFFFFF, sizes)
        persons = np.bincount(person_atoms.atom[person_atoms.person > 0], minlength=atoms)
        self._is_common = ~may_be_rare | (persons >= min_group_size)
        self._pairs = person_atoms.filter(~self._is_common[person_atoms.atom])

    def is_safe(self, merged: Array, diagonal: Array, projection: Callable[[Array], Array]) -> bool:
        """Check that no weighted sum of the aggregates depends on fewer people than the minimum group size.

        Each aggregate is a 0/1 vector with one coordinate per table row. P is the matrix that projects onto the span of
        these vectors, which is the set of all their weighted sums. A weighted sum depends only on certain people if P's
        submatrix for their rows has the eigenvalue 1, so the check computes upper bounds on those eigenvalues.

        An atom is a set of table rows that all contribute to the same aggregates. The rows of an atom are
        interchangeable, so one row represents the whole atom in P.

        Args:
            merged: a label for each atom. Two atoms have the same label if no aggregate in the span includes one
                without the other.
            diagonal: for each atom, P's diagonal entry for the row that represents the atom.
            projection: a function that takes atoms and returns P's submatrix for the rows that represent them.
        """
        if self._compute_trace_bound(self._pairs, diagonal) < EIGENVALUE_MAX:
            return True
        rare = self._select_rare_pairs(merged)
        if self._compute_trace_bound(rare, diagonal) < EIGENVALUE_MAX:
            return True
        if (diagonal[rare.atom] * rare.size).max() >= EIGENVALUE_MAX:
            return False
        bounds = (
            bound
            for rows in CIRCLE_ROW_LIMITS
            for bound in self._iter_gershgorin_bounds(rare, diagonal, projection, rows)
        )
        return any(bound < EIGENVALUE_MAX for bound in bounds)

    def rank_exposed_persons(self, merged: Array, diagonal: Array) -> Array:
        """Return the people whom a combination of aggregates might isolate, with the most exposed first.

        Rows that contribute to exactly the same aggregates form a set called an atom. A person is at risk if they are
        in an atom with fewer people than the minimum group size. Their exposure is the sum of their diagonal entries in
        the matrix that projects onto the span of the aggregates.
        """
        persons, traces, _ = _compute_person_traces(self._select_rare_pairs(merged), diagonal)
        return persons[np.argsort(-traces, kind="stable")]

    def _select_rare_pairs(self, merged: Array) -> _PersonAtomPairs:
        person_atoms = self._pairs
        identified = person_atoms.filter(person_atoms.person > 0)
        atoms, _ = find_distinct_pairs(merged[identified.atom], identified.person)
        is_rare = np.bincount(atoms, minlength=len(merged)) < self._min_group_size
        is_rare[merged[self._is_common]] = False
        return person_atoms.filter(is_rare[merged[person_atoms.atom]])

    def _compute_trace_bound(self, person_atoms: _PersonAtomPairs, diagonal: Array) -> float:
        persons, traces, _ = _compute_person_traces(person_atoms, diagonal)
        return float(traces[persons == 0].sum() + _sum_largest(traces[persons > 0], self._min_group_size - 1))

    def _iter_gershgorin_bounds(
        self, rare: _PersonAtomPairs, diagonal: Array, projection: Callable[[Array], Array], rows: int
    ) -> Iterator[float]:
        """Yield a series of upper bounds, from Gershgorin circles, on how well aggregates can isolate a few people.

        Take the matrix that projects onto all linear combinations of the aggregates, and restrict it to the rows of a
        few people. Those people can be isolated if the largest eigenvalue is 1. Each yielded number is an upper bound
        on that eigenvalue.

        A person's trace is the sum of their diagonal entries. Circles are computed only for the people with the largest
        traces, up to a limit of `rows` matrix rows. Anyone else adds no more to a bound than the largest trace among
        the omitted people.

        To tighten the next bound, every coordinate is scaled by the size of its last circle. Scaling by positive
        factors doesn't change the eigenvalues.
        """
        persons, traces, lengths = _compute_person_traces(rare, diagonal)
        order = np.argsort(np.where(persons == 0, -np.inf, -traces), kind="stable")
        order = order[lengths[order] <= rows]
        is_heavy = np.zeros(len(persons), bool)
        is_heavy[order[np.cumsum(lengths[order]) <= rows]] = True
        light = traces[~is_heavy & (persons > 0)].max(initial=0)
        light_without_id = traces[~is_heavy & (persons == 0)].sum()
        heavy = rare.filter(np.repeat(is_heavy, lengths))
        if not len(heavy.atom) or (self._min_group_size - 1) * light + light_without_id >= EIGENVALUE_MAX:
            return
        entries = abs(projection(heavy.atom)) * heavy.size
        scale = np.ones(len(heavy.atom))
        for _ in range(SCALING_ROUNDS):
            circles = self._compute_gershgorin_sums(heavy.person, entries * scale / scale[:, None], light)
            yield float(circles.max() + light_without_id)
            scale *= np.maximum(circles, _SCALE_MIN)

    def _compute_gershgorin_sums(self, person: Array, entries: Array, light: float) -> Array:
        """For each row of the matrix `entries`, return the largest sum that a few people's columns can add up to.

        Each row and column belongs to a person. "A few" means fewer people than the minimum group size, always
        including the person that the row belongs to.

        Some people are left out of the matrix, and `light` is the most that one of them could add. To allow for them,
        each person's contribution counts as at least `light`, except that of the row's own person.
        """
        starts = find_run_starts(person)
        by_person = np.add.reduceat(entries, starts, axis=1)
        own_indexes = (
            np.arange(len(person)),
            np.repeat(np.arange(len(starts)), np.diff(starts, append=len(person))),
        )
        circles = by_person[own_indexes]
        by_person[own_indexes] = 0
        is_without_id = person == 0
        if is_without_id.any():
            circles += by_person[:, 0]
            by_person[:, 0] = 0
        circles[is_without_id] += _sum_largest(by_person[is_without_id], self._min_group_size - 1, light)
        circles[~is_without_id] += _sum_largest(by_person[~is_without_id], self._min_group_size - 2, light)
        return circles


def _compute_person_traces(person_atoms: _PersonAtomPairs, diagonal: Array) -> tuple[Array, Array, Array]:
    """Return the distinct people, each person's trace (sum of diagonal entries), and each person's number of atoms.

    An atom is a set of rows that no aggregate separates.
    """
    starts = find_run_starts(person_atoms.person)
    traces = np.add.reduceat(diagonal[person_atoms.atom] * person_atoms.size, starts)
    return person_atoms.person[starts], traces, np.diff(starts, append=len(person_atoms.person))


def _sum_largest(values: Array, count: int, floor: float = 0.0) -> Array:
    """Sum the `count` largest values along the last axis, raising any value below `floor` to `floor`.

    If the axis has fewer than `count` values, each missing value counts as `floor`.
    """
    if values.shape[-1] > count:
        values = np.partition(values, -count, axis=-1)[..., -count:]
    return np.maximum(values, floor).sum(axis=-1) + floor * (count - values.shape[-1])
