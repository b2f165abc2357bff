"""Tests that a member can't stop its own steps by accident, with a reserved class or rules that only forbid."""

import re
import shlex

import pytest

import study_coalitions
from comity.node.signing import credentials
from study_coalitions import (
    INSTITUTE,
    NORTH,
    REFUSED,
    build_asset_rule,
    build_policy_toml,
    run_study_harness,
)

POLICY = build_policy_toml({"*/**": "internal"})
RESERVED = f'\n[[classes]]\nname = "certified"\nweight = 600000\nissuers = ["{NORTH}"]\n'
ISSUE = "credential issue --coalition study --kind automation --node-key --subject automation/dagster"


@pytest.mark.slow
def test_credential_with_a_reserved_class_is_refused_and_never_becomes_the_default(monkeypatch):
    monkeypatch.setattr(study_coalitions, "TAXONOMY", study_coalitions.TAXONOMY + RESERVED)
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        institute = harness.member(INSTITUTE)
        harness.create_coalition("home", [institute], build_policy_toml({"*/private": "internal"}))
        harness.create_coalition("study", [north, institute], build_policy_toml({"*/totals": "internal"}))
        command = f"{ISSUE} --class data-steward --class certified"
        north.comity(*command.split())
        refusal = " ".join(institute.run_for_output(*command.split(), status=2).split())
        institute.comity(*command.replace(re.search("Remove `(.*?)`", refusal)[1], "").split())

        # Earlier releases issued such a credential.
        monkeypatch.setattr(credentials, "_require_issuable_classes", lambda *_: None)
        issued = institute.comity(*command.split())["credential"]
        assert institute.step("totals").outcome == "execute"
        report = institute.run_for_output("node", "doctor", "--json", status=None)
        (fix,) = re.findall(f'"comity (credential revoke {issued}.*?)"', report)
        institute.comity(*shlex.split(fix))
        assert issued not in institute.run_for_output("node", "doctor", "--json", status=None)
        assert institute.step("totals").outcome == institute.step("private").outcome == "execute"


@pytest.mark.slow
def test_owner_policy_that_only_forbids_is_refused_until_it_has_the_printed_rule(tmp_path):
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        harness.create_coalition("home", [north], POLICY)
        north.materialize("source")
        rules = tmp_path / "own.cedar"
        rules.write_text(build_asset_rule("forbidden", REFUSED))
        publish = ("owner-policy", "publish", "--consent", "*=live", "--rules", rules, "--yes")
        refusal = " ".join(north.run_for_output(*publish, status=2).split())
        assert north.reader().list_owner_policies() == []
        rules.write_text(rules.read_text() + re.search("`(@id.*?)`", refusal)[1])
        north.comity(*publish)
        assert north.step("allowed", "source").outcome == "execute"
        assert north.step("forbidden", "source").outcome == "refuse"
