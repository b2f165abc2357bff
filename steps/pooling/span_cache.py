"""Builds and caches spans, which are used to check that aggregates can't be combined to isolate a few people.

A span is the set of all linear combinations of one kind of released aggregate, such as the sums of one column.

This module also chooses which people the check covers. The code calls them the watched people. The others are still
protected: `SpanExtension` rejects a new aggregate if subtracting a combination of earlier aggregates would leave only
rows of unwatched people.
"""

from __future__ import annotations

import hashlib
import hmac
import math
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple, Protocol, TypeAlias

from msgspec import msgpack

from comity.steps.pooling.layers import (
    AggregateKind,
    AggregateLayer,
    Array,
    concatenate_ranges,
    find_distinct_pairs,
    hash_splitmix64,
    np,
    unpack_cell_labels,
)
from comity.steps.pooling.spans import EMPTY_SPAN, SPAN_AGGREGATES_MAX, AggregateVectors, Span, SpanExtension
from comity.steps.tables.pandas_types import pd

ATOMS_MAX: Final = 50_000
"""If a span has more atoms (sets of rows that no aggregate separates) than this, the check covers only a sample of
about this many rows.
"""
WATCHED_GROUPS: Final = 20
"""The number of people sampled from each aggregate, if it has that many, as a multiple of the minimum group size. That
is 100 people by default.
"""
_ROWS_PER_PERSON: Final = 16
"""The number of rows per person that is assumed when estimating how many of an aggregate's people are in the sample.
If the estimate reaches the target sample size, no more people are sampled for that aggregate.
"""
_AggregateId: TypeAlias = tuple[bytes, bytes, int]
"""Identifies one group of an aggregate by its layer's two array keys and its cell number."""


class SpanStore(Protocol):
    """The subset of the `ResponseHistory` interface that `SpanBuilder` needs."""

    key: bytes
    drafted_spans: dict[bytes, DraftedSpan]

    def list_layers(self, ledger: int) -> list[AggregateLayer]: ...
    def load_cached_span(self, name: bytes) -> dict[str, Array]: ...
    def cache_span(self, name: bytes, arrays: dict[str, Array]) -> None: ...


@dataclass(frozen=True, slots=True)
class LedgerContext:
    """The stored data about an offered table's rows that is needed to test whether aggregates isolate people.

    Attributes:
        owners: for each row number, the person that the row is about. A person is identified by their lowest row number
            plus 1, and 0 means that the row has no person ID.
        person: the index of the person ID column.
        read: a function that takes a key and returns an array from the site's history of released aggregates.
    """

    ledger: int
    person: int | None
    min_group_size: int
    owners: Array
    read: Callable[[bytes], bytes]


@dataclass(frozen=True, slots=True)
class _WatchedPersons:
    """The people who are included when testing whether aggregates could be combined to isolate someone.

    Attributes:
        share: the fraction of all people to include, as a random sample that is determined by a secret key.
        added: people to include in addition to the sample.
        excluded: people to leave out.
    """

    share: float = 1.0
    added: Array = field(default_factory=lambda: np.zeros(0, np.int64))
    excluded: Array = field(default_factory=lambda: np.zeros(0, np.int64))


class _SpanState(NamedTuple):
    """The span (set of all linear combinations) of the aggregates of one kind that were released up to some point.

    Attributes:
        layers: how many stored aggregates the span includes, starting from the oldest.
        has_failed: whether those aggregates together fail the check that they can't isolate a few people.
    """

    span: Span
    watch: _WatchedPersons
    layers: int
    has_failed: bool = False


class DraftedSpan(NamedTuple):
    """A cached result of testing whether a draft response's aggregates could be combined to isolate people.

    `aggregates` holds the IDs of the aggregates that were already released or that passed the test. `state` represents
    all of their linear combinations. If exactly those aggregates end up being released, `state` is reused instead of
    recomputed.
    """

    state: _SpanState
    aggregates: set[_AggregateId]


def _needs_sample(watch: _WatchedPersons, extension: SpanExtension) -> bool:
    return watch.share == 1 and extension.atoms > ATOMS_MAX


def compute_span_key(ledger: int, person: int | None, min_group_size: int, kind: AggregateKind) -> bytes:
    return hashlib.sha256(msgpack.encode([ledger, person, min_group_size, kind])).digest()


