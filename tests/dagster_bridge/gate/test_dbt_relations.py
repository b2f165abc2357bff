"""Tests that protection follows a dbt model's table across targets, versions, plain ops, and ungoverned builds."""

import json
import shutil
from concurrent.futures import ThreadPoolExecutor

import dagster as dg
import duckdb
import pandas as pd
import pytest
from dagster_dbt import DbtCliResource, dbt_assets
from dagster_dbt.core import resource

import comity
from comity.dagster_bridge import govern
from dbt_commands import read_report_statuses
from dbt_locations import DBT, use_forked_dbt, write_project
from dbt_processes import run_dbt
from script_clinic import run_source_step
from stored_projects import open_project

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
    pytest.mark.xdist_group("dbt"),
]

MASK = 'mask = { name = "hidden" }\n'
EXPORT = f'outgoing\nkeep = ["id"]\n{MASK}'
MASKED_ROWS = [(1, "hidden"), (2, "hidden")]
FEED = "{{ config(materialized='table', schema='agency') }} select * from {{ ref('people') }}"


class Shop:
    """A project with the targets `prod` and `dev`, in which `send` uploads production's table of `agency/feed`."""

    def __init__(self, project, capsys):
        self.project = project
        self.folder = project.folder / "dbt"
        self._capsys = capsys
        self.target = "prod"
        self.arguments = ["build"]
        self.log = ""
        self.sent = None
        self.partitions = None
        self.opt_outs = []
        project.build_definitions = self.build_definitions
        self.query("create table raw as from (values (1, 'Ann', 'a'), (2, 'Bo', 'b')) t(id, name, note)")
        path = str(project.data / "shop.duckdb")
        outputs = {name: {"type": "duckdb", "path": path, "schema": name} for name in ("prod", "dev")}
        self.files = {
            "profiles.yml": json.dumps({"study": {"target": "prod", "outputs": outputs}}),
            "models/people.sql": "{{ config(materialized='table') }} select id, name, note from main.raw",
            "models/feed.sql": FEED,
        }
        self.write({})

    def write(self, files):
        self.files |= files
        self.manifest = json.loads(write_project(self.folder, self.files).read_text())

    def set_policy(self, **entries):
        self.project.set_policy(
            {"agency/feed": EXPORT, "send": "outgoing", **entries},
            top_level_settings='closed = ["outgoing"]\n',
        )

    def query(self, sql):
        with duckdb.connect(self.project.data / "shop.duckdb") as connection:
            return connection.execute(sql).fetchall()

    def build_definitions(self):
        @dbt_assets(manifest=self.manifest, partitions_def=self.partitions)
        def models(context, dbt: DbtCliResource):
            yield from dbt.cli(self.arguments, context=context).stream()

        @dg.asset(deps=[dg.AssetKey(["agency", "feed"])])
        def send() -> None:
            self.sent = self.query("from prod_agency.feed order by id")

        @dg.asset(metadata={"comity/subject": "id"})
        def opt_outs() -> pd.DataFrame:
            return pd.DataFrame({"id": self.opt_outs})

        @dg.op
        def run_command(dbt: DbtCliResource):
            with ThreadPoolExecutor() as pool:
                pool.submit(lambda: dbt.cli(self.arguments).wait()).result()

        @dg.job
        def plain():
            run_command()

        resources = {"dbt": DbtCliResource(self.folder, dbt_executable=DBT, target=self.target)}
        assets = [models, send, opt_outs] if self.opt_outs else [models, send]
        defs = dg.Definitions(assets, jobs=[plain], resources=resources)
        project = self.project
        return govern(
            defs, home=project.node.home, code_root=project.file.parent, purpose="study", **project.options
        )

    def run(self, *assets, target="prod", command="build", partition=None):
        """Materialize some assets, or run the plain op if there are none, and return whether the run succeeded."""
        self.target, self.arguments, self.sent = target, command.split(), None
        defs = self.build_definitions()
        job = defs.resolve_implicit_global_asset_job_def() if assets else defs.resolve_job_def("plain")
        selection = [dg.AssetKey.from_user_string(name) for name in assets] or None
        result = job.execute_in_process(
            asset_selection=selection, partition_key=partition, raise_on_error=False
        )
        self.target, self.log = "prod", self._capsys.readouterr().err
        return result.success

    def build_without_comity(self):
        run_dbt([DBT, "run"], self.folder).check_returncode()

    def explain(self, asset):
        return self.project.node.comity("why", asset, status=None)

    def list_input_generations(self, asset):
        versions = self.project.node.comity("lineage", "show", asset)["actuations"]
        return [version["generation"] for version in versions if not version["asset"].endswith(asset)]

    def list_refusal_codes(self, asset):
        return {code for refusal in self.explain(asset)["refused"] for code in refusal["codes"]}


