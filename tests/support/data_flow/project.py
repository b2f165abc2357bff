"""The data leak test's Dagster project, with an outgoing asset for each way to materialize an asset.

This file is copied into each deployment. The environment variable `FOLLOWED` is the deployment's directory. `GIVEN`
contains JSON with the people, the IDs of those who have withdrawn, and the batch number. The asset functions pass on
all the data that they receive, and leave enforcement to Comity.
"""

import json
import os
import sqlite3
from contextlib import closing
from pathlib import Path

import dagster as dg
import pandas as pd
import polars as pl
import pyarrow as pa
from dagster_deltalake import LocalConfig
from dagster_deltalake_pandas import DeltaLakePandasIOManager
from dagster_duckdb import DuckDBResource
from dagster_duckdb_pandas import DuckDBPandasIOManager
from upath import UPath

from comity import Query, Table
from comity.dagster_bridge import GovernedDuckDBIOManager, GovernedFilesIOManager, WrittenFile, govern
from warehouses import create_warehouse

DEPLOYMENT_DIR = Path(os.environ["FOLLOWED"])
DECLARED = {
    "dagster/column_schema": dg.TableSchema(
        [dg.TableColumn(name) for name in ("pid", "email", "note", "code", "batch")]
    )
}
IN_ENGINE = {"comity/data": Table("out.{name}", "engine")}


def get_test_input(name):
    return json.loads(os.environ["GIVEN"])[name]


def add_batch_column(table):
    return table.assign(batch=get_test_input("batch"))


def prepare_people_query(engine):
    """Create a view of the `people` file in DuckDB, and return SQL that selects all of its rows.

    Comity tracks column classes through tables and views, but not through file names.
    """
    with engine.get_connection() as connection:
        connection.execute("CREATE SCHEMA IF NOT EXISTS out")
        connection.execute(f"CREATE OR REPLACE VIEW people AS FROM '{DEPLOYMENT_DIR}/own/people.parquet'")
    return f"SELECT *, {get_test_input('batch')} AS batch FROM people"


def define_outgoing_asset(**options):
    return dg.asset(key_prefix="out", **options)


def write_sqlite_table(name, table, mode="replace"):
    with closing(sqlite3.connect(DEPLOYMENT_DIR / "warehouse.sqlite3")) as warehouse, warehouse:
        columns = [row[1] for row in warehouse.execute(f"PRAGMA table_info({name})")]
        for column in set(table.columns) - set(columns) if columns and mode == "append" else ():
            warehouse.execute(f"ALTER TABLE {name} ADD COLUMN {column}")
        table.to_sql(name, warehouse, index=False, if_exists=mode)


class SqliteIOManager(dg.ConfigurableIOManager):
    """An IO manager that stores tables in SQLite, and appends rows if the output's `write_mode` is `append`."""

    def handle_output(self, context, obj):
        mode = context.output_metadata.get("write_mode", "replace")
        write_sqlite_table(context.asset_key.path[-1], obj, getattr(mode, "value", mode))

    def load_input(self, context):
        with closing(sqlite3.connect(DEPLOYMENT_DIR / "warehouse.sqlite3")) as warehouse:
            return pd.read_sql(f"SELECT * FROM {context.asset_key.path[-1]}", warehouse)


class ParquetLakeIOManager(dg.UPathIOManager):
    """An IO manager that stores each table as a directory, to which each run adds a Parquet file."""

    def dump_to_path(self, context, obj, path):
        path.mkdir(parents=True, exist_ok=True)
        obj.to_parquet(str(path / f"{get_test_input('batch'):05}.parquet"))

    def load_from_path(self, context, path):
        return pd.concat([pd.read_parquet(str(part)) for part in sorted(path.iterdir())], ignore_index=True)


class SparkIOManager(dg.IOManager):
    def handle_output(self, context, obj):
        obj.write.mode("overwrite").parquet(str(DEPLOYMENT_DIR / "spark/spark"))

    def load_input(self, context):
        return create_warehouse("spark").connection().read.parquet(str(DEPLOYMENT_DIR / "spark/spark"))


@dg.asset(metadata={"comity/subject": "pid"})
def withdrawals() -> pd.DataFrame:
    return pd.DataFrame({"pid": pd.array(get_test_input("withdrawn"), dtype="string")})


