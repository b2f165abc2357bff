"""Tests the tags that list the child runs of a run that was narrowed to its permitted partitions."""

from __future__ import annotations

import dagster as dg
import pytest

from comity.dagster_bridge.introspection.launch_facts import LaunchFacts, PlannedStep
from comity.dagster_bridge.launch.narrowing import split_into_run_parts
from comity.dagster_bridge.launch.run_tags_and_log import TAG_BYTES_MAX, format_run_ids
from comity.node.client import compute_continuation_id

pytestmark = pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning")


def test_range_with_many_gaps_keeps_all_permitted_partitions_and_short_tag() -> None:
    """A year of days, without its Sundays. The tag that names the runs still fits into PostgreSQL."""
    days = tuple(f"{number:03}" for number in range(365))
    key = dg.AssetKey("daily")
    daily_spec = dg.AssetSpec(key, partitions_def=dg.StaticPartitionsDefinition(days))
    graph = dg.Definitions(assets=[daily_spec]).resolve_asset_graph()
    expected = {day for day in days if int(day) % 7}
    facts = LaunchFacts(graph, (PlannedStep("daily", {"daily": key}, (), ()),), days, frozenset())
    parts = split_into_run_parts(facts, frozenset(("daily", day) for day in expected))
    assert len(parts) == 52
    actual = [day for part in parts for day in days if part.first <= day <= part.last]
    assert set(actual) == expected
    formatted_ids = format_run_ids([compute_continuation_id("run", number) for number in range(len(parts))])
    assert formatted_ids.endswith(f", {compute_continuation_id('run', 23)}, and 28 more")
    assert len(formatted_ids) <= TAG_BYTES_MAX
