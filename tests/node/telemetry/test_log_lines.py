"""Tests the node's log: the event catalog, escaping of untrusted text, and size and rate limits."""

from __future__ import annotations

import ast
import io
import json
import logging
import re
from collections.abc import Generator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
import structlog
import trio

from api_calls import build_step_request, run_solo_node, submit_step
from comity import __version__
from comity.node.core.peer_requests import handle_peer_request
from comity.node.node_dir.config import LogFormat
from comity.node.telemetry.instrumented_core import InstrumentedCore
from comity.node.telemetry.log_catalog import EVENTS
from comity.node.telemetry.log_lines import (
    BUCKETS_MAX,
    EVENT_BURST_LINES,
    LINE_BYTES_MAX,
    OMITTED_NAMES_MAX,
    PEER_BURST_LINES,
    PEER_LINE_EVERY_S,
    TEXT_MAX,
    LogFileHandler,
    RateLimitFilter,
    configure_log,
    count_dropped_lines,
)
from comity.node.telemetry.metrics import Metrics
from comity.protocol.bodies.execution import VoteRequest
from comity.protocol.exchange.frames import VoteRequestFrame, encode_frame
from command_line import run_comity
from core_callbacks import DENY_ALL
from in_process_nodes import create_member
from memory_coalition import ENGINES, NORTH, SOUTH, START, MemoryCoalition
from virtual_time_nodes import TrioClock, VirtualTimeNode

ROOT = Path(__file__).resolve().parents[3]
LEVELS = {"debug", "info", "warning", "error", "exception"}


class FakeTerminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@contextmanager
def redirect_log(
    stream: io.StringIO | LogFileHandler, level: Any = "debug", shape: LogFormat = "auto"
) -> Generator[None]:
    """The log of a node goes there, inside."""
    root = logging.getLogger()
    before = root.handlers[:], root.level
    configure_log(level, stream, shape)
    try:
        yield
    finally:
        root.handlers[:] = before[0]
        root.setLevel(before[1])
        structlog.reset_defaults()


# The catalogue


def collect_logged_events() -> dict[str, tuple[set[str], set[str]]]:
    """Every event in the code, with its levels and the fields that any line of it has."""
    events_by_name: dict[str, tuple[set[str], set[str]]] = {}
    for path in [*sorted((ROOT / "node").rglob("*.py")), *sorted((ROOT / "gossip").rglob("*.py"))]:
        text = path.read_text()
        for call in ast.walk(ast.parse(text)) if "log." in text else ():
            if not isinstance(call, ast.Call) or not isinstance(call.func, ast.Attribute):
                continue
            if call.func.attr not in LEVELS or ast.unparse(call.func.value) not in {"log", "_log"}:
                continue
            first = call.args[0]
            names = [first.body, first.orelse] if isinstance(first, ast.IfExp) else [first]
            fields = {keyword.arg or "**" for keyword in call.keywords} - {"extra", "exc_info"}
            for keyword in call.keywords:
                if keyword.arg == "extra":
                    assert isinstance(keyword.value, ast.Dict)
                    fields |= {ast.literal_eval(key) for key in keyword.value.keys if key is not None}
            for name in names:
                assert isinstance(name, ast.Constant), f"{path.name}: {ast.unparse(call)}"
                assert re.fullmatch(r"[a-z_]+", str(name.value)), f"{path.name}: {ast.unparse(call)}"
                levels, known_fields = events_by_name.setdefault(str(name.value), (set(), set()))
                levels.add("error" if call.func.attr == "exception" else call.func.attr)
                known_fields |= fields
    return events_by_name


@pytest.mark.slow
def test_event_catalog_matches_events_in_code() -> None:
    events = [event for group in EVENTS.values() for event in group]
    listed = {event.name: ({event.level}, set(event.fields.split())) for event in events}
    assert len(listed) == len(events) > 20
    # The code chooses the level of this event while it runs.
    assert listed.pop("page_request")
    assert listed == collect_logged_events()


# What a line is


def test_log_line_is_one_json_object_with_control_characters_escaped() -> None:
    lines = io.StringIO()
    hostile_text = "\x1b[2J\n{'event': 'decided'}\u202e\u2028" + "x" * 10_000
    with redirect_log(lines):
        log = structlog.get_logger("comity.node")
        log.warning("page_unreadable", peer="spiffe://a.example/node/n1", detail=hostile_text)
        logging.getLogger("comity.gossip.streams").warning(
            "stream_rules_broken", extra={"peer": "spiffe://a.example/node/n1", "detail": hostile_text}
        )
    text = lines.getvalue()
    assert len(text.splitlines()) == 2
    assert text.replace("\n", "").isprintable()
    for build_log_record in map(json.loads, text.splitlines()):
        assert list(build_log_record)[:3] == ["at", "level", "event"]
        assert build_log_record["level"] == "warning"
        assert build_log_record["peer"] == "spiffe://a.example/node/n1"
        assert build_log_record["detail"] == hostile_text[: TEXT_MAX - 3] + "..."


WIDE = "\U0010ffff" * TEXT_MAX
"""Has twelve bytes for each character in JSON, and ten in words."""
PEER = "spiffe://a.example/node/n1"


