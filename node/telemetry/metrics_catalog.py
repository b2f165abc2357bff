"""Loads `metrics.toml`, which defines the meaning and labels of each metric.

Both `node/telemetry/metrics.py` and the manual's page on metrics are built from this catalog.
"""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, field
from importlib.resources import files
from typing import Final


@dataclass(frozen=True, slots=True)
class Metric:
    """The definition of one Prometheus metric.

    Attributes:
        meaning: the help text that is exported to Prometheus.
        labels: the label names, in order, each with a description of its values.
        trouble: what indicates a problem, if the metric can reveal one.
    """

    name: str
    meaning: str
    labels: Mapping[str, str] = field(default_factory=dict[str, str])
    trouble: str = ""


_FILE: Final = tomllib.loads(files("comity.node.telemetry").joinpath("metrics.toml").read_text("utf-8"))
GROUPS: Final[Mapping[str, tuple[Metric, ...]]] = {
    heading: tuple(Metric(name, **entry) for name, entry in metrics.items())
    for heading, metrics in _FILE.items()
}
"""The metrics, grouped by the heading under which the manual lists them."""
METRICS: Final[Mapping[str, Metric]] = {metric.name: metric for group in GROUPS.values() for metric in group}
PROCESS_METRICS: Final = ("process_cpu_seconds_total", "process_resident_memory_bytes", "process_open_fds")
"""Some of the process metrics that the Prometheus client library adds on Linux."""
