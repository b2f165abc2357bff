"""Tests that repeating a command without one of its restrictions changes nothing unless the user confirms it."""

import pytest

from study_coalitions import BASE, NORTH, build_policy_toml, run_study_harness

PUBLISH = ("owner-policy", "publish", "--consent")
RULE = """
@id("no-health") @mode("refuse") @reason("no_health")
forbid(principal, action == Action::"materialize", resource in DataClass::"%s");
"""


@pytest.mark.slow
def test_owner_policy_that_would_not_protect_is_refused(tmp_path):
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        harness.create_coalition("home", [north], build_policy_toml({"*/patients": "health"}))
        rules = tmp_path / "own.cedar"
        rules.write_text(BASE + RULE % "helth")
        assert "health?" in north.run_for_output(*PUBLISH, "*=live", "--rules", rules, status=2)
        misspelled = (*PUBLISH, "*=standing:30", "--consent", "helth=live")
        assert "did you mean health?" in north.run_for_output(*misspelled, status=2)
        assert north.reader().list_owner_policies() == []

        rules.write_text(BASE + RULE % "health")
        north.comity(*PUBLISH, "*=live", "--rules", rules)
        published = north.reader().list_owner_policies()
        assert "--rules FILE" in north.run_for_output(*PUBLISH, "*=standing:30", status=2)
        assert north.reader().list_owner_policies() == published
        north.comity(*PUBLISH, "*=standing:30", "--rules", rules)
        north.comity(*PUBLISH, "*=standing:30", "--yes")
