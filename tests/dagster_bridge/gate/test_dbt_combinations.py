"""Tests restricted dbt views, incremental models, and tables with agents, sealing, several coalitions, and a restore.

The tests use DuckDB. The last one runs the others again on Snowflake's emulator, inside its network namespace.
"""

import json
import os
import pickle
import runpy
import secrets
import sys
from pathlib import Path

import dagster as dg
import pytest

from agents import create_agent, create_officer, create_query_member
from command_line import run_comity
from dagster_runs import get_materialization_metadata
from dbt_locations import DBT, use_forked_dbt, write_project
from dbt_warehouses import start_dbt_warehouse
from study_coalitions import (
    INSTITUTE,
    NORTH,
    back_up_node,
    build_policy_toml,
    restore_node,
    run_study_harness,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
    pytest.mark.xdist_group("dbt"),
]

WAREHOUSE_VARIABLE = "PICKLED_DBT_WAREHOUSE"
MARK = "zqmarked"
KINDS = ("incremental", "table", "view")
EXPORTS = [f"out_{kind}" for kind in KINDS]
MASKED = 'outgoing\nkeep = ["id", "ward", "age"]\nmask = { email = "hidden" }\n'
DEFINITIONS = """
import json
from pathlib import Path
import comity
import dagster as dg
from dagster_dbt import DbtCliResource, dbt_assets
from comity.dagster_bridge import govern

PROJECT = Path(__file__).parents[1] / "transform"

@dbt_assets(manifest=json.loads((PROJECT / "target/manifest.json").read_text()))
def study(context: dg.AssetExecutionContext, dbt: DbtCliResource):
    yield from dbt.cli(["run", *context.run.tags["flags"].split()], context=context).stream()

def connect():
    import contextlib, snowflake.connector
    return contextlib.closing(snowflake.connector.connect(**{login!r}))

defs = govern(
    dg.Definitions([study], resources=dict(dbt=DbtCliResource(str(PROJECT), dbt_executable={dbt!r}))),
    home={home!r},
    purpose="study",
    wait_max_s=1.0,
    data={{"*": comity.Table("{{name}}", connect)}} if {is_snowflake} else None,
)
"""
AGENT_RULES = """
@id("agents-code") @mode("defer") @reason("not_reviewed") @needs("code_review")
forbid(principal, action == Action::"materialize", resource is Asset)
when { principal.kind != "agent" && context.code_by_agent }
unless { context.code_reviewer_members.contains(principal.member) };

@id("agents-no-wards") @mode("restrict") @reason("wards")
forbid(principal, action == Action::"include", resource is Column)
when { principal.kind == "agent" && resource.column_class == "location" };
"""


def build_policy(exports=MASKED, **entries):
    assets = {f"*/{name}": entries.get(name, exports) for name in EXPORTS}
    classes = '[column_classes.internal]\nlocation = ["ward"]\n'
    return build_policy_toml({**assets, "*/**": "internal"}, more=classes)


