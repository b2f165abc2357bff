"""Generates the reference for the node's log events from `comity.node.telemetry.log_catalog`."""

from __future__ import annotations

from comity.node.telemetry import log_lines
from comity.node.telemetry.log_catalog import COMMON_FIELDS, EVENTS
from manual.markdown import format_table

_INTRODUCTION = """\
# Log events

The node logs one line per event, as JSON by default or as plain text when writing to a terminal. To change this, use
the `log_level` and `log_format` [settings](settings.md). Event and field names are stable, and IDs are hexadecimal.
The log never contains record bodies, tokens, keys, or values from your tables. For setup instructions, see
[Monitor the node](../operate.md#monitor-the-node)."""


def page() -> str:
    """Render the log events reference page as Markdown."""
    common = format_table(("field", "meaning"), ((f"`{name}`", text) for name, text in COMMON_FIELDS.items()))
    parts = [_INTRODUCTION, "## Common fields", common]
    for heading, events in EVENTS.items():
        rows = (
            (
                f"`{event.name}`",
                event.level,
                ", ".join(f"`{name}`" for name in event.fields.split()),
                event.meaning,
            )
            for event in events
        )
        parts += [f"## {heading}", format_table(("event", "level", "fields", "meaning"), rows)]
    return "\n\n".join([*parts, "## Limits", format_table(("limit", "value"), _build_limit_rows())])


def _build_limit_rows() -> list[tuple[str, str]]:
    per_minute = 60 / log_lines.PEER_LINE_EVERY_S
    per_second = 1 / log_lines.EVENT_LINE_EVERY_S
    return [
        ("length of a value", f"{log_lines.TEXT_MAX:,} characters; invisible characters are escaped"),
        ("length of a line", f"{log_lines.LINE_BYTES_MAX:,} bytes"),
        (
            "rate per event and peer or member",
            f"a burst of {log_lines.PEER_BURST_LINES:,} lines, then {per_minute:g} per minute",
        ),
        (
            "rate for any other event",
            f"a burst of {log_lines.EVENT_BURST_LINES:,} lines, then {per_second:g} per second",
        ),
    ]
