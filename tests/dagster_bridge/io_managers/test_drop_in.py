"""Tests both governed IO managers as drop-in replacements for Dagster's: table types, partitions, and non-tables."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Optional

import dagster as dg
import duckdb
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

from comity.dagster_bridge import GovernedDuckDBIOManager, GovernedFilesIOManager
from dagster_runs import get_step_failure, materialize
from fake_node import FakeNode, decide_ungoverned

pytestmark = [
    pytest.mark.slow_file,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
    pytest.mark.usefixtures("permit_all_steps"),
]

STORES = ["files", "duckdb"]
TABLE = pa.table({"a": [1, 2], "name": ["x", None]})


def build_resources(store: str, folder: Path) -> dict[str, Any]:
    files = GovernedFilesIOManager(base=str(folder / "own"))
    database = GovernedDuckDBIOManager(database=str(folder / "study.duckdb"))
    return {"io_manager": database if store == "duckdb" else files, "files": files}


def build_returning_asset(name: str, value: Any, **options: Any) -> dg.AssetsDefinition:
    def made() -> Any:
        return value

    return dg.asset(made, name=name, **options)


class Readers:
    """Assets that read others, and what each has read, by its name."""

    def __init__(self) -> None:
        self.seen: dict[str, Any] = {}

    def __call__(self, name: str, source: str, annotation: Any = Any, **options: Any) -> dg.AssetsDefinition:
        def read(table: Any) -> pd.DataFrame:
            self.seen[name] = table
            return pd.DataFrame({"rows": [1]})

        read.__annotations__ = {"table": annotation, "return": pd.DataFrame}
        return dg.asset(read, name=name, io_manager_key="files", ins={"table": dg.AssetIn(source, **options)})


@pytest.mark.parametrize("store", STORES)
def test_input_is_loaded_as_annotated_or_originally_returned_type(
    node: FakeNode, tmp_path: Path, store: str
) -> None:
    frame: Any = pl.from_arrow(TABLE)
    returned: dict[str, Any] = {
        "pandas": (TABLE.to_pandas(), pd.DataFrame),
        "arrow": (TABLE, pa.Table),
        "polars": (frame, pl.DataFrame),
        "query": (frame.lazy(), pl.LazyFrame),
        # It ends with its connection.
        "relation": (duckdb.connect().from_arrow(TABLE), pd.DataFrame),
    }
    input_types = [pd.DataFrame, pa.Table, pl.LazyFrame, duckdb.DuckDBPyRelation]
    readers = Readers()
    assets = [build_returning_asset(name, value) for name, (value, _) in returned.items()]
    assets += [readers(f"after_{name}", name) for name in returned]
    assets += [readers(kind.__name__, "query", kind) for kind in input_types]

    @dg.asset
    def annotated() -> pa.Table:
        return TABLE

    assets += [annotated, readers("as_annotated", "annotated", pa.Table)]
    assets += [readers("perhaps", "pandas", Optional[pl.DataFrame])]  # noqa: UP045  # as Dagster names it
    assert materialize(node, *assets, resources=build_resources(store, tmp_path)).success
    expected = {f"after_{name}": kind for name, (_, kind) in returned.items()}
    expected |= {kind.__name__: kind for kind in input_types} | {
        "perhaps": pl.DataFrame,
        "as_annotated": pa.Table,
    }
    assert {name: type(value) for name, value in readers.seen.items()} == expected
    for value in readers.seen.values():
        assert pl.DataFrame(value.collect() if isinstance(value, pl.LazyFrame) else value).equals(frame)


# Partitions

DAYS = dg.DailyPartitionsDefinition("2026-01-01", end_date="2026-01-04")
KEYS = ["2026-01-01", "2026-01-02", "2026-01-03"]
BY_DAY: dict[str, Any] = {
    "partitions_def": DAYS,
    "metadata": {"partition_expr": "day"},
    "backfill_policy": dg.BackfillPolicy.single_run(),
}
RANGE = {"dagster/asset_partition_range_start": KEYS[0], "dagster/asset_partition_range_end": KEYS[-1]}


def build_sales_table(*days: str) -> pd.DataFrame:
    return pd.DataFrame({"day": pd.to_datetime(list(days)), "n": pd.array([*range(len(days))], "Int64")})


@pytest.mark.parametrize("store", STORES)
def test_table_is_split_into_partitions_and_concatenated_on_load(
    node: FakeNode, tmp_path: Path, store: str
) -> None:
    readers = Readers()
    table = build_sales_table(KEYS[2], KEYS[0], KEYS[2])
    values: dict[str, Any] = {
        "frame": table,
        "polars": pl.DataFrame(table),
        "arrow": pa.Table.from_pandas(table),
    }
    assets = [build_returning_asset(name, value, **BY_DAY) for name, value in values.items()]
    computed_options = {**BY_DAY, "metadata": {"partition_expr": "make_date(2026, 1, n + 1)"}}
    assets.append(build_returning_asset("sql", pd.DataFrame({"n": [0, 1, 2]}), **computed_options))
    with dg.DagsterInstance.ephemeral() as instance:
        run = {"resources": build_resources(store, tmp_path), "instance": instance}
        assert materialize(node, *assets, select=[*values, "sql"], tags=RANGE, **run).success
        reader_assets = [
            readers("one", "frame", pd.DataFrame),
            readers("one_polars", "polars", pl.DataFrame),
            readers("each", "polars", dict[str, pl.DataFrame]),
            readers("any", "arrow"),
            readers("computed", "sql"),
        ]
        names = ["one", "one_polars", "each", "any", "computed"]
        assert materialize(node, *assets, *reader_assets, select=names, **run).success
    assert [frame["n"].tolist() for frame in readers.seen["computed"].values()] == [[0], [1], [2]]
    ordered = table.iloc[[1, 0, 2]].reset_index(drop=True)
    pd.testing.assert_frame_equal(readers.seen["one"], ordered, check_dtype=store == "files")
    assert readers.seen["one_polars"].equals(pl.DataFrame(ordered))
    for name, kind in (("each", pl.DataFrame), ("any", pa.Table)):
        assert {key: (type(frame), len(frame)) for key, frame in readers.seen[name].items()} == {
            KEYS[0]: (kind, 1),
            KEYS[1]: (kind, 0),
            KEYS[2]: (kind, 2),
        }


@pytest.mark.quick
@pytest.mark.mostly_slow(3)
@pytest.mark.parametrize(
    ("table", "metadata", "message"),
    [
        (
            build_sales_table(KEYS[0], "2026-02-01"),
            {"partition_expr": "day"},
            "1 row outside this run's partitions, based on the values of 'day'",
        ),
        (
            build_sales_table(KEYS[0])[["n"]],
            {"partition_expr": "day"},
            "`partition_expr` refers to 'day', which is missing",
        ),
        (build_sales_table(KEYS[0]), {}, "return a dict that maps each partition key to a table"),
    ],
)
def test_table_that_cannot_be_split_into_partitions_is_not_written(
    node: FakeNode, tmp_path: Path, table: pd.DataFrame, metadata: Mapping[str, str], message: str
) -> None:
    asset = build_returning_asset("sales", table, **{**BY_DAY, "metadata": metadata})
    result = materialize(node, asset, tags=RANGE, resources=build_resources("files", tmp_path))
    assert message in get_step_failure(result, "sales")[0]
    assert node.materializations == []


def test_allow_missing_partitions_skips_unmaterialized_partitions(node: FakeNode, tmp_path: Path) -> None:
    readers = Readers()
    asset = build_returning_asset("sales", {KEYS[1]: build_sales_table(KEYS[1])}, **BY_DAY)
    allowed = {"metadata": {"allow_missing_partitions": True}}
    reader_assets = [
        readers("each", "sales", dict[str, pd.DataFrame], **allowed),
        readers("one", "sales", pd.DataFrame, **allowed),
        readers("all", "sales", pd.DataFrame),
    ]
    with dg.DagsterInstance.ephemeral() as instance:
        run = {"resources": build_resources("files", tmp_path), "instance": instance}
        assert materialize(node, asset, select=["sales"], partition=KEYS[1], **run).success
        result = materialize(node, asset, *reader_assets, select=["each", "one", "all"], **run)
    assert "partition 2026-01-01 of sales" in get_step_failure(result, "all")[0]
    assert (list(readers.seen["each"]), len(readers.seen["one"])) == ([KEYS[1]], 1)


# Columns


@pytest.mark.parametrize("store", STORES)
def test_input_columns_metadata_selects_columns(node: FakeNode, tmp_path: Path, store: str) -> None:
    readers = Readers()
    table = pd.DataFrame({"id": [1], "name": ["x"], "income": [1.0]})
    reader_assets = [
        readers("some", "people", metadata={"columns": ["name", "id"]}),
        readers("polars", "people", pl.DataFrame, metadata={"columns": ["id"]}),
        readers("missing", "people", metadata={"columns": ["age"]}),
    ]
    result = materialize(
        node,
        build_returning_asset("people", table),
        *reader_assets,
        resources=build_resources(store, tmp_path),
    )
    assert list(readers.seen["some"].columns) == ["name", "id"]
    assert readers.seen["polars"].columns == ["id"]
    assert "lists 'age', but the table has no such column" in get_step_failure(result, "missing")[0]


# Values that are no tables


@pytest.mark.parametrize("store", STORES)
def test_ungoverned_asset_can_store_any_value(node: FakeNode, tmp_path: Path, store: str) -> None:
    node.default_decision = decide_ungoverned
    node.set_governed_patterns("*/other")
    readers = Readers()
    with dg.DagsterInstance.ephemeral() as instance:
        run = {"resources": build_resources(store, tmp_path), "instance": instance}
        # The newest value counts, whether it is a table or not.
        for value in ({"region": "eu"}, TABLE, None, {"rows": TABLE}, TABLE):
            asset = build_returning_asset("settings", value)
            result = materialize(node, asset, readers("after", "settings"), **run)
            assert result.success
            assert readers.seen["after"] == value
        days = build_returning_asset("days", {"n": 1}, partitions_def=DAYS)
        assert materialize(node, days, partition=KEYS[0], **run).success
        reader = readers("first", "days", Any, metadata={"allow_missing_partitions": True})
        assert materialize(node, days, reader, select=["first"], **run).success
        assert readers.seen["first"] == {KEYS[0]: {"n": 1}}


@pytest.mark.parametrize("group", [False, True])
def test_files_are_group_readable_only_when_configured(
    node: FakeNode, tmp_path: Path, *, group: bool
) -> None:
    database = GovernedDuckDBIOManager(database=str(tmp_path / "db" / "study.duckdb"), group_readable=group)
    files = GovernedFilesIOManager(base=str(tmp_path / "own"), group_readable=group)
    assets = [build_returning_asset("a", TABLE), build_returning_asset("b", TABLE, io_manager_key="files")]
    assert materialize(node, *assets, resources={"io_manager": database, "files": files}).success
    names = ["db", "db/study.duckdb", "own", "own/b.parquet", "own/b.parquet.comity"]
    modes = [(tmp_path / name).stat().st_mode & 0o777 for name in names]
    assert modes == ([0o750, 0o640, 0o750, 0o640, 0o640] if group else [0o700, 0o600, 0o700, 0o600, 0o600])
