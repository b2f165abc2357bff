"""Drops or backs up the table of a dbt model or test, through dbt's adapter."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from comity.steps.dbt.backups import create_backup, execute_sql
from comity.steps.dbt.model import DbtModel, get_dbt_error_class


def drop_relation(model: DbtModel, relation: Any = None, *, is_view: bool = False) -> str:
    """Drop the model's table or view, and return a sentence that reports the outcome."""
    connections = model.adapter.connections
    # dbt's cache can still have the type that the relation had before the build.
    kind = "table" if model.is_incremental_or_snapshot or model.kind == "seed" else model.materialized
    kind = "view" if is_view else kind
    relation = relation or model.get_relation() or model.relation_name
    relation = relation.incorporate(type=kind) if kind in ("table", "view") else relation
    try:
        if not connections.get_thread_connection().transaction_open:
            connections.begin()
        model.adapter.drop_relation(relation)
        connections.commit()
    except Exception as exc:  # noqa: BLE001  # some adapters drop tables through a cloud API
        return (
            f"Comity could not drop {model.name}, so it is still readable. Drop it now. The error was: {exc}"
        )
    outcome = f"The {'view' if 'view' in str(relation.type) else 'table'} was dropped."
    if location := model.settings.find_external_location(model.alias):
        return f"{outcome} Its external files may still contain the disallowed data. Delete {location}."
    return outcome


def drop_stored_failures(model: DbtModel) -> str:
    """Drop the table in which a test has stored failing rows, and report the outcome if there is such a table."""
    # In a project that ignores custom schemas, the test's name may belong to an unrelated table.
    if not (model.node.should_store_failures or model.node.schema.lower().endswith("dbt_test__audit")):
        return ""
    # dbt's cache omits a table that dbt dropped in a transaction that was then rolled back.
    for relation in model.adapter.list_relations_without_caching(model.relation_name.without_identifier()):
        if relation.identifier.casefold() == model.alias.casefold():
            return drop_relation(model, relation)
    return ""


def drop_columns(model: DbtModel, names: Iterable[str]) -> bool:
    """Try to drop columns from the model's table, and return whether that worked."""
    try:
        for name in map(model.engine.quote_identifier, names):
            model.adapter.execute(f"alter table {model.name} drop column {name}", auto_begin=True)
            model.adapter.connections.commit()
    except get_dbt_error_class():
        return False
    return True


def back_up_and_restrict_table(model: DbtModel, columns_to_clear: Iterable[str], delete_sql: str) -> str:
    """Back up the model's table, then delete rows and clear columns in the original.

    The original table keeps its indexes, grants, and dependent views. Only DuckDB and PostgreSQL are supported.

    Args:
        columns_to_clear: The columns to set to null.
        delete_sql: The statement that deletes rows, or an empty string.

    Returns:
        The name of the backup table.

    Raises:
        `UnwritableError`: if the table can't be backed up. It is then unchanged.
    """
    backup = create_backup(model)
    model.engine.allow_deletes(model.name)
    if delete_sql:
        execute_sql(model, delete_sql)
    if columns_to_clear := list(columns_to_clear):
        _allow_nulls(model, model.get_relation(), columns_to_clear)
        nulls = ", ".join(f"{model.engine.quote_identifier(name)} = null" for name in columns_to_clear)
        execute_sql(model, f"update {model.name} set {nulls}")
    model.adapter.connections.commit()
    return backup


def _allow_nulls(model: DbtModel, relation: Any, names: Iterable[str]) -> None:
    table = model.engine.find_table((relation.database, relation.schema, relation.identifier))
    not_null_columns = model.engine.get_not_null_columns(table).intersection(names) if table else set[str]()
    if not_null_columns and model.dialect == "duckdb":
        # DuckDB can't alter a table that has indexes.
        model.adapter.execute_macro("drop_indexes_on_relation", kwargs={"relation": relation})
    for name in not_null_columns:
        execute_sql(
            model,
            f"alter table {model.name} alter column {model.engine.quote_identifier(name)} drop not null",
        )