@dg.asset
def people() -> pd.DataFrame:
    return pd.DataFrame(get_test_input("people"))


@define_outgoing_asset()
def files(people: pd.DataFrame) -> pd.DataFrame:
    return add_batch_column(people)


@define_outgoing_asset(io_manager_key="csv", metadata=DECLARED)
def csv(people: pd.DataFrame) -> pd.DataFrame:
    return add_batch_column(people)


@define_outgoing_asset(io_manager_key="database")
def arrow(people: pd.DataFrame) -> pa.Table:
    return pa.Table.from_pandas(add_batch_column(people))


@define_outgoing_asset()
def lazy(people: pd.DataFrame) -> pl.LazyFrame:
    return pl.from_pandas(add_batch_column(people)).lazy()


@define_outgoing_asset()
def written(people: pd.DataFrame):
    add_batch_column(people).to_parquet(DEPLOYMENT_DIR / "scratch.parquet")
    return WrittenFile(DEPLOYMENT_DIR / "scratch.parquet")


@define_outgoing_asset(partitions_def=dg.StaticPartitionsDefinition(["north"]))
def parted(people: pd.DataFrame) -> pd.DataFrame:
    return add_batch_column(people)


@define_outgoing_asset(io_manager_key="pickles")
def pickled(context, people: pd.DataFrame) -> pd.DataFrame:
    context.add_output_metadata({"preview": dg.MetadataValue.md(people.to_csv())})
    return add_batch_column(people)


@define_outgoing_asset(io_manager_key="pickles")
def dicts(people: pd.DataFrame):
    return add_batch_column(people).to_dict("records")


@define_outgoing_asset(io_manager_key="project_database", metadata=DECLARED)
def theirs(people: pd.DataFrame) -> pd.DataFrame:
    return add_batch_column(people)


@define_outgoing_asset(io_manager_key="warehouse")
def appended(people: pd.DataFrame) -> dg.Output[pd.DataFrame]:
    return dg.Output(add_batch_column(people), metadata={"write_mode": "append"})


@define_outgoing_asset(io_manager_key="lake")
def lake(people: pd.DataFrame) -> pd.DataFrame:
    return add_batch_column(people)


@define_outgoing_asset(metadata=DECLARED)
def by_sql(people: pd.DataFrame) -> dg.MaterializeResult:
    write_sqlite_table("by_sql", add_batch_column(people))
    return dg.MaterializeResult()


@define_outgoing_asset()
def by_itself(people: pd.DataFrame):
    write_sqlite_table("by_itself", add_batch_column(people))
    yield dg.MaterializeResult()


@define_outgoing_asset(deps=[people], metadata=IN_ENGINE, io_manager_key="project_database")
def query(engine: DuckDBResource):
    return Query(prepare_people_query(engine))


@define_outgoing_asset(deps=[people], metadata=IN_ENGINE)
def in_engine(engine: DuckDBResource) -> None:
    rows = prepare_people_query(engine)
    with engine.get_connection() as connection:
        connection.execute(f"CREATE OR REPLACE TABLE out.in_engine AS {rows}")


@define_outgoing_asset()
def from_query(query: pd.DataFrame) -> pd.DataFrame:
    return add_batch_column(query)


@define_outgoing_asset(deps=[in_engine], metadata=IN_ENGINE)
def from_in_engine() -> Query:
    return Query(f"SELECT * EXCLUDE (batch), {get_test_input('batch')} AS batch FROM out.in_engine")


@define_outgoing_asset(io_manager_key="delta", metadata={"mode": "append"})
def delta(people: pd.DataFrame) -> pd.DataFrame:
    return add_batch_column(people)


@define_outgoing_asset()
def from_delta(delta: pd.DataFrame) -> pd.DataFrame:
    return add_batch_column(delta)


@define_outgoing_asset(deps=[people], io_manager_key="spark")
def spark():
    rows = create_warehouse("spark").connection().read.parquet(str(DEPLOYMENT_DIR / "own/people.parquet"))
    return rows.selectExpr("*", f"{get_test_input('batch')} AS batch")


@dg.multi_asset(outs={"twin": dg.AssetOut(key_prefix="out"), "count": dg.AssetOut()})
def twins(people: pd.DataFrame):
    return add_batch_column(people), pd.DataFrame({"people": [len(people)]})


