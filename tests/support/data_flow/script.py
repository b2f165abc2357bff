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


def build_sqlite_callbacks(directory, name, mode):
    def load():
        with closing(sqlite3.connect(directory / "warehouse.sqlite3")) as warehouse:
            return pd.read_sql(f"SELECT * FROM {name}", warehouse)

    def save(table):
        with closing(sqlite3.connect(directory / "warehouse.sqlite3")) as warehouse, warehouse:
            columns = [row[1] for row in warehouse.execute(f"PRAGMA table_info({name})")]
            for column in set(table.columns) - set(columns) if columns and mode == "append" else ():
                warehouse.execute(f"ALTER TABLE {name} ADD COLUMN {column}")
            table.to_sql(name, warehouse, index=False, if_exists=mode)

    return {"load": load, "save": save}


def make(directory, name, source, batch):
    options = {
        "script_database": {"store": directory / "own.duckdb"},
        "script_file": {"file": directory / "export/script.csv"},
        "script_saved": build_sqlite_callbacks(directory, name, "replace"),
        "script_appended": build_sqlite_callbacks(directory, name, "append"),
        "script_query": {
            "table": comity.Table("out.{name}", lambda: duckdb.connect(directory / "project.duckdb"))
        },
    }
    if name == "counted":
        write_row_count(directory, source)
        return
    output = comity.Asset(name if "/" in name else f"out/{name}", **options.get(name, {}))
    with comity.step(inputs=[source], outputs=[output], store=directory / "own", wait_max_s=3.0) as step:
        if name == "script_database":
            step.write(output.name, step.read(source, pl.LazyFrame).with_columns(batch=batch))
        elif name == "script_renamed":
            step.write(
                output.name, step.read(source).rename(columns={"email": "contact"}).assign(batch=batch)
            )
        elif name == "script_query":
            with duckdb.connect(directory / "project.duckdb") as engine:
                engine.execute(f"CREATE OR REPLACE VIEW people AS FROM '{directory}/own/people.parquet'")
            step.write(output.name, comity.Query(f"SELECT *, {batch} AS batch FROM people"))
        else:
            step.write(output.name, step.read(source).assign(batch=batch))


def in_postgresql(directory, warehouse):
    output = comity.Asset("out/analyzed", table=warehouse.table("analyzed"))
    with comity.step(inputs=["people"], outputs=[output], store=directory / "own", wait_max_s=3.0) as step:
        step.write(output.name, warehouse.query("select * from {s}.people"))


def write_output(directory, output, value):
    with comity.step(outputs=[output], store=directory / "own", wait_max_s=3.0) as step:
        step.write(output.name, value)


def write_row_count(directory, source):
    store = comity.Files(directory / "own", exchange=directory / "copies", publish=["out/files"])
    with comity.step(
        inputs=[source], outputs=[comity.Asset("counted", columns=["n"])], store=store, wait_max_s=3.0
    ) as step:
        step.write("counted", pd.DataFrame({"n": [len(step.read(source))]}))


def read_table(directory, asset, connection, relation, is_hashed):
    """Run a step that has a DuckDB table or view as its input, and passes none of its columns on."""
    source = comity.Asset(asset, table=comity.Table(relation, connection, digest=is_hashed))
    output = comity.Asset("row_count", columns=["n"])
    with comity.step(inputs=[source], outputs=[output], store=directory / "own", wait_max_s=3.0) as step:
        step.write(output.name, pd.DataFrame({"n": [0]}))


def fetch(directory, name, rows):
    """Read a shared table as the institute, without specifying a location, and append the result to `rows`."""
    source = f"clinic.example/out/{name}"
    output = comity.Asset("up/fetched", columns=["n"])
    with comity.step(inputs=[source], outputs=[output], store=directory / "pooled", wait_max_s=3.0) as step:
        rows += step.read(source).to_dict("records")
        step.write(output.name, pd.DataFrame({"n": [len(rows)]}))


def publish(directory):
    """Write the institute's own table, `up/source`, and publish it to the exchange."""
    store = comity.Files(directory / "pooled", exchange=directory / "copies", publish=["up/source"])
    with comity.step(outputs=["up/source"], store=store, wait_max_s=10.0) as step:
        step.write("up/source", pd.DataFrame({"n": [1]}))


def build_ministry_store(directory):
    exchange = {"ministry.example": directory / "for-ministry"}
    return comity.Files(
        directory / "own", exchange=exchange, read_from=directory / "copies", publish=["up/joint"]
    )


def carry(directory):
    source = "institute.example/up/source"
    with comity.step(
        inputs=[source], outputs=["up/joint"], store=build_ministry_store(directory), wait_max_s=20.0
    ) as step:
        step.write("up/joint", step.read(source))


def copy_again(directory, asset, lineage):
    """Retry copying `asset` to the ministry by calling the store directly.

    A step can't trigger this retry, because no step can read a version whose voucher is no longer valid.
    """
    copies = build_ministry_store(directory).get_partner_copies(
        "clinic.example", AssetPartition(tuple(asset.split("/")))
    )
    copies.write_copies(
        NodeClient.from_directory(directory / "clinic"),
        lineage["target"],
        None,
        read_sidecar(copies.source_path),
    )
