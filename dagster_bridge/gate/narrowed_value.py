"""Bring a value within its permit, in the kind of table that its IO manager expects.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import dagster as dg

from comity.dagster_bridge.dagster_facts.internals import StepExecutionContext
from comity.dagster_bridge.dagster_facts.project_managers import KeptTable, is_database, table_kept
from comity.dagster_bridge.gate.kept_content import paired
from comity.dagster_bridge.tables.arrow import (
    Table,
    arrow_table,
    column_names,
    gives_table,
    names_of,
    pa,
    unwritable,
)
from comity.dagster_bridge.tables.data_frames import in_kind, kind_of
from comity.dagster_bridge.tables.restriction import Restricted, restrict
from comity.node.client import PermittedOutput

_SHOWN: Final = 8
"""Most columns that an error names."""


def narrowed(
    context: StepExecutionContext,
    manager: object,
    output: dg.Output[Any],
    permitted: Sequence[PermittedOutput],
) -> tuple[Any, Restricted | None]:
    """The part of a value that may be stored, and what was withheld. A value that may be stored whole stays the same.

    Raises:
        UnwritableError: the permit withholds something of a value that is no table, or differs by partition; or the
            table that exists has other columns.
    """
    value, first, kind = output.value, permitted[0], kind_of(output.value)
    restricts = first.mode == "restrict" or bool(first.obligations)
    if not gives_table(value):
        if restricts:
            raise unwritable(
                "restriction_not_enforceable",
                f"a {type(value).__name__} is no table, so nothing can be taken out of it: return a table",
            )
        return value, None
    columns = set(first.columns)
    restricts = restricts or (bool(columns or not first.all_columns) and not names_of(value) <= columns)
    if restricts and len(permitted) > 1 and (first.obligations or not _alike(permitted)):
        raise unwritable(
            "partitions_not_mapped",
            "the permit withholds rows of single partitions: make one partition at a time",
        )
    restricted = restrict(value, first) if restricts else None
    withheld = restricted.columns_withheld if restricted is not None else ()
    if not withheld and not is_database(manager):
        return (value if restricted is None else in_kind(restricted.table, kind)), restricted
    kept = table_kept(manager, context, output, withheld)
    if restricted is None and (kept is None or list(kept.columns) == column_names(value)):
        return value, None
    table = restricted.table if restricted is not None else arrow_table(value)
    if kept is not None:
        table = _fitted(table, kept, withheld)
    return in_kind(table, kind), restricted


def _alike(permitted: Sequence[PermittedOutput]) -> bool:
    return (
        len({(each.mode, tuple(each.columns), each.all_columns, each.withheld_keys) for each in permitted})
        == 1
    )


def _fitted(table: Table, kept: KeptTable, withheld: Sequence[str]) -> Table:
    """The table with the columns of the one that exists, in their order. Withheld ones have no values."""
    sources = paired(kept.columns, [*table.column_names, *withheld])
    gone = [name for name in kept.columns if name not in sources]
    new = [name for name in table.column_names if name not in sources.values()]
    if gone or new:
        differs = (("lacks", gone), ("adds", new))
        parts = [f"{what} {', '.join(map(repr, names[:_SHOWN]))}" for what, names in differs if names]
        raise unwritable(
            "columns_changed",
            f"the new table {' and '.join(parts)}, compared with the one in the database: return the same columns, or"
            " change that table first",
        )
    if table.num_rows and (
        required := [name for name, source in sources.items() if source in withheld and name in kept.required]
    ):
        raise unwritable(
            "columns_changed",
            f"the permit withholds {', '.join(map(repr, required[:_SHOWN]))}, and the table in the database declares"
            f" that NOT NULL. Allow missing values first (ALTER TABLE {kept.name} ALTER COLUMN {required[0]} DROP NOT"
            " NULL), or use GovernedDuckDBIOManager",
        )
    nothing = pa.nulls(table.num_rows)
    return pa.table(
        {name: nothing if source in withheld else table.column(source) for name, source in sources.items()}
    )
