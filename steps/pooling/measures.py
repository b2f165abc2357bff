"""Computes a site's sums and centered sums of squares, and checks whether two people dominate them.

The results don't depend on the order of the rows.
"""

from __future__ import annotations

import decimal
import math
from collections.abc import Callable, Sequence
from fractions import Fraction
from functools import cached_property
from typing import Any, Final, Literal

from comity.protocol.pooling.terms import GROUP_SIZE_MIN, Column
from comity.steps.pooling.layers import AggregateKind, Array, GroupedRows, np
from comity.steps.tables.pandas_types import pa, pc

DOMINANT_PERCENT: Final = 90
"""The maximum percentage of a group's sum that its two largest contributors may account for."""
SUM_DIGITS: Final = 25
"""The number of significant digits in a sum of floats. Pooled variances depend on the differences between large means.
"""
SQUARES_DIGITS: Final = 15
CODES_MAX: Final = 12
"""A numeric column with at most this many values may be the codes of a category."""
SOLVABLE_VALUES: Final = 3
"""A count, a sum and a sum of squares determine how often each of this many known values occurs."""
_LIMB_BITS: Final = 31
_LIMBS: Final = 4


class Measure:
    """The values of a measure, which is a numeric column that pooled queries can sum.

    Values are stored as floats or as scaled integers. For example, 1.25 in a column with two decimal places is stored
    as 125.

    Attributes:
        names: the names that identify the column in the site's history of released aggregates.
        is_unusual: a mask of the rows that differ from the column's usual value. A sum effectively describes only those
            rows. `None` unless most rows share one value.
        has_two_values: whether the column has exactly two distinct values. A sum of such a column is equivalent to a
            count, but would bypass the checks on counts.
    """

    def __init__(
        self,
        column: Column,
        cells: Any,
        names: tuple[str, ...],
        compute_hashes: Callable[[], bytes],
        keys: Sequence[Any],
    ) -> None:
        self.column = column
        self.names = names
        self._compute_hashes = compute_hashes
        self._cells = cells
        self._keys = keys
        self._places = column.places if column.type == "decimal" else 0
        filled = cells.fill_null(0)
        self.values: Array
        if column.type == "decimal":
            low_words = np.frombuffer(filled.buffers()[1], "<i8")[2 * filled.offset :: 2]
            self.values = low_words[: len(filled)].copy()
        else:
            self.values = filled.to_numpy()
        non_null_values = self.values[cells.is_valid().to_numpy(zero_copy_only=False)]
        middle = (
            np.partition(non_null_values, len(non_null_values) // 2)[len(non_null_values) // 2]
            if len(non_null_values)
            else 0
        )
        self.is_unusual: Array = (
            self.values != middle if 2 * (non_null_values == middle).sum() > len(non_null_values) else None
        )
        others = non_null_values[non_null_values != middle]
        self.has_two_values = len(others) > 0 and bool((others == others[0]).all())

    def get_aggregate_kind(self, span: Literal["sum", "unusual", "levels"]) -> AggregateKind:
        return AggregateKind(tuple(f"{span} of {name}" for name in self.names), "values")

    @cached_property
    def frequencies(self) -> Array:
        """The number of rows that have each distinct value, sorted in ascending order."""
        return _count_frequencies(self._cells)

    @cached_property
    def is_category(self) -> bool:
        """Whether this numeric column holds category codes, so that queries can also count the rows with each code.

        This matters because a sum of the codes could reveal a count that was suppressed.
        """
        column = self.column
        if column.values or (
            column.cutoffs and len(self.frequencies) <= SOLVABLE_VALUES + len(column.cutoffs)
        ):
            return True
        return _has_few_codes(self.frequencies) and (column.key or any(map(self._is_recoding_of, self._keys)))

    def _is_recoding_of(self, key: Any) -> bool:
        """Check whether this column's values follow from `key`, a grouping column with only a few distinct values.

        For example, a patient's dose follows from their study arm.
        """
        pairs = pa.table({"key": key, "value": self._cells}).drop_null()
        frequencies = _count_frequencies(pairs["key"])
        if not (len(frequencies) > 1 and _has_few_codes(frequencies)):
            return False
        return len(pairs.group_by(["key", "value"]).aggregate([])) == len(frequencies)

    @cached_property
    def hashes(self) -> bytes:
        """The hash of each row's value, indexed by a row number that stays the same across table versions."""
        return self._compute_hashes()

    @cached_property
    def bins(self) -> Array:
        """The index of the histogram bin that each row's value falls into."""
        edges: list[float] = list(map(float, self.column.edges))
        if self.column.type != "float":
            units = (math.ceil(Fraction(edge) * 10**self._places) for edge in self.column.edges)
            edges = [max(edge, -(2**63)) for edge in units if edge < 2**63]
        return np.searchsorted(np.array(edges, self.values.dtype), self.values, "right").astype(np.uint16)

    def compute_sums(self, cells: GroupedRows) -> list[Fraction]:
        values = self.values[cells.rows]
        if self.column.type == "float":
            return _sum_floats_precisely(cells, values)
        highs = cells.reduce_by_cell(values >> 32).tolist()
        lows = cells.reduce_by_cell(values & 0xFFFFFFFF).tolist()
        return [Fraction((high << 32) + low) for high, low in zip(highs, lows, strict=True)]

    def format_sum(self, total: Fraction) -> str:
        if self.column.type == "float":
            return _format_significant_digits(total, SUM_DIGITS)
        return format(decimal.Decimal(f"{total}e-{self._places}"), "f")

    def compute_squared_deviations(self, cells: GroupedRows, totals: list[Fraction]) -> Array:
        """Return each row's squared deviation from its group's mean.

        For precision, the mean is subtracted in two steps: a coarse part first, and then the remainder.
        """
        means = [total / max(1, size) for total, size in zip(totals, cells.sizes.tolist(), strict=True)]
        values = self.values[cells.rows]
        coarse = [float(mean) if self.column.type == "float" else int(mean) for mean in means]
        shifts = cells.broadcast_to_rows(np.array(coarse, values.dtype))
        if self.column.type == "float":
            shifted = values - shifts
        else:
            shifted = ((values >> 1) - (shifts >> 1)) * 2.0 + ((values & 1) - (shifts & 1))
        fine = [float(mean - Fraction(shift)) for mean, shift in zip(means, coarse, strict=True)]
        return (shifted - cells.broadcast_to_rows(np.array(fine))) ** 2

    def format_sums_of_squares(self, cells: GroupedRows, squares: Array) -> list[str]:
        return [
            _format_significant_digits(total / 100**self._places, SQUARES_DIGITS)
            for total in _sum_floats_precisely(cells, squares)
        ]


def _count_frequencies(cells: Any) -> Array:
    return np.sort(pc.value_counts(cells.drop_null()).field("counts").to_numpy())


def _has_few_codes(frequencies: Array) -> bool:
    # The ages of ten patients also have few distinct values, but unlike codes they rarely repeat.
    is_repeating = frequencies.sum() >= 2 * len(frequencies)
    return bool(is_repeating and frequencies[:-CODES_MAX].sum() < GROUP_SIZE_MIN)


def flag_dominated_groups(cells: GroupedRows, amounts: Array, *, allow_zeros: bool) -> Array:
    """Flag the groups in which two people account for more than `DOMINANT_PERCENT` of the sum of `amounts`.

    `amounts` has one number per row. Unless `allow_zeros` is true, a group whose amounts are all zero is flagged too.
    If any amount is negative, a group must pass twice: once using the absolute value of each row's amount, and once
    using each person's net amount.
    """
    persons = cells.by_person
    amounts = amounts.astype(float)
    dominated = np.zeros(cells.end, bool)
    for signed in (abs(amounts), amounts) if (amounts < 0).any() else (amounts,):
        person_totals = abs(np.add.reduceat(signed, cells.person_starts))
        total = persons.reduce_by_cell(person_totals)
        largest = persons.reduce_by_cell(person_totals, np.maximum)
        is_largest = person_totals == persons.broadcast_to_rows(largest)
        person_totals[is_largest] = 0
        is_tied = np.bincount(persons.cell[is_largest], minlength=cells.end) > 1
        second = np.where(is_tied, largest, persons.reduce_by_cell(person_totals, np.maximum))
        # The margin prevents rounding errors, which depend on row order, from deciding a case that is exactly at the
        # limit.
        dominated |= 100 * (largest + second) > DOMINANT_PERCENT * total * (1 + 1e-12)
        if not allow_zeros:
            dominated |= total == 0
    return dominated


def _sum_floats_precisely(cells: GroupedRows, values: Array) -> list[Fraction]:
    """Sum each group's floats in fixed-point arithmetic, keeping 124 bits relative to the group's largest value."""
    _, exponents = np.frexp(cells.reduce_by_cell(abs(values), np.maximum))
    rest = np.ldexp(values, cells.broadcast_to_rows(-exponents))
    totals: Array = np.zeros(cells.end, object)
    for _ in range(_LIMBS):
        if not rest.any():
            totals = totals << _LIMB_BITS
            continue
        rest *= 2.0**_LIMB_BITS
        limb = rest.astype(np.int64)
        rest -= limb
        totals = (totals << _LIMB_BITS) + cells.reduce_by_cell(limb).astype(object)
    units = (Fraction(2) ** (exponent - _LIMBS * _LIMB_BITS) for exponent in exponents.tolist())
    return [total * unit for total, unit in zip(totals, units, strict=True)]


def _format_significant_digits(number: Fraction, digits: int) -> str:
    return str(decimal.Context(prec=digits).divide(number.numerator, number.denominator))
