"""Writes the node's log as JSON or terminal text, with truncation, rate limiting, and support for log rotation.

Each event produces one line. `node/telemetry/log_catalog.py` lists the events and their fields.

The log never contains record bodies, tokens, or keys. Text from other parties is truncated, and its invisible
characters are escaped. Both the length of a line and the number of lines that other parties can trigger are limited.

For example, a peer that sends garbage, or that keeps connecting and disconnecting, gets one line each time until it
reaches the rate limit. Further lines are dropped and counted, and the next line that is written reports how many
similar lines were dropped.
"""

from __future__ import annotations

import logging
import time
from collections import OrderedDict
from collections.abc import Callable, Mapping, MutableMapping
from dataclasses import dataclass
from logging.handlers import WatchedFileHandler
from pathlib import Path
from typing import Any, Final, TextIO, cast

import structlog

from comity.node.messages.escaping import escape_invisible, format_safe_json, quote_if_needed
from comity.node.node_dir.config import LogFormat, LogLevel

TEXT_MAX: Final = 500
"""The maximum number of characters in one field value. An error may quote what another party sent."""
TRACEBACK_MAX: Final = 8_000
"""The maximum number of characters in a traceback. The end is retained, because it identifies the error."""
LINE_BYTES_MAX: Final = 16_384
"""The maximum size of one rendered event. Escaping can expand a character to twelve bytes, and a value may be a long
list. This size fits a traceback, and log collectors accept a line of this size without splitting it.
"""
FIELD_BYTES_LARGE: Final = 1_024
"""If a line is too long, fields that are larger than this are dropped first. No ID or name is this large."""
TRACEBACK_MIN: Final = 500
"""The number of traceback characters that are needed to identify the error. Other fields are dropped before the
traceback is shortened further.
"""
OMITTED_NAMES_MAX: Final = 16
"""The maximum number of omitted fields that a line lists by name. Each name is truncated to 40 characters, so that the
list fits.
"""
_LEVELS: Final = logging.getLevelNamesMapping()
_NOISY_LIBRARIES: Final = ("httpcore", "hypercorn", "libp2p", "multiaddr", "zeroconf")
"""Libraries that log every connection. Only their warnings and errors are logged."""
_LEADING_FIELDS: Final = ("at", "level", "event")

EventDict = MutableMapping[str, Any]
PEER_BURST_LINES: Final = 10
"""The number of lines that one event about one peer can log in a burst, which is enough to see what the peer is doing.
"""
PEER_LINE_EVERY_S: Final = 60.0
"""The interval between lines once the burst is used up. That allows 1,440 lines a day, or about half a megabyte, for
each event and peer that never stops.
"""
EVENT_BURST_LINES: Final = 2_000
"""The number of lines that an event unrelated to a peer can log in a burst, which covers a busy minute of decisions and
local calls.
"""
EVENT_LINE_EVERY_S: Final = 0.05
BUCKETS_MAX: Final = 4_096
"""The number of (event, peer) pairs that are rate limited separately, which is enough for the events of more than 256
peers. Beyond that, the least recently seen pair is evicted.
"""
PEER_FIELDS: Final = ("peer", "member", "accused")


@dataclass(slots=True)
class _TokenBucket:
    lines: float
    at: float
    dropped: int = 0


