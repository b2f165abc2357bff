"""Tests governed assets that use the project's own IO managers.

Values are restricted by the permit, recorded, and verified when they are read.
"""

import contextlib
import gc
import json
import pickle
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import dagster as dg
import duckdb
import pandas as pd
import polars as pl
import pyarrow.dataset
import pytest
from dagster_duckdb.io_manager import DuckDbClient
from dagster_duckdb_pandas import DuckDBPandasIOManager

from api_calls import run_solo_node
from comity.dagster_bridge import GovernedFilesIOManager, govern
from comity.steps.enforcement.restriction import RestrictedTable
from comity.steps.lifecycle import versions
from comity.steps.project_stores import stored_content
from comity.steps.project_stores.stored_content import is_data_reference, measure_declared_location
from dagster_runs import get_materialization_metadata, get_step_failure, materialize, materialize_in_thread
from fake_node import FakeNode, decide_execute, decide_ungoverned, make_restrict_decider
from in_process_nodes import InProcessNode

pytestmark = [
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]


class CsvManager(dg.IOManager):
    """As projects write one: it returns other types than it was given."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def _path(self, context: Any) -> Path:
        return self.folder / f"{'_'.join(context.asset_key.path)}.csv"

    def handle_output(self, context: dg.OutputContext, obj: Any) -> None:
        obj.to_csv(self._path(context), index=False)

    def load_input(self, context: dg.InputContext) -> Any:
        return pd.read_csv(self._path(context))


class YieldingIOManager(CsvManager):
    """Says by itself what it has made, with metadata."""

    def handle_output(self, context: dg.OutputContext, obj: Any) -> Any:
        super().handle_output(context, obj)
        yield dg.AssetMaterialization(context.asset_key, metadata={"own": 1})


class Project:
    """`plain/a`, and `plain/b`, which reads it."""

    def __init__(self, node: InProcessNode, manager: Any, value: Any) -> None:
        self.value = value
        self.read: list[Any] = []

        @dg.asset(key=["plain", "a"])
        def a() -> type(value):
            return self.value

        @dg.asset(key=["plain", "b"], ins={"a": dg.AssetIn(key=["plain", "a"])})
        def b(a: type(value)) -> None:
            self.read.append(a)

        self.assets: list[Any] = [a, b]
        self.resources = {"io_manager": manager}
        definitions = dg.Definitions(assets=self.assets, resources=self.resources)
        govern(definitions, home=str(node.home.path), purpose="survival_study", wait_max_s=20.0)

    async def run(self, *names: str) -> dg.ExecuteInProcessResult:
        selection = dg.AssetSelection.assets(*(dg.AssetKey(["plain", n]) for n in names))
        return await materialize_in_thread(self.assets, selection=selection, resources=self.resources)


def tamper_with_csv(path: Path) -> None:
    (file,) = path.rglob("plain_a.csv")
    file.write_text(file.read_text().replace("1,", "9,"))


def tamper_with_duckdb(path: Path) -> None:
    with duckdb.connect(str(path / "own.duckdb")) as connection:
        connection.execute("UPDATE plain.a SET n = 9 WHERE n = 1")


def tamper_with_pickle(path: Path) -> None:
    (file,) = (path for path in path.rglob("a") if path.is_file())
    file.write_bytes(pickle.dumps(9))


TABLE = pd.DataFrame({"n": [1, 2], "day": pd.to_datetime(["2026-01-01", "1969-12-31"])})


@pytest.mark.slow
async def test_any_io_manager_records_lineage_and_modified_value_is_refused(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        for number, (create_manager, value, change) in enumerate(
            (
                (
                    lambda path: dg.FilesystemIOManager(base_dir=str(path)),
                    {"a": [1, 2.5]},
                    tamper_with_pickle,
                ),
                (lambda path: dg.FilesystemIOManager(base_dir=str(path)), TABLE, tamper_with_pickle),
                (CsvManager, TABLE, tamper_with_csv),
                (YieldingIOManager, TABLE, tamper_with_csv),
                (
                    lambda path: DuckDBPandasIOManager(database=str(path / "own.duckdb")),
                    TABLE,
                    tamper_with_duckdb,
                ),
            )
        ):
            path = temp_dir / f"store{number}"
            path.mkdir()
            project = Project(node, create_manager(path), value)
            result = await project.run("a", "b")
            assert result.success, json.dumps([str(get_step_failure(result, "plain__a"))])
            metadata = get_materialization_metadata(result)
            assert metadata["plain/a"]["comity/content"] == "bound"
            record = metadata["plain/a"]["comity/record"]
            assert [input_entry["actuation"] for input_entry in metadata["plain/b"]["comity/inputs"]] == [
                record
            ]
            assert len(project.read) == 1
            change(path)
            result = await project.run("b")
            assert not result.success
            assert "content_changed" in json.dumps(get_step_failure(result, "plain__b")[1])
            assert len(project.read) == 1, "the function did not run"

        # A path names no data. The own organization may still use it.
        project = Project(node, dg.FilesystemIOManager(base_dir=str(temp_dir / "paths")), temp_dir)
        assert (
            get_materialization_metadata(await project.run("a", "b"))["plain/a"]["comity/content"]
            == "not bound"
        )
        assert project.read == [temp_dir]


def build_duckdb_resources(folder: Path) -> dict[str, Any]:
    return {"io_manager": DuckDBPandasIOManager(database=str(folder / "own.duckdb"))}


def build_people_asset(*columns: str) -> Any:
    """An asset with these of the columns `inst`, `time` and `day`."""

    @dg.asset(key=["plain", "people"])
    def made() -> pd.DataFrame:
        table = pd.DataFrame(
            {"inst": [901, 902], "day": pd.to_datetime(["2026-01-01", None]), "time": [5, 6]}
        )
        return table[list(columns)]

    return made


@pytest.mark.slow
def test_existing_table_keeps_schema_and_withheld_columns_become_null(
    node: FakeNode, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "own.duckdb"

    def run(*columns: str, decide: Any) -> dg.ExecuteInProcessResult:
        node.default_decision = decide
        return materialize(node, build_people_asset(*columns), resources=build_duckdb_resources(tmp_path))

    def read_stored_rows() -> Any:
        with duckdb.connect(str(path)) as connection:
            return connection.execute("SELECT * FROM plain.people ORDER BY time").fetchall()

    # Without a table, the withheld columns are left out; then a project's earlier run has made one.
    assert run("inst", "day", "time", decide=make_restrict_decider(["time"])).success
    assert read_stored_rows() == [(5,), (6,)]
    path.unlink()
    assert run("inst", "day", "time", decide=decide_ungoverned).success
    result = run("time", "inst", "day", decide=make_restrict_decider(["time"]))
    assert get_materialization_metadata(result)["plain/people"]["comity/columns_withheld"] == ["day", "inst"]
    warning = (
        "plain/people was written without the following columns, which its permit does not allow: day, inst."
    )
    assert warning in capfd.readouterr().err
    assert read_stored_rows() == [(None, None, 5), (None, None, 6)]
    assert node.materializations[-1].columns == ["time"]
    # The rows of a table stay if the new ones do not fit into it.
    for columns, message in ((("time", "inst"), "is missing 'day'"), ((), "is missing")):
        text, metadata = get_step_failure(run(*columns, decide=decide_execute), "plain__people")
        assert message in text
        assert metadata["comity/causes"][0]["code"] == "columns_changed"
    assert read_stored_rows() == [(None, None, 5), (None, None, 6)]
    # A step lasts as long as its run, and must not hold its table.
    gc.collect()
    live_tables = [value for value in gc.get_objects() if isinstance(value, RestrictedTable)]
    assert not [
        result for result in live_tables if result.table is not None and "day" in result.columns_withheld
    ]
    # In another order, the same columns arrive under their names.
    assert run("time", "day", "inst", decide=decide_execute).success
    assert [row[0] for row in read_stored_rows()] == [901, 902]


AS_DAGSTER = {"custom_user_agent": "dagster"}
"""Dagster leaves the connection of a failed write open, and all connections of a process need one configuration."""


@pytest.mark.mostly_slow(4)
@pytest.mark.parametrize(
    ("columns", "decide", "expected_error"),
    [
        (
            "inst BIGINT NOT NULL, time BIGINT",
            make_restrict_decider(["time"]),
            "ALTER COLUMN inst DROP NOT NULL",
        ),
        (
            "inst BIGINT CHECK (inst IS NOT NULL), time BIGINT",
            make_restrict_decider(["time"]),
            "CHECK constraint failed",
        ),
        ("inst BIGINT, time BIGINT CHECK (time < 6)", decide_execute, "CHECK constraint failed"),
        ("inst BIGINT, time BIGINT, UNIQUE (inst)", decide_execute, ""),
        ("inst BIGINT, time DATE", decide_execute, "Conversion Error"),
        ("INST BIGINT, TIME BIGINT", make_restrict_decider(["time"]), ""),
    ],
)
def test_existing_rows_are_replaced_only_if_write_succeeds(
    node: FakeNode, tmp_path: Path, columns: str, decide: Any, expected_error: str
) -> None:
    path = tmp_path / "own.duckdb"
    with duckdb.connect(str(path)) as connection:
        connection.execute(f"CREATE SCHEMA plain; CREATE TABLE plain.people ({columns})")
        connection.execute("INSERT INTO plain.people (inst) VALUES (901)")
    node.default_decision = decide
    result = materialize(node, build_people_asset("inst", "time"), resources=build_duckdb_resources(tmp_path))
    with duckdb.connect(str(path), config=AS_DAGSTER) as connection:
        rows = connection.execute("SELECT inst, time FROM plain.people").fetchall()
    assert result.success is not bool(expected_error)
    if expected_error:
        (failed,) = (event for event in result.all_events if event.is_step_failure)
        assert expected_error in str(failed.event_specific_data)
        assert rows == [(901, None)]
    else:
        assert [time for _, time in rows] == [5, 6]
        assert node.materializations[-1].columns == (
            ["time"] if decide is not decide_execute else ["inst", "time"]
        )


def test_write_is_refused_if_partition_column_is_withheld(node: FakeNode, tmp_path: Path) -> None:
    @dg.asset(partitions_def=dg.StaticPartitionsDefinition(["jan"]), metadata={"partition_expr": "Month"})
    def visits() -> pd.DataFrame:
        return pd.DataFrame({"month": ["jan"], "n": [1]})

    node.default_decision = make_restrict_decider(["n"])
    text, _ = get_step_failure(
        materialize(node, visits, partition="jan", resources=build_duckdb_resources(tmp_path)), "visits"
    )
    assert "withholds column 'month', which the database uses to find a partition's rows" in text


def test_duckdb_is_opened_once_per_write_and_closed_before_calling_node(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = list[object]()
    open_connections = list[object]()
    connect = DuckDbClient.connect
    record = versions.record_stored_versions

    @contextlib.contextmanager
    def connect_and_count(*args: Any) -> Any:
        seen.append(len(open_connections))
        with connect(*args) as connection, contextlib.ExitStack() as stack:
            open_connections.append(connection)
            stack.callback(open_connections.pop)
            yield connection

    monkeypatch.setattr(DuckDbClient, "connect", staticmethod(connect_and_count))
    monkeypatch.setattr(
        versions, "record_stored_versions", lambda *args: seen.append(open_connections[:]) or record(*args)
    )
    node.default_decision = decide_execute
    resources = build_duckdb_resources(tmp_path)
    assert materialize(node, build_people_asset("inst", "time"), resources=resources).success
    assert (seen.count(0), seen[-1]) == (1, [])
    assert not materialize(node, build_people_asset("time"), resources=resources).success
    assert not open_connections


@pytest.mark.slow
def test_unreadable_table_is_not_treated_as_missing(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "own.duckdb"
    node.default_decision = decide_execute
    assert materialize(
        node, build_people_asset("inst", "time"), resources=build_duckdb_resources(tmp_path)
    ).success
    node.default_decision = make_restrict_decider(["time"])
    select = DuckDbClient.get_select_statement

    def raise_timeout(table: Any) -> str:
        raise TimeoutError("the database does not answer")

    monkeypatch.setattr(DuckDbClient, "get_select_statement", staticmethod(raise_timeout))
    text, _ = get_step_failure(
        materialize(node, build_people_asset("inst", "time"), resources=build_duckdb_resources(tmp_path)),
        "plain__people",
    )
    assert (
        "table plain.people, because it cannot be read (TimeoutError: the database does not answer)" in text
    )
    monkeypatch.setattr(DuckDbClient, "get_select_statement", staticmethod(select))
    with duckdb.connect(str(path), config=AS_DAGSTER) as connection:
        assert connection.execute("SELECT inst FROM plain.people").fetchall() == [(901,), (902,)]


def test_unloadable_previous_version_is_not_treated_as_missing(node: FakeNode, tmp_path: Path) -> None:
    class Broken(CsvManager):
        def load_input(self, context: dg.InputContext) -> Any:
            raise ValueError("the credentials have expired")

    node.default_decision = make_restrict_decider(["time"])
    options: dict[str, Any] = {"resources": {"io_manager": Broken(tmp_path)}}
    with dg.DagsterInstance.ephemeral() as instance:
        # Before the first version there is nothing to load.
        assert materialize(node, build_people_asset("inst", "time"), instance=instance, **options).success
        text, _ = get_step_failure(
            materialize(node, build_people_asset("inst", "time"), instance=instance, **options),
            "plain__people",
        )
    assert "Broken failed to load the previous version" in text
    assert "`dagster asset wipe plain/people`" in text


@pytest.mark.slow
def test_each_table_partition_gets_separate_record(node: FakeNode, tmp_path: Path) -> None:
    days = dg.DailyPartitionsDefinition("2026-01-01", end_date="2026-01-05")
    single_run_policy = dg.BackfillPolicy.single_run()
    seen: list[Any] = []

    @dg.asset(partitions_def=days, metadata={"partition_expr": "day"}, backfill_policy=single_run_policy)
    def visits(context: dg.AssetExecutionContext) -> pd.DataFrame:
        return pd.DataFrame({"day": pd.to_datetime(context.partition_keys), "n": 1})

    @dg.asset
    def total(visits: pd.DataFrame) -> pd.DataFrame:
        seen.append(visits)
        return visits[["n"]].sum().to_frame("n")

    node.default_decision = decide_execute
    options: dict[str, Any] = {"resources": build_duckdb_resources(tmp_path)}
    tags = {
        "dagster/asset_partition_range_start": "2026-01-01",
        "dagster/asset_partition_range_end": "2026-01-03",
    }
    result = materialize(node, visits, total, select=["visits"], tags=tags, **options)
    assert len({metadata["comity/record"] for metadata in get_materialization_metadata(result).values()}) == 3
    assert len({materialization.digest for materialization in node.materializations}) == 3
    # The last partition was never made, so the database has no rows of it.
    assert materialize(node, visits, total, select=["total"], **options).success
    assert len(seen[0]) == 3
    with duckdb.connect(str(tmp_path / "own.duckdb")) as connection:
        connection.execute("DELETE FROM public.visits WHERE day = '2026-01-03'")
    text, _ = get_step_failure(materialize(node, visits, total, select=["total"], **options), "total")
    assert re.search(r"partition 2026-01-03 of visits \(.+\) was rejected", text)


@pytest.mark.slow
def test_non_table_values_use_dagster_storage_and_are_governed(node: FakeNode, tmp_path: Path) -> None:
    seen: list[Any] = []

    @dg.asset
    def settings() -> dict[str, str]:
        return {"region": "eu"}

    @dg.asset
    def notified(settings: dict[str, str]):
        seen.append(settings)

    def run(*select: str) -> dg.ExecuteInProcessResult:
        resources = {"io_manager": GovernedFilesIOManager(base=str(tmp_path / "own"))}
        return materialize(
            node, settings, notified, select=list(select), instance=instance, resources=resources
        )

    node.default_decision = decide_execute
    with dg.DagsterInstance.local_temp(str(tmp_path)) as instance:
        metadata = get_materialization_metadata(run("settings", "notified"))
        assert [metadata[name]["comity/content"] for name in ("settings", "notified")] == [
            "bound",
            "not bound",
        ]
        assert [input_entry["asset"] for input_entry in metadata["notified"]["comity/inputs"]] == [
            "clinic-north.example/settings"
        ]
        (file,) = (path for path in tmp_path.rglob("settings") if path.is_file())
        file.write_bytes(pickle.dumps({"region": "us"}))
        assert re.search(r"settings \(.+\) was rejected", get_step_failure(run("notified"), "notified")[0])
        assert seen == [{"region": "eu"}]
        assert run("settings").success
        node.decisions["notified"] = make_restrict_decider(["region"])
        text, _ = get_step_failure(run("notified"), "notified")
        assert re.search(r"The permit allows only part of .* its function returns no value", text)


@dataclass
class Report:
    text: str
    file: Path | None = None


@pytest.mark.slow
@pytest.mark.parametrize("store", ["pickled", "in memory"])
def test_references_to_external_data_are_recorded_without_content_hash(
    node: FakeNode, tmp_path: Path, store: str
) -> None:
    lake = tmp_path / "lake.parquet"
    TABLE.to_parquet(lake)
    values: dict[str, tuple[Any, str]] = {
        "query": (pl.scan_parquet(lake), "not bound" if store == "pickled" else "bound"),
        "dataset": (pyarrow.dataset.dataset(lake), "not bound"),
        "path": (lake, "not bound"),
        "text": (str(lake), "not bound"),
        "url": ("s3://lake/days", "not bound"),
        "iterator": (iter([1, 2]), "not bound"),
        "within": ({"tables": [lake]}, "not bound"),
        "attribute": (Report("a", lake), "not bound"),
        "settings": ({"region": "eu", "help": "see https://lake.example"}, "bound"),
        "object": (Report("a"), "bound"),
    }
    stored_values = dict[str, Any]()

    class MemoryIOManager(dg.IOManager):
        def handle_output(self, context: dg.OutputContext, obj: Any) -> None:
            stored_values[context.asset_key.path[-1]] = obj

        def load_input(self, context: dg.InputContext) -> Any:
            return stored_values[context.asset_key.path[-1]]

    manager = dg.FilesystemIOManager(base_dir=str(tmp_path)) if store == "pickled" else MemoryIOManager()

    @dg.multi_asset(outs={name: dg.AssetOut() for name in values})
    def several():
        yield from (dg.Output(value, name) for name, (value, _) in values.items())

    node.default_decision = decide_execute
    metadata = get_materialization_metadata(materialize(node, several, resources={"io_manager": manager}))
    assert {name: metadata[name]["comity/content"] for name in values} == {
        name: content for name, (_, content) in values.items()
    }


def test_declared_location_given_as_string_hashes_file_content(tmp_path: Path) -> None:
    lake = tmp_path / "lake.parquet"
    TABLE.to_parquet(lake)
    assert measure_declared_location(lambda: str(lake), "") == measure_declared_location(lake, "")
    assert measure_declared_location(lambda: "etag-1", "") != measure_declared_location(lambda: "etag-2", "")


def test_search_for_external_references_stops_at_element_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stored_content, "_PARTS_MAX", 10, raising=False)
    path = Path("lake.parquet")
    assert is_data_reference([path, *([number] for number in range(5))])
    assert not is_data_reference([path, *([number] for number in range(10))])
