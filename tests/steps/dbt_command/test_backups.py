"""Tests where `comity dbt` backs up withheld data, who can read the backups, and how they are reported."""

import json
from contextlib import closing

import psycopg2
import pytest

from dbt_projects import GovernedRun, write_project
from dbt_shop import select
from permits import build_permitted_output
from postgresql_server import run_postgresql

pytestmark = pytest.mark.slow

FEED = "{{ config(materialized='incremental', schema=SCHEMA) }} select 1 as id, 'secret' as name"
GRANTS = """{% for schema in schemas %}
grant usage on schema {{ schema }} to vendor; grant select on all tables in schema {{ schema }} to vendor;
{% endfor %}"""
READABLE = """
select relname from pg_class where relname like '%comity_withheld%' and relkind = 'r'
and (has_table_privilege('vendor', oid, 'select') or has_schema_privilege('vendor', relnamespace, 'usage'))
"""


@pytest.fixture
def postgresql():
    """A dbt target for the unprivileged role `builder`, and a function that runs SQL as a superuser."""
    with run_postgresql("UTC") as url:
        login = {"host": url.partition("host=")[2], "dbname": "postgres"}
        with closing(psycopg2.connect(user="comity", **login)) as connection:
            connection.autocommit = True

            def run_query(sql):
                with connection.cursor() as cursor:
                    cursor.execute(sql)
                    return sorted(cursor.fetchall()) if cursor.description else None

            run_query(
                "create role builder login; create role vendor; grant create on database postgres to builder"
            )
            target = {"type": "postgres", "user": "builder", "password": "-", "port": 5432, "schema": "main"}
            yield target | login | {"threads": 4}, run_query


def build_with_only_id(folder, target, models):
    project = write_project(folder, target, {f"models/{name}.sql": sql for name, sql in models.items()})
    with (project / "dbt_project.yml").open("a") as file:
        file.write(f"on-run-end: {json.dumps(GRANTS)}\n")
    permits = {f"model.shop.{name}": build_permitted_output(f"clinic/{name}", ["id"], []) for name in models}
    return GovernedRun(project, "run", models=permits)


def create_feeds(run_query, schemas):
    """Create a table with a withheld value for each model in `schemas`, and return the models' SQL."""
    for name, schema in schemas.items():
        run_query(
            f"set role builder; create schema if not exists main_{schema};"
            f"create table main_{schema}.{name} as select 0 as id, 'secret' as name; reset role"
        )
    return {name: FEED.replace("SCHEMA", repr(schema)) for name, schema in schemas.items()}


def test_backups_escape_grant_hooks_and_default_privileges(postgresql, tmp_path):
    target, run_query = postgresql
    models = create_feeds(run_query, dict.fromkeys(("a", "b", "c", "d"), "out"))
    for kind in ("schemas", "tables"):
        run_query(f"alter default privileges for role builder grant all on {kind} to vendor, public")
    assert build_with_only_id(tmp_path, target, models).status == 0
    assert run_query(READABLE) == []
    for name in models:
        assert run_query(f"table comity_main_out_withheld.{name}__comity_withheld") == [(0, "secret")]
        assert run_query(f"set role vendor; table main_out.{name}") == [(0, None), (1, None)]
        run_query("reset role")


def test_model_is_refused_without_an_owner_only_schema(postgresql, tmp_path):
    target, run_query = postgresql
    models = create_feeds(run_query, {name: name for name in ("granted", "taken", "missing", "prepared")})
    hook = "post_hook='alter table {{ this }} add extra integer default 7'"
    for kind in ("table", "incremental"):
        models[f"hooked_{kind}"] = (
            f"{{{{ config(materialized='{kind}', schema='missing', {hook}) }}}} select 1 as id"
        )
    run_query(
        "revoke create on database postgres from builder;"
        "create schema comity_main_granted_withheld authorization builder;"
        "grant usage on schema comity_main_granted_withheld to vendor;"
        "create schema comity_main_taken_withheld authorization vendor;"
        "grant all on schema comity_main_taken_withheld to builder;"
        "create schema comity_main_prepared_withheld authorization builder;"
        "create table comity_main_prepared_withheld.prepared__comity_withheld as select 5 as id"
    )
    run = build_with_only_id(tmp_path, target, models)
    for name in ("granted", "taken", "missing"):
        assert f"comity_main_{name}_withheld" in run.built[f"model.shop.{name}"].problem.message
        assert run_query(f"table main_{name}.{name}") == [(0, "secret")]
    assert run_query("table comity_main_prepared_withheld.prepared__comity_withheld") == [(5,)]
    assert run_query("table comity_main_prepared_withheld.prepared__comity_withheld2") == [(0, "secret")]
    assert run_query(READABLE) == []
    assert run_query("select tablename from pg_tables where tablename like 'hooked%'") == [
        ("hooked_incremental",)
    ]
    assert run.built["model.shop.hooked_incremental"].problem.code == "staged_column_not_permitted"


