"""Loads `log_events.toml`, which lists every event that the node logs, with its level, fields, and meaning.

`node/telemetry/log_lines.py` writes the log. The manual's page on log events is generated from this catalog, and a test
checks the catalog against the logging calls.
"""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from importlib.resources import files
from typing import Final

from comity.node.node_dir.config import LogLevel


@dataclass(frozen=True, slots=True)
class LogEvent:
    """One type of log event. `fields` is a space-separated list of the fields that are specific to the event."""

    name: str
    level: LogLevel
    meaning: str
    fields: str = ""


_FILE: Final = tomllib.loads(files("comity.node.telemetry").joinpath("log_events.toml").read_text("utf-8"))
COMMON_FIELDS: Final[Mapping[str, str]] = _FILE["common_fields"]
EVENTS: Final[Mapping[str, tuple[LogEvent, ...]]] = {
    heading: tuple(LogEvent(name, **entry) for name, entry in events.items())
    for heading, events in _FILE["events"].items()
}
"""The log events, grouped by the heading under which the manual lists them."""
