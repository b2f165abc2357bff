"""Summarizes a webhook event in one line, which a chat service can show as a message.

Chat services disagree on how to escape text, and names may come from a partner or an agent. Each name is therefore put
in a code span, with every character percent-encoded that could end the span, mention someone, or label a link.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any, Final
from urllib.parse import quote

from comity.libraries.phrases import format_first_items

NAMES_MAX: Final = 3
"""The number of assets, causes, or problems to list."""
NAME_CHARS_MAX: Final = 120
_UNSAFE: Final = re.compile(r"[^\w ./-]")
_PHRASES: Final = {
    "waits": "is waiting",
    "held": "is paused until the coalition has a quorum",
    "declined": "was declined by an approver",
    "refused": "was refused",
    "decided": "is no longer waiting",
    "taken_back": "was rolled back or quarantined",
    "marked": "is tainted, because an input was invalidated",
}


def format_chat_text(event: Mapping[str, Any]) -> str:
    """Return the `text` field for an event's payload. It ends with a link, or with a command if there is no web UI."""
    if event["event"] == "health":
        checks = _format_names(problem["check"] for problem in event["problems"])
        state = f"has problems with {checks}" if checks else "is healthy again"
        summary = f"Node {_format_name(event['node'])} {state}."
        feeds = [each["about"] for each in event["problems"] if each["check"] in ("feeds", "uploads")]
        if any(feeds):
            summary += f" Not delivered: {_format_names(filter(None, feeds))}."
        command = "comity node doctor"
    else:
        summary = _summarize_step(event)
        command = f"comity why {event['intent']}" if event["intent"] else "comity waiting"
    return f"Comity: {summary} {event['page'] or f'Run `{command}`.'}"


def _summarize_step(event: Mapping[str, Any]) -> str:
    assets = [event["version"]] if event["version"] else event["assets"]
    names = _format_names(entry["asset"] for entry in assets) or "A step"
    if event["requester"]:
        names += f", requested by {_format_name(event['requester'].removeprefix('spiffe://'))},"
    codes = [reason["code"] for reason in event["needs"] or event["causes"]]
    details = _format_names([event["standing"]] if event["event"] == "decided" else codes)
    return f"{names} {_PHRASES[event['event']]}" + (f" ({details})." if details else ".")


def _format_names(names: Iterable[str]) -> str:
    return format_first_items([_format_name(name) for name in dict.fromkeys(names)], NAMES_MAX)


def _format_name(name: str) -> str:
    shortened = name if len(name) <= NAME_CHARS_MAX else f"{name[:NAME_CHARS_MAX]}..."
    return f"`{_UNSAFE.sub(lambda match: quote(match[0], errors='replace'), shortened)}`"
