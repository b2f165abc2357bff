"""Measure the CPU time of a pseudonym for each distinct text. The floor is one SHA-256 of each text, in Python."""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import time

import pyarrow as pa

from benches.figures import build_metric, describe_machine, format_metrics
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
    obligations = [CodedReason("pseudonym", {"columns": "id"})]
    values = PermitValues({"own": os.urandom(32)})
    permitted = PermittedOutput(
        "t", "", "restrict", ["id"], all_columns=True, obligations=obligations, values=values
    )
    workloads = {
        "pseudonym": lambda: restrict_table(table, permitted),
        "sha256": lambda: [hashlib.sha256(text).digest() for text in texts],
    }
    samples: dict[str, list[float]] = {name: [] for name in workloads}
    for _ in range(options.rounds):
        for name, work in workloads.items():
            began = time.process_time()
            work()
            samples[name].append(1e6 * (time.process_time() - began) / options.texts)
    machine_info = describe_machine(load, options.rounds, samples)
    metrics = [
        build_metric(
            "pseudonym", machine_info["spread"]["pseudonym"][1], "us", machine_info["spread"]["sha256"][1]
        )
    ]
    if not options.json:
        print(format_metrics(metrics))
    print(json.dumps({"bench": "values", "machine": machine_info, "figures": metrics}))


if __name__ == "__main__":
    main()
