"""Helpers for testing governed DuckDB tables: write and read them through steps, or query the database directly."""

from __future__ import annotations

import datetime as dt
from decimal import Decimal
from pathlib import Path
from typing import Any

import dagster as dg
import duckdb
import pandas as pd
import pyarrow as pa

from comity.dagster_bridge import GovernedDuckDBIOManager, WrittenTable
from comity.steps.storage.duckdb.storage import DuckDBStorage
from comity.steps.storage.interfaces import AssetPartition
from dagster_runs import get_step_failure, materialize
from fake_node import FakeNode

RELEASED = AssetPartition(("released",))
EVERY_TYPE = pa.table(
    {
        "b": pa.array([True, None, False]),
        "i": pa.array([-(2**63), None, 2**63 - 1], pa.int64()),
        "u": pa.array([2**64 - 1, 0, None], pa.uint64()),
        "f": pa.array([float("nan"), -0.0, None], pa.float64()),
        "d": pa.array(
            [Decimal("-1.25"), None, Decimal("99999999999999999999999999.99")], pa.decimal128(38, 2)
        ),
        "s": pa.array(["", "\u00e9\u0000'\"", None]),
        "x": pa.array([b"", b"\x00\xff", None]),
        "day": pa.array([dt.date(1, 1, 1), None, dt.date(9999, 12, 31)]),
        "clock": pa.array([dt.time(23, 59, 59, 999_999), None, dt.time(0)], pa.time64("us")),
        "at": pa.array([0, None, -1], pa.timestamp("ns")),
        "instant": pa.array([0, None, -1], pa.timestamp("us", "UTC")),
        'a name; with "quotes" -- and more': pa.array([1, 2, 3], pa.int8()),
    }
)
"""A table with one column of each type that a version stored in a database can contain."""


class StudyDatabase:
    """An organization's governed DuckDB database, plus a scratch database that its assets write to directly."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / "own" / "study.duckdb"
        self.scratch = folder / "scratch.duckdb"

    def build_resources(self, **options: Any) -> dict[str, Any]:
        return {"io_manager": GovernedDuckDBIOManager(database=str(self.path), **options)}

    def create_storage(self, versions: int = 2, **options: Any) -> DuckDBStorage:
        return DuckDBStorage(self.path, versions, **options)

    def query(self, sql: str) -> list[tuple[Any, ...]]:
        """Run a read-only query with plain DuckDB, bypassing Comity, and return the rows."""
        with duckdb.connect(str(self.path), read_only=True) as connection:
            return connection.execute(sql).fetchall()

    def execute(self, sql: str) -> None:
        """Run a statement directly on the database, as anyone with access to the file could."""
        with duckdb.connect(str(self.path)) as connection:
            connection.execute(sql)

    def count_version_tables(self) -> int:
        return int(
            self.query("SELECT count(*) FROM duckdb_tables() WHERE schema_name = 'comity_versions'")[0][0]
        )


def build_frame(**columns: list[Any]) -> pd.DataFrame:
    return pd.DataFrame({"time": [1, 2, 3], "sex": [1, 1, 2], **columns})


def define_returning_asset(
    table: object, partitions: dg.PartitionsDefinition[str] | None = None
) -> dg.AssetsDefinition:
    @dg.asset(name="released", partitions_def=partitions)
    def made() -> Any:
        return table

    return made


def define_self_writing_asset(
    database: StudyDatabase, table: pd.DataFrame, name: str = "t"
) -> dg.AssetsDefinition:
    """Define the asset `released` with a function that writes `table` to the scratch database using SQL."""

    @dg.asset(name="released")
    def made() -> Any:
        with duckdb.connect(str(database.scratch)) as connection:
            connection.register("given", table)
            connection.execute("CREATE OR REPLACE TABLE t AS SELECT * FROM given")
        return WrittenTable(database.scratch, name)

    return made


def read_released_asset(
    node: FakeNode, database: StudyDatabase, annotation: Any = pd.DataFrame, **options: Any
) -> Any:
    """Run a downstream asset, and return the verified value that it reads from `released`."""
    received: list[Any] = []

    @dg.asset(name="released")
    def made() -> pd.DataFrame:
        raise AssertionError

    def consumer(released: Any) -> None:
        received.append(released)

    consumer.__annotations__["released"] = annotation
    result = materialize(
        node,
        made,
        dg.asset(consumer),
        select=["consumer"],
        resources=database.build_resources(**options),
        unbound_writes="allow",
    )
    if not result.success:
        text, metadata = get_step_failure(result, "consumer")
        raise ReadFailedError(text, [cause["code"] for cause in metadata.get("comity/causes", [])])
    return received[0]


class ReadFailedError(Exception):
    def __init__(self, text: str, codes: list[str]) -> None:
        super().__init__(text)
        self.codes = codes


def materialize_versions(node: FakeNode, database: StudyDatabase, *values: int, **options: Any) -> list[str]:
    """Materialize one version of `released` for each of `values`, and return the digests of the versions."""
    for value in values:
        assert materialize(
            node,
            define_returning_asset(build_frame(n=[value] * 3)),
            resources=database.build_resources(**options),
        ).success
    return [request.digest for request in node.materializations[-len(values) :]]


def read_current_value(database: StudyDatabase) -> int:
    ((value,),) = database.query("SELECT DISTINCT n FROM released")
    return int(value)