class Clinic:
    """A node, and a project in which an export of each materialization selects all of the `people` model."""

    def __init__(self, harness, warehouse, instance, capsys):
        self.harness = harness
        self.warehouse = warehouse
        self._capsys = capsys
        self.instance = instance
        self.is_snowflake = warehouse.adapter == "snowflake"
        self.schema = f"s{secrets.token_hex(4)}"
        self.folder = harness.directory / "project"
        self.log = ""
        self._file = self.folder / "pipeline/definitions.py"
        source = str(self._file) if self.is_snowflake else warehouse.profile["path"]
        self.node = create_query_member(harness, NORTH, agents_data=(source,))
        warehouse.execute(
            f"create schema {self.schema}",
            f"create table {self.schema}.raw (id int, name text, email text, ward text, age int)",
        )
        self.replace_people(1, 2)
        files = {
            f"models/out_{kind}.sql": f"{{{{ config(materialized='{kind}') }}}} select * from {{{{ ref('people') }}}}"
            for kind in KINDS
        }
        files["models/people.sql"] = (
            f"{{{{ config(materialized='table') }}}} select id, name, email, ward, age from {self.schema}.raw"
        )
        write_project(self.folder / "transform", files, json.dumps(warehouse.target(self.schema)))
        self._file.parent.mkdir()
        profile = {**warehouse.profile, "schema": self.schema}
        self._file.write_text(
            DEFINITIONS.format(
                login=profile, dbt=DBT, home=str(self.node.home), is_snowflake=self.is_snowflake
            )
        )

    def replace_people(self, *ids):
        rows = ", ".join(f"({n}, '{MARK}{n}', '{MARK}{n}@mail.example', 'north', {n}7)" for n in ids)
        self.warehouse.execute(
            f"delete from {self.schema}.raw", f"insert into {self.schema}.raw values {rows}"
        )

    def edit_exports(self, **queries):
        files = {
            f"models/out_{kind}.sql": f"{{{{ config(materialized='{kind}') }}}} {sql}"
            for kind, sql in queries.items()
        }
        write_project(self.folder / "transform", files, json.dumps(self.warehouse.target(self.schema)))

    def build(self, *models, flags=""):
        """Run dbt under Dagster, save the run's log, and return the names of the models that were materialized."""
        job = runpy.run_path(str(self._file))["defs"].resolve_implicit_global_asset_job_def()
        selection = list(map(dg.AssetKey, models)) or None
        result = job.execute_in_process(
            asset_selection=selection, tags={"flags": flags}, instance=self.instance, raise_on_error=False
        )
        self.log = "".join(self._capsys.readouterr())
        assert MARK not in self.log
        return sorted(get_materialization_metadata(result))

    def read_exports(self):
        """Return the sorted rows of every relation except the inputs, which alone may contain the planted values."""
        relations = self.warehouse.read_schema(self.schema)
        exports = {
            name: sorted(tuple(row.values()) for row in relations[name])
            for name in relations.keys() - {"raw", "people"}
        }
        assert MARK not in str(exports)
        return exports

    def verify_record(self, model, coalition="home"):
        """Check that a model's latest record describes the stored relation, and return the record."""
        record = self.node.get_latest_version(model, coalition)
        rows = self.warehouse.read_schema(self.schema)[model]
        filled = {name for row in rows for name, value in row.items() if value is not None}
        assert (record["rows"], set(map(str.lower, record["columns"]))) == (len(rows), filled)
        assert record["bound"]
        assert ("; view=when-built" in record["media_type"]) == (model == "out_view")
        return record


@pytest.fixture
def warehouse(tmp_path):
    if path := os.environ.get(WAREHOUSE_VARIABLE):
        yield pickle.loads(Path(path).read_bytes())  # noqa: S301  the last test wrote this file
    else:
        with start_dbt_warehouse("duckdb", tmp_path) as started:
            yield started


@pytest.fixture
def clinic(warehouse, monkeypatch, capsys):
    use_forked_dbt(monkeypatch)
    with run_study_harness() as harness, dg.DagsterInstance.ephemeral() as instance:
        yield Clinic(harness, warehouse, instance, capsys)


def test_agents_models_need_review_and_agents_read_only_recorded_rows(clinic):
    node = clinic.node
    clinic.harness.create_coalition("home", [node], build_policy(), AGENT_RULES)
    agent = create_agent(node, "--read", "**", "--asset", "**")

    def sign(action, holder):
        signer = ("--key", holder.key, "--credential", holder.credential, "--yes")
        node.comity("code", action, "people", *EXPORTS, "--checkout", clinic.folder, *signer)

    sign("author", agent)
    assert (clinic.build(), clinic.read_exports()) == ([], {})
    assert "comity code review" in clinic.log
    sign("review", create_officer(node))
    assert clinic.build() == [*EXPORTS, "people"], clinic.log
    rows = [(1, "hidden", 17), (2, "hidden", 27)]
    for model in EXPORTS:
        clinic.verify_record(model)
        assert agent.query_rows(f"from {model} order by id") == rows
    assert agent.call_tool("make", sql="from out_view", asset="drafts/copy")["rows_made"] == 2
    assert node.get_latest_version("drafts/copy")["inputs"] == [clinic.verify_record("out_view")["actuation"]]

    clinic.replace_people(3)
    assert clinic.build("people", *EXPORTS[:2]) == ["out_incremental", "out_table", "people"], clinic.log
    assert agent.query_rows("from out_incremental order by id") == [*rows, (3, "hidden", 37)]
    # The view now shows a row that no record covers. A new agent has no earlier extract of it.
    assert clinic.read_exports()["out_view"] == [(3, "hidden", "north", 37)]
    assert create_agent(node).call_tool("query", sql="from out_view")["code"] == "data_unreadable"
    if clinic.is_snowflake:
        refusal = agent.call_tool("query", sql="from people")
        assert refusal["code"] == "table_unusable"
        assert "no content hash" in refusal["message"]