@pytest.mark.mostly_slow(14)
@pytest.mark.parametrize("shape", ["json", "words"])
@pytest.mark.parametrize(
    ("fields", "left_out"),
    [
        ({}, []),
        ({"detail": WIDE, "reason": "x"}, []),
        ({"detail": [WIDE] * 32, "reason": "x"}, ["detail"]),
        ({"detail": {f"k{n}": [WIDE] * 32 for n in range(2)}}, ["detail"]),
        ({"a": WIDE, "b": WIDE, "c": WIDE[:-1], "reason": "x"}, ["a", "b"]),
        ({f"f{n:03}": "x" * 80 for n in range(400)}, None),
        ({f"{n:03}{WIDE}": WIDE for n in range(60)}, None),
    ],
)
def test_oversized_line_is_truncated_and_lists_omitted_fields(
    shape: LogFormat, fields: dict[str, Any], left_out: list[str] | None
) -> None:
    lines = io.StringIO()
    with redirect_log(lines, shape=shape):
        structlog.get_logger("comity.node").warning(f"page_unreadable {WIDE}", peer=PEER, **fields)
    (text,) = lines.getvalue().splitlines()
    assert len(text.encode()) <= LINE_BYTES_MAX
    assert text.isprintable()
    if shape == "words":
        assert ("left_out=" in text) == (left_out != [])
        assert "page_unreadable" in text
        return
    build_log_record = json.loads(text)
    assert [*build_log_record][:3] == ["at", "level", "event"]
    assert build_log_record["event"].startswith("page_unreadable")
    if left_out is None:
        assert len(build_log_record["left_out"]) == OMITTED_NAMES_MAX + 1
        assert re.fullmatch(r"and \d+ more", build_log_record["left_out"][-1])
    else:
        assert build_log_record["peer"] == PEER
        assert build_log_record.get("left_out", []) == left_out
        assert build_log_record.keys() == {
            "at",
            "level",
            "event",
            "logger",
            "peer",
            *fields,
            *(["left_out"] if left_out else []),
        } - {*left_out}


def raise_error(depth: int, text: str) -> None:
    if depth:
        raise_error(depth - 1, text)
    raise ValueError(text)


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize("shape", ["json", "words"])
@pytest.mark.parametrize("text", ["it broke", f"{WIDE * 4} it broke"], ids=["deep", "wide"])
def test_truncated_traceback_retains_its_end(shape: LogFormat, text: str) -> None:
    lines = io.StringIO()
    with redirect_log(lines, shape=shape):
        try:
            raise_error(400, text)
        except ValueError:
            structlog.get_logger("comity.node").exception("peer_unbearable", peer=PEER, detail=[WIDE] * 32)
    output = lines.getvalue()
    assert len(output.rstrip("\n").encode()) <= LINE_BYTES_MAX
    assert output.rstrip("\n").endswith("it broke" if shape == "words" else "}")
    assert PEER in output
    if shape == "json":
        build_log_record = json.loads(output)
        assert build_log_record["exception"].endswith("it broke")
        assert build_log_record["left_out"] == (["detail"] if text == "it broke" else ["detail", "exception"])


def test_terminals_default_to_text_format_and_newlines_are_escaped() -> None:
    hostile_text = "\x1b[2J\nfake: all is well\u202e"
    for shape, stream, is_text in (
        ("auto", FakeTerminal(), True),
        ("auto", io.StringIO(), False),
        ("words", io.StringIO(), True),
        ("json", FakeTerminal(), False),
    ):
        with redirect_log(stream, shape=shape):
            log = structlog.get_logger("comity.node")
            log.info("peer_up", peer=hostile_text, count=3)
            try:
                raise ValueError(hostile_text)
            except ValueError:
                log.exception("peer_unbearable", peer="spiffe://a.example/node/n1")
        first, *rest = stream.getvalue().splitlines()
        assert first.startswith("{") is not is_text
        assert stream.getvalue().replace("\n", "").isprintable()
        if is_text:
            assert first.endswith(r'count=3 peer="\x1b[2J\nfake: all is well\u202e"')
            assert rest[0].endswith("peer=spiffe://a.example/node/n1")
            assert all(build_log_record.startswith("    ") for build_log_record in rest[1:])
            assert len(rest) > 3


def test_rotated_or_deleted_log_file_is_recreated(tmp_path: Path) -> None:
    path = tmp_path / "node.log"
    with closing(LogFileHandler(path)) as file, redirect_log(file):
        log = structlog.get_logger("comity.node")
        log.info("first")
        path.rename(tmp_path / "node.log.1")
        log.info("second")
        path.unlink()
        path.mkdir()
        log.info("lost")
        path.rmdir()
        log.info("last")
    assert '"first"' in (tmp_path / "node.log.1").read_text()
    assert [json.loads(build_log_record)["event"] for build_log_record in path.read_text().splitlines()] == [
        "last"
    ]


