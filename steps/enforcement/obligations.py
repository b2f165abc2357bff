"""Parses a permit's obligations, such as `min_group_rows` and `min_count`, and refuses those that a step cannot meet.

Importing this module imports no table library.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

from comity.node.client import CodedReason, PermittedOutput, WithheldData
from comity.protocol.decision_inputs.value_obligations import (
    CLASS_KEYS,
    REPLACEMENTS,
    ROW_FILTERS,
    VALUE_OBLIGATIONS,
    ColumnObligation,
    build_column_obligations,
    resolve_obligation_columns,
)
from comity.protocol.errors import DecodeError
from comity.steps.tables.formats import UnwritableError, as_sentence, build_unwritable_error

if TYPE_CHECKING:
    from comity.steps.tables.arrow import Table

NOT_ENFORCEABLE: Final = "restriction_not_enforceable"
ERROR_COLUMNS_MAX: Final = 8
"""Most columns that an error names."""

PASSES_MAX: Final = 64
"""Most passes over the groups. Removing a group of one column can make a group of another column too small."""

MIN_GROUP_ROWS: Final = "min_group_rows"
"""Obligation: every group of rows with equal `column` or `columns` has at least `rows` rows, or so many persons."""
MIN_COUNT: Final = "min_count"
"""Obligation: every row has a number of at least `least` in `column`, for example the number of persons it is about."""
_MINIMUM_PARAMETERS: Final = {MIN_GROUP_ROWS: "rows", MIN_COUNT: "least"}
"""The parameter of each obligation that is a number."""
_PERSON_COLUMN_PREFIX: Final = f"comity_{secrets.token_hex(8)}"
"""Begins the names of the columns that tell persons apart while they are counted. No table has such a name."""


@dataclass(frozen=True, slots=True)
class RestrictedTable:
    """The table that may be written, and the columns and rows that were removed from it.

    Attributes:
        withheld: each row is counted once, for the first obligation that removes it.
        value: the table in the class of the given value, if that was asked for. If nothing was to do, it is that value.
    """

    table: Table
    columns_withheld: tuple[str, ...]
    withheld: tuple[WithheldData, ...]
    value: Any = None

    @property
    def rows_withheld(self) -> int:
        return sum(report.rows for report in self.withheld)


@dataclass(frozen=True, order=True, slots=True)
class CountObligation:
    """An obligation about groups or counts, `min_group_rows` or `min_count`, with valid parameters.

    Attributes:
        distinct: the column that names the person of each row; empty if rows are counted.
        further: the columns that form the groups together with `column`.
    """

    code: str
    column: str
    minimum: int
    person_column: str = ""
    extra_columns: tuple[str, ...] = ()

    @property
    def group_columns(self) -> tuple[str, ...]:
        return (self.column, *self.extra_columns)

    def with_group_columns(self, columns: Iterable[str]) -> CountObligation:
        first, *extra_columns = dict.fromkeys(columns)
        return replace(self, column=first, extra_columns=tuple(extra_columns))

    def project_onto_columns(self, names: Collection[str]) -> CountObligation | None:
        """The obligation that follows for a table with only some columns: its groups are unions of the real groups."""
        present_columns = [name for name in self.group_columns if name in names]
        return self.with_group_columns(present_columns) if present_columns else None

    @property
    def columns(self) -> list[str]:
        """The columns that it reads."""
        return [*self.group_columns, self.person_column] if self.person_column else [*self.group_columns]


def map_person_id_columns(obligations: Iterable[CountObligation]) -> dict[str, str]:
    """The columns that name persons, each with the name under which its ids are counted, in one spelling each."""
    names = sorted({obligation.person_column for obligation in obligations if obligation.person_column})
    return {name: f"{_PERSON_COLUMN_PREFIX}_{number}" for number, name in enumerate(names)}


def is_withholding_data(permitted: PermittedOutput) -> bool:
    """Whether a permit withholds anything that was asked for."""
    if is_uninspected_export(permitted):
        return False
    return permitted.mode != "execute" or bool(permitted.obligations) or not permitted.all_columns


def is_uninspected_export(permitted: PermittedOutput) -> bool:
    """Whether an export is made only from closed exports, and Comity does not look at what it sends."""
    return permitted.export is not None and permitted.export.is_unseen


def needs_restricting_engine(permitted: PermittedOutput) -> bool:
    """Whether only an engine that can restrict serves a permit. A table may have only listed columns by itself."""
    return bool(permitted.obligations) if permitted.has_allowlist else is_withholding_data(permitted)


def has_value_obligations(permitted: PermittedOutput) -> bool:
    """Whether a permit replaces values, or has a condition. Nobody can tell from a table that these were met."""
    return any(obligation.code in VALUE_OBLIGATIONS for obligation in permitted.obligations)


def has_class_replacement(permitted: PermittedOutput) -> bool:
    """Whether a permit replaces all columns of a class, whichever a table has."""
    return any(
        obligation.code in REPLACEMENTS and CLASS_KEYS in obligation.parameters
        for obligation in permitted.obligations
    )


def has_person_count_obligation(permitted: PermittedOutput) -> bool:
    """Whether a permit has an obligation about groups that counts persons."""
    return any("distinct" in obligation.parameters for obligation in permitted.obligations)


def has_output_constraints(permitted: PermittedOutput) -> bool:
    """Whether a table can have more than a permit allows: the permit withholds something, or lists the columns."""
    return is_withholding_data(permitted) or bool(permitted.columns) or needs_pii_scan(permitted)


def needs_pii_scan(permitted: PermittedOutput) -> bool:
    """Whether the kept text of an output is searched for addresses and numbers."""
    return permitted.export is not None and permitted.export.is_scanned_for_pii


def is_column_allowed(permitted: PermittedOutput, column: str) -> bool:
    """Whether a permit allows the column that an obligation names, in any letter case."""
    listed = (name for name in permitted.columns if name.casefold() == column.casefold())
    return bool(permitted.filter_allowed_columns([column, *listed]))


def find_unverifiable_count_obligations(permitted: PermittedOutput) -> list[CountObligation]:
    """The obligations about groups and counts that no result can show, each with the column that is the reason.

    The permit withholds that column, or replaces the persons in it.
    """
    obligations = permitted.obligations if has_person_count_obligation(permitted) else ()
    persons = map_person_id_columns(parse_count_obligations(obligations))
    replaced = {
        change.column.casefold()
        for change in parse_column_obligations(obligations, persons)
        if change.code not in ROW_FILTERS
    }
    unverifiable: list[CountObligation] = []
    for obligation in parse_count_obligations(permitted.obligations):
        for name in obligation.columns:
            is_withheld = not is_column_allowed(permitted, name)
            if is_withheld or (name == obligation.person_column and name.casefold() in replaced):
                unverifiable.append(obligation.with_group_columns([name]))
    return unverifiable


def with_obligations_satisfied(permitted: PermittedOutput) -> PermittedOutput:
    """The permit for a table that meets its obligations already. It still counts as one that withholds something."""
    return replace(permitted, mode="restrict", obligations=[]) if permitted.obligations else permitted


def require_direct_write_verifiable(permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if a table that the work writes by itself could not show that it meets a permit.

    That is so if the permit replaces values, has a condition on rows, or groups or counts by a withheld column.
    """
    if has_value_obligations(permitted):
        reason = (
            f"The permit for {permitted.asset} masks values or filters rows, which only Comity can do, so"
            " the step cannot write the table directly."
        )
        raise build_unwritable_error(NOT_ENFORCEABLE, reason, asset=permitted.asset)
    if unverifiable := find_unverifiable_count_obligations(permitted):
        column = unverifiable[0].column
        reason = (
            f"The permit filters rows on column {column!r} and also withholds that column, so Comity cannot"
            " verify that those rows were removed. Include the column in the returned table, or remove"
            ' `beyond_permit = "discard"`.'
        )
        raise build_unwritable_error("obligation_column_missing", reason, column=column)


