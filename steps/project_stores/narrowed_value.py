"""Bring a value within its permit, in the class and the columns that its store expects.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Sized
from dataclasses import replace
from typing import Any

from comity.node.client import PermittedOutput
from comity.steps.permits.obligations import NAMED_MAX, NOT_ENFORCEABLE
from comity.steps.permits.restriction import Restricted
from comity.steps.permits.same_kind import arranged, restricted_in_kind
from comity.steps.project_stores.enforceable import Held, no_restriction_of
from comity.steps.project_stores.kept_content import KeptTable, paired
from comity.steps.project_stores.stored_table import Given, distinct_values
from comity.steps.tables.arrow import pd
from comity.steps.tables.data_frames import Wanted
from comity.steps.tables.duckdb_types import is_relation
from comity.steps.tables.formats import unwritable
from comity.steps.tables.seen_tables import columns_in, is_columnar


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
    first = held.permitted
    is_known = Wanted.of(_class_of(value), None).kind is not None
    names = columns_in(value) if is_known or first.columns else None
    beyond = [name for name in names or () if first.columns and name not in first.columns]
    if not is_known:
        value, restricted = _other_value(value, held, names, beyond)
        rows = len(value) if _class_of(value) is list else 0
        return value, Given(restricted, names, rows, had_data, is_counted=_class_of(value) is list)
    is_counted = isinstance(value, Sized) and not is_relation(value)
    restricted, rows = None, len(value) if is_counted else 0
    distinct: dict[str, int] = {}
    if held.restricts or beyond:
        if len(permitted) > 1 and (first.obligations or not _alike(permitted)):
            raise unwritable(
                "partitions_not_mapped",
                "the permit withholds rows of single partitions: make one partition at a time",
            )
        value, restricted = restricted_in_kind(value, first)
        distinct = distinct_values(restricted.table, first)
        # The step lasts as long as its run, and the table does not have to.
        restricted, rows = replace(restricted, table=None), restricted.table.num_rows
    withheld = restricted.columns_withheld if restricted is not None else ()
    kept = table_kept(withheld)
    if kept is not None:
        value = _fitted(value, kept, withheld, has_rows=bool(rows) or is_relation(value))
    return value, Given(restricted, names, rows, had_data or kept is not None, distinct, is_counted)


def _class_of(value: object) -> type:
    return type(value)


def _other_value(
    value: Any, held: Held, names: Sequence[str] | None, beyond: Sequence[str]
) -> tuple[Any, Restricted | None]:
    """A value that is no table of a known class, under a permit that at most lists columns.

    Plain rows lose the columns that are not listed, as a table does.

    Raises:
        UnwritableError: other values have such columns, or nobody can tell.
    """
    kind = _class_of(value)
    if names is None:
        if held.must_see and not held.needs_place(kind):
            raise unwritable(NOT_ENFORCEABLE, held.unseen(f"a {kind.__name__} is no table"))
        return value, None
    if not beyond:
        return value, None
    gone = frozenset(beyond)
    if len(beyond) < len(names):
        if is_columnar(value):
            return {n: cells for n, cells in value.items() if n not in gone}, Restricted(
                None, tuple(beyond), ()
            )
        if kind is list and all(type(row) is dict for row in value):
            rows = [{n: cell for n, cell in row.items() if str(n) not in gone} for row in value]
            return rows, Restricted(None, tuple(beyond), ())
    # The keys of a dict may be values.
    shown = f" ({', '.join(map(repr, beyond[:NAMED_MAX]))})" if len(beyond) < len(names) else ""
    why = (
        no_restriction_of(kind, held.permitted)
        or f"nothing can be taken out of this {kind.__name__}: return a table"
    )
    raise unwritable(NOT_ENFORCEABLE, f"it has columns that its permit does not list{shown}, and {why}")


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
    sources = paired(columns, [*names, *withheld])
    gone = [name for name in columns if name not in sources]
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
