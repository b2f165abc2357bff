"""The rows behind one figure of an answer, group by group: as `GroupedRows` of a table, and as a `AggregateLayer` in the memory."""

from __future__ import annotations

import importlib
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, Literal, NamedTuple, TypeAlias

import msgspec

from comity.protocol.pooling.aggregates import InexactCause

np: Any = importlib.import_module("numpy")
Array: TypeAlias = Any
"""An array of numpy."""
Unit: TypeAlias = Literal["rows", "persons", "values"]
CountRange: TypeAlias = tuple[int, int | None, InexactCause]
_SUM_FAMILY: Final = "sum of"
_BINS_FAMILY: Final = "bins of"
"""Prefixes of family names. They are identifiers stored in the memory, not messages, so they must never change."""
COUNTS_FAMILY: Final = "counts"
"""The family of all counts of rows and persons. Each measure has families of its own."""
_CHUNK_SIZE: Final = 16_384


class AggregateKind(NamedTuple):
    """The figures that share a span. A measure has a family for each name under which the memory knows it."""

    families: tuple[str, ...]
    unit: Unit

    def includes(self, layer: AggregateLayer) -> bool:
        """A count of persons is also a figure of its group. Comity 0.4 has left layers with several kinds' families."""
        if self.unit != "values":
            return layer.families == self.families and self.unit in ("rows", layer.unit)
        # Its runs of bins have no amounts, and enter no span.
        bins_families = (
            family.replace(_SUM_FAMILY, _BINS_FAMILY, 1) for family in self.families if layer.amounts
        )
        return not {*self.families, *bins_families}.isdisjoint(layer.families)


GROUPS_KIND: Final = AggregateKind((COUNTS_FAMILY,), "rows")
PERSONS_KIND: Final = AggregateKind((COUNTS_FAMILY,), "persons")


def hash_splitmix64(numbers: Array) -> Array:
    """SplitMix64: spreads numbers over 64 bits, and hides nothing."""
    bits = numbers.astype(np.uint64)
    # A piece stays in the processor's cache.
    for chunk in (bits[start : start + _CHUNK_SIZE] for start in range(0, len(bits), _CHUNK_SIZE)):
        chunk[:] += np.uint64(0x9E3779B97F4A7C15)
        for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB), (31, 1)):
            chunk[:] ^= chunk >> np.uint64(shift)
            chunk[:] *= np.uint64(factor)
    return bits


def find_run_starts(*columns: Array) -> Array:
    """The positions at which a run of equal rows begins."""
    is_start = np.zeros(len(columns[0]), bool)
    is_start[:1] = True
    for column in columns:
        is_start[1:] |= column[1:] != column[:-1]
    return np.flatnonzero(is_start)


def concatenate_ranges(lengths: Array) -> Array:
    """The numbers from 0 up to each length, one run after the other."""
    return np.arange(lengths.sum()) - np.repeat(np.cumsum(lengths) - lengths, lengths)


def find_distinct_pairs(cells: Array, persons: Array) -> tuple[Array, Array]:
    """The distinct pairs of two arrays of 32 bits, in order."""
    pairs = np.sort(cells.astype(np.int64) << 32 | persons)
    pairs = pairs[find_run_starts(pairs)]
    return pairs >> 32, pairs & 0xFFFFFFFF


