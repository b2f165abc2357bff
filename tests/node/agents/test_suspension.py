"""Tests that a suspension ends a query that is already running."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from agents import create_agent, create_query_member
from study_coalitions import build_policy_toml, run_study_harness, wait_until_truthy

ENDLESS = "SELECT sum(hash(range) % 7) AS total FROM range(9000000000000)"


@pytest.mark.slow
@pytest.mark.parametrize(("tool", "more"), [("query", {}), ("make", {"asset": "drafts/endless"})])
def test_suspension_ends_a_running_call_within_two_seconds(tool, more):
    with run_study_harness() as harness, ThreadPoolExecutor() as pool:
        member = create_query_member(harness)
        harness.create_coalition("own", [member], build_policy_toml({"*/**": "internal"}), "")
        agent = create_agent(member)
        assert agent.query_rows("SELECT 1") == [(1,)]
        starts = len(member.list_records("own", "start"))
        call = pool.submit(agent.call_tool, tool, sql=ENDLESS, **more)
        wait_until_truthy(lambda: agent.list_tool_calls()[0]["outcome"] == "begun")
        wait_until_truthy(lambda: not more or len(member.list_records("own", "start")) > starts)

        member.comity("agent", "suspend", agent.name)
        suspended_at = time.monotonic()

        assert call.result()["code"] == "agent_suspended"
        assert time.monotonic() - suspended_at < 2
        assert not list((member.home / "results").rglob("endless*"))
