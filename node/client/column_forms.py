"""The forms about copies of classed columns, and columns that look like contact data. They hold names, no values."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

ANY_INPUT: Final = ""
"""In `ComparedClass.read`: the columns with these keys have the class in every input."""
REPLACED: Final = ""
"""Stands for the class of a column that an obligation replaces by its name."""
SUPERSEDED: Final = "superseded"
"""The only code of a `FailureForm` if the work goes on under a second intent."""

ContactKind: TypeAlias = Literal["e-mail addresses", "telephone numbers", "IBANs"]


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
        return f"`{self.column}` holds {'the' if self.is_whole else 'some'} values of `{self.source}`"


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
