"""Detects differencing attacks on pooled query results, as a test oracle that uses none of Comity's code.

The oracle decides whether any nonzero weighted sum of released aggregates depends on fewer than k people.

The search is complete. If the people are split into k parts, a sum that depends on fewer than k people is zero on at
least one part. For each part, the search keeps the sums that are zero on that part, and then splits the people on whom
those sums still depend. A branch ends when no sum remains, or when fewer than k people remain.

The search computes modulo a prime. This misses no sum, because an assertion checks that the aggregates have the same
rank over the integers. Each hit is then recomputed with integers.
"""

from __future__ import annotations

import random
from collections.abc import Hashable, Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np

_PRIME = 2**31 - 1


class Entry(NamedTuple):
    """One row's contribution to an aggregate, which is one coordinate when aggregates are treated as vectors.

    For a row without an ID, `person` is `None`. A sum may depend on any number of such rows.
    """

    person: Hashable | None
    row: int = 0
    value: Any = None


class Span:
    """The linear span (all weighted sums) of some aggregates, each given as the set of entries that it adds up."""

    def __init__(self, aggregates: Iterable[frozenset[Entry]]) -> None:
        distinct = list(dict.fromkeys(aggregates))
        self.entries = sorted(frozenset[Entry]().union(*distinct), key=repr)
        self.persons = list(dict.fromkeys([None, *(entry.person for entry in self.entries)]))
        self._owners = np.array([self.persons.index(entry.person) for entry in self.entries], int)
        vectors = np.array(
            [[int(entry in aggregate) for entry in self.entries] for aggregate in distinct], object
        )
        self._basis, _ = _eliminate_columns(
            vectors.reshape(len(distinct), len(self.entries)), range(len(self.entries))
        )
        self.rank = len(self._basis)

    def find_leaks(self, least: int) -> Iterator[dict[Entry, int]]:
        """Yield weighted sums that depend on fewer than `least` people, each as a mapping from entry to weight.

        For every such sum in the span, the people that it depends on are a subset of the people in one hit of the
        search.
        """
        basis, _ = _eliminate_columns((self._basis % _PRIME).astype(np.int64), range(len(self.entries)))
        assert len(basis) == self.rank, "the prime divides a determinant: take another prime"
        for persons in _find_small_supports(basis, self._owners, least, set(), random.Random(0)):
            outside = np.flatnonzero(~np.isin(self._owners, [0, *persons]))
            _, sums = _eliminate_columns(self._basis, outside)
            for weights in sums:
                yield {entry: weight for entry, weight in zip(self.entries, weights, strict=True) if weight}


def _find_small_supports(
    sums: Any, owners: Any, least: int, searched_supports: set[frozenset[int]], rng: random.Random
) -> Iterator[frozenset[int]]:
    """Recursively yield the sets of fewer than `least` people on whom some sum in the span of `sums` depends.

    `sums` spans every sum that depends only on the remaining people. That set of people therefore identifies the
    branch, and `searched_supports` uses it to skip duplicates.
    """
    if not len(sums):
        return
    used = sums.any(axis=0)
    sums = sums[:, used]
    owners = owners[used]
    persons = frozenset(owners.tolist()) - {0}
    if persons in searched_supports:
        return
    searched_supports.add(persons)
    if len(persons) < least:
        yield persons
        return
    shuffled_persons = rng.sample(sorted(persons), len(persons))
    for part in range(least):
        _, rest = _eliminate_columns(sums, np.flatnonzero(np.isin(owners, shuffled_persons[part::least])))
        yield from _find_small_supports(rest, owners, least, searched_supports, rng)


def _eliminate_columns(vectors: Any, columns: Iterable[int]) -> tuple[Any, Any]:
    """Run Gaussian elimination on `columns`, and return the pivot rows and the remaining rows.

    The remaining rows span all sums that are zero in `columns`. Object arrays are computed with exact integers, and
    other arrays modulo the prime.
    """
    vectors = vectors.copy()
    pivot_count = 0
    for column in columns:
        rows = pivot_count + np.flatnonzero(vectors[pivot_count:, column])
        if not len(rows):
            continue
        vectors[[pivot_count, rows[0]]] = vectors[[rows[0], pivot_count]]
        pivot = vectors[pivot_count]
        others = vectors[rows[1:]]
        others = others * pivot[column] - np.outer(others[:, column], pivot)
        if vectors.dtype == object:
            vectors[rows[1:]] = others // np.maximum(np.gcd.reduce(others, axis=1, keepdims=True), 1)
        else:
            vectors[rows[1:]] = others % _PRIME
        pivot_count += 1
    return vectors[:pivot_count], vectors[pivot_count:]
