"""The range in which a count leaves if it fails the rule against subtraction. Ranges enter no span."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from comity.protocol.pooling.figures import Cause
from comity.steps.pooling.layers import Array, Layer, Range, np, unpacked
from comity.steps.pooling.span_cache import Context


def on_grid(count: int, step: int, least: int, cause: Cause) -> Range:
    low = count - count % step
    return max(low, least), low + step, cause


def ranges_of(
    new: Layer, causes: Mapping[int, Cause], earlier: Sequence[Layer], context: Context
) -> dict[int, Range]:
    """The ranges of some cells: the one that has left before, else one beside an exact count, else one on a grid.

    A grid alone would give a small difference away whenever one of its lines lies between the two counts.
    """
    least = context.least
    rows_of_persons = np.sort(np.bincount(context.owners)[1:])
    # A power of two for the k-th most frequent person tells nothing of the persons with the most rows.
    usual_rows = 1 << (int(rows_of_persons[-least:][:1].max(initial=1)) - 1).bit_length()
    scale = 1 if new.unit == "persons" else usual_rows
    before = {
        int(old.marks[cell]): bounds for old in reversed(earlier) for cell, bounds in old.ranges.items()
    }
    ranges = {cell: before[int(new.marks[cell])] for cell in causes if int(new.marks[cell]) in before}
    is_open = np.zeros(new.end, bool)
    is_open[[cell for cell, cause in causes.items() if cell not in ranges if cause != "full"]] = True
    reach = int(rows_of_persons[1 - least :].sum() + (context.owners == 0).sum())
    for cell, known, added, removed in _neighbours(new, is_open, earlier, reach, context):
        count, width = int(new.counts[cell]), (least - 1) * scale
        # A further row need not be a further person.
        step = int(count == new.sizes[cell])
        is_near = abs(count - known) <= width
        low = max(least, (known - width) * is_near if removed else known + step)
        high = (known + width if is_near else None) if added else known - step
        if low <= count <= (high or count):
            ranges[cell] = low, high and max(high, low + 1), causes[cell]
    grid = {
        cell: on_grid(int(new.counts[cell]), least * scale, least, cause) for cell, cause in causes.items()
    }
    return grid | ranges


def _neighbours(
    new: Layer, is_open: Array, earlier: Sequence[Layer], reach: int, context: Context
) -> Iterator[tuple[int, int, bool, bool]]:
    """For open cells, the first exact count whose rows differ in a few persons, and whether some are added or gone."""
    owners = context.owners
    labels = unpacked(context.read(new.planes), new.end, len(owners))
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
        theirs = unpacked(context.read(old.planes), old.end, len(owners))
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
