"""Tests with a real node that the next read or write does not use an invalidated or modified version."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import dagster as dg
import duckdb
import pandas as pd
import pytest
import trio

from api_calls import run_solo_node
from comity.dagster_bridge import GovernedDuckDBIOManager, GovernedFilesIOManager, govern
from comity.node.client import VerificationRequest
from comity.protocol.bodies.governance import Release
from comity.protocol.exchange.sidecar import decode_sidecar
from comity.steps.storage.disk.asset_folder import list_earlier_versions
from comity.steps.storage.exchange.bucket import BucketExchange
from comity.steps.storage.files.storage import FilesStorage
from dagster_runs import get_materialization_metadata, get_step_failure, materialize_in_thread
from in_process_nodes import InProcessNode
from memory_coalition import NORTH, build_policy_body
from s3_server import create_bucket, run_s3_server

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]


class Pipeline:
    """`plain/a`, whose values the test gives, and `plain/b`, which counts what it reads."""

    def __init__(self, node: InProcessNode, base: Path, **options: Any) -> None:
        self.base = base
        self.values = [1]
        self.passes = True
        self.read: list[list[int]] = []

        @dg.asset(key=["plain", "a"])
        def a() -> pd.DataFrame:
            return pd.DataFrame({"n": self.values})

        @dg.asset(key=["plain", "b"], ins={"a": dg.AssetIn(key=["plain", "a"])})
        def b(a: pd.DataFrame) -> pd.DataFrame:
            self.read.append(list(a["n"]))
            return a

        @dg.asset_check(asset=dg.AssetKey(["plain", "a"]))
        def plausible(a: pd.DataFrame) -> dg.AssetCheckResult:
            return dg.AssetCheckResult(passed=self.passes and len(a) > 0)

        self.parts: list[Any] = [a, b, plausible]
        home = str(node.home.path)
        if base.suffix == ".duckdb":
            self.resources = {"io_manager": GovernedDuckDBIOManager(database=str(base), home=home)}
        else:
            self.resources = {"io_manager": GovernedFilesIOManager(base=str(base), home=home, **options)}
        definitions = dg.Definitions(assets=self.parts, resources=self.resources)
        govern(definitions, home=home, purpose="survival_study", wait_max_s=20.0)

    async def run(self, *names: str, check: bool = False) -> dg.ExecuteInProcessResult:
        selection: Any
        if check:
            selection = dg.AssetSelection.checks(dg.AssetCheckKey(dg.AssetKey(["plain", "a"]), "plausible"))
        else:
            selection = dg.AssetSelection.assets(*(dg.AssetKey(["plain", n]) for n in names)).without_checks()
        return await materialize_in_thread(self.parts, selection=selection, resources=self.resources)

    async def materialize(self, *values: int) -> str:
        """Make `plain/a` of these values. Answers with the actuation."""
        self.values = list(values)
        result = await self.run("a")
        assert result.success
        record: str = get_materialization_metadata(result)["plain/a"]["comity/record"]
        return record

    def on_disk(self) -> list[int]:
        return list(pd.read_parquet(self.base / "plain" / "a.parquet")["n"])

    def execute_sql(self, sql: str) -> list[Any]:
        with duckdb.connect(str(self.base)) as connection:
            return connection.execute(sql).fetchall()


async def fail(node: InProcessNode, version: str) -> None:
    request = VerificationRequest(version, "failed")
    response = await node.call_api(lambda client: client.publish_verification(request), "operator")
    assert response.counts


async def test_rolled_back_version_is_replaced_by_previous_version(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        pipeline = Pipeline(node, temp_dir / "own")
        first = await pipeline.materialize(1)
        second = await pipeline.materialize(2)
        await fail(node, second)
        assert pipeline.on_disk() == [2], "nobody has come by yet"
        result = await pipeline.run("b")
        assert result.success
        assert (pipeline.read, pipeline.on_disk()) == ([[1]], [1])
        inputs = get_materialization_metadata(result)["plain/b"]["comity/inputs"]
        assert [entry["actuation"] for entry in inputs] == [first]
        # The next one is made over the one that stands, and that is what comes back when it fails, too.
        third = await pipeline.materialize(3)
        await fail(node, third)
        assert (await pipeline.run("b")).success
        assert (pipeline.read[-1], pipeline.on_disk()) == ([1], [1])


async def test_restored_version_is_published_to_partners_if_released(temp_dir: Path) -> None:
    policy = build_policy_body(releases=(Release("plain", ("*",)),))
    with run_s3_server() as options:
        shared = BucketExchange(*vars(create_bucket(options, "study")).values())
        async with run_solo_node(temp_dir, policy=policy) as node:
            manager_options = {
                "exchange": shared.address,
                "exchange_options": shared.options,
                "publish": ["plain/a"],
            }
            pipeline = Pipeline(node, temp_dir / "own", **manager_options)
            first, second = [await pipeline.materialize(number) for number in (1, 2)]

            def read_current_version() -> str:
                sidecar = shared.read_sidecar(f"{NORTH}/plain/a.parquet")
                assert sidecar is not None
                return decode_sidecar(sidecar).actuation.hex()

            assert await trio.to_thread.run_sync(read_current_version) == second
            await fail(node, second)
            assert (await pipeline.run("b")).success
            assert await trio.to_thread.run_sync(read_current_version) == first


async def test_delayed_writer_does_not_overwrite_newer_version(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with run_solo_node(temp_dir) as node:
        pipeline = Pipeline(node, temp_dir / "own")
        await pipeline.materialize(1)
        delayed_commits: list[Callable[[], None]] = []
        commit_version = FilesStorage.commit_version
        with monkeypatch.context() as patch:
            patch.setattr(
                FilesStorage,
                "commit_version",
                lambda *args: delayed_commits.append(lambda: commit_version(*args)),
            )
            await pipeline.materialize(2)
        assert pipeline.on_disk() == [1]
        third = await pipeline.materialize(3)
        delayed_commits[0]()
        assert (await pipeline.run("b")).success
        assert (pipeline.read, pipeline.on_disk()) == ([[3]], [3])
        # Its version was finished before the third was staged, and is the one before that.
        await fail(node, third)
        assert (await pipeline.run("b")).success
        assert pipeline.read[-1] == [2]


async def test_last_valid_version_survives_consecutive_rollbacks_without_reads(temp_dir: Path) -> None:
    """Nobody read in between, and the store keeps one version before: that has to be the one that stands."""
    async with run_solo_node(temp_dir) as node:
        pipeline = Pipeline(node, temp_dir / "own", versions=1)
        await pipeline.materialize(1)
        await fail(node, await pipeline.materialize(2))
        await fail(node, await pipeline.materialize(3))
        assert (await pipeline.run("b")).success
        assert pipeline.read == [[1]]


async def test_rollback_to_deleted_version_blocks_reads_until_rematerialized(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        pipeline = Pipeline(node, temp_dir / "own")
        await pipeline.materialize(1)
        second = await pipeline.materialize(2)
        for earlier_version in list_earlier_versions(temp_dir / "own" / "plain" / "a.parquet"):
            earlier_version.unlink()
        await fail(node, second)
        result = await pipeline.run("b")
        text, _ = get_step_failure(result, "plain__b")
        assert "was rolled back" in text
        assert pipeline.read == []
        await pipeline.materialize(3)
        assert (await pipeline.run("b")).success
        assert pipeline.read == [[3]]


async def test_failed_check_blocks_reads_until_it_passes(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        pipeline = Pipeline(node, temp_dir / "own")
        await pipeline.materialize(1)
        pipeline.passes = False
        await pipeline.run(check=True)
        result = await pipeline.run("b")
        text, metadata = get_step_failure(result, "plain__b")
        assert "observation_failed" in {cause["code"] for cause in metadata["comity/causes"]}
        assert "plain/a, generation 1, check plausible" in text
        pipeline.passes = True
        await pipeline.run(check=True)
        assert (await pipeline.run("b")).success
        assert pipeline.read == [[1]]


async def test_duckdb_table_appears_in_lineage_and_is_refused_if_modified(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        pipeline = Pipeline(node, temp_dir / "study.duckdb")
        first = await pipeline.materialize(1, 2)
        result = await pipeline.run("b")
        assert result.success
        assert [
            entry["actuation"] for entry in get_materialization_metadata(result)["plain/b"]["comity/inputs"]
        ] == [first]
        lineage = await node.call_api(lambda client: client.get_lineage("plain/b"), "reader")
        assert {row["media_type"] for row in lineage["actuations"]} == {"application/vnd.comity.table.v1"}
        ((name,),) = pipeline.execute_sql("SELECT name FROM comity.versions WHERE asset = 'plain/a'")
        pipeline.execute_sql(f"UPDATE comity_versions.{name} SET n = 7 WHERE n = 1")
        _, metadata = get_step_failure(await pipeline.run("b"), "plain__b")
        assert "content_changed" in {cause["code"] for cause in metadata["comity/causes"]}
        assert pipeline.read == [[1, 2]]
        pipeline.execute_sql(f"UPDATE comity_versions.{name} SET n = 1 WHERE n = 7")
        assert (await pipeline.run("b")).success
