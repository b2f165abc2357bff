"""Merges site responses into pooled counts, sums, means, variances, and bounds on medians.

All arithmetic uses exact fractions, so every machine produces identical bytes.

Spec: docs/spec/proofs.md sections 4 and 5.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from decimal import ROUND_HALF_EVEN, Context, Decimal
from fractions import Fraction
from typing import Any, Final, TypeAlias

from comity.protocol.errors import DecodeError
from comity.protocol.pooling.aggregates import (
    Aggregate,
    Bins,
    Cell,
    Count,
    InexactCause,
    PoolingStruct,
    QueryPlan,
    SiteResponse,
    Sum,
    WithheldCell,
)
from comity.protocol.pooling.response_validation import (
    GroupValues,
    normalize_group_values,
    require_poolable_response,
)
from comity.protocol.pooling.terms import Column, TableTerms

DIGITS: Final = 50
"""The number of significant digits in a pooled sum. Integer and decimal sums have at most 38 digits, so they remain
exact.
"""


class PooledAggregate(PoolingStruct, frozen=True):
    """The base class of aggregates that are merged across sites.

    Sites are given as indices into `PooledResult.sites`.

    Attributes:
        sites: the sites that reported the aggregate.
        causes: for each site that withheld the aggregate or reported a range, the reason.
        exact: whether every queried site reported the aggregate exactly.
    """

    sites: tuple[int, ...]
    causes: tuple[tuple[int, InexactCause], ...]
    exact: bool


class PooledCount(PooledAggregate, frozen=True, tag="count"):
    """A range that contains the total count across all queried sites."""

    low: str
    high: str | None


class PooledSum(PooledAggregate, frozen=True, tag="sum"):
    """A pooled sum, or a sum of squared deviations from the mean. `values` is the number of values behind it."""

    total: str
    values: str


class BinSpan(PoolingStruct, frozen=True, array_like=True):
    """Lower and upper bounds on the number of values in a range of histogram bins, from `first` through `last`.

    Sites may merge adjacent bins, and then report one count for the whole range.
    """

    first: int
    last: int
    low: str
    high: str | None


class PooledBins(PooledAggregate, frozen=True, tag="bins"):
    """A histogram that is merged from the histograms of several sites.

    It consists of spans, each of which counts the values in a range of adjacent bins. Each value is counted in exactly
    one span. The ranges overlap if the sites merged their bins differently.
    """

    spans: tuple[BinSpan, ...]


PooledCell: TypeAlias = PooledCount | PooledSum | PooledBins


class PooledRow(PoolingStruct, frozen=True, array_like=True):
    group: GroupValues
    cells: tuple[PooledCell, ...]


class PooledResult(PoolingStruct, frozen=True):
    """The result of a pooled query, merged from the sites' responses.

    Attributes:
        sites: the sites whose responses are included.
        missing: the sites that were queried but whose responses are not included.
        no_others: whether every group that is absent from `rows` is known to be empty.
        parts: the result for each additional grouping in the query plan.
    """

    plan: QueryPlan
    sites: tuple[str, ...]
    missing: tuple[str, ...]
    rows: tuple[PooledRow, ...]
    least_groups: tuple[int, ...]
    no_others: bool
    parts: tuple[PooledResult, ...] = ()


def pool_responses(
    terms: TableTerms,
    responses: Mapping[str, SiteResponse],
    missing: Sequence[str] = (),
    *,
    groups: Sequence[GroupValues] | None = None,
) -> PooledResult:
    """Merge site responses, keyed by site, into one pooled result.

    Args:
        groups: the groups to include as rows. By default, every group that any site reported is included.

    Raises:
        `DecodeError`: if there are no responses, or if a response doesn't match the table definition or the other
            responses.
    """
    sites = sorted(responses)
    if not sites:
        raise DecodeError("there are no site responses to pool")
    plan = responses[sites[0]].plan
    for site in sites:
        if site in missing:
            raise DecodeError(f"{site} has a response but is also listed as missing")
        try:
            require_poolable_response(terms, plan, responses[site])
        except DecodeError as exc:
            raise DecodeError(f"the response from {site} cannot be pooled: {exc}") from exc
    merger = _ResponseMerger(terms, [responses[site] for site in sites], has_all_sites=not missing)
    return PooledResult(
        plan,
        tuple(sites),
        tuple(sorted(set(missing))),
        tuple(map(merger.merge_row, merger.list_groups() if groups is None else groups)),
        tuple(responses[site].least_group for site in sites),
        not missing and all(response.no_others for response in responses.values()),
        tuple(
            pool_responses(terms, {site: responses[site].get_part_response(index) for site in sites}, missing)
            for index in range(len(plan.parts))
        ),
    )


class _ResponseMerger:
    def __init__(self, terms: TableTerms, responses: Sequence[SiteResponse], *, has_all_sites: bool) -> None:
        self._terms = terms
        self._responses = responses
        self._plan = responses[0].plan
        self._has_all_sites = has_all_sites
        self._rows = [
            {normalize_group_values(self._plan, row): row.cells for row in response.rows}
            for response in responses
        ]
        empty: dict[str, Cell] = {"sum": Sum("0", "0"), "squares": Sum("0", "0"), "bins": Bins(())}
        zeros = tuple(empty.get(aggregate.kind, Count("0", "0")) for aggregate in self._plan.figures)
        self._default_cells = [
            zeros if response.no_others else (WithheldCell("threshold"),) * len(zeros)
            for response in responses
        ]

    def list_groups(self) -> list[GroupValues]:
        if not self._plan.groups:
            return [()]
        return sorted({group for rows in self._rows for group in rows}, key=self._get_group_sort_key)

    def _get_group_sort_key(self, values: GroupValues) -> list[tuple[int, Any]]:
        def get_value_sort_key(text: str | None, column_type: str) -> tuple[int, Any]:
            if text is None:
                return 2, ""
            if column_type in ("text", "date", "boolean"):
                return 0, text
            return (1, "") if text == "nan" else (0, Decimal(text))

        return [
            get_value_sort_key(text, group.type)
            for text, group in zip(values, self._plan.groups, strict=True)
        ]

    def merge_row(self, group: GroupValues) -> PooledRow:
        cells_by_site = [
            rows.get(group, absent) for rows, absent in zip(self._rows, self._default_cells, strict=True)
        ]
        cells = dict(zip(self._plan.figures, zip(*cells_by_site, strict=True), strict=True))
        return PooledRow(group, tuple(self._merge_cell(aggregate, cells) for aggregate in cells))

    def _merge_cell(
        self, aggregate: Aggregate, cells_by_aggregate: Mapping[Aggregate, Sequence[Cell]]
    ) -> PooledCell:
        cells = cells_by_aggregate[aggregate]
        match aggregate.kind:
            case "sum":
                sums = [cell for cell in cells if isinstance(cell, Sum)]
                return PooledSum(
                    *self._summarize_site_coverage(cells),
                    format_decimal(_add_totals(sums)),
                    str(_count_values(sums)),
                )
            case "squares":
                return self._merge_sums_of_squares(
                    cells, cells_by_aggregate[Aggregate("sum", aggregate.column)]
                )
            case "bins":
                return PooledBins(*self._summarize_site_coverage(cells), _merge_bin_spans(cells))
            case _:
                counts_people = aggregate.kind == "persons" or self._terms.person is None
                counts: list[Count] = []
                for cell, response in zip(cells, self._responses, strict=True):
                    withheld_max = (
                        str(response.least_group - 1) if counts_people or response.one_row_each else None
                    )
                    counts.append(cell if isinstance(cell, Count) else Count("0", withheld_max))
                low, high = _sum_count_ranges(counts)
                return PooledCount(
                    *self._summarize_site_coverage(cells), low, high if self._has_all_sites else None
                )

    def _summarize_site_coverage(
        self, cells: Sequence[Cell]
    ) -> tuple[tuple[int, ...], tuple[tuple[int, InexactCause], ...], bool]:
        sites = tuple(site for site, cell in enumerate(cells) if not isinstance(cell, WithheldCell))
        causes: list[tuple[int, InexactCause]] = []
        for site, cell in enumerate(cells):
            causes.extend((site, cause) for cause in _list_inexact_causes(cell))
        return sites, tuple(causes), self._has_all_sites and not causes

    def _merge_sums_of_squares(self, cells: Sequence[Cell], totals: Sequence[Cell]) -> PooledSum:
        if len(cells) > 1:
            # A site's squares are centered on its own mean, so they can be merged only if the site also reported its
            # sum.
            cells = [
                total if isinstance(total, WithheldCell) else cell
                for cell, total in zip(cells, totals, strict=True)
            ]
        squares = [cell for cell in cells if isinstance(cell, Sum)]
        matching_totals = (total for cell, total in zip(cells, totals, strict=True) if isinstance(cell, Sum))
        sums = [total for total in matching_totals if isinstance(total, Sum) and int(total.values)]
        overall_term = _add_totals(sums) ** 2 / (_count_values(sums) or 1)
        between_sites = sum(_add_totals([total]) ** 2 / int(total.values) for total in sums) - overall_term
        return PooledSum(
            *self._summarize_site_coverage(cells),
            format_decimal(_add_totals(squares) + between_sites),
            str(_count_values(squares)),
        )


def _list_inexact_causes(cell: Cell) -> list[InexactCause]:
    match cell:
        case WithheldCell(cause):
            return [cause]
        case Count(low, high, cause) if int(low) != int(high or -1):
            return [cause or "threshold"]
        case Bins(runs):
            causes: set[InexactCause] = {cause for _, count in runs for cause in _list_inexact_causes(count)}
            return sorted(causes)
        case _:
            return []


def _add_totals(sums: Iterable[Sum]) -> Fraction:
    return sum((Fraction(part.total) for part in sums), Fraction())


def _count_values(sums: Iterable[Sum]) -> int:
    return sum(int(part.values) for part in sums)


def _sum_count_ranges(counts: Sequence[Count | BinSpan]) -> tuple[str, str | None]:
    highs = [int(count.high) for count in counts if count.high is not None]
    high = str(sum(highs)) if len(highs) == len(counts) else None
    return str(sum(int(count.low) for count in counts)), high


def _merge_bin_spans(cells: Iterable[Cell]) -> tuple[BinSpan, ...]:
    counts = defaultdict[tuple[int, int], list[Count]](list)
    for runs in (cell.runs for cell in cells if isinstance(cell, Bins)):
        first = 0
        for last, count in runs:
            counts[first, last].append(count)
            first = last + 1
    return tuple(BinSpan(*bins, *_sum_count_ranges(counts[bins])) for bins in sorted(counts))


def format_decimal(number: Fraction) -> str:
    """Format a fraction with at most `DIGITS` significant digits, and with no exponent or trailing zeros."""
    context = Context(DIGITS, ROUND_HALF_EVEN, -999_999, 999_999, clamp=0, traps=[])
    return format(context.normalize(context.divide(number.numerator, number.denominator)), "f")


def compute_mean_or_variance(cell: PooledSum, ddof: int = 0) -> float | None:
    """Divide a pooled total by its number of values minus `ddof`, which gives a mean or a variance.

    Return `None` if there are too few values.
    """
    divisor = int(cell.values) - ddof
    return float(format_decimal(Fraction(cell.total) / divisor)) if divisor > 0 else None


def compute_quantile_bounds(
    column: Column, cell: PooledBins, quantile: Fraction
) -> tuple[float | None, float | None]:
    """Return lower and upper bounds on a quantile of a pooled histogram.

    The bounds are valid whether or not the quantile is interpolated.
    """

    def may_be_below(edge: int) -> bool:
        _, below = _sum_count_ranges([span for span in cell.spans if span.first <= edge])
        above, _ = _sum_count_ranges([span for span in cell.spans if span.first > edge])
        return below is None or int(below) > quantile * (int(below) + int(above) - 1)

    def is_below(edge: int) -> bool:
        below, _ = _sum_count_ranges([span for span in cell.spans if span.last <= edge])
        _, above = _sum_count_ranges([span for span in cell.spans if span.last > edge])
        return above is not None and quantile * (int(below) + int(above) - 1) <= int(below) - 1

    edge_indices = range(len(column.edges))
    is_integer = column.type == "integer"
    lower = bisect_left(edge_indices, True, key=may_be_below) - 1
    upper = bisect_left(edge_indices, True, key=is_below)

    def get_edge_value(index: int, offset: int) -> float | None:
        if index not in edge_indices:
            return None
        edge = Fraction(column.edges[index])
        return float(math.ceil(edge) - offset if is_integer else edge)

    return get_edge_value(lower, 0), get_edge_value(upper, 1)
