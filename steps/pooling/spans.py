"""Tracks what can be computed from released aggregates, and accepts new ones only if they isolate no one.

Each exact aggregate is a 0/1 vector with one coordinate per table row. For each kind of aggregate, this module
maintains the span, which is the set of all linear combinations of the released vectors. Rows that contribute to exactly
the same aggregates form a set called an atom, and all computations use atoms instead of individual rows.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import IntEnum
from functools import cached_property, partial
from typing import Final, NamedTuple

from comity.steps.pooling.isolation import IsolationCheck
from comity.steps.pooling.layers import Array, hash_splitmix64, np
from comity.steps.tables.pandas_types import pd

SPAN_AGGREGATES_MAX: Final = 3_000
"""The maximum number of linearly independent aggregates in one span. At this size, the span's `factor` matrix takes 72
MB.
"""
NEW_AGGREGATES_MAX: Final = 1_000
"""The maximum number of independent aggregates that one response adds to a span, so that no single query can fill it.
"""
_BATCH: Final = 64
_BLOCK: Final = 65_536
_ZERO_TOLERANCE: Final = 1e-10
"""A squared residual below this value is treated as a rounding error."""
_SQUARED_RESIDUAL_MIN: Final = 1e-4
"""An aggregate with a smaller squared residual is rejected, unless it is derivable from the span, because it would make
the `factor` matrix imprecise.
"""
_FINGERPRINT_TOLERANCE: Final = 1e-6


class IsolationVerdict(IntEnum):
    PASSES = 0
    ISOLATES = 1
    FULL = 2


class AggregateVectors(NamedTuple):
    """A set of aggregates as sparse 0/1 vectors that show which rows each aggregate includes.

    A row's position in a vector is called its coordinate, and equals `row_number * 2**32 + hash_of_value`. The check
    that aggregates can't isolate anyone may cover only some people, and the vectors include only those people's rows.

    Attributes:
        aggregate, coordinate: parallel arrays with the aggregate index and the coordinate of each nonzero entry.
        fingerprints: a checksum for each aggregate, computed by adding up a secret complex number per row. Unlike the
            vectors, a checksum covers all of the aggregate's rows.
    """

    aggregate: Array
    coordinate: Array
    fingerprints: Array


class Span(NamedTuple):
    """A basis for all linear combinations of one kind of released aggregate, such as the sums of one column.

    The basis is used to test whether aggregates could be combined to isolate a few people. Each aggregate is a 0/1
    vector with one coordinate per tested row. Coordinates that occur in exactly the same aggregates form a set called
    an atom.

    Attributes:
        coordinates: every coordinate that occurs in an aggregate.
        atom: the atom that each coordinate belongs to.
        members: for each aggregate in the basis, a bitmap of its atoms.
        factor: a matrix that transforms the basis into an orthonormal one. It is obtained by factoring the Gram matrix
            of the basis vectors and inverting the factor.
        diagonal: the diagonal of the matrix that projects onto the span, with one representative entry per atom.
        prints: the checksums that identify the aggregates in the basis.
        left: the checksums of all released aggregates, including those that aren't in the basis.
    """

    coordinates: Array
    atom: Array
    members: Array
    factor: Array
    diagonal: Array
    prints: Array
    left: Array


EMPTY_SPAN: Final = Span(
    np.zeros(0, np.int64),
    np.zeros(0, np.uint8),
    np.zeros((0, 0), np.uint8),
    np.zeros((0, 0)),
    np.zeros(0),
    np.zeros(0, complex),
    np.zeros(1, complex),
)


class SpanExtension:
    """A working copy of a `Span` (all linear combinations of released aggregates), for testing new aggregates.

    A new aggregate is added only if it can't help to isolate a few people.

    The constructor's `layers` argument holds the new aggregates in batches. The aggregates are numbered consecutively
    across all batches. The constructor also splits the table's rows into sets called atoms: two rows share an atom if
    they contribute to exactly the same aggregates, old and new.
    """

    def __init__(
        self, span: Span, layers: Sequence[AggregateVectors], row_persons: Array, min_group_size: int
    ) -> None:
        self._span = span
        self._row_persons = row_persons
        self._min_group_size = min_group_size
        self._coordinates, indexes = _index_coordinates(span.coordinates, layers, len(row_persons))
        # Coordinates that are in no earlier aggregate are assigned to one additional atom.
        earlier = np.full(len(self._coordinates), len(span.diagonal))
        earlier[: len(span.atom)] = span.atom
        offsets = np.cumsum([0, *(len(layer.fingerprints) for layer in layers)])
        signature = hash_splitmix64(np.arange(len(span.diagonal) + 1))[earlier]
        for layer, offset, index in zip(layers, offsets, indexes, strict=False):
            np.add.at(
                signature,
                index,
                hash_splitmix64(-1 - offset - np.arange(len(layer.fingerprints)))[layer.aggregate],
            )
        self._atom, distinct = pd.factorize(signature, size_hint=2 * len(span.diagonal))
        self.atoms = len(distinct)
        examples = np.zeros(self.atoms, np.int64)
        examples[self._atom] = np.arange(len(self._atom))
        is_example = np.zeros(len(self._atom), bool)
        is_example[examples] = True
        self._new_members: list[tuple[Array, Array]] = []
        for layer, offset, index in zip(layers, offsets, indexes, strict=False):
            pairs = np.flatnonzero(is_example[index])
            self._new_members.append((offset + layer.aggregate[pairs], self._atom[index[pairs]]))
        self._new_fingerprints = np.concatenate(
            [np.zeros(0, complex), *(layer.fingerprints for layer in layers)]
        )
        self._parent = self._merged = earlier[examples]
        self._sizes = np.bincount(self._atom)
        self._diagonal = np.append(span.diagonal, 0)[self._parent]
        self._rank = len(span.prints)
        self._released_fingerprints = [span.left]
        self._capacity = min(SPAN_AGGREGATES_MAX, self._rank + len(self._new_fingerprints)) + 1
        self._factor = np.pad(span.factor, (0, self._capacity - self._rank))
        self._fingerprints = np.pad(span.prints, (0, self._capacity - self._rank))

    @cached_property
    def _members(self) -> Array:
        members = np.zeros((self._capacity, self.atoms), np.uint8)
        earlier = self._span.members
        for rows in _iter_slices(len(earlier)):
            members[rows] = np.unpackbits(earlier[rows], 1, len(self._span.diagonal) + 1).take(
                self._parent, 1
            )
        return members

    @cached_property
    def _isolation(self) -> IsolationCheck:
        return IsolationCheck(
            self._atom, self._row_persons[self._coordinates >> 32], self.atoms, self._min_group_size
        )

    def add_aggregates(self, order: Array, *, is_released: bool = False) -> Array:
        """Test the new aggregates in the given order, and accept each one that can't help to isolate a few people.

        Returns an `IsolationVerdict` for each new aggregate. If `is_released` is true, the aggregates were already
        released, so they are accepted without that test.
        """
        verdicts = np.zeros(len(self._new_fingerprints), np.uint8)
        rank_max = (
            SPAN_AGGREGATES_MAX if is_released else min(SPAN_AGGREGATES_MAX, self._rank + NEW_AGGREGATES_MAX)
        )
        for batch in (order[rows] for rows in _iter_slices(len(order))):
            vectors = self._build_dense_vectors(batch)
            residuals, weights = self._compute_residuals(vectors)
            added: list[int] = []
            for index, aggregate in enumerate(batch):
                for _ in range(2 if added else 0):
                    parts = residuals[added] @ (residuals[index] * self._sizes)
                    residuals[index] -= parts @ residuals[added]
                    weights[index] -= parts @ weights[added]
                square = residuals[index] ** 2 @ self._sizes
                if square < _ZERO_TOLERANCE:
                    # The aggregate is derivable on the watched coordinates. Its fingerprint shows whether it is on the
                    # others too.
                    fingerprint_error = (
                        self._new_fingerprints[aggregate] + weights[index] @ self._fingerprints
                    )
                    verdicts[aggregate] = (
                        IsolationVerdict.PASSES
                        if abs(fingerprint_error) < _FINGERPRINT_TOLERANCE
                        else IsolationVerdict.ISOLATES
                    )
                elif self._rank >= rank_max:
                    verdicts[aggregate] = IsolationVerdict.FULL
                elif square < _SQUARED_RESIDUAL_MIN and not is_released:
                    verdicts[aggregate] = IsolationVerdict.ISOLATES
                else:
                    weights[index, self._rank] = 1
                    residuals[index] /= square**0.5
                    weights[index] /= square**0.5
                    if self._try_extend_basis(
                        vectors[index], residuals[index], weights[index], is_released=is_released
                    ):
                        self._fingerprints[self._rank - 1] = self._new_fingerprints[aggregate]
                        added.append(index)
                    else:
                        verdicts[aggregate] = IsolationVerdict.ISOLATES
        self._released_fingerprints.append(
            self._new_fingerprints
            if is_released
            else self._new_fingerprints[verdicts == IsolationVerdict.PASSES]
        )
        return verdicts

    def _build_dense_vectors(self, aggregates: Array) -> Array:
        indexes = np.full(len(self._new_fingerprints), -1)
        indexes[aggregates] = np.arange(len(aggregates))
        vectors = np.zeros((len(aggregates), self.atoms), np.uint8)
        for aggregate, atom in self._new_members:
            is_chosen = indexes[aggregate] >= 0
            vectors[indexes[aggregate[is_chosen]], atom[is_chosen]] = 1
        return vectors

    def _compute_residuals(self, vectors: Array) -> tuple[Array, Array]:
        """Return the part of each vector that is not a linear combination of the aggregates accepted so far.

        The result is a pair of arrays, `(residuals, weights)`. Each residual is orthogonal to the basis of accepted
        aggregates, and equals `vector + weights @ basis`.
        """
        rank = self._rank
        residuals = vectors.astype(float)
        factor = self._factor[:rank, :rank]
        weights = np.zeros((len(vectors), self._capacity))
        # The second pass removes the rounding errors of the first.
        for _ in range(2 if rank else 0):
            weighted = residuals * self._sizes
            overlaps = np.zeros((len(vectors), rank))
            for columns, members in self._iter_basis_blocks():
                overlaps += weighted[:, columns] @ members.T
            parts = overlaps @ factor.T @ factor
            weights[:, :rank] -= parts
            for columns, members in self._iter_basis_blocks():
                residuals[:, columns] -= parts @ members
        return residuals, weights

    def _iter_basis_blocks(self) -> Iterator[tuple[slice, Array]]:
        """Yield the basis matrix in blocks of columns that fit in the CPU cache, each with its column slice."""
        for columns in _iter_slices(self.atoms, max(_BATCH, _BLOCK // self._rank)):
            yield columns, self._members[: self._rank, columns].astype(float)

    def _try_extend_basis(
        self, vector: Array, direction: Array, weights: Array, *, is_released: bool
    ) -> bool:
        rank = self._rank + 1
        self._members[rank - 1] = vector
        self._factor[rank - 1] = weights
        merged = pd.factorize(2 * self._merged + vector)[0]
        diagonal = self._diagonal + direction**2
        passes = is_released or self._isolation.is_safe(
            merged, diagonal, partial(self._compute_projection, rank)
        )
        if passes:
            self._merged = merged
            self._diagonal = diagonal
            self._rank = rank
        return passes

    def _compute_projection(self, rank: int, atoms: Array) -> Array:
        basis = self._factor[:rank, :rank] @ self._members[:rank, atoms].astype(float)
        return basis.T @ basis

    def find_exposed_persons(self) -> Array:
        """Return the people whom a combination of the aggregates might isolate, starting with those most at risk.

        The result is empty if the check proves that no combination can isolate fewer people than the minimum group
        size. The check is conservative, so the people that it returns can't necessarily be isolated.
        """
        merged = pd.factorize(self._merged)[0]
        if self._isolation.is_safe(merged, self._diagonal, partial(self._compute_projection, self._rank)):
            return np.zeros(0, np.int64)
        return self._isolation.rank_exposed_persons(merged, self._diagonal)

    def to_span(self) -> Span:
        """Return a new `Span` with the earlier aggregates and the new ones that were accepted.

        Rows that contribute to exactly the same aggregates in the result are merged into one set.
        """
        rank = self._rank
        merged, distinct = pd.factorize(self._merged)
        examples = np.zeros(len(distinct), np.int64)
        examples[merged] = np.arange(self.atoms)
        return Span(
            self._coordinates,
            merged.astype(np.min_scalar_type(len(distinct)))[self._atom],
            np.packbits(self._members[:rank].take(examples, 1), 1),
            self._factor[:rank, :rank].copy(),
            self._diagonal[examples],
            self._fingerprints[:rank],
            np.unique(np.concatenate(self._released_fingerprints)),
        )


def _iter_slices(length: int, size: int = _BATCH) -> Iterator[slice]:
    return (slice(start, min(start + size, length)) for start in range(0, length, size))


def _index_coordinates(
    known_coordinates: Array, layers: Sequence[AggregateVectors], rows: int
) -> tuple[Array, list[Array]]:
    """Add the row identifiers (coordinates) that new aggregates use to the array `known_coordinates`.

    `layers` holds the new aggregates in batches. Only coordinates that aren't known yet are appended.

    Returns:
        The extended array, and for each batch, the positions of the batch's coordinates in that array.
    """
    latest = np.full(rows, -1)
    latest[known_coordinates >> 32] = np.arange(len(known_coordinates))
    indexes: list[Array] = []
    for layer in layers:
        index = latest[layer.coordinate >> 32]
        others = (
            np.flatnonzero(known_coordinates[index] != layer.coordinate)
            if len(known_coordinates)
            else np.arange(len(index))
        )
        if len(others):
            index[others], known_coordinates = _find_or_add_coordinates(
                known_coordinates, layer.coordinate[others]
            )
            latest[layer.coordinate[others] >> 32] = index[others]
        indexes.append(index)
    return known_coordinates, indexes


def _find_or_add_coordinates(known_coordinates: Array, coordinates: Array) -> tuple[Array, Array]:
    if not len(known_coordinates) and (coordinates[1:] > coordinates[:-1]).all():
        return np.arange(len(coordinates)), coordinates
    indexes, distinct = pd.factorize(np.concatenate([known_coordinates, coordinates]))
    return indexes[len(known_coordinates) :], distinct
