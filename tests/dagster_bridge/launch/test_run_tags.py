"""The tags of a narrowed run name its parts."""

from __future__ import annotations

import dagster as dg
import pytest

from comity.dagster_bridge.introspection.launch_facts import LaunchFacts, PlannedStep
from comity.dagster_bridge.launch.narrowing import parts_of
from comity.dagster_bridge.launch.run_tags_and_log import TAG_BYTES_MAX, runs_named
from comity.node.client import continuation_of

pytestmark = pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning")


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
