"""Measure the search for copies: a whole process that reads a table into pandas, renames a column and writes it.

The floor is the same step on a table without classes. Both tables have four further columns.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time

from benches.figures import build_metric, describe_machine, format_metrics
from benches.home import create_single_member_coalition
from organizations import run_organizations
from study_coalitions import build_policy_toml

STEP = """
import sys, comity, numpy, pandas
home, store, source, rows = *sys.argv[1:4], int(sys.argv[4])
options = {"home": home, "store": store, "purpose": "study", "code_root": store}
if rows:
    numbers = numpy.random.default_rng(1).permutation(rows)
    table = {"email": [f"person{n}@mail.example" for n in numbers], "remark": [f"remark {n}" for n in numbers]}
    table |= {"ward": numpy.resize(["north", "south"], rows), "days": numbers % 400, "amount": numbers / 7}
    with comity.step(outputs=[source], **options) as step:
        step.write(source, pandas.DataFrame(table))
else:
    with comity.step(inputs=[source], outputs=["result"], **options) as step:
        table = step.read(source)
        step.write("result", table[table.days > 0].rename(columns={"email": "contact"}))
"""
ENTRIES = {
    "*/classed": 'open\ncolumn_classes = { personal = ["email"] }',
    "*/plain": "open",
    "*/result": "open",
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench copies", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--rounds", type=int, default=5, help="how often each is measured, by turns")
    parser.add_argument("--rows", type=int, default=1_000_000, help="the rows of the table")
    options = parser.parse_args()
    load = os.getloadavg()[0]
    samples = {"classed": list[float](), "plain": list[float]()}
    with run_organizations() as members:
        own, *partners = members.values()
        create_single_member_coalition(own, build_policy_toml(ENTRIES))
        for partner in partners:
            partner.kill()
        (store := own.home.parent / "store").mkdir()
        (store / "step.py").write_text(STEP)
        for rows in (options.rows, *[0] * options.rounds):
            for source, seconds in samples.items():
                began = time.perf_counter()
                arguments = (store / "step.py", own.home, store, source, rows)
                subprocess.run([sys.executable, *map(str, arguments)], check=True)
                seconds.extend([] if rows else [time.perf_counter() - began])
    machine_info = describe_machine(load, options.rounds, samples)
    metrics = [
        build_metric("process", machine_info["spread"]["classed"][1], "s", machine_info["spread"]["plain"][1])
    ]
    if not options.json:
        print(format_metrics(metrics))
    print(json.dumps({"bench": "copies", "machine": machine_info, "figures": metrics}))


if __name__ == "__main__":
    main()
