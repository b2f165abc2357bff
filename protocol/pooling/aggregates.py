"""The plan that a question compiles to, and the figures with which a site answers it. An answer is written as JSON."""

from __future__ import annotations

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from comity.protocol.errors import ComityError
from comity.protocol.pooling.terms import ColumnType, MinGroupSize

GROUPS_MAX: Final = 10_000
SITE_RESPONSE_BYTES_MAX: Final = 1_048_576
PADDED_SIZE: Final = SITE_RESPONSE_BYTES_MAX
"""The size in the records of answers, their extracts and pooled figures. The true size would show the groups."""

Number: TypeAlias = Annotated[
    str, msgspec.Meta(pattern=r"^-?[0-9]{1,80}(\.[0-9]{1,80})?([eE][-+]?[0-9]{1,3})?\Z")
]
WholeNumber: TypeAlias = Annotated[str, msgspec.Meta(pattern=r"^[0-9]{1,17}\Z")]
PARTS_MAX: Final = 402
"""Parts of one plan: a description of 200 columns, overall and by one key."""
InexactCause: TypeAlias = Literal[
    "", "threshold", "values", "remainder", "earlier", "memory", "full", "rounded"
]
"""Why a figure is not exact.

| cause | meaning |
|---|---|
| `threshold` | too few persons are behind it |
| `values` | its values would reveal a person: two persons dominate them, or nearly all are equal |
| `remainder` | the table's total and the other figures of this answer would leave a few persons over |
| `earlier` | the same holds only together with earlier answers |
| `memory` | the memory of earlier answers is lost |
| `full` | the memory, or this answer, has its most figures of this kind |
| `rounded` | the counts of bins are always rounded |
"""
FIFTH_EDITION_CAUSES: Final[dict[InexactCause, InexactCause]] = {
    "values": "threshold",
    "remainder": "threshold",
    "rounded": "threshold",
    "full": "memory",
}
"""The cause that stands for a newer one, as long as an asker may run Comity 0.4."""


class PooledQueryError(ComityError):
    """A question cannot be answered as it is written. The message says what to write instead, and quotes no data."""


class PoolingStruct(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The base of all parts of an answer."""


class GroupExpression(PoolingStruct, frozen=True):
    """A key, or bins of one key, in DuckDB's SQL. The compiler has written it, and no value makes it fail."""

    sql: str
    type: ColumnType


class Aggregate(PoolingStruct, frozen=True):
    """Something that a site computes for each group.

    | kind | cell | about |
    |---|---|---|
    | `rows`, `persons` | `Count` | the rows, and their distinct persons |
    | `values` | `Count` | the rows in which `column` has a value |
    | `sum` | `Sum` | the values of the measure `column` |
    | `squares` | `Sum` | their squared deviations from their mean. The plan then also has their `sum` |
    | `bins` | `Bins` | the values in the bins that the terms give the measure |
    """

    kind: Literal["rows", "persons", "values", "sum", "squares", "bins"]
    column: str = ""


class QueryPlan(PoolingStruct, frozen=True):
    """A site's part of a question. `columns` are the keys and measures that it uses, and `where` is SQL.

    `parts` are further groupings that the same answer holds: the totals for shares, or with `describes` the lines of a
    Table 1. They have no parts of their own, and `columns` includes their columns.
    """

    table: str
    columns: tuple[str, ...]
    where: str
    groups: tuple[GroupExpression, ...]
    figures: tuple[Aggregate, ...]
    parts: Annotated[tuple[QueryPlan, ...], msgspec.Meta(max_length=PARTS_MAX)] = ()
    describes: bool = False


class Count(PoolingStruct, frozen=True, tag="count"):
    """A count from `low` to `high`. It is exact if both are equal. Without `high` it has no upper bound."""

    low: WholeNumber
    high: WholeNumber | None = None
    cause: InexactCause = ""


class Sum(PoolingStruct, frozen=True, tag="sum"):
    """An exact sum, and the number of values behind it."""

    total: Number
    values: WholeNumber


class Bins(PoolingStruct, frozen=True, tag="bins"):
    """Runs of neighbouring bins, each as its last bin and its count. They ascend, and cover all bins.

    Only the sums from either end hold: the first and the last run carry the rounding of all others as ranges.
    """

    runs: tuple[tuple[int, Count], ...]


class WithheldCell(PoolingStruct, frozen=True, tag="withheld"):
    """A figure that stays at the site. A count stays only for the cause `threshold`."""

    cause: InexactCause


Cell: TypeAlias = Count | Sum | Bins | WithheldCell


class AggregateRow(PoolingStruct, frozen=True, array_like=True):
    """The value of each group of the plan, as SQL casts it to text, and a cell for each figure."""

    group: tuple[str | None, ...]
    cells: tuple[Cell, ...]


class SiteResponse(PoolingStruct, frozen=True):
    """All that leaves a site for one question.

    A group without a row has fewer than `least_group` persons, perhaps none. With `no_others` it has none: only terms
    with `zeros` let a site say so. `parts` has the rows of each part of the plan. With `one_row_each`, the table has
    as many persons as rows, so a small group has few rows, too.
    """

    plan: QueryPlan
    least_group: MinGroupSize
    rows: Annotated[tuple[AggregateRow, ...], msgspec.Meta(max_length=GROUPS_MAX)]
    no_others: bool = False
    parts: tuple[Annotated[tuple[AggregateRow, ...], msgspec.Meta(max_length=GROUPS_MAX)], ...] = ()
    one_row_each: bool = False

    def get_part_response(self, index: int) -> SiteResponse:
        """The answer to one part of the plan."""
        return SiteResponse(
            self.plan.parts[index], self.least_group, self.parts[index], one_row_each=self.one_row_each
        )
