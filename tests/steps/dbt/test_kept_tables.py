"""Tests for telling whether a materialization's statements can change the model's own table."""

from types import SimpleNamespace

import pytest

from comity.steps.dbt.kept_tables import is_written, iter_effects

ORDERS = SimpleNamespace(database="shop", schema="main", identifier="orders")


def may_write_table(sql, adapter, node):
    return is_written(set(iter_effects(sql, adapter, node)))


@pytest.mark.parametrize(
    ("adapter", "sql"),
    [
        ("duckdb", 'create or replace table "shop"."main"."Orders" as select 1'),
        ("duckdb", "create table if not exists orders as select 1; insert into orders select 1"),
        ("duckdb", "drop table if exists main.orders cascade; create table if not exists orders as select 1"),
        ("duckdb", "select '--'; /* it's new */ alter table next rename to orders"),
        ("duckdb", "with s as (select 1) merge into orders using s on true when matched then delete"),
        ("postgres", "refresh materialized view concurrently main.orders with data"),
        ("postgres", "alter table orders attach partition next for values in (1)"),
        ("postgres", "do $$ begin perform 1; insert into orders select 1; end $$"),
        ("postgres", "call reload()"),
        ("postgres", "create table if not exists log as select * from orders; call reload()"),
        ("duckdb", "drop view if exists orders; create view if not exists orders as select 1"),
        ("snowflake", "alter table next swap with orders"),
        ("snowflake", "create or replace table orders clone next"),
        ("snowflake", "insert into identifier('main.orders') select 1"),
        ("snowflake", "execute immediate 'insert into orders select 1'"),
        (
            "bigquery",
            "merge into `shop`.`main`.`orders` using next on false when not matched then insert row",
        ),
        ("clickhouse", "exchange tables next and orders"),
        ("clickhouse", "alter table orders replace partition id '1' from next"),
    ],
)
def test_finds_a_write_to_the_table(adapter, sql):
    assert may_write_table(sql, adapter, ORDERS)


@pytest.mark.parametrize(
    "sql",
    [
        "create table if not exists orders as select 1; insert into ops.log values ('built')",
        "create table if not exists main.orders as select 1; call log_build()",
        "insert into ops.log select 'orders; update orders', count(*) from orders",
        "create temp table next as select 1; create table if not exists orders as select * from next",
        "drop table if exists staging.orders; create table staging.orders as select * from orders",
        "alter table orders add column if not exists note text; create index on orders (id)",
        "-- insert into orders\ngrant insert on orders to loader; comment on table orders is 'update daily'",
    ],
)
def test_ignores_statements_that_leave_the_rows(sql):
    assert not may_write_table(sql, "postgres", ORDERS)
