"""Tests how scripts, commands, and agents treat a filter list whose record predates a restore."""

import pandas as pd
import pytest

import comity
from agents import CredentialHolder, create_query_member
from exec_runs import ExecWorkspace
from study_coalitions import back_up_node, build_policy_toml, restore_node, run_study_harness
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


@pytest.fixture
def harness():
    with run_study_harness() as harness:
        yield harness


@pytest.fixture
def node(harness, tmp_path, monkeypatch):
    monkeypatch.setenv("COMITY_STORE", str(tmp_path / "data"))
    node = create_query_member(harness, agents_data=(str(tmp_path / "data"),))
    harness.create_coalition("home", [node], POLICY, AGENT_RULE)
    return node


def write(node, asset, *ids, **options):
    with open_step(node, outputs=[asset], **options) as step:
        step.write(getattr(asset, "name", asset), pd.DataFrame({"id": list(ids)}))
    return step.versions[0].rows


def restore(harness, node, backup):
    restore_node(harness, node, backup)
    node.comity("node", "restore", "--confirm")


def lose_opt_out(harness, node, **options):
    write(node, OPTOUTS, 1, **options)
    backup = back_up_node(node)
    write(node, OPTOUTS, 1, 2, **options)
    restore(harness, node, backup)


def test_script_is_stopped_until_the_list_is_written_again(harness, node, tmp_path, caplog):
    options = {"store": tmp_path / "other"}
    lose_opt_out(harness, node, **options)
    for step_store in (options["store"], tmp_path / "empty"):
        with pytest.raises(comity.StepError) as raised:
            write(node, "filtered", 1, 2, 3, store=step_store, unbound_reads="allow")
        assert raised.value.codes == [OUTDATED]
    assert write(node, "unfiltered", 1, 2, 3, **options) == 3
    write(node, OPTOUTS, 1, 2, **options)
    assert write(node, "filtered", 1, 2, 3, **options) == 1
    assert "restore" not in caplog.text


def test_unchanged_list_is_refused_too(harness, node):
    write(node, OPTOUTS, 1)
    restore(harness, node, back_up_node(node))
    with pytest.raises(comity.StepError, match="restored from a backup"):
        write(node, "filtered", 1, 2)
    write(node, OPTOUTS, 1)
    assert write(node, "filtered", 1, 2) == 1


def test_exec_is_stopped(harness, node, tmp_path, monkeypatch):
    workspace = ExecWorkspace(tmp_path / "work", node.home)
    intent = workspace.intent.read_text().replace("survival_study", "study")
    head, _, rest = intent.partition("[inputs.patients]")
    output = rest[rest.index("[outputs") :].replace('asset = "released"', 'asset = "filtered"')
    workspace.intent.write_text(f'{head}{output}columns = ["id"]\n')
    lose_opt_out(harness, node, store=workspace.folder / "data")
    monkeypatch.chdir(workspace.folder)
    result = workspace.run("--json")
    assert OUTDATED in result.output + result.errors, result
    assert not workspace.released.exists()


@pytest.mark.parametrize("is_lost", [True, False])
def test_agent_is_stopped_until_the_list_is_written_again(harness, node, monkeypatch, is_lost):
    write(node, "people", 1, 2, 3)
    agent = CredentialHolder.create(node, "agent").issue_credential("--asset", "*/**", "--purpose", "study")
    write(node, OPTOUTS, 1)
    backup = back_up_node(node)
    if is_lost:
        write(node, OPTOUTS, 1, 2)
    with monkeypatch.context() as patch:
        patch.delenv("COMITY_STORE")
        restore(harness, node, backup)
        result = agent.call_tool("query", sql="select id from people")
    assert result.get("code") == OUTDATED, result
    write(node, OPTOUTS, 1, 2)
    assert agent.query_rows("select id from people") == [(3,)]
