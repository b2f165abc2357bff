"""Replaces a table's rows with the permitted rows of a query, in a single database transaction.

The table itself is preserved, along with its grants, views, and indexes, and it only ever contains permitted rows. The
node records the version after the commit. If recording fails, governed steps reject the table until it is written
again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from comity.libraries.phrases import format_count
from comity.node.client import PermittedOutput
from comity.steps.enforcement.checking import require_within_permit
from comity.steps.enforcement.column_names import (
    find_allowed_columns,
    find_replaced_columns,
    fold_case,
    match_known_names,
)
from comity.steps.enforcement.export_checks import require_no_pii
from comity.steps.enforcement.obligations import (
    ERROR_COLUMNS_MAX,
    NOT_ENFORCEABLE,
    is_withholding_data,
    needs_restricting_engine,
    validate_obligations,
)
from comity.steps.engines.connections import ConnectedTable, PartitionFilter
from comity.steps.engines.contents import EngineRows, measure_rows, require_digest_setting_allowed
from comity.steps.engines.engine_base import PARTIAL_LIST, Engine, EngineFailedError
from comity.steps.engines.exports import build_skipped_scan_warnings, has_text_to_scan, require_scan_support
from comity.steps.engines.postgresql_statistics import clear_statistics
from comity.steps.engines.query_parsing import list_table_names, to_read_only_subquery
from comity.steps.engines.restricting import RestrictedQuery, build_withheld_report, restrict_query
from comity.steps.engines.table import Query, TableName
from comity.steps.storage.interfaces import MeasuredVersion
from comity.steps.tables.formats import UnwritableError, build_unwritable_error

if TYPE_CHECKING:
    from comity.steps.enforcement.restriction import RestrictedTable

_UNRESTRICTED_PERMIT = PermittedOutput("", "", "execute", [], all_columns=True)
"""A stand-in permit for an asset that no policy covers."""


@dataclass(frozen=True, slots=True)
class PublishResult:
    """The result of writing a query to a table: the digest of each replaced partition, and what was withheld.

    Both fields are empty if the write had no permit.
    """

    contents: Mapping[str, MeasuredVersion]
    restricted: RestrictedTable | None = None


def require_publishable(
    target: ConnectedTable, permitted: PermittedOutput | None, partitions: Mapping[str, PartitionFilter]
) -> None:
    """Check in advance that a table's rows can be replaced under a permit, before the step provides its query.

    Args:
        partitions: The row filter for each partition to replace. An unpartitioned asset has one entry with an empty
            name.

    Raises:
        `UnwritableError`: if the permit can't be applied in this engine, or the table can't be replaced.
        `EngineFailedError`: if the engine fails.
    """
    with target.engine.open_read_transaction(f"Cannot inspect {target}"):
        _require_replaceable_table(target, permitted or _UNRESTRICTED_PERMIT, partitions)


def publish_query(
    target: ConnectedTable,
    query: Query,
    permitted: PermittedOutput | None,
    partitions: Mapping[str, PartitionFilter],
    subject: str = "",
    report_columns: Callable[[Engine, str], None] | None = None,
) -> PublishResult:
    """Replace the rows of the given partitions with the permitted rows of a query. An error leaves the table unchanged.

    Args:
        permitted: The permit that applies to each of the partitions, or `None` if no policy covers the asset.
        subject: The column that identifies the person that each row is about.
        report_columns: Called with the engine and the query's rows, before the permit is applied to them.

    Raises:
        `UnwritableError`: under the same conditions as `require_publishable`, or if the query is incompatible with the
            permit, the table, or the partitions.
        `EngineFailedError`: if the engine fails.
    """
    engine = target.engine
    permit = permitted or _UNRESTRICTED_PERMIT
    rows = to_read_only_subquery(engine, query.sql)
    failure_message = (
        f"A database error occurred, so {target} is unchanged (unless the connection was lost during the"
        " commit)"
    )
    _wait_for_remote_reloads(engine, query)
    with engine.translate_errors(failure_message), engine.open_transaction(writes=True):
        engine.lock_table(target.name)
        name = _require_replaceable_table(target, permit, partitions)
        permit = _report_columns_and_refine_permit(engine, rows, permit, report_columns, failure_message)
        with engine.translate_errors(failure_message, hide_values=is_withholding_data(permit)):
            restricted_query = _restrict_query_for_table(target, name, rows, permit)
            # A query may return different rows each time, so a PII scan also needs the rows in a temporary table.
            needs_check = (
                permit.obligations
                or subject
                or any(partitions.values())
                or has_text_to_scan(engine, rows, permit)
            )
            staged = _stage_permitted_rows(target, name, restricted_query, needs_check=bool(needs_check))
            checked = EngineRows(engine, staged, "restricted", "The query result")
            columns = require_within_permit(checked, permit)
            if permit.has_allowlist:
                require_scan_support(engine, list(columns), permit)
            require_no_pii(checked.scan_for_pii(permit), permit)
            where = _build_replacement_condition(target, staged, permit, partitions)
            subjects = {
                partition: EngineRows(
                    engine, target.build_partition_subquery(partition_filter, staged), "restricted"
                ).collect_subjects(subject)
                for partition, partition_filter in (partitions.items() if subject and permitted else ())
            }
            removed = restricted_query.count_removed_rows(staged)
            if name is None:
                engine.create_table(target.name, f"select * from {staged} comity_rows")
            else:
                engine.replace_rows(name, list(checked.types), staged, where)
            if permitted is None:
                return PublishResult({})
            dataset = engine.get_dataset(name or engine.find_table(target.name) or target.name)
            contents = {
                partition: replace(
                    measure_rows(
                        engine,
                        target.build_partition_subquery(partition_filter),
                        is_applied=True,
                        should_hash=target.table.digest,
                    ),
                    columns=columns,
                    subjects=subjects.get(partition),
                    dataset=dataset,
                )
                for partition, partition_filter in partitions.items()
            }
    target.warn(
        *clear_statistics(target.sql, checked, permit),
        *build_skipped_scan_warnings(engine, columns, permit),
        *restricted_query.build_enum_warnings(str(target)),
    )
    return PublishResult(contents, build_withheld_report(restricted_query.withheld, removed, permit))


def _wait_for_remote_reloads(engine: Engine, query: Query) -> None:
    """Wait until no other PostgreSQL server is reloading a foreign table that a query reads.

    A write takes a new snapshot after each lock, but only for local tables. The write itself reports any error.
    """
    if engine.dialect != "postgresql":
        return
    with suppress(EngineFailedError):
        with engine.open_read_transaction("Cannot list the foreign tables"):
            if not engine.has_rows("pg_foreign_table"):
                return
        for name in list_table_names(engine, query.sql) or ():
            with engine.open_read_transaction("Cannot read the query's tables"):
                engine.start_snapshot(engine.quote_table_name(name))


def _report_columns_and_refine_permit(
    engine: Engine,
    rows: str,
    permit: PermittedOutput,
    report_columns: Callable[[Engine, str], None] | None,
    failure_message: str,
) -> PermittedOutput:
    """Report an export's columns for policy review, and return a refined permit for the query.

    The refined permit also withholds any columns that the query derives from withheld data. If the engine fails while
    the columns are reported, the error message starts with `failure_message`.
    """
    # Import lazily, because steps without a query don't need the SQL tracing code.
    from comity.steps.engines.lost_classes import refine_permit_for_query

    with engine.translate_errors("The database rejected the query"):
        # No rows are read yet, so it is safe to show the engine's error about the statement.
        engine.get_column_types(rows)
        if permit.is_filter_list:
            engine.forbid_hidden_rows(rows, PARTIAL_LIST)
    if report_columns is not None:
        with engine.translate_errors(failure_message, hide_values=True):
            report_columns(engine, rows)
    with engine.translate_errors("The database rejected the query"):
        return refine_permit_for_query(engine, rows, permit)


def _restrict_query_for_table(
    target: ConnectedTable, name: TableName | None, rows: str, permit: PermittedOutput
) -> RestrictedQuery:
    """Apply a permit to a query, and check that the result fits the existing table `name`, if there is one."""
    engine = target.engine
    if name is not None:
        # Restricting an empty version of the query reveals the result's column types.
        empty = restrict_query(engine, f"(select * from {rows} comity_rows where 1 = 0)", permit)
        _require_compatible_schema(target, name, empty)
    restricted_query = restrict_query(engine, rows, permit, replaces=target.sql if name else "")
    if not engine.can_restrict and restricted_query.withheld:
        raise _build_unsupported_engine_error(
            engine, f"The permit does not allow column {min(restricted_query.withheld)!r}"
        )
    return restricted_query


def _require_replaceable_table(
    target: ConnectedTable, permitted: PermittedOutput, partitions: Mapping[str, PartitionFilter]
) -> TableName | None:
    """Check that a table's rows can be replaced, and return its fully qualified name, or `None` if it doesn't exist.

    Raises the same errors as `require_publishable`.
    """
    engine = target.engine
    validate_obligations(permitted.obligations)
    if permitted is not _UNRESTRICTED_PERMIT:
        require_digest_setting_allowed(target, permitted)
    if not engine.can_restrict and needs_restricting_engine(permitted):
        raise _build_unsupported_engine_error(engine, "The permit withholds some of the table's data")
    if any(partition and not partition_filter for partition, partition_filter in partitions.items()):
        problem = (
            f"Each partition replaces only its own rows in {target}, so a partition column is required."
            " Specify it in `partition_column`."
        )
        raise build_unwritable_error("partitions_not_mapped", problem)
    if missing_privileges := engine.describe_missing_privileges(target.name):
        raise build_unwritable_error(
            "table_not_replaceable", f"To write to {target}, the connection needs {missing_privileges}."
        )
    name = engine.find_table(target.name)
    if name is not None and (reason := engine.find_replace_blocker(name)):
        raise build_unwritable_error(
            "table_not_replaceable", f"Comity cannot replace the rows in {target}, because {reason}."
        )
    return name


def _build_unsupported_engine_error(engine: Engine, reason: str) -> UnwritableError:
    text = (
        f"{reason}, but Comity cannot restrict queries in {engine.dialect}. Return a DataFrame, or use a"
        " different database."
    )
    return build_unwritable_error(NOT_ENFORCEABLE, text)


def _require_compatible_schema(
    target: ConnectedTable, name: TableName, restricted_query: RestrictedQuery
) -> None:
    """Check that the existing table can store the permitted rows unchanged. Withheld columns are stored as null."""
    engine = target.engine
    old = engine.get_column_types(target.sql)
    new = engine.get_column_types(f"({restricted_query.build_select()})")
    sources = dict(
        zip(old, match_known_names(list(old), restricted_query.names, engine.fold_case), strict=True)
    )
    fix = (
        "Change the query, or change the table with ALTER TABLE. Alternatively, run `DROP TABLE"
        f" {target.sql}` and materialize the asset again, but note that dropping the table also removes its"
        " grants and invalidates the views that depend on it."
    )
    missing = [column for column, source in sources.items() if source not in restricted_query.names]
    added = [column for column in new if column not in sources.values()]
    if missing or added:
        problem = " and ".join(
            f"{what} {_format_column_names(column_names)}"
            for what, column_names in (("is missing", missing), ("adds", added))
            if column_names
        )
        raise build_unwritable_error(
            "columns_changed", f"The query's columns do not match {target}: the query {problem}. {fix}"
        )
    enum_columns = engine.get_enum_replacement_types(target.sql)
    for column, source in sources.items():
        if column in enum_columns and new.get(source) != old[column]:
            problem = (
                f"Column {column!r} in {target} has an enumerated type, but the new rows use a different type"
            )
            raise build_unwritable_error("columns_changed", f"{problem}. {fix}")
        if source in new and not _is_type_compatible(engine, new[source], old[column]):
            problem = (
                f"Column {column!r} has type {old[column]} in {target}, but type {new[source]} in the new"
                " rows"
            )
            raise build_unwritable_error("columns_changed", f"{problem}. {fix}")
    required = engine.get_not_null_columns(name) if restricted_query.withheld else set[str]()
    if not_null_withheld := [
        column
        for column, source in sources.items()
        if source in restricted_query.withheld and column in required
    ]:
        allow = f"ALTER TABLE {target.sql} ALTER COLUMN {engine.quote_identifier(not_null_withheld[0])} DROP NOT NULL"
        problem = (
            f"The permit withholds {_format_column_names(not_null_withheld)},"
            f" which {target} declares as NOT NULL."
        )
        raise build_unwritable_error(
            "columns_changed", f"{problem} Drop the constraint first, for example with `{allow}`."
        )


def _is_type_compatible(engine: Engine, new: str, old: str) -> bool:
    """Check whether two column types are equal, are both string types, or are both integer types.

    Differing sizes are safe, because engines reject strings and integers that don't fit.
    """
    return new == old or (
        engine.get_type_family(new) == engine.get_type_family(old)
        and engine.get_type_family(new) in ("text", "whole")
    )


def _stage_permitted_rows(
    target: ConnectedTable, name: TableName | None, restricted_query: RestrictedQuery, *, needs_check: bool
) -> str:
    """Return a SQL table expression for the permitted rows of a query, ready to insert into the target table.

    If the target table exists, the expression has that table's columns. The rows go through a temporary table if they
    must be checked before they are inserted, or if the engine requires it.
    """
    engine = target.engine
    query = restricted_query.build_select()
    if name is not None:
        old = engine.get_column_types(target.sql)
        sources = match_known_names(list(old), restricted_query.names, engine.fold_case)
        select_list = (
            f"cast(null as {type_name}) as {engine.quote_identifier(column)}"
            if source in restricted_query.withheld
            else f"{engine.quote_identifier(source)} as {engine.quote_identifier(column)}"
            for (column, type_name), source in zip(old.items(), sources, strict=True)
        )
        query = f"select {', '.join(select_list)} from ({query}) comity_rows"
        needs_check |= any(source in restricted_query.withheld for source in sources)
    if restricted_query.is_staged:
        return f"({query})"
    return (
        engine.create_temp_table(query) if needs_check or engine.needs_staging(name, query) else f"({query})"
    )


def _build_replacement_condition(
    target: ConnectedTable, staged: str, permitted: PermittedOutput, partitions: Mapping[str, PartitionFilter]
) -> str:
    """Return the SQL condition for the rows to replace, or an empty string to replace all rows.

    Raises:
        `UnwritableError`: if a new row is outside the given partitions, or the permit withholds or masks a partition
            column.
    """
    engine = target.engine
    partition_columns = {
        fold_case(name) for partition_filter in partitions.values() for name in partition_filter
    }
    if not partition_columns:
        return ""
    names = list(engine.get_column_types(staged))
    intact = set(find_allowed_columns(names, permitted, engine.fold_case)) - find_replaced_columns(
        names, permitted
    )
    if lost := [name for name in names if fold_case(name) in partition_columns and name not in intact]:
        name = lost[0]
        reason = (
            f"The permit withholds or masks the partition column {name!r}. Partition by a different column."
        )
        raise build_unwritable_error(NOT_ENFORCEABLE, reason)
    if outside := engine.count_rows(target.build_other_rows_subquery(partitions.values(), staged)):
        reason = (
            f"Found {format_count(outside, 'row')} outside this run's partitions, based on the values of"
            f" {_format_column_names(sorted(partition_columns))}."
        )
        raise build_unwritable_error("staged_rows_of_another_partition", reason, rows=outside)
    return " or ".join(
        f"({target.build_partition_condition(partition_filter, staged)})"
        for partition_filter in partitions.values()
    )


def _format_column_names(names: Collection[str]) -> str:
    return ", ".join(map(repr, list(names)[:ERROR_COLUMNS_MAX]))
