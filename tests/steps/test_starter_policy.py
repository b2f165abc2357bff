"""Tests what the policy of `comity init` protects: agents' queries, and assets that were added later."""

from pathlib import Path

import pandas as pd
import pytest

import comity
from comity.libraries.export_detection import ProjectAsset
from comity.node.coalition.governance_files import read_policy
from comity.node.coalition.initial_policy import generate_policy_files, write_missing_policy_files
from comity.node.coalition.policy_templates import AGENT_RULE
from command_line import run_comity
from study_coalitions import INSTITUTE, NORTH, build_policy_toml, run_study_harness
from warehouse_clinic import CODE

PEOPLE = pd.DataFrame({"id": range(60), "last_name": [f"Zorb{row * 7919}" for row in range(60)]})


@pytest.fixture
def harness(tmp_path, monkeypatch):
    """A node under the policy for a project that writes `people`, and reads the external asset `register`."""
    monkeypatch.chdir(tmp_path)
    files, _ = generate_policy_files([ProjectAsset("people")], ["register"], is_closed=True)
    write_missing_policy_files(Path("comity"), files)
    with run_study_harness() as harness:
        harness.node = harness.member(NORTH)
        harness.create_coalition("home", [harness.node], build_policy_toml({"*/people": "internal"}))
        publish(harness.node)
        yield harness


def publish(node):
    node.comity("policy", "publish", "--yes", "--coalition", "home")


def run_step(node, name, source=None, **renames):
    options = {"home": node.home, "code_root": CODE, "purpose": "operations", "store": "data"}
    with comity.step(inputs=[source] if source else [], outputs=[name], **options) as step:
        step.write(name, (step.read(source) if source else PEOPLE).rename(columns=renames))


@pytest.mark.parametrize("has_partner", [False, True])
def test_classes_pass_through_new_assets_that_match_no_entry(harness, has_partner):
    node = harness.node
    if has_partner:
        members = [node, harness.member(INSTITUTE)]
        harness.create_coalition("study", members, build_policy_toml({"*/pooled": "internal"}))
    policy = Path("comity/policy.toml")
    policy.write_text(policy.read_text().replace('exports/**"\n', 'exports/**"\nkeep = ["id", "label"]\n'))
    publish(node)
    run_step(node, "people")
    run_step(node, "first", "people")
    run_step(node, "second", "first", last_name="label")
    assert list(pd.read_parquet("data/second.parquet")) == ["id", "label"]
    with pytest.raises(comity.WriteRefused, match="inherits the class `personal`"):
        run_step(node, "exports/vendor", "second")
    assert not Path("data/exports/vendor.parquet").exists()
    # An external asset still needs no record.
    assert node.step("people", "register", purpose="operations").permit


@pytest.mark.parametrize(
    "setting",
    [
        'pseudonymize = ["last_name"]',
        'pseudonymize = ["class:personal"]',
        "generalize = { last_name = { first = 2 } }",
    ],
)
def test_export_can_replace_a_personal_column_that_agents_may_not_read(harness, setting):
    policy = Path("comity/policy.toml")
    policy.write_text(
        policy.read_text().replace('exports/**"\n', f'exports/**"\nkeep = ["id", "last_name"]\n{setting}\n')
    )
    publish(harness.node)
    run_step(harness.node, "people")
    run_step(harness.node, "exports/vendor", "people")

    exported = pd.read_parquet("data/exports/vendor.parquet")
    assert exported["id"].tolist() == PEOPLE["id"].tolist()
    assert exported["last_name"].notna().all()
    assert not exported["last_name"].isin(PEOPLE["last_name"]).any()
    # The agents' rule applies to the class, so the column must keep it.
    (entry,) = (each for each in read_policy(policy).policy.assets if each.pattern == "*/exports/**")
    assert "plain" not in {each.column_class for each in entry.column_classes}


def test_agent_credential_requires_the_rule_that_init_generates(harness):
    node = harness.node
    run_comity("key", "new", "agent.pem")
    issue = ("credential", "issue", "--home", node.home, "--kind", "agent", "--subject", "agent/a1")
    issue += ("--public", "agent.pub.json", "--class", "data-steward", "--read", "people")
    run_comity(*issue)

    # Earlier releases didn't generate the rule.
    rules = Path("comity/policy.cedar")
    rules.write_text(rules.read_text().replace(AGENT_RULE, ""))
    node.comity("policy", "publish", "--accept-loss", "comity/policy.toml", "--out", "epoch.toml")
    node.comity("coalition", "join", "epoch.toml")
    run_comity(*issue, "--allow-personal")
    errors = run_comity(*issue, status=2).errors
    rules.write_text(rules.read_text() + errors[errors.index("@id") :])
    publish(node)
    run_comity(*issue)


@pytest.mark.parametrize(("has_run", "status"), [(False, 0), (True, 2)])
def test_starter_policy_can_be_replaced_with_yes_only_before_the_first_step(tmp_path, has_run, status):
    with run_study_harness() as harness:
        node = harness.member(NORTH)
        harness.create_coalition(NORTH, [node], build_policy_toml({"*/people": 'internal\ndrop = ["id"]'}))
        if has_run:
            assert node.step("people", purpose="study").intent
        weaker = (
            harness.write_policy_files(NORTH, build_policy_toml({"*/people": "internal"})) / "policy.toml"
        )
        node.run_for_output("policy", "publish", "--yes", "--policy", weaker, status=status)
