"""The plan that a question compiles to, and the figures with which a site answers it. An answer is written as JSON."""

from __future__ import annotations

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from comity.protocol.errors import ComityError
from comity.protocol.pooling.terms import ColumnType, LeastGroup

ANSWER_TYPE: Final = "application/vnd.comity.answer+json"
POOLED_TYPE: Final = "application/vnd.comity.pooled+json"
EXTRACT_TYPE: Final = "application/vnd.comity.offered+arrow"
"""The permitted rows of an offered table. They are recorded as discarded, and never stored."""
GROUPS_MAX: Final = 10_000
ANSWER_BYTES_MAX: Final = 1_048_576
PADDED_SIZE: Final = ANSWER_BYTES_MAX
"""The size in the records of answers, their extracts and pooled figures. The true size would show the groups."""

Number: TypeAlias = Annotated[
    str, msgspec.Meta(pattern=r"^-?[0-9]{1,80}(\.[0-9]{1,80})?([eE][-+]?[0-9]{1,3})?\Z")
]
Whole: TypeAlias = Annotated[str, msgspec.Meta(pattern=r"^[0-9]{1,17}\Z")]
Cause: TypeAlias = Literal["", "threshold", "earlier", "memory"]
"""Why a figure is not exact: too few persons or dominant ones; an earlier answer; a lost memory."""


class QuestionError(ComityError):
    """A question cannot be answered as it is written. The message says what to write instead, and quotes no data."""


class Part(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The base of all parts of an answer."""


class Group(Part, frozen=True):
    """A key, or bins of one key, in DuckDB's SQL. The compiler has written it, and no value makes it fail."""

    sql: str
    type: ColumnType


class Figure(Part, frozen=True):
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


class Plan(Part, frozen=True):
    """A site's part of a question. `columns` are the keys and measures that it uses, and `where` is SQL."""

    table: str
    columns: tuple[str, ...]
    where: str
    groups: tuple[Group, ...]
    figures: tuple[Figure, ...]


class Count(Part, frozen=True, tag="count"):
    """A count from `low` to `high`. It is exact if both are equal. Without `high` it has no upper bound."""

    low: Whole
    high: Whole | None = None
    cause: Cause = ""


class Sum(Part, frozen=True, tag="sum"):
    """An exact sum, and the number of values behind it."""

    total: Number
    values: Whole


class Bins(Part, frozen=True, tag="bins"):
    """Runs of neighbouring bins, each as its last bin and its count. They ascend, and cover all bins."""

    runs: tuple[tuple[int, Count], ...]


class Withheld(Part, frozen=True, tag="withheld"):
    """A figure that stays at the site. A count stays only for the cause `threshold`."""

    cause: Cause


Cell: TypeAlias = Count | Sum | Bins | Withheld


class Row(Part, frozen=True, array_like=True):
    """The value of each group of the plan, as SQL casts it to text, and a cell for each figure."""

    group: tuple[str | None, ...]
    cells: tuple[Cell, ...]


class Answer(Part, frozen=True):
    """All that leaves a site for one question.

    A group without a row has fewer than `least_group` persons, perhaps none. With `no_others` it has none: only terms
    with `zeros` let a site say so.
    """

    plan: Plan
    least_group: LeastGroup
    rows: Annotated[tuple[Row, ...], msgspec.Meta(max_length=GROUPS_MAX)]
    no_others: bool = False
