"""Check a result against its permit."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from comity.node.client import TermForm
from comity.protocol.values import CONDITIONS
from comity.steps.permits.obligations import NAMED_MAX, changes_values, obliged_columns
from comity.steps.tables.formats import UnwritableError

if TYPE_CHECKING:
    from comity.node.client import PermittedOutput
    from comity.steps.tables.arrow import Table


def require_within(
    names: Sequence[str],
    rows_of: Callable[[Sequence[str]], Iterable[Table]],
    permitted: PermittedOutput,
) -> None:
    """Check what was written against its permit, whoever wrote it.

    If the permit withholds the column of a group obligation, the groups cannot be checked here. They were checked when
    the column was removed. If the permit allows the column, the table has to contain it.

    Args:
        names: the names of all columns of the table.
        rows_of: gives all rows of some columns, in one or more tables.

    Raises:
        UnwritableError: the table has a column that is not permitted, lacks a column by which the permit asks for
            groups, or has a group with too few rows.
    """
    from comity.steps.permits.obligations import all_obliged, changes_in
    from comity.steps.permits.replacing import for_table, require_replaced
    from comity.steps.permits.restriction import counted

    here, obliged_to = set(names), obliged_columns(permitted)
    if permitted.columns or not permitted.all_columns:
        obliged_to = frozenset(permitted.allowed(obliged_to))
        beyond = sorted(here.difference(permitted.allowed(here)))
        if beyond:
            shown = ", ".join(repr(name) for name in beyond[:NAMED_MAX])
            message = f"what was written has columns that are not permitted: {shown}"
            raise UnwritableError(TermForm("staged_column_not_permitted", message=message))
    if missing := sorted(obliged_to - here):
        # The column was left out or renamed, so its groups could not be checked.
        message = f"what was written lacks the column {missing[0]!r}, by which the permit asks for groups"
        raise UnwritableError(TermForm("obligation_column_missing", {"column": missing[0]}, message=message))
    if obliged_to:
        left = [term for term in permitted.obligations if term.parameters.get("column") in obliged_to]
        groups = counted(rows_of(sorted(obliged_to)), all_obliged(left))
        if taken := sum(each.rows for each in groups.withheld):
            message = (
                f"what was written has {taken} of {groups.rows} rows that its permit withholds, by a small group or"
                " a low count"
            )
            raise UnwritableError(TermForm("staged_rows_not_permitted", message=message))
    if changes_values(permitted):
        wanted = (each for each in changes_in(permitted.obligations) if each.code not in CONDITIONS)
        replacing = list(for_table(wanted, names, is_listed=True))
        for table in rows_of([each.column for each in replacing]) if replacing else ():
            require_replaced(table, replacing)
