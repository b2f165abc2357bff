"""Checks a written table against its permit: columns, masked values, row filters and group sizes.

Anybody may have written the table. Only a look at rows imports pandas and pyarrow.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Literal, TypeAlias

from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.permit_values import PermitValues
from comity.protocol.decision_inputs.value_obligations import CONDITIONS, ColumnObligation
from comity.steps.enforcement.column_names import (
    FoldName,
    allowed_names,
    any_case,
    changes_of_columns,
    exact,
    groups_for,
    named,
    replaced_names,
    require_classes,
    require_columns,
)
from comity.steps.enforcement.export_checks import (
    ContactFindings,
    ExportPiiScanner,
    columns_to_search,
    require_decided,
    require_list,
    require_no_findings,
)
from comity.steps.enforcement.nested_fields import require_flat
from comity.steps.enforcement.obligations import (
    NAMED_MAX,
    NOT_ENFORCEABLE,
    CountObligation,
    changes_in,
    keeps,
    require_met_by_work,
)
from comity.steps.tables.formats import UnwritableError, pluralize, unwritable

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
        withheld: as in `allowed_names`.
        what: the result in a sentence.
    """

    names: Sequence[str]
    parts: Callable[[Sequence[str]], Iterable[Table]] | None = None
    rows: RowOrigin = "restricted"
    folded: FoldName = exact
    withheld: Sequence[str] = ()
    what: str = "The written data"

    def allowed_columns(self, permitted: PermittedOutput) -> dict[str, str]:
        """The columns that a permit allows by their names, each with its name in the record."""
        return allowed_names(self.names, permitted, self.folded, self.withheld)

    def nested_among(self, names: Iterable[str]) -> Iterable[str]:
        """The columns among `names` that have named fields. Empty if the store does not report its types."""
        del names
        return ()

    def require_without(self, names: Sequence[str]) -> None:
        """Check that the result has no data in these of its columns. A version may not even have their names."""
        if shown := ", ".join(map(repr, sorted(names)[:NAMED_MAX])):
            raise unwritable(
                "staged_column_not_permitted",
                f"{self.what} contains columns that the permit does not allow: {shown}.",
            )

    def meets(self, change: ColumnObligation, values: PermitValues) -> bool:
        """Whether all rows meet a condition, or have the form of a replacement."""
        from comity.steps.enforcement.masking import meets

        return all(
            meets(part.column(change.column), change, values) for part in self.parts_of([change.column])
        )

    def too_few(self, obliged: CountObligation) -> int:
        """The number of rows in small groups, or with low counts."""
        from comity.steps.enforcement.masking import with_persons
        from comity.steps.enforcement.restriction import counted

        parts = (with_persons(part, [obliged]) for part in self.parts_of(sorted(set(obliged.columns))))
        return sum(report.rows for report in counted(parts, [obliged]).withheld)

    def findings(self, permitted: PermittedOutput) -> ContactFindings:
        """The addresses and numbers in an export's kept text. Nothing is found in rows that nobody has seen."""
        if not columns_to_search(self.names, permitted):
            return {}
        search = ExportPiiScanner(self.names, permitted)
        for part in self.parts_of(search.names):
            search.add(part)
        return search.findings()

    def parts_of(self, names: Sequence[str]) -> Iterable[Table]:
        return self.parts(names) if self.parts is not None else ()


def result_in(table: Table, rows: RowOrigin = "restricted") -> TableToCheck:
    """A table in memory, as a result."""
    return TableToCheck(table.column_names, lambda names: [table.select(names)], rows)


def require_within(result: TableToCheck, permitted: PermittedOutput) -> list[str]:
    """Check a result against its permit. Returns the names of its columns for the record.

    Raises:
        UnwritableError: it has a column that is not allowed, an unmasked value, a row that fails a condition, or a
            group or count below its minimum. Or nobody can tell: nested fields may hide data, or an obligation needs
            rows or columns that cannot be seen. Rows `written` by the work never pass a replacement or a condition.
            An export also needs its list, and kept text without addresses and numbers.
    """
    allowed = result.allowed_columns(permitted)
    beyond = [name for name in result.names if name not in allowed]
    require_list(permitted, result.names)
    try:
        result.require_without(beyond)
    except UnwritableError:
        if result.rows == "written":
            require_decided(beyond, permitted)
        raise
    require_flat(result.nested_among(allowed), permitted)
    if result.parts is None:
        _require_checkable_without_rows(result, permitted)
    if result.rows == "written":
        require_met_by_work(permitted)
    _require_changes_applied(result, allowed, permitted)
    _require_groups(result, allowed, permitted)
    if result.rows != "restricted":
        require_no_findings(result.findings(permitted), permitted)
    return list(allowed.values())


