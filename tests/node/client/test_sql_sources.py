"""The columns that the columns of a dbt model are made from, read from its SQL before dbt runs."""

from __future__ import annotations

import pytest

from comity.node.client.sql_sources import all_sources, sql_sources


@pytest.mark.parametrize(
    ("code", "sources", "complete"),
    [
        (
            "{{ config(a='b') }} select p.Name as who, days from {{ ref('p') }} p {# x #}",
            {"who": ["name"]},
            True,
        ),
        (
            "with a as (select name as x from p) select x || y as z from a",
            {"x": ["name"], "z": ["name", "x", "y"]},
            True,
        ),
        ("select id from a union all select x from b union select name from c", {"id": ["name", "x"]}, True),
        ("with a(who, n) as (select name, 1 as n from p) select * from a", {"who": ["name"]}, True),
        ("select * rename (name as who) from p", {"who": ["name"]}, True),
        ("select phone from p, unnest(phones) as t(phone)", {"phone": ["phones"]}, True),
        ("select count(distinct name) as n, lag(a) over (order by name) as b from p", {"b": ["a"]}, True),
        ("select {{ hashed(['name', \"order\"]) }} as id from p", {"id": ["name", "order"]}, True),
        (
            "select a as b from p {% if is_incremental() %} where a > '{{ var('x') }}' {% endif %}",
            {"b": ["a"]},
            True,
        ),
        ("select {{ star(ref('p'), prefix='x') }}, a as b from p", {"b": ["a"]}, False),
        ("select upper(name) from p", {}, False),
        ("select {% for c in cs %} {{ c }} as {{ c }}_2, {% endfor %} 1 as one from p", {}, False),
        ("{{ union_relations([ref('a')]) }}", {}, False),
        ("select 'never closed", {}, False),
    ],
)
@pytest.mark.parametrize("dialect", ["duckdb", "of_tomorrow"])
def test_sources_are_read(code: str, sources: dict[str, list[str]], dialect: str, *, complete: bool) -> None:
    read = sql_sources(code, dialect)
    assert (all_sources([read]), read.complete) == (sources, complete)
