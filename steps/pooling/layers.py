"""Data structures that record which rows contribute to each group (cell) of a pooled query's aggregate.

`GroupedRows` is the working form for a loaded table, and `AggregateLayer` is the form stored in the response history.
"""

from __future__ import annotations

import importlib
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, Literal, NamedTuple, TypeAlias

import msgspec

from comity.protocol.pooling.aggregates import InexactCause

np: Any = importlib.import_module("numpy")
Array: TypeAlias = Any
"""A NumPy array."""
Unit: TypeAlias = Literal["rows", "persons", "values"]
CountRange: TypeAlias = tuple[int, int | None, InexactCause]
_SUM_FAMILY: Final = "sum of"
_BINS_FAMILY: Final = "bins of"
"""Prefixes of family names. They are identifiers stored in the response history, not messages, so they must never
change.
"""
COUNTS_FAMILY: Final = "counts"
"""The family (a label for aggregates that are tested together) of all counts of rows and people. Each measure has its
own families.
"""
_CHUNK_SIZE: Final = 16_384


class AggregateKind(NamedTuple):
    """A category of aggregates that are tested together for safe release, such as all sums of one column.

    `families` lists the category's labels in the site's history of released aggregates. If a column has several names
    in that history, the category has one label for each name.
    """

    families: tuple[str, ...]
    unit: Unit

    def includes(self, layer: AggregateLayer) -> bool:
        """Check whether `layer`, the stored record of a released aggregate, belongs to this category of aggregates.

        A record can belong to several categories, in two cases:

        - A count of people also belongs to the category of row counts, because both counts reveal the same group of
          rows.
        - Comity 0.4 could list several categories in one record.
        """
        if self.unit != "values":
            return layer.families == self.families and self.unit in ("rows", layer.unit)
        # Comity 0.4's layers for runs of bins have no `amounts`, and are excluded from the differencing check.
        bins_families = (
            family.replace(_SUM_FAMILY, _BINS_FAMILY, 1) for family in self.families if layer.amounts
        )
        return not {*self.families, *bins_families}.isdisjoint(layer.families)


GROUPS_KIND: Final = AggregateKind((COUNTS_FAMILY,), "rows")
PERSONS_KIND: Final = AggregateKind((COUNTS_FAMILY,), "persons")


def hash_splitmix64(numbers: Array) -> Array:
    """Hash integers to well-distributed 64-bit values with SplitMix64, which provides no secrecy."""
    bits = numbers.astype(np.uint64)
    # Work in chunks that fit in the CPU cache.
    for chunk in (bits[start : start + _CHUNK_SIZE] for start in range(0, len(bits), _CHUNK_SIZE)):
        chunk[:] += np.uint64(0x9E3779B97F4A7C15)
        for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB), (31, 1)):
            chunk[:] ^= chunk >> np.uint64(shift)
            chunk[:] *= np.uint64(factor)
    return bits


def find_run_starts(*columns: Array) -> Array:
    """Return the positions at which a run of identical rows starts in the parallel arrays `columns`."""
    is_start = np.zeros(len(columns[0]), bool)
    is_start[:1] = True
    for column in columns:
        is_start[1:] |= column[1:] != column[:-1]
    return np.flatnonzero(is_start)


def concatenate_ranges(lengths: Array) -> Array:
    """Concatenate `range(n)` for each `n` in `lengths`. For example, `[2, 3]` gives `[0, 1, 0, 1, 2]`."""
    return np.arange(lengths.sum()) - np.repeat(np.cumsum(lengths) - lengths, lengths)


def find_distinct_pairs(cells: Array, persons: Array) -> tuple[Array, Array]:
    """Return the sorted, distinct pairs from two parallel arrays of 32-bit integers, as two arrays."""
    pairs = np.sort(cells.astype(np.int64) << 32 | persons)
    pairs = pairs[find_run_starts(pairs)]
    return pairs >> 32, pairs & 0xFFFFFFFF


@dataclass(frozen=True, eq=False)
class GroupedRows:
    """Row indexes of a table, each with its group (`cell`) and person, sorted by group and then by person.

    Groups are numbered from 1 to `end - 1`. Person 0 represents all rows without a person ID, and is never counted as a
    person.
    """

    rows: Array
    cell: Array
    person: Array
    end: int

    @classmethod
    def from_unsorted(cls, rows: Array, cell: Array, person: Array, end: int) -> GroupedRows:
        """Create an instance by sorting rows by group. Within each group, the rows must already be sorted by person."""
        cell = cell.astype(np.min_scalar_type(end))
        order = np.argsort(cell, kind="stable")
        return cls(rows[order], cell[order], person[order], end)

    def filter_rows(self, mask: Array) -> GroupedRows:
        if mask.all():
            return self
        return GroupedRows(self.rows[mask], self.cell[mask], self.person[mask], self.end)

    def broadcast_to_rows(self, by_cell: Array) -> Array:
        """Expand an array that has one value per group into an array that has one value per row."""
        return np.repeat(by_cell, self.sizes)

    def reduce_by_cell(self, values: Array, operation: Any = np.add) -> Array:
        """Reduce per-row `values` to one value per group, using the NumPy ufunc `operation` (a sum by default)."""
        totals = np.zeros(self.end, values.dtype)
        is_filled = self.sizes > 0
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
        """The same groups, reduced to the first row of each person in each group."""
        starts = self.person_starts
        return GroupedRows(self.rows[starts], self.cell[starts], self.person[starts], self.end)

    @cached_property
    def identified(self) -> GroupedRows:
        return self.by_person.filter_rows(self.by_person.person > 0)

    @property
    def person_counts(self) -> Array:
        return self.identified.sizes


class AggregateLayer(msgspec.Struct, frozen=True, dict=True, omit_defaults=True):
    """A site's stored record of one aggregate: which rows contributed to each group, and what was released.

    Groups are numbered, and group 0 contains all rows that don't contribute to the aggregate. Below, a measure is a
    numeric column that queries can sum.

    Attributes:
        families, unit: the aggregate's category, such as the sums of one column (see `AggregateKind`). For an aggregate
            of a measure, `unit` is `values`.
        planes: the lookup key of a stored array that maps each row number to its group. See `pack_cell_labels`.
        amounts: for a measure, the lookup key of a stored array that maps each row number to the hash of its value.
        totals: three numbers for each group. The first is its number of rows. The second is its count, which is of rows
            or people (always rows for a measure). The third is a checksum, the sum of its hashed row numbers.
        sampled: a legacy field, which is empty unless Comity 0.4 wrote the record.
        shown: for each group, whether its exact value is released.
        ranges: the groups that are released as ranges.
        summed: for a measure, whether each group's sum was released, as opposed to only its count or histogram. Empty
            in records written before Comity 0.6.0, in which any exactly released value may have been a sum.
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
        """A number for each group that is equal for two groups if they have the same rows and the same count."""
        return self.checksums + self.counts


def pack_cell_labels(labels: Array, end: int) -> bytes:
    """Pack each row's group number, which is less than `end`, into bit planes (one bitmap for each bit)."""
    return b"".join(np.packbits(labels & (1 << bit) > 0).tobytes() for bit in range((end - 1).bit_length()))


def unpack_cell_labels(planes: bytes, end: int, length: int) -> Array:
    """Return the group numbers of the first `length` rows from the bit planes that `pack_cell_labels` created."""
    labels = np.zeros(length, np.min_scalar_type(end))
    for plane in np.frombuffer(planes, np.uint8).reshape((end - 1).bit_length(), -1)[::-1]:
        labels += labels
        labels |= np.unpackbits(plane, count=length)
    return labels
