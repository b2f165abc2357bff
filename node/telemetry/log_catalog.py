"""Loads `log_events.toml`: every event of the node's log, with its level, its fields and its meaning.

`log_lines` writes the lines. The manual's page is made from this catalogue, and a test compares it with the calls.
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
    """One kind of line. `fields` are the names of its own fields, with spaces between them."""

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
"""The events, by the heading under which the manual lists them."""