def test_parallel_duckdb_models_share_a_backup_schema(tmp_path):
    target = {"type": "duckdb", "path": str(tmp_path / "shop.duckdb"), "threads": 4}
    files = {f"models/{name}.sql": FEED.replace("SCHEMA", "none") for name in "abcd"}
    project = write_project(tmp_path, target, files)
    for columns in ([], ["id"]):
        permits = {
            f"model.shop.{name}": build_permitted_output(f"clinic/{name}", columns, []) for name in "abcd"
        }
        run = GovernedRun(project, "run", models=permits)
        assert run.status == 0
    assert all("comity_main_withheld" in result.set_aside for result in run.built.values())


def inspect_assets(shop, status):
    report = shop.node.comity("inspect", "*", "--dbt", shop.folder, status=status)
    return {entry["asset"]: entry for entry in report["assets"]}


def test_readable_backups_fail_the_inspection_of_an_export(shop, postgresql):
    target, run_query = postgresql
    (shop.folder / "profiles.yml").write_text(json.dumps({"shop": {"target": "t", "outputs": {"t": target}}}))
    old = "main.renamed__comity_withheld2"
    new = "comity_main_withheld.feed__comity_withheld"
    run_query(
        "create schema main authorization builder; create schema comity_main_withheld authorization builder"
    )
    run_query(f"create table {old} as select 'secret' as name; create table {new} as table {old}")
    shop.start()
    build = shop.dbt("build").expect(0)
    assert (old in build.output, new in build.output) == (True, False)
    reason = inspect_assets(shop, 0)["repeat_buyers"]["reason"]
    assert old in reason
    assert new in reason

    for table, privilege in ((old, "select"), (new, "select (name)")):
        run_query(f"grant {privilege} on {table} to vendor")
        assets = inspect_assets(shop, 1)
        assert (assets["customers"]["status"], assets["repeat_buyers"]["status"]) == ("matches", "violates")
        assert table in assets["repeat_buyers"]["reason"]
        run_query(f"revoke all on {table} from vendor")
    assert run_query(f"table {old}") == [("secret",)]


def test_build_reports_the_effects_of_its_hooks_on_postgresql(shop, postgresql):
    target, run_query = postgresql
    (shop.folder / "profiles.yml").write_text(json.dumps({"shop": {"target": "t", "outputs": {"t": target}}}))
    run_query(
        "set role builder; create schema comity_main_withheld;"
        "create table comity_main_withheld.feed__comity_withheld as select 'secret' as name"
    )
    lock = "lock table main.locked; insert into main.locked values (2)"
    shop.write(run_log="select 1 as n", locked="select 1 as n", report=select("locked", post_hook=lock))
    hooks = [
        "insert into main.run_log values (2)",
        "grant select on all tables in schema comity_main_withheld to vendor",
    ]
    with (shop.folder / "dbt_project.yml").open("a") as file:
        file.write(f"on-run-end: {json.dumps(hooks)}\n")
    shop.start()
    assert "readable by vendor" in shop.dbt("build").expect(0).output
    assert run_query("table main.run_log") == [(1,), (2,)]
    assert inspect_assets(shop, 1)["run_log"]["status"] == "columns_match"

    refused = shop.dbt("build").expect(1, repeat_buyers="error", report="success")
    run_query(refused.messages["repeat_buyers"].split("`")[1])
    shop.dbt("build").expect(0)


def test_duckdb_backup_is_reported_without_failing(shop):
    shop.start()
    shop.query("create table repeat_buyers__comity_withheld as select 'secret' as name")
    assert "repeat_buyers__comity_withheld" in shop.dbt("build").expect(0).output
    assert "repeat_buyers__comity_withheld" in inspect_assets(shop, 0)["repeat_buyers"]["reason"]


def test_export_with_a_readable_backup_is_refused_until_the_printed_revoke(shop, postgresql):
    target, run_query = postgresql
    (shop.folder / "profiles.yml").write_text(json.dumps({"shop": {"target": "t", "outputs": {"t": target}}}))
    backup = "main.renamed__comity_withheld"
    run_query(f"create schema main authorization builder; create table {backup} as select 'secret' as name")
    run_query(f"grant select on {backup} to vendor")
    shop.start()
    message = shop.dbt("build").expect(1, repeat_buyers="error").messages["repeat_buyers"]

    shop.node.comity("audit-mode", "start", "repeat_buyers")
    shop.dbt("run", "--select", "repeat_buyers").expect(0)
    rows = shop.node.comity("audit-mode", "report")["observations"]
    assert [row["code"] for row in rows if row["outcome"] == "refuse"] == ["restriction_not_enforceable"]

    shop.node.comity("audit-mode", "end", "repeat_buyers")
    run_query(message.split("`")[1])
    shop.dbt("build").expect(0)
