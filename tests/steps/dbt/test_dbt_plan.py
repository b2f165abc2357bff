"""Tests the plan file for a dbt run, and the results file that lists the built models."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from comity.node.client import CodedReason
from comity.steps.dbt.__main__ import main
from comity.steps.dbt.plan import DbtPlan, ModelResult, ModelResultsFile, read_plan, write_plan
from permits import build_permitted_output

PLAN = DbtPlan(
    {"model.a.b": build_permitted_output("x/b", ["id"], [CodedReason("min_count", {"least": 3})])},
    ["model.a.c"],
    "results",
)
BUILT = ModelResult("model.a.b", "00", 1, "", 1, ["id"], "table", [], 0)


def test_plan_round_trips_through_file(tmp_path: Path) -> None:
    write_plan(tmp_path / "plan", PLAN)
    assert read_plan(tmp_path / "plan") == PLAN


def test_results_are_read_incrementally_and_last_line_per_model_wins(tmp_path: Path) -> None:
    path = tmp_path / "results"
    results = ModelResultsFile(path)
    assert results.read_latest() == {}
    last = replace(BUILT, rows=2)
    first, second = (msgspec.json.encode(result) + b"\n" for result in (BUILT, last))
    # dbt is still writing the second line.
    path.write_bytes(first + second[:9])
    assert results.read_latest() == {"model.a.b": BUILT}
    path.write_bytes(b"-" * len(first) + second)
    assert results.read_latest() == {"model.a.b": last}


@pytest.mark.parametrize("text", [None, "", "{", "[]", '{"models": {}}'])
def test_invalid_plan_exits_before_dbt_starts(tmp_path: Path, text: str | None) -> None:
    if text is not None:
        (tmp_path / "plan").write_text(text)
    with pytest.raises(SystemExit) as exit_info:
        main([str(tmp_path / "plan"), "build"])
    # As an error in dbt's log, which `dagster-dbt` shows.
    log_info = msgspec.json.decode(str(exit_info.value))["info"]
    assert log_info["level"] == "error"
    assert f"Cannot read the dbt plan file {tmp_path / 'plan'}" in log_info["msg"]
