"""Tests that scripts, commands, and agents are refused if a stored filter list differs from its record."""

import shutil

import duckdb
import pandas as pd
import pytest

import comity
from agents import CredentialHolder, create_query_member
from exec_runs import ExecWorkspace
from study_coalitions import back_up_node, build_policy_toml, run_study_harness
from warehouse_clinic import open_step

pytestmark = pytest.mark.slow
FILTERED = 'internal\nwithout_listed = { id = "optouts" }'
POLICY = build_policy_toml({"*/filtered": FILTERED, "*/**": "internal"})
AGENT_RULE = """
@id("agents") @mode("restrict") @reason("values") @obliges("without_listed(column=id, list=optouts)")
forbid(principal, action == Action::"materialize", resource in DataClass::"internal")
when { resource.name like "*/_extracts/*" };
"""
OPTOUTS = comity.Asset("optouts", subject="id")
OUTDATED = "input_without_lineage"
QUERY = "select id from people order by id"


@pytest.fixture
def harness():
    with run_study_harness() as harness:
        yield harness


@pytest.fixture
def start_node(harness, tmp_path, monkeypatch):
    monkeypatch.setenv("COMITY_STORE", str(tmp_path / "data"))

    def start(*sources, policy=POLICY):
        node = create_query_member(
            harness, agents_data=tuple(str(tmp_path / name) for name in ("data", *sources))
        )
        harness.create_coalition("home", [node], policy, AGENT_RULE)
        return node

    return start


def write(node, asset, *ids, **options):
    with open_step(node, outputs=[asset], **options) as step:
        step.write(getattr(asset, "name", asset), pd.DataFrame({"id": list(ids)}))
    return step.versions[0].rows


def edit(file, *ids):
    file.parent.mkdir(exist_ok=True)
    pd.DataFrame({"id": list(ids)}).to_parquet(file)


def create_agent(node):
    write(node, "people", 1, 2, 3)
    return CredentialHolder.create(node, "agent").issue_credential("--asset", "*/**", "--purpose", "study")


def test_edited_list_stops_a_script_even_if_another_store_matches(start_node, tmp_path):
    node = start_node()
    write(node, OPTOUTS, 1)
    shutil.copytree(tmp_path / "data", tmp_path / "live")
    edit(tmp_path / "live/optouts.parquet", 1, 2)
    assert write(node, "filtered", 1, 2, 3) == 2
    with pytest.raises(comity.StepError, match="differs from its record") as raised:
        write(node, comity.Asset("filtered", store=tmp_path / "live"), 1, 2, 3, unbound_reads="allow")
    assert raised.value.codes == [OUTDATED]
    write(node, OPTOUTS, 1, 2, store=tmp_path / "live")
    assert write(node, comity.Asset("filtered", store=tmp_path / "live"), 1, 2, 3) == 1


def test_script_ignores_old_copies_and_unrelated_files(start_node, tmp_path):
    node = start_node()
    for store in ("old", "old.duckdb"):
        write(node, OPTOUTS, 1, store=tmp_path / store)
    edit(tmp_path / "raw/optouts.parquet", 7)
    write(node, OPTOUTS, 1, 2)
    for store in ("old", "old.duckdb", "raw", "empty"):
        assert write(node, "filtered", 1, 2, 3, store=tmp_path / store) == 1


def test_sealed_and_salted_list_is_compared(start_node, tmp_path):
    policy = build_policy_toml({"*/filtered": FILTERED, "*/optouts": "health", "*/**": "internal"})
    node = start_node(policy=f'sealed = ["health"]\n{policy}')
    back_up_node(node)
    write(node, OPTOUTS, 1, store=tmp_path / "old")
    write(node, OPTOUTS, 1, 2)
    for store in ("old", "data"):
        assert write(node, "filtered", 1, 2, 3, store=tmp_path / store) == 1
    edit(tmp_path / "data/optouts.parquet", 1, 2, 3)
    with pytest.raises(comity.StepError, match="differs from its record"):
        write(node, "filtered", 1, 2, 3)


def test_exec_finds_the_list_in_the_default_store(start_node, tmp_path, monkeypatch):
    node = start_node()
    workspace = ExecWorkspace(tmp_path / "work", node.home)
    intent = workspace.intent.read_text().replace("survival_study", "study")
    head, _, rest = intent.partition("[inputs.patients]")
    output = rest[rest.index("[outputs") :].replace('asset = "released"', 'asset = "filtered"')
    workspace.intent.write_text(f'{head}{output}columns = ["id"]\n')
    write(node, OPTOUTS, 1, store=workspace.folder / "data")
    edit(workspace.folder / "data/optouts.parquet", 1, 2)
    monkeypatch.delenv("COMITY_STORE")
    monkeypatch.chdir(workspace.folder)
    result = workspace.run("--json")
    assert "differs from its record" in result.output + result.errors, result
    assert not workspace.released.exists()


