"""Tests that a retried or re-executed step continues with the next attempt or a new intent, using a real node."""

from __future__ import annotations

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pytest
import trio

from api_calls import run_solo_node
from comity.dagster_bridge import GovernedFilesIOManager, govern
from comity.dagster_bridge.introspection.step_facts import list_reexecuted_runs
from dagster_runs import get_materialization_metadata
from in_process_nodes import InProcessNode

pytestmark = [pytest.mark.slow_file, pytest.mark.filterwarnings("ignore::dagster.BetaWarning")]

JOBS: dict[str, dg.JobDefinition] = {}
"""What Dagster builds anew for each run, which has to be the same: its functions are the test's."""


def get_job(folder: str) -> dg.JobDefinition:
    return JOBS[folder]


class Study:
    """A job of governed assets whose runs are executed again as Dagster does it."""

    def __init__(self, node: InProcessNode, base: Path, *assets: dg.AssetsDefinition | dg.AssetSpec) -> None:
        self.node = node
        self.instance = dg.DagsterInstance.ephemeral()
        home = str(node.home.path)
        job = dg.define_asset_job("study", executor_def=dg.in_process_executor)
        resources = {"io_manager": GovernedFilesIOManager(base=str(base), home=home)}
        defs = dg.Definitions(assets=list(assets), jobs=[job], resources=resources)
        govern(defs, home=home, purpose="survival_study", wait_max_s=20.0)
        JOBS[str(base)] = defs.resolve_job_def("study")
        self.job = dg.build_reconstructable_job(__name__, get_job.__name__, (str(base),))

    async def run(self, parent_run_id: str = "") -> Any:
        """Execute the job, or that of a run again, from where it failed."""
        options = dg.ReexecutionOptions.from_failure(parent_run_id, self.instance) if parent_run_id else None
        call = functools.partial(
            dg.execute_job,
            self.job,
            self.instance,
            raise_on_error=False,
            reexecution_options=options,
        )
        return await trio.to_thread.run_sync(call)

    async def get_intent_and_attempt(self, result: Any, asset: str) -> tuple[Any, int]:
        """The body of the intent of an asset that a run made, and the number of its attempt."""
        metadata = get_materialization_metadata(result)[asset]
        record = await self.node.call_api(
            lambda client: client.get_record(metadata["comity/record"]), "reader"
        )
        intent = await self.node.call_api(
            lambda client: client.get_intent(metadata["comity/intent"]), "reader"
        )
        return intent["body"], record["body"]["attempt"]

    async def get_latest_record(self, asset: str) -> str:
        """The record of the last version that was made."""
        event = self.instance.get_latest_materialization_event(dg.AssetKey(asset.split("/")))
        assert event is not None
        assert event.asset_materialization is not None
        return str(event.asset_materialization.metadata["comity/record"].value)


def build_failing_asset(times: int, retry: dg.RetryPolicy | None = None) -> dg.AssetsDefinition:
    """An asset whose function fails so often."""
    remaining_failures = [times]

    @dg.asset(key=["plain", "a"], retry_policy=retry)
    def made() -> pd.DataFrame:
        remaining_failures[0] -= 1
        if remaining_failures[0] >= 0:
            raise RuntimeError("not yet")
        return pd.DataFrame({"n": [1]})

    return made


async def test_step_retries_increment_attempt_number(temp_dir: Path) -> None:
    """More of them than a few: each is begun before it works."""
    async with run_solo_node(temp_dir) as node:
        study = Study(node, temp_dir / "own", build_failing_asset(12, dg.RetryPolicy(max_retries=12)))
        _, attempt = await study.get_intent_and_attempt(await study.run(), "plain/a")
        assert attempt == 13


