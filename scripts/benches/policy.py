"""Measure `comity policy publish` in a single-member coalition as its configuration versions accumulate.

The floor is the same command during the first versions. The command runs in this process, so its times exclude
Python's startup. CPU time includes the node's, which is read on Linux.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import time
from pathlib import Path
from typing import Final

from benches.agent import CLASSES, create_coalition
from benches.figures import build_metric, describe_machine, format_metrics, read_process_cpu_s
from in_process_nodes import create_short_temp_dir
from organizations import OrganizationProcess
from study_coalitions import build_policy_toml

ROUNDS: Final = 7
"""The number of consecutive versions that are measured at the start and at the end."""


def measure_publishing(member: OrganizationProcess, policy: Path, version: int) -> tuple[float, float]:
    """Publish a policy that differs from the active one, and return the elapsed and CPU seconds."""
    assert member.process is not None
    policy.write_text(build_policy_toml({"*/visits": f"health\n{CLASSES}", f"*/drafts{version}/**": "draft"}))
    cpu_before = time.process_time() + read_process_cpu_s(member.process.pid)
    began = time.perf_counter()
    result = member.run_command("policy", "publish", "--policy", policy, "--accept-loss")
    elapsed_s = time.perf_counter() - began
    if (result["epoch"], result["in_force"]) != (version, True):
        raise SystemExit(f"version {version} was not activated: {result}")
    return elapsed_s, time.process_time() + read_process_cpu_s(member.process.pid) - cpu_before


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench policy", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--versions", type=int, default=118, help="the number of versions to publish")
    options = parser.parse_args()
    if options.versions <= ROUNDS:
        parser.error(f"--versions must be more than {ROUNDS}")
    load = os.getloadavg()[0]
    with create_short_temp_dir() as folder:
        member = OrganizationProcess("clinic.example", folder / "clinic")
        try:
            create_coalition(member)
            versions = range(1, options.versions + 1)
            times = [measure_publishing(member, folder / "policy.toml", version) for version in versions]
        finally:
            member.kill()
    samples: dict[str, list[float]] = {}
    # The first version also imports the command's modules.
    for name, measured in (("first", times[1 : ROUNDS + 1]), ("last", times[-ROUNDS:])):
        samples[name] = [elapsed_s for elapsed_s, _ in measured]
        samples[f"{name}_cpu"] = [cpu_s for _, cpu_s in measured]
    medians = {name: statistics.median(values) for name, values in samples.items()}
    metrics = [
        build_metric("publish", medians["last"], "s", medians["first"]),
        build_metric("publish_cpu", medians["last_cpu"], "s", medians["first_cpu"]),
    ]
    if not options.json:
        print(format_metrics(metrics))
    machine_info = describe_machine(load, ROUNDS, samples)
    print(json.dumps({"bench": "policy", "machine": machine_info, "figures": metrics}))


if __name__ == "__main__":
    main()
