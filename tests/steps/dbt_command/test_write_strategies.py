"""Tests the code that stores a model's rows, and the hooks that log its build."""

import pytest

from dbt_shop import select
from study_coalitions import build_policy_toml

pytestmark = pytest.mark.slow

POLICY = build_policy_toml(
    {"*/feed": 'outgoing\nkeep = ["plan"]', "*/*": "internal"},
    more='[column_classes]\npersonal = ["surname"]\n',
)
MACROS = """
{% macro get_incremental_insert_only_sql(arguments) %}
  insert into {{ arguments['target_relation'] }} select * from {{ arguments['temp_relation'] }}
{% endmacro %}
{% materialization reload, default %}
  {% set old = load_cached_relation(this) %}
  {% if old %}{% do adapter.truncate_relation(old) %}{% endif %}
  {% call statement('main') %}
    {% if old %} insert into {{ this }} {% else %} create table {{ this }} as {% endif %} {{ sql }}
  {% endcall %}
  {{ adapter.commit() }}{{ return({'relations': [this.incorporate(type='table')]}) }}
{% endmaterialization %}
"""
LOG = """{{ config(materialized='table', post_hook="insert into {{ ref('audit_log') }} values (1)") }} """


@pytest.mark.parametrize(
    "config",
    [
        "materialized='reload'",
        "materialized='incremental', incremental_strategy='insert_only'",
        (
            "materialized='incremental', incremental_strategy='merge', unique_key='id',"
            " merge_update_columns=['surname'], merge_update_set_expressions={'plan': 'DBT_INTERNAL_SOURCE.surname'}"
        ),
    ],
    ids=["materialization", "strategy", "expression"],
)
def test_export_is_refused_if_the_write_moves_personal_values_to_another_column(shop, config):
    def write_members(columns):
        shop.write(members=f"{{{{ config({config}) }}}} select {columns} from {{{{ ref('people') }}}}")

    shop.start(policy=POLICY)
    shop.write("macros", strategies=MACROS)
    rows = (f"{number},plan{number % 3},Zorb{number * 7919:x}son\n" for number in range(60))
    (shop.folder / "seeds/people.csv").write_text("id,plan,surname\n" + "".join(rows))
    write_members("id, plan, surname")
    shop.write(feed="{{ config(materialized='table') }} select plan from {{ ref('members') }}")
    shop.dbt("build", "--select", "+feed").expect(0)
    write_members("id, surname, plan")

    shop.dbt("build", "--select", "+feed").expect(1, members="success", feed="error")

    assert shop.query("select count(distinct plan) from feed") == [(3,)]


def test_models_can_log_to_a_shared_model_that_they_do_not_read(shop):
    shop.start(policy=POLICY)
    shop.write(
        audit_log="{{ config(materialized='table') }} select 0 as entry",
        first=f"{LOG}select 1 as x",
        second=f"{LOG}select * from {{{{ ref('first') }}}} -- Builds are logged in audit_log.",
    )

    shop.dbt("build", "--select", "+second").expect(0)
    shop.dbt("build", "--select", "first", "second").expect(0)
    assert shop.query("select count(*) from audit_log") == [(5,)]

    shop.write(reader=select("audit_log", materialized="table") + " -- depends_on: {{ ref('second') }}")
    shop.dbt("build", "--select", "+reader").expect(1, second="success", reader="error")


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_view_that_logs_to_a_shared_model_can_be_read(shop, runner):
    shop.start(policy=POLICY)
    logging_view = LOG.replace("table", "view")
    shop.write(
        audit_log="{{ config(materialized='table') }} select 0 as entry",
        first=f"{logging_view}select 1 as x",
        between="{{ config(materialized='ephemeral') }} " + select("first"),
        second=logging_view + select("between"),
        third=LOG + select("second"),
        fourth=select("second", materialized="table"),
    )

    assert shop.build(runner)
    shop.dbt("build", "--select", "third", "fourth").expect(0)

    assert shop.query("select x, (select count(*) from audit_log) from fourth") == [(1, 5)]


