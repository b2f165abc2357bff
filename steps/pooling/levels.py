"""Finds sums and variances that would reveal how often a value occurs in a numeric column.

To do so, it splits each group of a pooled query into one subgroup for each distinct value.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from comity.steps.pooling.layers import Array, GroupedRows, concatenate_ranges, np
from comity.steps.pooling.measures import CODES_MAX, SOLVABLE_VALUES, Measure
from comity.steps.tables.pandas_types import pd

_PREVIEW_ROWS: Final = 64
"""A group's first rows usually show that it has many values, which saves splitting the whole group."""


class ValueSubgroups(NamedTuple):
    """Groups of rows, each split into one subgroup for every distinct value of a numeric column.

    Attributes:
        cells: the rows of each subgroup.
        parent: the number of the group that each subgroup belongs to.
        end: the exclusive upper bound on group numbers.
    """

    cells: GroupedRows
    parent: Array
    end: int

    def count_values(self) -> Array:
        return np.bincount(self.parent[1:], minlength=self.end)

    def flag_rare(self, min_group_size: int) -> Array:
        """Flag the groups in which some value occurs for fewer than `min_group_size` people."""
        return (
            np.bincount(self.parent[1:][self.cells.person_counts[1:] < min_group_size], minlength=self.end)
            > 0
        )


def split_by_value(measure: Measure, groups: GroupedRows) -> ValueSubgroups:
    codes, distinct = pd.factorize(measure.values[groups.rows], sort=True)
    subgroup_ids, pairs = pd.factorize(groups.cell.astype(np.int64) * len(distinct) + codes, sort=True)
    cells = GroupedRows.from_unsorted(groups.rows, subgroup_ids + 1, groups.person, len(pairs) + 1)
    return ValueSubgroups(cells, np.append(0, pairs // max(1, len(distinct))), groups.end)


def flag_countable_groups(measure: Measure, groups: GroupedRows, min_group_size: int) -> Array:
    """Flag the groups for which a column's sum and variance could reveal how many people have a rare value.

    This can happen if the column has only a few distinct values within the group.
    """
    lengths = np.minimum(groups.sizes, _PREVIEW_ROWS)
    first = np.repeat(groups.bounds[:-1], lengths) + concatenate_ranges(lengths)
    preview = GroupedRows(groups.rows[first], groups.cell[first], groups.person[first], groups.end)
    may_have_few = split_by_value(measure, preview).count_values() <= CODES_MAX
    levels = split_by_value(measure, groups.filter_rows(groups.broadcast_to_rows(may_have_few)))
    values = levels.count_values()
    persons = levels.cells.person_counts
    rare_persons = np.bincount(levels.parent, persons * (persons < min_group_size), groups.end)
    is_solvable = (values <= SOLVABLE_VALUES) | ((values <= CODES_MAX) & (rare_persons < min_group_size))
    return levels.flag_rare(min_group_size) & is_solvable
