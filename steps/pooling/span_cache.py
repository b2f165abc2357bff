"""Builds the span of each kind of figure from a memory's layers, chooses the persons that it watches, and caches it.

The test may ignore any persons, because `Growth` refuses each figure that is derivable only without them.
"""

from __future__ import annotations

import hashlib
import hmac
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple, Protocol, TypeAlias

from msgspec import msgpack

from comity.steps.pooling.layers import Array, Kind, Layer, distinct_pairs, mixed, np, ranks_in, unpacked
from comity.steps.pooling.spans import EMPTY, FIGURES_MAX, Growth, Span, Vectors

ATOMS_MAX: Final = 50_000
"""Beyond so many atoms, a span watches only a sample with about so many coordinates."""
WATCHED_GROUPS: Final = 20
"""A sample has so many least groups of persons from each figure, if it has them: 100 persons by default."""
_FigureName: TypeAlias = tuple[bytes, bytes, int]
"""The arrays that a layer names, and one of its cells."""


class Store(Protocol):
    """The parts of a memory that spans need."""

    key: bytes
    drafted_spans: dict[bytes, DraftedSpan]

    def layers(self, ledger: int) -> list[Layer]: ...
    def cached_span(self, name: bytes) -> dict[str, Array]: ...
    def cache_span(self, name: bytes, arrays: dict[str, Array]) -> None: ...


@dataclass(frozen=True, slots=True)
class Context:
    """The rows of a table in a memory.

    Attributes:
        owners: the person of each row number: 1 more than its lowest row number, or 0 without an id.
        person: the place of the column that `owners` come from.
        read: the reader of the arrays that layers name.
    """

    ledger: int
    person: int | None
    least: int
    owners: Array
    read: Callable[[bytes], bytes]


@dataclass(frozen=True, slots=True)
class _Watch:
    """The watched persons: a keyed sample of `share` and those `added`, without those set `aside`."""

    share: float = 1.0
    added: Array = field(default_factory=lambda: np.zeros(0, np.int64))
    aside: Array = field(default_factory=lambda: np.zeros(0, np.int64))


class _State(NamedTuple):
    """The span of the first `layers` layers of its kind."""

    span: Span
    watch: _Watch
    layers: int


class DraftedSpan(NamedTuple):
    """The span of a draft. It saves the work of growing `state` again, if just its `figures` leave."""

    state: _State
    figures: set[_FigureName]


def span_name(ledger: int, person: int | None, least: int, kind: Kind) -> bytes:
    return hashlib.sha256(msgpack.encode([ledger, person, least, kind])).digest()


