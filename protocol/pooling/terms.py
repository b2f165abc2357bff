"""Defines the terms that a policy sets for pooled queries on a table.

These terms are also called the table definition. They include the columns that queries may group by (keys) or sum
(measures), the minimum group size, and the members that may query the table.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from comity.protocol.limits import COLUMN_CHARS_MAX, COLUMNS_MAX, MEMBERS_MAX
from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.identifiers import ClassName, Code, MemberId

GROUP_SIZE_MIN: Final = 5
"""The lowest minimum group size that a table definition may set."""
QUERIES_PER_DAY: Final = 500
"""The default number of queries per day that a site accepts from one member for one table."""
TABLES_MAX: Final = 64
VALUES_MAX: Final = 20_000
"""The maximum number of values that a key lists, which is enough for all codes in a classification of diseases."""
EDGES_MAX: Final = 256
"""The maximum number of bin edges for a measure, which is enough for two per year of age."""
CUTOFFS_MAX: Final = 8
"""The maximum number of thresholds that queries may compare a measure against. Each threshold reveals more about
individual values.
"""

ColumnType: TypeAlias = Literal["text", "integer", "decimal", "float", "date", "boolean"]
Name: TypeAlias = Annotated[str, msgspec.Meta(min_length=1, max_length=COLUMN_CHARS_MAX)]
"""A column name, as written in pooled queries."""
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
    """A column that pooled queries can use, either to group and filter rows (a key) or to compute sums (a measure).

    Attributes:
        key: whether queries can group and filter by the column.
        measure: whether queries can sum the column.
        places: the number of decimal places.
        values: all possible values of a key, as SQL casts them to text. If none are listed, any value is allowed.
        edges: the ascending boundaries that divide a measure into bins for medians. Bin 0 is below the first boundary,
            and each boundary starts the next bin. Policy files call this field `bins`.
        cutoffs: the ascending thresholds that a filter can compare a measure against. Policy files call this field
            `edges`, although it is separate from the `edges` attribute above.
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
    """The definition of a table that sites may offer for pooled queries, including its privacy settings.

    Attributes:
        least_group: the minimum number of people that an aggregate must be based on to be returned.
        person: the column that identifies a person. If it is `None`, each row is one person.
        askers: the members that may query the table. If it is empty, every member may.
        approval: the authority class that must approve each response at its site.
        zeros: whether a response may reveal that a group is empty.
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
        """The names of all columns, starting with the column that identifies a person."""
        return [*filter(None, [self.person]), *(column.name for column in self.columns)]

    def find_column(self, name: str) -> Column | None:
        """Return the key or measure with the given name, ignoring case, or `None` if there is no such column."""
        return next((column for column in self.columns if column.name.casefold() == name.casefold()), None)
