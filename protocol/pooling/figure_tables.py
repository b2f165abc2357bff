"""Rounds and labels pooled figures as a table for people, with notes on withheld figures and missing sites.

The table shows all that the answers hold, so an officer can judge an answer.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import Final

from comity.protocol.pooling.answer_checks import bare_keys
from comity.protocol.pooling.figures import Figure
from comity.protocol.pooling.merging import (
    Pooled,
    PooledBins,
    PooledCell,
    PooledCount,
    Span,
    quantile_bounds,
    quotient,
)
from comity.protocol.pooling.terms import Column, Terms
from comity.protocol.writing.spelling import column_spelled

WITHHELD: Final = "withheld"
NO_VALUE: Final = "(missing)"
_SHORT: Final = 12
"""Characters of a float that is shown with all its digits."""
_HEADINGS: Final = {
    "rows": ("rows",),
    "persons": ("persons",),
    "values": ("values of {}",),
    "sum": ("sum of {}", "values in sum of {}", "mean of {}"),
    "squares": ("variance of {}", "stddev of {}"),
    "bins": ("median of {}", "bins of {}"),
}
_CAUSES: Final = {
    "threshold": "Some figures stay at {}, because too few persons are behind them, or two persons dominate them.",
    "earlier": "Some figures are ranges or withheld because of an earlier question at {}: the difference would reveal"
    " a few persons, as in a small group of that question. Only the site's officer can allow these figures.",
    "memory": "Some figures are ranges or withheld because the memory of earlier answers was lost at {}.",
}


@dataclass(frozen=True, slots=True)
class FigureCell:
    """A text without control characters, and the finite bounds of its number, if it has any."""

    text: str
    low: float | None = None
    high: float | None = None


@dataclass(frozen=True, slots=True)
class FigureTable:
    headings: tuple[str, ...]
    rows: tuple[tuple[FigureCell, ...], ...]
    notes: tuple[str, ...]


def figure_table(terms: Terms, pooled: Pooled) -> FigureTable:
    plan, asked = pooled.plan, len(pooled.sites) + len(pooled.missing)
    headings = [
        key.name if key else group.sql for key, group in zip(bare_keys(terms, plan), plan.groups, strict=True)
    ]
    headings += (form.format(figure.column) for figure in plan.figures for form in _HEADINGS[figure.kind])
    columns = [terms.column(figure.column) for figure in plan.figures]
    rows: list[tuple[FigureCell, ...]] = []
    for row in pooled.rows:
        cells = [FigureCell(NO_VALUE if value is None else column_spelled(value)) for value in row.group]
        for figure, column, cell in zip(plan.figures, columns, row.cells, strict=True):
            basis = basis_text(cell, asked)
            cells += (replace(shown, text=shown.text + basis) for shown in _cells(figure, column, cell))
        sites = f"{min(len(cell.sites) for cell in row.cells)} of {asked}"
        exact = "yes" if all(map(_is_exact, columns, row.cells)) else "no"
        rows.append((*cells, FigureCell(sites), FigureCell(exact)))
    return FigureTable(
        (*map(column_spelled, headings), "sites", "exact"), tuple(rows), tuple(notes_on(pooled))
    )


def _is_exact(column: Column | None, cell: PooledCell) -> bool:
    """Whether all sites gave the figure exactly. A median is exact only if its bounds are also equal."""
    if not cell.exact:
        return False
    if column is None or not isinstance(cell, PooledBins):
        return True
    low, high = quantile_bounds(column, cell, Fraction(1, 2))
    return low is not None and low == high


def _cells(figure: Figure, column: Column | None, cell: PooledCell) -> Sequence[FigureCell]:
    if isinstance(cell, PooledCount):
        text = range_text(cell.low, cell.high, least="0")
        return [FigureCell(text, float(cell.low), float(cell.high) if cell.high else None)]
    if not cell.sites:
        return [FigureCell(WITHHELD)] * len(_HEADINGS[figure.kind])
    if isinstance(cell, PooledBins):
        return _median_and_bins(column, cell) if column else ()
    if figure.kind == "squares":
        variance = quotient(cell, 1)
        return [_number(variance), _number(variance and math.sqrt(variance))]
    total = _number(float(cell.total))
    is_float = column is not None and column.type == "float"
    return [
        total if is_float else replace(total, text=cell.total),
        replace(_number(float(cell.values)), text=cell.values),
        _number(quotient(cell)),
    ]


def _median_and_bins(column: Column, cell: PooledBins) -> list[FigureCell]:
    low, high = quantile_bounds(column, cell, Fraction(1, 2))
    median = range_text(*(None if bound is None else float_text(bound) for bound in (low, high)))
    bins = (f"{_span_text(column.edges, span)}: {range_text(span.low, span.high)}" for span in cell.spans)
    return [FigureCell(median, low, high), FigureCell("; ".join(bins))]


def _span_text(edges: Sequence[str], span: Span) -> str:
    start = [f"from {edges[span.first - 1]}"] if span.first else []
    end = [f"below {edges[span.last]}"] if span.last < len(edges) else []
    return " to ".join(start + end) or "all"


def _number(value: float | None) -> FigureCell:
    if value is None:
        return FigureCell(NO_VALUE)
    return FigureCell(float_text(value), value, value) if math.isfinite(value) else FigureCell(str(value))


def float_text(value: float) -> str:
    """A float in full if it is short, and otherwise to four places, or to four digits if it is below 1."""
    if len(repr(value)) > _SHORT:
        value = round(value, 4) if abs(value) >= 1 else float(f"{value:.4g}")
    return repr(value).removesuffix(".0")


def range_text(low: str | None, high: str | None, *, least: str | None = None) -> str:
    """A range in words. A range from the `least` possible value without end says nothing."""
    if low is None:
        return "unknown" if high is None else f"at most {high}"
    if high is None:
        return WITHHELD if low == least else f"at least {low}"
    return low if low == high else f"{low} to {high}"


def basis_text(cell: PooledCell, asked: int) -> str:
    """The mark behind a figure that leaves sites out. The range of a count covers all sites."""
    is_partial = not isinstance(cell, PooledCount) and 0 < len(cell.sites) < asked
    return f" ({len(cell.sites)} of {asked})" if is_partial else ""


def notes_on(pooled: Pooled) -> Iterator[str]:
    """Sentences on all that the figures leave out."""
    if pooled.missing:
        yield f"There is no answer of {', '.join(pooled.missing)}. No figure is exact, and no count has an upper bound."
    if pooled.plan.groups:
        least = range_text(str(min(pooled.least_groups)), str(max(pooled.least_groups)))
        small = (
            f"Small groups are not shown: a site gives a group only if it has at least {least} persons there."
        )
        yield "All groups without a row are empty." if pooled.no_others else small
    cells = [cell for row in pooled.rows for cell in row.cells]
    causes = sorted({pair for cell in cells for pair in cell.causes})
    for wanted, sentence in _CAUSES.items():
        if sites := [pooled.sites[site] for site, cause in causes if cause == wanted]:
            yield sentence.format(", ".join(sites))
    if any(basis_text(cell, len(pooled.sites) + len(pooled.missing)) for cell in cells):
        yield "Sums, means, variances and medians rest only on the sites that gave them."
    if len(pooled.sites) > 1:
        yield "A person who is at two sites counts twice."
