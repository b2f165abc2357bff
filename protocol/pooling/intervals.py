"""Derives histogram counts from pooled bins.

Sites round their bin counts, so only cumulative sums from either end are reliable.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise

from comity.protocol.pooling.merging import BinSpan, PooledBins


def find_common_interval_ends(cell: PooledBins, edge_count: int) -> list[int]:
    """Return the last bin index of each histogram interval whose boundaries all sites have in common.

    Args:
        edge_count: the number of bin edges that the measure has.
    """
    crossed = {bin_index for span in cell.spans for bin_index in range(span.first, span.last)}
    return [*sorted({span.last for span in cell.spans} - crossed - {edge_count}), edge_count]


def iter_interval_counts(cell: PooledBins, ends: Sequence[int]) -> Iterator[BinSpan]:
    """Yield guaranteed bounds on the count in each histogram interval, across the sites that reported bins.

    Args:
        ends: the last bin index of each interval. No span in `cell` may cross these boundaries.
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
