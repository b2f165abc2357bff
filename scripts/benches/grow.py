"""Measure how time and memory of a node grow with the number of its past decisions. They should not.

Four organizations have a node each. Past decisions are written directly into the store of the first one, which is then
started again. The floor of each figure is the figure with the fewest past decisions.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from pathlib import Path
from typing import Any, Final

from benches.bridge import Coalition
from benches.figures import build_metric, describe_machine, format_metrics
from benches.past import add_past_decisions, get_store_path
from comity.node.client import NodeClient, OutputSpec, StepMeasurement, StepRequest
from comity.protocol.serialization.identifiers import sha256
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.storage.interfaces import AssetPartition, MeasuredVersion
from in_process_nodes import create_short_temp_dir

DIGEST: Final = sha256(b"code").hex()
CONTEXT: Final = StepMeasurement("cpython", "linux", DIGEST, 3, DIGEST, 1)
DECISION_TIMEOUT_S: Final = 300.0
STARTS: Final = 7
WARMUP_DECISIONS: Final = 20
IDLE_CPU_SHARE: Final = 0.1
"""An idle node uses less than this fraction of one CPU core."""
POLL_INTERVAL_S: Final = 3.0
UNITS: Final = {
    "start": "s",
    "start_cpu": "s",
    "start_mb": "MB",
    "decision": "ms",
    "decision_cpu": "ms",
    "mb": "MB",
}


def read_process_cpu_s(pid: int) -> float:
    """Return the CPU seconds that the process with ID `pid` has used."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def read_process_memory_mb(pid: int) -> float:
    """Return the current resident memory, in MB, of the process with ID `pid`."""
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") / 1e6


def run_small_step(client: NodeClient, asset: str, run: str, columns: tuple[str, ...] = ()) -> None:
    """Get a permit for one small step, and record the materialization of its output."""
    outputs = [OutputSpec(asset, columns=list(columns) or None, media_type="text/csv")]
    request = StepRequest(
        *("dagster", run, "step", "bench", DIGEST, outputs),
        purpose="survival_study",
        context=CONTEXT,
        wait_s=DECISION_TIMEOUT_S,
    )
    response = client.submit_step(request)
    if not response.permit:
        raise SystemExit(f"not permitted: {response.causes}")
    lifecycle = StepLifecycle(RetryingClient(client, DECISION_TIMEOUT_S), request, response)
    lifecycle.start(
        response.outputs, input_kinds=lifecycle.classify_inputs(unread="unhashed"), has_read=False
    )
    lifecycle.record_existing_data(
        {AssetPartition((asset,)): MeasuredVersion(DIGEST, 1, "text/csv", 1, columns)}
    )


def measure_startup_and_decisions(coalition: Coalition, size: int, rounds: int) -> dict[str, list[float]]:
    """Restart the first node several times and then run steps on it, measuring time, CPU use, and memory."""
    samples: dict[str, list[float]] = {"start": [], "start_cpu": [], "start_mb": []}
    for _ in range(STARTS):
        samples["start"].append(coalition.restart_node(0))
        samples["start_cpu"].append(read_process_cpu_s(coalition.pids[0]))
        samples["start_mb"].append(read_process_memory_mb(coalition.pids[0]))
    coalition.restart_and_wait_until_voting(0)
    client = NodeClient.from_directory(coalition.homes[0].path, timeout_s=DECISION_TIMEOUT_S)
    pid = coalition.pids[0]
    wait_until_idle(coalition)
    for number in range(WARMUP_DECISIONS):
        run_small_step(client, f"plain/grown-{number}", f"warm-{size}-{number}")
    before = read_process_cpu_s(pid)
    samples["decision"] = []
    for number in range(rounds):
        began = time.perf_counter()
        run_small_step(client, f"plain/grown-{number}", f"run-{size}-{number}")
        samples["decision"].append(1000 * (time.perf_counter() - began))
    samples["decision_cpu"] = [1000 * (read_process_cpu_s(pid) - before) / rounds]
    samples["mb"] = [read_process_memory_mb(pid)]
    return samples


def wait_until_idle(coalition: Coalition) -> None:
    """Wait until the CPU use of every node has dropped to its idle level."""
    busy = True
    while busy:
        before = [read_process_cpu_s(pid) for pid in coalition.pids]
        time.sleep(POLL_INTERVAL_S)
        busy = any(
            read_process_cpu_s(pid) - cpu > IDLE_CPU_SHARE * POLL_INTERVAL_S
            for pid, cpu in zip(coalition.pids, before, strict=True)
        )


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench grow", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--rounds", type=int, default=200, help="decisions that are measured at each size")
    parser.add_argument(
        "--sizes", nargs="+", type=int, default=[1_000, 10_000, 100_000], help="past decisions"
    )
    options = parser.parse_args()
    load = os.getloadavg()[0]
    samples: dict[str, list[float]] = {}
    store_bytes: dict[int, int] = {}
    with create_short_temp_dir() as folder:
        coalition = Coalition(folder)
        try:
            coalition.start()
            coalition.issue_automation_credential(coalition.homes[0])
            client = NodeClient.from_directory(coalition.homes[0].path, timeout_s=DECISION_TIMEOUT_S)
            run_small_step(client, "plain/model", "model")
            written = 0
            for size in sorted(options.sizes):
                print(f"  {size} past decisions", file=sys.stderr, flush=True)
                coalition.stop(0)
                add_past_decisions(coalition.homes, written, size)
                written = size
                store_bytes[size] = get_store_path(coalition.homes[0]).stat().st_size
                for name, values in measure_startup_and_decisions(coalition, size, options.rounds).items():
                    samples[f"{name}_{size}"] = values
        finally:
            coalition.close()
    machine_info: dict[str, Any] = describe_machine(load, options.rounds, samples) | {
        "store_bytes": store_bytes
    }
    first = min(options.sizes)
    spread = machine_info["spread"]
    metrics = [
        build_metric(f"{name}_{size}", spread[f"{name}_{size}"][1], unit, spread[f"{name}_{first}"][1])
        for name, unit in UNITS.items()
        for size in sorted(options.sizes)
    ]
    if not options.json:
        print(format_metrics(metrics))
    print(json.dumps({"bench": "grow", "machine": machine_info, "figures": metrics}))


if __name__ == "__main__":
    main()
