"""A clinic's script, which makes an outgoing asset with `comity.step` in each kind of place.

It is copied into each deployment, beside the Dagster project, whose stores it shares.
"""

import sqlite3
from contextlib import closing

import duckdb
import pandas as pd
import polars as pl

import comity


def in_warehouse(place, name, mode):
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
        "script_saved": in_warehouse(place, name, "replace"),
        "script_appended": in_warehouse(place, name, "append"),
        "script_query": {
            "table": comity.Table("out.{name}", lambda: duckdb.connect(place / "project.duckdb"))
        },
    }
    output = comity.Asset(name if "/" in name else f"out/{name}", **options.get(name, {}))
    with comity.step(inputs=[source], outputs=[output], store=place / "own", wait_max_s=3.0) as step:
        if name == "script_database":
            step.write(output.name, step.read(source, pl.LazyFrame).with_columns(batch=batch))
        elif name == "script_query":
            with duckdb.connect(place / "project.duckdb") as engine:
                engine.execute(f"CREATE OR REPLACE VIEW people AS FROM '{place}/own/people.parquet'")
            step.write(output.name, comity.Query(f"SELECT *, {batch} AS batch FROM people"))
        else:
            step.write(output.name, step.read(source).assign(batch=batch))
