"""Tests that a wildcard or a misspelled name doesn't leave an enforced export in audit mode."""

import shlex

import pytest

from dbt_shop import MASKED
from study_coalitions import build_policy_toml

pytestmark = pytest.mark.slow

EMAILS = "select distinct email from repeat_buyers"


@pytest.mark.parametrize("is_stopped", [False, True])
def test_wildcard_skips_an_enforced_export_until_the_printed_command_names_it(shop, is_stopped):
    shop.start()
    shop.dbt("build").expect(0)
    if is_stopped:
        shop.node.stop()
    command = shop.node.run_for_output("audit-mode", "start", "*/**").rpartition("comity ")[2]
    if is_stopped:
        shop.harness.start(shop.node)
    shop.dbt("build").expect(0)
    assert shop.query(EMAILS) == [("hidden",)]

    shop.node.comity(*shlex.split(command))
    assert shop.node.comity("audit-mode", "start", "*/**")["patterns"] == ["*/**"]
    shop.dbt("build").expect(0)
    assert ("a@example.org",) in shop.query(EMAILS)


def test_ending_audit_mode_for_a_misspelled_name_fails(shop):
    shop.start(policy=build_policy_toml({"*/repeat_buyers": MASKED}))
    shop.node.comity("audit-mode", "start", "repeat_buyers")
    shop.node.run_for_output("audit-mode", "end", "repeat_byers", status=2)
    assert shop.node.comity("audit-mode", "end", "repeat_buyers")["patterns"] == []
