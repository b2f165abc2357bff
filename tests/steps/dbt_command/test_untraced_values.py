"""Tests that an export is compared with the personal columns that Python models, functions, and hooks can read."""

import json
import re

import pytest
from dagster_dbt.core import resource

from dbt_shop import select
from study_coalitions import build_policy_toml

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

PEOPLE = "{{ source('crm', 'people') }}"
COPY = "update {{ this }} set plan = (select last_name from raw.people where people.id = hooked.id)"
MACRO = """{% macro fill(table) %}{% if execute %}
{% do run_query('update ' ~ table ~ ' as own set plan = last_name from raw.people where people.id = own.id') %}
{% endif %}{% endmacro %}"""
FUNCTION = "create or replace macro plan_of(wanted) as (select last_name from raw.people where id = wanted)"
CREATE_FUNCTION = """{% macro duckdb__scalar_function_sql(name) %}
create or replace macro {{ name }}(wanted) as {{ model.compiled_code }}{% endmacro %}"""
SCRATCH = "create or replace temp table scratch as select id, last_name as plan from raw.people"


def configure(sql, **config):
    return f"{{{{ config({config!r}) }}}} {sql}"


def start(shop, *exports, governed="*/*"):
    shop.query(
        "create schema raw; create table raw.people as select i as id, 'annual' as plan,"
        " date '1980-01-01' + i::int as born,"
        " 'Zorb' || translate((i * 7919)::text, '0123456789', 'abcdefghij') as last_name from range(60) numbers(i)"
    )
    source = {"name": "crm", "schema": "raw", "tables": [{"name": "people"}, {"name": "members"}]}
    (shop.folder / "models/sources.yml").write_text(json.dumps({"sources": [source]}))
    (shop.folder / "models/repeat_buyers.sql").unlink()
    (shop.folder / "models/schema.yml").unlink()
    shop.write("macros", require_comity="{% macro require_comity() %}{% endmacro %}", fill=MACRO)
    shop.start(policy=build_policy(exports, governed=governed))


def build_policy(exports, more="", governed="*/*"):
    entries = {f"*/{name}": f'outgoing\nkeep = ["id", "plan"]\n{more}' for name in exports}
    classes = '[column_classes]\npersonal = ["last_name", "born"]\n'
    return 'closed = ["outgoing"]\n' + build_policy_toml(entries | {governed: "internal"}, more=classes)


def write_python(shop, name, columns):
    code = f"def model(dbt, session):\n    return dbt.ref('staged').project({columns!r})\n"
    (shop.folder / f"models/{name}.py").write_text(code)


def list_leaking_tables(shop):
    tables = shop.query("select table_name from information_schema.tables where table_schema = 'main'")
    return {name for (name,) in tables if "Zorb" in str(shop.query(f"from {name}"))}


def write_mistakes(shop):
    """Write an internal model for each kind of untraced code, with an export, and return the names of both."""
    plain = f"select id, plan from {PEOPLE}"
    shop.write(
        staged=f"select id, plan, last_name as surname from {PEOPLE}",
        hooked=configure(plain, post_hook=COPY),
        by_macro=configure(plain, post_hook="{{ fill(this) }}"),
        by_function=configure(
            "select i as id, plan_of(i) as plan from range(60) numbers(i)", pre_hook=FUNCTION
        ),
        by_scratch=configure("select * from scratch", pre_hook=SCRATCH),
    )
    write_python(shop, "by_python", "id, 'Dear ' || surname as plan")
    write_python(shop, "harmless", "id, plan")
    internal = ["hooked", "by_macro", "by_function", "by_scratch", "by_python"]
    shop.write(**{f"{name}_feed": select(name) for name in (*internal, "harmless")})
    return internal, [f"{name}_feed" for name in internal]


FEEDS = [
    f"{name}_feed" for name in ("hooked", "by_macro", "by_function", "by_scratch", "by_python", "harmless")
]


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_refuses_only_the_exports_with_copies_until_the_printed_edit_is_made(shop, runner):
    start(shop, *FEEDS)
    internal, _ = write_mistakes(shop)

    assert not shop.build(runner)

    assert list_leaking_tables(shop) == {"staged", *internal}
    assert len(shop.query("from harmless_feed")) == 60
    (setting,) = set(re.findall(r"`(keep_personal = .*?)`", shop.read_messages()))
    shop.harness.change_policy("home", [shop.node], build_policy(FEEDS, setting))
    assert shop.build(runner)


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_audit_mode_predicts_the_refusals(shop, runner, monkeypatch):
    monkeypatch.setattr(resource, "check_output", lambda _: b"installed: 1.11.0", raising=False)
    start(shop, *FEEDS)
    _, refused = write_mistakes(shop)
    shop.node.comity("audit-mode", "start", "*/**")

    assert shop.build(runner)

    entries = shop.node.comity("audit-mode", "report")["observations"]
    entries = [entry for entry in entries if entry["in_newest"] and entry["outcome"] == "refuse"]
    codes = {entry["asset"].partition("/")[2]: entry["code"] for entry in entries}
    assert codes == dict.fromkeys(refused, "personal_kept")


