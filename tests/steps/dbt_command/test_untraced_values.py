"""Tests that models are compared with the personal columns that Python models, functions, and hooks can read."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import dagster as dg
import duckdb
import pytest
from dagster_dbt.core import resource

from comity.node.api import bridge_routes
from comity.node.client.problems import RequestRefusedError
from command_line import run_comity
from dbt_commands import DbtCommand
from dbt_locations import build_dbt_definitions
from dbt_processes import DBT, run_dbt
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
LIST_VALUES = """{% macro list_values(table, column) %}{% if execute %}
{{ run_query('select ' ~ column ~ ' from ' ~ table).columns[0].values() | list }}
{% endif %}{% endmacro %}"""
ENRICHED = """{% materialization enriched, default %}{% call statement('main') %}
create or replace table {{ this }} as {{ sql }}; update {{ this }} set plan = last_name
{% endcall %}{{ adapter.commit() }}{{ return({'relations': [this.incorporate(type='table')]}) }}
{% endmaterialization %}"""
CLASSES = '[column_classes]\npersonal = ["last_name", "born"]\n'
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
    return 'closed = ["outgoing"]\n' + build_policy_toml(entries | {governed: "internal"}, more=CLASSES)


def write_python(shop, name, columns):
    code = f"def model(dbt, session):\n    return dbt.ref('staged').project({columns!r})\n"
    (shop.folder / f"models/{name}.py").write_text(code)


def list_leaking_tables(shop):
    tables = shop.query("select table_name from information_schema.tables where table_schema = 'main'")
    return {name for (name,) in tables if "Zorb" in str(shop.query(f"from {name}"))}


def read_predicted_codes(shop):
    entries = shop.node.comity("audit-mode", "report")["observations"]
    entries = [entry for entry in entries if entry["in_newest"] and entry["outcome"] == "refuse"]
    return {entry["asset"].partition("/")[2]: entry["code"] for entry in entries}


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

    assert read_predicted_codes(shop) == dict.fromkeys(refused, "personal_kept")


def test_later_command_checks_rows_that_have_outlasted_the_hook(shop):
    start(shop, "feed")
    query = f"select id, plan from {PEOPLE} {{% if is_incremental() %}} where false {{% endif %}}"
    shop.write(hooked=configure(query, materialized="incremental", post_hook=COPY))
    shop.write(between=select("hooked"), feed=select("between"))
    shop.dbt("run", "-s", "+between").expect(0)
    shop.write(hooked=configure(query, materialized="incremental"))
    shop.dbt("run", "-s", "+between").expect(0)

    shop.dbt("run", "-s", "feed").expect(1, feed="error")

    shop.write(hooked=configure(query, materialized="incremental", full_refresh=True))
    shop.dbt("run", "-s", "+feed").expect(0)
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


def test_name_with_digits_and_hyphens_is_found_in_a_greeting(shop):
    start(shop, "feed")
    shop.query("update raw.people set last_name = last_name || '-Li' || id")
    shop.write(staged=f"select * from {PEOPLE}", feed=select("greeted"))
    write_python(shop, "greeted", "id, 'Dear ' || last_name || ',' as plan")

    shop.dbt("run").expect(1, greeted="success", feed="error")


def test_copy_in_another_table_does_not_explain_a_name(shop):
    start(shop, "feed")
    shop.write(staged=f"select * from {PEOPLE}", feed=select("greeted"))
    reordered = f"select id, plan from {PEOPLE} order by id desc"
    shop.write(unrelated=configure(reordered, post_hook="{{ fill(this) }}"))
    write_python(shop, "greeted", "id, 'Dear ' || last_name as plan")
    shop.dbt("run", "-s", "staged", "unrelated").expect(0)

    shop.dbt("run").expect(1, greeted="success", feed="error")


def test_values_from_jinja_or_from_a_materialization_are_compared(shop):
    start(shop, "listed_feed", "enriched_feed", "harmless_feed")
    shop.write("macros", list_values=LIST_VALUES, enriched=ENRICHED)
    listed = "select 1 as id, unnest({{ list_values(source('crm', 'people'), '%s') }}) as plan"
    shop.write(listed=listed % "last_name", harmless=listed % "plan")
    shop.write(enriched=configure(f"from {PEOPLE}", materialized="enriched"))
    for name in ("listed", "enriched", "harmless"):
        shop.write(**{f"{name}_feed": f"select id, plan from {{{{ ref('{name}') }}}}"})

    shop.dbt("run").expect(1, listed_feed="error", enriched_feed="error", harmless_feed="success")

    assert list_leaking_tables(shop) == {"listed", "enriched"}


@pytest.mark.parametrize(("runner", "has_record"), [("command", False), ("dagster", True)])
def test_rows_of_an_unrecorded_build_are_compared_without_the_hook(shop, monkeypatch, runner, has_record):
    start(shop, "sent")
    query = f"select id, plan from {PEOPLE} {{% if is_incremental() %}} where false {{% endif %}}"
    if has_record:
        shop.write(hooked=configure(query, materialized="incremental"))
        shop.dbt("run").expect(0)
    decide_step = bridge_routes._decide_step

    async def refuse_follow_ups(at, body):
        if body.follows:
            raise RequestRefusedError("not_found", "Not Found", 404)
        return await decide_step(at, body)

    shop.write(hooked=configure(query, materialized="incremental", post_hook=COPY))
    with monkeypatch.context() as patch:
        patch.setattr(bridge_routes, "_decide_step", refuse_follow_ups)
        shop.dbt("run").expect(1, hooked="error")
    shop.write(hooked=configure(query, materialized="incremental"))

    assert shop.build(runner)

    assert "personal_kept" in export_table(shop, "hooked", status=1)[0]


def test_values_from_a_session_variable_are_compared(shop):
    start(shop, "feed")
    hook = "set variable names = (select map(list(id), list(last_name)) from raw.people)"
    shop.write(feed=configure(f"select id, getvariable('names')[id] as plan from {PEOPLE}", pre_hook=hook))

    refused = shop.dbt("run").expect(1, feed="error")

    assert "last_name" in refused.messages["feed"]
    assert list_leaking_tables(shop) == set()


def test_python_model_that_writes_to_an_export_is_refused_as_predicted(shop):
    start(shop, "feed")
    shop.write(feed=configure(f"select id, plan from {PEOPLE}", materialized="table"))
    code = "def model(dbt, session):\n    session.execute(%r)\n    return dbt.ref('feed').count('*')\n"
    statement = "update main.feed set plan = last_name from raw.people where people.id = feed.id"
    (shop.folder / "models/fill.py").write_text(code % statement)

    shop.dbt("run").expect(1, feed="success", fill="error")
    assert list_leaking_tables(shop) == set()

    shop.node.comity("audit-mode", "start", "*/**", "feed")
    shop.dbt("run").expect(0)
    assert read_predicted_codes(shop)["fill"] == "restriction_not_enforceable"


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


def export_table(shop, table, status=0):
    """Run `comity export` on a model's table, and return its report and the text of the file."""
    file = shop.folder.parent / f"{table}.csv"
    source = ("--from", shop.folder / "shop.duckdb", "--table", table)
    report = shop.node.comity("export", "sent", *source, "--to", file, status=status)
    return str(report), file.read_text() if file.exists() else ""


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_internal_records_have_the_class_of_a_copy_so_comity_export_refuses_it(shop, runner):
    start(shop, "sent")
    internal, downstream = write_mistakes(shop)

    if runner == "dagster":
        assert shop.materialize("build").success
    else:
        shop.dbt("build", "--threads", "4").expect(0)

    for table in (*internal, downstream[-1]):
        report, text = export_table(shop, table, status=1)
        assert ("personal_kept" in report, text) == (True, "")
    assert export_table(shop, "harmless")[1].count("annual") == 60
    (setting,) = set(re.findall(r"`(keep_personal = .*?)`", report))
    shop.harness.change_policy("home", [shop.node], build_policy(["sent"], setting))
    assert "Zorb" in export_table(shop, "by_python")[1]


