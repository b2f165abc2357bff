"""One run of the benchmark `bridge` in its own process: a step reads a table and writes one, governed or not.

The program prints in one JSON line how long the step took, by the times of its events in Dagster's log. Everything is
imported before the run, so that the time for imports does not count.
"""

# Dagster evaluates the annotations at runtime, and pyarrow has no type stubs.
# pyright: reportUnknownParameterType=false
from __future__ import annotations

import argparse
import gc
import hashlib
import importlib
import json
import logging
import os
import secrets
import time
from pathlib import Path
from typing import Any

import dagster as dg
import pyarrow as pa

from comity.dagster_bridge import GovernedFilesIOManager, govern
from comity.steps.tables.arrow import convert_to_arrow, parse_table, serialize_table

COLUMNS = ("time", "status", "sex", "ph_ecog", "age_decade")
"""The columns that the purpose requires. The permit withholds none of them, so governed and ungoverned runs write the
same table.
"""
PURPOSE = "survival_study"
WAIT_S = 30.0


class UngovernedFilesIOManager(dg.ConfigurableIOManager):
    """An ungoverned IO manager that writes the same bytes as the governed IO manager, with the same durability.

    It writes a temporary file, and fsyncs both the file and its folder.
    """

    base: str

    def handle_output(self, context: dg.OutputContext, obj: object) -> None:
        path = self._get_path(context.asset_key)
        data = serialize_table(convert_to_arrow(obj), "parquet")
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary_path = path.with_name(f".{secrets.token_hex(8)}")
        with temporary_path.open("wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        temporary_path.replace(path)
        folder = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
        os.fsync(folder)
        os.close(folder)

    def load_input(self, context: dg.InputContext) -> object:
        return parse_table(self._get_path(context.asset_key).read_bytes(), "parquet", as_arrow=True)

    def _get_path(self, key: dg.AssetKey) -> Path:
        return Path(self.base).joinpath(*key.path).with_suffix(".parquet")


def generate_table(size: int) -> pa.Table:
    """Generate a deterministic, incompressible table of about `size` bytes."""
    rows = size // (8 * len(COLUMNS))
    data = hashlib.shake_256(b"bench").digest(rows * 8 * len(COLUMNS))
    buffer = pa.py_buffer(data)
    columns = [
        pa.Array.from_buffers(pa.int64(), rows, [None, buffer.slice(i * rows * 8, rows * 8)])
        for i in range(len(COLUMNS))
    ]
    return pa.table(dict(zip(COLUMNS, columns, strict=True)))


def build_assets(size: int) -> list[dg.AssetsDefinition]:
    @dg.asset(key=["plain", f"source-{size}"])
    def source() -> pa.Table:
        return generate_table(size)

    @dg.asset(key=["plain", f"made-{size}"], ins={"given": dg.AssetIn(key=["plain", f"source-{size}"])})
    def made(given: pa.Table) -> pa.Table:
        return given

    return [source, made]


def govern_assets(parts: list[Any], home: str) -> None:
    """Govern the assets. They write with the run's own IO managers, even when a local node is used."""
    defs = dg.Definitions(assets=parts)
    govern(defs, home=home or None, purpose=PURPOSE, wait_max_s=WAIT_S, preview_writes="allow")


def measure_materialization(options: argparse.Namespace) -> dict[str, Any]:
    """Materialize one asset. Return the step and run durations, and a digest of the table without its metadata."""
    asset_defs = build_assets(options.size)
    governed = options.kind == "governed"
    manager: Any = UngovernedFilesIOManager(base=str(options.base))
    if governed:
        govern_assets(asset_defs, options.home)
        manager = GovernedFilesIOManager(base=str(options.base), home=str(options.home))
    key = dg.AssetKey(["plain", f"{options.asset}-{options.size}"])
    with dg.DagsterInstance.local_temp(str(options.instance)) as instance:
        # Collect garbage now. Otherwise, a full collection would slow down only one kind of run, depending on what that
        # kind has imported.
        gc.collect()
        began = time.perf_counter()
        result = dg.materialize(
            asset_defs,
            selection=dg.AssetSelection.assets(key),
            resources={"io_manager": manager},
            instance=instance,
            raise_on_error=False,
        )
        run_s = time.perf_counter() - began
        if not result.success:
            failed = [event.message for event in result.all_events if event.is_failure]
            raise SystemExit(f"the run failed: {failed}")
        event_times = {
            entry.dagster_event.event_type_value: entry.timestamp
            for entry in instance.all_logs(result.run_id)
            if entry.dagster_event is not None and entry.dagster_event.step_key is not None
        }
    written: Any = parse_table(
        options.base.joinpath(*key.path).with_suffix(".parquet").read_bytes(), "parquet", as_arrow=True
    )
    return {
        "step": event_times["STEP_SUCCESS"] - event_times["STEP_START"],
        "run": run_s,
        "digest": hashlib.sha256(serialize_table(written.replace_schema_metadata(), "parquet")).hexdigest(),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kind", choices=("governed", "plain"))
    parser.add_argument("asset", choices=("source", "made"))
    parser.add_argument("size", type=int)
    parser.add_argument("base", type=Path)
    parser.add_argument("instance", type=Path)
    parser.add_argument("--home", default="")
    options = parser.parse_args()
    for module in ("pyarrow.compute", "pyarrow.parquet"):
        importlib.import_module(module)  # otherwise imported lazily, inside the timed step
    # Dagster's log output costs the same in governed and ungoverned runs, and is not needed here.
    logging.disable(logging.CRITICAL)
    print(json.dumps(measure_materialization(options)))


if __name__ == "__main__":
    main()
