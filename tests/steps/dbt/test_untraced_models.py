"""Tests for finding the dbt models whose Jinja fetches values, or whose materialization changes rows."""

import pytest

from comity.steps.dbt.untraced_models import UntracedModels

MACROS = {
    "dbt.get_columns_in_query": "{{ return(load_result('columns').table) }}",
    "dbt_utils.star": "{{ get_columns_in_query(from) }}",
    "dbt_utils.get_column_values": "{{ adapter.dispatch('fetch_values', 'dbt_utils')(table) }}",
    "dbt_utils.default__fetch_values": "{{ return(load_result('values').data) }}",
    "dbt_utils.date_spine": "{{ dbt_utils.get_intervals_between(start, end) }}",
    "dbt_utils.get_intervals_between": "{{ return(load_result('intervals').data) }}",
    "shop.snowflake__star": "{{ run_query(query) }}",
    "shop.list_columns": "{{ run_query('select column_name from information_schema.columns') }}",
}


def build_model(name, code):
    return {
        "unique_id": name,
        "resource_type": "model",
        "name": name,
        "alias": name,
        "raw_code": code,
        "config": {"materialized": "custom"},
        "depends_on": {"nodes": [], "macros": []},
    }


def is_untraced(code="select 1", statements=""):
    macros = MACROS | {"shop.materialization_custom_default": statements}
    model = build_model("names", code)
    manifest = {
        "metadata": {"adapter_type": "duckdb"},
        "nodes": {model["unique_id"]: model},
        "sources": {},
        "macros": {f"macro.{name}": {"macro_sql": text} for name, text in macros.items()},
    }
    return bool(UntracedModels(manifest).inputs)


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("-- describe people\n{% set rows = run_query('select last_name from people') %}", True),
        ("{% call statement('s', fetch_result=true) %}from people{% endcall %}{{ load_result('s') }}", True),
        ("{% set _, rows = adapter.execute(query, fetch=true) %}", True),
        ("{% if execute %}{{ dbt_utils.get_column_values(ref('people'), 'name') }}{% endif %}", True),
        ("select {{ dbt_utils.star(ref('people')) }}, {{ list_columns() }}", False),
        ("{{ dbt_utils.date_spine('day', start, end) }}", False),
        ("{{ config(post_hook='{{ run_query(grants) }}') }} {# {{ run_query(old) }} #}", False),
    ],
)
def test_jinja_is_untraced_only_if_it_fetches_values(code, expected):
    assert is_untraced(code) is expected


@pytest.mark.parametrize(
    ("statements", "expected"),
    [
        ("create table {{ this }} as {{ sql }}; update {{ this }} set {{ target }} = {{ origin }}", True),
        ("{% do run_query('update ' ~ this ~ ' set label = last_name') %}", True),
        ("insert into {{ this }} select last_name from {{ staged }}", True),
        ("{{ create_table_as(false, this, 'select last_name as label from (' ~ sql ~ ')') }}", True),
        ("create table {{ staged }} as {{ sql }}; alter table {{ staged }} rename to {{ name }}", False),
        (
            "delete from {{ this }} where day > 1; /* reload */ insert into {{ this }} by name ({{ sql }})",
            False,
        ),
        ("delete from {{ this }} where day > 1; insert into {{ this }} ({{ sql }})", True),
    ],
)
def test_materialization_is_untraced_only_if_it_does_more_than_store_the_query(statements, expected):
    assert is_untraced(statements=statements) is expected


@pytest.mark.parametrize(
    ("kind", "hook", "expected"),
    [
        ("pre-hook", "set variable names = (select list(name) from {{ ref('people') }})", {"own", "reader"}),
        ("sql_header", "set variable names = (from people);", {"own", "reader"}),
        (
            "pre-hook",
            "{% do run_query('set variable n = (from ' ~ ref('people') ~ ')') %}",
            {"own", "reader"},
        ),
        ("pre-hook", "select set_config('app.name', max(name), false) from people", {"own", "reader"}),
        ("post-hook", "copy {{ this }} to 'rows.csv'", {"reader"}),
        ("pre-hook", "set threads = 1; select count(*) from people; grant select on people to bi", set()),
        ("pre-hook", "insert into log select count(*) from people; delete from {{ this }}", set()),
    ],
)
def test_hook_that_stores_values_outside_tables_makes_their_readers_untraced(kind, hook, expected):
    queries = {"people": "select 1", "own": "select 1", "reader": "select getvariable('names')"}
    nodes = {name: build_model(name, code) for name, code in queries.items()}
    nodes["own"]["config"][kind] = hook if kind == "sql_header" else [{"sql": hook}]
    manifest = {"metadata": {"adapter_type": "duckdb"}, "nodes": nodes, "sources": {}, "macros": {}}

    assert UntracedModels(manifest).inputs.keys() == expected


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("select * from people", True),
        ('select * from other join {{ target.schema }}."PEOPLE" using (id)', True),
        ("with people as (select * from prod.people) select * from people", True),
        ("with people (id) as (select 1) select * from people -- from prod.people", False),
        ("select * from {{ source('raw', 'people') }}", False),
    ],
)
def test_model_is_untraced_if_it_names_another_without_ref(code, expected):
    nodes = {"people": build_model("people", "select 1"), "reader": build_model("reader", code)}
    nodes["reader"]["language"] = "sql"
    manifest = {"metadata": {"adapter_type": "duckdb"}, "nodes": nodes, "sources": {}, "macros": {}}

    assert UntracedModels(manifest).inputs == ({"reader": {"people"}} if expected else {})
