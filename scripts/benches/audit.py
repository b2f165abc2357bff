"""Measure time and memory of `comity audit` over many decisions in the store of one node.

Four organizations have a node each. The decisions are written directly into the store of the first one. There are
two floors: a process that hashes, decodes, and writes out every record, and the time in which SQLite copies the store.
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
from benches.figures import build_metric, describe_machine, format_metrics
from benches.grow import DECISION_TIMEOUT_S, run_small_step
from benches.past import add_past_decisions, get_store_path
from comity.node.client import NodeClient
from comity.node.store.snapshot import write_store_snapshot
from in_process_nodes import create_short_temp_dir


def read_children_cpu_s() -> float:
    times = os.times()
    return times.children_user + times.children_system


def measure_audit_command(home: Path, out: Path, rows: int) -> tuple[float, float, float]:
    """Run `comity audit`, and return its elapsed seconds, its CPU seconds, and its peak memory in MB."""
    argv = [Path(sys.executable).with_name("comity"), "audit", "--purpose", "survival_study", "--json"]
    cpu_before = read_children_cpu_s()
    began = time.perf_counter()
    with subprocess.Popen([*argv, "--home", home, "--out", out], stdout=subprocess.PIPE) as process:
        peak_kb, status = 0, Path(f"/proc/{process.pid}/status")
        # Poll /proc, because the peak that the kernel reports at exit includes this process's memory from before the
        # command started.
        while True:
            match = re.search(r"VmHWM:\s*(\d+)", status.read_text())
            peak_kb = int(match[1]) if match else peak_kb
            with suppress(subprocess.TimeoutExpired):
                summary = json.loads(process.communicate(timeout=0.05)[0])
                break
    elapsed_s = time.perf_counter() - began
    if (summary.get("rows"), summary.get("rows_unproved"), summary.get("complete")) != (rows, 0, True):
        raise SystemExit(f"the report is not whole: {summary}")
    shutil.rmtree(out)
    return elapsed_s, read_children_cpu_s() - cpu_before, peak_kb * 1024 / 1e6


def measure_baseline_report(store: Path, out: Path) -> float:
    """Run `audit_baseline.py`, and return its CPU seconds."""
    cpu_before = read_children_cpu_s()
    subprocess.run(
        [sys.executable, "-P", Path(__file__).with_name("audit_baseline.py"), store, out], check=True
    )
    shutil.rmtree(out)
    return read_children_cpu_s() - cpu_before


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench audit", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--rounds", type=int, default=3, help="reports that are measured")
    parser.add_argument("--size", type=int, default=100_000, help="decisions")
    options = parser.parse_args()
    load = os.getloadavg()[0]
    samples: dict[str, list[float]] = {
        "audit": [],
        "audit_cpu": [],
        "audit_mb": [],
        "baseline_cpu": [],
        "copy": [],
        "copy_cpu": [],
    }
    with create_short_temp_dir() as folder:
        coalition = Coalition(folder)
        try:
            coalition.start()
            home = coalition.homes[0]
            coalition.issue_automation_credential(home)
            run_small_step(
                NodeClient.from_directory(home.path, timeout_s=DECISION_TIMEOUT_S), "plain/model", "model"
            )
            coalition.stop(0)
            add_past_decisions(coalition.homes, 0, options.size - 1)
            coalition.restart_and_wait_until_voting(0)
            for _ in range(options.rounds):
                cpu_before = time.process_time()
                began = time.perf_counter()
                write_store_snapshot(get_store_path(home), folder / "copy")
                samples["copy"].append(time.perf_counter() - began)
                samples["copy_cpu"].append(time.process_time() - cpu_before)
                (folder / "copy").unlink()
                samples["baseline_cpu"].append(
                    measure_baseline_report(get_store_path(home), folder / "baseline")
                )
                seconds, cpu_s, mb = measure_audit_command(home.path, folder / "report", options.size)
                samples["audit"].append(seconds)
                samples["audit_cpu"].append(cpu_s)
                samples["audit_mb"].append(mb)
        finally:
            coalition.close()
    machine_info = describe_machine(load, options.rounds, samples)
    medians = {name: values[1] for name, values in machine_info["spread"].items()}
    metrics = [
        build_metric("audit", medians["audit"], "s", medians["copy"]),
        build_metric("audit_cpu", medians["audit_cpu"], "s", medians["copy_cpu"]),
        build_metric("audit_cpu_same_job", medians["audit_cpu"], "s", medians["baseline_cpu"]),
        build_metric("audit_mb", medians["audit_mb"], "MB", None),
    ]
    if not options.json:
        print(format_metrics(metrics))
    print(json.dumps({"bench": "audit", "machine": machine_info, "figures": metrics}))


if __name__ == "__main__":
    main()
