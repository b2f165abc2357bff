"""Tests for finding the tables that the SQL of a dbt hook writes."""

import pytest

from comity.steps.dbt.hook_sql import find_hook_targets, may_write
from comity.steps.dbt.python_writes import list_python_statements


@pytest.mark.parametrize(
    ("adapter", "sql", "effect"),
    [
        ("duckdb", "insert into /* x */ exports.customers select 1", "adds"),
        ("duckdb", 'insert or replace into "shop"."exports"."Customers" by name select 1 as id', "adds"),
        ("duckdb", "select 1; -- load\ncopy customers (id) from 'rows.csv'", "adds"),
        ("duckdb", "create or replace table customers as from customers union from others", "adds"),
        ("duckdb", "alter table others rename to customers", "adds"),
        (
            "postgres",
            "with old as (delete from others returning *) insert into customers select * from old",
            "adds",
        ),
        (
            "postgres",
            "merge into customers c using others o on true when not matched then insert values (1)",
            "adds",
        ),
        ("postgres", "do $$ begin insert into customers values (1); end $$", "adds"),
        ("postgres", "insert into customers values ('unterminated)", "adds"),
        ("snowflake", "copy into customers from @stage", "adds"),
        ("snowflake", "insert all into others into customers select 1", "adds"),
        ("snowflake", "execute immediate 'insert into customers select 1'", "adds"),
        ("bigquery", "insert `my-project.exports.customers` (id) values (1)", "adds"),
        ("spark", "insert overwrite table exports.customers select 1", "adds"),
        ("unknown", "insert into customers select 1", "adds"),
        ("postgres", "update only customers c set plan = 1", "changes"),
        ("duckdb", "alter table customers rename last_name to plan", "changes"),
        ("postgres", "alter table customers rename last_name to plan", "changes"),
        ("postgres", "alter table customers alter plan type text using last_name", "changes"),
        ("duckdb", "alter table customers add note text default 'Abernathy'", "changes"),
        ("postgres", "do $$ begin alter table customers add column note text; end $$", "changes"),
        ("duckdb", "create table customers as from others; create index ids on customers (id)", "adds"),
        ("postgres", "truncate others, customers", "removes"),
        ("duckdb", "delete from customers", "removes"),
        ("postgres", "comment on table others is 'loaded into customers'", None),
        ("postgres", "insert into log select 'insert into customers' from customers", None),
        ("postgres", "grant insert, update on customers to loader", None),
        ("postgres", "create index on customers using btree (id); analyze customers", None),
        ("postgres", "alter table customers add primary key (id)", None),
        ("postgres", "alter table customers enable row level security", None),
        ("duckdb", "copy customers to 'rows.csv'", None),
    ],
)
def test_finds_the_effect_on_a_table(adapter, sql, effect):
    effects = {target.effect for target in find_hook_targets(sql, adapter) if target.name == "customers"}

    assert effects == ({effect} if effect else set())
    assert may_write(sql) or not effect


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("session.execute(f'update {schema}.feed set plan = {value}')", True),
        ("name = 'exports.feed'; session.execute(f'update {name} set plan = 1')", True),
        ("name = 'feed'; session.execute('insert into exports.' + name + ' from rows')", True),
        ("rows.insert_into('exports.feed')", True),
        (
            "'update feed set plan = 1'; session.sql('select * from feed'); labels.update(source='feed')",
            False,
        ),
        ("dbt.ref('feed').insert_into('log')", False),
    ],
)
def test_finds_the_table_that_a_python_model_writes(code, expected):
    targets = [find_hook_targets(sql, "duckdb") for sql in list_python_statements(code)]

    assert any(target.name == "feed" for found in targets for target in found) is expected
