"""Refuses an output whose permit Comity can't enforce: before the step runs if possible, or otherwise afterward.

What enforcement requires depends on the permit:

- If the permit withholds data, the output must be a table that Comity can remove that data from.
- If the policy only has a column allowlist, Comity must be able to inspect the output.
- If the asset's own definition declares the columns, inspection is normally optional, and Comity checks the columns
  when it can. Inspection is mandatory if the declaration omits a column that has a class, such as `personal`. The
  reason is that an uninspected output could still contain that column, and the column would lose its class.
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
"""Return types that contain no rows, and only describe data that the function has already stored directly."""


def describe_non_table_return(value_type: type) -> str:
    """Return a message fragment saying that the asset's function returns `value_type` instead of a table."""
    return (
        "its function returns no value"
        if value_type is NoneType
        else f"its function returns {add_indefinite_article(value_type.__name__)} instead of a table"
    )


@dataclass(frozen=True, slots=True)
class ValueSummary:
    """A summary of an output value that was passed to one of the project's own IO managers to be stored.

    Attributes:
        restricted: a report of the data that was withheld, without the table itself.
        names: the column names, or `None` if the value has no columns.
        rows: the number of rows, or 0 if they haven't been computed yet.
        had_data: whether the store is known to have contained data for this output before the write.
        distinct: the number of distinct values in each column that an obligation uses. These numbers are later compared
            with the stored table. Comparing row counts isn't enough, because a store may merge rows that have the same
            key.
        is_counted: whether the value is a table and `rows` is its row count.
        hashes: false if no digest should be computed for a Spark DataFrame.
        count: a function that returns the row count after the write, for use if `is_counted` is false. `None` if the
            rows can't be counted.
        column_sources: the argument for `arrange_columns` that makes the value fit the store's existing table, or
            `None` if the value needs no change.
    """

    restricted: RestrictedTable | None = None
    names: Sequence[str] | None = None
    rows: int = 0
    had_data: bool = False
    distinct: Mapping[str, int] = field(default_factory=dict[str, int])
    is_counted: bool = False
    hashes: bool = True
    count: Callable[[], int] | None = None
    column_sources: Mapping[str, str | None] | None = None

    def list_columns_with_older_data(self, stored: Sequence[str], rows: int) -> Sequence[str]:
        """Return the columns of a stored table that contain data from before the current write.

        `stored` and `rows` are the stored table's columns and row count. If the table has more rows than were written,
        all of its columns are returned.
        """
        if self.is_counted and rows > self.rows:
            return stored
        return [
            name for name in stored if self.names is not None and not find_matching_columns(self.names, name)
        ]


@dataclass(frozen=True, slots=True)
class OutputUnderPermit:
    """A step's output together with its permit, used to decide whether Comity can enforce that permit.

    Attributes:
        permitted: the permit for one of the output's partitions. If any partition is restricted, a restricted one is
            used.
        declared: the columns that the asset's definition declares. If this is empty, any columns that the permit lists
            come from a policy's allowlist.
        location: the place where the asset declares that it writes its data. Not set if that place is a database table
            or a Spark table.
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
        """Whether the permit is strict, meaning that Comity refuses to record an output that it can't inspect.

        A permit is strict in either of these cases:

        - It withholds data.
        - It limits the columns to a policy's allowlist, and the asset's definition declares no columns.
        """
        return self.is_restricted or (bool(self.permitted.columns) and not self.declared)

    @property
    def requires_inspection(self) -> bool:
        """Whether Comity must inspect the output's columns before it can record the result."""
        return self.is_strict or bool(self.permitted.ended)

    def needs_declared_location(self, value_type: type) -> bool:
        """Check whether Comity must inspect the output's data at the location that the asset declares.

        This is true if all of these conditions hold:

        - Comity must inspect the output's columns before recording it.
        - The permit withholds nothing.
        - The asset's function returns no data, judging by its return type, `value_type`.
        """
        return self.requires_inspection and not self.is_restricted and issubclass(value_type, NON_DATA_TYPES)

    def explain_unenforceable(self, value_type: type, *, store_can_enforce: bool = False) -> str:
        """Explain why the permit can't be enforced on a value of this type.

        Return an empty string if enforcement may be possible.

        Args:
            value_type: the value's type. Pass `NoneType` if there is no value, and `object` if the type is unknown.
            store_can_enforce: whether one of Comity's stores can enforce the permit on a value of this type.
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
        if self.permitted.allowed_upstream and issubclass(value_type, NON_DATA_TYPES):
            from comity.steps.enforcement.allowance_advice import iter_allowance_advice

            advice = " ".join(iter_allowance_advice(self.permitted))
            reason = f"Comity cannot remove the withheld data, because {return_description}. {advice}"
        elif value_type is NoneType:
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
        """Return the error message for a result whose columns Comity can't compare with the permit."""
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
        """Describe the classified columns that the asset's definition doesn't declare, for use in an error message."""
        declared = set(map(fold_case, self.declared))
        phrases = [
            f"column {name!r} with the class {label}" if name else f"a column with the class {label}"
            for name, label in self.permitted.ended.items()
            if declared and fold_case(name) not in declared
        ]
        return ", ".join(phrases[:ERROR_COLUMNS_MAX])

    def _allows_all_declared_columns(self) -> bool:
        """Check whether the permit has no obligations and allows every column that the asset's definition declares."""
        return not self.permitted.obligations and set(self.permitted.columns).issuperset(self.declared)

    def format_post_run_refusal(self, text: str, value: object = None) -> str:
        """Extend a refusal message with a warning that the asset's function already ran and may have written data."""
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
        """Return a message that lists the reasons why columns are withheld, including the names of the rules."""
        reasons = {
            cause.describe()
            + (f" (rule {cause.rule})" if cause.rule and cause.rule not in cause.describe() else ""): None
            for cause in self.response.causes
        }
        return (
            "; ".join(reasons)
            or f"some columns are not listed in the {'asset definition' if self.declared else 'policy'}"
        )
