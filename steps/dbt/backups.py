"""Creates backups of withheld data in an owner-only schema, and finds the backups that already exist.

A backup can't be in its model's schema, because projects often grant access to all tables in a schema after each run.
dbt's `schemas` variable lists only the schemas of dbt's own nodes, so hooks that loop over it skip the backup schema.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Iterator
from itertools import count
from typing import Any, Final

from comity.libraries.sql_tracing.dbt_support import POSTGRESQL_NAME_BYTES_MAX
from comity.node.client.problems import format_truncated_list
from comity.steps.dbt.inspection_messages import Backup
from comity.steps.dbt.model import DbtModel, get_dbt_error_class
from comity.steps.enforcement.obligations import NOT_ENFORCEABLE
from comity.steps.tables.formats import UnwritableError, as_sentence, build_unwritable_error

_TABLE_SUFFIX: Final = "__comity_withheld"
_TABLE_PATTERN: Final = rf"{_TABLE_SUFFIX}[0-9]*$"
_DUCKDB_SCHEMA_LOCK: Final = threading.Lock()
"""DuckDB rejects concurrent transactions that create the same schema, instead of making one of them wait."""

_ROLE_SQL: Final = "case grantee when 0 then 'public' else grantee::regrole::text end"
_SCHEMA_OWNER_SQL: Final = """
select nspowner::regrole::text, pg_get_userbyid(nspowner) = current_user from pg_namespace where nspname = {schema}
"""
_SCHEMA_GRANTEES_SQL: Final = """
select distinct {role} from pg_namespace, aclexplode(nspacl) where nspname = {schema} and grantee <> nspowner
"""
_TABLE_GRANTEES_SQL: Final = """
select distinct {role} from pg_class, aclexplode(relacl) where oid = {table}::regclass and grantee <> relowner
"""
_POSTGRESQL_BACKUPS_SQL: Final = """
select nspname, relname, array(
    select distinct {role}
    from (select relacl as acl union all select attacl from pg_attribute where attrelid = c.oid) acls, aclexplode(acl)
    where grantee <> relowner and privilege_type = 'SELECT' order by 1
)
from pg_class c join pg_namespace n on n.oid = relnamespace
where relkind in ('r', 'p') and lower(nspname) in ({schemas}) and relname ~* {pattern} order by 1, 2
"""
_DUCKDB_BACKUPS_SQL: Final = """
select schema_name, table_name, [] from duckdb_tables()
where lower(database_name) = lower({database}) and lower(schema_name) in ({schemas})
and regexp_matches(table_name, {pattern}, 'i') order by 1, 2
"""


def create_backup(model: DbtModel) -> str:
    """Copy a DuckDB or PostgreSQL table to its backup schema, and return the copy's name.

    The transaction stays open, so that the caller can change the original before anything else writes to it.

    Raises:
        `UnwritableError`: if there can be no owner-only copy. The table is then unchanged.
    """
    relation = model.get_relation()
    engine = model.engine
    schema = _build_schema_name(relation.schema)
    try:
        if model.dialect == "postgres":
            _begin_with_postgresql_schema(model, schema)
            execute_sql(model, f"lock table {model.name} in exclusive mode")
        else:
            _begin_with_duckdb_schema(model, engine.quote_table_name((relation.database, schema)))
        names = ((relation.database, schema, name) for name in _iter_table_names(relation.identifier))
        copy = engine.quote_table_name(next(name for name in names if not engine.find_table(name)))
        execute_sql(model, f"create table {copy} as select * from {model.name}")
        if model.dialect == "postgres":
            grantees = _TABLE_GRANTEES_SQL.format(role=_ROLE_SQL, table=engine.quote_literal(copy))
            _revoke_default_privileges(model, f"table {copy}", grantees)
    except get_dbt_error_class() as exc:
        model.adapter.connections.rollback_if_open()
        advice = (
            f"Have an administrator create the schema {engine.quote_identifier(schema)}, owned by dbt's role."
        )
        raise _build_error(
            " ".join(str(exc).split()), advice if "permission denied" in str(exc) else ""
        ) from exc
    return copy


def execute_sql(model: DbtModel, sql: str) -> Any:
    """Run a statement so that it appears in dbt's log, and return the cursor."""
    return model.adapter.connections.add_select_query(sql)[1]


def _begin_with_duckdb_schema(model: DbtModel, schema: str) -> None:
    connections = model.adapter.connections
    with _DUCKDB_SCHEMA_LOCK:
        # An older transaction wouldn't see the schema that another thread has created.
        if connections.get_thread_connection().transaction_open:
            connections.commit()
        execute_sql(model, f"create schema if not exists {schema}")
    connections.begin()


