"""Computes the range that a site reports when it can't safely release an exact count.

This happens when the count fails the differencing check, which tests whether released aggregates could be combined to
isolate a few people. Later checks take released exact counts into account, but not released ranges.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import Final

from comity.protocol.pooling.aggregates import InexactCause
from comity.steps.pooling.layers import (
    COUNTS_FAMILY,
    AggregateLayer,
    Array,
    CountRange,
    np,
    unpack_cell_labels,
)
from comity.steps.pooling.span_cache import LedgerContext

_MARGINS_MAX: Final = 32
"""Only this many of the coarsest earlier groupings, and this many of the latest, are searched for totals, because each
search reads all rows.
"""


def round_to_range(count: int, step: int, min_group_size: int, cause: InexactCause) -> CountRange:
    low = count - count % step
    return max(low, min_group_size), low + step, cause


def compute_count_ranges(
    new: AggregateLayer,
    causes: Mapping[int, InexactCause],
    exact: Array,
    earlier: Sequence[AggregateLayer],
    context: LedgerContext,
) -> dict[int, CountRange]:
    """Return a range to report for each group whose count can't be released exactly.

    The first of these options that applies is used:

    1. The range that was already released for the same rows.
    2. A range just above or below an exact count that the requester already knows for almost the same rows.
    3. A range with fixed boundaries, such as 10 to 15. This is the last resort: if two nearly equal counts fall on
       opposite sides of a boundary, their ranges reveal that they differ.

    Args:
        causes: the groups that need a range, each with the reason why its count isn't exact.
        exact: a mask of the groups whose counts are released exactly.
    """
    min_group_size = context.min_group_size
    rows_per_person = np.sort(np.bincount(context.owners)[1:])
    # Use the k-th most frequent person's row count (k is the minimum group size), rounded up to a power of two, so that
    # the range's width reveals nothing about the people with the most rows.
    usual_rows = 1 << (int(rows_per_person[-min_group_size:][:1].max(initial=1)) - 1).bit_length()
    scale = 1 if new.unit == "persons" else usual_rows
    released_ranges = {
        int(old.fingerprints[cell]): bounds
        for old in reversed(earlier)
        for cell, bounds in old.ranges.items()
    }
    ranges = {
        cell: released_ranges[int(new.fingerprints[cell])]
        for cell in causes
        if int(new.fingerprints[cell]) in released_ranges
    }
    needs_range = np.zeros(new.end, bool)
    needs_range[[cell for cell, cause in causes.items() if cell not in ranges if cause != "full"]] = True
    max_row_difference = int(rows_per_person[1 - min_group_size :].sum() + (context.owners == 0).sum())
    anchors = chain(
        _find_similar_counts(new, needs_range, earlier, max_row_difference, context),
        _find_remainders(new, exact, needs_range, earlier, max_row_difference, context),
    )
    for cell, known_count, added, removed in anchors:
        count = int(new.counts[cell])
        width = (min_group_size - 1) * scale
        # An additional row doesn't necessarily belong to an additional person.
        step = int(count == new.sizes[cell])
        is_near = abs(count - known_count) <= width
        low_after_removal = known_count - width if is_near else 0
        low = max(min_group_size, low_after_removal if removed else known_count + step)
        high = (known_count + width if is_near else None) if added else known_count - step
        if low <= count <= (high or count):
            ranges[cell] = low, high and max(high, low + 1), causes[cell]
    grid = {
        cell: round_to_range(int(new.counts[cell]), min_group_size * scale, min_group_size, cause)
        for cell, cause in causes.items()
    }
    return grid | ranges


def _find_remainders(
    new: AggregateLayer,
    exact: Array,
    needs_range: Array,
    earlier: Sequence[AggregateLayer],
    max_row_difference: int,
    context: LedgerContext,
) -> Iterator[tuple[int, int, bool, bool]]:
    """Yield the groups whose hidden count is just below a number that the requester can get by subtraction.

    The requester can take a released total and subtract the exact counts released for groups within it. Suppose that
    this leaves a remainder of 11. Reporting the usual range "10 to 15" for the hidden group would then reveal another
    group of one person, so the hidden group needs a special range.

    Only the groups flagged in the mask `needs_range` are considered, and each yielded group's flag is cleared.

    Yields:
        `(group number, remainder, False, True)`, which matches the format of `_find_similar_counts`.
    """
    row_persons = context.owners
    labels = unpack_cell_labels(context.read(new.planes), new.end, len(row_persons))
    is_released = exact[labels]
    released = np.flatnonzero(is_released)
    others = np.flatnonzero(~is_released)
    margins = [old for old in earlier if old.families == (COUNTS_FAMILY,) and old.exact.any()]
    margins = [old for old in margins if (old.unit == "persons") == (new.unit == "persons")]
    coarsest = sorted(margins, key=lambda old: (-old.sizes.sum(), old.end))
    for old in (*coarsest[:_MARGINS_MAX], *margins[-_MARGINS_MAX:]):
        if not needs_range.any():
            return
        old_labels = unpack_cell_labels(context.read(old.planes), old.end, len(row_persons))
        total_by_cell = np.zeros(new.end, np.intp)
        total_by_cell[labels[others]] = old_labels[others]
        surplus = np.bincount(old_labels[others], minlength=old.end)[total_by_cell] - new.sizes
        for cell in np.flatnonzero(
            needs_range & old.exact[total_by_cell] & (surplus > 0) & (surplus <= max_row_difference)
        ).tolist():
            is_inside = old_labels == total_by_cell[cell]
            inside = np.bincount(labels[released[is_inside[released]]], minlength=new.end)
            is_nested = is_inside[labels == cell].all() and ((inside == 0) | (inside == new.sizes)).all()
            leftover = row_persons[others[is_inside[others] & (labels[others] != cell)]]
            known_count = int(old.counts[total_by_cell[cell]] - new.counts[inside > 0].sum())
            if (
                is_nested
                and np.count_nonzero(np.unique(leftover)) < context.min_group_size
                and known_count >= new.counts[cell]
            ):
                needs_range[cell] = False
                yield cell, known_count, False, True


def _find_similar_counts(
    new: AggregateLayer,
    needs_range: Array,
    earlier: Sequence[AggregateLayer],
    max_row_difference: int,
    context: LedgerContext,
) -> Iterator[tuple[int, int, bool, bool]]:
    """Find an already released exact count that covers almost the same rows as a group whose count is hidden.

    "Almost" means that the differing rows belong to fewer people than the minimum group size. The search covers each
    group that is flagged in the mask `needs_range`, and clears the group's flag at the first match.

    Yields:
        `(group number, released count, added, removed)`. `added` is true if the group has rows that the released count
            doesn't cover. `removed` is true if the released count covers rows outside the group.
    """
    row_persons = context.owners
    labels = unpack_cell_labels(context.read(new.planes), new.end, len(row_persons))
    rows = np.flatnonzero(needs_range[labels])
    for old in earlier:
        sizes = np.sort(old.sizes[old.exact])
        is_candidate = needs_range & (
            sizes.searchsorted(new.sizes - max_row_difference)
            < sizes.searchsorted(new.sizes + max_row_difference, "right")
        )
        if (old.unit == "persons") != (new.unit == "persons"):
            is_candidate &= new.counts == new.sizes if new.unit == "persons" else False
        if not is_candidate.any():
            continue
        old_labels = unpack_cell_labels(context.read(old.planes), old.end, len(row_persons))
        chosen = rows[is_candidate[labels[rows]]]
        pairs, shared = np.unique(
            labels[chosen].astype(np.int64) * old.end + old_labels[chosen], return_counts=True
        )
        cells, others = np.divmod(pairs, old.end)
        added = new.sizes[cells] - shared
        removed = old.sizes[others] - shared
        for pair in np.flatnonzero(
            old.exact[others] & (added + removed > 0) & (added + removed <= max_row_difference)
        ):
            cell = int(cells[pair])
            other = int(others[pair])
            if not needs_range[cell]:
                continue
            if (
                np.count_nonzero(np.unique(row_persons[(labels == cell) != (old_labels == other)]))
                < context.min_group_size
            ):
                needs_range[cell] = False
                yield cell, int(old.counts[other]), bool(added[pair]), bool(removed[pair])