@pytest.mark.parametrize("mode", ["enforced", "audit"])
def test_python_asset_cannot_export_a_copy(shop, mode, monkeypatch):
    monkeypatch.setattr(resource, "check_output", lambda _: b"installed: 1.11.0", raising=False)
    start(shop, "by_python_sent", "harmless_sent")
    shop.write(staged=f"select * from {PEOPLE}")
    write_python(shop, "by_python", "id, last_name as plan")
    write_python(shop, "harmless", "id, plan")
    shop.dbt("parse").expect(0)
    if mode == "audit":
        shop.node.comity("audit-mode", "start", "*/**")

    def define_export(table):
        @dg.asset(name=f"{table}_sent", deps=[table])
        def export():
            with duckdb.connect(shop.folder / "shop.duckdb") as database:
                return database.table(table).df()

        return export

    models = build_dbt_definitions(shop.folder / "target/manifest.json")
    exports = dg.Definitions(assets=[define_export("by_python"), define_export("harmless")])
    result = shop.govern(dg.Definitions.merge(models, exports)).execute_in_process(raise_on_error=False)

    if mode == "audit":
        assert result.success
        assert read_predicted_codes(shop) == {"by_python_sent": "personal_kept"}
    else:
        assert result.get_failed_step_keys() == {"by_python_sent"}
        assert "keep_personal" in str(result.failure_data_for_node("by_python_sent").error)


