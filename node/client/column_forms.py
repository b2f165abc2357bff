"""The forms about copies of classed columns, contact data, and shapes of columns. They hold names and counts only."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

ANY_INPUT: Final = ""
"""In `ComparedClass.read`: the columns with these keys have the class in every input."""
REPLACED: Final = ""
"""Stands for the class of a column that an obligation replaces by its name."""
SUPERSEDED: Final = "superseded"
"""The only code of a `FailureForm` if the work goes on under a second intent."""

ContactKind: TypeAlias = Literal["e-mail addresses", "telephone numbers", "IBANs", "card numbers"]
ShapeType: TypeAlias = Literal["text", "whole", "fraction", "time", "boolean", "nested", "other"]

FINDINGS_MAX: Final = 1_000
"""The search of values stops counting a kind here, so this count means "at least". Each finding costs a check."""
SHAPE_ROWS: Final = 10_000
"""Most rows from which a shape is taken. They show whether values repeat, in a few milliseconds for a column."""
LABELS_MAX: Final = 200
"""A text with more different values is no list of labels. There are about so many countries."""
PERSONS: Final = "names of persons"
_NEARLY_ALL: Final = 0.9
_CONTACT_LABELS: Final = {"e-mail addresses": "email addresses", "telephone numbers": "phone numbers"}
"""Display names for the `ContactKind` values that are spelled differently in the API."""
_TYPE_WORDS: Final[dict[ShapeType, str]] = {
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
    """A column of an output, by the whole asset id, that has values of the column `source` of an input."""

    asset: str
    column: str
    source: str
    classes: list[str]
    """The classes of the source that the column lacks."""
    is_whole: bool = True
    """False if the column has only some values of the source, among other values."""

    def in_words(self) -> str:
        return f"`{self.column}` contains {'the' if self.is_whole else 'some'} values from `{self.source}`"


@dataclass(frozen=True, slots=True)
class ComparedClass:
    """A class that a copy of an input's column would get in one output, by the rules of one coalition."""

    column_class: str
    read: dict[str, list[str]]
    """By the whole id of an input: the keys of its columns that have the class, in hex."""
    settled: list[str]
    """The keys of the output's columns that have the class already, or that a policy calls plain."""
    upgrade: str = ""
    """If the coalition's edition knows no copies: how to upgrade it. The step then only warns."""
    plain: list[str] = field(default_factory=list[str])
    """The keys of the columns that a policy exempts from a replacement. It lists masked columns as plain, too, so the
    step warns."""


@dataclass(frozen=True, slots=True)
class ComparedColumns:
    """The columns whose values a permitted step compares with its outputs."""

    classes: dict[str, list[ComparedClass]] = field(default_factory=dict[str, list[ComparedClass]])
    """By the whole id of an output."""
    is_in_inputs: bool = False
    """Whether an input that has a record may have one of these columns."""
    earlier: list[ColumnCopy] = field(default_factory=list[ColumnCopy])
    """The copies that recent runs have found in the outputs. A small table cannot show them."""


@dataclass(frozen=True, slots=True)
class ContactColumns:
    """The columns of an output in audit mode whose values look like contact or account data."""

    asset: str
    columns: dict[str, ContactKind]


@dataclass(frozen=True, slots=True)
class ColumnShape:
    """The type of a column, and counts from a sample of its rows."""

    name: str
    type: ShapeType
    rows: int
    """The values in the sample that are not missing."""
    distinct: int
    digits: int = 0
    """For whole numbers: the digits of the median, without its sign."""
    years: int = 0
    """For times: the years between the earliest tenth and the latest tenth. Dates of birth span decades."""
    contact: str = ""
    """The `ContactKind` that the sample has, if any."""
    resembles: str = ""
    """For text with few different values: what these look like, such as "postal addresses". It is only a guess."""

    def in_words(self) -> str:
        """Such as "text, nearly all distinct"."""
        what = _TYPE_WORDS[self.type]
        if self.digits > 1:
            what += f" with {self.digits} digits"
        if self.contact:
            what += f" containing {_CONTACT_LABELS.get(self.contact, self.contact)}"
        if not self.rows:
            return f"{what}, no values"
        if self.type in ("boolean", "nested"):
            return what
        if self.distinct == 1:
            return f"{what}, one distinct value"
        if self.distinct >= _NEARLY_ALL * self.rows:
            return f"{what}, nearly all distinct"
        return f"{what}, {self.distinct:,} distinct values in {self.rows:,} rows"
