"""Writes the node's log lines, as JSON or as text for a terminal: cuts them, limits their rate, follows rotation.

Each event has one line.
The log never has bodies of records, tokens or keys. Texts of others are cut, and their invisible characters are
escaped. The length of a line is limited, and so is the number of lines that others can cause.
`log_catalog` lists the events with their fields.

A peer that sends garbage, or that connects and disconnects, gets a line each time, as long as the lines are few.
Further lines are dropped and counted. The next line that is written says how many like it were dropped.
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
"""Characters of one value. An error may quote what somebody sent."""
TRACEBACK_MAX: Final = 8_000
"""Characters of the traces of a defect. Their end is kept, because it says what the defect was."""
LINE_BYTES_MAX: Final = 16_384
"""Bytes of one event as it is written. An escape has up to twelve bytes for one character, and a value may be a list
of many values. The trace of a defect fits in, and programs that collect logs take such a line whole."""
FIELD_BYTES_LARGE: Final = 1_024
"""If a line is too long, fields with more bytes than this are left out first. No id or name has as many."""
TRACEBACK_MIN: Final = 500
"""Characters of a trace that say what the defect was. Other fields are left out before the trace gets shorter than
this."""
OMITTED_NAMES_MAX: Final = 16
"""Names of missing fields that a line lists, each with at most forty characters, so that they fit in."""
_LEVELS: Final = logging.getLevelNamesMapping()
_NOISY_LIBRARIES: Final = ("hypercorn", "libp2p", "multiaddr", "zeroconf")
"""Libraries that log every connection. Only their warnings are kept."""
_LEADING_FIELDS: Final = ("at", "level", "event")

EventDict = MutableMapping[str, Any]
PEER_BURST_LINES: Final = 10
"""Lines in a row of one event about one peer: enough to see what the peer does."""
PEER_LINE_EVERY_S: Final = 60.0
"""Seconds for each further line: 1,440 lines a day, or about half a megabyte for each event and peer that never
stops."""
EVENT_BURST_LINES: Final = 2_000
"""Lines in a row of one event that is about no peer: a busy minute of decisions and of local calls."""
EVENT_LINE_EVERY_S: Final = 0.05
BUCKETS_MAX: Final = 4_096
"""Pairs of event and peer that are counted separately: enough for the events of more than 256 peers. If there are
more, the pair that was last seen longest ago is forgotten."""
PEER_FIELDS: Final = ("peer", "member", "accused")


@dataclass(slots=True)
class _TokenBucket:
    lines: float
    at: float
    dropped: int = 0


class RateLimitFilter(logging.Filter):
    """Drops log lines if there are too many of one kind. `dropped` counts them since the process began."""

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
    """Return what a line is counted by: its logger with the event, and the peer.

    For a line of a library, the event is the message without the values that are filled in.
    """
    message: Any = record.msg
    if isinstance(message, Mapping):
        fields = cast("Mapping[str, Any]", message)
        event, peer = fields.get("event"), next((fields[f] for f in PEER_FIELDS if fields.get(f)), "")
    else:
        event, peer = message, next((v for f in PEER_FIELDS if (v := getattr(record, f, ""))), "")
    return f"{record.name} {event}"[:200], str(peer)[:200]


def _attach_dropped_count(record: logging.LogRecord, count: int) -> None:
    message: Any = record.msg
    if isinstance(message, dict):
        record.msg = {**cast("dict[str, Any]", message), "dropped": count}
    else:
        record.dropped = count


def count_dropped_lines() -> int:
    """Return how many lines this process has dropped. A process has one log, whatever runs in it."""
    filters = (log_filter for handler in logging.getLogger().handlers for log_filter in handler.filters)
    return sum(log_filter.dropped for log_filter in filters if isinstance(log_filter, RateLimitFilter))


class LogFileHandler(WatchedFileHandler):
    """Appends the log to a file. If somebody renames or removes the file, the next line begins a new one.

    Raises:
        OSError: the file cannot be opened at the start. Later errors go to the error output.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path, encoding="utf-8")

    def emit(self, record: logging.LogRecord) -> None:
        try:
            super().emit(record)
        except OSError:
            self.handleError(record)


def configure_log(level: LogLevel, to: TextIO | LogFileHandler, log_format: LogFormat = "auto") -> None:
    """Send the log of the node and of its libraries to a stream or a file.

    Args:
        shape: `auto` is words if the log goes to a terminal, and JSON otherwise.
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
    """Cut values that are too long for a line. Numbers and booleans stay as they are."""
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
    """Write an event as one JSON object: first time, level and event, then the fields in the order of their names."""
    return _render_within_size_limit(fields, _format_as_json)


def render_text_line(_: Any, __: str, fields: EventDict) -> str:
    """Write an event as text for people, in one line.

    Only the traces of a defect have lines of their own, which begin with blanks.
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
    """Write an event as a line of at most `LINE_BYTES_MAX`. `left_out` names the fields that are missing or cut.

    Large fields are left out first, then the beginning of a trace, then the other fields, the longest first. Time,
    level and event stay, because they are already cut to a length that fits.
    """
    line = render(fields)
    if _count_bytes(line) <= LINE_BYTES_MAX:
        return line
    remaining, omitted = dict(fields), list[str]()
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
            # A field adds at most its own size to the line. The line is written again only when it may fit.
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
    """Connect libp2p's log to the node's log again. Importing libp2p disconnects it, so call this after the import.

    libp2p reports errors when a peer disconnects. The node's own lines say that better.
    """
    logger = logging.getLogger("libp2p")
    logger.propagate = True
    logger.setLevel(logging.WARNING if level == "debug" else logging.CRITICAL)
