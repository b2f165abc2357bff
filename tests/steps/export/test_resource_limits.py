"""Tests that a small export imports few modules, and that the work for each column doesn't grow with their number."""

import subprocess
import sys
import time
from pathlib import Path

import pyarrow as pa
import pytest

from comity.node.client import PermittedOutput
from comity.node.client.export_schemas import ExportTerms
from comity.steps.enforcement.export_checks import ExportPiiScanner
from comity.steps.export import mistakes

pytestmark = pytest.mark.slow

NOT_NEEDED = {"cedarpy", "duckdb", "sqlglot", "comity.attestation", "comity.node.cli.running.export_feeds"}
PROGRAM = """
import atexit, pathlib, sys
from comity.node.cli import main

atexit.register(lambda: pathlib.Path("modules.txt").write_text(" ".join(sys.modules)))
main()
"""
COLUMNS = 3_000
CHECKS_CPU_S_MAX = 2.0
"""The checks take a tenth of this for `COLUMNS` columns. Any one of them exceeds it if it is quadratic."""


def test_single_export_imports_no_policy_engine_or_feed_job(shop):
    shop.start()
    arguments = ["export", "exports/vendor", "--from", "customers.csv", "--to", "vendor.csv"]
    subprocess.run([sys.executable, "-c", PROGRAM, *arguments, "--home", str(shop.node.home)], check=True)
    assert NOT_NEEDED.intersection(Path("modules.txt").read_text().split()) == set()


def test_checks_of_many_columns_take_linear_time():
    names = [f"c{number}" for number in range(COLUMNS)]
    table = pa.table(dict.fromkeys(names, pa.array([1])))
    permitted = PermittedOutput(
        "shop.example/exports/vendor", "", "restrict", names, False, export=ExportTerms("listed")
    )
    scanner = ExportPiiScanner(names, permitted)
    assert scanner.names == names

    started = time.thread_time()
    mistakes.require_csv_types(table.schema, permitted)
    mistakes.check_allowlisted_columns(names, permitted, allows_missing=False)
    scanner.add_batch(table)
    assert time.thread_time() - started < CHECKS_CPU_S_MAX
