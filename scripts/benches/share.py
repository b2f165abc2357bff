"""Measure tables that travel from node to node. Each node and each step is a process.

The floors are a bare libp2p stream, plain TLS, a decision on an idle link, and a shared folder.
A proxy adds the round trip of 50 ms. So the figures have the windows of libp2p, and not those of TCP.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import re
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from agents import update_node_config
from benches.figures import build_metric, describe_machine, format_metrics, read_process_cpu_s
from benches.share_checks import BASELINES, measure_checks
from benches.share_links import start_delay_proxy
from node_processes import ProcessMember, run_process_studies
from ports import find_free_ports
from study_coalitions import INSTITUTE, NORTH, SOUTH, build_policy_toml

STEP: Final = """
import json, sys, time, comity, numpy, pyarrow
home, asset, megabytes, partitions, exchange = *sys.argv[1:3], float(sys.argv[3]), int(sys.argv[4]), sys.argv[5]
assets = [comity.Asset(asset, partition=key) for key in [f"p{number}" for number in range(partitions)] or [""]]
store = comity.Files(f"{home}-data", exchange=exchange, publish=["folder"] if exchange else [], versions=0,
                     partner_bytes_max=4_000_000_000)
options = {"home": home, "store": store, "code_root": sys.path[0], "wait_max_s": 600}
if "/" in asset:
    with comity.step(inputs=assets, outputs=["pooled"], **options) as step:
        print(flush=True)
        began = time.process_time(), time.perf_counter()
        table = step.read(asset, pyarrow.Table)
        print(json.dumps([time.process_time() - began[0], time.perf_counter() - began[1]]), flush=True)
        step.write("pooled", table.slice(0, 3))
else:
    numbers = numpy.random.default_rng().integers(0, 2**63, (4, max(1, int(megabytes * 1_000_000 / 32))))
    with comity.step(outputs=assets, **options) as step:
        for output in assets:
            step.write(asset, pyarrow.table(dict(zip("abcd", numbers))), partition=output.partition)
"""
ROUND_TRIP_S: Final = 0.05
DECIDE_EVERY_S: Final = 0.25
FIRST_RANGE_MB: Final = 2.097
"""A step receives the first byte range before its `with` block starts, so transfer rates exclude that range."""
PARTS: Final = ("loopback", "direct", "relay", "partitions", "checks")
_DECISIONS: Final = itertools.count()
Samples = defaultdict[str, list[float]]


class SharingPair:
    """Two members: a writer that shares the asset `released`, and the reader that it is shared with."""

    def __init__(self, place: Path, writer: ProcessMember, reader: ProcessMember) -> None:
        self.directory = place
        self.writer = writer
        self.reader = reader
        (place / "code").mkdir()
        (place / "code/step.py").write_text(STEP)
        writer.comity("share", "released", "--to", INSTITUTE)

    def start_step(self, asset: str, megabytes: float = 0, partitions: int = 0) -> subprocess.Popen[str]:
        """Start a step process that writes `asset`, or reads it if its name is qualified with the writer's name.

        The asset named `folder` is transferred through a shared folder.
        """
        home = (self.reader if "/" in asset else self.writer).home
        exchange = self.directory / "exchange" if asset.endswith("folder") else ""
        argv = (sys.executable, self.directory / "code/step.py", home, asset, megabytes, partitions, exchange)
        return subprocess.Popen(list(map(str, argv)), stdout=subprocess.PIPE, text=True)

    def measure_read(self) -> list[float]:
        return list(json.loads(wait_for_output(self.start_step(f"{NORTH}/released"))))

    def measure_decision(self) -> float:
        """Return the latency of a decision that needs both members' votes. Exit if the step is not permitted."""
        time.sleep(DECIDE_EVERY_S)
        began = time.perf_counter()
        response = self.reader.step(f"plain/d{next(_DECISIONS)}")
        if response.outcome != "execute":
            raise SystemExit(f"a decision has failed: {response}")
        return time.perf_counter() - began

    def find_shared_file(self) -> Path:
        return max((self.writer.home / "shared").glob("*/*/*"), key=lambda path: path.stat().st_size)


@contextmanager
def start_pair(part: str) -> Generator[SharingPair]:
    with run_process_studies() as studies:
        (port,) = find_free_ports(1)
        # A relayed request passes through the proxy twice.
        added_s = {"direct": ROUND_TRIP_S, "relay": ROUND_TRIP_S / 2}.get(part)
        public = port if added_s is None else start_delay_proxy(port, added_s)
        name = SOUTH if part == "relay" else NORTH
        listening = studies.member(name, "--listen", f"127.0.0.1:{port}", "--address", f"127.0.0.1:{public}")
        update_node_config(listening, relay_tables=True)
        members = [
            *([studies.member(NORTH)] if part == "relay" else []),
            listening,
            studies.member(INSTITUTE),
        ]
        studies.create_coalition("study", members, build_policy_toml({"*/**": "open"}))
        yield SharingPair(studies.directory, members[0], members[-1])


def wait_for_output(process: subprocess.Popen[str]) -> str:
    output = process.communicate()[0]
    if process.returncode:
        raise SystemExit("a process of the benchmark has failed")
    return output


def read_memory_mb(member: ProcessMember, field: str) -> float:
    return int(re.findall(rf"{field}:\s*(\d+)", Path(f"/proc/{member.pid}/status").read_text())[0]) / 1024


