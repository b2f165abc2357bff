"""Choose the cells of a site's answer that conflicts turn into ranges or withhold, and the bounds of the ranges."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence

import numpy as np
from msgspec.structs import replace

from comity.steps.pooling.differences import Candidate, Comparison, Conflict, inner_conflicts
from comity.steps.pooling.layers import Array, Cells, Layer, Range, Unit, packed
from comity.steps.pooling.memory import Entry, Memory, Numbering
from comity.steps.pooling.site_table import SiteTable


class Checker:
    """Compares each figure of one answer with earlier answers, and with the answer's figures before it."""

    def __init__(
        self, table: SiteTable, numbering: Numbering, memory: Memory, least: int, *, let_go: bool
    ) -> None:
        self.table, self.least = table, least
        self._memory = memory
        self._entry = Entry(
            memory.name, numbering.ledger, numbering.person, least, memory.latest, let_go, [], {}
        )
        self._context = memory.context(self._entry)
        self._earlier = [] if let_go else memory.layers(numbering.ledger)
        self._plain_layers: list[tuple[Cells, Layer]] = []

    def entry(self) -> bytes:
        return self._memory.encoded(self._entry)

    def layer(
        self, cells: Cells, exact: Array, families: tuple[str, ...], unit: Unit, amounts: bytes = b""
    ) -> Layer:
        """The layer of some cells, of which those in `exact` pass the thresholds."""
        plain = next((layer for known, layer in self._plain_layers if known is cells), None)
        if plain is None:
            labels = np.zeros(len(self._context.owners), cells.cell.dtype)
            labels[self.table.numbers[cells.rows]] = cells.cell
            totals = [cells.sizes, cells.persons, cells.reduce(self.table.mixed_numbers[cells.rows])]
            sampled, rows = cells.sample(self.least)
            sample = np.array([sampled, self.table.numbers[rows]], "<i4").tobytes()
            planes = self._store_array(packed(labels, cells.end))
            plain = Layer(
                (), "persons", planes, b"", np.array(totals, "<i8").tobytes(), sample, bytes(cells.end), {}
            )
            self._plain_layers.append((cells, plain))
        counts = plain.counts if unit == "persons" else plain.sizes
        return replace(
            plain,
            families=families,
            unit=unit,
            amounts=amounts and self._store_array(amounts),
            totals=np.array([plain.sizes, counts, plain.checksums], "<i8").tobytes(),
            shown=exact.tobytes(),
        )

    def conflicts(self, layer: Layer) -> list[Conflict]:
        """The conflicts among the cells that a layer would give exactly."""
        comparisons = self._comparisons(Candidate(layer, self._context))
        conflicts = [conflict for comparison in comparisons for conflict in comparison.conflicts(layer.exact)]
        return _open_conflicts(conflicts, layer.exact, self._left_exact_before(layer))

    def settle(self, layers: Sequence[Layer], *, as_ranges: bool) -> dict[int, Range]:
        """The cells of one figure that cannot be exact. The first layer has all its cells, and the others have some."""
        candidates = [Candidate(layer, self._context) for layer in layers if layer.exact.any()]
        if not candidates:
            return {}
        compared = [
            (new.layer, self._comparisons(new), self._left_exact_before(new.layer)) for new in candidates
        ]
        counts, known = layers[0].counts, compared[0][2]
        conflicts = _open_conflicts(
            [*self._ranges_of_same_rows(layers[0]), *inner_conflicts(candidates[0])], layers[0].exact, known
        )
        # A range goes to the first large count, so that sites blur the same group and the choice shows no order.
        # A figure that stays is missed least in a small group.
        preference = (np.minimum(counts, 4 * self.least) if as_ranges else -counts) - known * 2 * counts.max()
        while True:
            blurred = _cells_to_blur(conflicts, lambda cell: int(preference[cell]))
            before = len(conflicts)
            for layer, comparisons, is_known in compared:
                exact = _without(layer.exact, list(blurred))
                for comparison in comparisons:
                    conflicts += _open_conflicts(comparison.conflicts(exact), exact, is_known)
            if len(conflicts) == before:
                break
        if as_ranges and blurred:
            totals = [cells for comparison in compared[0][1] for cells in comparison.known_totals()]
            _add_complements(blurred, totals, known, preference)
        ranges = {
            cell: self._range(cell, int(counts[cell]), conflict) for cell, conflict in sorted(blurred.items())
        }
        for layer in layers:
            own = {cell: bounds for cell, bounds in ranges.items() if layer.exact[cell]} if as_ranges else {}
            self.keep(replace(layer, shown=_without(layer.exact, list(ranges)).tobytes(), ranges=own))
        return ranges

    def keep(self, layer: Layer) -> None:
        """Note that a layer leaves with this answer."""
        if layer.exact.any() or layer.ranges:
            self._entry.layers.append(layer)

    def _store_array(self, array: bytes) -> bytes:
        name = hashlib.sha256(array).digest()
        self._entry.arrays[name] = array
        return name

    def _comparisons(self, new: Candidate) -> list[Comparison]:
        own = filter(new.layer.is_comparable, self._entry.layers)
        earlier = filter(new.layer.is_comparable, self._earlier)
        comparisons = [Comparison(new, old, "threshold") for old in own]
        return comparisons + [Comparison(new, old, "earlier") for old in earlier]

    def _ranges_of_same_rows(self, new: Layer) -> Iterator[Conflict]:
        """The number of values behind a sum must not state a count that has left as a range, in any family."""
        cells = {mark: cell for cell, mark in enumerate(new.marks.tolist())}
        for old in (*self._earlier, *self._entry.layers):
            for ranged, (low, high, cause) in old.ranges.items():
                if cell := cells.get(int(old.marks[ranged])):
                    count = int(new.counts[cell])
                    yield Conflict((cell,), low - count, high and high - count, cause, is_inherited=True)

    def _left_exact_before(self, new: Layer) -> Array:
        """Whether each cell has left exact before. A range would hide nothing of such a cell."""
        layers = (old for old in (*self._earlier, *self._entry.layers) if old.is_comparable(new))
        marks = [old.marks[old.exact] for old in layers]
        return np.isin(new.marks, np.concatenate([np.zeros(0, np.int64), *marks]))

    def _range(self, cell: int, count: int, conflict: Conflict) -> Range:
        below, above = _offsets(conflict, mirrored=cell == conflict.subtracted)
        low = self.least if below is None else max(self.least, count + below)
        return low, None if above is None else max(low + 1, count + above), conflict.cause


