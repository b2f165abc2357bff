"""Measure the CPU time of a PII scan of one column, in memory and in DuckDB, for clean texts and many findings."""

from __future__ import annotations

import argparse
import json
import os
import time

import duckdb
import pyarrow as pa

from benches.figures import build_metric, describe_machine, format_metrics
from comity.steps.engines.adapters.duckdb import DuckDBEngine
from comity.steps.engines.contact_search import scan_rows_for_pii
from comity.steps.tables.contact_values import PiiScanner

PROSE = "'The parcel ' || n || ' came late, and the customer asked for a refund on 2024-05-17. '"
ORDER = "(4000000000000000 + hash(n) % 1000000000000000)"
COLUMNS = {
    "prose": PROSE,
    "uuids": "md5(n::text)::uuid::text",
    "hashes": "sha256(n::text)",
    "order_numbers": f"{ORDER}::text",
    "pictures": "'logo' || n || '@2x.png'",
    "addresses": "'person' || n || '@mail.example'",
    "telephones": "'+49 171 ' || (5000000 + n)",
    "ibans": "'DE89' || (370400440532013000 + 97 * n)",
    "prose_with_addresses": f"{PROSE} || 'p' || n || '@mail.example'",
    "prose_with_harmless": f"{PROSE} || 'help@shop.example'",
    "prose_with_orders": f"{PROSE} || {ORDER}",
}
HARMLESS = ["help@shop.example"]


def find_contacts_in_memory(column: pa.ChunkedArray) -> object:
    search = PiiScanner(HARMLESS)
    search.add(column)
    return search.count_findings()


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench contacts", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--rounds", type=int, default=5, help="how often each is measured, by turns")
    parser.add_argument("--rows", type=int, default=1_000_000, help="the rows of the column")
    options = parser.parse_args()
    load = os.getloadavg()[0]
    samples = dict[str, list[float]]()
    engine = DuckDBEngine(duckdb.connect())
    for name, text in COLUMNS.items():
        engine.run(f"create or replace table t as select {text} as c from range({options.rows}) r(n)")  # noqa: S608
        column = pa.table(engine.connection.table("t")).column(0)
        for _ in range(options.rounds):
            began = time.process_time()
            findings = find_contacts_in_memory(column)
            between = time.process_time()
            if (scan_rows_for_pii(engine, "t", ["c"], HARMLESS) or {}).get("c", {}) != findings:
                raise SystemExit(f"the findings in {name} differ")
            samples.setdefault(f"{name}.memory", []).append(between - began)
            samples.setdefault(f"{name}.duckdb", []).append(time.process_time() - between)
    machine_info = describe_machine(load, options.rounds, samples)
    metrics = [build_metric(name, spread[1], "s", None) for name, spread in machine_info["spread"].items()]
    if not options.json:
        print(format_metrics(metrics))
    print(json.dumps({"bench": "contacts", "machine": machine_info, "figures": metrics}))


if __name__ == "__main__":
    main()