@pytest.fixture
def shop(tmp_path, monkeypatch, capsys):
    use_forked_dbt(monkeypatch)
    monkeypatch.setattr(resource, "check_output", lambda _: b"1.11.0", raising=False)
    with open_project(tmp_path) as project:
        yield Shop(project, capsys)


def test_adopt_inspect_and_upload_check_the_live_table(shop):
    shop.build_without_comity()
    shop.set_policy()
    stored = shop.project.read_files()
    adopted = shop.project.adopt("people,agency/feed")
    assert (adopted["people"], "'note'" in adopted["agency/feed"]) == ("adopted", True), adopted
    assert shop.project.read_files() == stored
    assert shop.explain("people")["relation"] == "shop.prod.people (dbt target prod)"

    assert shop.run("agency/feed", "send"), shop.log
    assert shop.sent == MASKED_ROWS
    shop.query("insert into prod_agency.feed values (3, 'hidden')")
    assert (shop.run("send"), shop.sent) == (False, None)
    assert shop.explain("agency/feed")["inspection"]["status"] == "changed"

    shop.build_without_comity()
    assert shop.project.inspect_statuses("people,agency/feed") == {
        "people": "matches",
        "agency/feed": "violates",
    }
    shop.project.options["unbound_reads"] = "allow"
    assert (shop.run("send"), shop.sent) == (False, None)
    assert "Ann" not in shop.log


def test_build_with_another_target_does_not_stand_in_for_production(shop):
    shop.build_without_comity()
    shop.set_policy(people=f"internal\n{MASK}")
    assert shop.run("people", "agency/feed", target="dev"), shop.log
    assert (shop.run("send"), shop.sent) == (False, None)
    assert shop.project.inspect_statuses("agency/feed") == {"agency/feed": "violates"}
    assert not shop.run("agency/feed")
    assert shop.list_refusal_codes("agency/feed") == {"relation_mismatch"}

    # Once both targets have governed builds, they can alternate, as in a blue/green project.
    assert shop.run("people", "agency/feed"), shop.log
    assert shop.list_input_generations("agency/feed") == [2]
    assert shop.run("agency/feed", target="dev"), shop.log
    assert shop.list_input_generations("agency/feed") == [1]
    assert (shop.run("send"), shop.sent) == (True, MASKED_ROWS), shop.log


def test_upload_is_refused_if_its_table_may_predate_an_opt_out(shop):
    shop.set_policy(**{"agency/feed": EXPORT + 'without_listed = { id = "opt_outs" }'})
    shop.opt_outs.append(9)
    assert shop.run("opt_outs"), shop.log
    assert shop.run("people", "agency/feed"), shop.log
    shop.opt_outs.append(2)
    assert shop.run("opt_outs"), shop.log
    assert shop.run("people", "agency/feed", target="dev"), shop.log

    assert (shop.run("send"), shop.sent) == (False, None)
    assert "older list" in shop.log

    assert shop.run("people", "agency/feed", "send"), shop.log
    assert shop.sent == MASKED_ROWS[:1]


def test_upload_is_refused_after_a_swap_restores_the_rows_from_before_an_opt_out(shop):
    shop.set_policy(**{"agency/feed": EXPORT + 'without_listed = { id = "opt_outs" }'})
    shop.opt_outs.append(9)
    assert shop.run("opt_outs"), shop.log
    assert shop.run("people", "agency/feed"), shop.log
    shop.query("create table earlier as from prod_agency.feed")
    shop.opt_outs.append(2)
    assert shop.run("opt_outs"), shop.log
    assert shop.run("agency/feed"), shop.log
    shop.query("create or replace table prod_agency.feed as from earlier")

    assert (shop.run("send"), shop.sent) == (False, None)
    assert "relation_mismatch" in shop.list_refusal_codes("agency/feed") | shop.list_refusal_codes("send")
    assert shop.run("agency/feed", "send"), shop.log
    assert shop.sent == MASKED_ROWS[:1]


