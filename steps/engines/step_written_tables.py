"""Checks a table that a step writes directly, before and after the step runs, without changing its rows.

The step may use a loading tool such as dlt. These tools store nested fields in columns such as `user__email`, and
nested lists in child tables such as `issues__labels`. The checks cover those columns and child tables, and the copies
that dlt leaves in its staging schema.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Final

from comity.libraries.phrases import format_count
from comity.node.client import CodedReason, PermittedOutput
from comity.steps.enforcement.checking import RowOrigin, find_permit_violation, require_within_permit
from comity.steps.enforcement.column_names import find_matching_columns, fold_case
from comity.steps.enforcement.export_checks import get_columns_to_scan, require_allowlist
from comity.steps.enforcement.nested_fields import NESTED_SEPARATOR, find_allowed_flattened_columns
from comity.steps.enforcement.obligations import (
    ERROR_COLUMNS_MAX,
    NOT_ENFORCEABLE,
    find_unverifiable_count_obligations,
    has_output_constraints,
    has_value_obligations,
    is_withholding_data,
    needs_restricting_engine,
    with_obligations_satisfied,
)
from comity.steps.engines.connections import ConnectedTable, PartitionFilter
from comity.steps.engines.contents import (
    EngineRows,
    find_child_tables,
    measure_rows,
    require_digest_setting_allowed,
)
from comity.steps.engines.engine_base import HAS_ROW_SECURITY, IS_VIEW, PARTIAL_LIST, Engine
from comity.steps.engines.table import TableName
from comity.steps.storage.interfaces import MeasuredVersion, mark_older_rows
from comity.steps.tables.formats import UnwritableError, build_unwritable_error

_DATA_NOT_DELETED_NOTICE: Final = (
    "Comity never deletes data that a step writes directly. Change the step so that it omits this data."
    " Before running the step again"
)
_CHILD_TABLE_HINT: Final = (
    f"A table named TABLE{NESTED_SEPARATOR}NAME is treated as a child table unless it belongs to another"
    " asset. "
)


@dataclass(frozen=True, slots=True)
class TableStateBeforeStep:
    """The state of a table before a step wrote to it. The defaults describe a table that wasn't inspected.

    Attributes:
        non_empty_columns: The columns that had a non-null value, or `None` if that is unknown.
        last_load_id: The ID of the latest load, if the loading tool dlt has stored load IDs in the table.
        written: The partitions of the table that the step writes.
        other_rows: The number of rows outside those partitions, or `None` if they weren't counted.
        other_rows_comply: Whether the rows outside those partitions were found to meet the permit's obligations.
    """

    has_rows: bool = True
    non_empty_columns: Collection[str] | None = None
    last_load_id: str = ""
    written: Sequence[PartitionFilter] = ()
    other_rows: int | None = None
    other_rows_comply: bool = False


def require_checkable(permitted: PermittedOutput, declared: Collection[str]) -> None:
    """Check that Comity can verify a permit just by inspecting a table that the step writes directly.

    Verification is impossible in any of these cases:

    - The permit has masks or row filters.
    - A minimum group size or count depends on a withheld column, or on masked person IDs.
    - The permit withholds a column that the step has declared.

    Raises:
        `UnwritableError`: in any of those cases.
    """
    require_allowlist(permitted, list(declared))
    fix = "Give Comity a comity.Query or a DataFrame to write instead"
    if has_value_obligations(permitted) or find_unverifiable_count_obligations(permitted):
        obligations_text = "; ".join(obligation.describe() for obligation in permitted.obligations)
        reason = (
            "The step writes its table directly, and Comity cannot verify these obligations by inspecting"
            f" the table: {obligations_text}"
        )
        raise build_unwritable_error(NOT_ENFORCEABLE, f"{reason}.", f"{fix}.", asset=permitted.asset)
    allowed = permitted.filter_allowed_columns(declared)
    if disallowed := ", ".join([repr(name) for name in declared if name not in allowed][:ERROR_COLUMNS_MAX]):
        reason = (
            "The step writes its table directly and declares columns that the permit does not allow:"
            f" {disallowed}"
        )
        raise build_unwritable_error(
            NOT_ENFORCEABLE, f"{reason}.", f"{fix}, or remove those columns.", asset=permitted.asset
        )


def inspect_table_before_step(
    target: ConnectedTable,
    permitted: PermittedOutput,
    partitions: Mapping[str, PartitionFilter],
    others: Iterable[str] = (),
    extra_partitions: Iterable[PartitionFilter] = (),
) -> TableStateBeforeStep:
    """Check the existing table against the permit before the step runs, and return the table's state.

    Child tables are checked too. These are the tables, such as `issues__labels`, in which loading tools store nested
    lists.

    Args:
        others: The table names of other assets, without their schemas. They are never treated as child tables, even if
            their names suggest it.
        extra_partitions: Additional partitions that the step writes, which are inspected separately.

    Raises:
        `UnwritableError`: if the table contains more than the permit allows.
        `EngineFailedError`: if the engine fails.
    """
    engine = target.engine
    written = [*partitions.values(), *extra_partitions]
    with _open_inspection_transaction(target, permitted):
        if (name := engine.find_table(target.name)) is None:
            return TableStateBeforeStep(has_rows=False, written=written, other_rows=0, other_rows_comply=True)
        _, non_empty = _check_table_and_children(
            target, name, permitted, partitions, others, only_non_empty=True
        )
        children = () if any(partitions.values()) else find_child_tables(engine, name).values()
        row_sets = (*map(target.build_partition_subquery, partitions.values()), *children)
        has_rows = any(map(engine.has_rows, row_sets))
        before = TableStateBeforeStep(
            has_rows, non_empty, _query_dlt_load_id(engine, target.sql, "max"), written
        )
        if not all(written):
            return before
        outside = target.build_other_rows_subquery(written, target.sql)
        complies = _find_row_violation(engine, name, outside, permitted) is None
        return replace(before, other_rows=engine.count_rows(outside), other_rows_comply=complies)


def inspect_table_after_step(
    target: ConnectedTable,
    permitted: PermittedOutput,
    partitions: Mapping[str, PartitionFilter],
    subject: str,
    before: TableStateBeforeStep,
    others: Iterable[str] = (),
) -> dict[str, MeasuredVersion]:
    """Check the table against the permit after the step has run, and return the hashed content of each partition.

    If a partitioned table has no partition column, its partitions can't be hashed separately. The result for each
    partition then lists the table's columns, but has no digest or row count.

    Raises:
        `UnwritableError`: if the table doesn't exist, or contains more than the permit allows.
        `EngineFailedError`: if the engine fails.
    """
    from comity.steps.engines.postgresql_statistics import clear_statistics

    engine = target.engine
    require_checkable(permitted, ())
    with _open_inspection_transaction(target, permitted):
        if (name := engine.find_table(target.name)) is None:
            problem = f"Cannot find {target}, so Comity cannot verify what the step wrote or where."
            raise build_unwritable_error(
                NOT_ENFORCEABLE, problem, "Specify the table that the step actually writes."
            )
        children = find_child_tables(engine, name)
        contents = _measure_partitions(target, partitions, children)
        stored, columns = _check_table_and_children(target, name, permitted, partitions, others)
        _reject_writes_outside_partitions(target, name, permitted, partitions, before)
        if (
            has_output_constraints(permitted)
            and not engine.has_snapshots
            and contents != _measure_partitions(target, partitions, children)
        ):
            problem = (
                f"Comity detected a change to {target} while checking it. Make sure that only one step"
                " writes to the table at a time."
            )
            raise build_unwritable_error(NOT_ENFORCEABLE, problem)
        older = [
            column
            for column in columns
            if before.non_empty_columns is None or column in before.non_empty_columns
        ]
        versions: dict[str, MeasuredVersion] = {}
        obstacle = _find_hidden_rows_reason(engine, name)
        for partition, partition_filter in partitions.items():
            rows = target.build_partition_subquery(partition_filter)
            is_own = bool(partition_filter) or not partition
            content = contents[partition]
            # Only dlt's load IDs can prove that all of the old rows are gone.
            keeps_rows = before.has_rows and (
                not before.last_load_id or _query_dlt_load_id(engine, rows, "min") <= before.last_load_id
            )
            content = replace(
                content,
                rows=content.rows if is_own else 0,
                columns=columns,
                older_columns=older if keeps_rows else (),
                dataset=engine.get_dataset(name),
                is_view=obstacle == "view",
                subjects=EngineRows(engine, rows, "written").collect_subjects(subject) if subject else None,
            )
            versions[partition] = mark_older_rows(content, has_older_rows=keeps_rows)
    for table in stored:
        target.warn(*clear_statistics(table.source, table, permitted))
    return versions


def is_view(target: ConnectedTable) -> bool:
    """Check whether a declared table is a view. Raises `EngineFailedError` if the engine fails."""
    with target.engine.open_read_transaction(f"Cannot read {target}"):
        name = target.engine.find_table(target.name)
        return name is not None and _find_hidden_rows_reason(target.engine, name) == "view"


def require_existing_columns_permitted(
    target: ConnectedTable, permitted: PermittedOutput, others: Iterable[str]
) -> None:
    """Check the columns of an existing table and its child tables, including the PII scan, without changing anything.

    Raises the same errors as `inspect_table_before_step`.
    """
    with target.open_snapshot(hide_values=True):
        if (name := target.engine.find_table(target.name)) is not None:
            _check_table_and_children(target, name, permitted, {}, others)


def require_existing_rows_permitted(
    target: ConnectedTable, permitted: PermittedOutput, partition_filter: PartitionFilter
) -> None:
    """Check that the existing rows of a partition prove all of a permit's obligations.

    Raises the same errors as `inspect_table_before_step`.
    """
    if not permitted.obligations:
        return
    engine = target.engine
    with _open_inspection_transaction(target, permitted):
        if (name := engine.find_table(target.name)) is not None:
            _require_visible_rows(engine, name)
            rows = target.build_partition_subquery(partition_filter)
            require_within_permit(_WrittenRows(engine, name, "", rows, "older"), permitted)


def _measure_partitions(
    target: ConnectedTable, partitions: Mapping[str, PartitionFilter], children: dict[str, str]
) -> dict[str, MeasuredVersion]:
    contents: dict[str, MeasuredVersion] = {}
    for partition, partition_filter in partitions.items():
        should_hash = target.table.digest and bool(partition_filter or not partition)
        nested = None if partition_filter else children
        contents[partition] = measure_rows(
            target.engine,
            target.build_partition_subquery(partition_filter),
            is_applied=False,
            should_hash=should_hash,
            children=nested,
        )
    return contents


def _reject_writes_outside_partitions(
    target: ConnectedTable,
    name: TableName,
    permitted: PermittedOutput,
    partitions: Mapping[str, PartitionFilter],
    before: TableStateBeforeStep,
) -> None:
    """Raise an error if there are signs that the step wrote rows outside its own partitions.

    Other runs may write their own partitions at the same time, so a change to the rest of the table isn't enough. The
    error is raised only in these cases:

    - One of the step's partitions is empty, and the rest of the table either has gained rows or violates the permit's
      obligations.
    - The rest of the table violates the permit's obligations, although it complied before the step ran.
    """
    engine = target.engine
    written = before.written or list(partitions.values())
    if not all(written):
        return
    outside = target.build_other_rows_subquery(written, target.sql)
    empty = [
        key
        for key, partition_filter in partitions.items()
        if not engine.has_rows(target.build_partition_subquery(partition_filter))
    ]
    check = f"that the partition key matches the values in {', '.join(map(repr, written[0]))}"
    if empty and (count := engine.count_rows(outside)):
        empty_message = f"Partition {empty[0]} has no rows in {target}"
        added = 0 if before.other_rows is None else count - before.other_rows
        if added > 0:
            message = (
                f"{empty_message}, but {format_count(added, 'row')} appeared outside this run's partitions."
            )
            raise build_unwritable_error("partitions_not_mapped", message, f"Check {check}.", rows=added)
        target.warn(f"{empty_message}. If you expected rows, check {check}.")
    # Partitions that predate a rule may violate it until they are rewritten.
    must_comply = bool(empty) or before.other_rows_comply
    if must_comply and (problem := _find_row_violation(engine, name, outside, permitted)):
        raise _build_violation_error(problem, f"These rows are outside this run's partitions. Check {check}.")


def _open_inspection_transaction(
    target: ConnectedTable, permitted: PermittedOutput
) -> AbstractContextManager[None]:
    """Return a read-only transaction for inspecting a table that a step writes directly.

    Raises:
        `UnwritableError`: if the table has hashing turned off although the permit requires a digest, or if the table's
            engine can't verify the permit's restrictions.
    """
    engine = target.engine
    require_digest_setting_allowed(target, permitted)
    if not engine.can_restrict and needs_restricting_engine(permitted):
        problem = (
            f"The permit restricts {target}, but Comity cannot verify such restrictions in {engine.dialect}."
        )
        raise build_unwritable_error(
            NOT_ENFORCEABLE, problem, "Return a DataFrame instead.", asset=permitted.asset
        )
    if permitted.is_filter_list:
        target = replace(target, hidden_rows_refusal=PARTIAL_LIST)
    return target.open_snapshot(hide_values=is_withholding_data(permitted))


def _query_dlt_load_id(engine: Engine, rows: str, aggregate: str) -> str:
    """Return the minimum or maximum dlt load ID in `rows`, depending on whether `aggregate` is `min` or `max`.

    Load IDs are timestamps. A row without an ID counts as having an empty ID.
    """
    if engine.can_restrict and (
        names := find_matching_columns(engine.get_column_types(rows), "_dlt_load_id")
    ):
        text = f"coalesce({engine.cast(engine.quote_identifier(names[0]), 'text')}, '')"
        return str(engine.run(f"select {aggregate}({text}) from {rows} comity_rows")[0][0] or "")
    return ""


def _iter_table_and_children(
    engine: Engine, name: TableName, other_tables: Iterable[str]
) -> Iterator[tuple[str, TableName]]:
    """Yield a table and the child tables in which loading tools such as dlt store its nested lists.

    Child tables are recognized by name. Each item is a pair of the nested field's path and the table's name. For
    `issues__labels`, a child of `issues`, the path is `labels`. For the main table, the path is empty.
    """
    yield "", name
    prefix = name[-1] + NESTED_SEPARATOR
    children = find_child_tables(engine, name)
    prefixed_tables = sorted(table for table in engine.list_sibling_tables(name) if table.startswith(prefix))
    assets = (
        other
        for other in map(fold_case, other_tables if prefixed_tables else ())
        if other.startswith(fold_case(prefix))
    )
    asset_prefixes = tuple(other + NESTED_SEPARATOR for other in assets)
    for table in prefixed_tables:
        if (path := table.removeprefix(prefix)) in children or not fold_case(
            table + NESTED_SEPARATOR
        ).startswith(asset_prefixes):
            yield path, (*name[:-1], table)


def _check_table_and_children(
    target: ConnectedTable,
    name: TableName,
    permitted: PermittedOutput,
    partitions: Mapping[str, PartitionFilter],
    other_tables: Iterable[str],
    *,
    only_non_empty: bool = False,
) -> tuple[list[_WrittenRows], list[str]]:
    """Check a table against a permit, together with the related tables that the loading tool dlt creates.

    The related tables are the child tables that store nested lists, and the copies in dlt's staging schema.

    Returns:
        The checked tables, and the columns to list in the materialization record. With `only_non_empty`, columns that
            contain only nulls aren't listed.
    """
    engine = target.engine
    columns = list[str]()
    children = find_child_tables(engine, name)
    tables = list(_iter_table_and_children(engine, name, other_tables))
    if (
        has_output_constraints(permitted)
        and len(name) > 1
        and find_matching_columns(engine.list_sibling_tables(name), "_dlt_loads")
    ):
        staged = engine.find_table(
            (*name[:-2], name[-2] + engine.resolve_unquoted_name("_staging"), name[-1])
        )
        if staged:
            paths = ("", *find_child_tables(engine, staged))
            tables += [
                (path, table) for path, table in _iter_table_and_children(engine, staged, ()) if path in paths
            ]
    stored = [_WrittenRows(engine, table, path) for path, table in tables]
    for rows in stored:
        if problem := find_permit_violation(rows, with_obligations_satisfied(permitted)):
            hint = "" if rows.path in ("", *children) else _CHILD_TABLE_HINT
            raise _build_violation_error(problem, hint + _format_column_cleanup_advice(stored, permitted))
        if get_columns_to_scan(rows.get_allowed_columns(permitted), permitted):
            _require_visible_rows(engine, rows.table)
        if rows.table[:-1] == name[:-1] and rows.path in ("", *children):
            recorded = rows.get_allowed_columns(permitted)
            columns += map(
                recorded.__getitem__,
                rows.list_non_empty_columns(list(recorded)) if only_non_empty else recorded,
            )
    for partition_filter in partitions.values():
        where = (
            f" where {target.build_partition_condition(partition_filter, target.sql)}"
            if partition_filter
            else ""
        )
        if problem := _find_row_violation(
            engine, name, target.build_partition_subquery(partition_filter), permitted
        ):
            raise _build_violation_error(
                problem,
                f"{_DATA_NOT_DELETED_NOTICE}, delete the offending rows, or delete all rows with: delete from"
                f" {target.sql}{where}",
            )
    return stored, list(dict.fromkeys(filter(None, columns)))


def _find_row_violation(
    engine: Engine, name: TableName, rows: str, permitted: PermittedOutput
) -> CodedReason | None:
    """Return the violation of the permit's obligations in the given rows of a table, or `None` if they comply."""
    if not permitted.obligations:
        return None
    _require_visible_rows(engine, name)
    return (
        find_permit_violation(_WrittenRows(engine, name, "", rows), permitted)
        if engine.has_rows(rows)
        else None
    )


