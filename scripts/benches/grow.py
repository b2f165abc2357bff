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
from benches.figures import figure, lines, machine
from benches.past import add_past, store_of
from comity.node.client import NodeClient, OutputSpec, StepMeasurement, StepRequest
from comity.protocol.serialization.identifiers import sha256
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.storage.interfaces import AssetPartition, MeasuredVersion
from houses import short_folder

DIGEST: Final = sha256(b"code").hex()
CONTEXT: Final = StepMeasurement("cpython", "linux", DIGEST, 3, DIGEST, 1)
DECIDED_S: Final = 300.0
STARTS: Final = 7
WARM: Final = 20
IDLE: Final = 0.1
"""A node that waits for work takes less than this part of a processor."""
LOOK_S: Final = 3.0
UNITS: Final = {
    "start": "s",
    "start_cpu": "s",
    "start_mb": "MB",
    "decision": "ms",
    "decision_cpu": "ms",
    "mb": "MB",
}


def process_cpu_s(pid: int) -> float:
    """CPU seconds that another process has used."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def process_mb(pid: int) -> float:
    """The memory that another process has now."""
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") / 1e6


def decide_and_make(client: NodeClient, asset: str, run: str) -> None:
    """Have one small step decided, and record its version."""
    outputs = [OutputSpec(asset, media_type="text/csv")]
    form = StepRequest(
        *("dagster", run, "step", "bench", DIGEST, outputs),
        purpose="survival_study",
        context=CONTEXT,
        wait_s=DECIDED_S,
    )
    answer = client.submit_step(form)
    if answer.outcome != "execute":
        raise SystemExit(f"not permitted: {answer.causes}")
    course = StepLifecycle(RetryingClient(client, DECIDED_S), form, answer)
    course.start(answer.outputs, has_read=False)
    course.record_existing_data({AssetPartition((asset,)): MeasuredVersion(DIGEST, 1, "text/csv", 1, ())})


def measure(coalition: Coalition, size: int, rounds: int) -> dict[str, list[float]]:
    """Start the first node again, and let it decide."""
    taken: dict[str, list[float]] = {"start": [], "start_cpu": [], "start_mb": []}
    for _ in range(STARTS):
        taken["start"].append(coalition.start_again(0))
        taken["start_cpu"].append(process_cpu_s(coalition.pids[0]))
        taken["start_mb"].append(process_mb(coalition.pids[0]))
    coalition.restart(0)
    client, pid = NodeClient.from_directory(coalition.homes[0].path, timeout_s=DECIDED_S), coalition.pids[0]
    until_idle(coalition)
    for number in range(WARM):
        decide_and_make(client, f"plain/grown-{number}", f"warm-{size}-{number}")
    before, taken["decision"] = process_cpu_s(pid), []
    for number in range(rounds):
        began = time.perf_counter()
        decide_and_make(client, f"plain/grown-{number}", f"run-{size}-{number}")
        taken["decision"].append(1000 * (time.perf_counter() - began))
    taken["decision_cpu"] = [1000 * (process_cpu_s(pid) - before) / rounds]
    taken["mb"] = [process_mb(pid)]
    return taken


def until_idle(coalition: Coalition) -> None:
    """Wait until no node is busy any more."""
    busy = True
    while busy:
        before = [process_cpu_s(pid) for pid in coalition.pids]
        time.sleep(LOOK_S)
        busy = any(
            process_cpu_s(pid) - cpu > IDLE * LOOK_S for pid, cpu in zip(coalition.pids, before, strict=True)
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
    taken: dict[str, list[float]] = {}
    bytes_of: dict[int, int] = {}
    with short_folder() as place:
        coalition = Coalition(place)
        try:
            coalition.start()
            coalition.equip(coalition.homes[0])
            client = NodeClient.from_directory(coalition.homes[0].path, timeout_s=DECIDED_S)
            decide_and_make(client, "plain/model", "model")
            written = 0
            for size in sorted(options.sizes):
                print(f"  {size} past decisions", file=sys.stderr, flush=True)
                coalition.stop(0)
                add_past(coalition.homes, written, size)
                written = size
                bytes_of[size] = store_of(coalition.homes[0]).stat().st_size
                for name, values in measure(coalition, size, options.rounds).items():
                    taken[f"{name}_{size}"] = values
        finally:
            coalition.close()
    described: dict[str, Any] = machine(load, options.rounds, taken) | {"store_bytes": bytes_of}
    first, spread = min(options.sizes), described["spread"]
    figures = [
        figure(f"{name}_{size}", spread[f"{name}_{size}"][1], unit, spread[f"{name}_{first}"][1])
        for name, unit in UNITS.items()
        for size in sorted(options.sizes)
    ]
    if not options.json:
        print(lines(figures))
    print(json.dumps({"bench": "grow", "machine": described, "figures": figures}))


if __name__ == "__main__":
    main()
