"""Tests that an agent's `make` can't read a draft that `query` refuses after an opt-out."""

import pandas as pd
import pytest

import comity
from agents import create_agent, create_query_member
from study_coalitions import build_policy_toml, run_study_harness

pytestmark = pytest.mark.slow

ENTRIES = {"*/mailer": 'outgoing\nkeep = ["id"]\nwithout_listed = { id = "opt_outs" }', "*/**": "internal"}


def write_ids(member, asset, ids):
    output = comity.Asset(asset, subject="id")
    with comity.step(outputs=[output], home=member.home, purpose="study", store=member.home / "data") as step:
        step.write(asset, pd.DataFrame({"id": ids}))


def test_make_does_not_read_an_outdated_draft():
    with run_study_harness() as harness:
        member = create_query_member(harness)
        harness.create_coalition("own", [member], f'closed = ["outgoing"]\n{build_policy_toml(ENTRIES)}')
        write_ids(member, "opt_outs", [700101])
        write_ids(member, "mailer", [700101, 700102, 700103])
        agent = create_agent(member, "--asset", "**", "--purpose", "study")
        assert agent.call_tool("make", sql="FROM mailer", asset="draft")["rows_made"] == 2
        # This query caches an extract, which later calls reuse without a new start.
        assert agent.query_rows("SELECT count(*) FROM draft") == [(2,)]
        write_ids(member, "opt_outs", [700101, 700102])

        refusal = agent.call_tool("query", sql="FROM draft")
        assert refusal["outcome"] == "error"
        for sql in ("FROM draft", "SELECT string_agg(id::VARCHAR)::INT AS n FROM draft"):
            result = agent.call_tool("make", sql=sql, asset="second")
            assert (result["outcome"], result["code"]) == ("error", refusal["code"])
            assert "700102" not in str(result)
