"""Checks a written table against its permit: its columns, masked values, row filters, and group sizes.

Any program may have written the table. pandas and pyarrow are imported only when rows have to be inspected.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Literal, TypeAlias

from comity.libraries.phrases import format_count
from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.permit_values import PermitValues
from comity.protocol.decision_inputs.setting_names import get_setting_name
from comity.protocol.decision_inputs.value_obligations import ROW_FILTERS, ColumnObligation
from comity.steps.enforcement.column_names import (
    FoldName,
    find_allowed_columns,
    find_matching_columns,
    find_replaced_columns,
    fold_case,
    preserve_case,
    require_class_filter_columns,
    require_count_columns,
    resolve_column_obligations,
    resolve_count_obligations,
)
from comity.steps.enforcement.export_checks import (
    ContactFindings,
    ExportPiiScanner,
    get_columns_to_scan,
    require_allowlist,
    require_no_pii,
    validate_export_columns,
)
from comity.steps.enforcement.nested_fields import require_no_unrestrictable_columns
from comity.steps.enforcement.obligations import (
    ERROR_COLUMNS_MAX,
    NOT_ENFORCEABLE,
    CountObligation,
    is_column_allowed,
    parse_column_obligations,
    require_direct_write_verifiable,
)
from comity.steps.tables.formats import UnwritableError, build_unwritable_error

if TYPE_CHECKING:
    from comity.steps.tables.arrow import Table

RowOrigin: TypeAlias = Literal["restricted", "added_to", "older", "written"]
"""Where a table's rows came from, which determines how to treat obligations that the table itself can't prove.

- `restricted`: Comity applied the permit to all rows. Row filters aren't tested again.
- `added_to`: Comity applied the permit in a database where hooks and earlier runs add rows. Everything that the table
  can prove is tested.
- `older`: the store retained rows from earlier runs. The table must prove every row filter and every group size.
- `written`: the step wrote the rows itself. The table must prove every group size, and only Comity may change values.
"""


@dataclass
class TableToCheck:
    """A table to check against its permit before it is recorded.

    Subclasses override the methods for stores whose tables have to be inspected differently.

    Attributes:
        read_batches: a function that returns all rows of the given columns, in one or more Arrow tables. It is `None`
            if the rows can't be inspected.
        withheld: the columns that Comity removed before the store received the table.
        what: a phrase that identifies the table in error messages.
    """

    names: Sequence[str]
    read_batches: Callable[[Sequence[str]], Iterable[Table]] | None = None
    rows: RowOrigin = "restricted"
    fold_name: FoldName = preserve_case
    withheld: Sequence[str] = ()
    what: str = "The written data"

    def get_allowed_columns(self, permitted: PermittedOutput) -> dict[str, str]:
        """Return the columns that a permit allows by name, each mapped to its name in the record."""
        return find_allowed_columns(self.names, permitted, self.fold_name, self.withheld)

    def find_nested_columns(self, names: Iterable[str]) -> Iterable[str]:
        """Return the columns in `names` that have nested fields, or nothing if the store doesn't report types."""
        del names
        return ()

    def require_columns_absent(self, names: Sequence[str]) -> None:
        """Raise `UnwritableError` if the table has any of these columns. Even an empty column isn't allowed."""
        if quoted_names := ", ".join(map(repr, sorted(names)[:ERROR_COLUMNS_MAX])):
            raise build_unwritable_error(
                "staged_column_not_permitted",
                f"{self.what} contains columns that the permit does not allow: {quoted_names}.",
            )

    def satisfies_obligation(self, column_obligation: ColumnObligation, values: PermitValues) -> bool:
        """Check whether all rows pass a row filter, or have the format that a value replacement produces."""
        from comity.steps.enforcement.masking import satisfies_obligation

        return all(
            satisfies_obligation(part.column(column_obligation.column), column_obligation, values)
            for part in self.iter_batches([column_obligation.column])
        )

    def count_rows_below_minimum(self, obligation: CountObligation) -> int:
        """Count the rows that violate a minimum group size or minimum count obligation.

        A row violates the first kind if its group is too small, and the second if the value in its count column is too
        low.
        """
        from comity.steps.enforcement.masking import add_person_id_columns
        from comity.steps.enforcement.restriction import count_groups

        parts = (
            add_person_id_columns(part, [obligation])
            for part in self.iter_batches(sorted(set(obligation.columns)))
        )
        return sum(report.rows for report in count_groups(parts, [obligation]).withheld)

    def scan_for_pii(self, permitted: PermittedOutput) -> ContactFindings:
        """Search an export's allowlisted text for email addresses and phone, bank account, or card numbers.

        Nothing is found if the rows can't be inspected.
        """
        if not get_columns_to_scan(self.names, permitted):
            return {}
        search = ExportPiiScanner(self.names, permitted)
        for part in self.iter_batches(search.names):
            search.add_batch(part)
        return search.get_findings()

    def iter_batches(self, names: Sequence[str]) -> Iterable[Table]:
        return self.read_batches(names) if self.read_batches is not None else ()


