"""Parses the dates and times passed to `--since`, `--before`, `--until`, and `--at`, including report periods."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Annotated

from comity.node.cli.terminal.options import declare_option
from comity.node.clock import DAY_S
from comity.protocol.errors import ConfigError

SinceOption = Annotated[
    str, declare_option("TIME", "Start of the period (UTC), such as 2026-11-01 or 2026-11-01T18:00:00.")
]
UntilOption = Annotated[
    str, declare_option("TIME", "End of the period (inclusive), as a date or timestamp. Defaults to now.")
]


def parse_time_option(name: str, text: str) -> int:
    """Parse the value of the option `name` as an ISO date or time, and return Unix seconds (0 if `text` is empty).

    Raises:
        `ConfigError`: if `text` is not a valid date or time.
    """
    if not text:
        return 0
    try:
        moment = datetime.fromisoformat(text)
    except ValueError as exc:
        raise ConfigError(
            f"Invalid date or time for {name}: {text!r:.80}. Use a format such as 2026-01-31 or"
            " 2026-01-31T18:00:00."
        ) from exc
    return max(0, int((moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp()))


def parse_period(since: str, until: str, now: int) -> tuple[int, int]:
    """Parse `--since` and `--until` into a start (inclusive) and an end (exclusive), in Unix seconds."""
    is_day = len(until) <= len("2026-11-30")
    begin = parse_time_option("--since", since)
    end = parse_time_option("--until", until) + (DAY_S if is_day else 1) if until else now + 1
    if end <= begin:
        raise ConfigError(
            f"--since {since} is {f'later than --until {until}' if until else 'in the future'}."
        )
    return begin, min(end, max(begin, now) + 1)
