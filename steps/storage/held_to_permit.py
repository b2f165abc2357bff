"""Check a written table against its permit and its declaration, and take nothing but its cells."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from comity.node.client import TermForm
from comity.protocol.values import CONDITIONS, VALUE_OBLIGATIONS
from comity.steps.storage.declared import NOTHING, Declared, require_declared
from comity.steps.tables.formats import UnwritableError

if TYPE_CHECKING:
    from comity.node.client import PermittedOutput
    from comity.node.client.subject_index import Subjects
    from comity.steps.tables.arrow import Table
    from comity.steps.tables.batches import Batches
    from comity.steps.tables.open_file import OpenFile

NAMED_MAX: Final = 8
"""Most columns that an error names."""


def obliged_columns(permitted: PermittedOutput) -> frozenset[str]:
    """The columns by which a permit asks for groups or counts."""
    columns = (
        term.parameters.get("column") for term in permitted.obligations if term.code not in VALUE_OBLIGATIONS
    )
    return frozenset(column for column in columns if isinstance(column, str))


def changes_values(permitted: PermittedOutput) -> bool:
    """Whether a permit replaces values, or has a condition. Nobody can tell from a table that these were met."""
    return any(term.code in VALUE_OBLIGATIONS for term in permitted.obligations)


def require_narrowed_here(permitted: PermittedOutput) -> None:
    """Check that the work itself can meet a permit.

    Raises:
        UnwritableError: it cannot.
    """
    if changes_values(permitted):
        message = f"the permit of {permitted.asset} replaces values or has a condition, and only Comity can apply these"
        raise UnwritableError(
            TermForm("restriction_not_enforceable", {"asset": permitted.asset}, message=message)
        )


def withholds(permitted: PermittedOutput) -> bool:
    """Whether a permit withholds anything that was asked for."""
    return permitted.mode != "execute" or bool(permitted.obligations) or not permitted.all_columns


def parquet_cells(file: OpenFile | bytes, permitted: PermittedOutput) -> Table | Batches:
    """The cells of a Parquet file that the work has made itself, and nothing else. A large table comes in batches.

    Metadata, unused categories and the bytes between pages may hold withheld data. A check of columns and rows does not
    see these parts.

    Raises:
        UnwritableError: the file is not a table, it exceeds its permit, or a column can hide withheld data.
    """
    from comity.steps.tables.arrow import check_names, column_names
    from comity.steps.tables.pandas_types import without_row_numbers
    from comity.steps.tables.parquet_batches import ParquetTable, reader_of
    from comity.steps.tables.restriction import restricted

    table = ParquetTable(file)
    names = column_names(without_row_numbers(table.schema.empty_table()))
    check_names(names)
    require_narrowed_here(permitted)
    require_within(names, table.schema, table.rows_of, permitted)
    # The groups are checked already. `restricted` only has to know that the permit withholds something.
    mode = "restrict" if permitted.obligations else permitted.mode
    cells = table.select(names)
    value = cells.whole() if isinstance(file, bytes) else reader_of(cells)
    return restricted(value, replace(permitted, mode=mode, obligations=[])).table


def require_within(
    names: Sequence[str],
    schema: Any,
    rows_of: Callable[[Sequence[str]], Iterable[Table]],
    permitted: PermittedOutput,
    declared: Declared = NOTHING,
) -> Subjects | None:
    """Check what was written against its permit and its declaration, whoever wrote it. Returns its declared subjects.

    If the permit withholds the column of a group obligation, the groups cannot be checked here. They were checked when
    the column was removed. If the permit allows the column, the table has to contain it.

    Args:
        names: the names of all columns of the table.
        schema: Arrow's schema of them; None if the format has no types and all values are texts.
        rows_of: gives all rows of some columns, in one or more tables.

    Raises:
        UnwritableError: the table has a column that is not permitted, lacks a column by which the permit asks for
            groups, has a group with too few rows, or breaks its declaration.
    """
    from comity.steps.tables.replacing import changes_in, for_table, require_replaced
    from comity.steps.tables.restriction import all_obliged, counted
    from comity.steps.tables.subjects import subjects_in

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
    belongs = [name for name in names if name in declared.belongs]
    require_declared(schema, rows_of(belongs) if belongs else [], declared)
    return subjects_in(declared.subject, names, rows_of) if declared.subject else None


def written_cells(file: OpenFile | bytes, form: str) -> object:
    """The cells of a file that the work has made, as a value that can be restricted. Cells of CSV stay texts.

    Raises:
        UnwritableError: the file is not a table.
    """
    from comity.steps.tables.arrow import column_names, described
    from comity.steps.tables.pandas_types import without_row_numbers
    from comity.steps.tables.parquet_batches import ParquetTable, reader_of

    if form == "csv" and isinstance(file, bytes):
        names = described(file, ()).names
        return described(file, names, adopted=True).some.select(names)
    table = ParquetTable(file)
    cells = table.select(column_names(without_row_numbers(table.schema.empty_table())))
    return cells.whole() if isinstance(file, bytes) else reader_of(cells)