def test_printed_declaration_replaces_the_follow_up_decision(shop):
    start(shop, "sent")
    shop.write(hooked=configure(f"select id, plan from {PEOPLE}", post_hook=COPY))
    (meta,) = set(re.findall(r"`(meta: .*?)`", shop.dbt("run").expect(0).output))
    (shop.folder / "models/schema.yml").write_text(
        f"models: [{{name: hooked, columns: [{{name: plan, {meta}}}]}}]"
    )

    assert meta not in shop.dbt("run").expect(0).output

    assert not export_table(shop, "hooked", status=1)[1]


def test_copy_has_its_class_in_a_seed_and_behind_a_table_that_another_hook_writes(shop):
    start(shop, "sent")
    rows = [f"{number},annual,{name}" for number, name in shop.query("select id, last_name from raw.people")]
    (shop.folder / "seeds/seeded.csv").write_text("\n".join(["id,plan,last_name", *rows]))
    seed = {"name": "seeded", "config": {"post_hook": "update {{ this }} set plan = last_name"}}
    (shop.folder / "seeds/seeds.yml").write_text(json.dumps({"seeds": [seed]}))
    shop.write(
        hooked=f"select id, plan from {PEOPLE}",
        writer=select("hooked", post_hook=COPY.replace("{{ this }}", "hooked")),
        reader=f"{select('hooked')} where exists ({select('writer')})",
    )

    shop.dbt("--unbound-reads", "allow", "build").expect(0)

    for table in ("seeded", "reader"):
        assert "personal_kept" in export_table(shop, table, status=1)[0]


def test_incremental_model_with_listed_columns_keeps_building_with_a_copy(shop):
    start(shop, "sent")
    listed = 'internal\ncolumns = { id = "plain", plan = "personal" }'
    policy = build_policy_toml({"*/hooked": listed, "*/*": "internal"}, more=CLASSES)
    shop.harness.change_policy("home", [shop.node], policy)
    shop.write(hooked=configure(f"select id, plan from {PEOPLE}", materialized="incremental", post_hook=COPY))

    for _ in range(2):
        shop.dbt("run").expect(0)


