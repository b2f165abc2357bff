"""Refuses an output that Comity could not hold to its permit: before the work if that can be known, or else after it.

A permit that withholds something needs a table from which Comity can take it out. A policy's list of columns only needs
a look at the result. Columns that the asset's own definition declares are checked wherever Comity sees them. They need
a look, too, if a class would end by them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import PurePath
from types import NoneType
from typing import TYPE_CHECKING, Final

from comity.node.client import PermittedOutput, StepResponse
from comity.protocol.serialization.name_escaping import add_indefinite_article
from comity.steps.enforcement.column_names import any_case, find_matching_columns
from comity.steps.enforcement.obligations import NAMED_MAX, is_withholding_data
from comity.steps.project_stores.stored_content import DATA, DataLocation
from comity.steps.tables.formats import as_sentence, is_spark_frame_class

if TYPE_CHECKING:
    from comity.steps.enforcement.restriction import RestrictedTable

NO_ROWS: Final = (NoneType, int, float, str, bytes, PurePath)
"""Classes of values that only tell of data which the function has stored by itself."""


def describe_non_table_return(kind: type) -> str:
    """Say that a function's value of this class is not a table."""
    return (
        "its function returns no value"
        if kind is NoneType
        else f"its function returns {add_indefinite_article(kind.__name__)} instead of a table"
    )


@dataclass(frozen=True, slots=True)
class ValueSummary:
    """A description of the value that an IO manager of the project got.

    Attributes:
        restricted: what was taken out, without the table.
        names: the columns; None if the value has none.
        rows: the number of rows; 0 if they are not computed yet.
        had_data: whether the store is known to have held data of the output before.
        distinct: by column of an obligation, the number of its values. A store may merge rows that have one key.
        is_counted: whether the value is a table, and `rows` is the number of its rows.
        hashes: False if a frame of Spark is to go without a digest.
        count: counts the rows of a value that is not counted yet, after its write. None if nothing can count them.
    """

    restricted: RestrictedTable | None = None
    names: Sequence[str] | None = None
    rows: int = 0
    had_data: bool = False
    distinct: Mapping[str, int] = field(default_factory=dict[str, int])
    is_counted: bool = False
    hashes: bool = True
    count: Callable[[], int] | None = None

    def list_columns_with_older_data(self, stored: Sequence[str], rows: int) -> Sequence[str]:
        """The columns of a stored table with so many rows that show values which this value has not brought."""
        if self.is_counted and rows > self.rows:
            return stored
        return [
            name for name in stored if self.names is not None and not find_matching_columns(self.names, name)
        ]


@dataclass(frozen=True, slots=True)
class OutputUnderPermit:
    """An output under its permit.

    Attributes:
        permitted: one of its partitions, a restricted one if there is any.
        declared: the columns that its definition declares. Without any, the permit's columns are a policy's list.
        place: the declared place of its data, unless that is a table in an engine.
    """

    answer: StepResponse
    permitted: PermittedOutput
    declared: Collection[str]
    place: DataLocation | None

    @property
    def is_restricted(self) -> bool:
        return is_withholding_data(self.permitted)

    @property
    def is_strict(self) -> bool:
        """Whether a policy limits the content, so that a result which nobody has seen gets no record."""
        return self.is_restricted or (bool(self.permitted.columns) and not self.declared)

    @property
    def requires_inspection(self) -> bool:
        """Whether a result gets no record unless Comity has seen its columns."""
        return self.is_strict or bool(self.permitted.ended)

    def needs_declared_location(self, kind: type) -> bool:
        """Whether only the declared place can show the columns of an output with such a value."""
        return self.requires_inspection and not self.is_restricted and issubclass(kind, NO_ROWS)

    def explain_unenforceable(self, kind: type, *, is_held: bool = False) -> str:
        """Why an output with a value of this class cannot be held to the permit; empty if it may be possible.

        Args:
            kind: `NoneType` if there is no value, and `object` if the class is not known.
            is_held: whether one of Comity's stores can hold such a value to the permit.
        """
        what = describe_non_table_return(kind)
        if self.needs_declared_location(kind) and self.place is None:
            return self.explain_uninspectable_columns(what)
        may_hide_class = (
            self._describe_undeclared_columns() and self.place is None and issubclass(kind, NO_ROWS)
        )
        if may_hide_class and self._allows_all_declared_columns():
            return self.explain_uninspectable_columns(what)
        if not self.is_restricted or kind is object or is_held or is_spark_frame_class(kind):
            return ""
        why = f"Comity cannot remove the withheld data, because {what}. Return a table instead."
        if kind is NoneType:
            why += (
                " If the function writes to a database table and already omits that data, declare the table"
                " with comity.Table."
            )
        else:
            from comity.steps.enforcement.original_types import can_restrict_type, explain_unrestrictable_type

            why = (
                ""
                if can_restrict_type(kind, self.permitted)
                else explain_unrestrictable_type(kind, self.permitted) or why
            )
        return why and f"The permit allows only part of {self.permitted.asset} to be written. {why}"

    def explain_uninspectable_columns(self, why: str) -> str:
        """The sentence for a result whose columns Comity cannot compare with those of the permit."""
        asset = self.permitted.asset
        cure = f"Return a table, or specify the table's location in the asset's `{DATA}` metadata."
        if not (classed := self._describe_undeclared_columns()):
            listed = f"The policy lists the allowed columns of {asset}"
            return f"{listed}, but Comity cannot inspect the asset's columns, because {why}. {cure}"
        other = (
            "Alternatively, build the asset from a table that has no such columns, or ask the data"
            " owner to list them under `plain` in the asset's policy entry."
            if self.is_restricted
            else "Alternatively, declare those columns too, so that they keep their data classes."
        )
        return (
            f"{asset} may contain {classed}, which its definition does not declare. Comity cannot verify"
            f" that those values were removed, because {why}. {cure} {other}"
        )

    def _describe_undeclared_columns(self) -> str:
        """The classed columns that the definition leaves out, in words."""
        declared = set(map(any_case, self.declared))
        phrases = [
            f"column {name!r} with the class {label}" if name else f"a column with the class {label}"
            for name, label in self.permitted.ended.items()
            if declared and any_case(name) not in declared
        ]
        return ", ".join(phrases[:NAMED_MAX])

    def _allows_all_declared_columns(self) -> bool:
        """Whether the permit allows all that the definition declares."""
        return not self.permitted.obligations and set(self.permitted.columns).issuperset(self.declared)

    def format_post_run_refusal(self, text: str, value: object = None) -> str:
        """The reason of a refusal, for a function that has run and may have stored data by itself."""
        place = value if isinstance(value, PurePath) else self.place
        where = "wherever the function writes"
        if place is not None:
            where = f"at the location specified by {DATA}" if callable(place) else f"in {place}"
        where = where.replace("{partition}", self.permitted.partition)
        return (
            f"{as_sentence(text)} The function has already run, but its result was not recorded. Comity has"
            " not removed anything from data that the function wrote directly, so check for that data"
            f" {where}."
        )

    def describe_withholding_reasons(self) -> str:
        """The reasons for which columns are left out, with the names of their rules."""
        reasons = {
            cause.describe()
            + (f" (rule {cause.rule})" if cause.rule and cause.rule not in cause.describe() else ""): None
            for cause in self.answer.causes
        }
        return (
            "; ".join(reasons)
            or f"some columns are not listed in the {'asset definition' if self.declared else 'policy'}"
        )