class Spans:
    """The span of one kind of figure. `amounts` stands in for those of a layer of Comity 0.4 that names none."""

    def __init__(
        self, store: Store, context: Context, kind: Kind, amounts: bytes, *, is_fresh: bool = False
    ) -> None:
        self._store, self._context, self._kind, self._amounts = store, context, kind, amounts
        self._salt = np.frombuffer(hmac.digest(store.key, b"spans", "sha256"), "<i8")
        self._is_fresh = is_fresh
        self._layers = [] if is_fresh else list(filter(kind.includes, store.layers(context.ledger)))
        self._name = span_name(context.ledger, context.person, context.least, kind)

    @property
    def is_empty(self) -> bool:
        return not self._layers

    def verdicts(self, layers: Sequence[Layer], precedence: Sequence[Array]) -> list[Array]:
        """For each layer, the verdict on each exact cell. Cells are tried by falling precedence. Nothing is added."""
        state, known = self.current(), self._figures_in(self._layers)
        while True:
            watched = self._watched(state.watch)
            news = [self._vectors(layer, watched, state.span.left, known) for layer in layers]
            verdicts = [np.zeros(layer.end, np.uint8) for layer in layers]
            if not any(len(cells) for cells, _ in news):
                return verdicts
            growth = self._growth(state.span, [vectors for _, vectors in news])
            watch = self._better_watch(state, growth, layers)
            if watch is state.watch:
                break
            state = self._kept(self._settled(self._grown(_State(EMPTY, watch, 0))))
        ranks = np.concatenate([ranks[cells] for ranks, (cells, _) in zip(precedence, news, strict=True)])
        by_figure = growth.add(np.argsort(-ranks, kind="stable"))
        for of_layer, (cells, _) in zip(verdicts, news, strict=True):
            of_layer[cells], by_figure = by_figure[: len(cells)], by_figure[len(cells) :]
        if not self._is_fresh:
            passed = (
                self._figures_of(layer, layer.exact & (of_layer == 0))
                for layer, of_layer in zip(layers, verdicts, strict=True)
            )
            self._store.drafted_spans[self._name] = DraftedSpan(
                state._replace(span=growth.span()), known.union(*passed)
            )
        return verdicts

    def current(self) -> _State:
        """The span of all layers that have left. It passes the test."""
        state, drafted = (
            self._cached() or _State(EMPTY, _Watch(), 0),
            self._store.drafted_spans.get(self._name),
        )
        if state.layers == len(self._layers):
            return state
        if drafted is not None and drafted.figures == self._figures_in(self._layers):
            return self._kept(drafted.state._replace(layers=len(self._layers)))
        return self._kept(self._settled(self._grown(state)))

    def _figures_of(self, layer: Layer, is_chosen: Array) -> list[_FigureName]:
        return [(layer.planes, layer.amounts, cell) for cell in np.flatnonzero(is_chosen).tolist()]

    def _figures_in(self, layers: Sequence[Layer]) -> set[_FigureName]:
        return {figure for layer in layers for figure in self._figures_of(layer, layer.exact)}

    def _growth(self, span: Span, vectors: Sequence[Vectors]) -> Growth:
        return Growth(span, vectors, self._context.owners, self._context.least)

    def _grown(self, state: _State) -> _State:
        span, watched = state.span, self._watched(state.watch)
        known = self._figures_in(self._layers[: state.layers])
        for layer in self._layers[state.layers :]:
            cells, vectors = self._vectors(layer, watched, span.left, known)
            known.update(self._figures_of(layer, layer.exact))
            if not len(cells):
                continue
            growth = self._growth(span, [vectors])
            if (state.watch.share, growth.atoms > ATOMS_MAX) == (1, True):
                return self._grown(_State(EMPTY, self._sample(state.watch, self._layers), 0))
            growth.add(np.arange(len(cells)), has_left=True)
            span = growth.span()
        return _State(span, state.watch, len(self._layers))

    def _settled(self, state: _State) -> _State:
        """Set persons aside until the test passes: for a memory of Comity 0.4, an officer's leave, or a larger k."""
        while len(state.span.prints) < FIGURES_MAX:
            exposed, aside = self._growth(state.span, []).exposed_persons(), state.watch.aside
            if not len(exposed):
                break
            watch = replace(state.watch, aside=np.append(aside, exposed[: 1 + len(aside) // 4]))
            state = self._grown(_State(EMPTY, watch, 0))
        return state

    # The sample

    def _better_watch(self, state: _State, growth: Growth, layers: Sequence[Layer]) -> _Watch:
        """The same watch, unless there are too many atoms for it, or it has too few persons of a new figure."""
        watch = state.watch
        if watch.share == 1:
            return self._sample(watch, [*self._layers, *layers]) if growth.atoms > ATOMS_MAX else watch
        if len(watch.added) > ATOMS_MAX:
            return watch
        # Each change builds the span again, so a quarter of the wanted persons is enough.
        watched, wanted = (
            self._watched(replace(watch, aside=_Watch().aside)),
            WATCHED_GROUPS * self._context.least,
        )
        for layer in layers:
            cells, persons = self._persons_in(layer)
            present = np.bincount(cells[watched[persons]], minlength=layer.end)
            if (present < np.minimum(np.bincount(cells, minlength=layer.end), wanted // 4)).any():
                return self._sample(watch, layers)
        return watch

    def _sample(self, watch: _Watch, layers: Sequence[Layer]) -> _Watch:
        share = min(watch.share, ATOMS_MAX / len(self._context.owners), 0.5)
        lots, added = self._lots(), [watch.added]
        for layer in layers:
            cells, persons = self._persons_in(layer)
            wanted = WATCHED_GROUPS * self._context.least
            is_small = np.bincount(cells[lots[persons] < share], minlength=layer.end) < wanted
            cells, persons = cells[is_small[cells]], persons[is_small[cells]]
            order = np.lexsort((lots[persons], cells))
            added.append(persons[order][ranks_in(np.bincount(cells)) < wanted])
        persons = np.unique(np.concatenate(added))
        return replace(watch, share=share, added=persons[np.argsort(lots[persons])][: ATOMS_MAX + 1])

    def _lots(self) -> Array:
        """A secret number between 0 and 1 for each person."""
        return mixed(np.arange(len(self._context.owners) + 1) ^ self._salt[0]) / 2.0**64

    def _watched(self, watch: _Watch) -> Array:
        watched = (
            self._lots() < watch.share if watch.share < 1 else np.ones(len(self._context.owners) + 1, bool)
        )
        watched[watch.added] = True
        watched[watch.aside] = False
        return watched

    # Vectors

    def _rows_in(self, layer: Layer) -> tuple[Array, Array]:
        """Each exact cell with each of its row numbers."""
        labels = unpacked(self._context.read(layer.planes), layer.end, len(self._context.owners))
        rows = np.flatnonzero(layer.exact.take(labels))
        return labels[rows].astype(np.intp), rows

    def _persons_in(self, layer: Layer) -> tuple[Array, Array]:
        cells, rows = self._rows_in(layer)
        persons = self._context.owners[rows]
        return distinct_pairs(cells[persons > 0], persons[persons > 0])

    def _vectors(
        self, layer: Layer, watched: Array, left: Array, known: set[_FigureName]
    ) -> tuple[Array, Vectors]:
        """The exact cells of a layer that have not left before, and their vectors. `known` only saves time."""
        if known.issuperset(self._figures_of(layer, layer.exact)):
            nothing = np.zeros(0, np.int64)
            return nothing, Vectors(nothing, nothing, nothing)
        owners = self._context.owners
        if self._kind.unit == "persons":
            cells, persons = self._persons_in(layer)
            rows = persons - 1
        else:
            cells, rows = self._rows_in(layer)
        coordinates = rows << 32
        if self._kind.unit == "values":
            hashes = np.frombuffer(self._context.read(layer.amounts or self._amounts), "<u4")
            coordinates |= np.pad(hashes, (0, len(owners) - len(hashes)))[rows]
        # Multiples of 2**-25 add up exactly, in any order.
        halves = mixed(coordinates ^ self._salt[1]).view(np.int32) >> 6
        real, imaginary = (np.bincount(cells, halves[half::2], layer.end) / 2.0**25 for half in (0, 1))
        prints = real + 1j * imaginary
        is_new = layer.exact & ~np.isin(prints, left)
        if not (watched.all() and is_new[layer.exact].all()):
            pairs = np.flatnonzero(is_new[cells] & watched[owners[rows]])
            cells, coordinates = cells[pairs], coordinates[pairs]
        figure = (np.cumsum(is_new) - 1).astype(np.int32)[cells]
        return np.flatnonzero(is_new), Vectors(figure, coordinates, prints[is_new])

    # The cache

    def _cached(self) -> _State | None:
        arrays = {} if self._is_fresh else self._store.cached_span(self._name)
        if not arrays:
            return None
        layers, rows, owners_crc = arrays["basis"].tolist()
        if zlib.crc32(self._context.owners[:rows]) != owners_crc:
            return None
        watch = _Watch(float(arrays["share"][0]), arrays["added"], arrays["aside"])
        return _State(Span(*(arrays[name] for name in Span._fields)), watch, layers)

    def _kept(self, state: _State) -> _State:
        if not self._is_fresh:
            owners, watch = self._context.owners, state.watch
            basis = np.array([state.layers, len(owners), zlib.crc32(owners)])
            arrays = {
                "basis": basis,
                "share": np.array([watch.share]),
                "added": watch.added,
                "aside": watch.aside,
            }
            self._store.cache_span(self._name, state.span._asdict() | arrays)
        return state
