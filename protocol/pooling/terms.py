"""Defines a policy's terms for pooled queries on a table at several sites: keys, measures, `least_group`, askers."""

from __future__ import annotations

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from comity.protocol.limits import COLUMN_CHARS_MAX, COLUMNS_MAX, MEMBERS_MAX
from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.identifiers import ClassName, Code, MemberId

GROUP_SIZE_MIN: Final = 5
"""No terms allow a figure about fewer persons."""
QUERIES_PER_DAY: Final = 500
"""By default, a site answers so many questions of one member about one table in a day."""
TABLES_MAX: Final = 64
VALUES_MAX: Final = 20_000
"""Values that a key lists: all codes of a classification of diseases."""
EDGES_MAX: Final = 256
"""Edges of the bins of a measure: each year of age twice over."""
CUTOFFS_MAX: Final = 8
"""Each value at which questions may compare a measure tells more about single values."""

ColumnType: TypeAlias = Literal["text", "integer", "decimal", "float", "date", "boolean"]
Name: TypeAlias = Annotated[str, msgspec.Meta(min_length=1, max_length=COLUMN_CHARS_MAX)]
"""The name of a column, as questions write it."""
MinGroupSize: TypeAlias = Annotated[int, msgspec.Meta(ge=GROUP_SIZE_MIN, le=1_000_000)]
DailyLimit: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=1_000_000)]
_Number: TypeAlias = Annotated[str, msgspec.Meta(pattern=r"^-?[0-9]{1,28}(\.[0-9]{1,18})?\Z")]
_SQL_TYPES: Final = {
    "text": "VARCHAR",
    "integer": "BIGINT",
    "float": "DOUBLE",
    "date": "DATE",
    "boolean": "BOOLEAN",
}


class Column(CanonicalStruct, frozen=True):
    """A column that pooled queries can use. Queries group and filter by a `key`, and sum a `measure`.

    `places` is the number of decimal places. `values` lists all possible values of a key, as SQL casts them to text; if
    it is empty, any value is allowed. `edges` divides a measure into bins for medians, in ascending order: bin 0 is
    below the first edge, and each edge starts the next bin. `cutoffs` lists, in ascending order, the thresholds that a
    filter can compare the measure against. In a policy file, `edges` is called `bins`, and `cutoffs` is called `edges`.
    """

    name: Name
    type: ColumnType
    key: bool = False
    measure: bool = False
    places: Annotated[int, msgspec.Meta(ge=0, le=9)] = 0
    values: Annotated[tuple[Name, ...], msgspec.Meta(max_length=VALUES_MAX)] = ()
    edges: Annotated[tuple[_Number, ...], msgspec.Meta(max_length=EDGES_MAX)] = ()
    cutoffs: Annotated[tuple[_Number, ...], msgspec.Meta(max_length=CUTOFFS_MAX)] = ()

    def __post_init__(self) -> None:
        if self.measure and self.type not in ("integer", "decimal", "float"):
            raise ValueError(
                "a measure must be an integer, decimal, or float, because pooled queries aggregate its values"
            )
        if self.measure and len(self.values) in (1, 2):
            raise ValueError(
                "a column with only two possible values must be a key, not a measure, because its sum would"
                " reveal a count (keys are columns to group by, and measures are columns to aggregate)"
            )

    @property
    def sql_type(self) -> str:
        return f"DECIMAL(18,{self.places})" if self.type == "decimal" else _SQL_TYPES[self.type]


class TableTerms(CanonicalStruct, frozen=True):
    """A table that sites may offer.

    `person` names the column that identifies a person; without it, each row is a person. A figure leaves only if
    `least_group` persons are behind it. `askers` are the members that may ask; without any, all may. `approval` is the
    class of authority that approves each answer at its site. With `zeros`, an answer may show that a group is empty.
    """

    name: Code
    columns: Annotated[tuple[Column, ...], msgspec.Meta(min_length=1, max_length=COLUMNS_MAX)]
    least_group: MinGroupSize
    questions_per_day: DailyLimit
    person: Name | None = None
    askers: Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    approval: ClassName | None = None
    zeros: bool = False

    def __post_init__(self) -> None:
        names = [name.casefold() for name in self.names]
        if len(set(names)) < len(names):
            raise ValueError(
                "in the table definition, a column is listed twice, or the person column is also listed as"
                " a key or measure"
            )

    @property
    def names(self) -> list[str]:
        """All columns, beginning with that of the person."""
        return [*filter(None, [self.person]), *(column.name for column in self.columns)]

    def find_column(self, name: str) -> Column | None:
        """A key or a measure, by its name in any letter case."""
        return next((column for column in self.columns if column.name.casefold() == name.casefold()), None)
