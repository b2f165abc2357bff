"""Tests for dbt models whose SQL can run only in their materialization, or whose materialization keeps old rows."""

import json
import re
from contextlib import closing, contextmanager

import psycopg2
import pytest
from dagster_dbt.core import resource

from comity.node.client.column_schemas import ColumnClassesRequest
from comity.node.client.relation_schemas import RelationsRequest
from dbt_shop import select
from postgresql_server import run_postgresql
from study_coalitions import build_policy_toml

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

ENTRIES = {
    "*/customers": 'internal\ncolumn_classes = { personal = ["email"] }',
    "*/feed": 'outgoing\nkeep = ["id"]',
    "*/**": "internal",
}
MACROS = """
{% macro columns() %} id, email as contact {% endmacro %}
{% materialization templated, default %}
  {% call statement('main') %}
    create or replace table {{ this }} as {{ sql | replace('__FILTER__', 'true') | replace('<ROWS>', 'limit 9') }}
  {% endcall %}
  {% do adapter.commit() %} {{ return({'relations': [this.incorporate(type='table')]}) }}
{% endmaterialization %}
{% materialization once, default %}
  {% call statement('main') %} create table if not exists {{ this }} as {{ sql }} {% endcall %}
  {% do run_query("create table if not exists builds (name text); insert into builds values ('frozen')") %}
  {{ run_hooks(post_hooks) }}
  {% do adapter.commit() %} {{ return({'relations': [this.incorporate(type='table')]}) }}
{% endmaterialization %}
{% materialization appended, default %}
  {% set rows = '(' ~ sql ~ ') where id not in (select id from ' ~ this ~ ')' %}
  {% do run_query('create table if not exists ' ~ this ~ ' as from (' ~ sql ~ ') limit 0') %}
  {% set count = run_query('select count(*) from ' ~ rows)[0][0] %}
  {% call statement('main') %} {% if count %} insert into {{ this }} from {{ rows }} {% else %} select 1 {% endif %}
  {% endcall %}
  {% do adapter.commit() %} {{ return({'relations': [this.incorporate(type='table')]}) }}
{% endmaterialization %}
{% materialization swapped, default %}
  {% set table = this.incorporate(type='table') %} {% set next = make_intermediate_relation(table) %}
  {% call statement('main') %} create table {{ next }} as {{ sql }} {% endcall %}
  {% do adapter.drop_relation(table) %} {% do adapter.rename_relation(next, table) %}
  {% do adapter.commit() %} {{ return({'relations': [this.incorporate(type='table')]}) }}
{% endmaterialization %}
"""
VIEW = "{{ config(materialized='view') }}"
RENAMED = "select {{ columns() }} from {{ ref('customers') }}"
TEMPLATE = f"{{{{ config(materialized='templated') }}}} {RENAMED} where __FILTER__"
MODELS = {
    "filtered": TEMPLATE,
    "unparsable": f"{TEMPLATE} <ROWS>",
    "hooked": """{{ config(materialized='table', post_hook='drop table scratch',
        pre_hook="create temp table scratch as select * from {{ ref('customers') }}") }}
        select *, email as contact from scratch -- {{ ref('customers') }}""",
    "with_header": f"{{{{ config(materialized='table', sql_header='set threads = 1;') }}}} {RENAMED}",
    "in_file": f"{{{{ config(materialized='external', location='in_file.parquet') }}}} {RENAMED}",
    "batched": """{{ config(materialized='incremental', incremental_strategy='microbatch', event_time='day',
        begin=modules.datetime.date.today().isoformat(), batch_size='year') }}
        select {{ columns() }}, now() as day, upper(region) from {{ ref('customers') }}""",
    "lookup": f"{{{{ config(materialized='table_function', parameters='wanted') }}}} {RENAMED} where id = wanted",
    "looked_up": "{{ config(materialized='table') }} select contact as handle from {{ ref('lookup') }}(1)",
    "numbered": f"{VIEW} select nextval('numbers') as number, email as contact from {{{{ ref('customers') }}}}",
    "failing_view": f"{VIEW} select cast(email as integer) as contact from {{{{ ref('customers') }}}}",
}


def prepare(shop, **models):
    shop.start(policy=build_policy_toml(ENTRIES))
    (shop.folder / "models/repeat_buyers.sql").unlink()
    (shop.folder / "models/schema.yml").unlink()
    shop.write("macros", custom=MACROS)
    shop.write(**models)


def list_personal(shop, asset, *columns):
    classes = shop.node.bridge.find_column_classes(ColumnClassesRequest(asset, list(columns))).classes
    return [name for name in columns if "personal" in classes.get(name, ())]


@contextmanager
def use_postgresql(shop):
    """Point the project at a new PostgreSQL server, and yield a cursor."""
    with run_postgresql("UTC") as url:
        login = {"host": url.partition("host=")[2], "dbname": "postgres", "user": "comity"}
        target = login | {"type": "postgres", "password": "-", "port": 5432, "schema": "public"}
        (shop.folder / "profiles.yml").write_text(
            json.dumps({"shop": {"target": "t", "outputs": {"t": target}}})
        )
        with closing(psycopg2.connect(**login)) as connection, connection.cursor() as cursor:
            connection.autocommit = True
            yield cursor