def _begin_with_postgresql_schema(model: DbtModel, schema: str) -> None:
    """Begin a transaction, and either create the backup schema or check that the existing one is owner-only."""
    connections = model.adapter.connections
    name = model.engine.quote_identifier(schema)
    literal = model.engine.quote_literal(schema)
    if not connections.get_thread_connection().transaction_open:
        connections.begin()
    # dbt leaves `begin` to the driver, which assumes that a connection's first transaction is its only one.
    execute_sql(model, "begin")
    # Another thread or job may be creating the same schema.
    execute_sql(model, f"select pg_advisory_xact_lock(hashtext({literal}))")
    grantees = _SCHEMA_GRANTEES_SQL.format(role=_ROLE_SQL, schema=literal)
    existing = execute_sql(model, _SCHEMA_OWNER_SQL.format(schema=literal)).fetchone()
    if existing is None:
        execute_sql(model, f"create schema {name}")
        _revoke_default_privileges(model, f"schema {name}", grantees)
        return
    owner, is_own = existing
    roles = model.engine.fetch_first_column(grantees)
    if is_own and not roles:
        return
    connections.rollback_if_open()
    if not is_own:
        raise _build_error(f"The schema {name} belongs to {owner}.", "Make dbt's role its owner.")
    raise _build_error(
        f"The schema {name} has grants to {format_truncated_list(roles)}.",
        "Revoke them, and exclude the schema from any hook that grants access.",
    )


def _revoke_default_privileges(model: DbtModel, target: str, grantees_sql: str) -> None:
    for role in model.engine.fetch_first_column(grantees_sql):
        execute_sql(model, f"revoke all on {target} from {role}")


def _build_error(reason: str, advice: str) -> UnwritableError:
    problem = f"Comity cannot back up the table in an owner-only schema. {as_sentence(reason)}"
    return build_unwritable_error(NOT_ENFORCEABLE, problem, advice)


def _build_schema_name(model_schema: str) -> str:
    """Return the backup schema for a model's schema. Patterns such as `prod%` and `%_exports` don't match it."""
    return _add_suffix(f"comity_{model_schema.lower()}", "_withheld")


def _iter_table_names(model_table: str) -> Iterator[str]:
    yield _add_suffix(model_table, _TABLE_SUFFIX)
    for number in count(2):
        yield _add_suffix(model_table, f"{_TABLE_SUFFIX}{number}")


def _add_suffix(name: str, suffix: str) -> str:
    """Append `suffix` to `name`, truncating `name` so that the result fits PostgreSQL's length limit."""
    return name.encode()[: POSTGRESQL_NAME_BYTES_MAX - len(suffix)].decode(errors="ignore") + suffix


def require_private_backups(model: DbtModel) -> None:
    """Raise `UnwritableError` if a PostgreSQL role has been granted access to a backup of an export's schema."""
    for backup in list_backups(model) if model.dialect == "postgres" else ():
        if backup.readers:
            table = model.engine.quote_table_name(tuple(backup.name.split(".", 1)))
            raise build_unwritable_error(
                NOT_ENFORCEABLE,
                f"{backup.name} is a backup of withheld data, and other roles can read it.",
                f"Run `revoke all on {table} from {', '.join(backup.readers)}`, and exclude it from any hook that"
                " grants access.",
            )


def list_backups(model: DbtModel) -> list[Backup]:
    """List the backups of any model in this model's schema, where earlier releases put them, and its backup schema."""
    node = model.node
    engine = model.engine
    if not model.is_local:
        # dbt has cached this list.
        names = sorted(each.identifier for each in model.adapter.list_relations(node.database, node.schema))
        return [
            Backup(f"{node.schema}.{name}", None, is_in_model_schema=True)
            for name in names
            if re.search(_TABLE_PATTERN, name, re.IGNORECASE)
        ]
    own_schema = node.schema.lower()
    sql = (_POSTGRESQL_BACKUPS_SQL if model.dialect == "postgres" else _DUCKDB_BACKUPS_SQL).format(
        role=_ROLE_SQL,
        database=engine.quote_literal(node.database),
        schemas=", ".join(map(engine.quote_literal, (own_schema, _build_schema_name(own_schema)))),
        pattern=engine.quote_literal(_TABLE_PATTERN),
    )
    return [
        Backup(f"{schema}.{name}", readers, is_in_model_schema=schema.lower() == own_schema)
        for schema, name, readers in engine.run(sql)
    ]
