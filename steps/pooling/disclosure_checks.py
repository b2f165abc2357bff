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
from msgspec.structs import replace

from comity.protocol.pooling.aggregates import (
    ANSWER_BYTES_MAX,
    FIFTH_EDITION_CAUSES,
    GROUPS_MAX,
    Aggregate,
    AggregateRow,
    Bins,
    Cell,
    Count,
    GroupExpression,
    InexactCause,
    PooledQueryError,
    QueryPlan,
    SiteResponse,
    Sum,
    WithheldCell,
)
from comity.steps.pooling.bin_runs import merge_bins_into_runs
from comity.steps.pooling.count_ranges import round_to_range
from comity.steps.pooling.differencing_check import AggregateCandidate, AggregateRows, DifferencingChecker
from comity.steps.pooling.layers import GROUPS, PERSONS, Array, GroupedRows
from comity.steps.pooling.levels import flag_countable_groups, split_by_value
from comity.steps.pooling.measures import SOLVABLE_VALUES, Measure, flag_dominated_groups
from comity.steps.pooling.response_history import ResponseHistory
from comity.steps.pooling.site_table import SiteTable
from comity.steps.tables.duckdb_types import quote_identifier

WITHHELD_MAX: Final = 200
"""Lines about withheld figures that a site's own people get. The last line of a list that was cut says so."""
_COUNTS: Final = ("rows", "values", "persons")
_REASONS: Final = {
    "threshold": "it is based on too few people",
    "values": (
        "two people dominate the values, nearly all values are equal, a code is rare, or sums of related"
        " measures would reveal a small group"
    ),
    "remainder": "combined with the table total and the other groups, it would reveal a small group",
    "earlier": "combined with earlier responses, it would reveal a small group",
    "memory": "the response history is lost or full, or does not recognize the table",
    "full": "the response history or this response has reached its limit for aggregates of this kind",
}
_FEWER_GROUPS: Final = "Group by fewer keys, use wider bins, or add a filter."


@dataclass(frozen=True, slots=True)
class ResponseDraft:
    """An answer that may leave once the memory has committed `entry`.

    `withheld` has the group, the figure and the reason of all that is not exact. It must stay at the site.
    """

    answer: SiteResponse
    withheld: list[tuple[str, str, str]]
    entry: bytes


def draft_response(
    table: SiteTable, plan: QueryPlan, least: int, memory: ResponseHistory | None, *, let_go: bool = False
) -> ResponseDraft:
    """Answer a plan. Without a usable memory, counts leave as ranges and other figures stay.

    Args:
        let_go: test the figures without earlier answers and the table's total. It changes nothing else.

    Raises:
        QuestionError: a column does not fit the terms, or the answer is too large.
    """
    for name in (table.terms.person, *plan.columns):
        if name in table.misfits:
            raise PooledQueryError(
                f"The site cannot provide column {name!r}. Remove it from the query, or query other sites."
            )
    least = max(least, table.terms.least_group)
    checker, totals = (
        _create_differencing_checker(table, memory, least, let_go=let_go),
        _GroupRows(table, table.all_rows),
    )
    groupings: dict[tuple[str, tuple[GroupExpression, ...]], _Grouping] = {}
    figures: list[_AggregateBuilder] = []
    for part in (plan, *plan.parts):
        if (part.where, part.groups) not in groupings:
            groupings[part.where, part.groups] = _Grouping(table, part, totals, least)
        figures.append(
            _AggregateBuilder(table, part, groupings[part.where, part.groups], totals, least, checker)
        )
    if checker is not None:
        checker.check_candidates([claim for part in figures for claim in part.claims.values()])
    rows, *parts = (part.build_rows() for part in figures)
    no_others = table.terms.zeros and not figures[0].grouping.small
    answer = SiteResponse(
        plan, least, rows, no_others, tuple(parts), one_row_each=table.rows == table.persons
    )
    if len(msgspec.json.encode(answer)) > ANSWER_BYTES_MAX:
        raise PooledQueryError(f"The response exceeds {ANSWER_BYTES_MAX:,} bytes. {_FEWER_GROUPS}")
    inexact = map(_describe_inexact_cells, (answer, *map(answer.get_part_response, range(len(parts)))))
    small_groups = (
        (_format_group_label(label), "all aggregates", f"withheld: the group has fewer than {least} people")
        for grouping in groupings.values()
        for label in grouping.small
    )
    withheld = list(islice(chain(*inexact, small_groups), WITHHELD_MAX + 1))
    if len(withheld) > WITHHELD_MAX:
        withheld[WITHHELD_MAX - 1 :] = [("other groups", "other aggregates", "list truncated")]
    return ResponseDraft(answer, withheld, checker.encode_history_entry() if checker else b"")


