"""Defines the plan that a pooled query compiles to, and the JSON response in which a site returns its aggregates."""

from __future__ import annotations

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from comity.protocol.errors import ComityError
from comity.protocol.pooling.terms import ColumnType, MinGroupSize

GROUPS_MAX: Final = 10_000
SITE_RESPONSE_BYTES_MAX: Final = 1_048_576
PADDED_SIZE: Final = SITE_RESPONSE_BYTES_MAX
"""The size that records state for site responses, their extracts, and pooled results. The true size would reveal
information about the groups.
"""

Number: TypeAlias = Annotated[
    str, msgspec.Meta(pattern=r"^-?[0-9]{1,80}(\.[0-9]{1,80})?([eE][-+]?[0-9]{1,3})?\Z")
]
WholeNumber: TypeAlias = Annotated[str, msgspec.Meta(pattern=r"^[0-9]{1,17}\Z")]
PARTS_MAX: Final = 402
"""The maximum number of parts in a query plan, which is enough to describe 200 columns, both overall and grouped by one
key.
"""
InexactCause: TypeAlias = Literal[
    "", "threshold", "values", "remainder", "earlier", "memory", "full", "rounded"
]
"""The reason why an aggregate is not exact.

| Cause | Meaning |
|---|---|
| `threshold` | It is based on too few people. |
| `values` | Its values would expose a person, because two people dominate them or nearly all are equal. |
| `remainder` | Subtracting the response's other aggregates from the table's total would isolate a few people. |
| `earlier` | The same problem arises only in combination with earlier responses. |
| `memory` | The site's history of earlier responses was lost. |
| `full` | The history, or this response, has reached its limit for aggregates of this kind. |
| `rounded` | Bin counts are always rounded. |
"""


class PooledQueryError(ComityError):
    """Raised when a pooled query can't be run as written.

    The message suggests what to write instead, and never quotes data.
    """


class PoolingStruct(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The base class of the JSON structs in query plans, site responses, and pooled results."""


class GroupExpression(PoolingStruct, frozen=True):
    """One GROUP BY expression of a pooled query, in DuckDB SQL.

    It is either a column that the table definition allows grouping by, or that column divided into bins. The query
    compiler generates the expression so that it can't raise an error for any value.
    """

    sql: str
    type: ColumnType


class Aggregate(PoolingStruct, frozen=True):
    """A statistic that a site computes for each group.

    | Kind | Cell | Meaning |
    |---|---|---|
    | `rows`, `persons` | `Count` | The number of rows, or of distinct people. |
    | `values` | `Count` | The number of rows in which `column` has a value. |
    | `sum` | `Sum` | The sum of the measure `column`. |
    | `squares` | `Sum` | The sum of squared deviations from the mean. The plan must also include `sum`. |
    | `bins` | `Bins` | The number of values in each bin that the table definition specifies for the measure. |
    """

    kind: Literal["rows", "persons", "values", "sum", "squares", "bins"]
    column: str = ""


class QueryPlan(PoolingStruct, frozen=True):
    """The part of a pooled query that each site runs.

    Attributes:
        columns: every column that the plan or its `parts` use for grouping, filtering, or aggregating.
        where: a SQL filter.
        parts: subplans whose results are returned in the same response. They usually compute the totals that are needed
            for percentages. A subplan can't have subplans of its own.
        describes: whether the query is a Table 1, in which case the subplans compute the table's rows.
    """

    table: str
    columns: tuple[str, ...]
    where: str
    groups: tuple[GroupExpression, ...]
    figures: tuple[Aggregate, ...]
    parts: Annotated[tuple[QueryPlan, ...], msgspec.Meta(max_length=PARTS_MAX)] = ()
    describes: bool = False


class Count(PoolingStruct, frozen=True, tag="count"):
    """A count that lies between `low` and `high`. It is exact if they are equal, and unbounded if `high` is `None`."""

    low: WholeNumber
    high: WholeNumber | None = None
    cause: InexactCause = ""


class Sum(PoolingStruct, frozen=True, tag="sum"):
    """An exact sum, and the number of values that it is based on."""

    total: Number
    values: WholeNumber


class Bins(PoolingStruct, frozen=True, tag="bins"):
    """A site's histogram, in which adjacent bins may be merged into one group, called a run.

    Each run is a pair: the index of its last bin, and the number of values in the run. The runs are in ascending order
    and cover all bins.

    The counts are rounded, so the count of a single run isn't reliable. The first and last runs give their counts as
    ranges that are wide enough to absorb the rounding errors of all other runs. A cumulative sum that starts at either
    end of the histogram therefore has reliable bounds.
    """

    runs: tuple[tuple[int, Count], ...]


class WithheldCell(PoolingStruct, frozen=True, tag="withheld"):
    """A placeholder for an aggregate that the site withheld, with the cause.

    If the aggregate is a count, the cause is always `threshold`.
    """

    cause: InexactCause


Cell: TypeAlias = Count | Sum | Bins | WithheldCell


class AggregateRow(PoolingStruct, frozen=True, array_like=True):
    """One row of a site's response: the value of each grouping expression, cast to text, and a cell per aggregate."""

    group: tuple[str | None, ...]
    cells: tuple[Cell, ...]


class SiteResponse(PoolingStruct, frozen=True):
    """Everything that a site returns for one pooled query.

    The response has one row per group. Groups with fewer people than the minimum group size (`least_group`) are left
    out, so a missing group may be either small or empty.

    Attributes:
        no_others: whether all missing groups are empty. A site may reveal this only if the policy's definition of the
            table allows it, with the `zeros` option.
        parts: the rows for each additional grouping in the query plan.
        one_row_each: whether the site's table has one row per person, in which case a group with few people also has
            few rows.
    """

    plan: QueryPlan
    least_group: MinGroupSize
    rows: Annotated[tuple[AggregateRow, ...], msgspec.Meta(max_length=GROUPS_MAX)]
    no_others: bool = False
    parts: tuple[Annotated[tuple[AggregateRow, ...], msgspec.Meta(max_length=GROUPS_MAX)], ...] = ()
    one_row_each: bool = False

    def get_part_response(self, index: int) -> SiteResponse:
        """Return the site's response to the part of the query plan at `index`."""
        return SiteResponse(
            self.plan.parts[index], self.least_group, self.parts[index], one_row_each=self.one_row_each
        )
