"""Derives the counts of a histogram from pooled bins. Sites round their bins, so only sums from either end hold."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise

from comity.protocol.pooling.merging import BinSpan, PooledBins


def find_common_interval_ends(cell: PooledBins, edge_count: int) -> list[int]:
    """The last bin of each interval that all sites have. The measure has so many `edges`."""
    crossed = {bin_index for span in cell.spans for bin_index in range(span.first, span.last)}
    return [*sorted({span.last for span in cell.spans} - crossed - {edge_count}), edge_count]


def iter_interval_counts(cell: PooledBins, ends: Sequence[int]) -> Iterator[BinSpan]:
    """The true bounds of the count in each interval, at the sites that gave bins. No span crosses one of `ends`."""
    for before, last in pairwise([-1, *ends]):
        low, high = _sum_span_bounds([span for span in cell.spans if before < span.last <= last])
        if before >= 0 and last != ends[-1]:
            # The interval is the difference of two sums from below.
            least, most = _sum_span_bounds([span for span in cell.spans if span.last <= before])
            low = 0 if most is None else max(0, low - (most - least))
            high = None if most is None or high is None else high + (most - least)
        yield BinSpan(before + 1, last, str(low), None if high is None else str(high))


def _sum_span_bounds(spans: Sequence[BinSpan]) -> tuple[int, int | None]:
    highs = [int(span.high) for span in spans if span.high is not None]
    return sum(int(span.low) for span in spans), sum(highs) if len(highs) == len(spans) else None