def test_view_that_shows_a_shared_log_cannot_be_read_after_a_hook_has_written_it(shop):
    shop.start(policy=POLICY)
    shop.write(
        audit_log="{{ config(materialized='table') }} select 0 as entry",
        first=LOG.replace("table", "view") + select("audit_log"),
        second=select("first", materialized="view"),
        third=LOG + select("second"),
    )

    shop.dbt("build", "--select", "+third").expect(1, first="success")
    shop.dbt("build", "--select", "second", "third").expect(1)

    assert not shop.query("from information_schema.tables where table_name = 'third'")


def test_snapshot_and_untraced_code_can_log_to_a_shared_model(shop):
    shop.start(policy=POLICY)
    shop.write("macros", strategies=MACROS)
    count = "{{ run_query('select count(*) from ' ~ ref('first')).rows[0][0] if execute else ref('first') }}"
    shop.write(
        audit_log="{{ config(materialized='table') }} select 0 as entry",
        first=LOG.replace("table", "view") + "select 1 as x",
        reloaded=LOG.replace("table", "reload") + select("first"),
        fetched=f"{LOG}select {count} as total",
    )
    (shop.folder / "models/frame.py").write_text("def model(dbt, session):\n    return dbt.ref('first')\n")
    query = select("first", unique_key="x", strategy="check", check_cols="all")
    shop.write("snapshots", history=f"{{% snapshot history %}}{query}{{% endsnapshot %}}")

    shop.dbt("build").expect(0, reloaded="success", fetched="success", frame="success", history="success")


@pytest.mark.parametrize("table", ["ref('audit_log')", "ref('audit' ~ '_log')"])
def test_jinja_cannot_fetch_from_a_shared_log_that_a_hook_has_written(shop, table):
    shop.start(policy=POLICY)
    count = f"{{{{ run_query('select count(*) from ' ~ {table}).rows[0][0] if execute else 0 }}}}"
    shop.write(
        audit_log="{{ config(materialized='table') }} select 0 as entry",
        first=f"{LOG}select 1 as x",
        fetched=f"{LOG}select {count} as total from {{{{ ref('first') }}}}",
    )

    shop.dbt("build").expect(1, first="success", fetched="error")


def test_shared_log_does_not_pass_classes_between_its_writers(shop):
    shop.start(policy=POLICY)
    plans = "['free', 'team', 'enterprise'][i % 3 + 1]"
    shop.write(
        audit_log="{{ config(materialized='table') }} select 0 as entry",
        members=f"{LOG}select 'Zorb' || md5(i::text) as surname, {plans} as plan from range(60) t(i)",
        other=LOG + "select surname as plan from {{ ref('members') }}",
        tiers=LOG + "select plan as tier from {{ ref('members') }} where 1 > {{ var('least', 0) }}",
        feed=LOG + "select tier as plan from {{ ref('tiers') }}",
    )

    shop.dbt("build").expect(0)
    shop.dbt("build").expect(0)


@pytest.mark.parametrize(("logged", "status"), [("surname", "error"), ("'Nobody Special'", "success")])
def test_name_inside_a_logged_message_cannot_be_exported(shop, logged, status):
    shop.start(policy=POLICY)
    message = f"'Newest member: ' || max({logged})"
    hook = f"insert into {{{{ ref('audit_log') }}}} select {message} from {{{{ this }}}}"
    shop.write(
        audit_log="{{ config(materialized='incremental') }} select 'Started' as entry",
        members=f'{{{{ config(materialized="table", post_hook="{hook}") }}}}'
        " select 'Elena Quinter' || chr(97 + i::int) as surname from range(20) t(i)",
        feed="{{ config(materialized='table') }} select entry as plan from {{ ref('audit_log') }}",
    )
    shop.dbt("build", "--select", "+members").expect(0)

    assert shop.dbt("build", "--select", "+feed").statuses["feed"] == status
