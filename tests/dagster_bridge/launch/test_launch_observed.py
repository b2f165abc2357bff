"""Runs under observation at their launch: the real queue, a scripted node."""

from __future__ import annotations

from pathlib import Path

import pytest

from fake_node import FakeNode, execute
from launching import launching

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


def test_a_run_under_observation_asks_nobody(tmp_path: Path, node: FakeNode) -> None:
    """Neither does one that reads an enforced asset. The two others differ in what is enforced."""
    node.otherwise = execute
    node.governs("*/**")
    node.observes("*/**", "!clinic-north.example/a", "!clinic-north.example/other")
    with launching(tmp_path, node) as made:
        seen, mixed = made.submit("b", "c"), made.submit("c", "other")
        made.turn()
        assert sorted(made.launched) == sorted([seen, mixed])
        assert made.told(seen) == []
        (form,) = node.launches
        assert form.run == mixed


def test_a_run_that_no_intent_could_hold_is_launched_where_no_policy_is_enforced(
    tmp_path: Path, node: FakeNode
) -> None:
    node.governs("*/total")
    with launching(tmp_path, node, definitions=MANY) as made:
        refused = made.submit("total")
        made.turn()
        assert made.status(refused) == "FAILURE"
        node.observes("*/**")
        launched = made.submit("total")
        made.turn()
        assert list(made.launched) == [launched]
        assert made.told(launched) == []
