"""Checks a table that a step or dlt writes by itself, before and after the work. It never changes the rows.

Loaders keep nested fields in columns such as `user__email`, and nested lists in child tables such as `issues__labels`.
Both count as parts of the table. So do the copies that dlt leaves in its staging schema.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Final

from comity.node.client import CodedReason, PermittedOutput
from comity.steps.enforcement.checking import excess_of
from comity.steps.enforcement.column_names import any_case, named
from comity.steps.enforcement.export_checks import require_list
from comity.steps.enforcement.nested_fields import NESTED, allowed_paths
from comity.steps.enforcement.obligations import (
    NAMED_MAX,
    NOT_ENFORCEABLE,
    as_met,
    changes_values,
    limits,
    needs_adapter,
    withheld_groups,
    withholds,
)
from comity.steps.engines.connections import ConnectedTable, PartitionFilter
from comity.steps.engines.contents import EngineRows, children_of, measured, require_hashable
from comity.steps.engines.engine_base import HAS_ROW_SECURITY, IS_VIEW, Engine
from comity.steps.engines.postgresql_statistics import clear_statistics
from comity.steps.engines.table import TableName
from comity.steps.storage.interfaces import MeasuredVersion, with_older_rows
from comity.steps.tables.formats import UnwritableError, pluralize, unwritable

_KEPT: Final = (
    "Comity never deletes data that a step writes directly. Change the step so that it omits this data."
    " Before running the step again"
)
_BY_NAME: Final = (
    f"A table named TABLE{NESTED}NAME is treated as a child table unless it belongs to another asset. "
)


@dataclass(frozen=True, slots=True)
class TableStateBeforeStep:
    """A table before the work. The defaults stand for a table that nobody has looked at.

    Attributes:
        filled: the columns that had a value; None if any may have had one.
        load: the id of dlt's last load, if the table has such ids.
        written: the partitions of the table that the step writes.
        other_rows: the number of rows outside of them; None if nobody has counted them.
        others_fit: whether those rows were seen to meet the obligations.
    """

    has_rows: bool = True
    filled: Collection[str] | None = None
    load: str = ""
    written: Sequence[PartitionFilter] = ()
    other_rows: int | None = None
    others_fit: bool = False


def require_checkable(permitted: PermittedOutput, declared: Collection[str]) -> None:
    """Check that a look at a table could confirm its permit.

    Raises:
        UnwritableError: the permit has obligations about values, counts by a withheld column or by replaced persons,
            or withholds a column that the step has `declared`.
    """
    require_list(permitted, list(declared))
    cure = "Give Comity a comity.Query or a DataFrame to write instead"
    if changes_values(permitted) or withheld_groups(permitted):
        asked = "; ".join(term.in_words() for term in permitted.obligations)
        why = (
            "The step writes its table directly, and Comity cannot verify these obligations by inspecting"
            f" the table: {asked}"
        )
        raise unwritable(NOT_ENFORCEABLE, f"{why}.", f"{cure}.", asset=permitted.asset)
    allowed = permitted.allowed(declared)
    if beyond := ", ".join([repr(name) for name in declared if name not in allowed][:NAMED_MAX]):
        why = (
            "The step writes its table directly and declares columns that the permit does not allow:"
            f" {beyond}"
        )
        raise unwritable(
            NOT_ENFORCEABLE, f"{why}.", f"{cure}, or remove those columns.", asset=permitted.asset
        )


def look_before(
    target: ConnectedTable,
    permitted: PermittedOutput,
    parts: Mapping[str, PartitionFilter],
    others: Iterable[str] = (),
    also: Iterable[PartitionFilter] = (),
) -> TableStateBeforeStep:
    """Check the table that exists.

    Args:
        others: the tables of other assets, without their schemas. They are not child tables, whatever their names.
        also: further partitions that the step writes, which get looks of their own.

    Raises:
        UnwritableError: it has more than the permit allows.
        EngineFailedError: the engine fails.
    """
    engine, written = target.engine, [*parts.values(), *also]
    with _reading(target, permitted):
        if (name := engine.find_table(target.name)) is None:
            return TableStateBeforeStep(has_rows=False, written=written, other_rows=0, others_fit=True)
        _, filled = _check_tables(target, name, permitted, parts, others, only_filled=True)
        children = () if any(parts.values()) else children_of(engine, name).values()
        row_sets = (*map(target.rows, parts.values()), *children)
        has_rows = any(map(engine.has_rows, row_sets))
        before = TableStateBeforeStep(has_rows, filled, _load_id(engine, target.sql, "max"), written)
        if not all(written):
            return before
        outside = target.outside(written, target.sql)
        fits = _excess_rows(engine, name, outside, permitted) is None
        return replace(before, other_rows=engine.count(outside), others_fit=fits)


def look_after(
    target: ConnectedTable,
    permitted: PermittedOutput,
    parts: Mapping[str, PartitionFilter],
    subject: str,
    before: TableStateBeforeStep,
    others: Iterable[str] = (),
) -> dict[str, MeasuredVersion]:
    """The content of each partition. If no column tells partitions apart, each has only the columns of the table.

    Raises:
        UnwritableError: there is no such table, or it has more than the permit allows.
        EngineFailedError: the engine fails.
    """
    engine = target.engine
    require_checkable(permitted, ())
    with _reading(target, permitted):
        if (name := engine.find_table(target.name)) is None:
            problem = f"Cannot find {target}, so Comity cannot verify what the step wrote or where."
            raise unwritable(NOT_ENFORCEABLE, problem, "Specify the table that the step actually writes.")
        children = children_of(engine, name)

        def content_of(partition: str) -> MeasuredVersion:
            belongs = parts[partition]
            hashes = target.table.digest and bool(belongs or not partition)
            nested = None if belongs else children
            return measured(engine, target.rows(belongs), is_applied=False, hashes=hashes, children=nested)

        contents = {key: content_of(key) for key in parts}
        stored, columns = _check_tables(target, name, permitted, parts, others)
        _require_new_rows_seen(target, name, permitted, parts, before)
        if (
            limits(permitted)
            and not engine.has_snapshots
            and contents != {key: content_of(key) for key in parts}
        ):
            problem = (
                f"Comity detected a change to {target} while checking it. Make sure that only one step"
                " writes to the table at a time."
            )
            raise unwritable(NOT_ENFORCEABLE, problem)
        older = [column for column in columns if before.filled is None or column in before.filled]
        versions: dict[str, MeasuredVersion] = {}
        for partition, belongs in parts.items():
            rows, is_own, content = target.rows(belongs), bool(belongs) or not partition, contents[partition]
            # Only the ids of dlt's loads show that all old rows are gone.
            keeps_rows = before.has_rows and (not before.load or _load_id(engine, rows, "min") <= before.load)
            content = replace(
                content,
                rows=content.rows if is_own else 0,
                columns=columns,
                older_columns=older if keeps_rows else (),
                dataset=engine.dataset(name),
                subjects=EngineRows(engine, rows, "written").subjects(subject) if subject else None,
            )
            versions[partition] = with_older_rows(content, kept=keeps_rows)
    for table in stored:
        target.warn(*clear_statistics(table.source, table, permitted))
    return versions


def _require_new_rows_seen(
    target: ConnectedTable,
    name: TableName,
    permitted: PermittedOutput,
    parts: Mapping[str, PartitionFilter],
    before: TableStateBeforeStep,
) -> None:
    """Refuse signs that the step has written outside of its partitions. Other runs may write theirs meanwhile.

    One sign is an empty partition while the rows outside have become more. The other is that those rows break an
    obligation, if a partition is empty or if they met the obligations before.
    """
    engine, written = target.engine, before.written or list(parts.values())
    if not all(written):
        return
    outside = target.outside(written, target.sql)
    empty = [key for key, belongs in parts.items() if not engine.has_rows(target.rows(belongs))]
    check = f"that the partition key matches the values in {', '.join(map(repr, written[0]))}"
    if empty and (count := engine.count(outside)):
        unseen = f"Partition {empty[0]} has no rows in {target}"
        added = 0 if before.other_rows is None else count - before.other_rows
        if added > 0:
            message = f"{unseen}, but {pluralize(added, 'row')} appeared outside this run's partitions."
            raise unwritable("partitions_not_mapped", message, f"Check {check}.", rows=added)
        target.warn(f"{unseen}. If you expected rows, check {check}.")
    # Partitions from before a rule may break it until they are written again.
    must_fit = bool(empty) or before.others_fit
    if must_fit and (problem := _excess_rows(engine, name, outside, permitted)):
        raise _refusal(problem, f"These rows are outside this run's partitions. Check {check}.")


def _reading(target: ConnectedTable, permitted: PermittedOutput) -> AbstractContextManager[None]:
    """A transaction for one look, unless the permit needs a digest or a check that this table cannot have."""
    engine = target.engine
    require_hashable(target, permitted)
    if not engine.can_restrict and needs_adapter(permitted):
        problem = (
            f"The permit restricts {target}, but Comity cannot verify such restrictions in {engine.dialect}."
        )
        raise unwritable(NOT_ENFORCEABLE, problem, "Return a DataFrame instead.", asset=permitted.asset)
    return engine.reading(f"Cannot read {target}", hides=withholds(permitted))


def _load_id(engine: Engine, rows: str, which: str) -> str:
    """The least or the greatest id of dlt's loads, which are times. It is empty for a row without an id."""
    if engine.can_restrict and (names := named(engine.columns(rows), "_dlt_load_id")):
        text = f"coalesce({engine.cast(engine.quote(names[0]), 'text')}, '')"
        return str(engine.run(f"select {which}({text}) from {rows} comity_rows")[0][0] or "")
    return ""


