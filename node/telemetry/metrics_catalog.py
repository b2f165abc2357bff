"""Loads `metrics.toml`: each metric's meaning and labels. `metrics` and the manual's page are made from it."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, field
from importlib.resources import files
from typing import Final


@dataclass(frozen=True, slots=True)
class Metric:
    """One metric.

    Attributes:
        meaning: the help text that Prometheus gets.
        labels: the names of its labels in their order, each with its values.
        trouble: the sign of a problem, if the metric can show one.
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
"""The metrics, by the heading under which the manual lists them."""
METRICS: Final[Mapping[str, Metric]] = {metric.name: metric for group in GROUPS.values() for metric in group}
PROCESS_METRICS: Final = ("process_cpu_seconds_total", "process_resident_memory_bytes", "process_open_fds")
"""Some of the metrics that the library of Prometheus adds on Linux."""
