"""Bring a value within its permit, in the class and the columns that its store expects.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Sized
from dataclasses import replace
from typing import Any

from comity.node.client import PermittedOutput
from comity.steps.permits.names import any_case, as_permitted
from comity.steps.permits.obligations import NAMED_MAX, NOT_ENFORCEABLE
from comity.steps.permits.restriction import restricted
from comity.steps.permits.same_kind import arranged
from comity.steps.project_stores.enforceable import Held
from comity.steps.project_stores.kept_content import KeptTable
from comity.steps.project_stores.stored_table import Given, distinct_values
from comity.steps.tables.arrow import pd
from comity.steps.tables.data_frames import Wanted
from comity.steps.tables.duckdb_types import is_relation
from comity.steps.tables.formats import unwritable
from comity.steps.tables.seen_tables import columns_in


def narrowed(
    value: Any,
    permitted: Sequence[PermittedOutput],
    held: Held,
    table_kept: Callable[[Sequence[str]], KeptTable | None],
    *,
    had_data: bool,
) -> tuple[Any, Given]:
    """The part of a value that may be stored, and its description. A value that may be stored whole stays the same.

    Args:
        table_kept: gives the table that the store has, if new rows must fit it. It gets the withheld columns.
        had_data: as in `Given`.

    Raises:
        UnwritableError: the value cannot be held to the permit, the permit differs by partition, or the table that
            exists has other columns.
    """
    first, kind = held.permitted, value.__class__
    is_known = Wanted.of(kind, None).kind is not None
    names = columns_in(value) if is_known or first.columns else None
    if names is None and held.must_see and not held.needs_place(kind):
        raise unwritable(NOT_ENFORCEABLE, held.unseen(f"a {kind.__name__} is no table"))
    is_counted = isinstance(value, Sized) and not is_relation(value) if is_known else kind is list
    given = Given(None, names, len(value) if is_counted else 0, had_data, is_counted=is_counted)
    part = restricted(value, first, keeps_class=True)
    if part.value is not value or part.table is not None:
        # The step lasts as long as its run, and the table does not have to.
        value, given = part.value, replace(given, restricted=replace(part, table=None, value=None))
    if part.table is not None:
        if len(permitted) > 1 and (first.obligations or not _alike(permitted)):
            message = "the permit withholds rows of single partitions: make one partition at a time"
            raise unwritable("partitions_not_mapped", message)
        given = replace(given, rows=part.table.num_rows, distinct=distinct_values(part.table, first))
    kept = table_kept(part.columns_withheld) if is_known else None
    if kept is None:
        return value, given
    fitted = _fitted(value, kept, part.columns_withheld, has_rows=bool(given.rows) or is_relation(value))
    return fitted, replace(given, had_data=True)


def _alike(permitted: Sequence[PermittedOutput]) -> bool:
    return (
        len({(each.mode, tuple(each.columns), each.all_columns, each.withheld_keys) for each in permitted})
        == 1
    )


def _fitted(value: Any, kept: KeptTable, withheld: Sequence[str], *, has_rows: bool) -> Any:
    """The table with the columns of the one that exists, in their order. Withheld ones have no values."""
    names = list(map(str, value.columns)) if isinstance(value, pd.DataFrame) else columns_in(value) or []
    levels = set(columns_in(value) or ()).difference(names)
    columns = [name for name in kept.columns if name not in levels]
    if columns == names:
        return value
    made = [*names, *withheld]
    sources = dict(zip(columns, as_permitted(columns, made, any_case), strict=True))
    gone = [name for name, source in sources.items() if source not in made]
    new = [name for name in names if name not in sources.values()]
    if gone or new:
        if kept.may_differ:
            return value
        differs = (("lacks", gone), ("adds", new))
        parts = [f"{what} {', '.join(map(repr, names[:NAMED_MAX]))}" for what, names in differs if names]
        raise unwritable(
            "columns_changed",
            f"the new table {' and '.join(parts)}, compared with the one in the database: return the same columns, or"
            " change that table first",
        )
    if has_rows and (
        required := [name for name, source in sources.items() if source in withheld and name in kept.required]
    ):
        raise unwritable(
            "columns_changed",
            f"the permit withholds {', '.join(map(repr, required[:NAMED_MAX]))}, and the table in the database declares"
            f" that NOT NULL. Allow missing values first (ALTER TABLE {kept.name} ALTER COLUMN {required[0]} DROP NOT"
            " NULL), or use GovernedDuckDBIOManager",
        )
    return arranged(value, {name: None if source in withheld else source for name, source in sources.items()})
