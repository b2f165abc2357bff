"""Measure time and memory of `comity audit` over many decisions in the store of one node.

Four organizations have a node each. The decisions are written directly into the store of the first one. The floor is
the time in which SQLite copies that store.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from benches.bridge import Coalition
from benches.figures import figure, lines, machine
from benches.grow import DECIDED_S, decide_and_make
from benches.past import add_past, store_of
from comity.node.client import NodeClient
from comity.node.store.snapshot import write_store_snapshot
from houses import short_folder


def audit(home: Path, out: Path, rows: int) -> tuple[float, float]:
    """The seconds and the largest memory of the whole command."""
    words = [Path(sys.executable).with_name("comity"), "audit", "--purpose", "survival_study", "--json"]
    began = time.perf_counter()
    with subprocess.Popen([*words, "--home", home, "--out", out], stdout=subprocess.PIPE) as process:
        peak_kb, status = 0, Path(f"/proc/{process.pid}/status")
        # The figure that the kernel gives at the end includes the memory of this process, from before the start.
        while True:
            match = re.search(r"VmHWM:\s*(\d+)", status.read_text())
            peak_kb = int(match[1]) if match else peak_kb
            with suppress(subprocess.TimeoutExpired):
                summary = json.loads(process.communicate(timeout=0.05)[0])
                break
    taken = time.perf_counter() - began
    if (summary.get("rows"), summary.get("rows_unproved"), summary.get("complete")) != (rows, 0, True):
        raise SystemExit(f"the report is not whole: {summary}")
    shutil.rmtree(out)
    return taken, peak_kb * 1024 / 1e6


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench audit", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--rounds", type=int, default=3, help="reports that are measured")
    parser.add_argument("--size", type=int, default=100_000, help="decisions")
    options = parser.parse_args()
    load = os.getloadavg()[0]
    taken: dict[str, list[float]] = {"audit": [], "audit_mb": [], "copy": []}
    with short_folder() as place:
        coalition = Coalition(place)
        try:
            coalition.start()
            home = coalition.homes[0]
            coalition.equip(home)
            decide_and_make(NodeClient.from_directory(home.path, timeout_s=DECIDED_S), "plain/model", "model")
            coalition.stop(0)
            add_past(coalition.homes, 0, options.size - 1)
            coalition.restart(0)
            for _ in range(options.rounds):
                began = time.perf_counter()
                write_store_snapshot(store_of(home), place / "copy")
                taken["copy"].append(time.perf_counter() - began)
                (place / "copy").unlink()
                seconds, mb = audit(home.path, place / "report", options.size)
                taken["audit"].append(seconds)
                taken["audit_mb"].append(mb)
        finally:
            coalition.close()
    described = machine(load, options.rounds, taken)
    middle = {name: values[1] for name, values in described["spread"].items()}
    figures = [
        figure("audit", middle["audit"], "s", middle["copy"]),
        figure("audit_mb", middle["audit_mb"], "MB", None),
    ]
    if not options.json:
        print(lines(figures))
    print(json.dumps({"bench": "audit", "machine": described, "figures": figures}))


if __name__ == "__main__":
    main()
