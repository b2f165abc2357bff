"""Imports every module that a Dagster run uses, so that Python writes their bytecode.

    python -m demo_main.warming

Some modules are imported lazily, so this script runs an actual job.
"""

from __future__ import annotations

import importlib
import os
import sys
import tempfile
from pathlib import Path
from typing import Final

ASSET_MODULES: Final = ("comity.steps.tables.arrow", "lifelines")
_DEFINITIONS: Final = """
import dagster as dg

@dg.asset
def nothing():
    return None

defs = dg.Definitions([nothing], jobs=[dg.define_asset_job("make")], executor=dg.in_process_executor)
"""


def warm_dagster(folder: Path) -> None:
    """Run a trivial job to import the modules that the Dagster CLI and the organizations' assets use."""
    definitions = folder / "definitions.py"
    definitions.write_text(_DEFINITIONS, encoding="utf-8")
    (folder / "dagster.yaml").write_text("telemetry:\n  enabled: false\n", encoding="utf-8")
    os.environ["DAGSTER_HOME"] = str(folder)
    for name in ASSET_MODULES:
        importlib.import_module(name)
    sys.argv = ["dagster", "job", "execute", "-f", str(definitions), "-d", str(folder), "-j", "make"]
    importlib.import_module("dagster._cli").main()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as place:
        warm_dagster(Path(place))
