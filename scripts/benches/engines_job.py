"""The subprocess in which the `engines` benchmark measures one database engine at one table size.

It takes the arguments `ENGINE ROWS ROUNDS` and prints one line of JSON. The script itself keeps no rows in memory, so
its peak memory is that of the governed steps. DuckDB runs inside this process.
"""

# ruff: noqa: S608  # all statements are built from constants

from __future__ import annotations

import json
import logging
import os
import resource
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import comity
from comity.steps.engines.connections import connect_engine
from warehouses import Warehouse, create_warehouse, stop_all_engines

COLUMNS: Final = ("id", "email", "ward", "diagnosis", "note", "days", "cost", "admitted")
SOURCE: Final = """
create table {{s}}.visits as select cast(id as bigint) as id, concat('patient', id, '@mail.example') as email,
  concat('ward ', id % 40) as ward, concat('C', id * 7 % 900, '.', id % 10) as diagnosis,
  concat('seen by doctor ', id * 31 % 5003, ' in room ', id * 17 % 997) as note, cast(id * 13 % 30 as int) as days,
  cast((id * 7919 % 1000003) * 0.01 as decimal(12, 2)) as cost,
  date '2020-01-01' + cast(id * 11 % 2000 as int) as admitted
from {numbers}
"""
"""The statement that creates the source table. Every email address is unique."""


@dataclass(frozen=True)
class BaselineSql:
    """Handwritten SQL for one database engine, which is the baseline for governed writes.

    Attributes:
        numbers: A table expression that yields the numbers from 1 to `{rows}` in the column `id`.
        hmac: An expression for the hex HMAC-SHA256 of `email`, with placeholders for the two hex key blocks.
        hashed: An aggregate that computes one SHA-256 hash per row.
        replace: The statements that replace a table's rows. They run in one transaction.
        tidy: A statement that frees the space of old rows, so that every measurement starts from the same state.
    """

    numbers: str
    hmac: str
    hashed: str
    replace: Sequence[str] = ("delete from {table}", "insert into {table} {query}")
    tidy: str = ""
    settings: Sequence[str] = ()


BASELINE_SQL: Final = {
    "duckdb": BaselineSql(
        "range(1, {rows} + 1) as numbers (id)",
        "sha256(unhex('{outer}') || unhex(sha256(unhex('{inner}') || encode(email))))",
        "max(sha256(concat_ws('|', {columns})))",
        tidy="checkpoint",
        settings=["set memory_limit = '1GB'"],
    ),
    "postgresql": BaselineSql(
        "generate_series(cast(1 as bigint), {rows}) as numbers (id)",
        r"encode(sha256('\x{outer}'::bytea || sha256('\x{inner}'::bytea || convert_to(email, 'UTF8'))), 'hex')",
        "max(get_byte(sha256(convert_to(row({columns})::text, 'UTF8')), 0))",
        tidy="vacuum analyze {table}",
        settings=["alter system set autovacuum = off", "select pg_reload_conf()"],
    ),
    "spark": BaselineSql(
        "range(1, {rows} + 1)",
        "sha2(concat(X'{outer}', unhex(sha2(concat(X'{inner}', encode(email, 'UTF-8')), 256))), 256)",
        "max(sha2(concat_ws('|', {columns}), 256))",
        replace=["insert overwrite table {table} {query}"],
    ),
}


def build_select_lists(hand: BaselineSql) -> dict[str, dict[str, str]]:
    """Return each output table's column expressions, with the policy's restrictions written directly in SQL."""
    key = os.urandom(32).ljust(64, b"\0")
    inner, outer = (bytes(byte ^ pad for byte in key).hex() for pad in (0x36, 0x5C))
    all_columns = {name: name for name in COLUMNS}
    return {
        "plain": all_columns,
        "withheld": {name: name for name in COLUMNS if name != "email"},
        "pseudonyms": all_columns
        | {"email": f"concat('p_', left({hand.hmac.format(inner=inner, outer=outer)}, 32))"},
    }


def build_select_query(columns: Mapping[str, str]) -> str:
    return f"select {', '.join(f'{value} as {name}' for name, value in columns.items())} from {{s}}.visits"


def run_outside_transaction(warehouse: Warehouse, statement: str) -> None:
    """Run a SQL statement in the warehouse without a surrounding transaction."""
    with connect_engine(warehouse.connection, "the benchmark") as engine:
        if warehouse.dialect == "postgresql":
            engine.connection.autocommit = True
        engine.run(statement.replace("{s}", warehouse.schema))


