"""Output helpers for all benchmarks: metrics with their baselines ("floors"), spreads, and machine details."""

from __future__ import annotations

import os
import platform
import statistics
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any


def build_metric(
    name: str, value: float, unit: str, floor: float | None, *, rate: bool = False
) -> dict[str, Any]:
    """Build a benchmark result that compares `value` with its baseline, `floor`.

    The ratio is `value / floor` for a duration, and `floor / value` for a rate.
    """
    ratio = None if floor is None else (floor / value if rate else value / floor)
    return {
        "name": name,
        "value": round(value, 6),
        "unit": unit,
        "floor": None if floor is None else round(floor, 6),
        "ratio": None if ratio is None else round(ratio, 3),
    }


def read_process_cpu_s(pid: int) -> float:
    """Return the CPU seconds that a running process has used. This requires Linux."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def read_process_trees_cpu_s(*roots: int) -> float:
    """Return the CPU seconds of running processes and all their descendants, including those that have exited."""
    children = defaultdict[int, list[int]](list)
    ticks: dict[int, int] = {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            fields = (process / "stat").read_text().rpartition(")")[2].split()
            children[int(fields[1])].append(int(process.name))
            ticks[int(process.name)] = sum(map(int, fields[11:15]))
    pending = list(roots)
    total = 0
    while pending:
        pid = pending.pop()
        total += ticks[pid]
        pending += children[pid]
    return total / os.sysconf("SC_CLK_TCK")


def compute_percentile(values: Sequence[float], share: float) -> float:
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(len(ordered) * share))]


def compute_spread(values: Sequence[float]) -> list[float]:
    """Return the minimum, median, and maximum of `values`."""
    return [round(f(values), 6) for f in (min, statistics.median, max)]


def describe_machine(
    load_before: float, rounds: int, spreads: Mapping[str, Sequence[float]]
) -> dict[str, Any]:
    """Return the machine's details and load averages, and each measurement's minimum, median, and maximum."""
    return {
        "processor": platform.machine(),
        "cores": os.cpu_count(),
        "python": platform.python_version(),
        "load_before": round(load_before, 2),
        "load_after": round(os.getloadavg()[0], 2),
        "rounds": rounds,
        "spread": {name: compute_spread(values) for name, values in spreads.items()},
    }


def format_metrics(figures: Iterable[Mapping[str, Any]]) -> str:
    """Format benchmark metrics as human-readable text, one per line."""
    return "\n".join(
        f"{entry['name']:>20}  {entry['value']:.6f} {entry['unit']:<4} floor {entry['floor']}  ratio {entry['ratio']}"
        for entry in figures
    )
