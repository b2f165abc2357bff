"""The data leak test's script, which uses `comity.step` to write an outgoing asset to each kind of location.

This file is copied into each deployment next to the Dagster project, and uses the same stores. The deployment calls its
functions by name.
"""

import sqlite3
from contextlib import closing

import duckdb
import pandas as pd
import polars as pl

import comity
from comity.node.client import NodeClient
from comity.steps.storage.disk.asset_folder import read_sidecar
from comity.steps.storage.interfaces import AssetPartition


def build_sqlite_callbacks(place, name, mode):
    def load():
        with closing(sqlite3.connect(place / "warehouse.sqlite3")) as warehouse:
            return pd.read_sql(f"SELECT * FROM {name}", warehouse)

    def save(table):
        with closing(sqlite3.connect(place / "warehouse.sqlite3")) as warehouse, warehouse:
            columns = [row[1] for row in warehouse.execute(f"PRAGMA table_info({name})")]
            for column in set(table.columns) - set(columns) if columns and mode == "append" else ():
                warehouse.execute(f"ALTER TABLE {name} ADD COLUMN {column}")
            table.to_sql(name, warehouse, index=False, if_exists=mode)

    return {"load": load, "save": save}


def make(place, name, source, batch):
    options = {
        "script_database": {"store": place / "own.duckdb"},
        "script_file": {"file": place / "export/script.csv"},
        "script_saved": build_sqlite_callbacks(place, name, "replace"),
        "script_appended": build_sqlite_callbacks(place, name, "append"),
        "script_query": {
            "table": comity.Table("out.{name}", lambda: duckdb.connect(place / "project.duckdb"))
        },
    }
    if name == "counted":
        write_row_count(place, source)
        return
    output = comity.Asset(name if "/" in name else f"out/{name}", **options.get(name, {}))
    with comity.step(inputs=[source], outputs=[output], store=place / "own", wait_max_s=3.0) as step:
        if name == "script_database":
            step.write(output.name, step.read(source, pl.LazyFrame).with_columns(batch=batch))
        elif name == "script_renamed":
            step.write(
                output.name, step.read(source).rename(columns={"email": "contact"}).assign(batch=batch)
            )
        elif name == "script_query":
            with duckdb.connect(place / "project.duckdb") as engine:
                engine.execute(f"CREATE OR REPLACE VIEW people AS FROM '{place}/own/people.parquet'")
            step.write(output.name, comity.Query(f"SELECT *, {batch} AS batch FROM people"))
        else:
            step.write(output.name, step.read(source).assign(batch=batch))


def in_postgresql(place, warehouse):
    output = comity.Asset("out/analyzed", table=warehouse.table("analyzed"))
    with comity.step(inputs=["people"], outputs=[output], store=place / "own", wait_max_s=3.0) as step:
        step.write(output.name, warehouse.query("select * from {s}.people"))


def write_output(place, output, value):
    with comity.step(outputs=[output], store=place / "own", wait_max_s=3.0) as step:
        step.write(output.name, value)


def write_row_count(place, source):
    store = comity.Files(place / "own", exchange=place / "copies", publish=["out/files"])
    with comity.step(
        inputs=[source], outputs=[comity.Asset("counted", columns=["n"])], store=store, wait_max_s=3.0
    ) as step:
        step.write("counted", pd.DataFrame({"n": [len(step.read(source))]}))


def read_table(place, asset, connection, relation, is_hashed):
    """Run a step that has a DuckDB table or view as its input, and passes none of its columns on."""
    source = comity.Asset(asset, table=comity.Table(relation, connection, digest=is_hashed))
    output = comity.Asset("row_count", columns=["n"])
    with comity.step(inputs=[source], outputs=[output], store=place / "own", wait_max_s=3.0) as step:
        step.write(output.name, pd.DataFrame({"n": [0]}))


def fetch(place, name, rows):
    """Read a shared table as the institute, without specifying a location, and append the result to `rows`."""
    source = f"clinic.example/out/{name}"
    output = comity.Asset("up/fetched", columns=["n"])
    with comity.step(inputs=[source], outputs=[output], store=place / "pooled", wait_max_s=3.0) as step:
        rows += step.read(source).to_dict("records")
        step.write(output.name, pd.DataFrame({"n": [len(rows)]}))


def publish(place):
    """Write the institute's own table, `up/source`, and publish it to the exchange."""
    store = comity.Files(place / "pooled", exchange=place / "copies", publish=["up/source"])
    with comity.step(outputs=["up/source"], store=store, wait_max_s=10.0) as step:
        step.write("up/source", pd.DataFrame({"n": [1]}))


def build_ministry_store(place):
    exchange = {"ministry.example": place / "for-ministry"}
    return comity.Files(place / "own", exchange=exchange, read_from=place / "copies", publish=["up/joint"])


def carry(place):
    source = "institute.example/up/source"
    with comity.step(
        inputs=[source], outputs=["up/joint"], store=build_ministry_store(place), wait_max_s=20.0
    ) as step:
        step.write("up/joint", step.read(source))


def copy_again(place, asset, lineage):
    """Retry copying `asset` to the ministry by calling the store directly.

    A step can't trigger this retry, because no step can read a version whose voucher is no longer valid.
    """
    copies = build_ministry_store(place).get_partner_copies(
        "clinic.example", AssetPartition(tuple(asset.split("/")))
    )
    copies.write_copies(
        NodeClient.from_directory(place / "clinic"), lineage["target"], None, read_sidecar(copies.source_path)
    )