def run_governed_query(warehouse: Warehouse, asset: str, table: str, rest: str = "") -> None:
    """Run a governed step that writes a query's result. It has no inputs, so nothing is verified beforehand."""
    output = comity.Asset(asset, table=warehouse.table(table))
    with comity.step(outputs=[output], purpose="study") as step:
        step.write(asset, warehouse.query(f"select * from {{s}}.visits {rest}"))


def run_governed_dataframe_write(warehouse: Warehouse, name: str, folder: str) -> None:
    """Run a governed step that saves a Spark DataFrame as Parquet files."""
    spark = warehouse.connection()
    asset = f"{name}/frame"
    load = partial(spark.read.parquet, folder)
    output = comity.Asset(asset, load=load, save=lambda frame: frame.write.mode("overwrite").parquet(folder))
    with comity.step(outputs=[output], purpose="study") as step:
        step.write(asset, spark.table(f"{warehouse.schema}.visits"))


def prepare_writes(warehouse: Warehouse, rows: int) -> dict[str, Callable[[], object]]:
    """Create and fill the tables, and return the writes to measure, keyed by names that start with the table's."""
    baseline = BASELINE_SQL[warehouse.dialect]
    writes = dict[str, Callable[[], object]]()
    for setting in baseline.settings:
        run_outside_transaction(warehouse, setting)
    warehouse.run(SOURCE.format(numbers=baseline.numbers.format(rows=rows)))
    if baseline.tidy:
        run_outside_transaction(warehouse, baseline.tidy.format(table="{s}.visits"))
    for name, columns in build_select_lists(baseline).items():
        table = f"{{s}}.{name}"
        query = build_select_query(columns)
        warehouse.run(f"create table {table} as {query}")
        replace = [statement.format(table=table, query=query) for statement in baseline.replace]
        if name == "plain":
            writes[name] = partial(warehouse.run, *replace)
            continue
        hashed = f"select {baseline.hashed.format(columns=', '.join(columns))} from {table}"
        writes[f"{name} floor"] = partial(warehouse.run, *replace, hashed)
        writes[name] = partial(run_governed_query, warehouse, f"{name}/all", name)
        if warehouse.dialect == "spark":
            folder = f"{warehouse.connection().conf.get('spark.sql.warehouse.dir')}/{name}"
            writes[f"{name} frame"] = partial(run_governed_dataframe_write, warehouse, name, folder)
        # The first step imports packages, so run it before timing. Its result confirms that the rule is enforced.
        run_governed_query(warehouse, f"{name}/first", f"{name}_first", "limit 3")
        assert warehouse.columns(f"{name}_first") == list(columns)
        assert "@" not in str(warehouse.rows(f"{name}_first"))
    return writes


def measure(dialect: str, rows: int, rounds: int) -> dict[str, list[float]]:
    warehouse = create_warehouse(dialect)
    cleanup_sql = BASELINE_SQL[dialect].tidy
    times = dict[str, list[float]]()
    writes = prepare_writes(warehouse, rows)
    for number in range(rounds):
        # Reverse the order in every other round, so that no write always follows the same write.
        for name in sorted(writes, reverse=number % 2 == 1):
            if cleanup_sql:
                run_outside_transaction(warehouse, cleanup_sql.format(table=f"{{s}}.{name.split()[0]}"))
            began = time.perf_counter()
            writes[name]()
            times.setdefault(name, []).append(elapsed_s := time.perf_counter() - began)
            print(
                f"  {dialect}, {rows:,} rows, {number + 1} of {rounds}: {name} {elapsed_s:.2f} s",
                file=sys.stderr,
            )
    return times


def read_peak_memory_bytes() -> int:
    """Return this process's peak resident memory.

    On Linux, the value is read from /proc, because `getrusage` would also count the parent process.
    """
    if sys.platform == "linux":
        return 1024 * int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def main() -> None:
    logging.getLogger("comity").setLevel(logging.ERROR)
    os.environ["COMITY_TEST_JAVA"] = "-XX:+UseSerialGC"
    try:
        times = measure(sys.argv[1], *map(int, sys.argv[2:]))
    finally:
        stop_all_engines()
    print(json.dumps({"times": times, "peak_mb": round(read_peak_memory_bytes() / 1e6)}))


if __name__ == "__main__":
    main()