def downgrade_to_fifth_edition(answer: SiteResponse) -> SiteResponse:
    """The same answer with only those causes and fields that Comity 0.4 reads."""

    def downgrade_cell(cell: Any) -> Any:
        if isinstance(cell, Bins):
            return Bins(tuple((last, downgrade_cell(count)) for last, count in cell.runs))
        if isinstance(cell, Sum):
            return cell
        return replace(cell, cause=FIFTH_EDITION_CAUSES.get(cell.cause, cell.cause))

    rows = tuple(AggregateRow(row.group, tuple(map(downgrade_cell, row.cells))) for row in answer.rows)
    # Only a later release asks for parts.
    return answer if answer.parts else replace(answer, rows=rows, one_row_each=False)


def _create_differencing_checker(
    table: SiteTable, memory: ResponseHistory | None, least: int, *, let_go: bool
) -> DifferencingChecker | None:
    if memory is None or table.numbering is None:
        return None
    if not memory.has_ledger(table.numbering.memory, table.numbering.ledger):
        return None
    return (
        None if memory.is_full else DifferencingChecker(table, table.numbering, memory, least, let_go=let_go)
    )


def _select_listed_groups(groups: GroupedRows, is_listed: Array) -> GroupedRows:
    """The listed groups, numbered without gaps."""
    if is_listed[1:].all():
        return groups
    kept, end = groups.filter_rows(groups.broadcast_to_rows(is_listed)), int(is_listed.sum()) + 1
    return GroupedRows(
        kept.rows,
        kept.broadcast_to_rows(np.cumsum(is_listed).astype(np.min_scalar_type(end))),
        kept.person,
        end,
    )


class _GroupRows:
    """Rows in their groups, and those of them that are behind the figures of a column."""

    def __init__(self, table: SiteTable, cells: GroupedRows) -> None:
        self._table, self.cells = table, cells
        self._behind = {"": cells}

    def get_non_null_rows(self, column: str) -> GroupedRows:
        if column not in self._behind:
            cells, is_person = self.cells, column == self._table.terms.person
            self._behind[column] = cells.filter_rows(
                cells.person > 0 if is_person else self._table.filled[column][cells.rows]
            )
        return self._behind[column]


class _Grouping:
    """The groups of a plan that have enough persons, with their `labels`. `small` are the labels of some others."""

    def __init__(self, table: SiteTable, plan: QueryPlan, totals: _GroupRows, least: int) -> None:
        groups, texts = table.filter_and_group(plan)
        is_listed = groups.person_counts >= least
        listed, small = np.flatnonzero(is_listed), np.flatnonzero(~is_listed & (groups.sizes > 0))
        if len(listed) > GROUPS_MAX:
            raise PooledQueryError(f"The response has more than {GROUPS_MAX:,} groups. {_FEWER_GROUPS}")
        self.groups = (
            totals
            if groups is totals.cells and len(listed)
            else _GroupRows(table, _select_listed_groups(groups, is_listed))
        )
        self.labels, self.small = (
            _build_group_labels(groups, texts, listed),
            _build_group_labels(groups, texts, small[: WITHHELD_MAX + 1]),
        )


