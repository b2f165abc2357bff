"""Finds the columns of a query that would lose a class, from its SQL and the real columns of its tables.

A permit rests on the names of columns, and on the sources that a definition declares or a forecast finds.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import cache

from comity.node.client import PermittedOutput
from comity.node.client.permit_values import PermitValues
from comity.node.sql_tracing.columns import ALL_COLUMNS, SqlSources
from comity.node.sql_tracing.sources import sql_sources
from comity.protocol.decision_inputs.column_classes import (
    KEY_BYTES,
    PERSONAL,
    column_key,
    exempting_key,
    keys_of_name,
)
from comity.protocol.decision_inputs.value_obligations import CONDITIONS
from comity.protocol.serialization.name_escaping import column_spelled
from comity.steps.enforcement.column_names import allowed_names, any_case, named, replaced_names
from comity.steps.enforcement.export_checks import personal_kept, require_list
from comity.steps.enforcement.obligations import changes_in, unfit
from comity.steps.engines.engine_base import Engine
from comity.steps.tables.formats import unwritable


def permit_for_query(engine: Engine, rows: str, permitted: PermittedOutput) -> PermittedOutput:
    """The permit of a `Query`, with followed classes. If it lists no columns, no copy of a replaced column passes.

    Raises:
        UnwritableError: a column would lose a class, or keep the real values of a replaced column.
    """
    require_list(permitted, list(engine.columns(rows)) if permitted.has_list else ())
    earlier = [entry.column for entry in (permitted.values or PermitValues()).of(permitted.asset).replaced()]
    changes = [
        change
        for change in changes_in(() if permitted.columns else permitted.obligations)
        if change.code not in CONDITIONS and not named(earlier, change.column)
    ]
    if not (permitted.classed or changes):
        return permitted
    lineage = sources_of(engine, rows[1:-1])
    if permitted.classed and not lineage.is_read:
        why = (
            "Comity cannot parse the query, so it cannot determine which columns are derived from"
            " classified columns."
        )
        raise unwritable(
            "columns_undeclared", f"{why} Simplify the SQL, or declare the sources of the output columns."
        )
    if not permitted.columns:
        # No forecast has followed the classes that the asset's own entry gives by name.
        permitted = replace(permitted, classed=[replace(keys, read=keys.made) for keys in permitted.classed])
    permitted = with_followed_classes(lineage, permitted, engine, _class_remedy)
    names = [name for name, _ in lineage.columns]
    real = allowed_names(names, permitted, engine.folded).keys() - replaced_names(names, permitted)
    for name, sources in (column for column in lineage.columns if column[0] in real):
        for change in changes:
            if any_case(change.column) in map(any_case, sources):
                why = f"column {name!r} is derived from it and would expose the original values"
                cure = f"Drop {name!r}, add it to the rule, or declare the asset's columns."
                raise unfit(change, f"{why}. {cure}")
    return permitted


def _class_remedy(data_class: str) -> str:
    return (
        "Declare the column's sources in the asset's definition (`dagster/column_lineage`, or `sources` in"
        f" comity.Asset), or assign it the class {data_class} there."
    )


def sources_of(engine: Engine, sql: str) -> SqlSources:
    """The sources of each column of a query. The engine names the columns, and reads no row."""

    @cache
    def columns_of(_: tuple[str, ...], table: str) -> list[str]:
        return list(engine.columns(table))

    return sql_sources(sql, engine.parser, columns_of, list(engine.columns(f"({sql}\n)")))


def with_followed_classes(
    lineage: SqlSources, permitted: PermittedOutput, engine: Engine, cure: Callable[[str], str]
) -> PermittedOutput:
    """A permit that also withholds the columns that turn out to be made from a withheld class.

    Args:
        cure: says how to give a column a class.

    Raises:
        UnwritableError: a column is made from another class, or is a declared one, and its record would lose the class.
    """
    withheld, more = keys_in(permitted.withheld_keys), set[str]()
    classes = [(entry.column_class, keys_in(entry.read), keys_in(entry.made)) for entry in permitted.classed]
    allowed = allowed_names([name for name, _ in lineage.columns], permitted, engine.folded)
    for name, sources in (column for column in lineage.columns if column[0] in allowed):
        lost: list[tuple[bool, str, str]] = []
        for data_class, read, written in classes:
            if not read:
                continue
            if written & {*_all_keys(name), exempting_key(permitted.asset, column_spelled(name)).hex()}:
                continue
            classed = [source for source in sources if source == ALL_COLUMNS or _all_keys(source) & read]
            if classed:
                lost.append((written <= withheld, data_class, min(classed)))
        is_withheld, given, source = max(lost, default=(False, "", ""))
        if is_withheld:
            more.add(key_of(name))
        elif lost:
            source = "a column" if source == ALL_COLUMNS else f"column {source!r}"
            if permitted.has_list and given == PERSONAL:
                raise personal_kept(
                    {name: f"may be derived from {source} with the class {PERSONAL}"}, permitted
                )
            why = f"Column {name!r} may be derived from {source} with the class {given}."
            raise unwritable(
                "columns_undeclared",
                f"{why} This could not be detected before the run, so the column would be recorded without"
                f" that class. {cure(given)}",
            )
    exempt = [name for name in permitted.exempt if key_of(name) not in more]
    return replace(permitted, withheld_keys="".join(sorted(withheld | more)), exempt=exempt)


def key_of(name: str) -> str:
    return column_key(column_spelled(name)).hex()


def keys_in(joined: str) -> set[str]:
    return {joined[at : at + 2 * KEY_BYTES] for at in range(0, len(joined), 2 * KEY_BYTES)}


def _all_keys(name: str) -> set[str]:
    return {key.hex() for key in keys_of_name(column_spelled(name))}
