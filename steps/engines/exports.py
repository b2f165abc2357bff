"""Notes the columns of an export's query, and searches its kept text, in the engine."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator
from typing import TypeAlias

from comity.node.client import PermittedOutput
from comity.node.client.export_schemas import ReturnedColumns
from comity.steps.enforcement.export_checks import columns_to_search, name_of
from comity.steps.enforcement.obligations import is_searched
from comity.steps.engines.engine_base import Engine

ColumnReporter: TypeAlias = Callable[[ReturnedColumns], None]


@contextlib.contextmanager
def noting(
    permitted: PermittedOutput | None, note: ColumnReporter
) -> Generator[Callable[[Engine, str], None] | None]:
    """Give the `note` of `publish` for an export, or None. The node is told afterwards, when the engine is free."""
    if permitted is None or permitted.export is None:
        yield None
        return
    notes: list[ReturnedColumns] = []
    try:
        yield lambda engine, rows: notes.append(returned_by(engine, rows, permitted))
    finally:
        for returned in notes:
            note(returned)


def returned_by(engine: Engine, rows: str, permitted: PermittedOutput) -> ReturnedColumns:
    """The columns of a query. It runs only if the node lacks the shape of a column that nobody has decided on."""
    from comity.steps.engines.column_shapes import shapes_in

    names = list(engine.columns(rows))
    undecided = permitted.columns_to_describe(names)
    return ReturnedColumns(permitted.asset, names, shapes_in(engine, rows, undecided) if undecided else [])


def has_text(engine: Engine, rows: str, permitted: PermittedOutput) -> bool:
    """Whether a search of an export would read some column of a query."""
    if not is_searched(permitted) or not engine.can_search:
        return False
    types = engine.columns(rows)
    return any(
        engine.as_text(engine.quote(name), types[name]) for name in columns_to_search(types, permitted)
    )


def search_warnings(engine: Engine, names: list[str], permitted: PermittedOutput) -> list[str]:
    """The warning for an export whose kept text an adapter cannot search."""
    if engine.can_search:
        return []
    if not columns_to_search(names, permitted):
        return []
    what = (
        f"The exported columns of {name_of(permitted)} were not scanned for PII such as email addresses and"
        " phone numbers"
    )
    return [f"{what}, because Comity does not support scanning in {engine.dialect}."]
