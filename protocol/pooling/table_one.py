"""Defines the groupings of a Table 1, and derives its counts, percentages, means, and quartiles from pooled data."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from fractions import Fraction
from typing import Final, Literal, NamedTuple, TypeAlias

from comity.protocol.errors import DecodeError
from comity.protocol.pooling.aggregates import Aggregate, GroupExpression
from comity.protocol.pooling.level_order import list_levels, order_levels
from comity.protocol.pooling.merging import (
    PooledBins,
    PooledCell,
    PooledCount,
    PooledResult,
    PooledSum,
    compute_mean_or_variance,
    compute_quantile_bounds,
)
from comity.protocol.pooling.response_validation import GroupValues, find_group_key_columns
from comity.protocol.pooling.terms import Column, TableTerms

CELLS_MAX: Final = 100_000
"""The maximum number of key values (levels) multiplied by groups. A site response lists only the combinations that have
enough people, but a Table 1 shows every combination.
"""
_QUARTILES: Final = {"median": Fraction(1, 2), "q1": Fraction(1, 4), "q3": Fraction(3, 4)}

Grouping: TypeAlias = tuple[tuple[GroupExpression, ...], tuple[Aggregate, ...]]
_Levels: TypeAlias = dict[GroupValues, dict[str, PooledCell]]
"""The cells for one column in one group, keyed by key value (level) and then by kind of aggregate. A measure has only
the level `()`.
"""


class Estimate(NamedTuple):
    """The lower and upper bounds of a statistic, and the number of sites that it is based on."""

    low: float | None = None
    high: float | None = None
    sites: int = 0

    @property
    def is_point(self) -> bool:
        return self.low is not None and self.low == self.high


class TableOneLine(NamedTuple):
    """One row of a Table 1.

    `cells` has one entry for each group of people that the table compares. Each entry maps the names of statistics to
    their estimates.
    """

    kind: Literal["n", "persons", "count", "missing", "mean", "median"]
    column: str | None
    level: str | None
    cells: Sequence[Mapping[str, Estimate]]


def get_total_aggregates(terms: TableTerms) -> tuple[Aggregate, ...]:
    return (Aggregate("rows"), Aggregate("persons")) if terms.person else (Aggregate("rows"),)


def get_column_grouping(column: Column) -> Grouping:
    """Return the grouping expressions and aggregates that summarize a column in a Table 1."""
    if column.measure and not column.values:
        name = column.name
        sums = (Aggregate("values", name), Aggregate("sum", name), Aggregate("squares", name))
        return (), ((*sums, Aggregate("bins", name)) if column.edges else sums)
    if not column.key:
        return (), (Aggregate("values", column.name),)
    name = '"' + column.name.replace('"', '""') + '"'
    levels = (
        GroupExpression(f"year({name})", "integer")
        if column.type == "date"
        else GroupExpression(name, column.type)
    )
    return (levels,), (Aggregate("rows"),)


def iter_table_one_groupings(
    terms: TableTerms, by: tuple[GroupExpression, ...], columns: Sequence[Column]
) -> Iterator[tuple[str, Grouping]]:
    """Yield each grouping that a Table 1 needs, with the name of the column that it summarizes.

    Args:
        by: the single expression that the table is grouped by, or an empty tuple.
    """
    if by:
        yield "", (by, get_total_aggregates(terms))
    for column in columns:
        groups, aggregates = get_column_grouping(column)
        yield column.name, (groups, aggregates)
        if by:
            yield column.name, ((*by, *groups), aggregates)


def estimate_share(count: Estimate, total: Estimate, scale: int = 1) -> Estimate:
    """Return bounds on `count` as a fraction of a `total` that includes it, multiplied by `scale`."""
    low = scale * (count.low or 0) / total.high if total.high else 0.0
    high = scale * count.high / total.low if total.low and count.high is not None else scale
    return Estimate(low, float(min(high, scale)), min(count.sites, total.sites))


def estimate_count(cell: PooledCell | None) -> Estimate:
    if not isinstance(cell, PooledCount):
        return Estimate(0)
    return Estimate(int(cell.low), None if cell.high is None else int(cell.high), len(cell.sites))


def bound_counts_by_total(total: Estimate, counts: Sequence[Estimate]) -> list[Estimate]:
    """Lower the upper bounds of several estimated row counts, given that they are all part of the count `total`.

    No row belongs to more than one of the counts. Each count can therefore be at most the total minus the other counts.

    Raises:
        `DecodeError`: if the counts add up to more than the total.
    """
    if total.high is None:
        return list(counts)
    rest = total.high - sum(count.low or 0 for count in counts)
    if rest < 0:
        raise DecodeError("the group counts add up to more than their total")
    highs = (math.inf if count.high is None else count.high for count in counts)
    pairs = zip(counts, highs, strict=True)
    return [count._replace(high=min(high, (count.low or 0) + rest)) for count, high in pairs]


def _parse_table_one_plan(
    terms: TableTerms, pooled: PooledResult
) -> tuple[tuple[GroupExpression, ...], list[Column]]:
    """Read from a Table 1's query plan what the table is grouped by and which columns it summarizes.

    Return the grouping expression and the columns. Raise `DecodeError` if the plan computes anything that a Table 1
    doesn't display, so that no part of the plan goes unshown.
    """
    plans = [part.plan for part in pooled.parts]
    parts = [(plan.groups, plan.figures) for plan in plans]
    by = plans[0].groups[:1] if plans[2:] and plans[2].groups[:1] == plans[0].groups else ()
    columns_by_grouping = {get_column_grouping(column): column for column in terms.columns}
    columns = [
        columns_by_grouping[part]
        for part in dict.fromkeys(parts[1::2] if by else parts)
        if part in columns_by_grouping
    ]
    expected = (
        parts == [part for _, part in iter_table_one_groupings(terms, by, columns)],
        (pooled.plan.groups, pooled.plan.figures) == ((), get_total_aggregates(terms)),
        all(plan.where == pooled.plan.where for plan in plans),
    )
    if not all(expected):
        raise DecodeError("the query plan is not a valid Table 1 plan")
    return by, columns


class TableOne:
    """The descriptive statistics (Table 1) that are derived from a pooled query's result.

    `groups` lists the groups of people that are compared. The first is `()`, which represents all rows.

    The policy can list the possible values of the queried columns. Every listed value normally appears as a group or a
    category, even if no site reported it. If that would exceed `CELLS_MAX` cells, only the reported values appear, and
    `has_all_levels` is false.

    Raises:
        `DecodeError`: if the query is not a Table 1 query, or if the counts contradict each other.
    """

    def __init__(self, terms: TableTerms, pooled: PooledResult) -> None:
        self.by, self.columns = _parse_table_one_plan(terms, pooled)
        self.site_count = len(pooled.sites) + len(pooled.missing)
        self._reported_cells = defaultdict[tuple[str, GroupValues], _Levels](dict)
        self._levels = defaultdict[str, dict[GroupValues, None]](dict)
        names = ["", *(name for name, _ in iter_table_one_groupings(terms, self.by, self.columns))]
        for index, (name, part) in enumerate(zip(names, (pooled, *pooled.parts), strict=True)):
            width = len(self.by) if index % 2 else 0
            for row in part.rows:
                kinds = (aggregate.kind for aggregate in part.plan.figures)
                self._reported_cells[name, row.group[:width]][row.group[width:]] = dict(
                    zip(kinds, row.cells, strict=True)
                )
                self._levels[name][row.group[width:]] = None
        self.groups: list[GroupValues] = list(
            dict.fromkeys([(), *(group for _, group in self._reported_cells)])
        )
        if len(self.groups) * sum(map(len, self._levels.values())) > CELLS_MAX:
            raise DecodeError(
                f"a Table 1 is limited to {CELLS_MAX:,} cells; choose keys with fewer distinct values"
            )
        self.has_all_levels = self._add_listed_levels(
            find_group_key_columns(terms, pooled.parts[0].plan)[0] if self.by else None
        )
        is_bounded = terms.person is None and not pooled.missing
        self._unreported_count = Estimate(
            0, sum(least - 1 for least in pooled.least_groups) if is_bounded else None
        )
        self._totals = self._bound_group_counts([self._get_count("", group, "rows") for group in self.groups])
        self.lines = [
            *self._iter_total_lines(terms),
            *(line for key in self.columns for line in self._iter_column_lines(key)),
        ]

    def _add_listed_levels(self, by_key: Column | None) -> bool:
        """Add the categories and groups that the policy lists but no site reported, and sort all of them.

        Return whether the Table 1 stays within `CELLS_MAX` cells with these additions. If it wouldn't, nothing is
        added.
        """
        keys = {column: group for column in self.columns for group in get_column_grouping(column)[0]}
        listed = {column.name: list_levels(column, group) for column, group in keys.items()}
        listed_groups = list_levels(by_key, self.by[0]) if self.by else []
        lines = sum(len({*self._levels[name], *listed.get(name, ())}) for name in {*self._levels, *listed})
        fits = len({*self.groups, *listed_groups}) * lines <= CELLS_MAX
        for column, group in keys.items():
            levels = [*self._levels[column.name], *(listed[column.name] if fits else ())]
            self._levels[column.name] = dict.fromkeys(order_levels(levels, listed[column.name], group))
        if self.by:
            groups = [*self.groups[1:], *(listed_groups if fits else ())]
            self.groups[1:] = order_levels(groups, listed_groups, self.by[0])
        return fits

    def get_cell(
        self, name: str, group: GroupValues, kind: str, level: GroupValues = ()
    ) -> PooledCell | None:
        """Return the pooled aggregate for a column and group, or `None` if no site reported that group."""
        return self._reported_cells.get((name, group), {}).get(level, {}).get(kind)

    def _get_count(self, name: str, group: GroupValues, kind: str, level: GroupValues = ()) -> Estimate:
        cell = self.get_cell(name, group, kind, level)
        return self._unreported_count if cell is None else estimate_count(cell)

    def _attribute_to_all_sites(self, count: Estimate) -> Estimate:
        """Mark an estimated count as covering all queried sites, provided that the estimate has an upper bound.

        This is valid even if some sites withheld their counts, because the upper bound already allows for those sites'
        rows.
        """
        return count if count.high is None else count._replace(sites=self.site_count)

    def _bound_group_counts(self, counts: Sequence[Estimate]) -> list[Estimate]:
        """Tighten the upper bound of each group's count, using the overall count.

        In both `counts` and the result, the first entry is the overall count, and the other entries are the groups.
        """
        return [
            *map(self._attribute_to_all_sites, (counts[0], *bound_counts_by_total(counts[0], counts[1:])))
        ]

    def _add_percent(self, name: str, count: Estimate, total: Estimate) -> dict[str, Estimate]:
        return {name: count, "percent": estimate_share(count, total, 100)}

    def _build_count_line(
        self, kind: Literal["count", "missing"], name: str, level: str | None, counts: Sequence[Estimate]
    ) -> TableOneLine:
        pairs = zip(self._bound_group_counts(counts), self._totals, strict=True)
        return TableOneLine(kind, name, level, [self._add_percent(kind, *pair) for pair in pairs])

    def _iter_total_lines(self, terms: TableTerms) -> Iterator[TableOneLine]:
        total, *counts = self._totals
        yield TableOneLine(
            "n", None, None, [{"n": total}, *(self._add_percent("n", n, total) for n in counts)]
        )
        if terms.person:
            pairs = zip(self.groups, self._totals, strict=True)
            persons = (
                bound_counts_by_total(n, [self._get_count("", group, "persons")])[0] for group, n in pairs
            )
            yield TableOneLine(
                "persons", None, None, [{"persons": self._attribute_to_all_sites(count)} for count in persons]
            )

    def _iter_column_lines(self, column: Column) -> Iterator[TableOneLine]:
        name = column.name
        pairs = list(zip(self.groups, self._totals, strict=True))
        if get_column_grouping(column)[0]:
            levels: list[GroupValues] = [*(key for key in self._levels[name] if key != (None,)), (None,)]
            counts = (
                bound_counts_by_total(n, [self._get_count(name, group, "rows", key) for key in levels])
                for group, n in pairs
            )
            for (level,), counts_by_group in zip(levels, zip(*counts, strict=True), strict=True):
                yield self._build_count_line(
                    "missing" if level is None else "count", name, level, counts_by_group
                )
            return
        if column.measure:
            yield TableOneLine(
                "mean", name, None, [self._compute_mean_and_sd(name, group) for group in self.groups]
            )
        if column.edges:
            yield TableOneLine(
                "median", name, None, [self._compute_quartiles(column, group) for group in self.groups]
            )
        missing = [_estimate_missing_count(n, self._get_count(name, group, "values")) for group, n in pairs]
        yield self._build_count_line("missing", name, None, missing)

    def _compute_mean_and_sd(self, name: str, group: GroupValues) -> dict[str, Estimate]:
        aggregates = {"mean": Estimate(), "sd": Estimate()}
        if isinstance(total := self.get_cell(name, group, "sum"), PooledSum):
            aggregates["mean"] = Estimate(mean := compute_mean_or_variance(total), mean, len(total.sites))
        if isinstance(squares := self.get_cell(name, group, "squares"), PooledSum):
            variance = compute_mean_or_variance(squares, 1)
            aggregates["sd"] = Estimate(sd := variance and math.sqrt(variance), sd, len(squares.sites))
        return aggregates

    def _compute_quartiles(self, column: Column, group: GroupValues) -> dict[str, Estimate]:
        cell = self.get_cell(column.name, group, "bins")
        if not isinstance(cell, PooledBins):
            return dict.fromkeys(_QUARTILES, Estimate())
        return {
            name: Estimate(*compute_quantile_bounds(column, cell, share), len(cell.sites))
            for name, share in _QUARTILES.items()
        }


def _estimate_missing_count(total: Estimate, values: Estimate) -> Estimate:
    (values,) = bound_counts_by_total(total, [values])
    low = 0 if values.high is None else max(0, (total.low or 0) - values.high)
    high = None if total.high is None else total.high - (values.low or 0)
    return Estimate(low, high, min(total.sites, values.sites))
