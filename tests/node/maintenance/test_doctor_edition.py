"""Tests that the doctor reports a coalition on an older edition until its members upgrade it."""

import shlex

import pytest

from comity.protocol.decision_inputs.editions import Edition
from command_line import run_comity
from study_coalitions import INSTITUTE, NORTH, build_policy_toml, run_study_harness, use_founding_edition


@pytest.mark.slow
def test_warns_until_the_printed_upgrade_is_signed(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        institute = harness.member(INSTITUTE)
        with use_founding_edition(Edition.SIXTH):
            harness.create_coalition("study", [north, institute], build_policy_toml({"*/**": "internal"}))

        def find_engine_finding():
            findings = north.comity("node", "doctor", status=None)["checks"]
            return next(finding for finding in findings if finding["check"] == "engine")

        finding = find_engine_finding()
        assert finding["verdict"] == "warning"

        draft = run_comity(*shlex.split(finding["command"])[1:], "--json").json["file"]
        institute.comity("coalition", "sign", draft)
        north.comity("coalition", "join", draft)
        assert find_engine_finding()["verdict"] == "ok"
