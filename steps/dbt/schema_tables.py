"""Lists the tables and views in a model's schema, with their columns, from the warehouse's catalog."""

from __future__ import annotations

from typing import Final

from comity.steps.dbt.model import DbtModel

# PostgreSQL's information schema omits materialized views, and the tables that dbt's role can't read.
_POSTGRESQL_SQL: Final = """
select relname, attname
from pg_class c join pg_namespace n on n.oid = relnamespace join pg_attribute on attrelid = c.oid
where relkind in ('r', 'p', 'v', 'm', 'f') and lower(nspname) = lower({schema}) and attnum > 0 and not attisdropped
order by relname, attnum
"""
_DUCKDB_SQL: Final = """
select table_name, column_name from duckdb_columns()
where not internal and lower(database_name) = lower({database}) and lower(schema_name) = lower({schema})
order by table_name, column_index
"""


def list_schema_tables(model: DbtModel) -> dict[str, list[str]]:
    node = model.node
    engine = model.engine
    adapter = model.adapter
    tables: dict[str, list[str]] = {}
    if not model.is_local:
        for relation in adapter.list_relations(node.database, node.schema):
            tables[relation.identifier] = [
                column.name for column in adapter.get_columns_in_relation(relation)
            ]
        return tables
    sql = (_POSTGRESQL_SQL if model.dialect == "postgres" else _DUCKDB_SQL).format(
        database=engine.quote_literal(node.database), schema=engine.quote_literal(node.schema)
    )
    with model.read_committed_state():
        for table, column in engine.run(sql):
            tables.setdefault(table, []).append(column)
    return tables