def test_source_without_files_does_not_prevent_the_comparison(shop):
    start(shop, "sent")
    source = {
        "name": "a_files",
        "meta": {"external_location": "gone/{name}.csv"},
        "tables": [{"name": "leads"}],
    }
    (shop.folder / "models/files.yml").write_text(json.dumps({"sources": [source]}))
    shop.write(staged="select * from {{ source('crm', 'people') }}", sent=select("clean"))
    write_python(shop, "clean", "id, plan")
    write_python(shop, "copied", "id, last_name as plan")

    shop.dbt("run").expect(0, sent="success")

    assert "personal_kept" in export_table(shop, "copied", status=1)[0]


def test_column_that_cannot_be_compared_is_personal(shop):
    start(shop, "sent")
    shop.query("create view raw.members as select id, last_name::int as last_name from raw.people")
    hook = "update {{ this }} set plan = 'monthly' where id in (select id from raw.members)"
    shop.write(hooked=configure("select 1 as id, 'annual' as plan", post_hook=hook))

    assert "Zorb" not in shop.dbt("run").expect(0).output

    assert "personal_kept" in export_table(shop, "hooked", status=1)[0]
    shop.harness.change_policy("home", [shop.node], build_policy(["sent"], 'plain = ["id", "plan"]'))
    assert "monthly" in export_table(shop, "hooked")[1]


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_audit_mode_predicts_the_refusals_for_a_rename_and_for_unparsed_sql(shop, runner, monkeypatch):
    monkeypatch.setattr(resource, "check_output", lambda _: b"installed: 1.11.0", raising=False)
    start(shop, "renamed_feed", "unparsed_feed", "with_header_feed")
    shop.query("create table raw.members as select id, last_name from raw.people")
    members = "{{ source('crm', 'members') }}"
    query = f"select id, last_name as plan from {PEOPLE} where 5! > 1"
    models = {
        "renamed": configure(f"from {members}", pre_hook=f"alter table {members} rename last_name to plan"),
        "unparsed": query,
        "with_header": configure(query, sql_header="select 1;"),
    }
    shop.write(**models, **{f"{name}_feed": select(name) for name in models})
    shop.node.comity("audit-mode", "start", "*/**")

    assert shop.build(runner)

    assert read_predicted_codes(shop) == {f"{name}_feed": "personal_kept" for name in models}


def adopt(shop):
    report = shop.node.comity("adopt", "*", "--dbt", shop.folder, "--allow-skip")
    return set(report.get("not_adoptable", ()))


def test_adoption_skips_models_that_may_have_copies_until_they_are_rebuilt(shop):
    start(shop, "sent")
    internal, downstream = write_mistakes(shop)
    run_dbt([DBT, "build"], shop.folder).check_returncode()

    # The macro computes its target, so it counts as writing to the source of `staged`.
    assert adopt(shop) == {*internal, *downstream, "staged", "harmless", "harmless_feed"}

    shop.dbt("run").expect(0)
    assert not adopt(shop)
    assert "personal_kept" in export_table(shop, "by_python_feed", status=1)[0]
    assert export_table(shop, "harmless")[1].count("annual") == 60


def test_adoption_accepts_untraced_code_that_reads_no_personal_column(shop):
    start(shop, "sent")
    entries = {"*/customers": 'internal\ncolumn_classes = { personal = ["email"] }', "*/*": "internal"}
    shop.harness.change_policy("home", [shop.node], build_policy_toml(entries))
    shop.write(staged="select 1 as id, 'annual' as plan", below=select("harmless"))
    write_python(shop, "harmless", "id, plan")
    shop.write(hooked=select("customers", post_hook="update {{ this }} set region = email"))
    run_dbt([DBT, "build"], shop.folder).check_returncode()

    assert adopt(shop) == {"hooked"}


