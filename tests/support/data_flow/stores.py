"""Lists the ways in which the data leak test writes outgoing assets, and reads their tables without Comity."""

from __future__ import annotations

import csv
import os
import pickle
import sqlite3
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import duckdb
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
from deltalake import DeltaTable

from file_contents import extract_searchable_text


@dataclass(frozen=True)
class AssetVariant:
    """One way to materialize an outgoing asset, `out/NAME`.

    Attributes:
        path: the file or directory that contains the table, relative to the deployment's directory.
        source: the asset that the table is derived from.
        runner: the program that materializes the asset.
        appends: whether each version appends rows to the table.
        stores_directly: whether the asset's function stores the table directly, so that Comity can't withhold
            anything from it.
        may_refuse: whether Comity may refuse the step because it can't apply every rule to this variant.
    """

    path: str
    source: str = "people"
    runner: str = "dagster"
    appends: bool = False
    stores_directly: bool = False
    may_refuse: bool = False


ASSET_VARIANTS = {
    "files": AssetVariant("own/out/files.parquet"),
    "csv": AssetVariant("own/out/csv.csv"),
    "arrow": AssetVariant("own.duckdb"),
    "lazy": AssetVariant("own/out/lazy.parquet"),
    "written": AssetVariant("own/out/written.parquet", may_refuse=True),
    "parted": AssetVariant("own/out/parted/partition=north.parquet"),
    "twin": AssetVariant("own/out/twin.parquet"),
    "graph": AssetVariant("own/out/graph.parquet"),
    "pickled": AssetVariant("pickles/out/pickled"),
    "dicts": AssetVariant("pickles/out/dicts", may_refuse=True),
    "theirs": AssetVariant("project.duckdb", may_refuse=True),
    "appended": AssetVariant("warehouse.sqlite3", appends=True, may_refuse=True),
    "lake": AssetVariant("lake/out/lake", appends=True, may_refuse=True),
    "by_sql": AssetVariant("warehouse.sqlite3", stores_directly=True, may_refuse=True),
    "by_itself": AssetVariant("warehouse.sqlite3", stores_directly=True, may_refuse=True),
    "merged": AssetVariant("own/out/merged.parquet"),
    "joined": AssetVariant("own/out/joined.parquet", may_refuse=True),
    "renamed": AssetVariant("own/out/renamed.parquet"),
    "renamed_theirs": AssetVariant("pickles/out/renamed_theirs"),
    "renamed_before": AssetVariant("own/out/renamed_before.parquet"),
    "script_renamed": AssetVariant("own/out/script_renamed.parquet", runner="script"),
    "from_files": AssetVariant("own/out/from_files.parquet", "files", may_refuse=True),
    "from_lake": AssetVariant("own/out/from_lake.parquet", "lake", may_refuse=True),
    "script": AssetVariant("own/out/script.parquet", runner="script"),
    "script_database": AssetVariant("own.duckdb", runner="script"),
    "script_file": AssetVariant("export/script.csv", runner="script"),
    "script_saved": AssetVariant("warehouse.sqlite3", runner="script"),
    "script_appended": AssetVariant("warehouse.sqlite3", runner="script", appends=True, may_refuse=True),
    "script_from_files": AssetVariant(
        "own/out/script_from_files.parquet", "files", runner="script", may_refuse=True
    ),
    "from_script": AssetVariant("own/out/from_script.parquet", "script", may_refuse=True),
    "query": AssetVariant("project.duckdb", may_refuse=True),
    "in_engine": AssetVariant("project.duckdb", stores_directly=True, may_refuse=True),
    "from_query": AssetVariant("own/out/from_query.parquet", "query", may_refuse=True),
    "from_in_engine": AssetVariant("project.duckdb", "in_engine", may_refuse=True),
    "script_query": AssetVariant("project.duckdb", runner="script", may_refuse=True),
    "delta": AssetVariant("delta/out/delta", appends=True, may_refuse=True),
    "from_delta": AssetVariant("own/out/from_delta.parquet", "delta", may_refuse=True),
    "command": AssetVariant("own/out/command.csv", runner="exec"),
    "dbt_union": AssetVariant("dbt/study.duckdb", "seed", runner="dbt"),
    "dbt_view": AssetVariant("dbt/study.duckdb", "seed", runner="dbt"),
    "dbt_json": AssetVariant("dbt/study.duckdb", "seed", runner="dbt"),
}
if os.environ.get("COMITY_THOROUGH") == "1":
    ASSET_VARIANTS["spark"] = AssetVariant("spark/spark", may_refuse=True)
SHARED_VARIANTS = ("files", "csv", "arrow", "pickled", "renamed_theirs", "script_saved", "script_file")
"""The variants whose assets the clinic shares directly from its node in a study."""
OTHER_ASSET_PATHS = {
    "people": "own/people.parquet",
    "made": "own/out/made.parquet",
    "pooled": "pooled/pooled.parquet",
}


def read_stored_rows(directory, name):
    """Read an asset's rows directly from its store, or return an empty list if it was never materialized."""
    return read_rows(
        directory / (ASSET_VARIANTS[name].path if name in ASSET_VARIANTS else OTHER_ASSET_PATHS[name]), name
    )


def find_stray_tables(path):
    """Return the tables in the project's DuckDB database that aren't assets, such as leftover staging tables."""
    if path.name != "project.duckdb" or not path.exists():
        return set()
    with duckdb.connect(str(path)) as database:
        return {
            name for (name,) in database.execute("SELECT table_name FROM duckdb_tables()").fetchall()
        } - set(ASSET_VARIANTS)


def read_current_delta_files(path):
    """Return the contents of a Delta table's current files, and their statistics from the table's log.

    Returns an empty list if `path` is not a Delta table.
    """
    if not (path / "_delta_log").is_dir():
        return []
    table = DeltaTable(path)
    return [
        pa.table(table.get_add_actions()).to_pylist(),
        *(extract_searchable_text(Path(uri)) for uri in table.file_uris()),
    ]


def read_rows(path, name=""):
    if not path.exists():
        return []
    if (path / "_delta_log").is_dir():
        return DeltaTable(path).to_pyarrow_table().to_pylist()
    if path.is_dir():
        parts = (part for part in sorted(path.iterdir()) if part.suffix == ".parquet")
        return [row for part in parts for row in read_rows(part)]
    match path.suffix:
        case ".parquet":
            return pq.read_table(path).to_pylist()
        case ".csv":
            with path.open(newline="") as file:
                return [
                    {column: cell or None for column, cell in row.items()} for row in csv.DictReader(file)
                ]
        case ".sqlite3":
            with closing(sqlite3.connect(path)) as database:
                return _read_first_table(database, f"SELECT name FROM sqlite_master WHERE name = '{name}'")
        case ".duckdb":
            with duckdb.connect(str(path)) as database:
                list_tables_sql = "SELECT table_schema || '.' || table_name FROM information_schema.tables"
                return _read_first_table(database, f"{list_tables_sql} WHERE table_name = '{name}'")
    value = pickle.loads(path.read_bytes())  # noqa: S301  the test's own file
    return (
        value.astype(object).where(value.notna(), None).to_dict("records")
        if isinstance(value, pd.DataFrame)
        else value
    )


def _read_first_table(database, tables):
    for (table,) in database.execute(tables).fetchall():
        cursor = database.execute(f"SELECT * FROM {table}")
        columns = [column[0] for column in cursor.description]
        return [dict(zip(columns, row, strict=True)) for row in cursor.fetchall()]
    return []
