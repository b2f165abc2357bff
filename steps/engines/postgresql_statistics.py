"""Removes withheld values from PostgreSQL's statistics (`pg_stats`) after a write, or warns that some may remain.

PostgreSQL's statistics contain samples of old rows, and expose them to anyone who may read the table.
"""

from __future__ import annotations

from typing import Final

from comity.node.client import PermittedOutput
from comity.steps.enforcement.nested_fields import find_unrestrictable_columns
from comity.steps.engines.contents import EngineRows
from comity.steps.engines.engine_base import Engine, EngineFailedError
from comity.steps.tables.formats import as_sentence

LOCK_TIMEOUT: Final = "10s"
"""The longest time to wait for another writer. The table is already committed by then, and its record is delayed by the
wait.
"""
_SAMPLED_RELATIONS_SQL: Final = """
with recursive below as (
  select {table}::regclass::oid as oid union select inhrelid from pg_inherits join below on inhparent = oid
), family as (select oid from below union select inhparent from pg_inherits join family on inhrelid = oid),
parts as (
  select oid, oid as base from family
  union select indexrelid, oid from pg_index join family on indrelid = oid where indexprs is not null
)
select (pg_identify_object(c.tableoid, base, 0)).identity, c.oid,
  pg_has_role(relowner, 'USAGE') or pg_has_role(datdba, 'USAGE'),
  (reltuples <= 0 and (relkind <> 'p' or relpages < 0))
  or exists (select from pg_attribute where attrelid = c.oid and attnum > 0 and attstattarget = 0 and not attisdropped
    and (c.oid <> base or attname in ({columns})))
  or exists (select from pg_statistic_ext e where stxrelid = c.oid and to_jsonb(e) ->> 'stxstattarget' = '0')
from parts join pg_class c using (oid) join pg_namespace n on n.oid = relnamespace
  join pg_database on datname = current_database(),
lateral (
  select count(*) as seen from pg_stats where (schemaname, tablename) = (nspname, relname) and null_frac < 1
  and (c.oid <> base or attname in ({columns}))
) samples
where seen > 0 or (reltuples >= 0 and (row_security_active(base) or not has_table_privilege(base, 'SELECT')))
  or exists (select from pg_statistic_ext e where stxrelid = c.oid and to_jsonb(e) ->> 'stxstattarget' = '0')
"""
"""A query for the partitions, parents, and indexes of a table that have samples of the given columns, or whose samples
are hidden from the current role.

Each row also shows the relation's table, whether the role may analyze it, and whether `ANALYZE` would leave its samples
in place because it has no rows or has a statistics target of 0.
"""


def clear_statistics(table: str, rows: EngineRows, permitted: PermittedOutput) -> list[str]:
    """Remove withheld values from the sample values that PostgreSQL keeps in a table's planner statistics.

    The write to the table must already be committed. Return warnings if some withheld values may remain.

    Args:
        rows: A table or query with the same columns as the table. It is used to look up the column names and types.
    """
    engine = rows.engine
    allowed = rows.get_allowed_columns(permitted)
    nested = find_unrestrictable_columns(
        (name for name in allowed if engine.get_type_family(rows.types[name]) == "nested"), permitted
    )
    unrestricted = set[str]() if permitted.obligations else allowed.keys() - nested
    columns = ", ".join(engine.quote_literal(name) for name in rows.names if name not in unrestricted)
    if engine.dialect != "postgresql" or not columns:
        return []
    query = _SAMPLED_RELATIONS_SQL.format(table=engine.quote_literal(table), columns=columns)
    try:
        with (
            engine.translate_errors("Comity could not refresh them", hide_values=True),
            engine.open_transaction(writes=True),
        ):
            remedies = _refresh_statistics(engine, query)
    except EngineFailedError as exc:
        remedies = [f"{as_sentence(exc)} Run: ANALYZE {table}"]
    return [
        f"The planner statistics for {table} may still expose withheld values, for example in pg_stats."
        f" {remedy}"
        for remedy in remedies
    ]


def _refresh_statistics(engine: Engine, query: str) -> list[str]:
    """Run `ANALYZE` on the tables whose statistics contain sampled values, so that the old samples are replaced.

    Return instructions for any cleanup that the table's owner or a superuser has to do instead.
    """
    engine.run(f"set local lock_timeout = '{LOCK_TIMEOUT}'")
    owned = {table: is_owned for table, _, is_owned, _ in engine.run(query)}
    if owned_tables := ", ".join(sorted(table for table in owned if owned[table])):
        engine.run(f"analyze {owned_tables}")
    others = ", ".join(sorted(table for table in owned if not owned[table]))
    remedies = [f"Ask the table's owner to run: ANALYZE {others}"] if others else []
    stale = ", ".join(str(oid) for _, oid, _, is_stale in engine.run(query) if is_stale)
    if not stale:
        return remedies
    ((is_superuser, has_expressions),) = engine.run(
        "select current_setting('is_superuser')::boolean, to_regclass('pg_stats_ext_exprs') is not null"
    )
    removal = (
        f"delete from pg_statistic where starelid in ({stale});"
        f" update pg_statistic_ext_data set stxdmcv = null{', stxdexpr = null' if has_expressions else ''}"
        f" where stxoid in (select oid from pg_statistic_ext where stxrelid in ({stale}))"
    )
    if not is_superuser:
        return [
            *remedies,
            (
                "ANALYZE skips empty tables and columns with a statistics target of 0. Ask a superuser to"
                f" run: {removal}"
            ),
        ]
    engine.run(f"{removal}; analyze {owned_tables}")
    return remedies
