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

from agents import configure
from benches.figures import figure, lines, machine
from benches.share_links import delayed
from node_processes import ProcessMember, process_studies
from ports import free_ports
from studies import INSTITUTE, NORTH, SOUTH, policy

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
"""A step gets the first range before its block begins, so a rate leaves it out."""
PARTS: Final = ("loopback", "direct", "relay", "partitions")
_DECISIONS: Final = itertools.count()
Taken = defaultdict[str, list[float]]


class Pair:
    """A writer that shares the asset `released`, and its reader."""

    def __init__(self, place: Path, writer: ProcessMember, reader: ProcessMember) -> None:
        self.place, self.writer, self.reader = place, writer, reader
        (place / "code").mkdir()
        (place / "code/step.py").write_text(STEP)
        writer.comity("share", "released", "--to", INSTITUTE)

    def step(self, asset: str, megabytes: float = 0, partitions: int = 0) -> subprocess.Popen[str]:
        """Begin to write an asset, or to read it if its name has the writer's. `folder` goes through a folder."""
        home = (self.reader if "/" in asset else self.writer).home
        exchange = self.place / "exchange" if asset.endswith("folder") else ""
        words = (sys.executable, self.place / "code/step.py", home, asset, megabytes, partitions, exchange)
        return subprocess.Popen(list(map(str, words)), stdout=subprocess.PIPE, text=True)

    def read(self) -> list[float]:
        return list(json.loads(ended(self.step(f"{NORTH}/released"))))

    def decision_s(self) -> float:
        """The time of a decision that needs the votes of both. A failure ends the benchmark."""
        time.sleep(DECIDE_EVERY_S)
        began = time.perf_counter()
        answer = self.reader.step(f"plain/d{next(_DECISIONS)}")
        if answer.outcome != "execute":
            raise SystemExit(f"a decision has failed: {answer}")
        return time.perf_counter() - began

    def file(self) -> Path:
        return max((self.writer.home / "shared").glob("*/*/*"), key=lambda path: path.stat().st_size)


@contextmanager
def pair_for(part: str) -> Generator[Pair]:
    with process_studies() as here:
        (port,) = free_ports(1)
        # Through a relay, a request passes the proxy twice.
        added_s = {"direct": ROUND_TRIP_S, "relay": ROUND_TRIP_S / 2}.get(part)
        public = port if added_s is None else delayed(port, added_s)
        name = SOUTH if part == "relay" else NORTH
        listening = here.member(name, "--listen", f"127.0.0.1:{port}", "--address", f"127.0.0.1:{public}")
        configure(listening, relay_tables=True)
        members = [*([here.member(NORTH)] if part == "relay" else []), listening, here.member(INSTITUTE)]
        here.found("study", members, policy({"*/**": "open"}))
        yield Pair(here.place, members[0], members[-1])


def ended(process: subprocess.Popen[str]) -> str:
    output = process.communicate()[0]
    if process.returncode:
        raise SystemExit("a process of the benchmark has failed")
    return output


def cpu_s(member: ProcessMember) -> float:
    fields = Path(f"/proc/{member.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def memory_mb(member: ProcessMember, field: str) -> float:
    return int(re.findall(rf"{field}:\s*(\d+)", Path(f"/proc/{member.pid}/status").read_text())[0]) / 1024


def floor(pair: Pair, kind: str) -> tuple[float, float]:
    """The CPU seconds of both ends, and the seconds, for the shared file."""
    words = [sys.executable, "-P", "-m", "benches.share_links", kind, str(pair.file()), str(*free_ports(1))]
    variables = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1])}
    ends = []
    for more in ([], ["receive"]):
        ends.append(
            end := subprocess.Popen(
                words + more, stdout=subprocess.PIPE, text=True, cwd=pair.place, env=variables
            )
        )
        assert end.stdout is not None
        end.stdout.readline()
    sent, received = (json.loads(ended(end)) for end in ends)
    return sent[0] + received[0], received[1]


def loopback(pair: Pair, taken: Taken, megabytes: float, rounds: int) -> None:
    """Memory is the peak above a node that has passed one small table, and no large one."""
    key = "-x509 -newkey ed25519 -nodes -subj /CN=bare -keyout tls.pem -out tls.pem"
    subprocess.run(["openssl", "req", *key.split()], cwd=pair.place, check=True, capture_output=True)
    ended(pair.step("released"))
    pair.read()
    nodes = {"writer": pair.writer, "reader": pair.reader}
    before = {name: memory_mb(node, "VmRSS") for name, node in nodes.items()}
    ended(pair.step("released", megabytes))
    taken["upload_memory MB"].append(memory_mb(pair.writer, "VmHWM") - before["writer"])
    for _ in range(rounds):
        began = sum(map(cpu_s, nodes.values()))
        step_cpu, seconds = pair.read()
        taken["nodes_cpu s"].append(sum(map(cpu_s, nodes.values())) - began)
        taken["step_cpu s"].append(step_cpu)
        taken["read s"].append(seconds)
        for kind in ("libp2p", "tls"):
            cpu, seconds = floor(pair, kind)
            taken[f"{kind}_cpu s"].append(cpu)
            taken[f"{kind} s"].append(seconds)
    for name, node in nodes.items():
        taken[f"{name}_memory MB"].append(memory_mb(node, "VmHWM") - before[name])


def with_decisions(pair: Pair, taken: Taken, part: str, rounds: int) -> None:
    """The rate of a read, with verifying and parsing, and the decisions during it."""
    pair.decision_s()
    for _ in range(rounds):
        taken[f"{part}_idle s"] += [pair.decision_s() for _ in range(8)]
        step = pair.step(f"{NORTH}/released")
        assert step.stdout is not None
        step.stdout.readline()
        while step.poll() is None:
            taken[f"{part}_decision s"].append(pair.decision_s())
        megabytes = pair.file().stat().st_size / 1_000_000 - FIRST_RANGE_MB
        taken[f"{part}_rate MB/s"].append(megabytes / json.loads(ended(step))[1])


def partitions(pair: Pair, taken: Taken, count: int, megabytes: float, rounds: int) -> None:
    for _, asset in itertools.product(range(rounds), ("released", "folder")):
        for work, name in (("write", asset), ("read", f"{NORTH}/{asset}")):
            began = time.perf_counter()
            ended(pair.step(name, megabytes, count))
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
    options, load, taken = parser.parse_args(), os.getloadavg()[0], Taken(list)
    for part in options.parts:
        with pair_for(part) as pair:
            if part == "partitions":
                partitions(pair, taken, options.partitions, options.partition_megabytes, options.rounds)
                continue
            if part == "loopback":
                loopback(pair, taken, options.megabytes, options.rounds)
            else:
                ended(pair.step("released", options.megabytes / 2))
            with_decisions(pair, taken, part, options.rounds)
    middle = {label.split()[0]: statistics.median(values) for label, values in taken.items()}
    floors = {
        "nodes_cpu": "libp2p_cpu",
        "read": "tls",
        **{f"{part}_decision": f"{part}_idle" for part in PARTS},
    }
    floors |= {f"{work}_released": f"{work}_folder" for work in ("write", "read")}
    figures = [
        figure(name, middle[name], unit, middle.get(floors.get(name, "")))
        for name, unit in map(str.split, taken)
        if name not in floors.values()
    ]
    if not options.json:
        print(lines(figures))
    print(json.dumps({"bench": "share", "machine": machine(load, options.rounds, taken), "figures": figures}))


if __name__ == "__main__":
    main()