def test_local_node_does_not_adopt_a_deferred_table_that_may_have_copies(shop):
    start(shop, "feed")
    outputs = {name: {"type": "duckdb", "path": "shop.duckdb", "schema": name} for name in ("prod", "ci")}
    (shop.folder / "profiles.yml").write_text(json.dumps({"shop": {"target": "prod", "outputs": outputs}}))
    shop.write(staged=f"select * from {PEOPLE}", feed=select("by_python"))
    write_python(shop, "by_python", "id, last_name as plan")
    run_dbt([DBT, "run", "-s", "+by_python"], shop.folder).check_returncode()
    shutil.copytree(shop.folder / "target", shop.folder / "state")
    run_comity("policy", "template", shop.folder / "comity", status=0)
    (shop.folder / "comity/policy.toml").write_text(build_policy(["feed"]))
    local = {"COMITY_LOCAL": "1", "XDG_STATE_HOME": str(shop.harness.directory / "state")}

    def build(*selected):
        options = ("--defer", "--state", "state", "--target", "ci")
        return DbtCommand(shop.folder, "--json", "run", "-s", *selected, *options, **local)

    try:
        assert build("feed").expect(1).report["models"]["feed"]["causes"] == ["input_without_lineage"]
        report = build("by_python", "feed").expect(1, by_python="success").report
        assert report["models"]["feed"]["causes"] == ["personal_kept"]
    finally:
        program = Path(sys.prefix, "bin/comity")
        subprocess.run([program, "node", "stop"], cwd=shop.folder, env=os.environ | local, check=False)


PYTHON_WRITER = """
def model(dbt, session):
    dbt.source("crm", "people")
    session.execute("update hooked set plan = last_name from raw.people where people.id = hooked.id")
    return session.sql("select 1 as done")
"""


def test_values_that_a_python_model_wrote_to_another_table_outlast_the_model(shop):
    start(shop, "feed")
    query = f"select id, plan from {PEOPLE} {{% if is_incremental() %}} where false {{% endif %}}"
    shop.write(hooked=configure(query, materialized="incremental"), feed=select("hooked"))
    shop.dbt("run").expect(0)
    (shop.folder / "models/writer.py").write_text(PYTHON_WRITER)
    shop.dbt("run", "-s", "writer").expect(0)
    (shop.folder / "models/writer.py").unlink()

    shop.dbt("run").expect(1, hooked="success", feed="error")

    assert list_leaking_tables(shop) == {"hooked"}


def test_selected_table_that_does_not_exist_yet_gives_no_class(shop):
    start(shop, "feed")
    shop.query("create table later as select id, last_name from raw.people")
    # dbt still lists the dropped table, as it lists one that another thread hasn't committed.
    tickets = configure("select 1 as id, 'open' as plan", materialized="table", pre_hook="drop table later")
    later = f"select id, last_name from {PEOPLE} where exists ({select('feed')})"
    shop.write(
        tickets=tickets,
        feed=select("tickets", materialized="table"),
        later=configure(later, materialized="table", post_hook="update tickets set plan = plan"),
    )

    # dbt itself then fails to replace that table.
    shop.dbt("run").expect(1, tickets="success", feed="success")


SLOW_PYTHON_WRITER = """
import time


def model(dbt, session):
    dbt.ref("hooked")
    dbt.source("crm", "people")
    session.execute("create table is_running as select 1")
    while not session.execute("from duckdb_views() where view_name = 'feed'").fetchall():
        time.sleep(0.05)
    session.execute("update hooked set plan = last_name from raw.people where people.id = hooked.id")
    return session.sql("select 1 as done")
"""
WAITING_PYTHON_MODEL = """
import time


def model(dbt, session):
    while not session.execute("from duckdb_tables() where table_name = 'is_running'").fetchall():
        time.sleep(0.05)
    return session.sql("select 1 as done")
"""


def test_export_view_is_dropped_if_a_write_that_started_before_its_build_ends_after_it(shop):
    start(shop, "feed")
    shop.write(
        hooked=configure(f"select id, plan from {PEOPLE}", materialized="table"),
        feed=f"{select('hooked', materialized='view')} where exists ({select('gate')})",
    )
    (shop.folder / "models/writer.py").write_text(SLOW_PYTHON_WRITER)
    (shop.folder / "models/gate.py").write_text(WAITING_PYTHON_MODEL)

    shop.dbt("run", "--threads", "4").expect(1, writer="error")

    assert list_leaking_tables(shop) == {"hooked"}