@dataclass(frozen=True, eq=False)
class GroupedRows:
    """Rows of a table with their cell and their person, ordered by both.

    Cells are numbered from 1 and below `end`. Person 0 stands for all rows without an id, and never counts.
    """

    rows: Array
    cell: Array
    person: Array
    end: int

    @classmethod
    def from_unsorted(cls, rows: Array, cell: Array, person: Array, end: int) -> GroupedRows:
        """Order rows by their cells. The rows of each cell are already ordered by person."""
        cell = cell.astype(np.min_scalar_type(end))
        order = np.argsort(cell, kind="stable")
        return cls(rows[order], cell[order], person[order], end)

    def filter_rows(self, mask: Array) -> GroupedRows:
        if mask.all():
            return self
        return GroupedRows(self.rows[mask], self.cell[mask], self.person[mask], self.end)

    def broadcast_to_rows(self, by_cell: Array) -> Array:
        """For each row, the value of its cell."""
        return np.repeat(by_cell, self.sizes)

    def reduce_by_cell(self, values: Array, operation: Any = np.add) -> Array:
        """For each cell, the sum of the values of its rows."""
        totals, is_filled = np.zeros(self.end, values.dtype), self.sizes > 0
        totals[is_filled] = operation.reduceat(values, self.bounds[:-1][is_filled])
        return totals

    @cached_property
    def bounds(self) -> Array:
        return np.searchsorted(self.cell, np.arange(self.end + 1, dtype=self.cell.dtype))

    @cached_property
    def sizes(self) -> Array:
        return np.diff(self.bounds)

    @cached_property
    def person_starts(self) -> Array:
        return find_run_starts(self.cell, self.person)

    @cached_property
    def by_person(self) -> GroupedRows:
        """One row of each person in each cell."""
        starts = self.person_starts
        return GroupedRows(self.rows[starts], self.cell[starts], self.person[starts], self.end)

    @cached_property
    def identified(self) -> GroupedRows:
        return self.by_person.filter_rows(self.by_person.person > 0)

    @property
    def person_counts(self) -> Array:
        return self.identified.sizes


class AggregateLayer(msgspec.Struct, frozen=True, dict=True, omit_defaults=True):
    """A figure as the memory keeps it. Cell 0 holds all rows that are not behind the figure.

    Attributes:
        families, unit: its `AggregateKind`. The unit `values` counts the rows behind a figure about a measure.
        planes: names the stored array with the cell of each row number, see `packed`.
        amounts: for a measure, names the stored array with the hash of the value of each row number.
        totals: for each cell its rows, its count, and the sum of its mixed row numbers, which stands for its rows.
        sampled: empty, unless Comity 0.4 has written the layer.
        shown: for each cell, whether its exact figure leaves.
        ranges: the cells that leave as ranges.
        summed: for each cell of a measure, whether its sum was released, as opposed to only its count or bins.
            Empty in layers written before 0.6.0, where any exact cell may have been a sum.
    """

    families: tuple[str, ...]
    unit: Unit
    planes: bytes
    amounts: bytes
    totals: bytes
    sampled: bytes
    shown: bytes
    ranges: dict[int, CountRange]
    summed: bytes = b""

    @property
    def end(self) -> int:
        return len(self.shown)

    @cached_property
    def exact(self) -> Array:
        return np.frombuffer(self.shown, bool)

    @cached_property
    def sizes(self) -> Array:
        return np.frombuffer(self.totals, "<i8")[: self.end]

    @cached_property
    def has_sum(self) -> Array:
        return np.frombuffer(self.summed or self.shown, bool)

    @cached_property
    def counts(self) -> Array:
        return np.frombuffer(self.totals, "<i8")[self.end : 2 * self.end]

    @cached_property
    def checksums(self) -> Array:
        return np.frombuffer(self.totals, "<i8")[2 * self.end :]

    @cached_property
    def fingerprints(self) -> Array:
        """Equal for two cells that have the same count of the same rows."""
        return self.checksums + self.counts


def pack_cell_labels(labels: Array, end: int) -> bytes:
    """The cell of each row number, as one bitmap for each bit of a cell's number."""
    return b"".join(np.packbits(labels & (1 << bit) > 0).tobytes() for bit in range((end - 1).bit_length()))


def unpack_cell_labels(planes: bytes, end: int, length: int) -> Array:
    """The cells of the first `length` row numbers."""
    labels = np.zeros(length, np.min_scalar_type(end))
    for plane in np.frombuffer(planes, np.uint8).reshape((end - 1).bit_length(), -1)[::-1]:
        labels += labels
        labels |= np.unpackbits(plane, count=length)
    return labels