def _require_visible_rows(engine: Engine, name: TableName) -> None:
    """Raise `UnwritableError` if the database's own policies may hide some of a table's rows or values from a check."""
    if _find_hidden_rows_reason(engine, name) != "row-level":
        return
    cause = "Row-level security"
    fix = "Use a connection that can see all rows."
    if engine.dialect == "snowflake":
        cause = "A Snowflake policy"
        fix = "Move the policy to a view of the table."
    problem = f"{cause} may prevent Comity from checking some rows of {engine.quote_table_name(name)}."
    raise build_unwritable_error(NOT_ENFORCEABLE, f"{problem} {fix}")


def _build_violation_error(problem: CodedReason, fix: str) -> UnwritableError:
    """Build the error for a permit violation in a table that the step wrote directly.

    If the violation's cause code starts with `staged_`, it is replaced with `column_not_permitted`. Codes with that
    prefix imply that the offending data was discarded, but here the data remains in the table.
    """
    code = "column_not_permitted" if problem.code.startswith("staged_") else problem.code
    return build_unwritable_error(code, problem.message, fix, **problem.parameters)


class _WrittenRows(EngineRows):
    """The rows of a table that a step wrote directly, wrapped so that they can be checked against a permit.

    Loading tools such as dlt flatten nested fields into columns such as `user__email`, and column names are interpreted
    accordingly. They also store nested lists in child tables. For a child table, `path` identifies the list.
    """

    def __init__(
        self, engine: Engine, table: TableName, path: str, rows: str = "", origin: RowOrigin = "written"
    ) -> None:
        super().__init__(
            engine,
            rows or engine.quote_table_name(table),
            origin,
            f"Table {engine.quote_table_name(table)}",
        )
        self.table = table
        self.path = path

    def list_non_empty_columns(self, names: Sequence[str]) -> list[str]:
        return (
            list(names)
            if names and _find_hidden_rows_reason(self.engine, self.table)
            else super().list_non_empty_columns(names)
        )

    def get_allowed_columns(self, permitted: PermittedOutput) -> dict[str, str]:
        return find_allowed_flattened_columns(self.names, self.path, permitted, self.fold_name)


