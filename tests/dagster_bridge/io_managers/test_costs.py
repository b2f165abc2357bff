"""Tests that expensive operations happen once per run instead of on every read or write."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import dagster as dg
import duckdb
import pandas as pd
import pytest

from comity.dagster_bridge import GovernedFilesIOManager
from comity.dagster_bridge.gate.governed_step import GovernedStep
from comity.node.client.step_schemas import MaterializationRequest, MaterializationResponse
from comity.steps.storage import interfaces
from comity.steps.storage.duckdb import connection as duckdb_connection
from comity.steps.storage.duckdb import versions as duckdb_versions
from dagster_runs import get_step_failure, materialize
from duckdb_tables import StudyDatabase
from fake_node import DecisionFunction, FakeNode, ScriptedApiError, decide_execute, decide_ungoverned

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::dagster.BetaWarning")]


def test_intermediate_values_create_no_extra_dagster_instance(
    node: FakeNode, tmp_path: Path, instance: dg.DagsterInstance, monkeypatch: pytest.MonkeyPatch
) -> None:
    instances: list[dg.DagsterInstance] = []
    original_init: Any = dg.DagsterInstance.__init__

    def count_calls(self: dg.DagsterInstance, *args: Any, **options: Any) -> None:
        instances.append(self)
        original_init(self, *args, **options)

    monkeypatch.setattr(dg.DagsterInstance, "__init__", count_calls)

    @dg.op
    def first() -> int:
        return 1

    @dg.op
    def second(value: int) -> pd.DataFrame:
        return pd.DataFrame({"time": [value]})

    @dg.graph_asset
    def released() -> Any:
        return second(first())

    node.default_decision = decide_execute
    manager = GovernedFilesIOManager(base=str(tmp_path))
    assert materialize(node, released, resources={"io_manager": manager}, instance=instance).success
    assert instances == []


DAYS = [f"day-{number:02}" for number in range(12)]
RANGE = {"dagster/asset_partition_range_start": DAYS[0], "dagster/asset_partition_range_end": DAYS[-1]}


def build_all_days_asset() -> dg.AssetsDefinition:
    days = dg.StaticPartitionsDefinition(DAYS)

    @dg.asset(partitions_def=days, backfill_policy=dg.BackfillPolicy.single_run())
    def released() -> Any:
        return {key: pd.DataFrame({"time": [number]}) for number, key in enumerate(DAYS)}

    return released


@pytest.fixture
def opened_databases(monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """The databases that were opened, each time."""
    opened_databases: list[Path] = []
    connect: Any = duckdb_connection._connect

    def count_calls(duckdb: Any, path: Path, *args: Any, **options: Any) -> Any:
        opened_databases.append(path)
        return connect(duckdb, path, *args, **options)

    monkeypatch.setattr(duckdb_connection, "_connect", count_calls)
    return opened_databases


def test_writing_partition_does_not_read_all_sidecars(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.default_decision, database, queries = decide_execute, StudyDatabase(tmp_path), []
    fetch_all_rows: Any = duckdb_versions.fetch_all_rows

    def record_query(connection: Any, sql: str, *parameters: object) -> Any:
        queries.append(sql)
        return fetch_all_rows(connection, sql, *parameters)

    monkeypatch.setattr(duckdb_versions, "fetch_all_rows", record_query)
    for _ in range(2):
        assert materialize(
            node, build_all_days_asset(), tags=RANGE, resources=database.build_resources()
        ).success
    assert len(queries) > len(DAYS)
    assert [sql for sql in queries if "octet_length(sidecar)" in sql] == []


@pytest.mark.parametrize("decide", [decide_execute, decide_ungoverned])
def test_database_open_count_does_not_grow_with_partitions(
    node: FakeNode, tmp_path: Path, opened_databases: list[Path], decide: DecisionFunction
) -> None:
    node.default_decision, database = decide, StudyDatabase(tmp_path)
    for _ in range(2):
        opened_databases.clear()
        assert materialize(
            node, build_all_days_asset(), tags=RANGE, resources=database.build_resources()
        ).success
        assert len(opened_databases) <= 5
    rows = [(key, number) for number, key in enumerate(DAYS)]
    assert database.query("SELECT comity_partition, time FROM released ORDER BY ALL") == rows
    assert database.count_version_tables() == 2 * len(DAYS)
    opened_databases.clear()
    read: list[tuple[str, int]] = []

    @dg.asset
    def consumer(released: dict[str, pd.DataFrame]) -> None:
        read.extend((key, int(frame["time"][0])) for key, frame in released.items())

    assert materialize(
        node,
        build_all_days_asset(),
        consumer,
        select=["consumer"],
        resources=database.build_resources(),
        unbound_writes="allow",
    ).success
    assert read == rows
    assert len(opened_databases) == 1


def test_only_partitions_before_refused_partition_are_committed(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.default_decision, database = decide_execute, StudyDatabase(tmp_path)
    actuate = node._record_materialization

    def refuse_materialization(request: MaterializationRequest) -> MaterializationResponse:
        if request.partition == DAYS[2]:
            raise ScriptedApiError(409, "adverse_held", "a revocation is held")
        return actuate(request)

    monkeypatch.setattr(node, "_record_materialization", refuse_materialization)
    result = materialize(node, build_all_days_asset(), tags=RANGE, resources=database.build_resources())
    assert "was not recorded, so the previous version is unchanged" in get_step_failure(result, "released")[0]
    assert database.query("SELECT DISTINCT comity_partition FROM released ORDER BY ALL") == [
        (key,) for key in DAYS[:2]
    ]
    assert database.count_version_tables() == 2


def test_partitions_are_recorded_in_one_request_and_survive_lost_response(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.default_decision, database = decide_execute, StudyDatabase(tmp_path)
    actuate = node._record_materialization
    should_respond = [True, False, True]

    def handle_batch(request: MaterializationRequest) -> MaterializationResponse:
        first = replace(actuate(request), also=[actuate(other_request) for other_request in request.also])
        if should_respond.pop(0):
            return first
        raise ScriptedApiError(500, "node_fault", "the answer is lost")

    monkeypatch.setattr(node, "_record_materialization", handle_batch)
    assert materialize(node, build_all_days_asset(), tags=RANGE, resources=database.build_resources()).success
    assert [len(request.also) for request in node.materializations] == [len(DAYS) - 1]
    before = database.query("SELECT DISTINCT name FROM comity.versions WHERE number > 0")
    result = materialize(node, build_all_days_asset(), tags=RANGE, resources=database.build_resources())
    assert "Cannot confirm that" in get_step_failure(result, "released")[0]
    # The node has recorded all of them: the next run finds each, and puts it in its place.
    assert database.count_version_tables() == 2 * len(DAYS)
    assert materialize(node, build_all_days_asset(), tags=RANGE, resources=database.build_resources()).success
    after = database.query("SELECT DISTINCT name FROM comity.versions WHERE number > 0")
    assert len(after) == 3 * len(DAYS)
    assert set(before) < set(after)


@pytest.mark.parametrize(("convert_table", "times"), [(pd.DataFrame, 1 + 1), (duckdb.from_df, 1 + 3)])
def test_code_is_measured_before_and_after_running_not_per_partition(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, convert_table: Any, times: int
) -> None:
    node.default_decision = decide_execute
    measured = []
    monkeypatch.setattr(interfaces, "BATCH_VERSIONS_MAX", len(DAYS) // 3)
    monkeypatch.setattr(GovernedStep, "require_code_unchanged", lambda step: measured.append(step.name))

    @dg.asset(
        partitions_def=dg.StaticPartitionsDefinition(DAYS), backfill_policy=dg.BackfillPolicy.single_run()
    )
    def released() -> Any:
        # A relation of DuckDB is computed when it is written.
        return {key: convert_table(pd.DataFrame({"time": [number]})) for number, key in enumerate(DAYS)}

    assert materialize(
        node, released, tags=RANGE, resources=StudyDatabase(tmp_path).build_resources()
    ).success
    assert len(measured) == times
