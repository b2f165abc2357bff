"""Applies the rule against subtraction to all figures of one answer, and makes the answer's entry for the memory."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from comity.protocol.pooling.figures import Cause
from comity.steps.pooling.cell_ranges import ranges_of
from comity.steps.pooling.layers import GROUPS, Array, Cells, Kind, Layer, Range, np, packed
from comity.steps.pooling.memory import Entry, Memory, Numbering
from comity.steps.pooling.site_table import SiteTable
from comity.steps.pooling.span_cache import Spans
from comity.steps.pooling.spans import Verdict

_SIMILAR: Final = 1.5
_FIRST: Final = 2**62
"""The precedence of a table's total."""


@dataclass(frozen=True, eq=False, slots=True)
class Basis:
    """The rows behind a figure in one span. `total` has the same rows of the whole table, in one cell."""

    kind: Kind
    cells: Cells
    total: Cells
    amounts: bytes = b""


@dataclass(eq=False, slots=True)
class Claim:
    """A figure that has to pass in each of some spans. Its cells that are not `exact` any more get `causes`."""

    bases: list[Basis]
    exact: Array
    causes: dict[int, Cause] = field(default_factory=dict[int, Cause])


class Checker:
    """Tests the figures of one answer. With `let_go`, neither earlier answers nor the table's total count."""

    def __init__(
        self, table: SiteTable, numbering: Numbering, memory: Memory, least: int, *, let_go: bool
    ) -> None:
        self._table, self._memory, self._let_go = table, memory, let_go
        self._entry = Entry(
            memory.name, numbering.ledger, numbering.person, least, memory.latest, let_go, [], {}, True
        )
        self._context = memory.context(self._entry)
        memory.drafted_spans.clear()
        self._planes: dict[Cells, Layer] = {}
        self._amounts: dict[bytes, bytes] = {b"": b""}

    def entry(self) -> bytes:
        return self._memory.encoded(self._entry)

    def settle(self, claims: Sequence[Claim]) -> None:
        """Test the claims, their groups first. Except for a total, a figure is recorded in all its spans or in none."""
        kinds = dict.fromkeys(basis.kind for claim in claims for basis in claim.bases)
        totals = {GROUPS: self._test(GROUPS, claims, with_total=not self._let_go)}
        # The total of any other span has the total of the rows as its group.
        totals |= {
            kind: self._test(kind, claims, with_total=bool(totals[GROUPS]))
            for kind in kinds
            if kind != GROUPS
        }
        for kind, total in totals.items():
            self._entry.layers.extend([*total, *self._exact_layers(kind, claims).values()])

    def ranges(self, claim: Claim) -> dict[int, Range]:
        """The ranges for the cells of a count that are not exact."""
        if not claim.causes:
            return {}
        layer = self._layer(claim.bases[-1], np.zeros_like(claim.exact))
        earlier = [] if self._let_go else self._memory.layers(self._entry.ledger)
        ranges = ranges_of(layer, claim.causes, [*earlier, *self._entry.layers], self._context)
        self._entry.layers.append(replace(layer, ranges=ranges))
        return ranges

    def _test(self, kind: Kind, claims: Sequence[Claim], *, with_total: bool) -> list[Layer]:
        """Test all cells in one span, the largest first. Returns the layer of the table's total if that has passed."""
        layers = self._exact_layers(kind, claims)
        if not layers:
            return []
        basis = next(basis for claim in claims for basis in claim.bases if basis.kind == kind)
        total = self._layer(
            Basis(kind, basis.total, basis.total, basis.amounts), np.array([False, with_total])
        )
        # If the total is asked for, it stands only once.
        tried = {basis.total: total} | layers
        precedence = [np.full(2, _FIRST), *(_precedence(cells, claims) for cells in list(tried)[1:])]

        def spans(*, is_fresh: bool) -> Spans:
            return Spans(self._memory, self._context, kind, total.amounts, is_fresh=is_fresh)

        earlier = spans(is_fresh=self._let_go)
        verdicts = alone = earlier.verdicts(list(tried.values()), precedence)
        places = {cells: place for place, cells in enumerate(tried) if cells in layers}
        is_refused = any((verdicts[place] == Verdict.ISOLATES).any() for place in places.values())
        if is_refused and not earlier.is_empty:
            alone = spans(is_fresh=True).verdicts(list(tried.values()), precedence)
        for claim in (claim for claim in claims if claim.exact.any()):
            for place in (places[basis.cells] for basis in claim.bases if basis.kind == kind):
                for cell in np.flatnonzero(claim.exact & (verdicts[place] > 0)).tolist():
                    claim.exact[cell] = False
                    claim.causes[cell] = _cause(verdicts[place][cell], alone[place][cell])
        return [total] if total.exact[1] and verdicts[0][1] == Verdict.PASSES else []

    def _exact_layers(self, kind: Kind, claims: Sequence[Claim]) -> dict[Cells, Layer]:
        exact: dict[Cells, tuple[Basis, Array]] = {}
        for claim in (claim for claim in claims if claim.exact.any()):
            for basis in (basis for basis in claim.bases if basis.kind == kind):
                exact[basis.cells] = basis, claim.exact | exact.get(basis.cells, (basis, False))[1]
        return {cells: self._layer(basis, shown) for cells, (basis, shown) in exact.items()}

    def _layer(self, basis: Basis, exact: Array) -> Layer:
        cells, table = basis.cells, self._table
        if cells not in self._planes:
            labels = np.zeros(len(self._context.owners), cells.cell.dtype)
            labels[table.numbers[cells.rows]] = cells.cell
            totals = np.array(
                [cells.sizes, cells.sizes, cells.reduce(table.mixed_numbers[cells.rows])], "<i8"
            )
            planes = self._store_array(packed(labels, cells.end))
            self._planes[cells] = Layer((), "rows", planes, b"", totals.tobytes(), b"", bytes(cells.end), {})
        if basis.amounts not in self._amounts:
            self._amounts[basis.amounts] = self._store_array(basis.amounts)
        plain = self._planes[cells]
        counts = cells.persons if basis.kind.unit == "persons" else plain.sizes
        return replace(
            plain,
            families=basis.kind.families,
            unit=basis.kind.unit,
            amounts=self._amounts[basis.amounts],
            totals=np.array([plain.sizes, counts, plain.checksums], "<i8").tobytes(),
            shown=exact.tobytes(),
        )

    def _store_array(self, array: bytes) -> bytes:
        name = hashlib.sha256(array).digest()
        self._entry.arrays[name] = array
        return name


def _precedence(cells: Cells, claims: Sequence[Claim]) -> Array:
    """The persons of each cell. The smallest similar groups of a measure count as equal, so sites lose the same one."""
    persons = cells.persons
    if not any(claim.bases[0].cells is cells for claim in claims if claim.bases[-1].amounts):
        return persons
    is_similar = persons <= _SIMILAR * persons[persons > 0].min()
    return np.where(is_similar, persons[is_similar].max(), persons)


def _cause(verdict: int, without_earlier_answers: int) -> Cause:
    if verdict == Verdict.FULL:
        return "full"
    return "remainder" if without_earlier_answers == Verdict.ISOLATES else "earlier"