def _format_column_cleanup_advice(stored: Iterable[_WrittenRows], permitted: PermittedOutput) -> str:
    """Return a message that lists every column that must be cleared, and the SQL statements that clear them."""
    locations = list[str]()
    statements = list[str]()
    for rows in stored:
        if columns := rows.list_columns_to_clear(permitted):
            locations.append(f"{', '.join(map(repr, columns[:ERROR_COLUMNS_MAX]))} in {rows.source}")
            statements.append(_build_clear_columns_sql(rows.engine, rows.table, columns))
    fix = (
        f"Affected columns: {'; '.join(locations)}. {_DATA_NOT_DELETED_NOTICE}, clear these columns with:"
        f" {'; '.join(statements)}"
    )
    return fix if locations else ""


def _find_hidden_rows_reason(engine: Engine, table: TableName) -> str:
    """Return why a table may have values that Comity can't see (`view` or `row-level`), or else an empty string.

    A view can gain values at any time, and row-level security can hide rows.
    """
    obstacle = engine.find_replace_blocker(table) if engine.can_restrict else ""
    if obstacle.startswith(IS_VIEW):
        return "view"
    return "row-level" if obstacle.startswith(HAS_ROW_SECURITY) else ""


def _build_clear_columns_sql(engine: Engine, table: TableName, columns: Collection[str]) -> str:
    """Build the SQL statement that removes the values of the given columns.

    The columns themselves are kept where possible, because dlt expects them.
    """
    name = engine.quote_table_name(table)
    if kind := _find_hidden_rows_reason(engine, table):
        drops = ", ".join(f"drop column {engine.quote_identifier(column)}" for column in columns)
        return f"drop view {name}" if kind == "view" else f"alter table {name} {drops}"
    if engine.dialect == "spark" or not engine.get_not_null_columns(table).isdisjoint(columns):
        return f"truncate table {name}"
    return f"update {name} set {', '.join(f'{engine.quote_identifier(column)} = null' for column in columns)}"
