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
    made: list[dg.DagsterInstance] = []
    make: Any = dg.DagsterInstance.__init__

    def counted(self: dg.DagsterInstance, *args: Any, **options: Any) -> None:
        made.append(self)
        make(self, *args, **options)

    monkeypatch.setattr(dg.DagsterInstance, "__init__", counted)

    @dg.op
    def first() -> int:
        return 1

    @dg.op
    def second(value: int) -> pd.DataFrame:
        return pd.DataFrame({"time": [value]})

    @dg.graph_asset
    def released() -> Any:
        return second(first())

    node.otherwise = decide_execute
    manager = GovernedFilesIOManager(base=str(tmp_path))
    assert materialize(node, released, resources={"io_manager": manager}, instance=instance).success
    assert made == []


DAYS = [f"day-{number:02}" for number in range(12)]
RANGE = {"dagster/asset_partition_range_start": DAYS[0], "dagster/asset_partition_range_end": DAYS[-1]}


def all_days() -> dg.AssetsDefinition:
    days = dg.StaticPartitionsDefinition(DAYS)

    @dg.asset(partitions_def=days, backfill_policy=dg.BackfillPolicy.single_run())
    def released() -> Any:
        return {key: pd.DataFrame({"time": [number]}) for number, key in enumerate(DAYS)}

    return released


@pytest.fixture
def opened(monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """The databases that were opened, each time."""
    opened: list[Path] = []
    connect: Any = duckdb_connection._connect

    def counted(duckdb: Any, path: Path, *given: Any, **options: Any) -> Any:
        opened.append(path)
        return connect(duckdb, path, *given, **options)

    monkeypatch.setattr(duckdb_connection, "_connect", counted)
    return opened


def test_writing_partition_does_not_read_all_sidecars(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.otherwise, own, asked = decide_execute, StudyDatabase(tmp_path), []
    ask: Any = duckdb_versions.fetch_all_rows

    def noted(connection: Any, sql: str, *parameters: object) -> Any:
        asked.append(sql)
        return ask(connection, sql, *parameters)

    monkeypatch.setattr(duckdb_versions, "fetch_all_rows", noted)
    for _ in range(2):
        assert materialize(node, all_days(), tags=RANGE, resources=own.build_resources()).success
    assert len(asked) > len(DAYS)
    assert [sql for sql in asked if "octet_length(sidecar)" in sql] == []


@pytest.mark.parametrize("decide", [decide_execute, decide_ungoverned])
def test_database_open_count_does_not_grow_with_partitions(
    node: FakeNode, tmp_path: Path, opened: list[Path], decide: DecisionFunction
) -> None:
    node.otherwise, own = decide, StudyDatabase(tmp_path)
    for _ in range(2):
        opened.clear()
        assert materialize(node, all_days(), tags=RANGE, resources=own.build_resources()).success
        assert len(opened) <= 5
    rows = [(key, number) for number, key in enumerate(DAYS)]
    assert own.query("SELECT comity_partition, time FROM released ORDER BY ALL") == rows
    assert own.count_version_tables() == 2 * len(DAYS)
    opened.clear()
    read: list[tuple[str, int]] = []

    @dg.asset
    def consumer(released: dict[str, pd.DataFrame]) -> None:
        read.extend((key, int(frame["time"][0])) for key, frame in released.items())

    assert materialize(
        node,
        all_days(),
        consumer,
        select=["consumer"],
        resources=own.build_resources(),
        unbound_writes="allow",
    ).success
    assert read == rows
    assert len(opened) == 1


def test_only_partitions_before_refused_partition_are_committed(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.otherwise, own = decide_execute, StudyDatabase(tmp_path)
    actuate = node._actuate

    def refused(form: MaterializationRequest) -> MaterializationResponse:
        if form.partition == DAYS[2]:
            raise ScriptedApiError(409, "adverse_held", "a revocation is held")
        return actuate(form)

    monkeypatch.setattr(node, "_actuate", refused)
    result = materialize(node, all_days(), tags=RANGE, resources=own.build_resources())
    assert "was not recorded, so the previous version is unchanged" in get_step_failure(result, "released")[0]
    assert own.query("SELECT DISTINCT comity_partition FROM released ORDER BY ALL") == [
        (key,) for key in DAYS[:2]
    ]
    assert own.count_version_tables() == 2


def test_partitions_are_recorded_in_one_request_and_survive_lost_response(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.otherwise, own = decide_execute, StudyDatabase(tmp_path)
    actuate = node._actuate
    answers = [True, False, True]

    def together(form: MaterializationRequest) -> MaterializationResponse:
        first = replace(actuate(form), also=[actuate(each) for each in form.also])
        if answers.pop(0):
            return first
        raise ScriptedApiError(500, "node_fault", "the answer is lost")

    monkeypatch.setattr(node, "_actuate", together)
    assert materialize(node, all_days(), tags=RANGE, resources=own.build_resources()).success
    assert [len(form.also) for form in node.materializations] == [len(DAYS) - 1]
    before = own.query("SELECT DISTINCT name FROM comity.versions WHERE number > 0")
    result = materialize(node, all_days(), tags=RANGE, resources=own.build_resources())
    assert "Cannot confirm that" in get_step_failure(result, "released")[0]
    # The node has recorded all of them: the next run finds each, and puts it in its place.
    assert own.count_version_tables() == 2 * len(DAYS)
    assert materialize(node, all_days(), tags=RANGE, resources=own.build_resources()).success
    after = own.query("SELECT DISTINCT name FROM comity.versions WHERE number > 0")
    assert len(after) == 3 * len(DAYS)
    assert set(before) < set(after)


@pytest.mark.parametrize(("made", "times"), [(pd.DataFrame, 1 + 1), (duckdb.from_df, 1 + 3)])
def test_code_is_measured_before_and_after_running_not_per_partition(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, made: Any, times: int
) -> None:
    node.otherwise = decide_execute
    measured = []
    monkeypatch.setattr(interfaces, "BATCH_VERSIONS_MAX", len(DAYS) // 3)
    monkeypatch.setattr(GovernedStep, "require_code_unchanged", lambda step: measured.append(step.name))

    @dg.asset(
        partitions_def=dg.StaticPartitionsDefinition(DAYS), backfill_policy=dg.BackfillPolicy.single_run()
    )
    def released() -> Any:
        # A relation of DuckDB is computed when it is written.
        return {key: made(pd.DataFrame({"time": [number]})) for number, key in enumerate(DAYS)}

    assert materialize(
        node, released, tags=RANGE, resources=StudyDatabase(tmp_path).build_resources()
    ).success
    assert len(measured) == times
