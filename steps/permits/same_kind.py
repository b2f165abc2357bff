"""Give a restricted table the class and the types of the original, for a store of the project.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import contextlib
import importlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from comity.node.client import PermittedOutput
from comity.protocol.spelling import with_article
from comity.protocol.value_obligations import REPLACEMENTS
from comity.steps.permits.names import replaced_names
from comity.steps.permits.obligations import NAMED_MAX, NOT_ENFORCEABLE, withholds
from comity.steps.tables.arrow import Table, check_names, is_query, is_reader, pa, pd, shows_no_value
from comity.steps.tables.data_frames import POLARS, RELATION, in_kind, kind_of_class
from comity.steps.tables.duckdb_types import is_relation, quoted
from comity.steps.tables.formats import unwritable
from comity.steps.tables.pandas_types import check_index, pandas_frame
from comity.steps.tables.seen_tables import is_columnar

_ROW: Final = "comity_row_number"
"""A column that tells which rows of a data frame stay. No store gets it."""


def can_keep(kind: type, permitted: PermittedOutput) -> bool:
    """Whether values of a class are tables that can be restricted and stay in their class."""
    return kind_of_class(kind) is not None and not no_restriction_of(kind, permitted)


def no_restriction_of(kind: type, permitted: PermittedOutput) -> str:
    """Why a table of this class cannot be restricted and stay in its class; empty if it can, or is no table."""
    known = kind_of_class(kind)
    if known == RELATION and permitted.obligations:
        return (
            "Comity cannot replace values or leave out rows in a relation of DuckDB, which belongs to its connection:"
            " return its rows as a table of pandas, polars or Arrow"
        )
    if known is None and hasattr(kind, "to_spark"):
        return "Comity cannot take anything out of a data frame of pandas on Spark: return its `to_spark()`"
    if known is None and hasattr(kind, "columns"):
        name = f"{kind.__module__}.{kind.__name__}"
        return (
            f"Comity cannot take anything out of {with_article(name)}: return a table of pandas, polars or Arrow to"
            " an IO manager that takes it"
        )
    return ""


def plain_rows(value: Any, permitted: PermittedOutput, names: Sequence[str], beyond: Sequence[str]) -> object:
    """A list of dicts, or a dict of lists, without the columns that a policy's list lacks.

    Raises:
        UnwritableError: it is another value, or the permit asks for more.
    """
    kind, gone = value.__class__, frozenset(beyond)
    if len(beyond) < len(names) and not withholds(permitted):
        if is_columnar(value):
            return {name: cells for name, cells in value.items() if name not in gone}
        if kind is list and all(type(row) is dict for row in value):
            return [{name: cell for name, cell in row.items() if str(name) not in gone} for row in value]
    # The keys of a dict may be values.
    shown = f" ({', '.join(map(repr, beyond[:NAMED_MAX]))})" if len(beyond) < len(names) else ""
    why = (
        no_restriction_of(kind, permitted)
        or f"nothing can be taken out of this {kind.__name__}: return a table"
    )
    raise unwritable(
        NOT_ENFORCEABLE, f"it has columns that its permit does not list{shown}, and {why}" if beyond else why
    )


def as_whole(value: Any, permitted: PermittedOutput) -> tuple[Any, PermittedOutput]:
    """A table in memory, and its permit. A relation gives only its columns, and rows of pandas get numbers."""
    if is_relation(value):
        return value.limit(0), permitted
    if not isinstance(value, pd.DataFrame):
        whole = value.collect() if is_query(value) else value.read_all() if is_reader(value) else value
        return whole, permitted
    frame = pd.DataFrame(value)
    if all(isinstance(name, str) and name not in frame.columns for name in frame.index.names):
        # The levels of a named index count as columns.
        frame = frame.reset_index()
    else:
        check_index(frame.index)
        frame = frame.reset_index(drop=True)
    check_names([*frame.columns, _ROW], recorded=False)
    if not permitted.allowed(frame.columns):
        raise unwritable("columns_none_permitted", "the permit allows none of the table's columns")
    numbered = replace(permitted, columns=[*permitted.columns, _ROW]) if permitted.columns else permitted
    return frame.assign(**{_ROW: range(len(frame))}), numbered


def in_class_of(value: Any, whole: Any, table: Table, permitted: PermittedOutput) -> Any:
    """The permitted part of a value, from the result of `as_whole` and the table that is left of it."""
    if is_relation(value):
        return arranged(value, {name: name for name in table.column_names})
    if isinstance(value, pd.DataFrame):
        frame = _of_pandas(whole, table, permitted)
        levels = [name for name in value.index.names if name in frame.columns]
        return _in_class(frame.set_index(levels) if levels else frame, value)
    same = set(table.column_names) - replaced_names(table.column_names, permitted)
    if isinstance(whole, pa.Table):
        for field in (whole.schema.field(name) for name in same):
            if field.type != table.schema.field(field.name).type and "dictionary" not in str(field.type):
                column = table.column(field.name).cast(field.type)
                table = table.set_column(table.column_names.index(field.name), field, column)
        return table.to_reader() if is_reader(value) else table
    made: Any = in_kind(table, POLARS)
    polars: Any = importlib.import_module("polars")
    # The type of an Enum lists values, also those of rows that are left out.
    kinds = {name: whole.schema[name] for name in same}
    made = made.cast(
        {n: kind for n, kind in kinds.items() if kind != polars.Enum or not _leaves_rows(permitted)}
    )
    return _in_class(made.lazy() if is_query(value) else made, value)


def _leaves_rows(permitted: PermittedOutput) -> bool:
    return any(each.code not in REPLACEMENTS for each in permitted.obligations)


def _of_pandas(frame: Any, table: Table, permitted: PermittedOutput) -> Any:
    """The permitted part of a data frame, from its own cells."""
    names = [name for name in table.column_names if name != _ROW]
    made = frame[names].take(table.column(_ROW).to_numpy()).reset_index(drop=True)
    replaced = replaced_names(list(frame.columns), permitted)
    hidden = [frame[name].dtype for name in frame.columns if name not in names or name in replaced]
    for name in names:
        kind = made[name].dtype
        if name in replaced:
            made[name] = _series(table, name, made[name])
        elif isinstance(kind, pd.CategoricalDtype):
            if _leaves_rows(permitted) or any(
                isinstance(each, type(kind)) and each == kind for each in hidden
            ):
                made[name] = made[name].cat.remove_unused_categories()
        elif isinstance(kind, pd.ArrowDtype) and pa.types.is_dictionary(kind.pyarrow_dtype):
            made[name] = pd.arrays.ArrowExtensionArray(table.column(name))
    made.attrs = {}
    return made


def _series(table: Table, name: str, before: Any) -> Any:
    """A replaced column. It keeps a type that only pandas has, if its values are still of that type."""
    series = pandas_frame(table.select([name]).replace_schema_metadata(None))[name]
    is_own = pd.api.types.is_extension_array_dtype(before) and not isinstance(
        before.dtype, pd.CategoricalDtype
    )
    with contextlib.suppress(pa.ArrowException, TypeError, ValueError):
        old, new = (
            str(each.type).removeprefix("large_") for each in (pa.array(before[:0]), table.column(name))
        )
        if is_own and old == new:
            return series.astype(before.dtype)
    return series


def _in_class(made: Any, value: object) -> Any:
    """A table in the class of another one, which may be a subclass of the project.

    Raises:
        UnwritableError: the class cannot be made from a table, or keeps attributes, which may hold withheld values.
    """
    kind: Any = type(value)
    if type(made) is kind:
        return made
    if not any(getattr(value, name, None) is not None for name in getattr(kind, "_metadata", ())):
        # The constructor is the project's own code.
        with contextlib.suppress(Exception):
            again: object = kind(made)
            lost = {name for name in vars(value) if name[0] != "_"}.difference(vars(again))
            if again.__class__ is kind and not lost:
                return again
    raise unwritable(
        NOT_ENFORCEABLE,
        f"Comity cannot make {with_article(kind.__name__)} with its attributes from the permitted part: return a plain"
        f" {type(made).__name__}",
    )


@shows_no_value
def arranged(value: Any, sources: Mapping[str, str | None]) -> Any:
    """A table with other names and another order of columns.

    Args:
        sources: by new column, its name in the table; None for a column without values.
    """
    if is_relation(value):
        return value.project(
            ", ".join(
                f"{'NULL' if old is None else quoted(old)} AS {quoted(new)}" for new, old in sources.items()
            )
        )
    if isinstance(value, pd.DataFrame):
        frame = value[[old for old in sources.values() if old is not None]].copy()
        frame.columns = [new for new, old in sources.items() if old is not None]
        for position, (new, old) in enumerate(sources.items()):
            if old is None:
                frame.insert(position, new, None)
        return _in_class(frame, value)
    if is_reader(value):
        return arranged(value.read_all(), sources).to_reader()
    if isinstance(value, pa.Table):
        nothing = pa.nulls(value.num_rows)
        return pa.table({new: nothing if old is None else value.column(old) for new, old in sources.items()})
    polars: Any = importlib.import_module("polars")
    columns = (
        (polars.lit(None) if old is None else polars.col(old)).alias(new) for new, old in sources.items()
    )
    return _in_class(value.select(list(columns)), value)
