"""The data leak test's second Dagster project, which defines the assets in `tables` and the steps that upload them.

This file is copied into each deployment, and is also what `comity adopt` and `comity inspect` load. The environment
variable `FOLLOWED` is the deployment's directory. `TABLE_PROJECT` contains JSON with the member, the current name of
each table, and whether to call `govern`. `GIVEN` contains JSON with the batch number and the `shape` of the result.
"""

import json
import os
from pathlib import Path

import dagster as dg
import pandas as pd
from dagster_duckdb import DuckDBResource
from dagster_duckdb_pandas import DuckDBPandasIOManager
from upath import UPath

from comity import Query, Table
from comity.dagster_bridge import GovernedFilesIOManager, govern
from data_flow.tables import DATABASE, EXPORTED_TABLES, STORED_TABLES, TableFiles

DEPLOYMENT_DIR = Path(os.environ["FOLLOWED"])
SETTINGS = json.loads(os.environ["TABLE_PROJECT"])
FILES = TableFiles(DEPLOYMENT_DIR)
FILES.names = SETTINGS["names"]
PARTNER_ASSET = dg.AssetKey(["clinic.example", "out", "files"])


class ParquetIOManager(dg.UPathIOManager):
    """The IO manager that the project uses in place of Comity's while it is ungoverned."""

    extension = ".parquet"

    def dump_to_path(self, context, obj, path):
        obj.to_parquet(str(path))

    def load_from_path(self, context, path):
        return pd.read_parquet(str(path))


def get_key(table):
    return dg.AssetKey(FILES.get_asset(table).split("/"))


def reshape(frame):
    """Add the batch number, and copy the email addresses to another column if the test's `shape` calls for it."""
    test_inputs = json.loads(os.environ["GIVEN"])
    if test_inputs["shape"] == "contact":
        frame = frame.assign(contact=frame["email"])
    if test_inputs["shape"] == "notes":
        frame = frame.assign(note=frame["note"] + " " + frame["email"])
    return frame.assign(batch=test_inputs["batch"])


def build_query(source):
    """Return the SQL equivalent of `reshape`."""
    test_inputs = json.loads(os.environ["GIVEN"])
    note = "note || ' ' || email" if test_inputs["shape"] == "notes" else "note"
    contact = ", email AS contact" if test_inputs["shape"] == "contact" else ""
    return f"SELECT pid, email, {note} AS note, code, {test_inputs['batch']} AS batch{contact} FROM {source}"


def define_database_asset(table):
    source = STORED_TABLES[table].source
    location = Table(FILES.get_relation(table), "engine", digest=STORED_TABLES[table].is_hashed)

    @dg.asset(
        key=get_key(table),
        deps=[get_key(source) if source else "people"],
        metadata={"comity/data": location} if SETTINGS["is_governed"] else {},
        io_manager_key="database",
    )
    def build(engine: DuckDBResource):
        sql = build_query(FILES.get_relation(source) if source else "people")
        with engine.get_connection() as connection:
            connection.execute(f"CREATE SCHEMA IF NOT EXISTS {get_key(table).path[-2]}")
            connection.execute(f"CREATE OR REPLACE VIEW people AS FROM '{DEPLOYMENT_DIR}/own/people.parquet'")
            return Query(sql) if SETTINGS["is_governed"] else connection.execute(sql).df()

    return build


def define_pickled_asset(table, source):
    @dg.asset(key=get_key(table), ins={"source": dg.AssetIn(source)}, io_manager_key="pickles")
    def build(source: pd.DataFrame) -> pd.DataFrame:
        return source if table == "derived" else reshape(source)

    return build


def define_upload_assets(table):
    """Define two steps that upload an export: one that loads it, and one that lists it in `deps`."""

    @dg.asset(key=["upload", f"{table}_loaded"], ins={"export": dg.AssetIn(get_key(table))})
    def upload_loaded(export: pd.DataFrame) -> None:
        export.to_csv(DEPLOYMENT_DIR / "sent.csv", index=False)

    @dg.asset(key=["upload", f"{table}_deps"], deps=[get_key(table)])
    def upload_from_store() -> None:
        pd.DataFrame(FILES.read(table)).to_csv(DEPLOYMENT_DIR / "sent.csv", index=False)

    return upload_loaded, upload_from_store


def define_clinic_assets():
    landed_file = DEPLOYMENT_DIR / f"{FILES.get_asset('landed')}.parquet"

    @dg.asset
    def people() -> pd.DataFrame:
        return pd.DataFrame(json.loads(os.environ["GIVEN"])["people"])

    @dg.asset(metadata={"comity/subject": "pid"})
    def withdrawals() -> pd.DataFrame:
        return pd.DataFrame({"pid": pd.array(json.loads(os.environ["GIVEN"])["withdrawn"], dtype="string")})

    @dg.asset(key=get_key("parquet"), deps=[get_key("landed")])
    def parquet() -> pd.DataFrame:
        return reshape(pd.read_parquet(landed_file))

    return [
        people,
        withdrawals,
        dg.AssetSpec(get_key("landed"), metadata={"comity/data": str(landed_file)}),
        parquet,
        define_pickled_asset("staged", dg.AssetKey("people")),
        define_pickled_asset("pickle", get_key("staged")),
        *map(define_database_asset, ("large", "hashed", "unhashed")),
        *(asset for table in EXPORTED_TABLES for asset in define_upload_assets(table)),
    ]


def build_definitions():
    if SETTINGS["member"] == "institute":
        source = dg.AssetSpec(PARTNER_ASSET, metadata={"comity/asset": PARTNER_ASSET.to_user_string()})
        assets = [source, define_pickled_asset("derived", PARTNER_ASSET)]
        folder = DEPLOYMENT_DIR / "copies"
        files = GovernedFilesIOManager(base=str(DEPLOYMENT_DIR / "pooled"), exchange=str(folder))
    else:
        assets = define_clinic_assets()
        folder = DEPLOYMENT_DIR / "own"
        files = GovernedFilesIOManager(base=str(folder))
    resources = {
        "io_manager": files if SETTINGS["is_governed"] else ParquetIOManager(UPath(folder)),
        "pickles": dg.FilesystemIOManager(base_dir=str(DEPLOYMENT_DIR / "pickles")),
        "database": DuckDBPandasIOManager(database=str(DEPLOYMENT_DIR / DATABASE)),
        "engine": DuckDBResource(database=str(DEPLOYMENT_DIR / DATABASE)),
    }
    definitions = dg.Definitions(assets=assets, resources=resources)
    if not SETTINGS["is_governed"]:
        return definitions
    return govern(definitions, home=DEPLOYMENT_DIR / SETTINGS["member"], purpose="research", wait_max_s=3.0)


defs = build_definitions()