def test_partitioned_model_cites_only_the_partition_that_its_target_last_built(shop):
    shop.partitions = dg.StaticPartitionsDefinition(["a", "b"])
    shop.set_policy()
    for target, partition in (("dev", "a"), ("prod", "a"), ("prod", "b")):
        assert shop.run("people", target=target, partition=partition), shop.log
    assert not shop.run("agency/feed", target="dev", partition="b")
    assert shop.list_refusal_codes("agency/feed") == {"relation_mismatch"}
    assert shop.run("agency/feed", target="dev", partition="a"), shop.log
    _, *inputs = shop.project.node.comity("lineage", "show", "agency/feed", "--partition", "a")["actuations"]
    assert [(version["partition"], version["generation"]) for version in inputs] == [("a", 1)]


def test_unrecorded_table_of_another_target_is_read_only_if_it_is_a_copy(shop):
    shop.set_policy()
    assert shop.run("people"), shop.log
    shop.query("create schema dev; create table dev.people as from prod.people limit 1")
    assert not shop.run("agency/feed", target="dev")
    assert shop.list_refusal_codes("agency/feed") == {"relation_mismatch"}
    shop.query("create or replace table dev.people as from prod.people")
    assert shop.run("agency/feed", target="dev"), shop.log
    assert shop.list_input_generations("agency/feed") == [1]


def test_deferral_is_refused_unless_it_reads_the_recorded_table(shop):
    shop.set_policy()
    shutil.copytree(shop.folder / "target", shop.folder / "state")
    defer_command = "build --defer --favor-state --state state"
    assert shop.run("people"), shop.log
    assert shop.run("agency/feed", target="dev", command=defer_command), shop.log
    assert shop.run("people", target="dev"), shop.log
    assert not shop.run("agency/feed", target="dev", command=defer_command)
    assert shop.list_refusal_codes("agency/feed") == {"relation_mismatch"}


def test_preview_that_defers_cites_the_version_in_the_deferred_table(shop, monkeypatch):
    shop.set_policy()
    shutil.copytree(shop.folder / "target", shop.folder / "state")
    assert shop.run("people"), shop.log
    shop.project.node.comity("preview", "start", "pr-1", "--class", "data-steward")
    monkeypatch.setenv("COMITY_PREVIEW", "pr-1")
    shop.project.options["preview_writes"] = "allow"
    shop.query("create schema dev; create table dev.people as from prod.people limit 1")
    assert not shop.run("agency/feed", target="dev", command="build --defer --state state")
    assert shop.run("people", target="dev"), shop.log
    assert shop.run("agency/feed", target="dev", command="build --defer --favor-state --state state"), (
        shop.log
    )
    assert "reads the earlier version 1" in shop.log


def test_production_and_previews_keep_to_their_own_targets(shop, monkeypatch):
    settings = shop.project.node.home / "node.toml"
    settings.write_text('production_targets = ["prod"]\n' + settings.read_text())
    shop.set_policy()
    assert not shop.run("people", target="dev")
    assert shop.list_refusal_codes("people") == {"relation_mismatch"}
    assert shop.query("from information_schema.schemata where schema_name = 'dev'") == []

    assert shop.run("people"), shop.log
    shop.query("delete from raw")
    shop.project.node.comity("preview", "start", "pr-1", "--class", "data-steward")
    monkeypatch.setenv("COMITY_PREVIEW", "pr-1")
    shop.project.options["preview_writes"] = "allow"
    assert shop.run("people", target="dev"), shop.log
    assert not shop.run("people")
    assert shop.query("select count(*) from prod.people") == [(2,)]


@pytest.mark.parametrize("has_catch_all", [True, False])
def test_versioned_model_keeps_its_protection_until_an_exact_entry_decides(shop, has_catch_all):
    shop.project.has_default = has_catch_all
    shop.write({"models/feed.sql": FEED.replace("{{ ref('people') }}", "main.raw")})
    shop.set_policy()
    assert shop.run("agency/feed"), shop.log

    shop.write({"models/versions.yml": "models: [{name: feed, versions: [{v: 1, config: {alias: feed}}]}]"})
    assert not shop.run("feed")
    assert 'pattern = "*/feed"' in shop.log
    assert shop.query("from prod_agency.feed order by id") == MASKED_ROWS
    if has_catch_all:
        assert 'pattern = "*/feed"' in shop.project.adopt("feed")["feed"]
        shop.set_policy(feed='internal\ndrop = ["name"]')
        assert shop.run("feed"), shop.log
        assert shop.query("from prod_agency.feed order by id") == [(1, "a"), (2, "b")]
    else:
        shop.project.node.stop()
        assert not shop.run("feed")
        assert 'pattern = "*/feed"' in shop.log
        assert shop.query("from prod_agency.feed order by id") == MASKED_ROWS