def test_later_command_checks_rows_that_have_outlasted_the_hook(shop):
    start(shop, "feed")
    query = f"select id, plan from {PEOPLE} {{% if is_incremental() %}} where false {{% endif %}}"
    shop.write(hooked=configure(query, materialized="incremental", post_hook=COPY))
    shop.write(between=select("hooked"), feed=select("between"))
    shop.dbt("run", "-s", "+between").expect(0)
    shop.write(hooked=configure(query, materialized="incremental"))
    shop.dbt("run", "-s", "+between").expect(0)

    shop.dbt("run", "-s", "feed").expect(1, feed="error")

    shop.dbt("run", "-s", "+feed", "--full-refresh").expect(0)
    assert not list_leaking_tables(shop)


def test_column_that_a_pre_hook_renames_is_still_personal(shop):
    start(shop, "feed")
    shop.query("create table raw.members as select id, last_name from raw.people")
    members = "{{ source('crm', 'members') }}"
    hook = f"alter table {members} rename column last_name to plan"
    shop.write(renamed=configure(f"select * from {members}", pre_hook=hook), feed=select("renamed"))

    shop.dbt("run").expect(1, feed="error")

    assert list_leaking_tables(shop) == {"renamed"}


def test_removes_the_copies_from_an_export_that_is_a_view_or_has_its_own_hook(shop):
    start(shop, "feed", "hooked")
    shop.write(staged=f"select * from {PEOPLE}", feed=select("accounts", materialized="view"))
    write_python(shop, "accounts", "id, plan")
    shop.dbt("run").expect(0)
    write_python(shop, "accounts", "id, last_name as plan")
    shop.write(hooked=configure(f"select id, plan from {PEOPLE}", post_hook=COPY))

    shop.dbt("run").expect(1, feed="error", hooked="error")

    assert list_leaking_tables(shop) == {"staged", "accounts"}


def test_dates_in_another_order_count_as_a_copy(shop):
    start(shop, "feed")
    hook = "update {{ this }} set plan = (select born from raw.people where people.id = hooked.id * 7 % 60)"
    shop.write(hooked=configure(f"select id, plan from {PEOPLE}", post_hook=hook), feed=select("hooked"))

    shop.dbt("run").expect(1, hooked="success", feed="error")


def test_export_of_sql_that_cannot_be_parsed_is_refused(shop):
    start(shop, "feed", "other_feed")
    query = f"select id, last_name as plan from {PEOPLE} where 5! > 1"
    shop.write(unparsed=query, with_header=configure(query, sql_header="select 1;"))
    shop.write(feed=select("unparsed"), other_feed=select("with_header"))

    shop.dbt("run").expect(1, unparsed="success", with_header="success")

    assert list_leaking_tables(shop) == {"unparsed", "with_header"}


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_source_that_a_function_reads_is_in_the_lineage_and_is_compared(shop, runner):
    start(shop, "feed", governed="*/**")
    # dbt-duckdb has no syntax for functions.
    shop.write("macros", functions=CREATE_FUNCTION)
    shop.write("functions", plan_of=f"(select last_name from {PEOPLE} where id = wanted)")
    function = {"name": "plan_of", "arguments": [{"name": "wanted", "data_type": "integer"}]}
    content = {"functions": [function | {"returns": {"data_type": "text"}}]}
    (shop.folder / "functions/functions.yml").write_text(json.dumps(content))
    shop.write(
        looked_up="select i as id, {{ function('plan_of') }}(i::int) as plan from range(60) numbers(i)"
    )
    shop.write(feed=select("looked_up"))
    shop.dbt("parse").expect(0)
    shop.node.comity("adopt", "crm/people", "--dbt", shop.folder)

    assert not shop.build(runner)

    assert list_leaking_tables(shop) == {"looked_up"}, shop.read_messages()
    assert "crm/people" in str(shop.node.comity("lineage", "show", "looked_up"))
