"""`scripts/bench decide --beside`: times decisions in a quiet coalition while a voter is busy in another.

Four complete nodes form three coalitions of two members, so every decision needs both votes. The node `shared` belongs
to the quiet coalition and to a busy one. As a control, the node `apart` receives the same load in a coalition that has
no node in common with the quiet one. The control shows how much of a delay is caused by a shortage of CPU cores.
"""

from __future__ import annotations

import itertools
import time
import uuid
from collections import defaultdict
from collections.abc import Callable, Generator
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from multiprocessing import get_context
from pathlib import Path
from typing import Final

from comity.node.client import OutputSpec
from command_line import run_comity
from in_process_nodes import create_short_temp_dir
from organizations import OrganizationProcess
from ports import find_free_ports
from study_coalitions import StudyHarness, StudyMember, build_policy_toml

COALITIONS: Final = {
    "quiet": ("asker", "shared"),
    "shared": ("partner", "shared"),
    "apart": ("partner", "apart"),
}
LOADS: Final = {
    "votes": (False, 1),
    "own": (True, 1),
    "votes_large": (False, 1_000),
    "own_large": (True, 1_000),
}
"""For each load: whether the steps are submitted to the voter's own node instead of its partner's, and the number of
partitions per step.
"""
CONCURRENT_CLIENTS: Final = 4
"""The number of clients that submit steps continuously, which is more than the node's worker thread can serve."""
ROUNDS: Final = 3
TURN_S: Final = 3.0
PAUSE_S: Final = 0.03
"""The pause between decisions in the quiet coalition, which keeps them from synchronizing with the load."""


class SubprocessStudies(StudyHarness):
    """A test harness that runs each organization's node as a subprocess and kills it when the exit stack closes."""

    def __init__(self, place: Path, stack: ExitStack) -> None:
        self.directory = place
        self._stack = stack

    def member(self, name: str) -> StudyMember:
        member = StudyMember(f"{name}.example", self.directory / name)
        (port,) = find_free_ports(1)
        run_comity("node", "init", "--member", member.name, "--listen", f"127.0.0.1:{port}", member.home)
        return member

    def start(self, member: StudyMember) -> None:
        node = OrganizationProcess(member.name, member.home)
        self._stack.callback(node.kill)
        member.stop = node.kill
        node.start()
        node.wait_until_ready()


@contextmanager
def start_coalitions() -> Generator[dict[str, StudyMember]]:
    with create_short_temp_dir() as folder, ExitStack() as stack:
        studies = SubprocessStudies(folder, stack)
        members = {name: studies.member(name) for name in ("asker", "shared", "partner", "apart")}
        for name, member_names in COALITIONS.items():
            studies.create_coalition(
                name,
                [members[member] for member in member_names],
                build_policy_toml({f"*/{name}/**": "plain"}),
            )
        yield members


def measure_decision(home: Path, coalition: str, partitions: int = 1) -> float:
    """Submit one step to a node, and return the seconds until the step is permitted."""
    member = StudyMember("", home)
    asset = f"{coalition}/a{uuid.uuid4().hex}"
    outputs = [OutputSpec(asset, f"p{number}") for number in range(partitions)]
    request = member.build_step_request(outputs, run=uuid.uuid4().hex, wait_s=60.0)
    began = time.perf_counter()
    response = member.bridge.submit_step(request)
    if response.outcome != "execute":
        raise SystemExit(f"a step of {coalition} is not permitted: {response.outcome} {response.causes}")
    return time.perf_counter() - began


def measure_decisions_until(
    end: float, pause_s: float, home: Path, coalition: str, partitions: int = 1
) -> list[float]:
    """Submit steps one after another until the monotonic clock reaches `end`, and return their latencies."""
    latencies: list[float] = []
    while time.monotonic() < end:
        time.sleep(pause_s)
        latencies.append(measure_decision(home, coalition, partitions))
    return latencies


def measure_under_load(
    pool: Executor, members: dict[str, StudyMember], load: str, busy: str
) -> tuple[list[float], list[float]]:
    """Apply one load, and return the latencies of the quiet coalition's decisions and of the load's own steps."""
    is_own, partitions = LOADS[load]
    end = time.monotonic() + TURN_S
    sender = members[busy if is_own else "partner"]
    loads = [
        pool.submit(measure_decisions_until, end, 0, sender.home, busy, partitions)
        for _ in range(CONCURRENT_CLIENTS)
    ]
    quiet: list[float] = []
    while not any(load.done() for load in loads):
        time.sleep(PAUSE_S)
        quiet.append(measure_decision(members["asker"].home, "quiet"))
    return quiet, [seconds for load in loads for seconds in load.result()]


def measure_busy_neighbor(progress: Callable[[str], None]) -> dict[str, list[float]]:
    """Return the quiet coalition's decision latencies for each combination of load and busy node.

    Keys that end in `_steps` contain the latencies of the load's own steps.
    """
    samples = defaultdict[str, list[float]](list)
    progress("starting 4 nodes")
    with start_coalitions() as members, ProcessPoolExecutor(CONCURRENT_CLIENTS, get_context("spawn")) as pool:
        for busy in ("shared", "apart"):
            measure_under_load(pool, members, "votes", busy)
        for number in range(ROUNDS):
            progress(f"round {number + 1} of {ROUNDS}")
            samples["idle"] += measure_decisions_until(
                time.monotonic() + TURN_S, PAUSE_S, members["asker"].home, "quiet"
            )
            for load, busy in itertools.product(LOADS, ("shared", "apart")):
                quiet, steps = measure_under_load(pool, members, load, busy)
                samples[f"{load}_{busy}"] += quiet
                samples[f"{load}_{busy}_steps"] += steps
    return samples
