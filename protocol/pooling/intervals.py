"""Computes bounds on the number of values in each interval of a histogram that was pooled from several sites.

Sites round their bin counts, so a single bin's count isn't reliable. The bounds are instead derived from cumulative
sums that start at either end of the histogram.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise

from comity.protocol.pooling.merging import BinSpan, PooledBins


def find_common_interval_ends(cell: PooledBins, edge_count: int) -> list[int]:
    """Divide a pooled histogram into intervals whose boundaries all sites have in common.

    Sites may merge adjacent bins differently, so an interval can cover several bins. Return the index of the last bin
    in each interval.

    Args:
        edge_count: the number of bin edges that the table definition specifies for the column.
    """
    crossed = {bin_index for span in cell.spans for bin_index in range(span.first, span.last)}
    return [*sorted({span.last for span in cell.spans} - crossed - {edge_count}), edge_count]


def iter_interval_counts(cell: PooledBins, ends: Sequence[int]) -> Iterator[BinSpan]:
    """Yield a guaranteed lower and upper bound on the number of values in each interval of a pooled histogram.

    The bounds cover the sites that reported a histogram.

    Args:
        ends: the index of the last bin in each interval. Bins that a site merged must not be split between intervals.
    """
    for before, last in pairwise([-1, *ends]):
        low, high = _sum_span_bounds([span for span in cell.spans if before < span.last <= last])
        if before >= 0 and last != ends[-1]:
            # An inner interval's count is the difference between two cumulative sums from the lowest bin.
            least, most = _sum_span_bounds([span for span in cell.spans if span.last <= before])
            low = 0 if most is None else max(0, low - (most - least))
            high = None if most is None or high is None else high + (most - least)
        yield BinSpan(before + 1, last, str(low), None if high is None else str(high))


def _sum_span_bounds(spans: Sequence[BinSpan]) -> tuple[int, int | None]:
    highs = [int(span.high) for span in spans if span.high is not None]
    return sum(int(span.low) for span in spans), sum(highs) if len(highs) == len(spans) else None
