"""Parses a permit's obligations, such as `min_group_rows`, and rejects those that a step can't satisfy.

Importing this module imports no table library.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final, Protocol

from comity.node.client import CodedReason, PermittedOutput, WithheldData
from comity.protocol.decision_inputs.setting_names import get_setting_name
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
    from comity.node.client.person_index_schemas import UploadedColumn
    from comity.steps.tables.arrow import Table

NOT_ENFORCEABLE: Final = "restriction_not_enforceable"
ERROR_COLUMNS_MAX: Final = 8
"""The maximum number of columns that an error message lists."""

PASSES_MAX: Final = 64
"""The maximum number of passes for removing small groups.

Several passes may be needed, because removing a group in one column can make a group in another column too small.
"""

MIN_GROUP_ROWS: Final = "min_group_rows"
"""The obligation that every group with equal values in `column` or `columns` has at least `rows` rows or people."""
MIN_COUNT: Final = "min_count"
"""The obligation that every row has a value of at least `least` in `column`, such as the number of people it covers."""
_MINIMUM_PARAMETERS: Final = {MIN_GROUP_ROWS: "rows", MIN_COUNT: "least"}
"""The name of the parameter that contains each obligation's minimum."""
_PERSON_COLUMN_PREFIX: Final = f"comity_{secrets.token_hex(8)}"
"""The prefix of the temporary columns that identify people during counting. It is random, so no table uses it."""


class CollectedPeople(Protocol):
    """The result of a `PersonCollector`, whose module imports the table libraries."""

    rows: int

    def build_upload(self) -> tuple[list[UploadedColumn], bytes]: ...


@dataclass(frozen=True, slots=True)
class RestrictedTable:
    """The part of a table that may be written, with a report of the columns and rows that were removed.

    Attributes:
        withheld: the counts of removed rows. Each row is counted once, under the first obligation that removes it.
            For a table in batches, the counts are complete only after the last batch has been read.
        value: the restricted table converted back to the input's Python type, if the caller requested that. If nothing
            had to change, this is the input object itself.
        columns_emptied: the withheld columns that are written as nulls to match an IO manager's existing table.
        people: the people in the rows, for the person index. They are complete after the last batch has been read.
    """

    table: Table
    columns_withheld: tuple[str, ...]
    withheld: Sequence[WithheldData]
    value: Any = None
    columns_emptied: tuple[str, ...] = ()
    people: CollectedPeople | None = field(default=None, compare=False)

    @property
    def rows_withheld(self) -> int:
        return sum(report.rows for report in self.withheld)


@dataclass(frozen=True, order=True, slots=True)
class CountObligation:
    """A validated `min_group_rows` or `min_count` obligation.

    Attributes:
        person_column: the column that identifies the person in each row, or an empty string if rows are counted.
        extra_columns: the columns that define the groups together with `column`.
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
        """Return a copy of this obligation that groups only by the columns in `names`, for a table without the rest.

        The copy is a weaker check, because each of its groups may combine several of the original groups. Return `None`
        if `names` contains none of the grouping columns.
        """
        present_columns = [name for name in self.group_columns if name in names]
        return self.with_group_columns(present_columns) if present_columns else None

    @property
    def columns(self) -> list[str]:
        """The columns that the obligation reads."""
        return [*self.group_columns, self.person_column] if self.person_column else [*self.group_columns]


def map_person_id_columns(obligations: Iterable[CountObligation]) -> dict[str, str]:
    """Map each person ID column that the obligations use to the name of a temporary column for its normalized IDs."""
    names = sorted({obligation.person_column for obligation in obligations if obligation.person_column})
    return {name: f"{_PERSON_COLUMN_PREFIX}_{number}" for number, name in enumerate(names)}


def is_withholding_data(permitted: PermittedOutput) -> bool:
    """Check whether a permit withholds any of the data that the step requested to write."""
    if is_uninspected_export(permitted):
        return False
    return permitted.mode != "execute" or bool(permitted.obligations) or not permitted.all_columns


def is_uninspected_export(permitted: PermittedOutput) -> bool:
    """Check whether an output is an export that Comity can't inspect, such as a step that only uploads data.

    Such an export is allowed only if all of its inputs are closed exports.
    """
    return permitted.export is not None and permitted.export.is_unseen


def needs_restricting_engine(permitted: PermittedOutput) -> bool:
    """Check whether a permit can be enforced only by a database adapter that can remove or change data.

    If the permit only has an export's allowlist, the result is `False`. Checking the table may then be enough, because
    it may already have only the listed columns.
    """
    return bool(permitted.obligations) if permitted.has_allowlist else is_withholding_data(permitted)


def has_value_obligations(permitted: PermittedOutput) -> bool:
    """Check whether a permit replaces values or filters rows by value.

    A finished table can't prove that such obligations were satisfied.
    """
    return any(obligation.code in VALUE_OBLIGATIONS for obligation in permitted.obligations)


def has_class_replacement(permitted: PermittedOutput) -> bool:
    """Check whether a permit replaces the values of every column that has a certain class."""
    return any(
        obligation.code in REPLACEMENTS and CLASS_KEYS in obligation.parameters
        for obligation in permitted.obligations
    )


def has_person_count_obligation(permitted: PermittedOutput) -> bool:
    """Check whether a permit has a group size obligation that counts distinct people instead of rows."""
    return any("distinct" in obligation.parameters for obligation in permitted.obligations)


def has_output_constraints(permitted: PermittedOutput) -> bool:
    """Check whether a table could violate a permit.

    That is the case if the permit withholds data, lists the allowed columns, or requires a search for contact data.
    """
    return is_withholding_data(permitted) or bool(permitted.columns) or needs_pii_scan(permitted)


def requires_table(permitted: PermittedOutput) -> bool:
    """Check whether a permit rules out data that isn't a table. An open export is scanned only if it is a table."""
    is_open = permitted.export is not None and permitted.export.kind == "open"
    return is_withholding_data(permitted) or (needs_pii_scan(permitted) and not is_open)