def wrap_arrow_table(table: Table, row_origin: RowOrigin = "restricted") -> TableToCheck:
    """Wrap an in-memory Arrow table as a `TableToCheck`, so that it can be checked against a permit."""
    return TableToCheck(table.column_names, lambda names: [table.select(names)], row_origin)


def require_within_permit(result: TableToCheck, permitted: PermittedOutput) -> list[str]:
    """Check a written table against its permit, and return the column names for its materialization record.

    Only Comity may mask values or filter rows. A table that the step wrote directly is therefore rejected if the permit
    requires either. An export must have an allowlist, and the allowlisted columns must contain no email addresses,
    phone numbers, bank account numbers, or card numbers.

    Raises:
        `UnwritableError`: if the table has a disallowed column, an unmasked value, a row that fails a filter, or a
            group or count below its minimum. Also if the table can't be verified. That happens if nested fields may
            hide data, or if an obligation depends on rows or columns that Comity can't inspect.
    """
    allowed = result.get_allowed_columns(permitted)
    disallowed = [name for name in result.names if name not in allowed]
    require_allowlist(permitted, result.names)
    try:
        result.require_columns_absent(disallowed)
    except UnwritableError:
        if result.rows == "written":
            validate_export_columns(disallowed, permitted)
        raise
    require_no_unrestrictable_columns(result.find_nested_columns(allowed), permitted)
    if result.read_batches is None:
        _require_checkable_without_rows(result, permitted)
    if result.rows == "written":
        require_direct_write_verifiable(permitted)
    _require_changes_applied(result, allowed, permitted)
    _require_minimum_group_sizes(result, allowed, permitted)
    if result.rows != "restricted":
        require_no_pii(result.scan_for_pii(permitted), permitted)
    return list(allowed.values())


def find_permit_violation(result: TableToCheck, permitted: PermittedOutput) -> CodedReason | None:
    """Return the cause for which `require_within_permit` rejects a table, or `None` if the table passes."""
    try:
        require_within_permit(result, permitted)
    except UnwritableError as exc:
        return exc.cause
    return None


def _require_checkable_without_rows(result: TableToCheck, permitted: PermittedOutput) -> None:
    """Reject a table whose rows Comity can't read, if checking the permit would require reading them.

    The table is rejected in either of these cases:

    - The permit has obligations.
    - The permit allows only part of the output, and the table's column names are unknown.
    """
    if permitted.obligations:
        obligations_text = "; ".join(obligation.describe() for obligation in permitted.obligations)
        raise build_unwritable_error(
            NOT_ENFORCEABLE,
            f"Comity cannot inspect the rows, so it cannot verify the permit's obligations: {obligations_text}.",
        )
    if permitted.mode == "restrict" and not result.names:
        allowed_text = (
            "some of the data"
            if permitted.all_columns or (permitted.withheld_keys and not permitted.columns)
            else f"the columns {', '.join(permitted.columns) or '(none)'}"
        )
        raise build_unwritable_error(
            NOT_ENFORCEABLE,
            f"The permit allows only {allowed_text}, but Comity cannot determine which columns the data contains.",
        )


