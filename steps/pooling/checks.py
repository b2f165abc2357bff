"""Draft a site's answer: compute each figure of a plan, and let it leave only if it passes every check.

Spec: docs/spec/pooling.md.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any, Final

import msgspec
import numpy as np

from comity.protocol.pooling.figures import (
    ANSWER_BYTES_MAX,
    GROUPS_MAX,
    Answer,
    Bins,
    Cell,
    Count,
    Figure,
    Plan,
    QuestionError,
    Row,
    Sum,
    Withheld,
)
from comity.steps.pooling.bin_runs import bin_runs
from comity.steps.pooling.cell_ranges import Checker
from comity.steps.pooling.layers import COUNTS, Array, Cells, Layer, Range, Unit
from comity.steps.pooling.measures import Measure, is_dominated
from comity.steps.pooling.memory import Memory
from comity.steps.pooling.site_table import SiteTable
from comity.steps.tables.duckdb_types import quoted
from comity.steps.tables.pandas_types import pd

WITHHELD_MAX: Final = 200
"""Lines about withheld figures that a site's own people get. The last line of a list that was cut says so."""
_SOLVABLE_VALUES: Final = 3
"""A count, a sum and a sum of squares tell how often each of so many known values occurs."""
_ORDER: Final = ("rows", "values", "persons", "sum", "squares", "bins")
"""If two figures of one answer conflict, the later kind gives way."""
_COUNTS: Final = _ORDER[:3]
_REASONS: Final = {
    "threshold": "too few persons determine it, alone or beside another figure",
    "earlier": "beside an earlier answer, it would reveal a small group",
    "memory": "the memory of earlier answers is lost or full, or does not recognise the table",
}
_FEWER_GROUPS: Final = "group by fewer keys or wider bins, or add a filter"


@dataclass(frozen=True, slots=True)
class Draft:
    """An answer that may leave once the memory has committed `entry`.

    `withheld` has the group, the figure and the reason of all that is not exact. It must stay at the site.
    """

    answer: Answer
    withheld: list[tuple[str, str, str]]
    entry: bytes


def draft_answer(
    table: SiteTable, plan: Plan, least: int, memory: Memory | None, *, let_go: bool = False
) -> Draft:
    """Answer a plan. Without a usable memory, counts leave as ranges and other figures stay.

    Args:
        let_go: skip the comparison with earlier answers. It changes nothing else.

    Raises:
        QuestionError: a column does not fit the terms, or the answer is too large.
    """
    for name in (table.terms.person, *plan.columns):
        if name in table.misfits:
            raise QuestionError(
                f"the site cannot offer the column {name!r}: ask without it, or ask other sites"
            )
    least = max(least, table.terms.least_group)
    groups, texts = table.grouped(plan)
    is_listed = groups.persons >= least
    listed, small = np.flatnonzero(is_listed), np.flatnonzero(~is_listed & (groups.sizes > 0))
    if len(listed) > GROUPS_MAX:
        raise QuestionError(f"the answer has more than {GROUPS_MAX:,} groups: {_FEWER_GROUPS}")
    checker = _checker(table, memory, least, let_go=let_go)
    figures = _Figures(table, plan, _listed_only(groups, is_listed), least, checker)
    for figure in sorted(set(plan.figures), key=lambda figure: (_ORDER.index(figure.kind), figure.column)):
        figures.add(figure)
    rows = tuple(
        Row(label, tuple(figures.cells[figure][cell] for figure in plan.figures))
        for cell, label in enumerate(_labels(groups, texts, listed), 1)
    )
    answer = Answer(plan, least, rows, no_others=table.terms.zeros and not len(small))
    if len(msgspec.json.encode(answer)) > ANSWER_BYTES_MAX:
        raise QuestionError(f"the answer has more than {ANSWER_BYTES_MAX:,} bytes: {_FEWER_GROUPS}")
    small_groups = (
        (_group_text(label), "all figures", f"withheld: the group has fewer than {least} persons")
        for label in _labels(groups, texts, small[: WITHHELD_MAX + 1])
    )
    withheld = list(islice(chain(_inexact_lines(answer), small_groups), WITHHELD_MAX + 1))
    if len(withheld) > WITHHELD_MAX:
        withheld[WITHHELD_MAX - 1 :] = [("further groups", "further figures", "the list ends here")]
    return Draft(answer, withheld, checker.entry() if checker else b"")