def test_any_command_counts_as_an_upload(start_node, tmp_path):
    export = 'outgoing\nkeep = ["id"]\nwithout_listed = { id = "optouts" }'
    node = start_node(policy=build_policy_toml({"*/patients": export, "*/**": "internal"}))
    workspace = ExecWorkspace(tmp_path / "work", node.home)
    intent = workspace.intent.read_text().replace("survival_study", "study")
    write(node, OPTOUTS, 1)
    write(node, comity.Asset("patients", file=workspace.patients), 1, 2, 3)
    write(node, OPTOUTS, 1, 2)
    workspace.intent.write_text(
        intent.replace('format = "csv"', 'format = "file"\nmedia_type = "text/plain"')
    )
    result = workspace.run("--json")
    assert OUTDATED in result.output + result.errors, result
    workspace.intent.write_text(f'{intent}columns = ["id"]\n')
    assert workspace.run().status == 1
    write(node, comity.Asset("patients", file=workspace.patients), 1, 2, 3)
    assert workspace.run().status == 0


def test_edited_list_stops_a_cached_query_even_if_another_source_matches(start_node, tmp_path):
    node = start_node("old", "live", "raw")
    agent = create_agent(node)
    write(node, OPTOUTS, 9, store=tmp_path / "old")
    write(node, OPTOUTS, 9, 1)
    shutil.copytree(tmp_path / "data", tmp_path / "live")
    edit(tmp_path / "raw/optouts.parquet", 7)
    assert agent.query_rows(QUERY) == [(2,), (3,)]
    edit(tmp_path / "live/optouts.parquet", 9, 1, 2)
    assert agent.call_tool("query", sql=QUERY).get("code") == OUTDATED
    write(node, OPTOUTS, 9, 1, 2, store=tmp_path / "live")
    assert agent.query_rows(QUERY) == [(3,)]


def test_agent_compares_a_list_that_filters_only_its_result(harness, tmp_path, monkeypatch):
    monkeypatch.setenv("COMITY_STORE", str(tmp_path / "data"))
    node = create_query_member(harness, agents_data=(str(tmp_path / "data"),))
    harness.create_coalition("home", [node], build_policy_toml({"*/drafts/**": FILTERED, "*/**": "internal"}))
    agent = create_agent(node)
    write(node, OPTOUTS, 1)
    assert not agent.call_tool("make", sql=QUERY, asset="drafts/copy")["code"]
    edit(tmp_path / "data/optouts.parquet", 1, 2)
    assert agent.call_tool("make", sql=QUERY, asset="drafts/other").get("code") == OUTDATED


def test_agent_compares_only_the_recorded_table_of_a_database(start_node, tmp_path):
    def execute(sql):
        with duckdb.connect(tmp_path / "crm.duckdb") as database:
            database.execute(sql)

    execute("create schema raw; create table raw.optouts as select 1 as id, 'moved' as reason")
    node = start_node("crm.duckdb")
    agent = create_agent(node)
    table = comity.Table("optouts", lambda: duckdb.connect(tmp_path / "crm.duckdb"))
    with open_step(node, outputs=[comity.Asset("optouts", subject="id", table=table)]) as step:
        step.write("optouts", comity.Query("select id from raw.optouts"))
    assert agent.query_rows(QUERY) == [(2,), (3,)]
    execute("insert into main.optouts values (2)")
    assert agent.call_tool("query", sql=QUERY).get("code") == OUTDATED


def test_agent_compares_the_list_of_a_dagster_project(start_node, tmp_path):
    (tmp_path / "code").mkdir()
    file = tmp_path / "code/crm.py"
    file.write_text(f"""
import dagster as dg
from comity.dagster_bridge import govern

metadata = {{"comity/subject": "id", "comity/data": {str(tmp_path / "code/delivered.parquet")!r}}}
assets = [dg.AssetSpec("optouts", metadata=metadata), dg.asset(name="other")(lambda: 1)]
defs = govern(dg.Definitions(assets), purpose="study")
""")
    node = start_node("code/crm.py")
    agent = create_agent(node)
    edit(tmp_path / "code/delivered.parquet", 1)
    node.comity("adopt", "optouts", "--file", file)
    assert agent.query_rows(QUERY) == [(2,), (3,)]
    edit(tmp_path / "code/delivered.parquet", 1, 2)
    assert agent.call_tool("query", sql=QUERY).get("code") == OUTDATED
