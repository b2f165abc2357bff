"""The range in which a count leaves if it fails the rule against subtraction. Ranges enter no span."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import Final

from comity.protocol.pooling.aggregates import InexactCause
from comity.steps.pooling.layers import COUNTS, AggregateLayer, Array, CountRange, np, unpack_cell_labels
from comity.steps.pooling.span_cache import LedgerContext

_MARGINS_MAX: Final = 32
"""Only this many of the coarsest and of the latest layers are searched for totals: each search reads all rows."""


def round_to_range(count: int, step: int, least: int, cause: InexactCause) -> CountRange:
    low = count - count % step
    return max(low, least), low + step, cause


def compute_count_ranges(
    new: AggregateLayer,
    causes: Mapping[int, InexactCause],
    exact: Array,
    earlier: Sequence[AggregateLayer],
    context: LedgerContext,
) -> dict[int, CountRange]:
    """The ranges of some cells: the one that has left before, else one beside an exact count, else one on a grid.

    A grid alone would give a small difference away whenever one of its lines lies between the two counts.
    `exact` flags the cells of the same figure that are released exactly.
    """
    least = context.least
    rows_of_persons = np.sort(np.bincount(context.owners)[1:])
    # A power of two for the k-th most frequent person tells nothing of the persons with the most rows.
    usual_rows = 1 << (int(rows_of_persons[-least:][:1].max(initial=1)) - 1).bit_length()
    scale = 1 if new.unit == "persons" else usual_rows
    before = {
        int(old.fingerprints[cell]): bounds
        for old in reversed(earlier)
        for cell, bounds in old.ranges.items()
    }
    ranges = {
        cell: before[int(new.fingerprints[cell])] for cell in causes if int(new.fingerprints[cell]) in before
    }
    is_open = np.zeros(new.end, bool)
    is_open[[cell for cell, cause in causes.items() if cell not in ranges if cause != "full"]] = True
    reach = int(rows_of_persons[1 - least :].sum() + (context.owners == 0).sum())
    anchors = chain(
        _find_similar_counts(new, is_open, earlier, reach, context),
        _find_remainders(new, exact, is_open, earlier, reach, context),
    )
    for cell, known, added, removed in anchors:
        count, width = int(new.counts[cell]), (least - 1) * scale
        # A further row need not be a further person.
        step = int(count == new.sizes[cell])
        is_near = abs(count - known) <= width
        low = max(least, (known - width) * is_near if removed else known + step)
        high = (known + width if is_near else None) if added else known - step
        if low <= count <= (high or count):
            ranges[cell] = low, high and max(high, low + 1), causes[cell]
    grid = {
        cell: round_to_range(int(new.counts[cell]), least * scale, least, cause)
        for cell, cause in causes.items()
    }
    return grid | ranges


def _find_remainders(
    new: AggregateLayer,
    exact: Array,
    is_open: Array,
    earlier: Sequence[AggregateLayer],
    reach: int,
    context: LedgerContext,
) -> Iterator[tuple[int, int, bool, bool]]:
    """Yield open cells that fall a few persons short of a total minus the exact cells in it, like `_neighbours`.

    The asker can compute that difference. If it is 11, the grid's range "10 to 15" would reveal a group of one.
    """
    owners = context.owners
    labels = unpack_cell_labels(context.read(new.planes), new.end, len(owners))
    is_released = exact[labels]
    released, others = np.flatnonzero(is_released), np.flatnonzero(~is_released)
    margins = [old for old in earlier if old.families == (COUNTS,) and old.exact.any()]
    margins = [old for old in margins if (old.unit == "persons") == (new.unit == "persons")]
    coarsest = sorted(margins, key=lambda old: (-old.sizes.sum(), old.end))
    for old in (*coarsest[:_MARGINS_MAX], *margins[-_MARGINS_MAX:]):
        if not is_open.any():
            return
        theirs = unpack_cell_labels(context.read(old.planes), old.end, len(owners))
        total_of = np.zeros(new.end, np.intp)
        total_of[labels[others]] = theirs[others]
        surplus = np.bincount(theirs[others], minlength=old.end)[total_of] - new.sizes
        for cell in np.flatnonzero(
            is_open & old.exact[total_of] & (surplus > 0) & (surplus <= reach)
        ).tolist():
            is_inside = theirs == total_of[cell]
            inside = np.bincount(labels[released[is_inside[released]]], minlength=new.end)
            is_nested = is_inside[labels == cell].all() and ((inside == 0) | (inside == new.sizes)).all()
            leftover = owners[others[is_inside[others] & (labels[others] != cell)]]
            known = int(old.counts[total_of[cell]] - new.counts[inside > 0].sum())
            if (
                is_nested
                and np.count_nonzero(np.unique(leftover)) < context.least
                and known >= new.counts[cell]
            ):
                is_open[cell] = False
                yield cell, known, False, True


def _find_similar_counts(
    new: AggregateLayer, is_open: Array, earlier: Sequence[AggregateLayer], reach: int, context: LedgerContext
) -> Iterator[tuple[int, int, bool, bool]]:
    """For open cells, the first exact count whose rows differ in a few persons, and whether some are added or gone."""
    owners = context.owners
    labels = unpack_cell_labels(context.read(new.planes), new.end, len(owners))
    rows = np.flatnonzero(is_open[labels])
    for old in earlier:
        sizes = np.sort(old.sizes[old.exact])
        is_wanted = is_open & (
            sizes.searchsorted(new.sizes - reach) < sizes.searchsorted(new.sizes + reach, "right")
        )
        if (old.unit == "persons") != (new.unit == "persons"):
            is_wanted &= new.counts == new.sizes if new.unit == "persons" else False
        if not is_wanted.any():
            continue
        theirs = unpack_cell_labels(context.read(old.planes), old.end, len(owners))
        chosen = rows[is_wanted[labels[rows]]]
        pairs, shared = np.unique(
            labels[chosen].astype(np.int64) * old.end + theirs[chosen], return_counts=True
        )
        cells, others = np.divmod(pairs, old.end)
        added, removed = new.sizes[cells] - shared, old.sizes[others] - shared
        for pair in np.flatnonzero(old.exact[others] & (added + removed > 0) & (added + removed <= reach)):
            cell, other = int(cells[pair]), int(others[pair])
            if not is_open[cell]:
                continue
            if np.count_nonzero(np.unique(owners[(labels == cell) != (theirs == other)])) < context.least:
                is_open[cell] = False
                yield cell, int(old.counts[other]), bool(added[pair]), bool(removed[pair])