def test_sealing_a_model_or_its_input_is_refused_before_anything_is_built(clinic):
    harness = clinic.harness
    node = clinic.node
    harness.create_coalition("home", [node], f'sealed = ["outgoing"]\n{build_policy()}')
    back_up_node(node)
    for model in EXPORTS:
        assert clinic.build("people", model) == []
        assert f"requires {model} to be sealed" in clinic.log
        assert "dbt models cannot be sealed" in clinic.log

    harness.change_policy("home", [node], f'sealed = ["internal"]\n{build_policy()}')
    assert clinic.build() == []
    assert "requires people to be sealed" in clinic.log
    assert list(clinic.warehouse.read_schema(clinic.schema)) == ["raw"]
    assert node.list_records("home", "actuation") == []


def test_models_meet_the_obligations_of_every_coalition(clinic):
    harness = clinic.harness
    node = clinic.node
    members = [node, harness.member(INSTITUTE)]
    harness.create_coalition("home", [node], build_policy(MASKED + "generalize = { age = { step = 4 } }"))
    assert clinic.build() == [*EXPORTS, "people"], clinic.log
    before = clinic.read_exports()["out_incremental"]
    shared = 'outgoing\nkeep = ["id", "name", "email"]\ngeneralize = { age = { step = 10 } }'
    harness.create_coalition("study", members, build_policy_toml({f"*/{name}": shared for name in EXPORTS}))

    assert clinic.build() == ["out_table", "out_view", "people"], clinic.log
    assert "--full-refresh" in clinic.log
    assert clinic.read_exports()["out_incremental"] == before
    assert clinic.build("out_incremental", flags="--full-refresh") == ["out_incremental"], clinic.log

    # Each allowlist drops one column, and the ages 17 and 27 become multiples of both 4 and 10.
    assert clinic.read_exports() == {model: [(1, "hidden", 0), (2, "hidden", 20)] for model in EXPORTS}
    for model in EXPORTS:
        home = clinic.verify_record(model)
        study = clinic.verify_record(model, "study")
        assert home["digest"] == study["digest"]
        assert sorted(map(str.lower, home["columns_withheld"])) == ["name", "ward"]


@pytest.mark.skipif(WAREHOUSE_VARIABLE in os.environ, reason="The warehouse makes no difference.")
def test_models_cite_their_own_tenants_input_in_several_coalitions_and_after_a_restore(clinic, monkeypatch):
    harness = clinic.harness
    node = clinic.node
    harness.create_coalition("home", [node], build_policy())
    harness.create_coalition(
        "study", [node, harness.member(INSTITUTE)], build_policy_toml({"*/out_table": MASKED})
    )
    target = clinic.warehouse.target("{{ env_var('TENANT', 'first') }}")
    write_project(clinic.folder / "transform", {}, json.dumps(target))
    versions = {}
    for tenant in ("first", "second"):
        monkeypatch.setenv("TENANT", tenant)
        assert clinic.build("people") == ["people"], clinic.log
        versions[tenant] = node.get_latest_version("people", "home")["actuation"]
    restore_node(harness, node, back_up_node(node))
    node.comity("node", "restore", "--confirm")

    monkeypatch.setenv("TENANT", "first")
    assert clinic.build(*EXPORTS) == EXPORTS, clinic.log
    assert [node.get_latest_version(name, "home")["inputs"] for name in EXPORTS] == [[versions["first"]]] * 3
    assert node.get_latest_version("out_table", "study")["rows"] == 2


