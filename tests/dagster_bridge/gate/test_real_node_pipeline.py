"""Tests a pipeline against a real node, to confirm that the Dagster bridge interprets its responses correctly."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from api_calls import run_solo_node
from comity.dagster_bridge import GovernedFilesIOManager, govern
from dagster_runs import (
    get_materialization_metadata,
    get_step_failure,
    materialize_in_thread,
    normalize_event_log,
)
from memory_coalition import COLUMNS, NEEDED

pytestmark = pytest.mark.slow


def build_lung_table() -> pd.DataFrame:
    """Two institutions of five patients each, and one of a single patient."""
    return pd.DataFrame({name: [1] * 5 + [2] * 5 + [99] for name in COLUMNS})


def build_pipeline(executed_steps: list[str]) -> list[Any]:
    @dg.asset
    def patients() -> pd.DataFrame:
        return build_lung_table()

    @dg.asset
    def released(patients: pd.DataFrame) -> dg.Output[pd.DataFrame]:
        return dg.Output(patients, metadata={"preview": "inst 99"})

    @dg.asset_check(asset=released)
    def plausible(released: pd.DataFrame) -> dg.AssetCheckResult:
        executed_steps.append("plausible")
        return dg.AssetCheckResult(passed=True)

    @dg.multi_asset(outs={"a": dg.AssetOut(key=["plain", "a"]), "menu": dg.AssetOut()})
    def several() -> Iterator[dg.Output[Any]]:
        yield dg.Output(build_lung_table(), "a")
        yield dg.Output(build_lung_table(), "menu")

    @dg.asset
    def card() -> pd.DataFrame:
        return build_lung_table()

    @dg.asset(key=["forbidden", "x"], retry_policy=dg.RetryPolicy(max_retries=2))
    def x() -> pd.DataFrame:
        executed_steps.append("x")
        return build_lung_table()

    return [patients, released, plausible, several, card, x]


@pytest.mark.filterwarnings("ignore::dagster.BetaWarning")
async def test_real_node_permits_restricts_verifies_and_refuses_steps(temp_dir: Path) -> None:
    base = temp_dir / "own"
    executed_steps = list[str]()
    async with run_solo_node(temp_dir) as node:
        parts = build_pipeline(executed_steps)
        govern(
            dg.Definitions(assets=parts),
            home=node.home.path,
            purpose="survival_study",
            wait_max_s=20.0,
        )
        resources = {"io_manager": GovernedFilesIOManager(base=str(base), home=str(node.home.path))}

        async def run(selection: Any = None) -> dg.ExecuteInProcessResult:
            return await materialize_in_thread(parts, selection=selection, resources=resources)

        result = await run()
        metadata_by_asset = get_materialization_metadata(result)
        assert set(metadata_by_asset) == {"patients", "released", "plain/a", "menu", "card"}
        # What is restricted: columns, groups, and what the function says of them.
        written = pq.read_table(base / "released.parquet")
        assert (set(written.column_names), written.num_rows) == (set(NEEDED), 10)
        assert (
            metadata_by_asset["released"]["comity/outcome"],
            metadata_by_asset["released"]["comity/rows_withheld"],
        ) == (
            "restrict",
            1,
        )
        assert metadata_by_asset["released"]["comity/inputs"][0]["asset"].endswith(".example/patients")
        assert not [event for event in normalize_event_log(result) if "inst 99" in event]
        # Of one function's assets, one is governed and the other is not: both are under its permit.
        assert metadata_by_asset["plain/a"]["comity/content"] == "bound"
        assert metadata_by_asset["plain/a"]["comity/permit"] == metadata_by_asset["menu"]["comity/permit"]
        assert not [key for key in metadata_by_asset["card"] if key.startswith("comity/")]
        # What is refused says why, once.
        _, metadata = get_step_failure(result, "forbidden__x")
        assert metadata["comity/outcome"] == "refuse"
        assert metadata["comity/causes"]
        assert not any(event.is_step_up_for_retry for event in result.all_events)
        assert executed_steps == ["plausible"]
        # An altered file is parsed neither by an asset nor by a check.
        pq.write_table(pa.table({"time": [1]}), base / "released.parquet")
        checks = dg.AssetSelection.checks(dg.AssetCheckKey(dg.AssetKey("released"), "plausible"))
        result = await run(checks)
        assert (
            get_step_failure(result, "released_plausible")[1]["comity/causes"][0]["code"] == "content_changed"
        )
        assert executed_steps == ["plausible"]
