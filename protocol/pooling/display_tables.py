"""Formats the aggregates of a pooled query as a readable table, with notes on withheld values and missing sites.

The table can show everything that the site responses contain, so that an approver can review a response.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import Final, TypeAlias

from comity.protocol.errors import DecodeError
from comity.protocol.pooling.aggregates import Aggregate
from comity.protocol.pooling.intervals import find_common_interval_ends, iter_interval_counts
from comity.protocol.pooling.merging import (
    BinSpan,
    PooledBins,
    PooledCell,
    PooledCount,
    PooledResult,
    compute_mean_or_variance,
    compute_quantile_bounds,
)
from comity.protocol.pooling.response_validation import find_group_key_columns
from comity.protocol.pooling.table_one import Estimate, TableOne, TableOneLine, get_column_grouping
from comity.protocol.pooling.terms import Column, TableTerms
from comity.protocol.serialization.name_escaping import escape_column_name
from comity.protocol.serialization.toml_values import format_utc_timestamp

WITHHELD: Final = "withheld"
NO_VALUE: Final = "(missing)"
QUANTILES_NOTE: Final = "A median or quantile is reported as the range of the bins that contain it."
_FULL_FLOAT_CHARS_MAX: Final = 12
"""The maximum length of a float that is displayed without rounding."""
_CHARACTERISTIC: Final = "characteristic"
_BINS: Final = "bins of {}"
_HEADINGS: Final = {
    "rows": ("rows",),
    "persons": ("persons",),
    "values": ("values of {}",),
    "sum": ("sum of {}", "values in sum of {}", "mean of {}"),
    "squares": ("variance of {}", "stddev of {}"),
    "bins": ("median of {}", _BINS),
}
_LABELS: Final = {
    "n": "n",
    "persons": "persons",
    "count": "{0}, n (%)",
    "missing": "{0} missing, n (%)",
    "mean": "{0}, mean (SD)",
    "median": "{0}, median [quartiles]",
}
_TABLE_ONE_HEADINGS: Final = ("mean of {}", "stddev of {}", "median of {}")
"""The headings of the statistics that the regular rows of a Table 1 already show."""
_CAUSE_MESSAGES: Final = {
    "threshold": "they are based on too few people. Query larger groups, and check your filter for typos.",
    "values": (
        "two people dominate the values, nearly all values are equal, a code is rare, or sums of related"
        " measures would expose a few individuals. Query larger groups or a median, or count codes with"
        " GROUP BY."
    ),
    "remainder": (
        "subtracting the other groups from the table's total would isolate a few individuals. Use CASE or"
        " wider bins to merge the small groups with the group that is shown as a range."
    ),
    "earlier": (
        "combined with an earlier query, they would expose a few individuals. Query different groups, or,"
        " if only a few rows have changed, wait for more changes. An approver at the site can also release"
        " these aggregates."
    ),
    "memory": "the site's history of earlier responses was lost. Contact the site's operator.",
    "full": (
        "the response, or the site's history of earlier responses, has reached the maximum number of"
        " aggregates. Query fewer groups, or contact the site's operator."
    ),
}


@dataclass(frozen=True, slots=True)
class DisplayCell:
    """One cell of a displayed table of aggregates.

    `text` contains no control characters. If the cell is numeric, `low` and `high` are the bounds of its value. A bound
    is `None` if it isn't finite.
    """

    text: str
    low: float | None = None
    high: float | None = None


@dataclass(frozen=True, slots=True)
class DisplayTable:
    headings: tuple[str, ...]
    rows: tuple[tuple[DisplayCell, ...], ...]
    notes: tuple[str, ...]

    def is_bins_row(self, row: tuple[DisplayCell, ...]) -> bool:
        """Check whether `row` displays the histogram from which a median was estimated.

        Only a Table 1 shows a histogram in a row of its own. Other tables show it in a column.
        """
        return self.headings[0] == _CHARACTERISTIC and row[0].text.startswith(_BINS.format(""))


_TableOneRow: TypeAlias = tuple[str, list[tuple[DisplayCell, str]], bool]
"""A row's label, each group's cell with the sites that it is based on, and whether the row is exact."""


def build_display_table(terms: TableTerms, pooled: PooledResult, *, detailed: bool = True) -> DisplayTable:
    """Format a pooled query's result, including its subtotals, as a table for display.

    Histogram bins, and the sums from which a Table 1 is computed, are shown only if `detailed` is true.

    Raises:
        `DecodeError`: if the result's query plan couldn't have come from a valid query, or if the counts of a Table 1
            contradict each other.
    """
    if pooled.plan.describes:
        return format_table_one(terms, pooled, TableOne(terms, pooled), detailed=detailed)
    plan = pooled.plan
    site_count = len(pooled.sites) + len(pooled.missing)
    headings = [
        key.name if key else group.sql
        for key, group in zip(find_group_key_columns(terms, plan), plan.groups, strict=True)
    ]
    for aggregate in plan.figures:
        templates = _get_heading_templates(aggregate, detailed)
        headings += [template.format(aggregate.column) for template in templates]
    rows: list[tuple[DisplayCell, ...]] = []
    for part in (pooled, *pooled.parts):
        if part.plan.where != plan.where:
            raise DecodeError(
                "a part of the query plan uses a different filter; subtotals must use the same WHERE clause"
                " as the main query"
            )
        if not {*part.plan.groups, *part.plan.figures} <= {*plan.groups, *plan.figures}:
            raise DecodeError(
                "a part of the query plan is not a subtotal of the plan's aggregates; it uses a grouping"
                " key or an aggregate that the main query does not"
            )
        columns = [terms.find_column(aggregate.column) for aggregate in part.plan.figures]
        for row in part.rows:
            values = dict(zip(part.plan.groups, map(format_group_value, row.group), strict=True))
            pooled_cells = dict(zip(part.plan.figures, zip(columns, row.cells, strict=True), strict=True))
            cells = [DisplayCell(values.get(group, "(all)")) for group in plan.groups]
            for aggregate in plan.figures:
                width = len(_get_heading_templates(aggregate, detailed))
                cells += (
                    _format_cells_with_coverage(aggregate, *pooled_cells[aggregate], site_count)[:width]
                    if aggregate in pooled_cells
                    else [DisplayCell("")] * width
                )
            sites = f"{min(len(cell.sites) for cell in row.cells)} of {site_count}"
            exact = (
                "yes"
                if all(_is_exact_at_all_sites(*pair, site_count) for pair in pooled_cells.values())
                else "no"
            )
            rows.append((*cells, DisplayCell(sites), DisplayCell(exact)))
    return DisplayTable(
        (*map(escape_column_name, headings), "sites", "exact"), tuple(rows), tuple(iter_result_notes(pooled))
    )


def format_table_one(
    terms: TableTerms, pooled: PooledResult, table: TableOne, *, detailed: bool = False
) -> DisplayTable:
    """Lay out a Table 1 as it would appear in a research paper.

    If `detailed` is true, also include all other aggregates in the site responses, and an `exact` column.
    """
    key = find_group_key_columns(terms, pooled.parts[0].plan)[0] if table.by else None
    names = ["all", *(format_group_value(group[0]) for group in table.groups[1:])]
    if "all" in names[1:] or any(group.type != "text" for group in table.by):
        names[1:] = (
            _format_level_label(escape_column_name(key.name) if key else "group", name) for name in names[1:]
        )
    headings = [_CHARACTERISTIC]
    for name in names:
        headings += [name, f"{name}_sites"]
    if detailed:
        headings.append("exact")
    rows: list[tuple[DisplayCell, ...]] = []
    table_rows = list(_iter_table_one_rows(table))
    if detailed:
        table_rows += _iter_detail_rows(table)
    for label, cells, is_exact in table_rows:
        row = [DisplayCell(escape_column_name(label))]
        for cell, sites in cells:
            row += [cell, DisplayCell(sites)]
        if detailed:
            row.append(DisplayCell("yes" if is_exact else "no"))
        rows.append(tuple(row))
    notes = [
        (
            "n is the number of rows. Percentages are relative to the n of their column, including missing"
            " values."
        )
    ]
    if table.by:
        notes.append("The percentage next to a group's n is relative to all rows.")
    if table.by and key is None:
        notes.append(f"Rows are grouped by {escape_column_name(table.by[0].sql)}.")
    if not table.has_all_levels:
        notes.append(
            "The table definition lists too many values to show in one table, so values that no site"
            " reported are omitted."
        )
    if any(line.kind == "median" for line in table.lines):
        notes.append(QUANTILES_NOTE)
    return DisplayTable(tuple(headings), tuple(rows), (*notes, *iter_result_notes(pooled)))


def _iter_table_one_rows(table: TableOne) -> Iterator[_TableOneRow]:
    for line in table.lines:
        aggregates = [aggregate for cell in line.cells for aggregate in cell.values()]
        is_exact = all(aggregate.is_point and aggregate.sites == table.site_count for aggregate in aggregates)
        cells = [
            (
                _format_table_one_cell(line, cell, table.site_count),
                _format_site_coverage(cell, table.site_count),
            )
            for cell in line.cells
        ]
        subject = line.column if line.level is None else _format_level_label(line.column or "", line.level)
        yield _LABELS[line.kind].format(subject), cells, is_exact


def _format_level_label(column: str, level: str) -> str:
    """Format a column name and one of its values as a label, such as `sex=female`.

    A value that starts with a comparison sign gets a colon instead, because `packyears=<10` would look like a
    comparison.
    """
    return f"{column}: {level}" if level.startswith(tuple("<>=≤≥")) else f"{column}={level}"


def _format_site_coverage(aggregates: Mapping[str, Estimate], site_count: int) -> str:
    """Format how many of the queried sites contributed to a cell, such as `2 of 3`.

    The mean and the standard deviation are listed separately if a site released the mean but withheld the standard
    deviation.
    """
    sites = next(iter(aggregates.values())).sites
    sd_sites = aggregates.get("sd", Estimate()).sites
    return (
        f"{sites} of {site_count}"
        if sd_sites in (0, sites)
        else f"mean {sites} of {site_count}, SD {sd_sites} of {site_count}"
    )


def _format_table_one_cell(
    line: TableOneLine, aggregates: Mapping[str, Estimate], site_count: int
) -> DisplayCell:
    """Format one cell of a Table 1.

    A cell with a percentage also gets numeric bounds, so that it can be drawn as a bar. Other statistics get no bounds,
    because they don't share a common scale.
    """
    if line.kind in ("mean", "median"):
        sites = min((aggregate.sites for aggregate in aggregates.values() if aggregate.sites), default=0)
        template, format_number = (
            ("{} ({})", _format_short_float) if line.kind == "mean" else ("{} [{}, {}]", format_float)
        )
        text = template.format(
            *(
                _format_estimate(aggregate, format_number) if aggregate.sites else WITHHELD
                for aggregate in aggregates.values()
            )
        )
        suffix = f" ({_format_site_coverage(aggregates, site_count)})" if sites < site_count else ""
        return DisplayCell(text + suffix if sites else WITHHELD)
    count = aggregates[line.kind]
    percent = aggregates.get("percent")
    text = "unknown" if (count.low, count.high) == (0, None) else _format_estimate(count, str)
    if percent is None or (percent.low, percent.high) == (0, 100):
        return DisplayCell(text)
    return DisplayCell(f"{text} ({_format_estimate(percent, '{:.1f}'.format)}%)", percent.low, percent.high)


def _format_estimate(aggregate: Estimate, format_number: Callable[[float], str]) -> str:
    return format_range(
        *(None if bound is None else format_number(bound) for bound in (aggregate.low, aggregate.high))
    )


def _format_short_float(value: float) -> str:
    return f"{value:.2f}" if abs(value) >= 1 else f"{value:.3g}"


def _iter_detail_rows(table: TableOne) -> Iterator[_TableOneRow]:
    for column in table.columns:
        for aggregate in (aggregate for aggregate in get_column_grouping(column)[1] if aggregate.column):
            pooled_cells = [table.get_cell(column.name, group, aggregate.kind) for group in table.groups]
            formatted = [
                cell and _format_cells_with_coverage(aggregate, column, cell, table.site_count)
                for cell in pooled_cells
            ]
            for index, template in enumerate(_HEADINGS[aggregate.kind]):
                if template not in _TABLE_ONE_HEADINGS:
                    texts = (DisplayCell(cells[index].text if cells else WITHHELD) for cells in formatted)
                    sites = (
                        f"{len(cell.sites) if cell else 0} of {table.site_count}" for cell in pooled_cells
                    )
                    is_exact = all(
                        cell and _is_exact_at_all_sites(None, cell, table.site_count) for cell in pooled_cells
                    )
                    yield template.format(column.name), list(zip(texts, sites, strict=True)), is_exact


def format_group_value(value: str | None) -> str:
    return NO_VALUE if value is None else escape_column_name(value)


def _get_heading_templates(aggregate: Aggregate, detailed: bool) -> tuple[str, ...]:  # noqa: FBT001  forwards the caller's flag
    templates = _HEADINGS[aggregate.kind]
    return templates[:1] if aggregate.kind == "bins" and not detailed else templates


def _is_exact_at_all_sites(column: Column | None, cell: PooledCell, site_count: int) -> bool:
    """Check whether every queried site reported the aggregate exactly.

    Histogram bins are always rounded, so they count as exact if the lower and upper bounds of their median are equal.
    """
    if not isinstance(cell, PooledBins):
        return cell.exact
    if len(cell.sites) < site_count:
        return False
    return column is None or Estimate(*compute_quantile_bounds(column, cell, Fraction(1, 2))).is_point


def _format_cells_with_coverage(
    aggregate: Aggregate, column: Column | None, cell: PooledCell, site_count: int
) -> list[DisplayCell]:
    return [
        replace(formatted, text=formatted.text + format_coverage_suffix(cell, site_count))
        for formatted in _format_aggregate_cells(aggregate, column, cell)
    ]


def _format_aggregate_cells(
    aggregate: Aggregate, column: Column | None, cell: PooledCell
) -> Sequence[DisplayCell]:
    if isinstance(cell, PooledCount):
        text = format_range(cell.low, cell.high, least="0")
        return [DisplayCell(text, float(cell.low), float(cell.high) if cell.high else None)]
    if not cell.sites:
        return [DisplayCell(WITHHELD)] * len(_HEADINGS[aggregate.kind])
    if isinstance(cell, PooledBins):
        return _format_median_and_bins(column, cell) if column else ()
    if aggregate.kind == "squares":
        variance = compute_mean_or_variance(cell, 1)
        return [_format_number_cell(variance), _format_number_cell(variance and math.sqrt(variance))]
    total = _format_number_cell(float(cell.total))
    is_float = column is not None and column.type == "float"
    return [
        total if is_float else replace(total, text=cell.total),
        replace(_format_number_cell(float(cell.values)), text=cell.values),
        _format_number_cell(compute_mean_or_variance(cell)),
    ]


def _format_median_and_bins(column: Column, cell: PooledBins) -> list[DisplayCell]:
    low, high = compute_quantile_bounds(column, cell, Fraction(1, 2))
    median = format_range(*(None if bound is None else format_float(bound) for bound in (low, high)))
    spans = iter_interval_counts(cell, find_common_interval_ends(cell, len(column.edges)))
    bins = (f"{_format_bin_span(column.edges, span)}: {format_range(span.low, span.high)}" for span in spans)
    return [DisplayCell(median, low, high), DisplayCell("; ".join(bins))]


def _format_bin_span(edges: Sequence[str], span: BinSpan) -> str:
    start = [f"from {edges[span.first - 1]}"] if span.first else []
    end = [f"below {edges[span.last]}"] if span.last < len(edges) else []
    return " to ".join(start + end) or "all"


def _format_number_cell(value: float | None) -> DisplayCell:
    if value is None:
        return DisplayCell(NO_VALUE)
    return DisplayCell(format_float(value), value, value) if math.isfinite(value) else DisplayCell(str(value))


def format_float(value: float) -> str:
    """Format a float, rounding a long value to four decimal places, or to four significant digits if below 1."""
    if len(repr(value)) > _FULL_FLOAT_CHARS_MAX:
        value = round(value, 4) if abs(value) >= 1 else float(f"{value:.4g}")
    return repr(value).removesuffix(".0")


def format_range(low: str | None, high: str | None, *, least: str | None = None) -> str:
    """Format a range as text, such as `3 to 7` or `at least 3`.

    `least` is the lowest possible value. A range that starts there and has no upper bound carries no information, so it
    is shown as withheld.
    """
    if low is None:
        return "unknown" if high is None else f"at most {high}"
    if high is None:
        return WITHHELD if low == least else f"at least {low}"
    return low if low == high else f"{low} to {high}"


def format_coverage_suffix(cell: PooledCell, site_count: int) -> str:
    """Return a suffix such as ` (2 of 3)` if only some sites contributed to an aggregate, or an empty string.

    Counts never get the suffix. A pooled count is given as a lower and an upper bound, and those bounds already account
    for every queried site.
    """
    is_partial = not isinstance(cell, PooledCount) and 0 < len(cell.sites) < site_count
    return f" ({len(cell.sites)} of {site_count})" if is_partial else ""


def iter_result_notes(pooled: PooledResult) -> Iterator[str]:
    """Yield notes that explain what a pooled result omits, such as missing sites and withheld aggregates."""
    if pooled.missing:
        yield (
            f"No response was received from {', '.join(pooled.missing)}. As a result, no aggregate is exact"
            " and counts have no upper bound."
        )
    if any(part.plan.groups for part in (pooled, *pooled.parts)):
        least = format_range(str(min(pooled.least_groups)), str(max(pooled.least_groups)))
        small = (
            f"Small groups are suppressed: a site reports a group only if it contains at least {least}"
            " people at that site."
        )
        yield "Any group that is not listed is empty." if pooled.no_others and pooled.plan.groups else small
    cells = _list_all_cells(pooled)
    causes = _list_site_causes(cells)
    for cause_code, message in _CAUSE_MESSAGES.items():
        if sites := [pooled.sites[site] for site, cause in causes if cause == cause_code]:
            yield (
                f"Some aggregates from {', '.join(sites)} are withheld or shown as ranges, because {message}"
            )
    if any(format_coverage_suffix(cell, len(pooled.sites) + len(pooled.missing)) for cell in cells):
        yield "Sums, means, variances, and medians are based only on the sites that reported them."
    if len(pooled.sites) > 1:
        yield "A person who appears at two sites is counted twice."


def _has_bins_from_site(cell: PooledCell, site: int) -> bool:
    """Check whether `cell` is a histogram that `site` contributed to.

    If so, the caller must not report that the site withheld the histogram, even if the site gave the cause `threshold`.
    Before the sixth edition (version) of the evaluation rules, sites give that cause whenever they round their bin
    counts.
    """
    return isinstance(cell, PooledBins) and site in cell.sites


def format_data_cut_dates(cuts: Mapping[str, int]) -> dict[str, str | None]:
    """Return the UTC date of each site's data cut, or `None` for a site without one (timestamp 0)."""
    return {site: format_utc_timestamp(time)[:10] if time else None for site, time in sorted(cuts.items())}


def _list_all_cells(pooled: PooledResult) -> list[PooledCell]:
    """Return the cells of a pooled result, followed by the cells of its subtotals."""
    cells: list[PooledCell] = []
    for part in (pooled, *pooled.parts):
        for row in part.rows:
            cells.extend(row.cells)
    return cells


def _list_site_causes(cells: Sequence[PooledCell]) -> list[tuple[int, str]]:
    """Return the distinct `(site, cause)` pairs in sorted order, ignoring cells that have bins from that site."""
    causes: set[tuple[int, str]] = set()
    for cell in cells:
        for site, cause in cell.causes:
            if not _has_bins_from_site(cell, site):
                causes.add((site, cause))
    return sorted(causes)


def iter_data_cut_notes(cuts: Mapping[str, int]) -> Iterator[str]:
    dates = format_data_cut_dates(cuts)
    if with_cut := [f"{site} on {day}" for site, day in dates.items() if day]:
        yield f"Data cut: {', '.join(with_cut)}. Rows added later are excluded."
    if others := [site for site, day in dates.items() if not day]:
        yield f"There is no data cut at {', '.join(others)}, so new rows are included immediately."