def test_restore_preserves_pseudonyms_and_rechecks_rows_added_after_the_backup(clinic):
    harness = clinic.harness
    node = clinic.node
    pseudonymizing_policy = 'outgoing\nkeep = ["id"]\npseudonymize = ["email"]'
    harness.create_coalition("home", [node], build_policy(out_table=pseudonymizing_policy))
    # The backup predates the first pseudonym, and a policy that let the incremental model store names.
    backup = back_up_node(node)
    lenient_policy = MASKED.replace('"id"', '"id", "name"')
    harness.change_policy(
        "home", [node], build_policy(out_table=pseudonymizing_policy, out_incremental=lenient_policy)
    )
    assert clinic.build() == [*EXPORTS, "people"], clinic.log
    before = clinic.warehouse.read_schema(clinic.schema)
    assert MARK in str(before["out_incremental"])

    assert "--full-refresh" in " ".join(restore_node(harness, node, backup)["undone"])
    clinic.replace_people(1, 2, 3)
    assert clinic.build() == []
    assert "comity node restore --confirm" in clinic.log
    node.comity("node", "restore", "--confirm")
    assert clinic.build() == ["out_table", "out_view", "people"], clinic.log
    assert "--full-refresh" in clinic.log
    after = clinic.warehouse.read_schema(clinic.schema)
    assert after["out_incremental"] == before["out_incremental"]
    assert [row in after["out_table"] for row in before["out_table"]] == [True, True]

    clinic.warehouse.execute(f"update {clinic.schema}.out_incremental set name = null")
    assert clinic.build("out_incremental") == ["out_incremental"], clinic.log
    assert [row[0] for row in clinic.read_exports()["out_incremental"]] == [1, 1, 2, 2, 3]
    for model in EXPORTS:
        has_older_rows = clinic.verify_record(model)["media_type"].endswith("; older-rows=possible")
        assert has_older_rows == (model == "out_incremental")
        node.comity("lineage", "export", model, "--out", bundle := harness.directory / model)
        run_comity("verify", bundle, "--roots", node.home / "roots.toml", status=0)


def test_rows_whose_classes_were_lost_in_a_restore_are_not_exported(clinic):
    harness = clinic.harness
    node = clinic.node
    policy = build_policy_toml(
        {"*/out_table": "outgoing", "*/**": "internal"},
        more='[column_classes.internal]\npersonal = ["name"]\n',
    )
    rule = """
    @id("no-personal") @mode("restrict") @reason("personal")
    forbid(principal, action == Action::"include", resource in DataClass::"outgoing")
    when { resource.column_class == "personal" };
    """
    harness.create_coalition("home", [node], policy, rule)
    wards_sql = "select id, ward as label from {{ ref('people') }}"
    clinic.edit_exports(
        incremental=wards_sql,
        view="select * from {{ ref('out_incremental') }}",
        table="select * from {{ ref('out_view') }}",
    )
    assert clinic.build() == [*EXPORTS, "people"], clinic.log
    backup = back_up_node(node)
    clinic.edit_exports(incremental=wards_sql.replace("ward", "name"))
    assert clinic.build("out_incremental") == ["out_incremental"], clinic.log
    restore_node(harness, node, backup)
    node.comity("node", "restore", "--confirm")

    for reader in ("out_view", "out_table"):
        assert clinic.build(reader) == []
        assert "out_incremental was materialized after the node's backup" in clinic.log
    clinic.edit_exports(incremental=wards_sql)
    assert clinic.build(*EXPORTS) == []
    assert "has no record of those rows" in clinic.log

    # `people` was last built before the backup, so its record is still valid.
    assert clinic.build("out_incremental", flags="--full-refresh") == ["out_incremental"], clinic.log
    assert clinic.build(*EXPORTS[1:]) == EXPORTS[1:], clinic.log
    assert clinic.read_exports()["out_table"] == [(1, "north"), (2, "north")]

    # A later restore loses only a build with today's SQL, so the rows can remain.
    backup = back_up_node(node)
    assert clinic.build("out_incremental") == ["out_incremental"], clinic.log
    restore_node(harness, node, backup)
    assert clinic.build("out_incremental") == ["out_incremental"], clinic.log


@pytest.mark.xdist_group("dbt-combinations")
def test_combinations_on_snowflake(request, tmp_path):
    file = tmp_path / "warehouse.pickle"
    pytest_command = [sys.executable, "-P", "-m", "pytest", "--tb=short", f"--basetemp={tmp_path / 'inner'}"]
    without_plugins = [f"-pno:{name}" for name in ("schemathesis", "anyio", "cacheprovider")]
    with start_dbt_warehouse("snowflake", tmp_path / "snowflake") as warehouse:
        file.write_bytes(pickle.dumps(warehouse))
        result = warehouse.run(
            [*pytest_command, *without_plugins, __file__, "-k", f"not {request.node.originalname}"],
            request.config.rootpath,
            **{WAREHOUSE_VARIABLE: str(file)},
        )
        assert result.returncode == 0, result.stdout.decode()
        assert "out_view" in warehouse.read_query_log()
