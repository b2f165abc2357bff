"""Decides whether a non-zero weighted sum of figures rests on fewer than k persons. It uses nothing of the product.

The search is complete. Split the persons into k parts: a sum on fewer than k persons is zero on at least one part.
For each part, the search keeps the sums that are zero on it, and splits the persons that these sums still rest on.
A branch ends when no sum is left, or when fewer than k persons are left.

The search computes modulo a prime. That loses no sum, because the figures have the same rank in integers, which is
asserted. Each hit is computed again in integers.
"""

from __future__ import annotations

import random
from collections.abc import Hashable, Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np

_PRIME = 2**31 - 1


class Entry(NamedTuple):
    """A coordinate of figures. A row without an id has no person, and a sum may rest on any number of such rows."""

    person: Hashable | None
    row: int = 0
    value: Any = None


class Span:
    """All weighted sums of some figures. Each figure is the set of entries that it adds up."""

    def __init__(self, figures: Iterable[frozenset[Entry]]) -> None:
        distinct = list(dict.fromkeys(figures))
        self.entries = sorted(frozenset[Entry]().union(*distinct), key=repr)
        self.persons = list(dict.fromkeys([None, *(entry.person for entry in self.entries)]))
        self._owners = np.array([self.persons.index(entry.person) for entry in self.entries], int)
        vectors = np.array([[int(entry in figure) for entry in self.entries] for figure in distinct], object)
        self._basis, _ = _eliminate_columns(
            vectors.reshape(len(distinct), len(self.entries)), range(len(self.entries))
        )
        self.rank = len(self._basis)

    def find_leaks(self, least: int) -> Iterator[dict[Entry, int]]:
        """Sums on fewer than `least` persons, as weights. The persons of each such sum are within those of a hit."""
        basis, _ = _eliminate_columns((self._basis % _PRIME).astype(np.int64), range(len(self.entries)))
        assert len(basis) == self.rank, "the prime divides a determinant: take another prime"
        for persons in _find_small_supports(basis, self._owners, least, set(), random.Random(0)):
            outside = np.flatnonzero(~np.isin(self._owners, [0, *persons]))
            _, sums = _eliminate_columns(self._basis, outside)
            for weights in sums:
                yield {entry: weight for entry, weight in zip(self.entries, weights, strict=True) if weight}


def _find_small_supports(
    sums: Any, owners: Any, least: int, searched: set[frozenset[int]], chance: random.Random
) -> Iterator[frozenset[int]]:
    """`sums` span all sums that rest on the persons that are left, so these persons identify the branch."""
    if not len(sums):
        return
    used = sums.any(axis=0)
    sums, owners = sums[:, used], owners[used]
    persons = frozenset(owners.tolist()) - {0}
    if persons in searched:
        return
    searched.add(persons)
    if len(persons) < least:
        yield persons
        return
    shuffled = chance.sample(sorted(persons), len(persons))
    for part in range(least):
        _, rest = _eliminate_columns(sums, np.flatnonzero(np.isin(owners, shuffled[part::least])))
        yield from _find_small_supports(rest, owners, least, searched, chance)


def _eliminate_columns(vectors: Any, columns: Iterable[int]) -> tuple[Any, Any]:
    """Gaussian elimination: the pivot rows, and rows that span all sums that are zero in these columns.

    Arrays of objects are computed in integers, and other arrays modulo the prime.
    """
    vectors, done = vectors.copy(), 0
    for column in columns:
        rows = done + np.flatnonzero(vectors[done:, column])
        if not len(rows):
            continue
        vectors[[done, rows[0]]] = vectors[[rows[0], done]]
        pivot, others = vectors[done], vectors[rows[1:]]
        others = others * pivot[column] - np.outer(others[:, column], pivot)
        if vectors.dtype == object:
            vectors[rows[1:]] = others // np.maximum(np.gcd.reduce(others, axis=1, keepdims=True), 1)
        else:
            vectors[rows[1:]] = others % _PRIME
        done += 1
    return vectors[:done], vectors[done:]
