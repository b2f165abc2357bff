"""The events of the node's log, from `comity.node.telemetry.log_catalogue`."""

from __future__ import annotations

from comity.node.telemetry import log_lines
from comity.node.telemetry.log_catalogue import COMMON_FIELDS, EVENTS
from manual.markdown import table

_INTRODUCTION = """\
# Log events

The node logs one line for each event: a JSON object, or plain text on a terminal. The [settings](settings.md)
`log_level` and `log_format` change that. Names of events and fields are stable, and ids are in hexadecimal. The log
never has the bodies of records, tokens, keys, or values from your tables. See also
[Monitor the node](../operate.md#monitor-the-node)."""


def page() -> str:
    """Return the page."""
    common = table(("field", "meaning"), ((f"`{name}`", text) for name, text in COMMON_FIELDS.items()))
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
        parts += [f"## {heading}", table(("event", "level", "fields", "meaning"), rows)]
    return "\n\n".join([*parts, "## Limits", table(("limit", "value"), _limits())])


def _limits() -> list[tuple[str, str]]:
    per_minute, per_second = 60 / log_lines.PEER_LINE_EVERY_S, 1 / log_lines.EVENT_LINE_EVERY_S
    return [
        ("one value", f"{log_lines.TEXT_MAX:,} characters; invisible characters are escaped"),
        ("one line", f"{log_lines.LINE_BYTES_MAX:,} bytes"),
        (
            "one event about one peer or member",
            f"{log_lines.PEER_LINES:,} lines in a row, then {per_minute:g} a minute",
        ),
        ("any other event", f"{log_lines.EVENT_LINES:,} lines in a row, then {per_second:g} a second"),
    ]