def _with_children(engine: Engine, name: TableName, others: Iterable[str]) -> Iterator[tuple[str, TableName]]:
    """Yield a table and each table whose name makes it a child of it, each with its path."""
    yield "", name
    begins, children = name[-1] + NESTED, children_of(engine, name)
    alike = sorted(table for table in engine.beside(name) if table.startswith(begins))
    assets = (other for other in map(any_case, others if alike else ()) if other.startswith(any_case(begins)))
    taken = tuple(other + NESTED for other in assets)
    for table in alike:
        if (path := table.removeprefix(begins)) in children or not any_case(table + NESTED).startswith(taken):
            yield path, (*name[:-1], table)


def _check_tables(
    target: ConnectedTable,
    name: TableName,
    permitted: PermittedOutput,
    parts: Mapping[str, PartitionFilter],
    others: Iterable[str],
    *,
    only_filled: bool = False,
) -> tuple[list[_WrittenRows], list[str]]:
    """Check all parts of a table. Returns them, and the columns for the record, or only those that have a value."""
    engine, columns = target.engine, list[str]()
    children, tables = children_of(engine, name), list(_with_children(engine, name, others))
    if limits(permitted) and len(name) > 1 and named(engine.beside(name), "_dlt_loads"):
        staged = engine.find_table((*name[:-2], name[-2] + engine.unquoted("_staging"), name[-1]))
        if staged:
            paths = ("", *children_of(engine, staged))
            tables += [(path, table) for path, table in _with_children(engine, staged, ()) if path in paths]
    stored = [_WrittenRows(engine, table, path) for path, table in tables]
    for rows in stored:
        if problem := excess_of(rows, as_met(permitted)):
            hint = "" if rows.path in ("", *children) else _BY_NAME
            raise _refusal(problem, hint + _column_cure(stored, permitted))
        if rows.table[:-1] == name[:-1] and rows.path in ("", *children):
            recorded = rows.allowed_columns(permitted)
            columns += map(recorded.__getitem__, rows.filled(list(recorded)) if only_filled else recorded)
    for belongs in parts.values():
        where = f" where {target.where(belongs, target.sql)}" if belongs else ""
        if problem := _excess_rows(engine, name, target.rows(belongs), permitted):
            raise _refusal(
                problem,
                f"{_KEPT}, delete the offending rows, or delete all rows with: delete from"
                f" {target.sql}{where}",
            )
    return stored, list(dict.fromkeys(filter(None, columns)))


