"""Loads a scenario's tables into a SQL engine, and has Comity publish them with a query."""

from __future__ import annotations

import importlib
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing
from datetime import timedelta
from typing import Any

import pyarrow as pa

import comity
from fidelity.frames import convert_from_arrow
from fidelity.stores import StepStore, Transfer
from fidelity.tables import COLUMNS, CONTROLS, LEVELS, RESTRICTIONS
from warehouse_clinic import open_step
from warehouses import Warehouse, create_warehouse

_COMMON_TYPES = {
    **{name: "bigint" if data_type == pa.int64() else "text" for name, data_type in CONTROLS.items()},
    **dict.fromkeys(("words", "digits", "document"), "text"),
    "account": "bigint",
    "ratio": "double precision",
}
_EXACT_TYPES = {
    **_COMMON_TYPES,
    "amount": "decimal(38, 18)",
    "price": "decimal(9, 2)",
    "special": "double precision",
    "truth": "boolean",
    "day": "date",
    "moment": "timestamp",
    "distant": "timestamp",
    "clock": "time",
}
SQL_TYPES = {
    "sqlite": _COMMON_TYPES,
    # The emulator converts timestamps to nanoseconds.
    "snowflake": {name: kind for name, kind in _EXACT_TYPES.items() if name != "distant"},
    "postgresql": {
        **_EXACT_TYPES,
        "amount": "numeric",
        "small": "smallint",
        "single": "real",
        "raw": "bytea",
        "zoned": "timestamptz",
        "wait": "interval",
        "level": "{s}.levels",
        "numbers": "bigint[]",
    },
}
"""The columns that are loaded with SQL literals, and their types. DuckDB and Spark load Arrow tables instead."""


def _format_literal(value: Any) -> str:
    if value is None:
        return "null"
    if isinstance(value, bytes):
        value = f"\\x{value.hex()}"
    elif isinstance(value, list):
        value = "{" + ",".join("null" if item is None else str(item) for item in value) + "}"
    elif isinstance(value, timedelta):
        value = f"{value.total_seconds()} seconds"
    return "'" + str(value).replace("'", "''") + "'"


def load_table(warehouse: Warehouse, name: str, table: pa.Table) -> None:
    """Create a table in the warehouse's schema, without Comity."""
    if warehouse.dialect == "spark":
        types = importlib.import_module("pyspark.sql.pandas.types")
        schema = types.from_arrow_schema(table.schema, prefer_timestamp_ntz=True)
        warehouse.connection().createDataFrame(table, schema).write.saveAsTable(f"{warehouse.schema}.{name}")
    elif warehouse.dialect == "duckdb":
        with warehouse.connection() as cursor:
            convert_from_arrow(table, "relation", cursor).create(f"{warehouse.schema}.{name}")
    else:
        types = SQL_TYPES[warehouse.dialect]
        columns = ", ".join(f"{column} {types.get(column, 'text')}" for column in table.column_names)
        rows = ", ".join(f"({', '.join(map(_format_literal, row.values()))})" for row in table.to_pylist())
        rows = rows.replace("\\", "\\\\") if warehouse.dialect == "snowflake" else rows
        warehouse.run(f"create table {{s}}.{name} ({columns})")
        if rows:
            warehouse.run(f"insert into {{s}}.{name} values {rows}")


def compare_in_engine(
    warehouse: Warehouse,
    source: str,
    target: str,
    restriction_name: str,
    ids: list[int],
    retyped_columns: Sequence[str],
) -> Iterator[str]:
    """Compare the rows with the given IDs in `source` with all rows of `target`, in the engine's own text form."""
    restriction = RESTRICTIONS[restriction_name]
    names = [name for name in warehouse.columns(source) if name.lower() not in restriction.dropped]
    if warehouse.columns(target) != names:
        yield f"the columns are {warehouse.columns(target)} instead of {names}"
        return
    names = [name for name in names if name.lower() not in restriction.replaced]
    typeof_function = "pg_typeof" if warehouse.dialect == "postgresql" else "typeof"
    text = "string" if warehouse.dialect == "spark" else "text"
    cells = [f"cast({name} as {text})" for name in names]
    typed = (
        [] if warehouse.dialect == "snowflake" else [name for name in names if name not in retyped_columns]
    )
    cells += [f"cast({typeof_function}({name}) as {text})" for name in typed]
    query = f"select {', '.join(cells)} from {{s}}.{{table}} order by id"
    actual_rows = warehouse.run(query.replace("{table}", target))
    expected_rows = [row for row in warehouse.run(query.replace("{table}", source)) if int(row[0]) in ids]
    if len(actual_rows) != len(expected_rows):
        yield f"there are {len(actual_rows)} rows instead of {len(expected_rows)}"
        return
    for actual_row, expected_row in zip(actual_rows, expected_rows, strict=True):
        for name, actual_value, expected_value in zip(
            [*names, *typed], actual_row, expected_row, strict=True
        ):
            if actual_value != expected_value:
                yield f"{name} has {actual_value!r} instead of {expected_value!r}"


class EngineStore(StepStore):
    """A table for each partition, which a `comity.Query` fills."""

    writers = ("query",)
    readers = ("pandas", "arrow", "polars", "relation", "batches")
    is_partitioned = False
    keeps_row_order = False

    def __init__(self, dialect: str, **attributes: Any) -> None:
        self.dialect = dialect
        if dialect in SQL_TYPES:
            self.unsupported = [name for name in COLUMNS if name not in SQL_TYPES[dialect]]
        vars(self).update(attributes)

    def _create_warehouse(self, transfer: Transfer) -> Warehouse:
        if self.dialect == "sqlite":
            path = transfer.folder / f"{transfer.number}.sqlite"
            return Warehouse("sqlite", lambda: closing(sqlite3.connect(path)), "main")
        warehouse = create_warehouse(self.dialect)
        if self.dialect == "postgresql":
            warehouse.run(f"create type {{s}}.levels as enum ({', '.join(map(_format_literal, LEVELS))})")
        return warehouse

    def locate(self, transfer: Transfer, _: str) -> dict[str, Any]:
        return {"table": self.warehouse.table("published")}

    def write(self, transfer: Transfer) -> None:
        self.warehouse = self._create_warehouse(transfer)
        load_table(self.warehouse, "given", transfer.tables[""])
        output = comity.Asset(transfer.asset, **self.locate(transfer, ""))
        # The first write creates the table, and the second replaces its rows.
        for _ in range(1 + transfer.number % 2):
            with open_step(transfer.site.node, outputs=[output]) as step:
                step.write(transfer.asset, self.warehouse.query("select * from {s}.given"))

    def find_stored_differences(self, transfer: Transfer, retyped_columns: Sequence[str]) -> Iterator[str]:
        table = transfer.tables[""]
        ids = [
            table["id"][row].as_py() for row in RESTRICTIONS[transfer.restriction].list_allowed_rows(table)
        ]
        return compare_in_engine(
            self.warehouse, "given", "published", transfer.restriction, ids, retyped_columns
        )


ENGINES = {
    "duckdb_engine": EngineStore("duckdb", unsupported=("rank", "color")),
    "postgresql": EngineStore("postgresql"),
    "sqlite": EngineStore("sqlite", restrictions=("none",)),
    "snowflake": EngineStore("snowflake"),
    "spark": EngineStore(
        "spark", unsupported=("unsigned", "seconds", "nanos", "clock", "level", "levels", "rank", "color")
    ),
}
