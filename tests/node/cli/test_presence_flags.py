"""Tests that policy review allows exporting a boolean `has_email` column, but not email addresses in it."""

import pandas as pd
import pytest
import typer

import comity
from comity.node.cli.terminal.options import CommonOptions, SigningOptions
from comity.node.coalition.entry_settings import PERSONAL_RULE
from study_coalitions import NORTH, build_policy_toml, run_study_harness
from warehouse_clinic import open_step


@pytest.mark.slow
def test_review_exempts_only_boolean_flags_and_values_are_still_scanned(monkeypatch):
    names = '[column_classes]\npersonal = ["*email", "*diagnosis", "has_phone"]\n'
    entries = {"*/flags": 'outgoing\nkeep = ["days", "has_email"]', "*/**": "internal"}
    text = 'closed = ["outgoing"]\n' + build_policy_toml(entries, more=names)
    flags = dict.fromkeys(("has_email", "isValidEmail", "has_phone", "has_diagnosis"), True)
    table = pd.DataFrame({"days": [1, 2], **flags, "has_work_email": "text"})
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        harness.create_coalition("home", [north], text, PERSONAL_RULE)

        def export(rows):
            with open_step(north, outputs=["flags"], store=north.home / "data") as block:
                block.write("flags", rows)
            return list(block.versions[0].columns)

        with pytest.raises(comity.StepError, match="boolean flag"):
            export(table)
        for options in (CommonOptions, SigningOptions):
            monkeypatch.setattr(options, "is_interactive", True)
        monkeypatch.setattr(typer, "prompt", lambda *_, **__: "")
        file = harness.write_policy_files("home", text, PERSONAL_RULE) / "policy.toml"
        output = north.run_for_output("policy", "review", "--policy", file)
        assert "values are scanned either way" in output
        assert export(table) == ["days", "has_email", "isValidEmail"]
        with pytest.raises(comity.StepError, match=r"1 email address.*`keep_personal`") as caught:
            export(table.assign(has_email="ada@mail.example"))
        assert "`plain = " not in str(caught.value)