def excess_of(result: TableToCheck, permitted: PermittedOutput) -> CodedReason | None:
    """The cause for which `require_within` refuses a result; None if it passes."""
    try:
        require_within(result, permitted)
    except UnwritableError as exc:
        return exc.cause
    return None


def _require_checkable_without_rows(result: TableToCheck, permitted: PermittedOutput) -> None:
    """Refuse unseen rows if the permit has obligations, or if it restricts and the columns are unknown, too."""
    if permitted.obligations:
        asked = "; ".join(term.in_words() for term in permitted.obligations)
        raise unwritable(
            NOT_ENFORCEABLE,
            f"Comity cannot inspect the rows, so it cannot verify the permit's obligations: {asked}.",
        )
    if permitted.mode == "restrict" and not result.names:
        part = (
            "some of the data"
            if permitted.all_columns
            else f"the columns {', '.join(permitted.columns) or '(none)'}"
        )
        raise unwritable(
            NOT_ENFORCEABLE,
            f"The permit allows only {part}, but Comity cannot determine which columns the data contains.",
        )


def _require_changes_applied(
    result: TableToCheck, allowed: Mapping[str, str], permitted: PermittedOutput
) -> None:
    """Check that replaced columns have the form of their replacement, and that the rows meet the permit's conditions.

    A condition is not tested if Comity has filtered all rows, or if its column is withheld or replaced. In the second
    case, a result with `older` rows is refused, because Comity has not filtered these rows under this permit.
    """
    values = (permitted.values or PermitValues()).of(permitted.asset)
    replaced = replaced_names(allowed, permitted)
    changes = changes_of_columns(allowed, permitted)
    for change in changes:
        is_replacement = change.code not in CONDITIONS
        if is_replacement and not result.meets(change, values):
            problem = (
                f"contains values in column {change.column!r} that have not been replaced as the permit's"
                f" {change.code} obligation requires."
            )
            raise unwritable("staged_values_not_permitted", f"{result.what} {problem}", column=change.column)
    if result.rows == "restricted":
        return
    if result.rows == "older":
        # The records of the inputs say which list their replaced values have met. That holds only for the new rows.
        ever_replaced = {*map(any_case, replaced), *(earlier.column for earlier in values.replaced())}
        values = replace(values, earlier={})
        names = [*result.names, *result.withheld]
        require_classes(
            names, permitted, "the stored table", "Let the IO manager replace the table, or use partitions."
        )
        for change in changes_in(permitted.obligations, names):
            if change.code in CONDITIONS:
                is_stored = bool(named(allowed, change.column))
                _require_shown(change, is_shown=is_stored and any_case(change.column) not in ever_replaced)
    for change in changes:
        is_testable_condition = change.code in CONDITIONS and change.column not in replaced
        if is_testable_condition and not result.meets(change, values):
            problem = (
                f"contains rows that the permit filters out with {change.code} on column {change.column!r}."
            )
            raise unwritable("staged_values_not_permitted", f"{result.what} {problem}", column=change.column)


def _require_groups(result: TableToCheck, allowed: Mapping[str, str], permitted: PermittedOutput) -> None:
    """Check that the columns of a result show no group that is too small, and no count that is too low.

    Groups by a withheld column were counted before that column was removed. So were persons whose ids the permit
    withholds or replaces. The result then only shows that each group has enough rows. Older rows of a store were not
    counted, so a result with `older` rows needs all columns of the groups, and the real ids.
    """
    unchanged = allowed.keys() - replaced_names(allowed, permitted)
    for obliged in groups_for(result.names, permitted):
        countable = obliged if obliged.distinct in unchanged else replace(obliged, distinct="")
        if result.rows == "older":
            for name in obliged.grouping:
                _require_shown(obliged.grouped_by([name]), is_shown=name in allowed)
            _require_shown(replace(obliged, column=obliged.distinct), is_shown=countable == obliged)
        elif result.rows != "added_to":
            by_kept_columns = countable.within(
                [name for name in countable.grouping if keeps(permitted, name)]
            )
            if by_kept_columns:
                require_columns(result.names, [obliged if result.rows == "written" else by_kept_columns])
        testable = countable.within(allowed)
        if testable is None:
            continue
        if rows := result.too_few(testable):
            columns = ", ".join(map(repr, testable.grouping))
            problem = (
                f"{result.what} contains {pluralize(rows, 'row')} that the permit filters out with {obliged.code} on"
                f" {columns}."
            )
            raise unwritable("staged_rows_not_permitted", problem, column=testable.column)


def _require_shown(obligation: ColumnObligation | CountObligation, *, is_shown: bool) -> None:
    if not is_shown:
        raise unwritable(
            NOT_ENFORCEABLE,
            f"Comity cannot check whether the existing rows satisfy {obligation.code}, because column"
            f" {obligation.column!r} is withheld or masked.",
            "Let the IO manager replace the table, or use partitions.",
        )
