"""Measure the cost of a pseudonym for each distinct text. The floor is one SHA-256 of each text, in Python."""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import time

import pyarrow as pa

from benches.figures import figure, lines, machine
from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.permit_values import PermitValues
from comity.steps.enforcement.restriction import restrict_table


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench values", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--rounds", type=int, default=7, help="how often each is measured, by turns")
    parser.add_argument("--texts", type=int, default=1_000_000, help="distinct texts")
    options = parser.parse_args()
    load = os.getloadavg()[0]
    texts = [b"patient-%d" % number for number in range(options.texts)]
    table = pa.table({"id": pa.array(texts).cast(pa.string())})
    terms, values = [CodedReason("pseudonym", {"columns": "id"})], PermitValues({"own": os.urandom(32)})
    permitted = PermittedOutput(
        "t", "", "restrict", ["id"], all_columns=True, obligations=terms, values=values
    )
    works = {
        "pseudonym": lambda: restrict_table(table, permitted),
        "sha256": lambda: [hashlib.sha256(text).digest() for text in texts],
    }
    taken: dict[str, list[float]] = {name: [] for name in works}
    for _ in range(options.rounds):
        for name, work in works.items():
            began = time.perf_counter()
            work()
            taken[name].append(1e6 * (time.perf_counter() - began) / options.texts)
    described = machine(load, options.rounds, taken)
    figures = [
        figure("pseudonym", described["spread"]["pseudonym"][1], "us", described["spread"]["sha256"][1])
    ]
    if not options.json:
        print(lines(figures))
    print(json.dumps({"bench": "values", "machine": described, "figures": figures}))


if __name__ == "__main__":
    main()
