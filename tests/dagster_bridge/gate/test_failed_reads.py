"""Tests that the run and `comity why` report the column and the rule when a withheld column makes a step fail."""

from __future__ import annotations

import functools
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pytest
import trio

from api_calls import run_solo_node
from comity.dagster_bridge import govern
from command_line import run_comity
from dagster_runs import get_materialization_metadata
from memory_coalition import COLUMNS

pytestmark = pytest.mark.filterwarnings("ignore::dagster.BetaWarning")


@dg.asset
def patients() -> pd.DataFrame:
    return pd.DataFrame({name: [1] * 5 + [2] * 5 for name in COLUMNS})


@dg.asset
def released(patients: pd.DataFrame) -> pd.DataFrame:
    return patients.assign(nickname="x")


@dg.asset(key=["plain", "mean"])
def mean(released: pd.DataFrame) -> pd.DataFrame:
    return released[["inst"]]


@dg.asset(key=["plain", "broken"])
def broken(patients: pd.DataFrame) -> pd.DataFrame:
    raise ValueError(len(patients))


async def test_failure_after_restricted_read_reports_withheld_columns(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        parts: list[Any] = [patients, released, mean, broken]
        govern(dg.Definitions(assets=parts), home=node.home.path, purpose="survival_study")
        run = functools.partial(dg.materialize, parts, raise_on_error=False)
        result = await trio.to_thread.run_sync(run)
        assert set(get_materialization_metadata(result)) == {"patients", "released"}
        errors = {event.step_key: event.step_failure_data.error for event in result.get_step_failure_events()}
        message = errors["plain__mean"].cause.message
        assert message.startswith("KeyError: ")
        assert "Comity: Input released is missing the columns age, inst, meal_cal, nickname: " in message
        assert "[quasi-identifiers]" in message or "the rule quasi-identifiers" in message
        assert "neither the asset definition nor a policy lists nickname" in message
        # Nothing was withheld from the input of this step.
        assert "Comity" not in errors["plain__broken"].cause.message

        why = functools.partial(run_comity, "why", result.run_id, "--home", node.home.path)
        text = (await trio.to_thread.run_sync(why)).output
        assert "plain/mean failed after it was permitted: " in text
        assert "Failed in your code location at " in text
        assert (
            "Step plain__mean failed with KeyError after reading restricted data. released is missing" in text
        )
        assert "Step plain__broken failed" not in text
        # The steps come in their order, although the run has asked for them within a second.
        steps = [text.index(f", step {name}, ") for name in ("patients", "released", "plain__mean")]
        assert steps == sorted(steps)
