"""Merges adjacent histogram bins into runs that each have enough people, and rounds the runs' counts.

A site reports these runs so that the requester can estimate medians and quantiles.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from comity.protocol.pooling.aggregates import Bins, Count
from comity.steps.pooling.layers import Array, GroupedRows, np
from comity.steps.pooling.measures import Measure

RUNS_MAX: Final = 50
"""A run contains at least 1/`RUNS_MAX` of its group's rows, because fine detail in the tails doesn't help to locate a
quartile.
"""


def merge_bins_into_runs(measure: Measure, cells: GroupedRows, min_group_size: int) -> dict[int, Bins]:
    """Merge each group's adjacent histogram bins into wider bins, called runs, that contain enough people.

    Returns the runs by group number. To hide exact counts, the cumulative count up to each boundary between two runs is
    rounded down to a multiple of `min_group_size`.
    """
    width = len(measure.column.edges) + 1
    bin_ids = cells.cell.astype(np.int64) * width + measure.bins[cells.rows]
    bins = GroupedRows.from_unsorted(cells.rows, bin_ids, cells.person, cells.end * width)
    runs = dict[int, Bins]()
    for group in np.flatnonzero(cells.sizes).tolist():
        run_ends = _find_run_ends(bins, group * width, width, min_group_size)
        *below, total = np.cumsum(bins.sizes[group * width :][:width])[run_ends].tolist()
        sizes = [
            end - start
            for start, end in pairwise([0, *(count - count % min_group_size for count in below), total])
        ]
        counts = [Count(str(size), str(size)) for size in sizes]
        if below:
            counts[0] = Count(str(sizes[0]), str(sizes[0] + min_group_size - 1), "rounded")
            counts[-1] = Count(str(sizes[-1] - min_group_size + 1), str(sizes[-1]), "rounded")
        runs[group] = Bins(tuple(zip(run_ends, counts, strict=True)))
    return runs


def _find_run_ends(bins: GroupedRows, start: int, width: int, min_group_size: int) -> list[int]:
    """Divide one group's histogram into runs (stretches of adjacent bins), and return each run's last bin.

    Runs are built from both ends of the histogram toward the median. As a result, at least `min_group_size` people lie
    beyond each boundary between runs, and no boundary reveals the smallest or largest value.
    """
    sizes: Array = bins.sizes[start : start + width]
    median = int(np.searchsorted(2 * np.cumsum(sizes), sizes.sum()))
    bounds = bins.identified.bounds[start:]
    filled = np.flatnonzero(sizes).tolist()
    persons = {
        at: set(bins.identified.person[bounds[at] : bounds[at + 1]][:min_group_size].tolist())
        for at in filled
    }

    def find_closing_bins(bin_indexes: Sequence[int], min_rows: int = 0) -> list[int]:
        closed = list[int]()
        seen = set[int]()
        rows = 0
        for bin_index in bin_indexes:
            seen |= persons[bin_index]
            rows += sizes[bin_index]
            if len(seen) >= min_group_size and rows >= min_rows:
                closed.append(bin_index)
                seen = set[int]()
                rows = 0
        return closed

    middle = bisect_left(filled, median)
    min_run_rows = int(sizes.sum()) // RUNS_MAX
    below = find_closing_bins(filled[:middle], min_run_rows)
    above = [first - 1 for first in find_closing_bins(filled[:middle:-1], min_run_rows)]
    if find_closing_bins([median]):
        below = below and [*below[:-1], median - 1]
        above = above and [*above[:-1], median]
    elif not find_closing_bins(
        [at for at in filled if max(below, default=-1) < at <= min(above, default=width)]
    ):
        (below or above).pop()
    return [*below, *reversed(above), width - 1]
