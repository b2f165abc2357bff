"""Replaces the rows of a table by the permitted rows of a query, in one transaction of its engine.

The table itself stays, and with it the rights, views and indexes of its readers. Only permitted rows are ever in it.
The node records the version after the commit. If that fails, governed steps refuse the table until it is written again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from comity.node.client import PermittedOutput
from comity.steps.enforcement.checking import require_within
from comity.steps.enforcement.column_names import allowed_names, any_case, as_permitted, replaced_names
from comity.steps.enforcement.export_checks import require_no_findings
from comity.steps.enforcement.obligations import (
    NAMED_MAX,
    NOT_ENFORCEABLE,
    needs_adapter,
    require_known,
    withholds,
)
from comity.steps.engines.connections import ConnectedTable, PartitionFilter
from comity.steps.engines.contents import EngineRows, measured, require_hashable
from comity.steps.engines.engine_base import Engine
from comity.steps.engines.exports import has_text, search_warnings
from comity.steps.engines.postgresql_statistics import clear_statistics
from comity.steps.engines.query_parsing import as_rows
from comity.steps.engines.restricting import RestrictedQuery, restrict_query, withheld_report
from comity.steps.engines.table import Query, TableName
from comity.steps.storage.interfaces import MeasuredVersion
from comity.steps.tables.formats import UnwritableError, pluralize, unwritable

if TYPE_CHECKING:
    from comity.steps.enforcement.restriction import RestrictedTable

_WHOLE = PermittedOutput("", "", "execute", [], all_columns=True)
"""Stands for the permit of an asset that no policy covers."""


@dataclass(frozen=True, slots=True)
class PublishResult:
    """The content of each partition that was replaced, and what was withheld. Both are empty without a permit."""

    contents: Mapping[str, MeasuredVersion]
    restricted: RestrictedTable | None = None


def require_publishable(
    target: ConnectedTable, permitted: PermittedOutput | None, parts: Mapping[str, PartitionFilter]
) -> None:
    """Check all that is known before there is a query.

    Args:
        parts: the rows of each partition that is to be replaced. An asset without partitions has one empty name.

    Raises:
        UnwritableError: the permit cannot be applied in this engine, or the table cannot be replaced.
        EngineFailedError: the engine fails.
    """
    with target.engine.reading(f"Cannot inspect {target}"):
        _replaceable_table(target, permitted or _WHOLE, parts)


def publish(
    target: ConnectedTable,
    query: Query,
    permitted: PermittedOutput | None,
    parts: Mapping[str, PartitionFilter],
    subject: str = "",
    note: Callable[[Engine, str], None] | None = None,
) -> PublishResult:
    """Replace the rows of some partitions. After an error, the table is as it was.

    Args:
        permitted: the permit of each of these partitions; None if no policy covers the asset.
        subject: the column that names the person whom a row is about.
        note: gets the engine and the rows of the query, before any permit is applied to them.

    Raises:
        UnwritableError: as `require_publishable`, or the query does not fit the permit, the table or the partitions.
        EngineFailedError: the engine fails.
    """
    engine, permit = target.engine, permitted or _WHOLE
    rows = as_rows(engine, query.sql)
    failing = (
        f"A database error occurred, so {target} is unchanged (unless the connection was lost during the"
        " commit)"
    )
    with engine.shielded(failing), engine.transaction(writes=True):
        engine.lock(target.name)
        name = _replaceable_table(target, permit, parts)
        permit = _permit_for(engine, rows, permit, note, failing)
        with engine.shielded(failing, hides=withholds(permit)):
            if name is not None:
                # Without rows, the same steps give the types of the result.
                empty = restrict_query(engine, f"(select * from {rows} comity_rows where 1 = 0)", permit)
                _require_fit(target, name, empty)
            part = restrict_query(engine, rows, permit, replaces=target.sql if name else "")
            if not engine.can_restrict and part.withheld:
                raise _unsupported(engine, f"The permit does not allow column {min(part.withheld)!r}")
            # A query may give other rows each time, so a search needs them in a table, too.
            is_checked = (
                permit.obligations or subject or any(parts.values()) or has_text(engine, rows, permit)
            )
            staged = _staged(target, name, part, is_checked=bool(is_checked))
            checked = EngineRows(engine, staged, "restricted", "The query result")
            columns = require_within(checked, permit)
            require_no_findings(checked.findings(permit), permit)
            where = _partitions_condition(target, staged, permit, parts)
            subjects = {
                partition: EngineRows(engine, target.rows(belongs, staged), "restricted").subjects(subject)
                for partition, belongs in (parts.items() if subject and permitted else ())
            }
            removed = part.rows_removed(staged)
            if name is None:
                engine.create(target.name, f"select * from {staged} comity_rows")
            else:
                engine.replace(name, list(checked.types), staged, where)
            if permitted is None:
                return PublishResult({})
            dataset = engine.dataset(name or engine.find_table(target.name) or target.name)
            contents = {
                partition: replace(
                    measured(engine, target.rows(belongs), is_applied=True, hashes=target.table.digest),
                    columns=columns,
                    subjects=subjects.get(partition),
                    dataset=dataset,
                )
                for partition, belongs in parts.items()
            }
    target.warn(*clear_statistics(target.sql, checked, permit), *search_warnings(engine, columns, permit))
    return PublishResult(contents, withheld_report(part.withheld, removed, permit))


def _permit_for(
    engine: Engine,
    rows: str,
    permit: PermittedOutput,
    note: Callable[[Engine, str], None] | None,
    failing: str,
) -> PermittedOutput:
    """Note the columns of a query, and follow the classes through its SQL. `failing` words an error of the engine."""
    # Steps without a query need nothing that follows SQL.
    from comity.steps.engines.lost_classes import permit_for_query

    with engine.shielded("The database rejected the query"):
        # No row is read yet, so the engine may name a mistake in the statement.
        engine.columns(rows)
    if note is not None:
        with engine.shielded(failing, hides=True):
            note(engine, rows)
    with engine.shielded("The database rejected the query"):
        return permit_for_query(engine, rows, permit)


def _replaceable_table(
    target: ConnectedTable, permitted: PermittedOutput, parts: Mapping[str, PartitionFilter]
) -> TableName | None:
    """The whole name of the table, if it exists. Raises as `require_publishable`."""
    engine = target.engine
    require_known(permitted.obligations)
    if permitted is not _WHOLE:
        require_hashable(target, permitted)
    if not engine.can_restrict and needs_adapter(permitted):
        raise _unsupported(engine, "The permit withholds some of the table's data")
    if any(partition and not belongs for partition, belongs in parts.items()):
        problem = (
            f"Each partition replaces only its own rows in {target}, so a partition column is required."
            " Specify it in `partition_column`."
        )
        raise unwritable("partitions_not_mapped", problem)
    if lacking := engine.lacking(target.name):
        raise unwritable("table_not_replaceable", f"To write to {target}, the connection needs {lacking}.")
    name = engine.find_table(target.name)
    if name is not None and (why := engine.obstacle(name)):
        raise unwritable(
            "table_not_replaceable", f"Comity cannot replace the rows in {target}, because {why}."
        )
    return name


def _unsupported(engine: Engine, why: str) -> UnwritableError:
    text = (
        f"{why}, but Comity cannot restrict queries in {engine.dialect}. Return a DataFrame, or use a"
        " different database."
    )
    return unwritable(NOT_ENFORCEABLE, text)


def _require_fit(target: ConnectedTable, name: TableName, part: RestrictedQuery) -> None:
    """Check that the table takes the permitted rows as they are. Withheld columns get missing values."""
    engine = target.engine
    old, new = engine.columns(target.sql), engine.columns(f"({part.select()})")
    sources = dict(zip(old, as_permitted(list(old), part.names, engine.folded), strict=True))
    cure = (
        "Change the query, or change the table with ALTER TABLE. Alternatively, run `DROP TABLE"
        f" {target.sql}` and materialize the asset again, but note that dropping the table also removes its"
        " grants and invalidates the views that depend on it."
    )
    lacks = [column for column, source in sources.items() if source not in part.names]
    adds = [column for column in new if column not in sources.values()]
    if lacks or adds:
        problem = " and ".join(
            f"{what} {_listed(some)}" for what, some in (("is missing", lacks), ("adds", adds)) if some
        )
        raise unwritable(
            "columns_changed", f"The query's columns do not match {target}: the query {problem}. {cure}"
        )
    labelled = engine.without_labels(target.sql)
    for column, source in sources.items():
        if column in labelled and new.get(source) != old[column]:
            problem = (
                f"Column {column!r} in {target} has an enumerated type, but the new rows use a different type"
            )
            raise unwritable("columns_changed", f"{problem}. {cure}")
        if source in new and not _fits(engine, new[source], old[column]):
            problem = (
                f"Column {column!r} has type {old[column]} in {target}, but type {new[source]} in the new"
                " rows"
            )
            raise unwritable("columns_changed", f"{problem}. {cure}")
    required = engine.required(name) if part.withheld else set[str]()
    if strict := [
        column for column, source in sources.items() if source in part.withheld and column in required
    ]:
        allow = f"ALTER TABLE {target.sql} ALTER COLUMN {engine.quote(strict[0])} DROP NOT NULL"
        problem = f"The permit withholds {_listed(strict)}, which {target} declares as NOT NULL."
        raise unwritable(
            "columns_changed", f"{problem} Drop the constraint first, for example with `{allow}`."
        )


def _fits(engine: Engine, new: str, old: str) -> bool:
    """Whether the types are equal, both texts, or both whole numbers. Engines refuse such values if too long."""
    return new == old or (engine.kind(new) == engine.kind(old) and engine.kind(new) in ("text", "whole"))


def _staged(
    target: ConnectedTable, name: TableName | None, part: RestrictedQuery, *, is_checked: bool
) -> str:
    """The permitted rows, with the columns of the table that exists. A check needs them in a temporary table."""
    engine, query = target.engine, part.select()
    if name is not None:
        old = engine.columns(target.sql)
        sources = as_permitted(list(old), part.names, engine.folded)
        listed = (
            f"{f'cast(null as {kind})' if source in part.withheld else engine.quote(source)} as {engine.quote(column)}"
            for (column, kind), source in zip(old.items(), sources, strict=True)
        )
        query = f"select {', '.join(listed)} from ({query}) comity_rows"
        is_checked |= any(source in part.withheld for source in sources)
    if part.is_staged:
        return f"({query})"
    return engine.temporary(query) if is_checked or engine.needs_staging(name, query) else f"({query})"


def _partitions_condition(
    target: ConnectedTable, staged: str, permitted: PermittedOutput, parts: Mapping[str, PartitionFilter]
) -> str:
    """The condition for the rows that are replaced; empty for all. Raises: UnwritableError: a new row breaks it."""
    engine, named = target.engine, {any_case(name) for belongs in parts.values() for name in belongs}
    if not named:
        return ""
    names = list(engine.columns(staged))
    kept = set(allowed_names(names, permitted, engine.folded)) - replaced_names(names, permitted)
    if lost := [name for name in names if any_case(name) in named and name not in kept]:
        name = lost[0]
        why = f"The permit withholds or masks the partition column {name!r}. Partition by a different column."
        raise unwritable(NOT_ENFORCEABLE, why)
    if outside := engine.count(target.outside(parts.values(), staged)):
        why = (
            f"Found {pluralize(outside, 'row')} outside this run's partitions, based on the values of"
            f" {_listed(sorted(named))}."
        )
        raise unwritable("staged_rows_of_another_partition", why, rows=outside)
    return " or ".join(f"({target.where(belongs, staged)})" for belongs in parts.values())


def _listed(names: Collection[str]) -> str:
    return ", ".join(map(repr, list(names)[:NAMED_MAX]))
