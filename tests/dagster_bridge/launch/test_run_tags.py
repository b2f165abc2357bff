"""The tags of a run tell its decision."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import dagster as dg
import pytest

from comity.dagster_bridge.dagster_facts.launch_facts import LaunchFacts, PlannedStep
from comity.dagster_bridge.launch.narrowing import parts_of
from comity.dagster_bridge.launch.run_tags_and_log import TAG_BYTES_MAX, runs_named
from comity.node.client import TermForm, continuation_of
from fake_node import FakeNode, execute, fake_home, refused, restricted
from launching import launching

pytestmark = pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning")


@pytest.fixture
def node() -> Iterator[FakeNode]:
    with fake_home() as home, FakeNode(home, otherwise=execute).running() as running:
        running.governs("*/a", "*/other")
        yield running


@pytest.mark.slow
def test_a_restricted_run_is_not_said_to_do_everything(tmp_path: Path, node: FakeNode) -> None:
    left_out = TermForm("column_left_out", message="a column is left out")
    node.decisions["a"] = lambda form: replace(restricted(["n"])(form), causes=[left_out])
    with launching(tmp_path, node) as made:
        run = made.submit("a")
        made.turn()
        assert made.tags(run) == {"launch": "handed", "outcome": "restrict", "reason": "column_left_out"}


@pytest.mark.slow
def test_the_cause_that_decides_comes_first(tmp_path: Path, node: FakeNode) -> None:
    left_out = TermForm("column_left_out", message="a column is left out")
    node.decisions = {
        "a": lambda form: replace(restricted(["n"])(form), causes=[left_out]),
        "other": refused,
    }
    with launching(tmp_path, node) as made:
        run = made.submit("a", "other")
        made.turn()
        assert made.tags(run)["reason"] == "purpose_not_allowed, column_left_out"


def test_no_permitted_partition_is_dropped_however_many_gaps_there_are() -> None:
    """A year of days, without its Sundays. The tag that names the runs still fits into PostgreSQL."""
    days = tuple(f"{number:03}" for number in range(365))
    key = dg.AssetKey("daily")
    daily = dg.AssetSpec(key, partitions_def=dg.StaticPartitionsDefinition(days))
    graph = dg.Definitions(assets=[daily]).resolve_asset_graph()
    wanted = {day for day in days if int(day) % 7}
    facts = LaunchFacts(graph, (PlannedStep("daily", {"daily": key}, (), ()),), days, frozenset())
    parts = parts_of(facts, frozenset(("daily", day) for day in wanted))
    assert len(parts) == 52
    made = [day for part in parts for day in days if part.first <= day <= part.last]
    assert set(made) == wanted
    named = runs_named([continuation_of("run", number) for number in range(len(parts))])
    assert named.endswith(f", {continuation_of('run', 23)}, and 28 more")
    assert len(named) <= TAG_BYTES_MAX