def require_uniform_partitions(permitted: Sequence[PermittedOutput]) -> None:
    """Raise `UnwritableError` if several partitions of one table differ in mode or columns, or have any obligation."""
    restrictions = {
        (output.mode, tuple(output.columns), output.all_columns, output.withheld_keys) for output in permitted
    }
    if len(permitted) <= 1:
        return
    differs_by_partition = len(restrictions) > 1
    if differs_by_partition or any(output.obligations for output in permitted):
        message = "The permit restricts partitions individually. Materialize one partition at a time."
        raise build_unwritable_error("partitions_not_mapped", message)


def parse_column_obligations(
    obligations: Iterable[CodedReason], names: Collection[str] = ()
) -> list[ColumnObligation]:
    """The conditions and replacements among the obligations of a permit. A class is looked up only among `names`.

    Raises:
        UnwritableError: `obligation_invalid`.
    """
    try:
        return build_column_obligations(
            ((obligation.code, obligation.parameters) for obligation in obligations), names
        )
    except DecodeError as exc:
        raise build_unwritable_error("obligation_invalid", str(exc)) from exc


def validate_obligations(obligations: Iterable[CodedReason]) -> None:
    """Raise `UnwritableError` if an obligation is unknown to this release, or has invalid parameters."""
    obligation_list = list(obligations)
    parse_count_obligations(obligation_list)
    parse_column_obligations(obligation_list)