def _checker(table: SiteTable, memory: Memory | None, least: int, *, let_go: bool) -> Checker | None:
    if memory is None or table.numbering is None:
        return None
    if not memory.has_ledger(table.numbering.memory, table.numbering.ledger):
        return None
    return None if memory.is_full else Checker(table, table.numbering, memory, least, let_go=let_go)


def _listed_only(groups: Cells, is_listed: Array) -> Cells:
    """The listed groups, numbered without gaps."""
    if is_listed[1:].all():
        return groups
    kept, end = groups.where(groups.spread(is_listed)), int(is_listed.sum()) + 1
    return Cells(
        kept.rows, kept.spread(np.cumsum(is_listed).astype(np.min_scalar_type(end))), kept.person, end
    )


class _Figures:
    """The cells of each figure, by the numbers of the listed groups. A cell is withheld until a check lets it go."""

    def __init__(
        self, table: SiteTable, plan: Plan, groups: Cells, least: int, checker: Checker | None
    ) -> None:
        self._table, self._plan, self._groups = table, plan, groups
        self._least, self._checker = least, checker
        self._behind = {"": groups}
        self.cells: dict[Figure, list[Cell]] = {
            figure: [Withheld("threshold")] * groups.end for figure in plan.figures
        }

    def add(self, figure: Figure) -> None:
        behind, cells = self._rows_behind(figure.column), self.cells[figure]
        passes = behind.persons >= self._least
        if self._table.terms.zeros:
            for cell in _numbers(behind.sizes == 0):
                cells[cell] = self._zero(figure)
        if not passes.any():
            return
        if figure.kind in _COUNTS:
            self._add_count(figure, behind, passes)
        elif self._checker is None:
            for cell in _numbers(passes):
                cells[cell] = Withheld("memory")
        elif figure.kind == "sum":
            self._add_sum(self._checker, figure, behind, passes)
        elif figure.kind == "bins":
            self._add_bins(self._checker, figure, behind, passes)

    def _rows_behind(self, column: str) -> Cells:
        if column not in self._behind:
            groups, is_person = self._groups, column == self._table.terms.person
            self._behind[column] = groups.where(
                groups.person > 0 if is_person else self._table.filled[column][groups.rows]
            )
        return self._behind[column]

    def _zero(self, figure: Figure) -> Cell:
        column = self._table.terms.column(figure.column)
        if column and figure.kind == "bins":
            return Bins(((len(column.edges), _exact(0)),))
        return _exact(0) if figure.kind in _COUNTS else Sum("0", "0")

    def _add_count(self, figure: Figure, behind: Cells, passes: Array) -> None:
        checker, measure = self._checker, self._table.measures.get(figure.column)
        counts: list[int] = (behind.persons if figure.kind == "persons" else behind.sizes).tolist()
        ranges: dict[int, Range]
        if checker is None:
            lows = (count - count % self._least for count in counts)
            ranges = {cell: (low, low + self._least, "memory") for cell, low in enumerate(lows)}
        else:
            families = (*measure.families("sum"), *measure.families("bins")) if measure else ()
            unit: Unit = "values"
            if measure is None or measure.column.key:
                families, unit = (COUNTS, *families), "persons" if figure.kind == "persons" else "rows"
            ranges = checker.settle([checker.layer(behind, passes, families, unit)], as_ranges=True)
        for cell in _numbers(passes):
            low, high, cause = ranges.get(cell) or (counts[cell], counts[cell], "")
            self.cells[figure][cell] = Count(str(low), None if high is None else str(high), cause)

    def _add_sum(self, checker: Checker, figure: Figure, behind: Cells, passes: Array) -> None:
        """Add a sum, and its squares if the plan has them. Squares never leave without their sum."""
        measure, zeros = self._table.measures[figure.column], self._table.terms.zeros
        if measure.has_two_values:
            return
        passes &= ~is_dominated(behind, measure.values[behind.rows], zeros=zeros)
        expressions = (self._plan.where, *(group.sql for group in self._plan.groups))
        if any(quoted(figure.column) in sql for sql in expressions):
            passes &= ~self._counts_a_rare_value(measure, behind)
        layers: list[Layer] = []
        if measure.is_unusual is not None:
            unusual = behind.where(measure.is_unusual[behind.rows])
            passes &= (unusual.sizes == 0) | (unusual.persons >= self._least)
            families = measure.families("unusual") + ((COUNTS,) if measure.column.key else ())
            layers.append(
                checker.layer(unusual, passes & (unusual.sizes > 0), families, "values", measure.hashes)
            )
        layer = checker.layer(behind, passes, measure.families("sum"), "values", measure.hashes)
        held = checker.settle([layer, *layers], as_ranges=False)
        totals = measure.totals(behind)
        outcomes = [(figure, passes, list(map(measure.total_text, totals)))]
        if (of_squares := Figure("squares", figure.column)) in self.cells:
            squares = measure.squared_deviations(behind, totals)
            is_spread = passes & ~is_dominated(behind, squares, zeros=zeros)
            outcomes.append((of_squares, is_spread, measure.squares_texts(behind, squares)))
        for outcome, leaves, texts in outcomes:
            for cell in _numbers(leaves):
                self.cells[outcome][cell] = Sum(texts[cell], str(behind.sizes[cell]))
            for cell, (_, _, cause) in held.items():
                self.cells[outcome][cell] = Withheld(cause)

    def _counts_a_rare_value(self, measure: Measure, behind: Cells) -> Array:
        """For each group, whether its sum tells how often a rare value occurs, as that of the ages 40 and 99 would."""
        codes, distinct = pd.factorize(measure.values[behind.rows])
        slots, pairs = pd.factorize(behind.cell.astype(np.int64) * len(distinct) + codes)
        persons = Cells.ordered(behind.rows, slots, behind.person, len(pairs)).persons
        groups = pairs // len(distinct)
        has_rare = np.bincount(groups[persons < self._least], minlength=behind.end) > 0
        return has_rare & (np.bincount(groups, minlength=behind.end) <= _SOLVABLE_VALUES)

    def _add_bins(self, checker: Checker, figure: Figure, behind: Cells, passes: Array) -> None:
        measure = self._table.measures[figure.column]
        # If a few values were corrected, the merged runs would show their bins.
        layer = checker.layer(behind, passes, measure.families("bins"), "values", measure.hashes)
        held = checker.settle([layer], as_ranges=False)
        for cell, (_, _, cause) in held.items():
            self.cells[figure][cell], passes[cell] = Withheld(cause), False
        if passes.any():
            for cell, runs in bin_runs(checker, measure, behind.where(behind.spread(passes))).items():
                self.cells[figure][cell] = Bins(tuple((last, _exact(count)) for last, count in runs))


def _numbers(is_chosen: Array) -> list[int]:
    numbers: list[int] = np.flatnonzero(is_chosen).tolist()
    return numbers


def _exact(count: int) -> Count:
    return Count(str(count), str(count))


def _labels(groups: Cells, texts: list[Any], cells: Array) -> list[tuple[str | None, ...]]:
    parts = [part.take(groups.rows[groups.bounds[cells]]).to_pylist() for part in texts]
    return [tuple(part[place] for part in parts) for place in range(len(cells))]


def _group_text(label: tuple[str | None, ...]) -> str:
    return ", ".join("missing" if text is None else text for text in label) or "all rows"


def _inexact_lines(answer: Answer) -> Iterator[tuple[str, str, str]]:
    for row in answer.rows:
        for figure, cell in zip(answer.plan.figures, row.cells, strict=True):
            if isinstance(cell, Count | Withheld) and cell.cause:
                name = f"{figure.kind} of {figure.column}" if figure.column else figure.kind
                fate = "a range" if isinstance(cell, Count) else "withheld"
                yield _group_text(row.group), name, f"{fate}: {_REASONS[cell.cause]}"
