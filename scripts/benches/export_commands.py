"""Runs a node with a policy for some exports, and measures the commands that the export benchmarks compare."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Collection, Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from benches.home import create_single_member_coalition
from organizations import run_organizations
from study_coalitions import build_policy_toml

PROGRAM: Final = Path(sys.executable).with_name("comity")


@dataclass(frozen=True, slots=True)
class ExportNode:
    home: Path
    pid: int


@contextmanager
def run_export_node(
    kept: Mapping[str, Sequence[str]], indexed: Collection[str] = ()
) -> Generator[ExportNode]:
    """Run a node on which each `exports/NAME` keeps the given columns, withholds `email`, and pseudonymizes `id`.

    The exports in `indexed` also have a person index.
    """
    entries: dict[str, str] = {}
    for name, columns in kept.items():
        entry = f'outgoing\nkeep = {json.dumps(columns)}\nwithhold = ["email"]\npseudonymize = ["id"]'
        entries[f"*/exports/{name}"] = f'{entry}\nsubject = "id"' if name in indexed else entry
    with run_organizations() as members:
        own, *partners = members.values()
        create_single_member_coalition(own, 'closed = ["outgoing"]\n' + build_policy_toml(entries))
        for partner in partners:
            partner.kill()
        assert own.process is not None
        yield ExportNode(own.home, own.process.pid)


def read_cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def measure_command(command: Sequence[object], folder: Path, node_pid: int | None = None) -> dict[str, float]:
    """Run a command, and return its CPU time, elapsed time, and peak memory. The CPU time includes the given node's."""
    node_before = read_cpu_seconds(node_pid) if node_pid else 0.0
    began = time.perf_counter()
    with subprocess.Popen(list(map(str, command)), cwd=folder, stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
    elapsed = time.perf_counter() - began
    if status:
        raise SystemExit(f"The command failed: {command}")
    node_cpu = read_cpu_seconds(node_pid) - node_before if node_pid else 0.0
    return {
        "cpu s": usage.ru_utime + usage.ru_stime + node_cpu,
        "elapsed s": elapsed,
        "memory MB": usage.ru_maxrss * 1024 / 1_000_000,
    }