@dg.op
def numbered(table: pd.DataFrame) -> pd.DataFrame:
    return add_batch_column(table)


@dg.graph_asset(key_prefix="out")
def graph(people):
    return numbered(people)


@define_outgoing_asset()
def merged(people: pd.DataFrame) -> pd.DataFrame:
    return add_batch_column(people.merge(people[["note", "email"]], on="note"))


@define_outgoing_asset()
def joined(people: pd.DataFrame) -> pd.DataFrame:
    table = pl.from_pandas(people)
    return add_batch_column(table.join(table.select("note", "pid"), on="note").to_pandas())


@define_outgoing_asset()
def renamed(people: pd.DataFrame) -> pd.DataFrame:
    return add_batch_column(people.rename(columns={"email": "contact"}).assign(key=people["pid"]))


@define_outgoing_asset(io_manager_key="pickles")
def renamed_theirs(people: pd.DataFrame) -> pd.DataFrame:
    return add_batch_column(people.assign(contact=people["email"].str.upper()).iloc[::-1])


@dg.asset
def contacts(people: pd.DataFrame) -> pd.DataFrame:
    return people.rename(columns={"email": "contact"})


@define_outgoing_asset()
def renamed_before(contacts: pd.DataFrame) -> pd.DataFrame:
    return add_batch_column(contacts)


@define_outgoing_asset()
def from_files(files: pd.DataFrame) -> pd.DataFrame:
    return add_batch_column(files)


@dg.asset(
    ins={"files": dg.AssetIn(dg.AssetKey(["out", "files"]))},
    metadata={"dagster/column_schema": dg.TableSchema([dg.TableColumn("n")])},
)
def files_counted(files: pd.DataFrame) -> pd.DataFrame:
    return pd.DataFrame({"n": [len(files)]})


@define_outgoing_asset()
def from_lake(lake: pd.DataFrame) -> pd.DataFrame:
    return add_batch_column(lake)


@define_outgoing_asset(ins={"script": dg.AssetIn(dg.AssetKey(["out", "script"]))})
def from_script(script: pd.DataFrame) -> pd.DataFrame:
    return add_batch_column(script)


@dg.asset(ins={"copy": dg.AssetIn(dg.AssetKey(["clinic.example", "out", "files"]))})
def pooled(copy: pd.DataFrame) -> pd.DataFrame:
    """The partner's asset, which passes its copy of the clinic's table through unchanged."""
    return copy


def definitions(member):
    exchange = {"exchange": str(DEPLOYMENT_DIR / "copies")} if (DEPLOYMENT_DIR / "institute").exists() else {}
    if member == "institute":
        assets = [
            pooled,
            dg.AssetSpec(
                ["clinic.example", "out", "files"], metadata={"comity/asset": "clinic.example/out/files"}
            ),
        ]
        resources = {"io_manager": GovernedFilesIOManager(base=str(DEPLOYMENT_DIR / "pooled"), **exchange)}
    else:
        assets = [
            definition
            for definition in globals().values()
            if isinstance(definition, dg.AssetsDefinition) and definition is not pooled
        ]
        assets.append(dg.AssetSpec(["out", "script"]))
        published = {"publish": ["out/files"], **exchange} if exchange else {}
        resources = {
            "io_manager": GovernedFilesIOManager(base=str(DEPLOYMENT_DIR / "own"), **published),
            "csv": GovernedFilesIOManager(base=str(DEPLOYMENT_DIR / "own"), format="csv"),
            "database": GovernedDuckDBIOManager(database=str(DEPLOYMENT_DIR / "own.duckdb")),
            "pickles": dg.FilesystemIOManager(base_dir=str(DEPLOYMENT_DIR / "pickles")),
            "project_database": DuckDBPandasIOManager(database=str(DEPLOYMENT_DIR / "project.duckdb")),
            "engine": DuckDBResource(database=str(DEPLOYMENT_DIR / "project.duckdb")),
            "delta": DeltaLakePandasIOManager(
                root_uri=str(DEPLOYMENT_DIR / "delta"), storage_options=LocalConfig()
            ),
            "spark": SparkIOManager(),
            "warehouse": SqliteIOManager(),
            "lake": ParquetLakeIOManager(UPath(DEPLOYMENT_DIR / "lake")),
        }
    return govern(dg.Definitions(assets=assets, resources=resources), purpose="research", wait_max_s=3.0)
