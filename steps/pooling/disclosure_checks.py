"""Drafts a site's response to a pooled query, releasing only the aggregates that pass every disclosure check.

The checks are specified in docs/spec/pooling.md.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any, Final

import msgspec
import numpy as np

from comity.protocol.pooling.aggregates import (
    GROUPS_MAX,
    SITE_RESPONSE_BYTES_MAX,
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
from comity.steps.pooling.layers import GROUPS_KIND, PERSONS_KIND, Array, GroupedRows
from comity.steps.pooling.levels import flag_countable_groups, split_by_value
from comity.steps.pooling.measures import SOLVABLE_VALUES, Measure, flag_dominated_groups
from comity.steps.pooling.response_history import ResponseHistory
from comity.steps.pooling.site_table import SiteTable
from comity.steps.tables.duckdb_types import quote_identifier

WITHHELD_LINES_MAX: Final = 200
"""The maximum number of lines about withheld aggregates that the site's own staff are shown. If the list is truncated,
its last line says so.
"""
_COUNT_KINDS: Final = ("rows", "values", "persons")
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
_FEWER_GROUPS_HINT: Final = "Group by fewer keys, use wider bins, or add a filter."


@dataclass(frozen=True, slots=True)
class ResponseDraft:
    """A site's response to a pooled query that has been computed, but may not be sent yet.

    Attributes:
        entry: the data to add to the site's history of released aggregates. It must be committed before the response is
            sent.
        withheld: a (group, aggregate, reason) tuple for each value that is not exact. This list must never be sent
            outside the site.
    """

    response: SiteResponse
    withheld: list[tuple[str, str, str]]
    entry: bytes


def draft_response(
    table: SiteTable,
    plan: QueryPlan,
    min_group_size: int,
    history: ResponseHistory | None,
    *,
    let_go: bool = False,
) -> ResponseDraft:
    """Compute a site's response to a query plan, withholding the aggregates that fail a disclosure check.

    Without a usable response history, counts are reported as ranges and all other aggregates are withheld.

    Args:
        let_go: whether the differencing check ignores earlier responses and the table's total. All other checks still
            apply.

    Raises:
        `PooledQueryError`: if a column doesn't match the table definition, or the response is too large.
    """
    for name in (table.terms.person, *plan.columns):
        if name in table.column_errors:
            raise PooledQueryError(
                f"The site cannot provide column {name!r}. Remove it from the query, or query other sites."
            )
    min_group_size = max(min_group_size, table.terms.least_group)
    checker = _create_differencing_checker(table, history, min_group_size, ignore_history=let_go)
    totals = _GroupRows(table, table.all_rows)
    groupings: dict[tuple[str, tuple[GroupExpression, ...]], _Grouping] = {}
    builders: list[_AggregateBuilder] = []
    for part in (plan, *plan.parts):
        if (part.where, part.groups) not in groupings:
            groupings[part.where, part.groups] = _Grouping(table, part, totals, min_group_size)
        builders.append(
            _AggregateBuilder(
                table, part, groupings[part.where, part.groups], totals, min_group_size, checker
            )
        )
    if checker is not None:
        checker.check_candidates([candidate for part in builders for candidate in part.candidates.values()])
    rows, *parts = (part.build_rows() for part in builders)
    no_others = table.terms.zeros and not builders[0].grouping.small
    response = SiteResponse(
        plan, min_group_size, rows, no_others, tuple(parts), one_row_each=table.rows == table.persons
    )
    if len(msgspec.json.encode(response)) > SITE_RESPONSE_BYTES_MAX:
        raise PooledQueryError(
            f"The response exceeds {SITE_RESPONSE_BYTES_MAX:,} bytes. {_FEWER_GROUPS_HINT}"
        )
    inexact = map(_describe_inexact_cells, (response, *map(response.get_part_response, range(len(parts)))))
    small_groups = (
        (
            _format_group_label(label),
            "all aggregates",
            f"withheld: the group has fewer than {min_group_size} people",
        )
        for grouping in groupings.values()
        for label in grouping.small
    )
    withheld = list(islice(chain(*inexact, small_groups), WITHHELD_LINES_MAX + 1))
    if len(withheld) > WITHHELD_LINES_MAX:
        withheld[WITHHELD_LINES_MAX - 1 :] = [("other groups", "other aggregates", "list truncated")]
    return ResponseDraft(response, withheld, checker.encode_history_entry() if checker else b"")


def _create_differencing_checker(
    table: SiteTable, history: ResponseHistory | None, min_group_size: int, *, ignore_history: bool
) -> DifferencingChecker | None:
    if history is None or table.numbering is None:
        return None
    if not history.has_ledger(table.numbering.memory, table.numbering.ledger):
        return None
    return (
        None
        if history.is_full
        else DifferencingChecker(
            table, table.numbering, history, min_group_size, ignore_history=ignore_history
        )
    )


def _select_listed_groups(groups: GroupedRows, is_listed: Array) -> GroupedRows:
    """Return only the groups flagged in `is_listed`, renumbered consecutively."""
    if is_listed[1:].all():
        return groups
    listed_rows = groups.filter_rows(groups.broadcast_to_rows(is_listed))
    end = int(is_listed.sum()) + 1
    return GroupedRows(
        listed_rows.rows,
        listed_rows.broadcast_to_rows(np.cumsum(is_listed).astype(np.min_scalar_type(end))),
        listed_rows.person,
        end,
    )


class _GroupRows:
    """A table's rows split into groups, with a cache of the rows that contribute to each column's aggregates."""

    def __init__(self, table: SiteTable, cells: GroupedRows) -> None:
        self._table = table
        self.cells = cells
        self._rows_by_column = {"": cells}

    def get_non_null_rows(self, column: str) -> GroupedRows:
        if column not in self._rows_by_column:
            cells = self.cells
            is_person = column == self._table.terms.person
            self._rows_by_column[column] = cells.filter_rows(
                cells.person > 0 if is_person else self._table.filled[column][cells.rows]
            )
        return self._rows_by_column[column]


class _Grouping:
    """The groups produced by a query plan, limited to those that meet the minimum group size.

    Attributes:
        labels: the key values of each group that is large enough.
        small: the key values of the first few groups that are too small.
    """

    def __init__(self, table: SiteTable, plan: QueryPlan, totals: _GroupRows, min_group_size: int) -> None:
        groups, texts = table.filter_and_group(plan)
        is_listed = groups.person_counts >= min_group_size
        listed = np.flatnonzero(is_listed)
        small = np.flatnonzero(~is_listed & (groups.sizes > 0))
        if len(listed) > GROUPS_MAX:
            raise PooledQueryError(f"The response has more than {GROUPS_MAX:,} groups. {_FEWER_GROUPS_HINT}")
        self.groups = (
            totals
            if groups is totals.cells and len(listed)
            else _GroupRows(table, _select_listed_groups(groups, is_listed))
        )
        self.labels = _build_group_labels(groups, texts, listed)
        self.small = _build_group_labels(groups, texts, small[: WITHHELD_LINES_MAX + 1])


class _AggregateBuilder:
    """A builder for the cells of a site's response. There is one cell for each aggregate and group in the query.

    A cell starts out withheld, and gets its value only after it passes two stages. First, this class applies thresholds
    such as the minimum group size, and collects the aggregates that pass in `candidates`. Then `DifferencingChecker`
    verifies that those aggregates can't be combined to isolate people.
    """

    def __init__(
        self,
        table: SiteTable,
        plan: QueryPlan,
        grouping: _Grouping,
        totals: _GroupRows,
        min_group_size: int,
        checker: DifferencingChecker | None,
    ) -> None:
        self._table = table
        self._plan = plan
        self.grouping = grouping
        self._totals = totals
        self._groups = grouping.groups
        self._min_group_size = min_group_size
        self._checker = checker
        self._cells: dict[Aggregate, list[Cell]] = {
            aggregate: [WithheldCell("threshold")] * self._groups.cells.end for aggregate in plan.figures
        }
        self.candidates: dict[Aggregate, AggregateCandidate] = {}
        for aggregate in plan.figures:
            contributing_rows = self._groups.get_non_null_rows(aggregate.column)
            passes = contributing_rows.person_counts >= min_group_size
            if table.terms.zeros:
                self._set_cells(aggregate, contributing_rows.sizes == 0, self._build_zero_cell(aggregate))
            if not passes.any():
                continue
            if checker is None:
                self._fill_cells_without_history(aggregate, passes)
            elif aggregate.kind != "squares":
                self.candidates[aggregate] = self._build_candidate(aggregate, passes)
        if checker is not None:
            self._reject_code_revealing_groups(checker)
            for aggregate in (aggregate for aggregate in plan.figures if aggregate.kind == "squares"):
                if sum_candidate := self.candidates.get(Aggregate("sum", aggregate.column)):
                    self.candidates[aggregate] = self._build_squares_candidate(
                        table.measures[aggregate.column], sum_candidate.exact
                    )

    def build_rows(self) -> tuple[AggregateRow, ...]:
        """Return the response's rows. Call this only after the differencing check has run on `candidates`."""
        for aggregate, candidate in self.candidates.items():
            contributing_rows = self._groups.get_non_null_rows(aggregate.column)
            if aggregate.kind == "squares":
                continue
            if aggregate.kind in _COUNT_KINDS:
                self._add_counts(aggregate, candidate)
                continue
            for cell, cause in candidate.causes.items():
                self._withhold_cells(aggregate, np.arange(contributing_rows.end) == cell, cause)
            if not candidate.exact.any():
                continue
            if aggregate.kind == "sum":
                self._add_sums(aggregate, contributing_rows, candidate.exact)
                continue
            measure = self._table.measures[aggregate.column]
            released_rows = contributing_rows.filter_rows(
                contributing_rows.broadcast_to_rows(candidate.exact)
            )
            for cell, runs in merge_bins_into_runs(measure, released_rows, self._min_group_size).items():
                self._cells[aggregate][cell] = runs
        return tuple(
            AggregateRow(label, tuple(self._cells[aggregate][cell] for aggregate in self._plan.figures))
            for cell, label in enumerate(self.grouping.labels, 1)
        )

    def _set_cells(self, aggregate: Aggregate, is_chosen: Array, content: Cell) -> None:
        for cell in _list_true_indexes(is_chosen):
            self._cells[aggregate][cell] = content

    def _withhold_cells(self, aggregate: Aggregate, is_chosen: Array, cause: InexactCause) -> None:
        """Withhold an aggregate for the chosen groups. Withholding a sum also withholds its sum of squares."""
        self._set_cells(aggregate, is_chosen, WithheldCell(cause))
        if aggregate.kind == "sum" and Aggregate("squares", aggregate.column) in self._cells:
            self._set_cells(Aggregate("squares", aggregate.column), is_chosen, WithheldCell(cause))

    def _build_zero_cell(self, aggregate: Aggregate) -> Cell:
        column = self._table.terms.find_column(aggregate.column)
        if column and aggregate.kind == "bins":
            return Bins(((len(column.edges), _build_count(0, 0)),))
        return _build_count(0, 0) if aggregate.kind in _COUNT_KINDS else Sum("0", "0")

    def _count_by_group(self, aggregate: Aggregate) -> list[int]:
        contributing_rows = self._groups.get_non_null_rows(aggregate.column)
        counts: list[int] = (
            contributing_rows.person_counts if aggregate.kind == "persons" else contributing_rows.sizes
        ).tolist()
        return counts

    def _fill_cells_without_history(self, aggregate: Aggregate, passes: Array) -> None:
        if aggregate.kind not in _COUNT_KINDS:
            self._set_cells(aggregate, passes, WithheldCell("memory"))
            return
        counts = self._count_by_group(aggregate)
        for cell in _list_true_indexes(passes):
            self._cells[aggregate][cell] = _build_count(
                *round_to_range(counts[cell], self._min_group_size, self._min_group_size, "memory")
            )

    def _build_candidate(self, aggregate: Aggregate, passes: Array) -> AggregateCandidate:
        """Prepare an aggregate for the differencing check, which tests whether it could help to isolate people.

        The result lists the sets of rows to test, in this order:

        1. The rows in each of the query's groups.
        2. The rows that contribute to the aggregate. These are tested against similar aggregates.

        Two cases have only one set. For `count(*)`, it is the query's groups. For `count(x)`, where `x` is a column
        that queries can group by but can't sum, the rows where `x` isn't null are tested as if they were the groups.

        This method also withholds sums that would reveal individual values.
        """
        contributing_rows = self._groups.get_non_null_rows(aggregate.column)
        all_rows = self._totals.cells
        group = AggregateRows(GROUPS_KIND, self._groups.cells, all_rows)
        measure = self._table.measures.get(aggregate.column)
        if aggregate.kind == "persons":
            return AggregateCandidate(
                [group, AggregateRows(PERSONS_KIND, contributing_rows, all_rows)], passes
            )
        if measure is None:
            return AggregateCandidate([AggregateRows(GROUPS_KIND, contributing_rows, all_rows)], passes)
        total = self._totals.get_non_null_rows(aggregate.column)
        candidate = AggregateCandidate(
            [
                group,
                AggregateRows(measure.get_aggregate_kind("sum"), contributing_rows, total, measure.hashes),
            ],
            passes,
        )
        if aggregate.kind != "sum":
            return candidate
        candidate.sum_of = aggregate.column, candidate.row_sets[-1]
        is_revealing = self._flag_revealing_sums(measure, contributing_rows)
        if measure.is_category:
            # The sum and variance of codes follow from the count of each code, so those counts have to pass.
            levels = split_by_value(measure, contributing_rows)
            is_revealing |= levels.flag_rare(self._min_group_size)
            candidate.row_sets.insert(
                1, AggregateRows(GROUPS_KIND, levels.cells, all_rows, parent=levels.parent)
            )
        if measure.is_unusual is not None:
            unusual, unusual_in_table = (
                cells.filter_rows(measure.is_unusual[cells.rows]) for cells in (contributing_rows, total)
            )
            is_revealing |= (unusual.sizes > 0) & (unusual.person_counts < self._min_group_size)
            candidate.row_sets.append(
                AggregateRows(
                    measure.get_aggregate_kind("unusual"), unusual, unusual_in_table, measure.hashes
                )
            )
        self._withhold_cells(aggregate, passes & is_revealing, "values")
        candidate.exact &= ~is_revealing
        return candidate

    def _build_squares_candidate(self, measure: Measure, passes: Array) -> AggregateCandidate:
        """Prepare a sum of squares for the check that released aggregates can't isolate a few people.

        The plain sum of the same column is checked separately, so only the additional tests for squares are listed.
        """
        contributing_rows, total = (
            groups.get_non_null_rows(measure.column.name) for groups in (self._groups, self._totals)
        )
        candidate = AggregateCandidate(
            [], passes & ~flag_countable_groups(measure, contributing_rows, self._min_group_size)
        )
        if len(measure.frequencies) <= SOLVABLE_VALUES and not measure.is_category:
            levels = split_by_value(measure, contributing_rows)
            candidate.row_sets.append(
                AggregateRows(
                    measure.get_aggregate_kind("levels"), levels.cells, total, measure.hashes, levels.parent
                )
            )
        return candidate

    def _reject_code_revealing_groups(self, checker: DifferencingChecker) -> None:
        for measure in filter(None, map(self._table.measures.get, self._plan.columns)):
            if self.candidates and self._is_used_in_filter_or_grouping(measure) and measure.is_category:
                reveals_codes = checker.flag_code_revealing_groups(measure, self._groups.cells)
                for candidate in self.candidates.values():
                    candidate.reject_groups(reveals_codes, "earlier")

    def _is_used_in_filter_or_grouping(self, measure: Measure) -> bool:
        expressions = (self._plan.where, *(group.sql for group in self._plan.groups))
        return any(quote_identifier(measure.column.name) in sql for sql in expressions)

    def _flag_revealing_sums(self, measure: Measure, contributing_rows: GroupedRows) -> Array:
        if measure.has_two_values:
            return np.ones(contributing_rows.end, bool)
        is_revealing = flag_dominated_groups(
            contributing_rows, measure.values[contributing_rows.rows], allow_zeros=self._table.terms.zeros
        )
        if measure.column.key or self._is_used_in_filter_or_grouping(measure):
            is_revealing |= flag_countable_groups(measure, contributing_rows, self._min_group_size)
        return is_revealing

    def _add_counts(self, aggregate: Aggregate, candidate: AggregateCandidate) -> None:
        counts = self._count_by_group(aggregate)
        for cell in _list_true_indexes(candidate.exact):
            self._cells[aggregate][cell] = _build_count(counts[cell], counts[cell])
        if self._checker:
            for cell, bounds in self._checker.compute_fallback_ranges(candidate).items():
                self._cells[aggregate][cell] = _build_count(*bounds)

    def _add_sums(self, aggregate: Aggregate, contributing_rows: GroupedRows, is_released: Array) -> None:
        measure = self._table.measures[aggregate.column]
        totals = measure.compute_sums(contributing_rows)
        for cell in _list_true_indexes(is_released):
            self._cells[aggregate][cell] = Sum(
                measure.format_sum(totals[cell]), str(contributing_rows.sizes[cell])
            )
        if (squares_aggregate := Aggregate("squares", aggregate.column)) in self._cells:
            squares = measure.compute_squared_deviations(contributing_rows, totals)
            is_spread = is_released & ~flag_dominated_groups(
                contributing_rows, squares, allow_zeros=self._table.terms.zeros
            )
            self._set_cells(squares_aggregate, is_released, WithheldCell("values"))
            texts = measure.format_sums_of_squares(contributing_rows, squares)
            for cell in _list_true_indexes(is_spread & self.candidates[squares_aggregate].exact):
                self._cells[squares_aggregate][cell] = Sum(texts[cell], str(contributing_rows.sizes[cell]))