def predict(shop, runner):
    """Build in audit mode, and return the predicted refusals' codes."""
    shop.node.comity("audit-mode", "start", "*/**")
    assert shop.build(runner)
    rows = shop.node.comity("audit-mode", "report")["observations"]
    shop.node.comity("audit-mode", "end", "*/**")
    return {row["code"] for row in rows if row["outcome"] == "refuse" and row["in_newest"]}


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_unrestricted_models_are_built_as_without_comity_and_keep_their_classes(shop, runner):
    prepare(shop, **MODELS)
    shop.query("create sequence numbers")
    assert shop.build(runner), shop.read_messages()
    for name in MODELS.keys() - {"lookup", "looked_up"}:
        assert list_personal(shop, name, "contact") == ["contact"], name
    assert list_personal(shop, "looked_up", "handle") == ["handle"]
    for name in ("filtered", "hooked", "in_file", "batched"):
        assert list_personal(shop, name, "id") == [], name
    assert shop.query("select nextval('numbers')") == [(1,)]


def test_export_whose_sql_is_a_template_is_refused_until_it_selects_from_an_internal_model(shop):
    prepare(shop, feed=TEMPLATE)
    assert predict(shop, "command") == {"restriction_not_enforceable"}
    shop.query("drop table feed")

    refused = shop.dbt("build").expect(1, feed="error", customers="success")
    assert "materialization templated" in refused.messages["feed"]
    assert ("feed",) not in shop.query("show tables")

    shop.write(staged=TEMPLATE, feed=select("staged", materialized="table"))
    shop.dbt("build").expect(0)
    assert shop.query("from feed") == [(1,), (2,), (3,)]


def test_only_tables_that_can_keep_rows_are_recorded_with_older_rows(shop):
    prepare(shop, history=select("customers", materialized="appended"), lookup=MODELS["lookup"])
    for name, table in {"fresh": "dbt.ref('customers')", "own": "dbt.ref('customers') or dbt.this"}.items():
        code = f"def model(dbt, session):\n    dbt.config(materialized='table')\n    return {table}\n"
        (shop.folder / f"models/{name}.py").write_text(code)
    shop.dbt("build").expect(0)

    shop.dbt("build").expect(0)

    media_types = {
        name: shop.node.get_latest_version(name)["media_type"] for name in ("history", "fresh", "own")
    }
    assert {name for name, each in media_types.items() if "older-rows" in each} == {"history", "own"}
    assert "lookup" not in shop.inspect()


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_table_that_its_materialization_kept_gets_no_new_record(shop, runner, monkeypatch):
    monkeypatch.setattr(resource, "check_output", lambda _: b"installed: 1.11.0", raising=False)
    hook = "create or replace table log as select 1 as id"
    prepare(shop, frozen=select("customers", materialized="once", post_hook=hook))
    shop.write(swapped=select("customers", materialized="swapped"))
    assert shop.build(runner)
    record = shop.node.get_latest_version("frozen")["actuation"]
    replaced = shop.node.get_latest_version("swapped")["actuation"]

    assert not shop.build(runner)
    assert shop.node.get_latest_version("swapped")["actuation"] != replaced
    assert shop.node.get_latest_version("frozen")["actuation"] == record

    option = re.search(r"`(--exclude \w+)`", shop.read_messages())[1]
    shop.dbt("build", *option.split()).expect(0)
    assert predict(shop, runner) == {"content_changed"}


def test_materialized_view_is_refreshed_when_only_its_indexes_change(shop):
    prepare(shop, hooked=MODELS["hooked"], numbered=MODELS["numbered"])
    shop.write(
        current="""{{ config(materialized='incremental', unique_key='id') }}
            select id, '{{ var("plan", "old") }}'::text as plan from {{ ref('customers') }}""",
        plans="""{{ config(materialized='materialized_view', indexes=[{'columns': [var('index', 'id')]}]) }}
            select * from {{ ref('current') }}""",
    )
    with use_postgresql(shop) as cursor:
        cursor.execute("create sequence numbers")
        shop.dbt("build").expect(0)
        shop.dbt("run", "--select", "current+", "--vars", "{plan: new, index: plan}").expect(0)
        cursor.execute("select min(plan), max(plan), nextval('numbers') from plans")
        assert cursor.fetchall() == [("new", "new", 1)]
    assert list_personal(shop, "hooked", "id", "contact") == ["contact"]


def test_materialized_view_with_another_definition_is_refused_as_predicted(shop):
    stored = "{{ config(materialized='materialized_view') }}"
    changing = f"{stored} select {{{{ var('id', 1) }}}} as id, 2 as other"
    prepare(shop, total=changing, feed=changing, steady=f"{stored} select 1 as id")
    changed = ("--vars", "{id: 2}")

    def predict_models(*options):
        shop.dbt("run", *options).expect(0)
        rows = shop.node.comity("audit-mode", "report")["observations"]
        refused = [row for row in rows if row["outcome"] == "refuse" and row["in_newest"]]
        return {row["asset"].partition("/")[2] for row in refused}

    with use_postgresql(shop) as cursor:
        shop.dbt("run").expect(0)
        cursor.execute("drop materialized view total; create materialized view total as select 2 as id")
        shop.dbt("run").expect(1, total="error", feed="success", steady="success")
        shop.dbt("run", "--full-refresh").expect(0)

        shop.node.comity("audit-mode", "start", "*/**", "feed")
        assert predict_models() == set()
        assert predict_models(*changed) == {"total", "feed"}
        shop.dbt("run", "--full-refresh", *changed).expect(0)
        shop.node.comity("audit-mode", "end", "*/**", "feed")

        # On other warehouses, only the node can tell that the definition may have changed.
        writes = shop.node.bridge.find_relations(RelationsRequest(["total"])).writes
        assert {write.build.definition for write in writes} == {"uncertain"}
        shop.dbt("run").expect(1, total="error", feed="error", steady="success")
