"""Tests predicting the source columns of a dbt model's columns from its code, before dbt runs."""

from __future__ import annotations

import pytest

from comity.libraries.sql_tracing.columns import split_source
from comity.libraries.sql_tracing.dbt_forecast import compute_transitive_sources, predict_column_sources
from comity.libraries.sql_tracing.dbt_manifest import may_retain_older_rows, read_dbt_columns
from comity.libraries.sql_tracing.sources import trace_column_sources

STAGED = """
with source as (select * from {{ source('shop', 'people') }}), orders as (select * from {{ ref('orders') }}),
renamed as (select id as person, upper(name) as who, city from source),
totals as (select person, sum(amount) as total from orders where note <> '' group by 1),
final as (select renamed.*, coalesce(totals.total, 0) as spent from renamed left join totals using (person))
select * from final
"""


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize(
    ("code", "sources", "complete"),
    [
        (
            "{{ config(a='b') }} select p.Name as who, days from {{ ref('p') }} p {# x #}",
            {"who": "name"},
            True,
        ),
        (STAGED, {"person": "id", "who": "name", "spent": "amount"}, True),
        ("with a as (select name as x, y from p) select x || y as z from a", {"z": "name y"}, True),
        ("select id from a union all select x from b union select name from c", {"id": "name x"}, True),
        ("select * from a union all select * from b", {}, False),
        ("select label from a union all select * from b", {"label": "*"}, False),
        ("with a(who, n) as (select name, 1 as n from p) select * from a", {"who": "name"}, True),
        ("select * rename (name as who) from p", {"who": "name"}, True),
        (
            "select a.name as x, b.name as y, city as z from a join b on a.id = b.id",
            {"x": "name", "y": "name", "z": "city"},
            True,
        ),
        ("select phone from p, unnest(phones) as t(phone)", {"phone": "phones"}, True),
        ("select to_json(p) as doc, days from {{ ref('p') }}", {"doc": "*"}, True),
        ("select who, days from {{ ref('p') }} q(who)", {"who": "*"}, True),
        ("select count(distinct name) as n, lag(a) over (order by name) as b from p", {"b": "a"}, True),
        ("select {{ hashed(['p.name', \"order\"]) }} as id from p", {"id": "name order"}, True),
        (
            "with a as (select t, name from p) select {{ cut('day', 't') }} as d, name from a",
            {"d": "t"},
            True,
        ),
        (
            "select a as b from p {% if is_incremental() %} where a > '{{ var('x') }}' {% endif %}",
            {"b": "a"},
            True,
        ),
        ("select {{ star(ref('p'), prefix='x') }}, a as b from p", {"b": "a"}, False),
        ("select upper(name) from p", {}, False),
        (
            "select {% for c in cs %} sum(n) as {{ c }}_2, {% endfor %} name as who from p",
            {"who": "name"},
            False,
        ),
        ("{{ union_relations([ref('a')]) }}", {}, False),
        ("select 'never", {"select": "*", "never": "*"}, False),
    ],
)
@pytest.mark.parametrize("dialect", ["duckdb", "postgres"])
def test_forecast_predicts_source_columns(
    code: str, sources: dict[str, str], dialect: str, *, complete: bool
) -> None:
    read = predict_column_sources(code, dialect)
    actual = {
        name: "*" if "*" in sources else " ".join(sources)
        for name, sources in compute_transitive_sources([dict(read.columns)]).items()
    }
    assert (actual, read.complete) == (sources, complete)


WITH_MACROS = {
    "with a as (select {{ listed() }} {{ extra() }} from p) select name as who from a": "name",
    "with a as (select {{ listed() }}, id as key, id from p), b as (select * from a) select name as who from b": "name",
    "select id {{ extra() }}, name as who from {{ var('people') }} {{ only_live() }} and id > 1": "name",
    "select id, {{ extra('email') }}\n who, name from p": "",
    "select {{ hashed('email') }} who, name from p": "email",
    "with a as ({{ merged() }}), b as (select name as x from a) select x as who from b": "name",
    "with a as (select name as x from p), b as (select ?? ( ) ! from a) select x as who from b": "name",
    "with a as (select name as who from p) select ?? ( ) ! from a": "name",
    "with a as (select id, email from p), b as (select * from a) select b.gone as who from b": "",
    "select upper(status) as who, email from {{ ref('status') }}": "",
    "with a(who) as (select * from p) select who, email from a": "",
    "select max(name) over ({{ partitioned() }} order by id) as who from p {{ group_by(1) }}": "name",
    "select {% if var('x', false) %} email {% else %} name {% endif %} as who from p": "name",
    "select {% if target.type == 'spark' %} a {% elif target.type in ['duckdb'] %} b {% endif %} as who from p": "b",
    "{% set full %} first || last {% endset %} {% set q %} select 1 {% endset %} select {{ full }} as who from p": (
        "first last"
    ),
    "select {% for c in ['a', 'b'] %} {{ c }}_name {{ '||' if not loop.last }} {% endfor %} as who from p": (
        "a_name b_name"
    ),
    "select {% for c in columns %} p.{{ c }} as x_{{ c }}, {% endfor %} name as who from p": "name",
    "select {{ joined('id', 'order by name') }} || {{ added('day', ref('email')) }} as who from p": "id",
    "select name as who, email from p pivot (max(id) for city in ({{ cities() }}))": "",
    "{% set a = 'xx' %}" + "{% set a = a ~ a %}" * 60 + "select name as who from p": "name",
}


@pytest.mark.parametrize("code", WITH_MACROS, ids=range(len(WITH_MACROS)))
def test_forecast_reads_around_macros_and_invents_no_source(code: str) -> None:
    # Without any Jinja, a forecast keeps its doubtful sources.
    sources = predict_column_sources("{% set unused = 1 %}" + code, "duckdb")
    prediction = compute_transitive_sources([dict(sources.columns)])
    assert prediction.get("who", []) == WITH_MACROS[code].split()


def test_source_names_its_table_only_if_certain() -> None:
    code = "with g as (select * from db.Teams) select u.name as a, g.name as b, city from {{ ref('users') }} u, g"
    prediction = predict_column_sources(code, "duckdb", with_tables=True)
    assert [split_source(source) for _, (source,) in prediction.columns] == [
        ("comity__schema.users", "name"),
        ("db.teams", "name"),
        ("", "city"),
    ]
    traced = trace_column_sources(
        "select city from db.Users", "duckdb", lambda *_: ["City"], with_tables=True
    )
    assert [split_source(source) for _, (source,) in traced.columns] == [("db.users", "City")]


def test_snapshot_key_is_traced_through_ephemeral_model() -> None:
    inner = {"raw_code": "select lower(email) as login from p", "config": {"materialized": "ephemeral"}}
    outer = {
        "raw_code": "select * from {{ ref('inner') }}",
        "config": {"materialized": "snapshot", "unique_key": "login"},
        "depends_on": {"nodes": ["inner"]},
    }
    nodes = {
        "inner": inner | {"resource_type": "model", "name": "inner"},
        "outer": outer | {"resource_type": "snapshot", "name": "outer"},
    }
    manifest = {"nodes": nodes, "sources": {}}
    assert read_dbt_columns(manifest, "outer").sources == {
        "login": ["email"],
        "dbt_scd_id": ["email", "login"],
    }
    assert may_retain_older_rows(manifest, "outer")
