"""The subprocess in which the `engines` benchmark measures appends to Delta and Iceberg tables.

It takes the argument `ROUNDS` and prints one line of JSON. The same rows are appended alternately to a small and a
large table, with and without Comity. The permit withholds one column. Each governed table already has a materialization
record before the first measured append.
"""

from __future__ import annotations

import json
import logging
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

import comity
from benches.engines_job import COLUMNS
from lake_clinic import LakeTable

APPENDED_ROWS: Final = 10_000
SIZES: Final = {"small": 20_000, "large": 2_000_000}
FILE_ROWS: Final = 250_000
"""The maximum number of rows per file in the prefilled tables."""


def generate_rows(count: int) -> pa.Table:
    """Generate a table of `count` rows in which no value repeats."""
    numbers = pc.random(count)
    return pa.table({name: pc.multiply(numbers, at).cast(pa.string()) for at, name in enumerate(COLUMNS, 1)})


def run_governed_append(stored: LakeTable, table: pa.Table) -> None:
    output = comity.Asset(stored.asset, load=stored.load, save=stored.write)
    with comity.step(outputs=[output], purpose="study") as step:
        step.write(stored.asset, table)


def main(rounds: int) -> None:
    logging.getLogger("comity").setLevel(logging.ERROR)
    new = generate_rows(APPENDED_ROWS)
    old = generate_rows(FILE_ROWS)
    old = old.set_column(COLUMNS.index("email"), "email", pa.nulls(FILE_ROWS, pa.string()))
    appends: dict[str, Callable[[], None]] = {}
    with tempfile.TemporaryDirectory() as folder:
        for table_format, size in (
            (table_format, size) for table_format in ("delta", "iceberg") for size in SIZES
        ):
            governed_table, plain_table = (
                LakeTable(table_format, Path(folder), f"withheld/{table_format}_{size}{suffix}")
                for suffix in ("", "_plain")
            )
            for first in range(0, SIZES[size], FILE_ROWS):
                for stored in (governed_table, plain_table):
                    stored.write(old.slice(0, SIZES[size] - first))
            run_governed_append(governed_table, new)
            appends[f"{table_format} {size}"] = partial(run_governed_append, governed_table, new)
            appends[f"{table_format} {size} plain"] = partial(plain_table.write, new)
        times: dict[str, list[float]] = {name: [] for name in appends}
        for name in list(appends) * rounds:
            began = time.perf_counter()
            appends[name]()
            times[name].append(time.perf_counter() - began)
    print(json.dumps({"times": times}))


if __name__ == "__main__":
    main(int(sys.argv[1]))
