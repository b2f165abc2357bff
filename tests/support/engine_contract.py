"""The SQL engines that enforce permits, for the contract tests that run against every engine.

To include a new engine, add an entry to `ENGINES`.
"""

from __future__ import annotations

import os
from dataclasses import dataclass

import pytest

from comity.steps.engines.connections import open_table
from comity.steps.engines.publishing import PublishResult, publish_query
from warehouses import Warehouse, parametrize_engines


@dataclass(frozen=True)
class EngineDialect:
    """The SQL snippets and test settings that differ between engines.

    Attributes:
        any_case: An expression that applies a case-insensitive collation to a string.
        temporaries: A query that returns one row for each of the connection's temporary objects.
        examples: The number of random tables tested in an ordinary run. If it is 1, many other tests are skipped too.
        nested: One value of each type that has named fields.
        prepare: A setup statement that the other snippets depend on.
        random_expression: An expression for a random number from 0 to 1.
        hard_name: The most awkward table name that the engine accepts.
    """

    any_case: str
    temporaries: str
    examples: int
    nested: tuple[str, ...]
    prepare: str = "select 1"
    random_expression: str = "random()"
    hard_name: str = 'Q3."final" it\'s'


_DUCKDB_TEMP_TABLES_SQL = "select table_name from duckdb_tables() where temporary"
_ICU_COLLATION_SQL = (
    "create collation {s}.any_case (provider = icu, locale = 'und-u-ks-level2', deterministic = false)"
)
_POSTGRESQL_TEMP_TABLES_SQL = "select relname from pg_class where relnamespace = pg_my_temp_schema()"

ENGINES = {
    "duckdb": EngineDialect(
        "{0} collate nocase",
        _DUCKDB_TEMP_TABLES_SQL,
        40,
        ("{'a': 1}", "json('{}')", "[json('{}')]", "[map {'a': 1}]"),
    ),
    "postgresql": EngineDialect(
        "{0} collate {s}.any_case",
        _POSTGRESQL_TEMP_TABLES_SQL,
        40,
        ("'{}'::json", "array['{}'::jsonb]", "'<a/>'::xml"),
        # conda-forge builds PostgreSQL 14 without ICU.
        f"do $$begin {_ICU_COLLATION_SQL}; exception when feature_not_supported then create collation"
        f' {{s}}.any_case from "C"; end$$',
    ),
    "snowflake": EngineDialect(
        "collate({0}, 'nocase')",
        _DUCKDB_TEMP_TABLES_SQL,
        6,
        ("parse_json('{}')",),
        random_expression="ascii(uuid_string()) * ascii(right(uuid_string(), 1)) / 9000",
        hard_name="Q3.final; x",
    ),
    "spark": EngineDialect(
        "{0} collate utf8_lcase",
        "show views like 'comity*'",
        1,
        ("array(map('a', 1))",),
        hard_name="Q3_final",
    ),
}
EVERY_ENGINE = list(parametrize_engines(*ENGINES))
_THOROUGH = os.environ.get("COMITY_THOROUGH") == "1"
FAST_ENGINES = list(
    parametrize_engines(*(name for name, dialect in ENGINES.items() if _THOROUGH or dialect.examples > 1))
)
"""The engines that are fast enough for most tests. With `COMITY_THOROUGH=1`, this includes every engine."""
parametrize_all_engines = pytest.mark.parametrize("warehouse", EVERY_ENGINE, indirect=True)


def publish_test_query(warehouse: Warehouse, table, sql: str, permit, parts=None) -> PublishResult:
    """Publish a query's result under a permit, without a node.

    `table` is either a `comity.Table` or the name of a table in the test schema.
    """
    with open_table(warehouse.table(table) if isinstance(table, str) else table, "asset") as target:
        return publish_query(target, warehouse.query(sql), permit, parts or {"": {}})