def measure_baseline_transfer(pair: SharingPair, kind: str) -> tuple[float, float]:
    """Transfer the shared file over plain TLS or libp2p. Return both sides' total CPU seconds and the duration."""
    argv = [
        sys.executable,
        "-P",
        "-m",
        "benches.share_links",
        kind,
        str(pair.find_shared_file()),
        str(*find_free_ports(1)),
    ]
    variables = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1])}
    endpoints = []
    for extra_arguments in ([], ["receive"]):
        endpoints.append(
            endpoint := subprocess.Popen(
                argv + extra_arguments, stdout=subprocess.PIPE, text=True, cwd=pair.directory, env=variables
            )
        )
        assert endpoint.stdout is not None
        endpoint.stdout.readline()
    sent, received = (json.loads(wait_for_output(endpoint)) for endpoint in endpoints)
    return sent[0] + received[0], received[1]


def measure_loopback(pair: SharingPair, taken: Samples, megabytes: float, rounds: int) -> None:
    """Measure the time, CPU use, and memory of transferring a large table over the loopback interface.

    Memory is the peak increase over a node that has transferred only one small table.
    """
    key = "-x509 -newkey ed25519 -nodes -subj /CN=bare -keyout tls.pem -out tls.pem"
    subprocess.run(["openssl", "req", *key.split()], cwd=pair.directory, check=True, capture_output=True)
    wait_for_output(pair.start_step("released"))
    pair.measure_read()
    nodes = {"writer": pair.writer, "reader": pair.reader}
    before = {name: read_memory_mb(node, "VmRSS") for name, node in nodes.items()}
    wait_for_output(pair.start_step("released", megabytes))
    taken["upload_memory MB"].append(read_memory_mb(pair.writer, "VmHWM") - before["writer"])
    for _ in range(rounds):
        began = sum(read_process_cpu_s(node.pid) for node in nodes.values())
        step_cpu, seconds = pair.measure_read()
        taken["nodes_cpu s"].append(sum(read_process_cpu_s(node.pid) for node in nodes.values()) - began)
        taken["step_cpu s"].append(step_cpu)
        taken["read s"].append(seconds)
        for kind in ("libp2p", "tls"):
            cpu, seconds = measure_baseline_transfer(pair, kind)
            taken[f"{kind}_cpu s"].append(cpu)
            taken[f"{kind} s"].append(seconds)
    for name, node in nodes.items():
        taken[f"{name}_memory MB"].append(read_memory_mb(node, "VmHWM") - before[name])


def measure_read_with_decisions(pair: SharingPair, taken: Samples, part: str, rounds: int) -> None:
    """Measure the throughput of a read, including verification and parsing, and decision latency during it."""
    pair.measure_decision()
    for _ in range(rounds):
        taken[f"{part}_idle s"] += [pair.measure_decision() for _ in range(8)]
        step = pair.start_step(f"{NORTH}/released")
        assert step.stdout is not None
        step.stdout.readline()
        while step.poll() is None:
            taken[f"{part}_decision s"].append(pair.measure_decision())
        megabytes = pair.find_shared_file().stat().st_size / 1_000_000 - FIRST_RANGE_MB
        taken[f"{part}_rate MB/s"].append(megabytes / json.loads(wait_for_output(step))[1])


def measure_partitions(pair: SharingPair, taken: Samples, count: int, megabytes: float, rounds: int) -> None:
    for _, asset in itertools.product(range(rounds), ("released", "folder")):
        for work, name in (("write", asset), ("read", f"{NORTH}/{asset}")):
            began = time.perf_counter()
            wait_for_output(pair.start_step(name, megabytes, count))
            taken[f"{work}_{asset} s"].append(time.perf_counter() - began)
            if name == "released":
                began = time.perf_counter()
                pair.reader.bridge.list_partner_assets()
                listed = time.perf_counter()
                pair.writer.comity("share")
                taken["partner_assets s"].append(listed - began)
                taken["comity_share s"].append(time.perf_counter() - listed)


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench share", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--rounds", type=int, default=3, help="how often each is measured, by turns")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS, help="the measurements to make")
    parser.add_argument("--megabytes", type=float, default=400, help="on the loopback; half on other links")
    parser.add_argument("--partitions", type=int, default=1_000, help="the number of partitions")
    parser.add_argument("--partition-megabytes", type=float, default=0.001, help="the size of a partition")
    options = parser.parse_args()
    load = os.getloadavg()[0]
    samples = Samples(list)
    for part in options.parts:
        if part == "checks":
            measure_checks(samples, options.megabytes, options.rounds)
            continue
        with start_pair(part) as pair:
            if part == "partitions":
                measure_partitions(
                    pair, samples, options.partitions, options.partition_megabytes, options.rounds
                )
                continue
            if part == "loopback":
                measure_loopback(pair, samples, options.megabytes, options.rounds)
            else:
                wait_for_output(pair.start_step("released", options.megabytes / 2))
            measure_read_with_decisions(pair, samples, part, options.rounds)
    medians = {label.split()[0]: statistics.median(values) for label, values in samples.items()}
    baselines = {
        "nodes_cpu": "libp2p_cpu",
        "read": "tls",
        **BASELINES,
        **{f"{part}_decision": f"{part}_idle" for part in PARTS},
    }
    baselines |= {f"{work}_released": f"{work}_folder" for work in ("write", "read")}
    metrics = [
        build_metric(name, medians[name], unit, medians.get(baselines.get(name, "")))
        for name, unit in map(str.split, samples)
        if name not in baselines.values()
    ]
    if not options.json:
        print(format_metrics(metrics))
    print(
        json.dumps(
            {"bench": "share", "machine": describe_machine(load, options.rounds, samples), "figures": metrics}
        )
    )


if __name__ == "__main__":
    main()
