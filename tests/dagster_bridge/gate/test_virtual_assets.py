"""Tests that each kind of virtual asset gets an accurate record or is refused with a reason, with a real node."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import dagster as dg
import duckdb
import pandas as pd
import pytest

from api_calls import run_solo_node
from comity import Table
from comity.dagster_bridge import govern
from dagster_runs import get_materialization_metadata, get_step_failure, materialize_in_thread
from memory_coalition import COLUMNS, NEEDED

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
    pytest.mark.skipif(not hasattr(dg.AssetSpec, "is_virtual"), reason="this Dagster has no virtual assets"),
]


def build_lung_table(rows: int = 10) -> pd.DataFrame:
    return pd.DataFrame({name: [1] * rows for name in COLUMNS})


def build_reader_asset(name: str, *deps: str) -> dg.AssetsDefinition:
    keys = [dg.AssetKey(dep.split("/")) for dep in deps]
    return dg.asset(key=["plain", name], deps=keys)(lambda: build_lung_table())  # noqa: PLW0108  # `rows` is no input


def build_pipeline(database: Path, rows: list[int]) -> list[Any]:
    @dg.asset
    def patients() -> pd.DataFrame:
        with duckdb.connect(database) as connection:
            connection.register("new", build_lung_table(rows[-1]))
            connection.execute("CREATE OR REPLACE TABLE patients AS FROM new")
        return build_lung_table(rows[-1])

    @dg.asset(is_virtual=True)
    def released(patients: pd.DataFrame) -> pd.DataFrame:
        return patients

    @dg.asset(key=["plain", "unseen"], is_virtual=True, deps=[patients])
    def unseen() -> None: ...

    view = {"comity/data": Table("shown", partial(duckdb.connect, database))}

    @dg.asset(key=["plain", "shown"], is_virtual=True, deps=[patients], metadata=view)
    def shown() -> None:
        with duckdb.connect(database) as connection:
            connection.execute("CREATE OR REPLACE VIEW shown AS FROM patients")

    inner = dg.AssetSpec("inner", deps=[patients], is_virtual=True)
    card = dg.AssetSpec("card", deps=[inner], is_virtual=True)
    readers = (
        build_reader_asset("hiding", "card"),
        build_reader_asset("naming", "card", "patients"),
        build_reader_asset("late", "plain/shown"),
    )
    return [patients, released, unseen, shown, inner, card, *readers]


async def test_virtual_asset_is_recorded_with_current_sources_or_refused(temp_dir: Path) -> None:
    rows = [10]
    stored = temp_dir / "stored"
    parts = build_pipeline(temp_dir / "data.duckdb", rows)
    async with run_solo_node(temp_dir) as node:
        govern(dg.Definitions(assets=parts), home=node.home.path, purpose="survival_study", wait_max_s=20.0)
        run = partial(
            materialize_in_thread,
            parts,
            resources={"io_manager": dg.FilesystemIOManager(base_dir=str(stored))},
        )
        result = await run()
        metadata = get_materialization_metadata(result)
        assert set(metadata) == {"patients", "released", "plain/shown", "plain/naming", "plain/late"}
        assert set(pd.read_pickle(stored / "released").columns) == set(NEEDED)  # noqa: S301  # the test's own file
        assert metadata["plain/shown"]["comity/content"] == "bound"
        assert metadata["plain/naming"]["comity/inputs_not_bound"] == ["patients"]
        assert (
            "is a virtual asset and would be recorded without a content hash"
            in get_step_failure(result, "plain__unseen")[0]
        )
        assert "Add patients to the step's `deps`" in get_step_failure(result, "plain__hiding")[0]
        # Dagster does not make a view again when its source changes.
        rows.append(12)
        result = await run(selection=["patients", "plain/late", "plain/hiding"])
        assert get_step_failure(result, "plain__late")[1]["comity/causes"][0]["code"] == "content_changed"
        assert "Add patients to the step's `deps`" in get_step_failure(result, "plain__hiding")[0]