def _list_true_indexes(is_chosen: Array) -> list[int]:
    numbers: list[int] = np.flatnonzero(is_chosen).tolist()
    return numbers


def _build_count(low: int, high: int | None, cause: InexactCause = "") -> Count:
    return Count(str(low), None if high is None else str(high), cause)


def _build_group_labels(groups: GroupedRows, texts: list[Any], cells: Array) -> list[tuple[str | None, ...]]:
    parts = [part.take(groups.rows[groups.bounds[cells]]).to_pylist() for part in texts]
    return [tuple(part[index] for part in parts) for index in range(len(cells))]


def _format_group_label(label: tuple[str | None, ...]) -> str:
    return ", ".join("missing" if text is None else text for text in label) or "all rows"


def _describe_inexact_cells(response: SiteResponse) -> Iterator[tuple[str, str, str]]:
    for row in response.rows:
        for aggregate, cell in zip(response.plan.figures, row.cells, strict=True):
            if isinstance(cell, Count | WithheldCell) and cell.cause:
                name = f"{aggregate.kind} of {aggregate.column}" if aggregate.column else aggregate.kind
                treatment = "reported as a range" if isinstance(cell, Count) else "withheld"
                yield _format_group_label(row.group), name, f"{treatment}: {_REASONS[cell.cause]}"
