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
from comity.steps.enforcement.column_names import find_matching_columns, fold_case
from comity.steps.enforcement.obligations import ERROR_COLUMNS_MAX, is_withholding_data
from comity.steps.project_stores.stored_content import DATA, DataLocation
from comity.steps.tables.formats import as_sentence, is_spark_frame_class

if TYPE_CHECKING:
    from comity.steps.enforcement.restriction import RestrictedTable

NON_DATA_TYPES: Final = (NoneType, int, float, str, bytes, PurePath)
"""Classes of values that only tell of data which the function has stored by itself."""


def describe_non_table_return(value_type: type) -> str:
    """Say that a function's value of this class is not a table."""
    return (
        "its function returns no value"
        if value_type is NoneType
        else f"its function returns {add_indefinite_article(value_type.__name__)} instead of a table"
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

    response: StepResponse
    permitted: PermittedOutput
    declared: Collection[str]
    location: DataLocation | None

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

    def needs_declared_location(self, value_type: type) -> bool:
        """Whether only the declared place can show the columns of an output with such a value."""
        return self.requires_inspection and not self.is_restricted and issubclass(value_type, NON_DATA_TYPES)

    def explain_unenforceable(self, value_type: type, *, store_can_enforce: bool = False) -> str:
        """Why an output with a value of this class cannot be held to the permit; empty if it may be possible.

        Args:
            kind: `NoneType` if there is no value, and `object` if the class is not known.
            is_held: whether one of Comity's stores can hold such a value to the permit.
        """
        return_description = describe_non_table_return(value_type)
        if self.needs_declared_location(value_type) and self.location is None:
            return self.explain_uninspectable_columns(return_description)
        may_hide_class = (
            self._describe_undeclared_columns()
            and self.location is None
            and issubclass(value_type, NON_DATA_TYPES)
        )
        if may_hide_class and self._allows_all_declared_columns():
            return self.explain_uninspectable_columns(return_description)
        if (
            not self.is_restricted
            or value_type is object
            or store_can_enforce
            or is_spark_frame_class(value_type)
        ):
            return ""
        reason = (
            f"Comity cannot remove the withheld data, because {return_description}. Return a table instead."
        )
        if value_type is NoneType:
            reason += (
                " If the function writes to a database table and already omits that data, declare the table"
                " with comity.Table."
            )
        else:
            from comity.steps.enforcement.original_types import can_restrict_type, explain_unrestrictable_type

            reason = (
                ""
                if can_restrict_type(value_type, self.permitted)
                else explain_unrestrictable_type(value_type, self.permitted) or reason
            )
        return reason and f"The permit allows only part of {self.permitted.asset} to be written. {reason}"

    def explain_uninspectable_columns(self, reason: str) -> str:
        """The sentence for a result whose columns Comity cannot compare with those of the permit."""
        asset = self.permitted.asset
        remedy = f"Return a table, or specify the table's location in the asset's `{DATA}` metadata."
        if not (classified_columns := self._describe_undeclared_columns()):
            listed = f"The policy lists the allowed columns of {asset}"
            return f"{listed}, but Comity cannot inspect the asset's columns, because {reason}. {remedy}"
        alternative = (
            "Alternatively, build the asset from a table that has no such columns, or ask the data"
            " owner to list them under `plain` in the asset's policy entry."
            if self.is_restricted
            else "Alternatively, declare those columns too, so that they keep their data classes."
        )
        return (
            f"{asset} may contain {classified_columns}, which its definition does not declare. Comity cannot verify"
            f" that those values were removed, because {reason}. {remedy} {alternative}"
        )

    def _describe_undeclared_columns(self) -> str:
        """The classed columns that the definition leaves out, in words."""
        declared = set(map(fold_case, self.declared))
        phrases = [
            f"column {name!r} with the class {label}" if name else f"a column with the class {label}"
            for name, label in self.permitted.ended.items()
            if declared and fold_case(name) not in declared
        ]
        return ", ".join(phrases[:ERROR_COLUMNS_MAX])

    def _allows_all_declared_columns(self) -> bool:
        """Whether the permit allows all that the definition declares."""
        return not self.permitted.obligations and set(self.permitted.columns).issuperset(self.declared)

    def format_post_run_refusal(self, text: str, value: object = None) -> str:
        """The reason of a refusal, for a function that has run and may have stored data by itself."""
        location = value if isinstance(value, PurePath) else self.location
        where = "wherever the function writes"
        if location is not None:
            where = f"at the location specified by {DATA}" if callable(location) else f"in {location}"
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
            for cause in self.response.causes
        }
        return (
            "; ".join(reasons)
            or f"some columns are not listed in the {'asset definition' if self.declared else 'policy'}"
        )
