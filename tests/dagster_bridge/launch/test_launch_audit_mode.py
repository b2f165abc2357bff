"""Tests launching runs in audit mode, with a real run queue and a fake node."""

from __future__ import annotations

from pathlib import Path

import pytest

from fake_node import FakeNode, decide_execute
from launch_gate_project import open_launch_queue

pytestmark = pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning")

MANY_ASSETS = """
import dagster as dg
from comity.dagster_bridge import govern

@dg.asset(partitions_def=dg.StaticPartitionsDefinition(list(map(str, range(10_001)))))
def days(): ...

@dg.asset(deps=[days])
def total(): ...

defs = dg.Definitions(assets=[days, total])
GOVERN
"""


def test_run_in_audit_mode_sends_no_launch_request(tmp_path: Path, node: FakeNode) -> None:
    """Neither does one that reads an enforced asset. The two others differ in what is enforced."""
    node.default_decision = decide_execute
    node.set_governed_patterns("*/**")
    node.set_audit_mode_patterns("*/**", "!clinic-north.example/a", "!clinic-north.example/other")
    with open_launch_queue(tmp_path, node) as queue:
        seen = queue.submit("b", "c")
        mixed_run = queue.submit("c", "other")
        queue.run_daemon_iterations()
        assert sorted(queue.launched_run_ids) == sorted([seen, mixed_run])
        assert queue.list_bridge_messages(seen) == []
        (request,) = node.launches
        assert request.run == mixed_run


def test_run_too_large_for_intent_is_launched_in_audit_mode(tmp_path: Path, node: FakeNode) -> None:
    node.set_governed_patterns("*/total")
    with open_launch_queue(tmp_path, node, definitions=MANY_ASSETS) as queue:
        refused = queue.submit("total")
        queue.run_daemon_iterations()
        assert queue.get_status(refused) == "FAILURE"
        node.set_audit_mode_patterns("*/**")
        launched_run = queue.submit("total")
        queue.run_daemon_iterations()
        assert list(queue.launched_run_ids) == [launched_run]
        assert queue.list_bridge_messages(launched_run) == []