def _excess_rows(
    engine: Engine, name: TableName, rows: str, permitted: PermittedOutput
) -> CodedReason | None:
    """The obligation that some rows of a table break."""
    if not permitted.obligations:
        return None
    if _why_hidden(engine, name) == "row-level":
        problem = f"Row-level security may prevent Comity from checking some rows of {engine.named(name)}."
        raise unwritable(NOT_ENFORCEABLE, f"{problem} Use a connection that can see all rows.")
    return excess_of(_WrittenRows(engine, name, "", rows), permitted) if engine.has_rows(rows) else None


def _refusal(problem: CodedReason, cure: str) -> UnwritableError:
    """The error for data that stay in their table. The codes of staged data would say that they are discarded."""
    code = "column_not_permitted" if problem.code.startswith("staged_") else problem.code
    return unwritable(code, problem.message, cure, **problem.parameters)


class _WrittenRows(EngineRows):
    """The rows of a table, or of the child table at a path. Their columns are named as loaders name nested fields."""

    def __init__(self, engine: Engine, table: TableName, path: str, rows: str = "") -> None:
        super().__init__(engine, rows or engine.named(table), "written", f"Table {engine.named(table)}")
        self.table, self.path = table, path

    def filled(self, names: Sequence[str]) -> list[str]:
        return list(names) if names and _why_hidden(self.engine, self.table) else super().filled(names)

    def allowed_columns(self, permitted: PermittedOutput) -> dict[str, str]:
        return allowed_paths(self.names, self.path, permitted, self.folded)


def _column_cure(stored: Iterable[_WrittenRows], permitted: PermittedOutput) -> str:
    """Name all columns whose values have to go, and the statements that remove them."""
    places, statements = list[str](), list[str]()
    for rows in stored:
        if columns := rows.to_empty(permitted):
            places.append(f"{', '.join(map(repr, columns[:NAMED_MAX]))} in {rows.source}")
            statements.append(_emptying_statement(rows.engine, rows.table, columns))
    cure = (
        f"Affected columns: {'; '.join(places)}. {_KEPT}, clear these columns with: {'; '.join(statements)}"
    )
    return cure if places else ""


def _why_hidden(engine: Engine, table: TableName) -> str:
    """Why a column that shows no value may have some: a view may get them at any time, and rights may hide rows."""
    obstacle = engine.obstacle(table) if engine.can_restrict else ""
    if obstacle.startswith(IS_VIEW):
        return "view"
    return "row-level" if obstacle.startswith(HAS_ROW_SECURITY) else ""


def _emptying_statement(engine: Engine, table: TableName, columns: Collection[str]) -> str:
    """The statement that removes the values of some columns. The columns stay, because dlt expects them."""
    name = engine.named(table)
    if kind := _why_hidden(engine, table):
        drops = ", ".join(f"drop column {engine.quote(column)}" for column in columns)
        return f"drop view {name}" if kind == "view" else f"alter table {name} {drops}"
    if engine.dialect == "spark" or not engine.required(table).isdisjoint(columns):
        return f"truncate table {name}"
    return f"update {name} set {', '.join(f'{engine.quote(column)} = null' for column in columns)}"
