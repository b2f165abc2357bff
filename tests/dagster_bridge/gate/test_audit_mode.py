"""Tests that a project runs unchanged in audit mode, and that the report guides the switch to enforcement."""

from __future__ import annotations

import functools
import json
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pytest
import trio

import dagster_runs
from api_calls import run_solo_node
from comity.dagster_bridge import GovernedFilesIOManager, govern
from command_line import run_comity
from dagster_runs import (
    get_materialization_metadata,
    get_step_failure,
    materialize_in_thread,
    normalize_event_log,
)
from fake_node import FakeNode
from memory_coalition import COLUMNS, NORTH
from warehouse_clinic import materialize_governed, run_warehouse_clinic

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::dagster.BetaWarning")]


def build_lung_table() -> pd.DataFrame:
    return pd.DataFrame({name: [1] * 5 + [2] * 5 + [99] for name in COLUMNS})


def build_project() -> list[Any]:
    """A project that knows nothing of Comity. Policy covers all of its assets but `menu`."""
    attempts: list[int] = []

    @dg.asset(retry_policy=dg.RetryPolicy(max_retries=1))
    def patients() -> pd.DataFrame:
        attempts.append(1)
        if len(attempts) == 1:
            raise ValueError("once")
        return build_lung_table().assign(time=len(attempts))

    @dg.asset
    def released(patients: pd.DataFrame) -> dg.Output[pd.DataFrame]:
        return dg.Output(patients, metadata={"preview": "inst 99"})

    @dg.asset_check(asset=released)
    def plausible(released: pd.DataFrame) -> dg.AssetCheckResult:
        return dg.AssetCheckResult(passed=False, metadata={"rows": len(released)})

    @dg.multi_asset(outs={"a": dg.AssetOut(key=["plain", "a"]), "menu": dg.AssetOut()})
    def several() -> Iterator[dg.Output[Any]]:
        yield dg.Output(build_lung_table(), "a")
        yield dg.Output(build_lung_table(), "menu")

    @dg.asset(key=["forbidden", "x"], deps=[released])
    def x() -> None:
        """It writes its table itself."""

    @dg.asset
    def pooled(released: pd.DataFrame) -> pd.DataFrame:
        return released

    return [patients, released, plausible, several, x, pooled]


def get_outcomes(result: dg.ExecuteInProcessResult) -> dict[str, str]:
    """The outcome of each asset that was made; empty for those that no policy decided."""
    return {
        name: metadata.get("comity/outcome", "")
        for name, metadata in get_materialization_metadata(result).items()
    }


async def test_project_runs_unchanged_until_audit_mode_ends_for_each_asset(
    temp_dir: Path,
) -> None:
    """`docs/audit-mode.md` has the way of one asset; here are all kinds of steps, side by side."""
    async with run_solo_node(temp_dir) as node:
        home = node.home.path
        resources = {"io_manager": GovernedFilesIOManager(base=str(temp_dir / "own"), home=str(home))}

        async def run_command(line: str) -> str:
            call = functools.partial(run_comity, *shlex.split(line), "--home", home)
            result = await trio.to_thread.run_sync(call)
            return result.output + result.errors

        assert "No policy covers clinic-north.example/relesed" in await run_command("audit-mode end relesed")
        await run_command("audit-mode start '*/**'")
        parts = build_project()
        govern(dg.Definitions(assets=parts), home=home, purpose="survival_study")
        assert normalize_event_log(await materialize_in_thread(parts)) == normalize_event_log(
            await materialize_in_thread(build_project())
        )
        assert await node.call_api(lambda client: client.list_intents(), "reader") == []
        report = (await node.call_api(lambda client: client.get_audit_mode_report(), "reader"))[
            "observations"
        ]
        assert {entry["asset"].partition("/")[2] for entry in report} == {
            *("forbidden/x", "patients", "plain/a", "pooled", "released")
        }
        # A retry counts no run twice.
        assert {entry["runs"] for entry in report} == {1}

        # One function that makes an enforced asset is enforced as a whole. Observed steps read what is enforced.
        await run_command("audit-mode end patients plain/a")
        assert get_outcomes(await materialize_in_thread(parts, resources=resources)) == {
            "patients": "execute",
            "released": "",
            "plain/a": "execute",
            "menu": "execute",
            "forbidden/x": "",
            "pooled": "",
        }
        # The record of an enforced version does not vouch for data that an observed step has put in its place.
        await run_command("audit-mode start patients")
        await run_command("audit-mode end released")
        second_result = await materialize_in_thread(
            parts, resources=resources, selection=["patients", "released"]
        )
        message, _ = get_step_failure(second_result, "released")
        assert "`comity audit-mode end patients`" in message


