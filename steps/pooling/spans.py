"""The span of all exact figures of one kind, and how it grows by the figures that pass the rule against subtraction.

A figure is a vector of 0 and 1. An atom holds the coordinates that no figure separates, so all work is done on atoms.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import IntEnum
from functools import cached_property, partial
from typing import Final, NamedTuple

from comity.steps.pooling.isolation import IsolationCheck
from comity.steps.pooling.layers import Array, hash_splitmix64, np
from comity.steps.tables.pandas_types import pd

FIGURES_MAX: Final = 3_000
"""Independent figures in one span. Its factor then takes 72 MB."""
NEW_FIGURES_MAX: Final = 1_000
"""Independent figures that one answer adds to a span. So no single question fills it."""
_BATCH: Final = 64
_BLOCK: Final = 65_536
_ZERO: Final = 1e-10
"""A smaller squared remainder is an error of rounding."""
_DOUBTFUL: Final = 1e-4
"""A figure with a smaller squared remainder is refused, unless it is derivable. It would make the factor imprecise."""
_SAME_PRINT: Final = 1e-6


class IsolationVerdict(IntEnum):
    PASSES = 0
    ISOLATES = 1
    FULL = 2


class AggregateVectors(NamedTuple):
    """Some figures: each pair of a figure's place and a watched coordinate, and the fingerprint of each figure.

    A coordinate is a row number, times 2**32, plus the hash of a value. A fingerprint is the sum of a secret complex
    number for each coordinate, watched or not.
    """

    figure: Array
    coordinate: Array
    prints: Array


class Span(NamedTuple):
    """A basis of figures on the watched coordinates.

    Attributes:
        coordinates, atom: each watched coordinate of any figure, and its atom.
        members: for each figure of the basis, the bitmap of its atoms.
        factor: its rows combine these figures to an orthonormal basis. So it inverts a factor of their Gram matrix.
        diagonal: for each atom, the entry of a coordinate in the diagonal of the projection onto the span.
        prints: the fingerprints of the basis. `left` has those of all figures, also outside of it.
    """

    coordinates: Array
    atom: Array
    members: Array
    factor: Array
    diagonal: Array
    prints: Array
    left: Array


EMPTY: Final = Span(
    np.zeros(0, np.int64),
    np.zeros(0, np.uint8),
    np.zeros((0, 0), np.uint8),
    np.zeros((0, 0)),
    np.zeros(0),
    np.zeros(0, complex),
    np.zeros(1, complex),
)


class SpanExtension:
    """A span whose atoms are split by some further figures. The figures are numbered through all of their layers."""

    def __init__(self, span: Span, layers: Sequence[AggregateVectors], owners: Array, least: int) -> None:
        self._span, self._owners, self._least = span, owners, least
        self._coordinates, places = _index_coordinates(span.coordinates, layers, len(owners))
        # A coordinate that no earlier figure has gets the atom after the last one.
        earlier = np.full(len(self._coordinates), len(span.diagonal))
        earlier[: len(span.atom)] = span.atom
        firsts = np.cumsum([0, *(len(layer.prints) for layer in layers)])
        signature = hash_splitmix64(np.arange(len(span.diagonal) + 1))[earlier]
        for layer, first, place in zip(layers, firsts, places, strict=False):
            np.add.at(
                signature, place, hash_splitmix64(-1 - first - np.arange(len(layer.prints)))[layer.figure]
            )
        self._atom, distinct = pd.factorize(signature, size_hint=2 * len(span.diagonal))
        self.atoms = len(distinct)
        examples = np.zeros(self.atoms, np.int64)
        examples[self._atom] = np.arange(len(self._atom))
        is_example = np.zeros(len(self._atom), bool)
        is_example[examples] = True
        self._new_members: list[tuple[Array, Array]] = []
        for layer, first, place in zip(layers, firsts, places, strict=False):
            pairs = np.flatnonzero(is_example[place])
            self._new_members.append((first + layer.figure[pairs], self._atom[place[pairs]]))
        self._new_prints = np.concatenate([np.zeros(0, complex), *(layer.prints for layer in layers)])
        self._parent = self._merged = earlier[examples]
        self._sizes = np.bincount(self._atom)
        self._diagonal = np.append(span.diagonal, 0)[self._parent]
        self._rank, self._left = len(span.prints), [span.left]
        self._room = min(FIGURES_MAX, self._rank + len(self._new_prints)) + 1
        self._factor = np.pad(span.factor, (0, self._room - self._rank))
        self._prints = np.pad(span.prints, (0, self._room - self._rank))

    @cached_property
    def _members(self) -> Array:
        members, earlier = np.zeros((self._room, self.atoms), np.uint8), self._span.members
        for rows in _iter_slices(len(earlier)):
            members[rows] = np.unpackbits(earlier[rows], 1, len(self._span.diagonal) + 1).take(
                self._parent, 1
            )
        return members

    @cached_property
    def _isolation(self) -> IsolationCheck:
        return IsolationCheck(self._atom, self._owners[self._coordinates >> 32], self.atoms, self._least)

    def add_aggregates(self, order: Array, *, has_left: bool = False) -> Array:
        """Add each figure in turn, if it passes. Returns the verdicts by figure. One that `has_left` is not tested."""
        verdicts = np.zeros(len(self._new_prints), np.uint8)
        rank_max = FIGURES_MAX if has_left else min(FIGURES_MAX, self._rank + NEW_FIGURES_MAX)
        for batch in (order[rows] for rows in _iter_slices(len(order))):
            vectors = self._build_dense_vectors(batch)
            remainders, weights = self._compute_residuals(vectors)
            added: list[int] = []
            for place, figure in enumerate(batch):
                for _ in range(2 if added else 0):
                    parts = remainders[added] @ (remainders[place] * self._sizes)
                    remainders[place] -= parts @ remainders[added]
                    weights[place] -= parts @ weights[added]
                square = remainders[place] ** 2 @ self._sizes
                if square < _ZERO:
                    # It is derivable on the watched coordinates. On the others it may not be.
                    lacking = self._new_prints[figure] + weights[place] @ self._prints
                    verdicts[figure] = (
                        IsolationVerdict.PASSES if abs(lacking) < _SAME_PRINT else IsolationVerdict.ISOLATES
                    )
                elif self._rank >= rank_max:
                    verdicts[figure] = IsolationVerdict.FULL
                elif square < _DOUBTFUL and not has_left:
                    verdicts[figure] = IsolationVerdict.ISOLATES
                else:
                    weights[place, self._rank] = 1
                    remainders[place] /= square**0.5
                    weights[place] /= square**0.5
                    if self._try_extend_basis(
                        vectors[place], remainders[place], weights[place], has_left=has_left
                    ):
                        self._prints[self._rank - 1] = self._new_prints[figure]
                        added.append(place)
                    else:
                        verdicts[figure] = IsolationVerdict.ISOLATES
        self._left.append(
            self._new_prints if has_left else self._new_prints[verdicts == IsolationVerdict.PASSES]
        )
        return verdicts

    def _build_dense_vectors(self, figures: Array) -> Array:
        places = np.full(len(self._new_prints), -1)
        places[figures] = np.arange(len(figures))
        vectors = np.zeros((len(figures), self.atoms), np.uint8)
        for figure, atom in self._new_members:
            is_chosen = places[figure] >= 0
            vectors[places[figure[is_chosen]], atom[is_chosen]] = 1
        return vectors

    def _compute_residuals(self, vectors: Array) -> tuple[Array, Array]:
        """The part of each vector that is orthogonal to the span, and the weights of the basis that it has added."""
        rank, remainders = self._rank, vectors.astype(float)
        factor, weights = self._factor[:rank, :rank], np.zeros((len(vectors), self._room))
        # The second round removes the errors of the first.
        for _ in range(2 if rank else 0):
            weighted = remainders * self._sizes
            overlaps = np.zeros((len(vectors), rank))
            for columns, members in self._iter_basis_blocks():
                overlaps += weighted[:, columns] @ members.T
            parts = overlaps @ factor.T @ factor
            weights[:, :rank] -= parts
            for columns, members in self._iter_basis_blocks():
                remainders[:, columns] -= parts @ members
        return remainders, weights

    def _iter_basis_blocks(self) -> Iterator[tuple[slice, Array]]:
        """The basis on some atoms at a time, so that it stays in the processor's cache."""
        for columns in _iter_slices(self.atoms, max(_BATCH, _BLOCK // self._rank)):
            yield columns, self._members[: self._rank, columns].astype(float)

    def _try_extend_basis(self, vector: Array, direction: Array, weights: Array, *, has_left: bool) -> bool:
        rank = self._rank + 1
        self._members[rank - 1], self._factor[rank - 1] = vector, weights
        merged, diagonal = pd.factorize(2 * self._merged + vector)[0], self._diagonal + direction**2
        passes = has_left or self._isolation.is_safe(
            merged, diagonal, partial(self._compute_projection, rank)
        )
        if passes:
            self._merged, self._diagonal, self._rank = merged, diagonal, rank
        return passes

    def _compute_projection(self, rank: int, atoms: Array) -> Array:
        basis = self._factor[:rank, :rank] @ self._members[:rank, atoms].astype(float)
        return basis.T @ basis

    def find_exposed_persons(self) -> Array:
        """Nobody if the span passes the test. Otherwise the persons in its rare atoms, the most exposed first."""
        merged = pd.factorize(self._merged)[0]
        if self._isolation.is_safe(merged, self._diagonal, partial(self._compute_projection, self._rank)):
            return np.zeros(0, np.int64)
        return self._isolation.rank_exposed_persons(merged, self._diagonal)

    def to_span(self) -> Span:
        """The span with the added figures, and only the atoms that they separate."""
        rank, (merged, distinct) = self._rank, pd.factorize(self._merged)
        examples = np.zeros(len(distinct), np.int64)
        examples[merged] = np.arange(self.atoms)
        return Span(
            self._coordinates,
            merged.astype(np.min_scalar_type(len(distinct)))[self._atom],
            np.packbits(self._members[:rank].take(examples, 1), 1),
            self._factor[:rank, :rank].copy(),
            self._diagonal[examples],
            self._prints[:rank],
            np.unique(np.concatenate(self._left)),
        )


def _iter_slices(length: int, size: int = _BATCH) -> Iterator[slice]:
    return (slice(start, min(start + size, length)) for start in range(0, length, size))


def _index_coordinates(
    known: Array, layers: Sequence[AggregateVectors], rows: int
) -> tuple[Array, list[Array]]:
    """The known coordinates and the new ones, and the places of each layer's coordinates among them."""
    latest = np.full(rows, -1)
    latest[known >> 32] = np.arange(len(known))
    places: list[Array] = []
    for layer in layers:
        place = latest[layer.coordinate >> 32]
        others = np.flatnonzero(known[place] != layer.coordinate) if len(known) else np.arange(len(place))
        if len(others):
            place[others], known = _find_or_add_coordinates(known, layer.coordinate[others])
            latest[layer.coordinate[others] >> 32] = place[others]
        places.append(place)
    return known, places


def _find_or_add_coordinates(known: Array, coordinates: Array) -> tuple[Array, Array]:
    if not len(known) and (coordinates[1:] > coordinates[:-1]).all():
        return np.arange(len(coordinates)), coordinates
    places, distinct = pd.factorize(np.concatenate([known, coordinates]))
    return places[len(known) :], distinct