def _without(exact: Array, cells: list[int]) -> Array:
    exact = exact.copy()
    exact[cells] = False
    return exact


def _open_conflicts(conflicts: list[Conflict], exact: Array, known: Array) -> list[Conflict]:
    """The conflicts among exact cells. Cells that have all left exact before inherit no range."""
    return [
        conflict
        for conflict in conflicts
        if all(exact[cell] for cell in conflict.cells)
        if not (conflict.is_inherited and all(known[cell] for cell in conflict.cells))
    ]


def _offsets(conflict: Conflict, *, mirrored: bool) -> tuple[int | None, int | None]:
    if mirrored:
        return conflict.high and -conflict.high, conflict.low and -conflict.low
    return conflict.low, conflict.high


def _cells_to_blur(conflicts: list[Conflict], preference: Callable[[int], int]) -> dict[int, Conflict]:
    """Cells that end all conflicts, each with a conflict that it ends alone.

    A range follows from the other cells of its conflict. It would reveal one of them that is blurred, too.
    """
    ordered = sorted(
        dict.fromkeys(conflicts), key=lambda conflict: (len(conflict.cells), not conflict.is_inherited)
    )
    ends: dict[int, list[Conflict]] = {}
    for conflict in ordered:
        if ends.keys().isdisjoint(conflict.cells):
            ends[max(conflict.cells, key=preference)] = []
    blurred_in = Counter[Conflict]()
    for conflict in ordered:
        for cell in ends.keys() & conflict.cells:
            ends[cell].append(conflict)
            blurred_in[conflict] += 1
    for cell, ended in list(ends.items()):
        if all(blurred_in[conflict] > 1 for conflict in ended):
            blurred_in.subtract(ends.pop(cell))
    return {cell: min(ended, key=blurred_in.__getitem__) for cell, ended in ends.items()}


def _add_complements(
    blurred: dict[int, Conflict], totals: list[tuple[int, ...]], known: Array, preference: Array
) -> None:
    """Blur a second cell if a known total, less the exact cells, would give the only blurred cell."""
    relied_on = {cell for conflict in blurred.values() for cell in conflict.cells}
    for cells in sorted(totals, key=len):
        ranged = [cell for cell in cells if cell in blurred]
        free = [cell for cell in cells if cell not in relied_on if not known[cell]]
        if len(ranged) == 1 and free:
            first = blurred[ranged[0]]
            offsets = _offsets(first, mirrored=ranged[0] != first.subtracted)
            blurred[max(free, key=lambda cell: preference[cell])] = Conflict(cells, *offsets, first.cause)
            relied_on.update(cells)
