"""Tests that `comity why --subject` takes neither a stored export for a recipient, nor an opt-out for a decision."""

import pandas as pd
import pytest

import comity
from comity.node.cli.decisions.why_recipient_output import FORMAT_HINT
from command_line import run_comity
from recipient_shop import build_entry, start_project
from script_clinic import run_source_step
from study_coalitions import INSTITUTE, build_policy_toml

pytestmark = pytest.mark.slow
INDEXED = 'keep = ["id", "region"]\nsubject = "id"'


def test_stored_export_is_no_recipient_and_is_left_out_once_it_is_shared(shop):
    start_project(shop, {"visits": INDEXED})
    run_source_step("exports/visits", pd.DataFrame({"id": ["M1"], "region": "north"}), home=shop.node.home)
    report = shop.node.comity("why", "--subject", "M1", "--letter")
    assert (report["recipients"], report["versions_searched"]) == ([], 0)
    assert [each["times"] for each in report["written_exports"]] == [1]
    assert not shop.node.comity("why", "--subject", "M2")["written_exports"]

    policy = build_policy_toml({"*/exports/**": "released"})
    shop.harness.create_coalition("study", [shop.node, shop.harness.member(INSTITUTE)], policy)
    shop.node.comity("share", "exports/visits", "--coalition", "study")
    report = shop.node.comity("why", "--subject", "M1")
    assert (report["recipients"], report["written_exports"]) == ([], [])


def test_opt_out_is_no_decision_and_an_empty_answer_has_a_hint(shop):
    settings = f'{INDEXED}\nwithout_listed = {{ id = "lists/opt_outs" }}'
    start_project(shop, {"members": settings}, build_entry("rxco", "members"))
    listed = comity.Asset("lists/opt_outs", subject="id")
    run_source_step(listed, pd.DataFrame({"id": ["8"]}), home=shop.node.home)
    shop.node.comity("export", "--all")
    assert not shop.node.comity("why", "--subject", "8")["decisions"]
    assert shop.node.comity("why", "--subject", "8", "lists/opt_outs")["decisions"]
    for person, has_hint in (("8", True), ("9", False)):
        output = run_comity("why", "--subject", person, "--home", shop.node.home).output
        assert (FORMAT_HINT in " ".join(output.split())) == has_hint