def needs_pii_scan(permitted: PermittedOutput) -> bool:
    """Check whether an output's text must be searched for email addresses and phone, bank account, or card numbers."""
    return permitted.export is not None and permitted.export.is_scanned_for_pii


def is_column_allowed(permitted: PermittedOutput, column: str) -> bool:
    """Check whether a permit allows a column, comparing names case-insensitively."""
    listed = (name for name in permitted.columns if name.casefold() == column.casefold())
    return bool(permitted.filter_allowed_columns([column, *listed]))


def find_unverifiable_count_obligations(permitted: PermittedOutput) -> list[CountObligation]:
    """Return the minimum group size and minimum count obligations that can't be verified from the written table.

    An obligation can't be verified if the permit withholds a column that the obligation reads, or masks the person IDs
    that it counts. An obligation is returned once for each such column, with that column as its only grouping column.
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
    """Return a copy of a permit without its obligations, for a table that already satisfies them.

    If any obligations were removed, the copy has the outcome `restrict`, so that it still shows that data was withheld.
    """
    return replace(permitted, mode="restrict", obligations=[]) if permitted.obligations else permitted


def require_direct_write_verifiable(permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if Comity couldn't verify the permit on a table that the step writes directly.

    That is the case if the permit replaces values, filters rows, or groups or counts by a withheld column.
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
    """Check that the permits for several partitions of one table can be applied in a single write.

    Raises:
        `UnwritableError`: if the partitions differ in outcome or columns, or if any of them has an obligation.
    """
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
    """Parse the row filters and value replacements among a permit's obligations.

    An obligation may target a class instead of a column. It is then applied to the columns of that class that appear in
    `names`, the table's column names.

    Raises:
        `UnwritableError`: with the cause `obligation_invalid`.
    """
    try:
        return build_column_obligations(
            ((obligation.code, obligation.parameters) for obligation in obligations), names
        )
    except DecodeError as exc:
        raise build_unwritable_error("obligation_invalid", str(exc)) from exc


def validate_obligations(obligations: Iterable[CodedReason]) -> None:
    """Raise `UnwritableError` if an obligation is unsupported by this release or has invalid parameters."""
    obligation_list = list(obligations)
    parse_count_obligations(obligation_list)
    parse_column_obligations(obligation_list)


def parse_count_obligations(obligations: Iterable[CodedReason]) -> list[CountObligation]:
    """Parse a permit's group size and count obligations, keeping only the strictest for each set of columns.

    Raises:
        `UnwritableError`: if an obligation is unsupported or has invalid parameters.
    """
    return select_strictest_obligations(
        _parse_count_obligation(obligation)
        for obligation in obligations
        if obligation.code not in VALUE_OBLIGATIONS
    )


def select_strictest_obligations(obligations: Iterable[CountObligation]) -> list[CountObligation]:
    """Return only the obligation with the highest minimum among those of the same kind on the same columns."""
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
    column = obligation.parameters.get(column_key)
    minimum = obligation.parameters.get(minimum_key)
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
    """Build the error for group size obligations that still remove rows after `PASSES_MAX` passes."""
    return build_unwritable_error(
        "obligation_unmet",
        "The permit's obligations were still removing rows after the maximum number of passes.",
    )


def build_non_numeric_column_error(column: str) -> UnwritableError:
    """Build the error for a count column that contains non-numeric values."""
    return build_unwritable_error(
        "obligation_column_invalid",
        f"Column {column!r} contains non-numeric values, so the permit's minimum group size cannot be"
        " checked. Convert it to a numeric column.",
    )


def build_invalid_column_error(change: ColumnObligation, reason: str) -> UnwritableError:
    """Build the error for a column to which an obligation can't be applied."""
    setting = get_setting_name(change.code)
    problem = f"The permit requires {setting} on column {change.column!r}, but {as_sentence(reason)}"
    return build_unwritable_error("obligation_column_invalid", problem, column=change.column)
