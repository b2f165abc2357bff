"""Tests `--defer` and `clone` in a preview, and `--defer` with a local node."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from command_line import run_comity
from dbt_commands import DbtCommand
from dbt_shop import POLICY, select
from postgresql_server import run_postgresql
from study_coalitions import build_policy_toml

pytestmark = pytest.mark.slow

MASKED_ROWS = [(1, "hidden", "north"), (3, "hidden", "south")]
NO_PERSONAL_DATA_RULE = """
@id("nothing-personal") @mode("restrict") @reason("personal_column")
forbid(principal, action == Action::"include", resource in DataClass::"outgoing")
when { resource.column_class == "personal" };
"""


def deploy(shop, policy=POLICY):
    """Build production, save its manifest in `state`, and start a preview."""
    outputs = {name: {"type": "duckdb", "path": "shop.duckdb", "schema": name} for name in ("prod", "ci")}
    outputs["apart"] = {
        "type": "duckdb",
        "path": "ci.duckdb",
        "attach": [{"path": "shop.duckdb", "read_only": True}],
    }
    (shop.folder / "profiles.yml").write_text(json.dumps({"shop": {"target": "prod", "outputs": outputs}}))
    shop.start(policy=policy)
    shop.dbt("build").expect(0)
    shutil.copytree(shop.folder / "target", shop.folder / "state")
    shop.node.comity("preview", "start", "pr-1", "--class", "data-steward")


def run_preview(shop, command, target="ci", **variables):
    return shop.dbt(*command.split(), "--target", target, **{"COMITY_PREVIEW": "pr-1", **variables})


def test_preview_clones_only_compliant_tables_into_its_own_schema(shop):
    shop.write(orders="{{ config(materialized='view') }} select * from main.raw")
    shop.query("create table raw as select 1 as id")
    deploy(shop)
    shop.dbt("clone", "--state", "state", "--target", "ci").expect(2)
    run_preview(shop, "clone --state state", COMITY_PREVIEW="pr-2").expect(2)
    run_preview(shop, "clone --state state --full-refresh", "prod").expect(
        1, customers="error", repeat_buyers="error"
    )
    run_preview(shop, "clone --state state").expect(0, repeat_buyers="success")
    assert shop.query("from ci.repeat_buyers") == shop.query("from prod.repeat_buyers") == MASKED_ROWS

    shop.query("insert into raw values (2)")
    shop.write(mart="select id from {{ ref('customers') }} join {{ ref('orders') }} using (id)")
    run_preview(shop, "build -s state:modified+ repeat_buyers --defer --state state").expect(
        0, mart="success"
    )
    run_preview(shop, "clone --state state").expect(0)
    run_preview(shop, "clone --state state --full-refresh").expect(
        1, customers="success", repeat_buyers="error"
    )
    shop.dbt("retry").expect(2)


@pytest.mark.parametrize("materialized", ["table", "view"])
def test_export_that_was_replaced_without_comity_is_not_cloned(shop, materialized):
    shop.write(repeat_buyers=select("customers", materialized=materialized))
    deploy(shop)
    run_preview(shop, "clone --state state").expect(0, repeat_buyers="success")
    shop.query("drop schema ci cascade")
    shop.query(
        f"create or replace {materialized} prod.repeat_buyers as select id, email, region from prod.customers"
    )
    run_preview(shop, "clone --state state").expect(1, customers="success", repeat_buyers="error")
    assert shop.query("select table_name from information_schema.tables where table_schema = 'ci'") == [
        ("customers",)
    ]


def test_export_from_before_a_stricter_policy_is_not_cloned(shop):
    deploy(shop, build_policy_toml({"*/**": "internal"}))
    shop.harness.change_policy("home", [shop.node], POLICY)
    run_preview(shop, "clone --state state").expect(1, customers="success", repeat_buyers="error")


def test_preview_cites_the_version_that_it_read(shop):
    shop.write(people=select("customers"))
    deploy(shop)
    shop.write(mart=select("people"))
    run_preview(shop, "run -s mart --defer --defer-state state", "apart").expect(0, mart="success")

    shop.query("create schema ci; create table ci.people as from prod.people limit 1")
    refused = run_preview(shop, "--json run -s mart", DBT_DEFER="true", DBT_STATE="state").expect(
        1, mart="error"
    )
    assert refused.report["models"]["mart"]["causes"] == ["relation_mismatch"]

    run_preview(shop, "run -s people --defer --state state").expect(0, people="success")
    built = run_preview(shop, "--json run -s mart --defer --favor-state --state state").expect(
        0, mart="success"
    )
    lineage = shop.node.comity("lineage", "show", built.report["models"]["mart"]["record"])["actuations"]
    assert [version["generation"] for version in lineage if version["asset"].endswith("/people")] == [1]


def test_local_node_adopts_deferred_tables_with_their_classes(shop):
    shop.write(people="select id, email as contact from {{ ref('customers') }}", feed=select("people"))
    deploy(shop)
    run_comity("policy", "template", shop.folder / "comity", status=0)
    entries = {
        "*/customers": 'internal\ncolumns = { email = "personal" }',
        "*/feed": "outgoing",
        "*/**": "internal",
    }
    (shop.folder / "comity/policy.toml").write_text(build_policy_toml(entries))
    with (shop.folder / "comity/policy.cedar").open("a") as rules:
        rules.write(NO_PERSONAL_DATA_RULE)
    local = {"COMITY_LOCAL": "1", "XDG_STATE_HOME": str(shop.harness.directory / "state")}

    def build(*options):
        arguments = ["run", "-s", "feed", "--defer", "--state", "state", "--target", "ci", *options]
        return DbtCommand(shop.folder, *arguments, **local)

    try:
        build().expect(0, feed="success")
        assert shop.query("from ci.feed") == [(1,), (2,), (3,)]
        shop.query("create table ci.people as from prod.people; delete from prod.people where id = 2")
        assert "adopted people" in build("--favor-state").expect(0, feed="success").output
        assert shop.query("from ci.feed") == [(1,), (3,)]

        DbtCommand(shop.folder, "run", "-s", "+feed", "--target", "prod", **local).expect(2)
        profiles = shop.folder / "profiles.yml"
        profiles.write_text(profiles.read_text().replace('"prod": {', '"live": {'))
        build("--target", "live").expect(2)
        assert shop.query("from prod.people where id = 2") == []
    finally:
        program = Path(sys.prefix, "bin/comity")
        subprocess.run([program, "node", "stop"], cwd=shop.folder, env=os.environ | local, check=False)


def test_hook_cannot_write_to_production_through_a_clone(shop):
    shop.start()
    shop.write(
        log="{{ config(materialized='table') }} select 1 as id",
        report="{{ config(post_hook='insert into {{ target.schema }}.log values (2)') }} select 1 as id",
    )
    with run_postgresql("UTC") as url:
        login = {"type": "postgres", "host": url.partition("host=")[2], "port": 5432, "dbname": "postgres"}
        outputs = {
            name: login | {"user": "comity", "password": "", "schema": name} for name in ("prod", "ci")
        }
        (shop.folder / "profiles.yml").write_text(
            json.dumps({"shop": {"target": "prod", "outputs": outputs}})
        )
        shop.dbt("run", "-s", "log").expect(0)
        shutil.copytree(shop.folder / "target", shop.folder / "state")
        shop.node.comity("preview", "start", "pr-1", "--class", "data-steward")

        run_preview(shop, "clone --state state -s log").expect(0)
        run_preview(shop, "run -s report").expect(1, report="error")
        run_preview(shop, "run -s log").expect(0)
        run_preview(shop, "run -s report").expect(0)
        report = shop.node.comity("inspect", "log", "--dbt", shop.folder)
    assert [entry["status"] for entry in report["assets"]] == ["matches"]