def _require_changes_applied(
    result: TableToCheck, allowed: Mapping[str, str], permitted: PermittedOutput
) -> None:
    """Check that a written table's masked columns have the expected format, and that its rows pass the row filters.

    Row filters aren't tested if Comity itself has just filtered all of the rows.

    A filter can't be tested if the column that it reads has been withheld or masked. Such a filter is normally
    skipped. The exception is a store that retains rows from earlier runs (the `RowOrigin` is `older`). The table is
    then rejected, because Comity didn't filter those rows under this permit.
    """
    values = (permitted.values or PermitValues()).for_output(permitted.asset)
    replaced = find_replaced_columns(allowed, permitted)
    column_obligations = resolve_column_obligations(allowed, permitted)
    for column_obligation in column_obligations:
        is_replacement = column_obligation.code not in ROW_FILTERS
        if is_replacement and not result.satisfies_obligation(column_obligation, values):
            problem = (
                f"contains values in column {column_obligation.column!r} that have not been replaced as the permit's"
                f" {get_setting_name(column_obligation.code)} obligation requires."
            )
            raise build_unwritable_error(
                "staged_values_not_permitted", f"{result.what} {problem}", column=column_obligation.column
            )
    if result.rows == "restricted":
        return
    if result.rows == "older":
        # The inputs' records state which filter lists were applied before their values were replaced. That applies only
        # to the new rows.
        ever_replaced = {
            *map(fold_case, replaced),
            *(earlier.column for earlier in values.list_replaced_columns()),
        }
        values = replace(values, earlier={})
        names = [*result.names, *result.withheld]
        require_class_filter_columns(
            names, permitted, "the stored table", "Let the IO manager replace the table, or use partitions."
        )
        for column_obligation in parse_column_obligations(permitted.obligations, names):
            if column_obligation.code in ROW_FILTERS:
                is_stored = bool(find_matching_columns(allowed, column_obligation.column))
                _require_verifiable(
                    column_obligation,
                    is_verifiable=is_stored and fold_case(column_obligation.column) not in ever_replaced,
                )
    for column_obligation in column_obligations:
        is_testable_condition = (
            column_obligation.code in ROW_FILTERS and column_obligation.column not in replaced
        )
        if is_testable_condition and not result.satisfies_obligation(column_obligation, values):
            problem = (
                f"contains rows that the permit filters out with {column_obligation.code} on column"
                f" {column_obligation.column!r}."
            )
            raise build_unwritable_error(
                "staged_values_not_permitted", f"{result.what} {problem}", column=column_obligation.column
            )


def _require_minimum_group_sizes(
    result: TableToCheck, allowed: Mapping[str, str], permitted: PermittedOutput
) -> None:
    """Check that a written table meets the permit's minimum group sizes and minimum counts.

    Comity enforces these minimums exactly before it drops or masks any columns. A weaker check on the remaining columns
    is therefore enough here:

    - If a grouping column is withheld, rows are grouped by the other grouping columns.
    - If people's IDs are withheld or masked, rows are counted instead of people.

    The exact check didn't cover rows that are retained from earlier runs. A table whose `RowOrigin` is `older` must
    therefore contain every grouping column and the unmasked IDs.
    """
    unchanged = allowed.keys() - find_replaced_columns(allowed, permitted)
    for obligation in resolve_count_obligations(result.names, permitted):
        countable = (
            obligation if obligation.person_column in unchanged else replace(obligation, person_column="")
        )
        if result.rows == "older":
            for name in obligation.group_columns:
                _require_verifiable(obligation.with_group_columns([name]), is_verifiable=name in allowed)
            _require_verifiable(
                replace(obligation, column=obligation.person_column), is_verifiable=countable == obligation
            )
        elif result.rows != "added_to":
            by_kept_columns = countable.project_onto_columns(
                [name for name in countable.group_columns if is_column_allowed(permitted, name)]
            )
            if by_kept_columns:
                require_count_columns(
                    result.names, [obligation if result.rows == "written" else by_kept_columns]
                )
        testable = countable.project_onto_columns(allowed)
        if testable is None:
            continue
        if rows := result.count_rows_below_minimum(testable):
            columns = ", ".join(map(repr, testable.group_columns))
            problem = (
                f"{result.what} contains {format_count(rows, 'row')} that the permit filters out with"
                f" {obligation.code} on {columns}."
            )
            raise build_unwritable_error("staged_rows_not_permitted", problem, column=testable.column)


def _require_verifiable(obligation: ColumnObligation | CountObligation, *, is_verifiable: bool) -> None:
    if not is_verifiable:
        raise build_unwritable_error(
            NOT_ENFORCEABLE,
            f"Comity cannot check whether the existing rows satisfy {obligation.code}, because column"
            f" {obligation.column!r} is withheld or masked.",
            "Let the IO manager replace the table, or use partitions.",
        )
