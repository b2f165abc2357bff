"""Measure what governing costs whole runs: small assets and many partitions.

As a program, this module does one of these runs in its own process, and prints in one JSON line how long it took.
"""

# Dagster evaluates the annotations at runtime.
from __future__ import annotations

import argparse
import gc
import importlib
import json
import logging
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import dagster as dg
import pandas as pd

from benches.bridge_job import COLUMNS, govern_assets
from comity.dagster_bridge import GovernedDuckDBIOManager, GovernedFilesIOManager

SHAPES: Final = ("files", "duckdb", "own_files", "own_duckdb", "days")
"""The workloads. `files` and `duckdb` store small assets with Comity's IO managers. In the `own_` variants, the
governed project keeps Dagster's IO managers.
"""
SMALL_ASSET_COUNT: Final = 3
"""The number of small assets in a run. Each asset is derived from the previous one."""
ROWS: Final = 100
"""The number of rows in each daily partition."""
LAZY_IMPORTS: Final = (
    "duckdb",
    "pyarrow.parquet",
    "comity.steps.project_stores.stored_table",
    "comity.protocol.serialization.body_decoding",
    "comity.steps.tables.column_checks",
    "comity.steps.storage.content_digest",
    "comity.steps.tables.original_types",
    "comity.steps.tables.subjects",
)
"""Modules that the Dagster integration imports during the first step. They are imported before timing starts, because
an ungoverned run has already imported all of its modules by then.
"""


def build_daily_asset(count: int, *, governed: bool) -> tuple[dg.AssetsDefinition, dict[str, str]]:
    """Return an asset with `count` daily partitions, and the tags for a run that materializes all of them."""
    daily = dg.DailyPartitionsDefinition("2024-01-01")
    keys = daily.get_partition_keys()[:count]
    others = dict.fromkeys(COLUMNS[1:], range(ROWS))
    frames = {key: pd.DataFrame({"time": pd.Timestamp(key), **others}) for key in keys}

    @dg.asset(
        key=["plain", "days"],
        partitions_def=daily,
        backfill_policy=dg.BackfillPolicy.single_run(),
        metadata={"partition_expr": "time"},
    )
    def made() -> Any:
        # Dagster's own IO manager expects a single table.
        return frames if governed else pd.concat(frames.values())

    first = "dagster/asset_partition_range_start"
    last = "dagster/asset_partition_range_end"
    return made, {first: keys[0], last: keys[-1]}


def build_small_assets() -> list[dg.AssetsDefinition]:
    """Build a chain of small assets, each derived from the previous one."""

    @dg.asset(key=["plain", "small_0"])
    def first() -> pd.DataFrame:
        return pd.DataFrame(dict.fromkeys(COLUMNS, range(ROWS)))

    def build_downstream_asset(number: int) -> dg.AssetsDefinition:
        above = {"above": dg.AssetIn(key=["plain", f"small_{number - 1}"])}

        @dg.asset(key=["plain", f"small_{number}"], ins=above)
        def next_one(above: pd.DataFrame) -> pd.DataFrame:
            return above

        return next_one

    return [first, *map(build_downstream_asset, range(1, SMALL_ASSET_COUNT))]


def build_io_manager(shape: str, folder: Path, home: str, *, governed: bool) -> Any:
    """Return Comity's IO manager for a governed run, or Dagster's for ungoverned runs and `own_` workloads."""
    use_comity_manager = governed and not shape.startswith("own_")
    if shape in ("files", "own_files"):
        files = str(folder)
        return (
            GovernedFilesIOManager(base=files, home=home)
            if use_comity_manager
            else dg.FilesystemIOManager(base_dir=files)
        )
    folder.mkdir(exist_ok=True)
    database = str(folder / f"{shape}.duckdb")
    if use_comity_manager:
        return GovernedDuckDBIOManager(database=database, home=home)
    return importlib.import_module("dagster_duckdb_pandas").DuckDBPandasIOManager(database=database)


def measure_run(options: argparse.Namespace) -> dict[str, Any]:
    """Run one workload, and return its duration in seconds and the outcome of its last asset."""
    governed = options.kind == "governed"
    tags = dict[str, str]()
    assets: list[Any]
    if options.shape == "days":
        daily_asset, tags = build_daily_asset(options.size, governed=governed)
        assets = [daily_asset]
    else:
        assets = build_small_assets()
    manager = build_io_manager(options.shape, options.base, str(options.home), governed=governed)
    if governed:
        govern_assets(assets, options.home)
        for module in LAZY_IMPORTS:
            importlib.import_module(module)
    overrides = {"telemetry": {"enabled": False}}
    with dg.DagsterInstance.local_temp(str(options.instance), overrides=overrides) as instance:
        # Collect garbage now. Otherwise, a full collection would slow down only one kind of run, depending on what that
        # kind has imported.
        gc.collect()
        began = time.perf_counter()
        result = dg.materialize(assets, resources={"io_manager": manager}, instance=instance, tags=tags)
        elapsed_s = time.perf_counter() - began
    metadata = result.get_asset_materialization_events()[
        -1
    ].step_materialization_data.materialization.metadata
    return {"run": elapsed_s, "outcome": getattr(metadata.get("comity/outcome"), "value", "")}


def measure_workloads(
    once: Callable[[str, str, int, str], Mapping[str, Any]],
    sizes: Mapping[str, int],
    rounds: int,
    progress: Callable[[str], None],
) -> dict[str, list[float]]:
    """Alternate between governed and ungoverned runs of each workload, and return their durations in seconds.

    Args:
        once: Performs one run, given its kind, workload, size, and the name of a benchmark module in this folder.
        sizes: The number of days or small assets for each workload.
    """
    times: dict[str, list[float]] = {
        f"{shape}_{kind}": [] for shape in sizes for kind in ("governed", "plain")
    }
    for shape, size in sizes.items():
        for number in range(rounds + 1):
            progress(f"{shape} of {size}: {number} of {rounds}")
            for kind in ("plain", "governed"):
                measurement = once(kind, shape, size, "bridge_shapes")
                if number:
                    # The first run creates folders and databases, so it is not counted.
                    times[f"{shape}_{kind}"].append(float(measurement["run"]))
                elif kind == "governed":
                    progress(f"the outcome is {measurement['outcome'] or 'not recorded'}")
    return times


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kind", choices=("governed", "plain"))
    parser.add_argument("shape", choices=SHAPES)
    parser.add_argument("size", type=int)
    parser.add_argument("base", type=Path)
    parser.add_argument("instance", type=Path)
    parser.add_argument("--home", default="")
    options = parser.parse_args()
    # Dagster's log output costs the same in governed and ungoverned runs, and is not needed here.
    logging.disable(logging.CRITICAL)
    print(json.dumps(measure_run(options)))


if __name__ == "__main__":
    main()
