"""Tests a governed job that the Dagster CLI runs in multiple processes."""

import os
import subprocess
import sys
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from fake_node import FakeNode, decide_execute, decide_refuse, make_restrict_decider

pytestmark = pytest.mark.slow

DEFINITIONS = """
import os
import dagster as dg
import pandas as pd
from comity.dagster_bridge import GovernedFilesIOManager, govern

@dg.asset
def released() -> pd.DataFrame:
    return pd.DataFrame({"time": [1, 2], "inst": [7, 8]})

@dg.asset
def pooled(released: pd.DataFrame) -> pd.DataFrame:
    return released

@dg.asset
def refused_one() -> None:
    raise AssertionError("this function must not run")

defs = govern(
    dg.Definitions(
        assets=[released, pooled, refused_one],
        jobs=[dg.define_asset_job("study")],
        resources={"io_manager": GovernedFilesIOManager(base=os.environ["BASE"])},
        executor=dg.multiprocess_executor.configured(
            {
                "max_concurrent": 2,
                # Each step has a process of its own; libraries are loaded once for all of them.
                "start_method": {"forkserver": {"preload_modules": ["comity.steps.tables.arrow"]}},
            }
        ),
    ),
    wait_max_s=5.0,
)
"""


def test_multiprocess_job_is_gated_and_recorded(node: FakeNode, tmp_path: Path) -> None:
    node.decisions = {
        "released": make_restrict_decider(["time"]),
        "pooled": decide_execute,
        "refused_one": decide_refuse,
    }
    file = tmp_path / "definitions.py"
    file.write_text(DEFINITIONS)
    (tmp_path / "dagster").mkdir()
    result = subprocess.run(
        [sys.executable, "-m", "dagster", "job", "execute", "-f", str(file), "-j", "study"],
        env={
            **os.environ,
            "BASE": str(tmp_path / "own"),
            "COMITY_HOME": str(node.home),
            "DAGSTER_HOME": str(tmp_path / "dagster"),
        },
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert "Comity: Step refused_one was refused: the purpose is not allowed" in result.stderr
    assert "this function must not run" not in result.stderr
    assert pq.read_table(tmp_path / "own" / "pooled.parquet").to_pydict() == {"time": [1, 2]}
    assert [(read_request.asset, bool(read_request.intent)) for read_request in node.reads] == [
        ("released", True)
    ]
    # Every process measured the same code, in the same environment.
    assert {request.step for request in node.steps} == {"released", "pooled", "refused_one"}
    assert len({(request.code, request.run) for request in node.steps}) == 1
    assert len({request.context.distributions for request in node.steps if request.context is not None}) == 1