class RateLimitFilter(logging.Filter):
    """A logging filter that rate limits each kind of log line.

    `dropped` counts the lines that have been dropped since the process started.
    """

    def __init__(self, monotonic: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self.dropped = 0
        self._monotonic = monotonic
        self._buckets: OrderedDict[tuple[str, str], _TokenBucket] = OrderedDict()

    def filter(self, record: logging.LogRecord) -> bool:
        key = _compute_rate_limit_key(record)
        burst_lines, every_s = (
            (PEER_BURST_LINES, PEER_LINE_EVERY_S) if key[1] else (EVENT_BURST_LINES, EVENT_LINE_EVERY_S)
        )
        now = self._monotonic()
        bucket = self._buckets.pop(key, None) or _TokenBucket(burst_lines, now)
        self._buckets[key] = bucket
        if len(self._buckets) > BUCKETS_MAX:
            self._buckets.popitem(last=False)
        bucket.lines = min(float(burst_lines), bucket.lines + (now - bucket.at) / every_s)
        bucket.at = now
        if bucket.lines < 1.0:
            bucket.dropped += 1
            self.dropped += 1
            return False
        bucket.lines -= 1.0
        if bucket.dropped:
            _attach_dropped_count(record, bucket.dropped)
            bucket.dropped = 0
        return True


def _compute_rate_limit_key(record: logging.LogRecord) -> tuple[str, str]:
    """Return the key by which a log record is rate limited: its logger and event, and the peer that it concerns.

    For a record from a library, the event is the message template, before any values are substituted.
    """
    message: Any = record.msg
    if isinstance(message, Mapping):
        fields = cast("Mapping[str, Any]", message)
        event = fields.get("event")
        peer = next((fields[f] for f in PEER_FIELDS if fields.get(f)), "")
    else:
        event = message
        peer = next((v for f in PEER_FIELDS if (v := getattr(record, f, ""))), "")
    return f"{record.name} {event}"[:200], str(peer)[:200]


def _attach_dropped_count(record: logging.LogRecord, count: int) -> None:
    message: Any = record.msg
    if isinstance(message, dict):
        record.msg = {**cast("dict[str, Any]", message), "dropped": count}
    else:
        record.dropped = count


def count_dropped_lines() -> int:
    """Return how many log lines this process has dropped. Everything that runs in a process shares one log."""
    filters = (log_filter for handler in logging.getLogger().handlers for log_filter in handler.filters)
    return sum(log_filter.dropped for log_filter in filters if isinstance(log_filter, RateLimitFilter))


class LogFileHandler(WatchedFileHandler):
    """A log handler that appends to a file, and starts a new file if the current one is renamed or deleted.

    Raises:
        OSError: if the file can't be opened initially. Later errors are written to standard error.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path, encoding="utf-8")

    def emit(self, record: logging.LogRecord) -> None:
        try:
            super().emit(record)
        except OSError:
            self.handleError(record)


def configure_log(level: LogLevel, to: TextIO | LogFileHandler, log_format: LogFormat = "auto") -> None:
    """Send the log output of the node and its libraries to a stream or a file.

    Args:
        log_format: the output format. `auto` selects plain text if the log goes to a terminal, and JSON otherwise.
    """
    threshold = _LEVELS[level.upper()]
    common: list[Any] = [
        structlog.stdlib.add_log_level,
        structlog.stdlib.add_logger_name,
        structlog.stdlib.ExtraAdder({*PEER_FIELDS, "detail", "dropped"}),
        structlog.processors.TimeStamper(fmt="iso", utc=True, key="at"),
    ]
    structlog.configure(
        processors=[
            structlog.stdlib.filter_by_level,
            *common,
            structlog.processors.format_exc_info,
            structlog.stdlib.ProcessorFormatter.wrap_for_formatter,
        ],
        wrapper_class=structlog.stdlib.BoundLogger,
        logger_factory=structlog.stdlib.LoggerFactory(),
        cache_logger_on_first_use=False,
    )
    handler = to if isinstance(to, LogFileHandler) else logging.StreamHandler(to)
    use_text = log_format == "words" or (
        log_format == "auto" and not isinstance(to, LogFileHandler) and to.isatty()
    )
    handler.addFilter(RateLimitFilter())
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=[*common, structlog.processors.format_exc_info],
            processors=[
                structlog.stdlib.ProcessorFormatter.remove_processors_meta,
                truncate_fields,
                render_text_line if use_text else render_json_line,
            ],
        )
    )
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(threshold)
    for name in _NOISY_LIBRARIES:
        logging.getLogger(name).setLevel(max(threshold, logging.WARNING))


def truncate_fields(_: Any, __: str, fields: EventDict) -> EventDict:
    """Truncate the field values that are too long for a log line. Numbers and booleans are left unchanged."""
    for name, value in fields.items():
        fields[name] = str(value)[-TRACEBACK_MAX:] if name == "exception" else _truncate_value(value)
    return fields


def _truncate_value(value: Any) -> Any:
    if isinstance(value, list | tuple):
        return [_truncate_value(inner) for inner in cast("list[Any]", value)[:32]]
    if isinstance(value, Mapping):
        pairs = list(cast("dict[Any, Any]", value).items())[:32]
        return {str(name)[:100]: _truncate_value(inner) for name, inner in pairs}
    if isinstance(value, bool | int | float):
        return value
    text = str(value)
    return text if len(text) <= TEXT_MAX else f"{text[: TEXT_MAX - 3]}..."


def render_json_line(_: Any, __: str, fields: EventDict) -> str:
    """Render a log event as one JSON object: the time, level, and event first, and then the other fields by name."""
    return _render_within_size_limit(fields, _format_as_json)


def render_text_line(_: Any, __: str, fields: EventDict) -> str:
    """Render a log event as one line of human-readable text.

    Only a traceback gets additional lines, which are indented.
    """
    return _render_within_size_limit(fields, _format_as_text)


def _format_as_json(fields: Mapping[str, Any]) -> str:
    names = [name for name in _LEADING_FIELDS if name in fields]
    names += sorted(fields.keys() - set(_LEADING_FIELDS))
    return format_safe_json({name: fields[name] for name in names})


def _format_as_text(fields: Mapping[str, Any]) -> str:
    trace = str(fields.get("exception", ""))
    field_names = sorted(fields.keys() - {*_LEADING_FIELDS, "exception", "logger"})
    head = (
        f"{str(fields.get('at', ''))[:19]}"
        f" {fields.get('level', ''):<8}{escape_invisible(str(fields.get('event', '')))}"
    )
    line = " ".join(
        [head, *(f"{escape_invisible(name)}={_format_value(fields[name])}" for name in field_names)]
    )
    return "\n".join([line, *(f"    {escape_invisible(trace_line)}" for trace_line in trace.splitlines())])


def _render_within_size_limit(fields: EventDict, render: Callable[[Mapping[str, Any]], str]) -> str:
    """Render a log event as a line of at most `LINE_BYTES_MAX` bytes.

    If the line is too long, content is removed in this order until it fits: large fields, the beginning of the
    traceback, and then the other fields, longest first. The line's `left_out` field lists what was dropped or
    truncated. The time, level, and event name are always included, because they were truncated earlier.
    """
    line = render(fields)
    if _count_bytes(line) <= LINE_BYTES_MAX:
        return line
    remaining = dict(fields)
    omitted = list[str]()
    sizes = {
        name: _count_bytes(render({name: remaining[name]}))
        for name in remaining.keys() - set(_LEADING_FIELDS)
    }
    longest = sorted(sizes, key=lambda name: (-sizes[name], name))

    def render_remaining_fields() -> str:
        names = [str(name)[:40] for name in omitted[:OMITTED_NAMES_MAX]]
        more = len(omitted) - len(names)
        return render({**remaining, "left_out": [*names, f"and {more} more"] if more else names})

    def drop_fields_until_line_fits(names: list[str]) -> bool:
        excess = _count_bytes(render_remaining_fields()) - LINE_BYTES_MAX
        for name in names:
            del remaining[name]
            omitted.append(name)
            # Dropping a field saves at most the field's own size, so render the line again only when it might fit.
            excess -= sizes[name]
            if excess <= 0 and (excess := _count_bytes(render_remaining_fields()) - LINE_BYTES_MAX) <= 0:
                return True
        return False

    large = [name for name in longest if sizes[name] > FIELD_BYTES_LARGE and name != "exception"]
    if drop_fields_until_line_fits(large):
        return render_remaining_fields()
    if trace := str(remaining.get("exception", "")):
        omitted.append("exception")
        while len(trace) > TRACEBACK_MIN:
            trace = trace[-(len(trace) // 2) :]
            remaining["exception"] = trace
            if _count_bytes(render_remaining_fields()) <= LINE_BYTES_MAX:
                return render_remaining_fields()
        omitted.remove("exception")
    drop_fields_until_line_fits([name for name in longest if name in remaining])
    return render_remaining_fields()


def _count_bytes(line: str) -> int:
    return len(line.encode("utf-8", "surrogatepass"))


def _format_value(value: Any) -> str:
    return quote_if_needed(value if isinstance(value, str) else format_safe_json(value))


def reconnect_libp2p_logger(level: LogLevel) -> None:
    """Reconnect libp2p's logger to the node's log. Call this after importing libp2p, which disconnects it.

    The logger is silenced except at debug level, because libp2p logs errors when a peer disconnects, and the node's own
    log lines describe those events better.
    """
    logger = logging.getLogger("libp2p")
    logger.propagate = True
    logger.setLevel(logging.WARNING if level == "debug" else logging.CRITICAL)
