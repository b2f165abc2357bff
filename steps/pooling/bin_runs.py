"""Merge a site's bins for medians and quantiles into runs that each have enough persons.

The runs conflict with no earlier figure.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from itertools import count
from typing import Final

from comity.steps.pooling.cell_ranges import Checker
from comity.steps.pooling.differences import Conflict
from comity.steps.pooling.layers import COUNTS, Array, Cells, np
from comity.steps.pooling.measures import Measure

RUNS_MAX: Final = 50
"""A run has at least this part of its group. Thin tails tell nothing of a quartile, and conflict with each other."""
MERGING_ROUNDS_MAX: Final = 8
"""Each round compares the runs with all earlier figures. A group that still conflicts afterwards becomes one run."""


def bin_runs(checker: Checker, measure: Measure, cells: Cells) -> dict[int, list[tuple[int, int]]]:
    """For each group, its runs as their last bin and their count. The totals of the groups may all leave."""
    width = len(measure.column.edges) + 1
    slots = cells.cell.astype(np.int64) * width + measure.bins[cells.rows]
    bins = Cells.ordered(cells.rows, slots, cells.person, cells.end * width)
    medians, ends = dict[int, int](), dict[int, list[int]]()
    for group in np.flatnonzero(cells.sizes).tolist():
        medians[group], ends[group] = _first_runs(bins, group * width, width, checker.least)
    # Questions can count the rows in any bins of a key.
    families = measure.families("bins") + ((COUNTS,) if measure.column.key else ())
    rounds = count(1)
    while True:
        runs = [(0, 0), *((group, last) for group, lasts in ends.items() for last in lasts)]
        run_of_slot = np.searchsorted([group * width + last for group, last in runs], np.arange(bins.end))
        merged = Cells.ordered(cells.rows, run_of_slot[slots], cells.person, len(runs))
        layer = checker.layer(merged, merged.sizes > 0, families, "values")
        borders = _borders_to_drop(checker.conflicts(layer), runs, medians)
        if not borders:
            break
        is_last_round = next(rounds) >= MERGING_ROUNDS_MAX
        for group, border in borders:
            ends[group] = [width - 1] if is_last_round else [last for last in ends[group] if last != border]
    checker.keep(layer)
    sizes = dict(zip(runs, merged.sizes.tolist(), strict=True))
    return {group: [(last, sizes[group, last]) for last in lasts] for group, lasts in ends.items()}


def _first_runs(bins: Cells, start: int, width: int, least: int) -> tuple[int, list[int]]:
    """The median's bin in one group, and the last bin of each run.

    Runs grow from both ends towards the median. So at least `least` persons lie beyond each border, and no border
    shows where the values end.
    """
    sizes: Array = bins.sizes[start : start + width]
    median = int(np.searchsorted(2 * np.cumsum(sizes), sizes.sum()))
    bounds, filled = bins.identified.bounds[start:], np.flatnonzero(sizes).tolist()
    persons = {at: set(bins.identified.person[bounds[at] : bounds[at + 1]][:least].tolist()) for at in filled}

    def closing(places: Sequence[int], least_rows: int = 0) -> list[int]:
        closed, seen, rows = list[int](), set[int](), 0
        for place in places:
            seen |= persons[place]
            rows += sizes[place]
            if len(seen) >= least and rows >= least_rows:
                closed.append(place)
                seen, rows = set[int](), 0
        return closed

    middle, share = bisect_left(filled, median), int(sizes.sum()) // RUNS_MAX
    below = closing(filled[:middle], share)
    above = [first - 1 for first in closing(filled[:middle:-1], share)]
    if closing([median]):
        below, above = below and [*below[:-1], median - 1], above and [*above[:-1], median]
    elif not closing([at for at in filled if max(below, default=-1) < at <= min(above, default=width)]):
        (below or above).pop()
    return median, [*below, *reversed(above), width - 1]


def _borders_to_drop(
    conflicts: list[Conflict], runs: list[tuple[int, int]], medians: dict[int, int]
) -> set[tuple[int, int]]:
    """For each conflict, its border that is farthest from a median. A conflict of whole groups has no border."""
    dropped = set[tuple[int, int]]()
    for conflict in conflicts:
        edges = set(conflict.cells) ^ {run - 1 for run in conflict.cells}
        borders = [runs[run] for run in sorted(edges - {len(runs) - 1}) if runs[run][0] == runs[run + 1][0]]
        if borders and dropped.isdisjoint(borders):
            dropped.add(max(borders, key=lambda border: abs(border[1] + 0.5 - medians[border[0]])))
    return dropped
