"""Defines the API types for copies of classified columns, detected contact data, and column profiles.

These types contain only names and counts, never values from a table.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

ANY_INPUT: Final = ""
"""The key in `ComparedClass.read` for the columns that have the class in every input."""
REPLACED: Final = ""
"""A placeholder class for a column whose values are replaced by an obligation that refers to the column by name."""
SUPERSEDED: Final = "superseded"
"""The only code in a `FailureRequest` when a step abandons its intent and continues under a second one."""

ContactKind: TypeAlias = Literal[
    "e-mail addresses",
    "telephone numbers",
    "IBANs",
    "card numbers",
    "Social Security numbers",
    "protected JSON keys",
]
ShapeType: TypeAlias = Literal["text", "whole", "fraction", "time", "boolean", "nested", "other"]

FINDINGS_MAX: Final = 1_000
"""The number of matches of one kind at which the PII scan stops counting, because each match requires a check. A count
equal to this value means "at least this many".
"""
SHAPE_ROWS: Final = 10_000
"""The maximum number of rows sampled for a column profile. This is enough to show whether values repeat, and takes a
few milliseconds per column.
"""
LABELS_MAX: Final = 200
"""The maximum number of distinct values for a text column to be treated as categorical. This is roughly the number of
countries.
"""
PERSON_NAMES: Final = "names of persons"
_NEARLY_ALL_RATIO: Final = 0.9
_VALUE_LABELS: Final = {
    "e-mail addresses": "email addresses",
    "telephone numbers": "phone numbers",
    PERSON_NAMES: "people's names",
}
_TYPE_LABELS: Final[dict[ShapeType, str]] = {
    "text": "text",
    "whole": "integers",
    "fraction": "numbers",
    "time": "dates or times",
    "boolean": "booleans",
    "nested": "lists or structs",
    "other": "values of another type",
}


@dataclass(frozen=True, slots=True)
class ColumnCopy:
    """An output column that contains values from the input column `source`. The asset ID is fully qualified."""

    asset: str
    column: str
    source: str
    classes: list[str]
    """The source column's classes that the output column does not have."""
    is_whole: bool = True
    """False if the column contains only some of the source's values, mixed with other values."""

    def describe(self) -> str:
        return f"`{self.column}` contains {'the' if self.is_whole else 'some'} values from `{self.source}`"


@dataclass(frozen=True, slots=True)
class ComparedClass:
    """A class that a copy of an input column would inherit in one output, under one coalition's rules."""

    column_class: str
    read: dict[str, list[str]]
    """The hex keys of the input columns that have the class, keyed by fully qualified asset ID."""
    settled: list[str]
    """The keys of the output columns that already have the class, or that a policy lists as plain."""
    upgrade: str = ""
    """How to upgrade the coalition, if its protocol edition does not support copy detection. The step then only warns.
    """
    plain: list[str] = field(default_factory=list[str])
    """The keys of the columns that a policy exempts from masking. A policy also lists masked columns as plain, so the
    step warns.
    """


@dataclass(frozen=True, slots=True)
class ComparedColumns:
    """The columns whose values a permitted step compares with its outputs."""

    classes: dict[str, list[ComparedClass]] = field(default_factory=dict[str, list[ComparedClass]])
    """The classes, keyed by the output's fully qualified asset ID."""
    is_in_inputs: bool = False
    """Whether an input with a materialization record may contain one of these columns."""
    earlier: list[ColumnCopy] = field(default_factory=list[ColumnCopy])
    """The copies that recent runs detected in the outputs. They cannot be detected in a small table."""


@dataclass(frozen=True, slots=True)
class ColumnClassesRequest:
    """A request for the classes of an asset's columns."""

    asset: str
    columns: list[str]


@dataclass(frozen=True, slots=True)
class ColumnClassesResponse:
    """The classes of an asset's columns, keyed by column name or by a policy's wildcard, such as `*email`."""

    classes: dict[str, list[str]]
    """The classes from any active policy and from the asset's latest versions, even for unrequested columns."""
    assigned: dict[str, list[str]]
    """The classes that every coalition that governs the asset assigns in its policies."""
    plain: list[str]
    """The columns that every policy for the asset lists as `plain`, so that they inherit no class."""
    must_hide_sources: bool
    """Whether the asset's intents go to partners, who must not learn column names from the node's other coalitions."""
    is_recorded: bool = False
    """Whether the asset, or any of its partitions, has a record."""


@dataclass(frozen=True, slots=True)
class ContactColumns:
    """The columns of an output in audit mode whose values look like contact or account data."""

    asset: str
    columns: dict[str, ContactKind]


@dataclass(frozen=True, slots=True)
class ColumnShape:
    """A column's type, and statistics from a sample of its rows."""

    name: str
    type: ShapeType
    rows: int
    """The number of non-null values in the sample."""
    distinct: int
    digits: int = 0
    """For integers, the number of digits in the median, ignoring the sign."""
    years: int = 0
    """For dates and times, the number of years between the 10th and 90th percentiles. Dates of birth span decades."""
    contact: str = ""
    """The `ContactKind` found in the sample, if any."""
    resembles: str = ""
    """For text with few distinct values, a guess at what they represent, such as "postal addresses"."""

    def describe(self) -> str:
        """Summarize the column's type and statistics in a phrase such as "text, nearly all distinct"."""
        description = _TYPE_LABELS[self.type]
        if self.digits > 1:
            description += f" with {self.digits} digits"
        if self.contact:
            description += f" containing {describe_values(self.contact)}"
        if not self.rows:
            return f"{description}, no values"
        if self.type in ("boolean", "nested"):
            return description
        if self.distinct == 1:
            return f"{description}, one distinct value"
        if self.distinct >= _NEARLY_ALL_RATIO * self.rows:
            return f"{description}, nearly all distinct"
        return f"{description}, {self.distinct:,} distinct values in {self.rows:,} rows"


def describe_values(kind: str) -> str:
    """Return the display name for a kind of detected PII.

    For example, the kind `telephone numbers` is displayed as "phone numbers". The two can differ because a kind's
    identifier is part of the API and can't be reworded.
    """
    return _VALUE_LABELS.get(kind, kind)