def test_node_starting_is_logged_before_startup_failure(temp_dir: Path) -> None:
    """This home belongs to no coalition, so the start fails at the first file that is read after its settings."""
    home = create_member(temp_dir, NORTH)
    with redirect_log(io.StringIO()):
        first_line, *failure = run_comity("node", "start", "--home", home.path, status=2).errors.splitlines()
    assert "is not in a coalition yet" in " ".join(failure)
    build_log_record = json.loads(first_line)
    assert (build_log_record["event"], build_log_record["home"], build_log_record["version"]) == (
        "node_starting",
        str(home.path),
        __version__,
    )


@pytest.mark.slow
async def test_node_lifecycle_and_decisions_are_logged_in_order(temp_dir: Path) -> None:
    lines = io.StringIO()
    with redirect_log(lines, "info"):
        async with run_solo_node(temp_dir) as node:
            await submit_step(node, build_step_request("plain/a"))
            await submit_step(node, build_step_request("forbidden/a"))
            await node.shut_down()
    entries = [json.loads(build_log_record) for build_log_record in lines.getvalue().splitlines()]
    events = [build_log_record["event"] for build_log_record in entries]
    assert [e for e in events if e not in {"request", "coalition_written"}] == [
        "node_ready",
        "decided",
        "decided",
        "node_stopping",
        "node_stopped",
    ]
    decided = [build_log_record for build_log_record in entries if build_log_record["event"] == "decided"]
    assert [build_log_record["outcome"] for build_log_record in decided] == ["execute", "refuse"]
    assert all(re.fullmatch("[0-9a-f]{64}", build_log_record["intent"]) for build_log_record in decided)


# How many there are


def build_log_record(event: str, **fields: Any) -> logging.LogRecord:
    payload: Any = {"event": event, **fields}
    return logging.LogRecord("comity.node", logging.WARNING, "", 0, payload, None, None)


def test_lines_are_rate_limited_per_peer_and_report_dropped_count() -> None:
    seconds = 0.0
    bound = RateLimitFilter(lambda: seconds)
    written = [
        bound.filter(build_log_record("page_unreadable", peer="a", detail=str(i))) for i in range(1_000)
    ]
    assert written == [True] * PEER_BURST_LINES + [False] * (1_000 - PEER_BURST_LINES)
    assert bound.dropped == 1_000 - PEER_BURST_LINES
    # Neither another peer nor another event pays for it.
    assert bound.filter(build_log_record("page_unreadable", peer="b"))
    assert bound.filter(build_log_record("peer_down", peer="a"))
    seconds = PEER_LINE_EVERY_S
    late_record = build_log_record("page_unreadable", peer="a")
    assert bound.filter(late_record)
    assert late_record.msg == {"event": "page_unreadable", "peer": "a", "dropped": 1_000 - PEER_BURST_LINES}
    assert not bound.filter(build_log_record("page_unreadable", peer="a"))


@pytest.mark.slow
def test_sustained_peer_errors_log_about_one_line_per_minute() -> None:
    seconds = 0.0
    bound = RateLimitFilter(lambda: seconds)
    written = 0
    for second in range(0, 86_400, 10):
        seconds = float(second)
        written += bound.filter(build_log_record("stream_rules_broken", peer="a"))
    assert written <= PEER_BURST_LINES + 1_440


def test_lines_without_peer_are_rate_limited() -> None:
    bound = RateLimitFilter(lambda: 0.0)
    assert (
        sum(bound.filter(build_log_record("request", path=f"/{i}")) for i in range(2 * EVENT_BURST_LINES))
        == EVENT_BURST_LINES
    )


def test_rate_limiter_tracks_bounded_number_of_keys() -> None:
    bound = RateLimitFilter(lambda: 0.0)
    for number in range(2 * BUCKETS_MAX):
        bound.filter(build_log_record("peer_up", peer=str(number)))
    assert len(bound._buckets) == BUCKETS_MAX


@pytest.mark.slow
async def test_invalid_vote_requests_do_not_flood_log(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """A member's node sends asks that nobody can vote on: each is answered, and the log stays short."""
    coalition = MemoryCoalition()
    node = VirtualTimeNode(coalition[NORTH], None, TrioClock())
    core = InstrumentedCore(
        Metrics(),
        node.core.identity,
        node.store,
        TrioClock(),
        ENGINES,
        (coalition[NORTH].epoch,),
        callbacks=DENY_ALL,
    )
    core.admit_records(coalition.common)
    south = coalition[SOUTH].node
    lines = io.StringIO()
    with redirect_log(lines, "info"):
        for number in range(500):
            body = VoteRequest(salt=b"", intent=bytes(32), t=START + number, epochs=(), relied=())
            vote_request = south.create_record("ask", body, at=START + number, subject=(bytes(32),))
            handle_peer_request(
                core,
                encode_frame(VoteRequestFrame(ask=vote_request.to_bytes())),
                "spiffe://b.example/node/n1",
            )
        dropped = count_dropped_lines()
    entries = [json.loads(text) for text in lines.getvalue().splitlines()]
    assert {entry["event"] for entry in entries} == {"ask_declined"}
    assert len(entries) == PEER_BURST_LINES
    assert dropped == 500 - PEER_BURST_LINES