async def test_reexecuted_run_continues_under_same_permit(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        study = Study(node, temp_dir / "own", build_failing_asset(2))
        first = await study.run()
        second = await study.run(parent_run_id=first.run_id)
        assert not second.success
        third = await study.run(parent_run_id=second.run_id)
        intent, attempt = await study.get_intent_and_attempt(third, "plain/a")
        assert attempt == 3
        assert intent["run"]["run"] == first.run_id


async def test_new_run_after_failure_gets_new_intent(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        study = Study(node, temp_dir / "own", build_failing_asset(1))
        assert not (await study.run()).success
        second = await study.run()
        intent, attempt = await study.get_intent_and_attempt(second, "plain/a")
        assert attempt == 1
        assert intent["run"]["run"] == second.run_id


@pytest.mark.quick
def test_only_finished_runs_are_resumed() -> None:
    """Of a group of executions, as Dagster's page and daemon make them, those count that are over."""
    finished_status = dg.DagsterRunStatus.FAILURE
    running_status = dg.DagsterRunStatus.STARTED
    first, second, third = (f"{number}" * 8 for number in range(3))
    parent_ids: dict[str, Any] = {"root_run_id": first, "parent_run_id": first}
    for statuses, expected in (
        ((finished_status, finished_status), (first, second)),
        ((finished_status, running_status), (first,)),
        ((running_status, finished_status), (second,)),
    ):
        with dg.DagsterInstance.ephemeral() as instance:
            tags = {"dagster/root_run_id": first}
            instance.run_storage.add_run(dg.DagsterRun("study", first, status=statuses[0]))
            instance.run_storage.add_run(
                dg.DagsterRun("study", second, status=statuses[1], tags=tags, **parent_ids)
            )
            third_run = dg.DagsterRun("study", third, tags=tags, **parent_ids)
            assert list_reexecuted_runs(instance, third_run) == expected
            assert list_reexecuted_runs(instance, dg.DagsterRun("study", third)) == ()


def build_graph_asset(should_fail: Callable[[], bool]) -> dg.AssetsDefinition:
    retry = dg.RetryPolicy(max_retries=1)

    @dg.op
    def rows() -> int:
        return 3

    @dg.op(retry_policy=retry)
    def table(count: int) -> pd.DataFrame:
        if should_fail():
            raise RuntimeError("not yet")
        return pd.DataFrame({"n": range(count)})

    def made() -> Any:
        return table(rows())

    return dg.graph_asset(name="a", key_prefix=["plain"])(made)


@pytest.mark.parametrize(("failures", "attempts"), [([False], 1), ([True, False], 2)])
async def test_ops_of_graph_asset_share_one_attempt(
    temp_dir: Path, failures: list[bool], attempts: int
) -> None:
    async with run_solo_node(temp_dir) as node:
        study = Study(node, temp_dir / "own", build_graph_asset(lambda: failures.pop(0)))
        _, attempt = await study.get_intent_and_attempt(await study.run(), "plain/a")
        assert attempt == attempts


@pytest.mark.parametrize("failures", [[], [True]])
async def test_graph_asset_records_input_version_it_actually_read(
    temp_dir: Path, failures: list[bool]
) -> None:
    """Also where its input has a newer version before its next op begins."""
    async with run_solo_node(temp_dir) as node:
        source = Study(node, temp_dir / "own", build_failing_asset(0))
        await source.run()
        first = await source.get_latest_record("plain/a")

        @dg.op
        def rows(a: pd.DataFrame) -> int:
            trio.from_thread.run(source.run)
            return len(a)

        @dg.op
        def table(count: int) -> pd.DataFrame:
            if failures and failures.pop():
                raise RuntimeError("not yet")
            return pd.DataFrame({"n": range(count)})

        def made(a: Any) -> Any:
            return table(rows(a))

        ins = {"a": dg.AssetIn(["plain", "a"])}
        assets = (dg.AssetSpec(["plain", "a"]), dg.graph_asset(name="b", key_prefix=["plain"], ins=ins)(made))
        study = Study(node, temp_dir / "own" / ".." / "own", *assets)
        result = await study.run()
        if not result.success:
            result = await study.run(parent_run_id=result.run_id)
        intent, _ = await study.get_intent_and_attempt(result, "plain/b")
        assert await source.get_latest_record("plain/a") != first
        assert first in str(intent["classes"])