class SpanBuilder:
    """A builder and cache for a span: the set of all linear combinations of one kind of released aggregate.

    New aggregates are tested against the span to see whether they could help to isolate a few people.

    Args:
        store: the site's database of released aggregates.
        amounts: the lookup key of a stored array with the hash of each row's value. This array is used for aggregates
            that Comity 0.4 recorded without a key of their own.
        history: a list of released aggregates to use instead of those in `store`. The span is cached, so between uses
            the caller may only append to this list.
    """

    def __init__(
        self,
        store: SpanStore,
        context: LedgerContext,
        kind: AggregateKind,
        amounts: bytes,
        *,
        is_fresh: bool = False,
        history: list[AggregateLayer] | None = None,
    ) -> None:
        self._store = store
        self._context = context
        self._kind = kind
        self._amounts = amounts
        self._salt = np.frombuffer(hmac.digest(store.key, b"spans", "sha256"), "<i8")
        self._is_fresh = is_fresh
        self._target_sample_size = WATCHED_GROUPS * context.min_group_size
        self._secrets: dict[bytes, tuple[Array, Array, Array]] = {}
        self._layers = (
            [] if is_fresh else history or list(filter(kind.includes, store.list_layers(context.ledger)))
        )
        self._cache_key = compute_span_key(context.ledger, context.person, context.min_group_size, kind)

    @property
    def is_empty(self) -> bool:
        return not self._layers

    def evaluate_layers(self, layers: Sequence[AggregateLayer], precedence: Sequence[Array]) -> list[Array]:
        """Test whether new aggregates could be combined with released ones to isolate people.

        Only the groups that would be released exactly are tested. Nothing is recorded as released.

        Args:
            layers: one record for each new aggregate.
            precedence: for each aggregate, the priority of each group. Higher priorities are tested first.

        Returns:
            For each aggregate, an array with one `IsolationVerdict` per group.
        """
        state = self.update_span()
        known_aggregates = self._collect_exact_aggregate_ids(self._layers)
        watch = self._choose_watched_persons(state.watch, layers)
        verdicts = [np.zeros(layer.end, np.uint8) for layer in layers]
        while True:
            if watch is not state.watch:
                state = self._cache_state(
                    self._exclude_exposed_persons(self._add_pending_layers(_SpanState(EMPTY_SPAN, watch, 0)))
                )
            watched = self._build_watched_mask(state.watch)[self._context.owners]
            new_vectors = [
                self._build_new_vectors(layer, watched, state.span.left, known_aggregates) for layer in layers
            ]
            if not any(len(cells) for cells, _ in new_vectors):
                return verdicts
            extension = self._create_extension(state.span, [vectors for _, vectors in new_vectors])
            if not _needs_sample(state.watch, extension):
                break
            watch = self._sample_persons(state.watch, layers)
        ranks = np.concatenate(
            [ranks[cells] for ranks, (cells, _) in zip(precedence, new_vectors, strict=True)]
        )
        aggregate_verdicts = extension.add_aggregates(np.argsort(-ranks, kind="stable"))
        for layer_verdicts, (cells, _) in zip(verdicts, new_vectors, strict=True):
            layer_verdicts[cells], aggregate_verdicts = (
                aggregate_verdicts[: len(cells)],
                aggregate_verdicts[len(cells) :],
            )
        if not self._is_fresh:
            passed = (
                self._list_aggregate_ids(layer, layer.exact & (layer_verdicts == 0))
                for layer, layer_verdicts in zip(layers, verdicts, strict=True)
            )
            self._store.drafted_spans[self._cache_key] = DraftedSpan(
                state._replace(span=extension.to_span()), known_aggregates.union(*passed)
            )
        return verdicts

    def update_span(self) -> _SpanState:
        """Return the span (all linear combinations) of the released aggregates, updating the cache if it is stale.

        Unless the span has reached its size limit, it passes the check that its aggregates can't isolate a few people.
        If necessary, people who are already exposed are left out of that check.
        """
        state = self._load_cached_state() or _SpanState(EMPTY_SPAN, _WatchedPersons(), 0)
        drafted = self._store.drafted_spans.get(self._cache_key)
        if state.layers == len(self._layers):
            return state
        if drafted is not None and drafted.aggregates == self._collect_exact_aggregate_ids(self._layers):
            return self._cache_state(drafted.state._replace(layers=len(self._layers)))
        return self._cache_state(self._exclude_exposed_persons(self._add_pending_layers(state)))

    def _list_aggregate_ids(self, layer: AggregateLayer, is_chosen: Array) -> list[_AggregateId]:
        return [(layer.planes, layer.amounts, cell) for cell in np.flatnonzero(is_chosen).tolist()]

    def _collect_exact_aggregate_ids(self, layers: Sequence[AggregateLayer]) -> set[_AggregateId]:
        return {aggregate for layer in layers for aggregate in self._list_aggregate_ids(layer, layer.exact)}

    def _create_extension(self, span: Span, vectors: Sequence[AggregateVectors]) -> SpanExtension:
        return SpanExtension(span, vectors, self._context.owners, self._context.min_group_size)

    def _add_pending_layers(self, state: _SpanState) -> _SpanState:
        span = state.span
        watched = self._build_watched_mask(state.watch)[self._context.owners]
        known_aggregates = self._collect_exact_aggregate_ids(self._layers[: state.layers])
        has_failed = state.has_failed
        for layer in self._layers[state.layers :]:
            cells, vectors = self._build_new_vectors(layer, watched, span.left, known_aggregates)
            known_aggregates.update(self._list_aggregate_ids(layer, layer.exact))
            if not len(cells):
                continue
            extension = self._create_extension(span, [vectors])
            if _needs_sample(state.watch, extension):
                return self._add_pending_layers(
                    _SpanState(EMPTY_SPAN, self._sample_persons(state.watch, []), 0)
                )
            has_failed |= bool(extension.add_aggregates(np.arange(len(cells)), is_released=True).any())
            span = extension.to_span()
        return _SpanState(span, state.watch, len(self._layers), has_failed or len(state.watch.excluded) > 0)

    def _exclude_exposed_persons(self, state: _SpanState) -> _SpanState:
        """Stop checking the people whom released aggregates already risk isolating, so that the check can pass.

        The check tests whether aggregates can be combined to isolate a few people. People are left out of it, starting
        with those most at risk, until the released aggregates pass. Released aggregates can fail the check for three
        reasons: Comity 0.4 released them, an approver waived the check, or the minimum group size has since increased.
        """
        while len(state.span.prints) < SPAN_AGGREGATES_MAX:
            exposed = self._create_extension(state.span, []).find_exposed_persons()
            excluded = state.watch.excluded
            if not len(exposed):
                break
            watch = replace(state.watch, excluded=np.append(excluded, exposed[: 1 + len(excluded) // 4]))
            state = self._add_pending_layers(_SpanState(EMPTY_SPAN, watch, 0))
        return state

    # Sampling

    def _choose_watched_persons(
        self, watch: _WatchedPersons, layers: Sequence[AggregateLayer]
    ) -> _WatchedPersons:
        """Choose the people to include when testing whether the new aggregates in `layers` could isolate someone.

        The current choice, `watch`, is normally returned unchanged. A new sample of people is drawn in two cases:

        - Everyone is currently included, and the new aggregates' groups intersect in more than `ATOMS_MAX` distinct
          sets of rows.
        - The current sample contains too few people from one of the new aggregates' groups.
        """
        if watch.share == 1:
            if math.prod(layer.end for layer in layers) <= ATOMS_MAX:
                return watch
            signature = np.zeros(len(self._context.owners), np.uint64)
            for index, layer in enumerate(layers):
                signature += hash_splitmix64(np.arange(layer.end) + (index << 32)).take(
                    self._read_cell_labels(layer)
                )
            return watch if len(pd.unique(signature)) <= ATOMS_MAX else self._sample_persons(watch, layers)
        if len(watch.added) > ATOMS_MAX:
            return watch
        watched = self._build_watched_mask(replace(watch, excluded=_WatchedPersons().excluded))
        for layer in layers:
            cells, persons = self._list_persons_in_small_cells(layer, watch.share)
            # Every change rebuilds the span, so a quarter of the target sample size is accepted as enough.
            needed = np.minimum(np.bincount(cells, minlength=layer.end), self._target_sample_size // 4)
            if (np.bincount(cells[watched[persons]], minlength=layer.end) < needed).any():
                return self._sample_persons(watch, layers)
        return watch

    def _sample_persons(self, watch: _WatchedPersons, layers: Sequence[AggregateLayer]) -> _WatchedPersons:
        share = min(watch.share, ATOMS_MAX / len(self._context.owners), 0.5)
        sampling_keys = self._compute_sampling_keys()
        added = [watch.added]
        for layer in layers if watch.share < 1 else (*self._layers, *layers):
            cells, persons = self._list_persons_in_small_cells(layer, share)
            order = np.lexsort((sampling_keys[persons], cells))
            added.append(persons[order][concatenate_ranges(np.bincount(cells)) < self._target_sample_size])
        persons = np.unique(np.concatenate(added))
        persons = persons[sampling_keys[persons] >= share]
        return replace(watch, share=share, added=persons[np.argsort(sampling_keys[persons])][: ATOMS_MAX + 1])

    def _list_persons_in_small_cells(self, layer: AggregateLayer, share: float) -> tuple[Array, Array]:
        return self._list_cell_person_pairs(
            layer, layer.exact & (layer.sizes * share < _ROWS_PER_PERSON * self._target_sample_size)
        )

    def _compute_sampling_keys(self) -> Array:
        """Return a secret pseudorandom number between 0 and 1 for each person, which decides who is sampled."""
        return hash_splitmix64(np.arange(len(self._context.owners) + 1) ^ self._salt[0]) / 2.0**64

    def _build_watched_mask(self, watch: _WatchedPersons) -> Array:
        """Return a mask of the people to include when testing whether aggregates could isolate someone.

        The mask is indexed by person number.
        """
        watched = (
            self._compute_sampling_keys() < watch.share
            if watch.share < 1
            else np.ones(len(self._context.owners) + 1, bool)
        )
        watched[watch.added] = True
        watched[watch.excluded] = False
        return watched

    # Vectors

    def _read_cell_labels(self, layer: AggregateLayer) -> Array:
        return unpack_cell_labels(self._context.read(layer.planes), layer.end, len(self._context.owners))

    def _list_cell_person_pairs(self, layer: AggregateLayer, is_chosen: Array) -> tuple[Array, Array]:
        """Return the distinct (group, person) pairs in the chosen groups of an aggregate, as two parallel arrays."""
        labels = self._read_cell_labels(layer)
        rows = np.flatnonzero(is_chosen.take(labels) & (self._context.owners > 0))
        return find_distinct_pairs(labels[rows], self._context.owners[rows])

    def _compute_coordinates(self, amounts: bytes) -> tuple[Array, Array, Array]:
        """Compute an identifier (coordinate) and a secret complex number for each row of the table.

        Aggregates are represented as vectors, and a row's coordinate is its position in those vectors. Adding up the
        secret numbers of an aggregate's rows gives a checksum for the aggregate. The secret numbers have few enough
        bits that this sum is exact.

        Returns:
            Three arrays: the coordinates, the secret numbers' real parts, and their imaginary parts.
        """
        if amounts not in self._secrets:
            coordinates = np.arange(len(self._context.owners)) << 32
            if amounts:
                hashes = np.frombuffer(self._context.read(amounts), "<u4")
                coordinates[: len(hashes)] |= hashes
            halves = hash_splitmix64(coordinates ^ self._salt[1]).view(np.int32) >> 6
            self._secrets = {amounts: (coordinates, halves[::2] / 2.0**25, halves[1::2] / 2.0**25)}
        return self._secrets[amounts]

    def _build_new_vectors(
        self,
        layer: AggregateLayer,
        watched: Array,
        released_fingerprints: Array,
        known_aggregates: set[_AggregateId],
    ) -> tuple[Array, AggregateVectors]:
        """Find an aggregate's groups that would be released exactly for the first time, and build a vector for each.

        Args:
            watched: a mask of the table rows that the vectors cover.
            known_aggregates: the IDs of the groups that were already released. These are used only to return early if
                no group is new.

        Returns:
            The new groups' numbers, and a 0/1 vector for each group that shows which rows it includes.
        """
        if known_aggregates.issuperset(self._list_aggregate_ids(layer, layer.exact)):
            empty = np.zeros(0, np.int64)
            return empty, AggregateVectors(empty, empty, empty)
        coordinates, real, imaginary = self._compute_coordinates(layer.amounts or self._amounts)
        if self._kind.unit == "persons":
            cells, persons = self._list_cell_person_pairs(layer, layer.exact)
            rows = persons - 1
        else:
            cells = self._read_cell_labels(layer).astype(np.intp)
            rows = slice(None)
        fingerprints = np.bincount(cells, real[rows], layer.end) + 1j * np.bincount(
            cells, imaginary[rows], layer.end
        )
        is_new = layer.exact & ~np.isin(fingerprints, released_fingerprints)
        is_pair = is_new.take(cells) & watched[rows]
        aggregate = (np.cumsum(is_new) - 1).astype(np.int32).take(cells[is_pair])
        return np.flatnonzero(is_new), AggregateVectors(
            aggregate, coordinates[rows][is_pair], fingerprints[is_new]
        )

    # Caching

    def _load_cached_state(self) -> _SpanState | None:
        arrays = {} if self._is_fresh else self._store.load_cached_span(self._cache_key)
        if not arrays:
            return None
        layers, rows, row_persons_crc = arrays["basis"].tolist()
        if zlib.crc32(self._context.owners[:rows]) != row_persons_crc:
            return None
        watch = _WatchedPersons(float(arrays["share"][0]), arrays["added"], arrays["aside"])
        has_failed = bool(np.any(arrays.get("failed", False)))
        return _SpanState(Span(*(arrays[name] for name in Span._fields)), watch, layers, has_failed)

    def _cache_state(self, state: _SpanState) -> _SpanState:
        if not self._is_fresh:
            row_persons = self._context.owners
            watch = state.watch
            basis = np.array([state.layers, len(row_persons), zlib.crc32(row_persons)])
            arrays = {
                "basis": basis,
                "share": np.array([watch.share]),
                "added": watch.added,
                "aside": watch.excluded,
                "failed": np.array([state.has_failed]),
            }
            self._store.cache_span(self._cache_key, state.span._asdict() | arrays)
        return state
