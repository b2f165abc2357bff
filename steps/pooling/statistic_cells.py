"""Computes the value of each statistic in a pooled query from the aggregates that the sites returned.

This includes proportions, histogram counts, and window totals such as `sum(count(*)) OVER ()`. Window totals come from
additional subqueries that the sites run.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from comity.protocol.pooling.intervals import find_common_interval_ends, iter_interval_counts
from comity.protocol.pooling.merging import (
    PooledBins,
    PooledCell,
    PooledCount,
    PooledResult,
    PooledRow,
    PooledSum,
)
from comity.protocol.pooling.response_validation import GroupValues
from comity.protocol.pooling.table_one import bound_counts_by_total, estimate_count, estimate_share
from comity.steps.pooling.compiler import CompiledPooledQuery, Statistic
from comity.steps.pooling.group_and_filter_sql import require_key_or_measure


def compute_statistic_rows(
    compiled: CompiledPooledQuery, source: PooledResult, pooled: PooledResult
) -> PooledResult:
    """Compute the statistics that a pooled query asks for, such as averages, from the sites' aggregates.

    Each row of the result has one value per statistic.

    Args:
        source: the aggregates to compute from. These are either one site's aggregates or the same as `pooled`.
        pooled: the combined aggregates of all sites, which must have the same rows as `source`.
    """
    if compiled.is_histogram:
        return replace(source, rows=tuple(_iter_histogram_rows(compiled, source, pooled)))
    columns = [_compute_statistic_cells(statistic, source) for statistic in compiled.statistics]
    pairs = zip(source.rows, zip(*columns, strict=True), strict=True)
    return replace(source, rows=tuple(PooledRow(row.group, cells) for row, cells in pairs))


def _compute_statistic_cells(statistic: Statistic, source: PooledResult) -> Sequence[PooledCell]:
    row_cells = [row.cells[statistic.aggregate_index] for row in source.rows]
    if statistic.over is None:
        return row_cells
    aggregate = source.plan.figures[statistic.aggregate_index]
    partition_keys = tuple(source.plan.groups[index] for index in statistic.over)
    part = next(
        part for part in source.parts if part.plan.groups == partition_keys and aggregate in part.plan.figures
    )
    totals = {row.group: row.cells[part.plan.figures.index(aggregate)] for row in part.rows}
    absent = (
        PooledSum((), (), False, "0", "0")
        if aggregate.kind == "sum"
        else PooledCount((), (), False, "0", None)
    )
    keys = [tuple(row.group[index] for index in statistic.over) for row in source.rows]
    if statistic.function != "share":
        return [totals.get(key, absent) for key in keys]
    rows_by_partition = defaultdict[GroupValues, list[int]](list)
    for index, key in enumerate(keys):
        rows_by_partition[key].append(index)
    for key, row_indexes in rows_by_partition.items():
        total = totals.get(key, absent)
        counts = bound_counts_by_total(
            estimate_count(total), [estimate_count(row_cells[index]) for index in row_indexes]
        )
        for index, count in zip(row_indexes, counts, strict=True):
            share = estimate_share(count, estimate_count(total))
            sites = tuple(site for site in total.sites if share.is_point or site in row_cells[index].sites)
            row_cells[index] = PooledCount(sites, (), share.is_point, repr(share.low), repr(share.high))
    return row_cells


def _iter_histogram_rows(
    compiled: CompiledPooledQuery, source: PooledResult, pooled: PooledResult
) -> Iterator[PooledRow]:
    """Yield a row for each histogram interval of each group, appending the interval's two bounds to the group key."""
    edges = require_key_or_measure(compiled.terms, compiled.plan.figures[0].column).edges
    bounds = ("-inf", *edges, "inf")
    for row, pooled_row in zip(source.rows, pooled.rows, strict=True):
        cell = row.cells[0]
        common = pooled_row.cells[0]
        if isinstance(cell, PooledBins) and isinstance(common, PooledBins):
            has_all_sites = len(cell.sites) == len(source.sites) + len(source.missing)
            for span in iter_interval_counts(cell, find_common_interval_ends(common, len(edges))):
                high = span.high if has_all_sites else None
                count = PooledCount(cell.sites, (), span.low == high, span.low, high)
                yield PooledRow((*row.group, bounds[span.first], bounds[span.last + 1]), (count,))
