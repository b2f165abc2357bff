"""Checks a written table against its permit: columns, masked values, row filters and group sizes.

Anybody may have written the table. Only a look at rows imports pandas and pyarrow.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Literal, TypeAlias

from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.permit_values import PermitValues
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
from comity.steps.tables.formats import UnwritableError, build_unwritable_error, pluralize

if TYPE_CHECKING:
    from comity.steps.tables.arrow import Table

RowOrigin: TypeAlias = Literal["restricted", "added_to", "older", "written"]
"""The origin of a result's rows. It decides about obligations that the result cannot show.

- `restricted`: Comity has applied the permit to all rows. Conditions are not tested again.
- `added_to`: Comity has applied it in a database, where hooks and earlier runs add rows. All that shows is tested.
- `older`: a store has kept rows of earlier runs. The result has to show every condition and every group.
- `written`: the work has written them. It has to show every group, and only Comity may change values.
"""


@dataclass
class TableToCheck:
    """A table that is to get a record. A store that has to be looked at in another way overrides the methods.

    Attributes:
        parts: gives all rows of some columns, in one or more tables. Without it, nobody has seen the rows.
        withheld: as in `find_allowed_columns`.
        what: the result in a sentence.
    """

    names: Sequence[str]
    read_batches: Callable[[Sequence[str]], Iterable[Table]] | None = None
    rows: RowOrigin = "restricted"
    fold_name: FoldName = preserve_case
    withheld: Sequence[str] = ()
    what: str = "The written data"

    def get_allowed_columns(self, permitted: PermittedOutput) -> dict[str, str]:
        """The columns that a permit allows by their names, each with its name in the record."""
        return find_allowed_columns(self.names, permitted, self.fold_name, self.withheld)

    def find_nested_columns(self, names: Iterable[str]) -> Iterable[str]:
        """The columns among `names` that have named fields. Empty if the store does not report its types."""
        del names
        return ()

    def require_columns_absent(self, names: Sequence[str]) -> None:
        """Check that the result has no data in these of its columns. A version may not even have their names."""
        if quoted_names := ", ".join(map(repr, sorted(names)[:ERROR_COLUMNS_MAX])):
            raise build_unwritable_error(
                "staged_column_not_permitted",
                f"{self.what} contains columns that the permit does not allow: {quoted_names}.",
            )

    def satisfies_obligation(self, column_obligation: ColumnObligation, values: PermitValues) -> bool:
        """Whether all rows meet a condition, or have the form of a replacement."""
        from comity.steps.enforcement.masking import satisfies_obligation

        return all(
            satisfies_obligation(part.column(column_obligation.column), column_obligation, values)
            for part in self.iter_batches([column_obligation.column])
        )

    def count_rows_below_minimum(self, obligation: CountObligation) -> int:
        """The number of rows in small groups, or with low counts."""
        from comity.steps.enforcement.masking import add_person_id_columns
        from comity.steps.enforcement.restriction import count_groups

        parts = (
            add_person_id_columns(part, [obligation])
            for part in self.iter_batches(sorted(set(obligation.columns)))
        )
        return sum(report.rows for report in count_groups(parts, [obligation]).withheld)

    def scan_for_pii(self, permitted: PermittedOutput) -> ContactFindings:
        """The addresses and numbers in an export's kept text. Nothing is found in rows that nobody has seen."""
        if not get_columns_to_scan(self.names, permitted):
            return {}
        search = ExportPiiScanner(self.names, permitted)
        for part in self.iter_batches(search.names):
            search.add_batch(part)
        return search.get_findings()

    def iter_batches(self, names: Sequence[str]) -> Iterable[Table]:
        return self.read_batches(names) if self.read_batches is not None else ()


def wrap_arrow_table(table: Table, rows: RowOrigin = "restricted") -> TableToCheck:
    """A table in memory, as a result."""
    return TableToCheck(table.column_names, lambda names: [table.select(names)], rows)


def require_within_permit(result: TableToCheck, permitted: PermittedOutput) -> list[str]:
    """Check a result against its permit. Returns the names of its columns for the record.

    Raises:
        UnwritableError: it has a column that is not allowed, an unmasked value, a row that fails a condition, or a
            group or count below its minimum. Or nobody can tell: nested fields may hide data, or an obligation needs
            rows or columns that cannot be seen. Rows `written` by the work never pass a replacement or a condition.
            An export also needs its list, and kept text without addresses and numbers.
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
    """The cause for which `require_within_permit` refuses a result; None if it passes."""
    try:
        require_within_permit(result, permitted)
    except UnwritableError as exc:
        return exc.cause
    return None


def _require_checkable_without_rows(result: TableToCheck, permitted: PermittedOutput) -> None:
    """Refuse unseen rows if the permit has obligations, or if it restricts and the columns are unknown, too."""
    if permitted.obligations:
        obligations_text = "; ".join(obligation.describe() for obligation in permitted.obligations)
        raise build_unwritable_error(
            NOT_ENFORCEABLE,
            f"Comity cannot inspect the rows, so it cannot verify the permit's obligations: {obligations_text}.",
        )
    if permitted.mode == "restrict" and not result.names:
        allowed_text = (
            "some of the data"
            if permitted.all_columns
            else f"the columns {', '.join(permitted.columns) or '(none)'}"
        )
        raise build_unwritable_error(
            NOT_ENFORCEABLE,
            f"The permit allows only {allowed_text}, but Comity cannot determine which columns the data contains.",
        )


def _require_changes_applied(
    result: TableToCheck, allowed: Mapping[str, str], permitted: PermittedOutput
) -> None:
    """Check that replaced columns have the form of their replacement, and that the rows meet the permit's conditions.

    A condition is not tested if Comity has filtered all rows, or if its column is withheld or replaced. In the second
    case, a result with `older` rows is refused, because Comity has not filtered these rows under this permit.
    """
    values = (permitted.values or PermitValues()).for_output(permitted.asset)
    replaced = find_replaced_columns(allowed, permitted)
    column_obligations = resolve_column_obligations(allowed, permitted)
    for column_obligation in column_obligations:
        is_replacement = column_obligation.code not in ROW_FILTERS
        if is_replacement and not result.satisfies_obligation(column_obligation, values):
            problem = (
                f"contains values in column {column_obligation.column!r} that have not been replaced as the permit's"
                f" {column_obligation.code} obligation requires."
            )
            raise build_unwritable_error(
                "staged_values_not_permitted", f"{result.what} {problem}", column=column_obligation.column
            )
    if result.rows == "restricted":
        return
    if result.rows == "older":
        # The records of the inputs say which list their replaced values have met. That holds only for the new rows.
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
    """Check that the columns of a result show no group that is too small, and no count that is too low.

    Groups by a withheld column were counted before that column was removed. So were persons whose ids the permit
    withholds or replaces. The result then only shows that each group has enough rows. Older rows of a store were not
    counted, so a result with `older` rows needs all columns of the groups, and the real ids.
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
                f"{result.what} contains {pluralize(rows, 'row')} that the permit filters out with {obligation.code} on"
                f" {columns}."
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
