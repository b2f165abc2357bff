"""Tests launching runs in audit mode, with a real run queue and a fake node."""

from __future__ import annotations

from pathlib import Path

import pytest

from fake_node import FakeNode, decide_execute
from launch_gate_project import open_launch_queue

pytestmark = pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning")

MANY = """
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
    node.otherwise = decide_execute
    node.set_governed_patterns("*/**")
    node.set_audit_mode_patterns("*/**", "!clinic-north.example/a", "!clinic-north.example/other")
    with open_launch_queue(tmp_path, node) as made:
        seen = made.submit("b", "c")
        mixed = made.submit("c", "other")
        made.run_daemon_iterations()
        assert sorted(made.launched_run_ids) == sorted([seen, mixed])
        assert made.list_bridge_messages(seen) == []
        (form,) = node.launches
        assert form.run == mixed


def test_run_too_large_for_intent_is_launched_in_audit_mode(tmp_path: Path, node: FakeNode) -> None:
    node.set_governed_patterns("*/total")
    with open_launch_queue(tmp_path, node, definitions=MANY) as made:
        refused = made.submit("total")
        made.run_daemon_iterations()
        assert made.get_status(refused) == "FAILURE"
        node.set_audit_mode_patterns("*/**")
        launched = made.submit("total")
        made.run_daemon_iterations()
        assert list(made.launched_run_ids) == [launched]
        assert made.list_bridge_messages(launched) == []
