"""Finds query columns that inherit a class, such as `personal`, but would be recorded without it.

A permit is based only on column names and on the lineage that was declared or predicted before the run, so it can miss
a derived column. This module traces the actual lineage from the query's SQL and the columns of its tables.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import cache, lru_cache

from comity.libraries.sql_tracing.columns import ALL_COLUMNS, SqlSources
from comity.libraries.sql_tracing.sources import trace_column_sources
from comity.node.client import PermittedOutput
from comity.node.client.permit_values import PermitValues
from comity.protocol.decision_inputs.column_classes import (
    KEY_BYTES,
    PERSONAL,
    compute_column_key,
    compute_exemption_key,
    list_name_and_wildcard_keys,
)
from comity.protocol.decision_inputs.value_obligations import ROW_FILTERS
from comity.protocol.limits import COLUMNS_MAX
from comity.protocol.serialization.name_escaping import escape_column_name
from comity.steps.enforcement.column_names import (
    find_allowed_columns,
    find_matching_columns,
    find_replaced_columns,
    fold_case,
)
from comity.steps.enforcement.export_checks import build_personal_data_error, require_allowlist
from comity.steps.enforcement.obligations import build_invalid_column_error, parse_column_obligations
from comity.steps.engines.engine_base import Engine
from comity.steps.tables.formats import UnwritableError, build_unwritable_error


class LostClassError(UnwritableError):
    """A column inherits a class that the permit neither withholds nor would record."""


def refine_permit_for_query(engine: Engine, rows: str, permitted: PermittedOutput) -> PermittedOutput:
    """Return a query's permit, extended to withhold columns that are derived from withheld data.

    The query's SQL shows which input columns each column is derived from, and therefore which classes it inherits. If
    the permit withholds one of those classes, the column is withheld too.

    Raises:
        `UnwritableError`: if a column would be recorded without a class that it inherits. Also if the permit has no
            column allowlist and a column would expose the original values of a masked column.
    """
    require_allowlist(permitted, list(engine.get_column_types(rows)) if permitted.has_allowlist else ())
    earlier = [
        entry.column
        for entry in (permitted.values or PermitValues()).for_output(permitted.asset).list_replaced_columns()
    ]
    changes = [
        change
        for change in parse_column_obligations(() if permitted.columns else permitted.obligations)
        if change.code not in ROW_FILTERS and not find_matching_columns(earlier, change.column)
    ]
    if not (permitted.classed or changes):
        return permitted
    lineage = trace_query_sources(engine, rows[1:-1])
    if permitted.classed and not lineage.is_parsed:
        reason = (
            "Comity cannot parse the query, so it cannot determine which columns are derived from"
            " classified columns."
        )
        raise build_unwritable_error(
            "columns_undeclared", f"{reason} Simplify the SQL, or declare the sources of the output columns."
        )
    if not permitted.columns:
        # Nothing before the run has traced the classes that the asset's own policy entry assigns by column name.
        permitted = replace(permitted, classed=[replace(keys, read=keys.made) for keys in permitted.classed])
    permitted = propagate_withheld_classes(lineage, permitted, engine, _format_class_remedy)
    names = [name for name, _ in lineage.columns]
    unmasked = find_allowed_columns(names, permitted, engine.fold_case).keys() - find_replaced_columns(
        names, permitted
    )
    for name, sources in (column for column in lineage.columns if column[0] in unmasked):
        for change in changes:
            if fold_case(change.column) in map(fold_case, sources):
                reason = f"column {name!r} is derived from it and would expose the original values"
                fix = f"Drop {name!r}, add it to the rule, or declare the asset's columns."
                raise build_invalid_column_error(change, f"{reason}. {fix}")
    return permitted


def _format_class_remedy(data_class: str) -> str:
    return (
        "Declare the column's sources in the asset's definition (`dagster/column_lineage`, or `sources` in"
        f" comity.Asset), or assign it the class {data_class} there."
    )


def trace_query_sources(engine: Engine, sql: str) -> SqlSources:
    """Return the source columns of each column of a query. The engine supplies column names but reads no rows."""

    @cache
    def list_table_columns(_: tuple[str, ...], table: str) -> list[str]:
        return list(engine.get_column_types(table))

    return trace_column_sources(
        sql, engine.parser, list_table_columns, list(engine.get_column_types(f"({sql}\n)"))
    )


def propagate_withheld_classes(
    lineage: SqlSources, permitted: PermittedOutput, engine: Engine, format_remedy: Callable[[str], str]
) -> PermittedOutput:
    """Return a copy of a permit that also withholds each query column that inherits a withheld class.

    A column inherits the classes of the input columns that it is derived from.

    Args:
        lineage: The input columns from which each of a query's columns is derived.
        format_remedy: Takes a class, and returns advice on how to assign that class to a column.

    Raises:
        `UnwritableError`: if a column's record would omit an inherited class, and the column can't be withheld instead.
            It can't be withheld if the permit doesn't withhold that class, or if the step declared the column as part
            of its output.
    """
    withheld = split_column_keys(permitted.withheld_keys)
    newly_withheld = set[str]()
    classes = [
        (entry.column_class, split_column_keys(entry.read), split_column_keys(entry.made))
        for entry in permitted.classed
    ]
    allowed = find_allowed_columns([name for name, _ in lineage.columns], permitted, engine.fold_case)
    for name, sources in (column for column in lineage.columns if column[0] in allowed):
        lost: list[tuple[bool, str, str]] = []
        for data_class, read, written in classes:
            if not read:
                continue
            if written & {
                *compute_matching_hex_keys(name),
                compute_exemption_key(permitted.asset, escape_column_name(name)).hex(),
            }:
                continue
            classified_sources = [
                source
                for source in sources
                if source == ALL_COLUMNS or compute_matching_hex_keys(source) & read
            ]
            if classified_sources:
                lost.append((written <= withheld, data_class, min(classified_sources)))
        is_withheld, lost_class, source = max(lost, default=(False, "", ""))
        if is_withheld:
            newly_withheld.add(compute_column_key_hex(name))
        elif lost:
            source = "a column" if source == ALL_COLUMNS else f"column {source!r}"
            if permitted.has_allowlist and lost_class == PERSONAL:
                raise build_personal_data_error(
                    {name: f"may be derived from {source} with the class {PERSONAL}"}, permitted
                )
            reason = f"Column {name!r} may be derived from {source} with the class {lost_class}."
            error = build_unwritable_error(
                "columns_undeclared",
                f"{reason} This could not be detected before the run, so the column would be recorded without"
                f" that class. {format_remedy(lost_class)}",
            )
            raise LostClassError(error.cause)
    exempt = [name for name in permitted.exempt if compute_column_key_hex(name) not in newly_withheld]
    return replace(permitted, withheld_keys="".join(sorted(withheld | newly_withheld)), exempt=exempt)


def compute_column_key_hex(name: str) -> str:
    return compute_column_key(escape_column_name(name)).hex()


def split_column_keys(joined: str) -> set[str]:
    return {joined[at : at + 2 * KEY_BYTES] for at in range(0, len(joined), 2 * KEY_BYTES)}


@lru_cache(maxsize=2 * COLUMNS_MAX)
def compute_matching_hex_keys(name: str) -> frozenset[str]:
    return frozenset(key.hex() for key in list_name_and_wildcard_keys(escape_column_name(name)))