class _AggregateBuilder:
    """The cells of each figure of a plan, by the numbers of the listed groups.

    A cell is withheld until it has passed the thresholds here, and its claim has passed the rule against subtraction.
    """

    def __init__(
        self,
        table: SiteTable,
        plan: QueryPlan,
        grouping: _Grouping,
        totals: _GroupRows,
        least: int,
        checker: DifferencingChecker | None,
    ) -> None:
        self._table, self._plan, self.grouping, self._totals = table, plan, grouping, totals
        self._groups = grouping.groups
        self._least, self._checker = least, checker
        self._cells: dict[Aggregate, list[Cell]] = {
            figure: [WithheldCell("threshold")] * self._groups.cells.end for figure in plan.figures
        }
        self.claims: dict[Aggregate, AggregateCandidate] = {}
        for figure in plan.figures:
            behind = self._groups.get_non_null_rows(figure.column)
            passes = behind.person_counts >= least
            if table.terms.zeros:
                self._set_cells(figure, behind.sizes == 0, self._build_zero_cell(figure))
            if not passes.any():
                continue
            if checker is None:
                self._fill_cells_without_history(figure, passes)
            elif figure.kind != "squares":
                self.claims[figure] = self._build_candidate(figure, passes)
        if checker is not None:
            self._reject_code_revealing_groups(checker)
            for figure in (figure for figure in plan.figures if figure.kind == "squares"):
                if of_sum := self.claims.get(Aggregate("sum", figure.column)):
                    self.claims[figure] = self._build_squares_candidate(
                        table.measures[figure.column], of_sum.exact
                    )

    def build_rows(self) -> tuple[AggregateRow, ...]:
        """The rows of the answer, once the claims are settled."""
        for figure, claim in self.claims.items():
            behind = self._groups.get_non_null_rows(figure.column)
            if figure.kind == "squares":
                continue
            if figure.kind in _COUNTS:
                self._add_counts(figure, claim)
                continue
            for cell, cause in claim.causes.items():
                self._withhold_cells(figure, np.arange(behind.end) == cell, cause)
            if not claim.exact.any():
                continue
            if figure.kind == "sum":
                self._add_sums(figure, behind, claim.exact)
                continue
            measure, leaving = (
                self._table.measures[figure.column],
                behind.filter_rows(behind.broadcast_to_rows(claim.exact)),
            )
            for cell, runs in merge_bins_into_runs(measure, leaving, self._least).items():
                self._cells[figure][cell] = runs
        return tuple(
            AggregateRow(label, tuple(self._cells[figure][cell] for figure in self._plan.figures))
            for cell, label in enumerate(self.grouping.labels, 1)
        )

    def _set_cells(self, figure: Aggregate, is_chosen: Array, content: Cell) -> None:
        for cell in _list_true_indexes(is_chosen):
            self._cells[figure][cell] = content

    def _withhold_cells(self, figure: Aggregate, is_chosen: Array, cause: InexactCause) -> None:
        """Squares never leave without their sum."""
        self._set_cells(figure, is_chosen, WithheldCell(cause))
        if figure.kind == "sum" and Aggregate("squares", figure.column) in self._cells:
            self._set_cells(Aggregate("squares", figure.column), is_chosen, WithheldCell(cause))

    def _build_zero_cell(self, figure: Aggregate) -> Cell:
        column = self._table.terms.find_column(figure.column)
        if column and figure.kind == "bins":
            return Bins(((len(column.edges), _build_count(0, 0)),))
        return _build_count(0, 0) if figure.kind in _COUNTS else Sum("0", "0")

    def _count_by_group(self, figure: Aggregate) -> list[int]:
        behind = self._groups.get_non_null_rows(figure.column)
        counts: list[int] = (behind.person_counts if figure.kind == "persons" else behind.sizes).tolist()
        return counts

    def _fill_cells_without_history(self, figure: Aggregate, passes: Array) -> None:
        if figure.kind not in _COUNTS:
            self._set_cells(figure, passes, WithheldCell("memory"))
            return
        counts = self._count_by_group(figure)
        for cell in _list_true_indexes(passes):
            self._cells[figure][cell] = _build_count(
                *round_to_range(counts[cell], self._least, self._least, "memory")
            )

    def _build_candidate(self, figure: Aggregate, passes: Array) -> AggregateCandidate:
        """A figure passes with its group, and then in its own span. A count of a key's values is a group itself."""
        behind, all_rows = self._groups.get_non_null_rows(figure.column), self._totals.cells
        group, measure = (
            AggregateRows(GROUPS, self._groups.cells, all_rows),
            self._table.measures.get(figure.column),
        )
        if figure.kind == "persons":
            return AggregateCandidate([group, AggregateRows(PERSONS, behind, all_rows)], passes)
        if measure is None:
            return AggregateCandidate([AggregateRows(GROUPS, behind, all_rows)], passes)
        total = self._totals.get_non_null_rows(figure.column)
        claim = AggregateCandidate(
            [group, AggregateRows(measure.get_aggregate_kind("sum"), behind, total, measure.hashes)], passes
        )
        if figure.kind != "sum":
            return claim
        claim.sum_of = figure.column, claim.bases[-1]
        is_telling = self._flag_revealing_sums(measure, behind)
        if measure.is_category:
            # The sum and variance of codes follow from the count of each code, so those counts have to pass.
            levels = split_by_value(measure, behind)
            is_telling |= levels.flag_rare(self._least)
            claim.bases.insert(1, AggregateRows(GROUPS, levels.cells, all_rows, parent=levels.parent))
        if measure.is_unusual is not None:
            unusual, of_all = (cells.filter_rows(measure.is_unusual[cells.rows]) for cells in (behind, total))
            is_telling |= (unusual.sizes > 0) & (unusual.person_counts < self._least)
            claim.bases.append(
                AggregateRows(measure.get_aggregate_kind("unusual"), unusual, of_all, measure.hashes)
            )
        self._withhold_cells(figure, passes & is_telling, "values")
        claim.exact &= ~is_telling
        return claim

    def _build_squares_candidate(self, measure: Measure, passes: Array) -> AggregateCandidate:
        """Return the checks that squares need in addition to those of their sum."""
        behind, total = (
            groups.get_non_null_rows(measure.column.name) for groups in (self._groups, self._totals)
        )
        claim = AggregateCandidate([], passes & ~flag_countable_groups(measure, behind, self._least))
        if len(measure.frequencies) <= SOLVABLE_VALUES and not measure.is_category:
            levels = split_by_value(measure, behind)
            claim.bases.append(
                AggregateRows(
                    measure.get_aggregate_kind("levels"), levels.cells, total, measure.hashes, levels.parent
                )
            )
        return claim

    def _reject_code_revealing_groups(self, checker: DifferencingChecker) -> None:
        for measure in filter(None, map(self._table.measures.get, self._plan.columns)):
            if self.claims and self._is_used_in_filter_or_grouping(measure) and measure.is_category:
                is_solving = checker.flag_code_revealing_groups(measure, self._groups.cells)
                for claim in self.claims.values():
                    claim.reject_groups(is_solving, "earlier")

    def _is_used_in_filter_or_grouping(self, measure: Measure) -> bool:
        expressions = (self._plan.where, *(group.sql for group in self._plan.groups))
        return any(quote_identifier(measure.column.name) in sql for sql in expressions)

    def _flag_revealing_sums(self, measure: Measure, behind: GroupedRows) -> Array:
        if measure.has_two_values:
            return np.ones(behind.end, bool)
        is_telling = flag_dominated_groups(behind, measure.values[behind.rows], zeros=self._table.terms.zeros)
        if measure.column.key or self._is_used_in_filter_or_grouping(measure):
            is_telling |= flag_countable_groups(measure, behind, self._least)
        return is_telling

    def _add_counts(self, figure: Aggregate, claim: AggregateCandidate) -> None:
        counts = self._count_by_group(figure)
        for cell in _list_true_indexes(claim.exact):
            self._cells[figure][cell] = _build_count(counts[cell], counts[cell])
        if self._checker:
            for cell, bounds in self._checker.compute_fallback_ranges(claim).items():
                self._cells[figure][cell] = _build_count(*bounds)

    def _add_sums(self, figure: Aggregate, behind: GroupedRows, leaves: Array) -> None:
        measure = self._table.measures[figure.column]
        totals = measure.compute_sums(behind)
        for cell in _list_true_indexes(leaves):
            self._cells[figure][cell] = Sum(measure.format_sum(totals[cell]), str(behind.sizes[cell]))
        if (of_squares := Aggregate("squares", figure.column)) in self._cells:
            squares = measure.compute_squared_deviations(behind, totals)
            is_spread = leaves & ~flag_dominated_groups(behind, squares, zeros=self._table.terms.zeros)
            self._set_cells(of_squares, leaves, WithheldCell("values"))
            texts = measure.format_sums_of_squares(behind, squares)
            for cell in _list_true_indexes(is_spread & self.claims[of_squares].exact):
                self._cells[of_squares][cell] = Sum(texts[cell], str(behind.sizes[cell]))


def _list_true_indexes(is_chosen: Array) -> list[int]:
    numbers: list[int] = np.flatnonzero(is_chosen).tolist()
    return numbers


def _build_count(low: int, high: int | None, cause: InexactCause = "") -> Count:
    return Count(str(low), None if high is None else str(high), cause)


def _build_group_labels(groups: GroupedRows, texts: list[Any], cells: Array) -> list[tuple[str | None, ...]]:
    parts = [part.take(groups.rows[groups.bounds[cells]]).to_pylist() for part in texts]
    return [tuple(part[place] for part in parts) for place in range(len(cells))]


def _format_group_label(label: tuple[str | None, ...]) -> str:
    return ", ".join("missing" if text is None else text for text in label) or "all rows"


def _describe_inexact_cells(answer: SiteResponse) -> Iterator[tuple[str, str, str]]:
    for row in answer.rows:
        for figure, cell in zip(answer.plan.figures, row.cells, strict=True):
            if isinstance(cell, Count | WithheldCell) and cell.cause:
                name = f"{figure.kind} of {figure.column}" if figure.column else figure.kind
                fate = "reported as a range" if isinstance(cell, Count) else "withheld"
                yield _format_group_label(row.group), name, f"{fate}: {_REASONS[cell.cause]}"
