"""Starts a DuckDB test warehouse in a temporary file."""

import importlib
import tempfile
from contextlib import contextmanager

from warehouses import Warehouse


@contextmanager
def started():
    duckdb = importlib.import_module("duckdb")
    with tempfile.TemporaryDirectory() as folder, duckdb.connect(f"{folder}/warehouse.duckdb") as connection:
        yield Warehouse("duckdb", connection.cursor)