def _build_chain() -> list[dg.AssetsDefinition]:
    @dg.asset
    def patients() -> int:
        return 1

    @dg.asset
    def released(patients: int) -> int:
        return patients

    @dg.asset
    def report(released: int) -> int:
        return released

    return [patients, released, report]


def test_step_too_large_for_intent_runs_in_audit_mode(home: Path) -> None:
    @dg.asset(partitions_def=dg.StaticPartitionsDefinition(list(map(str, range(10_001)))))
    def days() -> None: ...

    @dg.asset(deps=[days])
    def total() -> None: ...

    node = FakeNode(home)
    node.set_governed_patterns(f"{NORTH}/total")
    for is_observed in (False, True):
        node.set_audit_mode_patterns(*(["*/**"] if is_observed else []))
        result = dagster_runs.materialize(node, days, total, select=["total"])
        assert result.success is is_observed
    assert "comity" not in str(normalize_event_log(result))


def test_assets_in_audit_mode_run_unchanged_while_node_is_down(home: Path) -> None:
    node = FakeNode(home)
    node.set_audit_mode_patterns("*/**")
    with dg.DagsterInstance.ephemeral() as instance:
        plain = normalize_event_log(dg.materialize(_build_chain(), instance=instance))
        # This is before the node's first start: it has not said yet what policy covers.
        assert normalize_event_log(dagster_runs.materialize(node, *_build_chain())) == plain
        node.set_governed_patterns("*/**")
        with FakeNode(home, status=500, raw=b"{}").serve():
            assert normalize_event_log(dagster_runs.materialize(node, *_build_chain())) == plain
        node.set_audit_mode_patterns("*/**", f"!{NORTH}/patients", f"!{NORTH}/report")
        for name, runs in (("patients", False), ("released", True), ("report", False)):
            result = dagster_runs.materialize(node, *_build_chain(), select=[name], instance=instance)
            assert result.success is runs
    (home / "observed.json").write_text(json.dumps({"all": True}))
    assert not dagster_runs.materialize(node, *_build_chain()).success


@pytest.mark.parametrize("partition", [None, "north"])
@pytest.mark.parametrize("is_hashed", [True, False])
def test_unverified_input_is_refused_after_audit_mode(is_hashed, partition):
    partitions = dg.StaticPartitionsDefinition([partition]) if partition else None

    def run(name):
        def write():
            return build_lung_table() if is_hashed else None

        write.__annotations__ = {"return": pd.DataFrame if is_hashed else None}
        source = dg.asset(key=["own", "source"], partitions_def=partitions)(write)

        @dg.asset(key=["own", "reader"], deps=[source], partitions_def=partitions)
        def reader():
            return 1

        return materialize_governed(node, [source, reader], select=[f"own/{name}"], partition=partition)

    def explain():
        return str(run_comity("why", "own/source@north" if partition else "own/source", "--home", node.home))

    with run_warehouse_clinic() as node:
        assert run("source").success
        assert run("reader").success

        # The node sees no run in between, just as if it had been down during one.
        for action in ("start", "end"):
            run_comity("audit-mode", action, "own/source", "--home", node.home)
        text, metadata = get_step_failure(run("reader"), "own__reader")
        assert "overwritten in audit mode" in text
        assert metadata["comity/causes"][0]["code"] == "content_changed"
        assert "overwritten in audit mode" in explain()

        assert run("source").success
        assert run("reader").success
        assert "audit mode" not in explain()
