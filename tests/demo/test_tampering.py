"""Tests that the SQL with which the demo's operator tampers with a node's store matches the current schema.

Only a slow test runs the surrounding demo.
"""

from __future__ import annotations

from functools import partial

import pytest
import trio

from api_calls import build_step_request, publish_automation_credential, run_solo_node, submit_step
from command_line import run_comity
from demo_main.tampering import copy_without_intent
from older_stores import execute_sql

pytestmark = pytest.mark.slow


async def test_deleted_refusal_is_detected_only_against_earlier_report(temp_dir):
    earlier = temp_dir / "earlier"
    later = temp_dir / "later"
    copy = temp_dir / "copy"
    temp_dir.mkdir()
    async with run_solo_node(temp_dir) as node:
        await publish_automation_credential(node)
        refused = await submit_step(node, build_step_request("forbidden/a"))
        await submit_step(node, build_step_request("plain/a"))
        await trio.to_thread.run_sync(
            partial(run_comity, "audit", "--out", earlier, "--home", node.home.path)
        )
        copy_without_intent(node.home.path, copy, bytes.fromhex(refused.intent))
    assert run_comity("audit", "--out", later, "--home", copy, "--json").json["totals"] == {"execute": 1}
    assert run_comity("verify", later, "--json", status=4).json["missing"] == []
    missing = run_comity("verify", later, "--after", earlier, "--json", status=1).json["missing"]
    ((refusal,),) = execute_sql(node.home.store, "SELECT id FROM records WHERE kind = 'refusal'")
    assert any(refusal.hex() in entry for entry in missing), missing