def parse_count_obligations(obligations: Iterable[CodedReason]) -> list[CountObligation]:
    """A permit's obligations about groups and counts, reduced to the `strictest`. Raises as `validate_obligations`."""
    return select_strictest_obligations(
        _parse_count_obligation(obligation)
        for obligation in obligations
        if obligation.code not in VALUE_OBLIGATIONS
    )


def select_strictest_obligations(obligations: Iterable[CountObligation]) -> list[CountObligation]:
    """The obligation with the largest number, among those for the same columns."""
    largest = {
        (obligation.code, obligation.group_columns, obligation.person_column): obligation
        for obligation in sorted(obligations)
    }
    return sorted(largest.values())


def _parse_count_obligation(obligation: CodedReason) -> CountObligation:
    minimum_key = _MINIMUM_PARAMETERS.get(obligation.code)
    if minimum_key is None:
        raise build_unwritable_error(
            "obligation_unknown",
            f"The permit requires {obligation.code}, which this version of Comity does not support.",
            obligation=obligation.code,
        )
    column_key = (
        "columns" if obligation.code == MIN_GROUP_ROWS and "columns" in obligation.parameters else "column"
    )
    column, minimum = obligation.parameters.get(column_key), obligation.parameters.get(minimum_key)
    distinct = obligation.parameters.get("distinct", "") if obligation.code == MIN_GROUP_ROWS else ""
    expected_keys = {column_key, minimum_key, "distinct"} if distinct else {column_key, minimum_key}
    if (
        set(obligation.parameters) != expected_keys
        or not isinstance(column, str)
        or not isinstance(distinct, str)
    ):
        raise build_unwritable_error(
            "obligation_invalid",
            f"Invalid obligation in the permit: {obligation.code} requires a column and `{minimum_key}`.",
        )
    if not isinstance(minimum, int) or isinstance(minimum, bool) or minimum < 1:
        raise build_unwritable_error(
            "obligation_invalid",
            f"{obligation.code} requires `{minimum_key}` to be an integer of at least 1, got {minimum!r}.",
        )
    if column_key == "columns" and not all(column.split("|")):
        raise build_unwritable_error(
            "obligation_invalid", f"{obligation.code} has an empty name in `columns`. Correct the rule."
        )
    return CountObligation(obligation.code, column, minimum, distinct).with_group_columns(
        resolve_obligation_columns(obligation.parameters)
    )


def build_too_many_passes_error() -> UnwritableError:
    """The error for groups that still lose rows after `PASSES_MAX` passes."""
    return build_unwritable_error(
        "obligation_unmet",
        "The permit's obligations were still removing rows after the maximum number of passes.",
    )


def build_non_numeric_column_error(column: str) -> UnwritableError:
    """The error for a column of counts with other values."""
    return build_unwritable_error(
        "obligation_column_invalid",
        f"Column {column!r} contains non-numeric values, so the permit's minimum group size cannot be"
        " checked. Convert it to a numeric column.",
    )


def build_invalid_column_error(change: ColumnObligation, reason: str) -> UnwritableError:
    """The error for a column that cannot be changed."""
    problem = f"The permit requires {change.code} on column {change.column!r}, but {as_sentence(reason)}"
    return build_unwritable_error("obligation_column_invalid", problem, column=change.column)