@pytest.mark.parametrize("has_failing_model", [False, True])
def test_model_that_dagster_does_not_see_is_recorded_and_protected(shop, has_failing_model):
    shop.write({"models/broken.sql": "select missing from {{ ref('feed') }}"} if has_failing_model else {})
    shop.set_policy()
    models = ["people", "agency/feed", "broken"] if has_failing_model else ["people", "agency/feed"]

    assert shop.run(*models, command="run --quiet") is not has_failing_model, shop.log
    assert shop.run("send"), shop.log
    assert shop.sent == MASKED_ROWS

    shop.write({"models/versions.yml": "models: [{name: feed, versions: [{v: 1, config: {alias: feed}}]}]"})
    assert not shop.run("feed")
    assert shop.query("from prod_agency.feed order by id") == MASKED_ROWS


def test_report_tells_a_skipped_model_from_the_one_that_failed(shop):
    shop.set_policy()
    shop.query("drop table raw")
    assert not shop.run("people", "agency/feed")
    assert read_report_statuses(shop.project.node, shop.folder / "report") == {
        "people": ("failed", ""),
        "agency/feed": ("discarded", "model_skipped"),
    }


def test_plain_op_builds_only_models_without_an_enforced_policy(shop):
    shop.project.has_default = False
    shop.set_policy()
    tables = "select table_name from information_schema.tables order by 1"
    assert not shop.run(command="build --full-refresh")
    assert "agency/feed" in shop.log
    assert shop.query(tables) == [("raw",)]
    assert shop.run(command="source freshness"), shop.log
    assert shop.run(command="build --exclude feed"), shop.log
    with shop.project.audit_mode("agency/feed"):
        assert shop.run(command="run --select feed"), shop.log
    assert shop.query(tables) == [("feed",), ("people",), ("raw",)]


def test_run_warns_about_stored_failures_of_a_classified_model(shop):
    tested_models = [
        {"name": name, "columns": [{"name": "id", "data_tests": ["not_null"]}]} for name in ("people", "feed")
    ]
    shop.write({"models/tests.yml": json.dumps({"models": tested_models})})
    entries = {
        "agency/feed": 'outgoing\nkeep = ["id"]',
        "people": 'internal\ncolumn_classes = { personal = ["*name"] }',
    }
    shop.set_policy(**entries)
    assert shop.run("people", "agency/feed", command="build --store-failures"), shop.log
    (warning,) = [line for line in shop.log.splitlines() if "WARNING" in line and "store_failures" in line]
    assert "prod_dbt_test__audit.not_null_people_id" in warning


def test_inspection_accepts_a_hook_and_covers_a_deleted_export(shop):
    shop.set_policy()
    hook = "{{ config(materialized='table', post_hook='insert into prod.people values (3, null, null)') }}"
    shop.write({"models/report.sql": hook + " select id from {{ ref('people') }}"})
    assert shop.run("people", "agency/feed", "report")
    assert shop.project.inspect_statuses("people") == {"people": "columns_match"}

    (shop.folder / "models/feed.sql").unlink()
    del shop.files["models/feed.sql"]
    shop.write({})
    shop.query("update prod_agency.feed set name = 'Ann'; delete from prod.people where id = 1")
    statuses = shop.project.inspect_statuses()
    assert (statuses["people"], statuses["agency/feed"]) == ("changed", "violates")


def test_upload_refuses_table_that_was_filtered_with_an_older_list(shop):
    def opt_out(*ids):
        listed = comity.Asset("optouts", subject="id")
        run_source_step(
            listed, pd.DataFrame({"id": ids}), home=shop.project.node.home, store=shop.folder / "lists"
        )

    shop.set_policy(**{"agency/feed": f'{EXPORT}without_listed = {{ id = "optouts" }}\n'})
    opt_out(9)
    assert shop.run("people", "agency/feed"), shop.log
    opt_out(9, 2)
    assert shop.run("people", "agency/feed", target="dev"), shop.log
    assert (shop.run("send"), shop.sent) == (False, None)
    assert shop.list_refusal_codes("send") == {"relation_mismatch"}
    assert shop.run("agency/feed"), shop.log
    assert (shop.run("send"), shop.sent) == (True, MASKED_ROWS[:1]), shop.log
