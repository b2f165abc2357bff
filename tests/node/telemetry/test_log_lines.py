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


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@contextmanager
def logging_to(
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


def said_in_code() -> dict[str, tuple[set[str], set[str]]]:
    """Every event in the code, with its levels and the fields that any line of it has."""
    found: dict[str, tuple[set[str], set[str]]] = {}
    for path in [*sorted((ROOT / "node").rglob("*.py")), *sorted((ROOT / "gossip").rglob("*.py"))]:
        text = path.read_text()
        for call in ast.walk(ast.parse(text)) if "log." in text else ():
            if not isinstance(call, ast.Call) or not isinstance(call.func, ast.Attribute):
                continue
            if call.func.attr not in LEVELS or ast.unparse(call.func.value) not in {"log", "_log"}:
                continue
            first = call.args[0]
            names = [first.body, first.orelse] if isinstance(first, ast.IfExp) else [first]
            fields = {keyword.arg or "**" for keyword in call.keywords} - {"extra"}
            for keyword in call.keywords:
                if keyword.arg == "extra":
                    assert isinstance(keyword.value, ast.Dict)
                    fields |= {ast.literal_eval(key) for key in keyword.value.keys if key is not None}
            for name in names:
                assert isinstance(name, ast.Constant), f"{path.name}: {ast.unparse(call)}"
                assert re.fullmatch(r"[a-z_]+", str(name.value)), f"{path.name}: {ast.unparse(call)}"
                levels, held = found.setdefault(str(name.value), (set(), set()))
                levels.add("error" if call.func.attr == "exception" else call.func.attr)
                held |= fields
    return found


@pytest.mark.slow
def test_event_catalog_matches_events_in_code() -> None:
    events = [each for group in EVENTS.values() for each in group]
    listed = {each.name: ({each.level}, set(each.fields.split())) for each in events}
    assert len(listed) == len(events) > 20
    # The code chooses the level of this event while it runs.
    assert listed.pop("page_request")
    assert listed == said_in_code()


# What a line is


def test_log_line_is_one_json_object_with_control_characters_escaped() -> None:
    lines = io.StringIO()
    hostile = "\x1b[2J\n{'event': 'decided'}\u202e\u2028" + "x" * 10_000
    with logging_to(lines):
        log = structlog.get_logger("comity.node")
        log.warning("page_unreadable", peer="spiffe://a.example/node/n1", detail=hostile)
        logging.getLogger("comity.gossip.streams").warning(
            "stream_rules_broken", extra={"peer": "spiffe://a.example/node/n1", "detail": hostile}
        )
    text = lines.getvalue()
    assert len(text.splitlines()) == 2
    assert text.replace("\n", "").isprintable()
    for line in map(json.loads, text.splitlines()):
        assert list(line)[:3] == ["at", "level", "event"]
        assert line["level"] == "warning"
        assert line["peer"] == "spiffe://a.example/node/n1"
        assert line["detail"] == hostile[: TEXT_MAX - 3] + "..."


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
    with logging_to(lines, shape=shape):
        structlog.get_logger("comity.node").warning(f"page_unreadable {WIDE}", peer=PEER, **fields)
    (text,) = lines.getvalue().splitlines()
    assert len(text.encode()) <= LINE_BYTES_MAX
    assert text.isprintable()
    if shape == "words":
        assert ("left_out=" in text) == (left_out != [])
        assert "page_unreadable" in text
        return
    line = json.loads(text)
    assert [*line][:3] == ["at", "level", "event"]
    assert line["event"].startswith("page_unreadable")
    if left_out is None:
        assert len(line["left_out"]) == OMITTED_NAMES_MAX + 1
        assert re.fullmatch(r"and \d+ more", line["left_out"][-1])
    else:
        assert line["peer"] == PEER
        assert line.get("left_out", []) == left_out
        assert line.keys() == {
            "at",
            "level",
            "event",
            "logger",
            "peer",
            *fields,
            *(["left_out"] if left_out else []),
        } - {*left_out}


def failing(depth: int, text: str) -> None:
    if depth:
        failing(depth - 1, text)
    raise ValueError(text)


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize("shape", ["json", "words"])
@pytest.mark.parametrize("text", ["it broke", f"{WIDE * 4} it broke"], ids=["deep", "wide"])
def test_truncated_traceback_retains_its_end(shape: LogFormat, text: str) -> None:
    lines = io.StringIO()
    with logging_to(lines, shape=shape):
        try:
            failing(400, text)
        except ValueError:
            structlog.get_logger("comity.node").exception("peer_unbearable", peer=PEER, detail=[WIDE] * 32)
    said = lines.getvalue()
    assert len(said.rstrip("\n").encode()) <= LINE_BYTES_MAX
    assert said.rstrip("\n").endswith("it broke" if shape == "words" else "}")
    assert PEER in said
    if shape == "json":
        line = json.loads(said)
        assert line["exception"].endswith("it broke")
        assert line["left_out"] == (["detail"] if text == "it broke" else ["detail", "exception"])


def test_terminals_default_to_text_format_and_newlines_are_escaped() -> None:
    hostile = "\x1b[2J\nfake: all is well\u202e"
    for shape, stream, words in (
        ("auto", Terminal(), True),
        ("auto", io.StringIO(), False),
        ("words", io.StringIO(), True),
        ("json", Terminal(), False),
    ):
        with logging_to(stream, shape=shape):
            log = structlog.get_logger("comity.node")
            log.info("peer_up", peer=hostile, count=3)
            try:
                raise ValueError(hostile)
            except ValueError:
                log.exception("peer_unbearable", peer="spiffe://a.example/node/n1")
        first, *rest = stream.getvalue().splitlines()
        assert first.startswith("{") is not words
        assert stream.getvalue().replace("\n", "").isprintable()
        if words:
            assert first.endswith(r'count=3 peer="\x1b[2J\nfake: all is well\u202e"')
            assert rest[0].endswith("peer=spiffe://a.example/node/n1")
            assert all(line.startswith("    ") for line in rest[1:])
            assert len(rest) > 3


def test_rotated_or_deleted_log_file_is_recreated(tmp_path: Path) -> None:
    path = tmp_path / "node.log"
    with closing(LogFileHandler(path)) as file, logging_to(file):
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
    assert [json.loads(line)["event"] for line in path.read_text().splitlines()] == ["last"]


def test_node_starting_is_logged_before_startup_failure(place: Path) -> None:
    """This home belongs to no coalition, so the start fails at the first file that is read after its settings."""
    home = create_member(place, NORTH)
    with logging_to(io.StringIO()):
        told, *failure = run_comity("node", "start", "--home", home.path, status=2).errors.splitlines()
    assert "is not in a coalition yet" in " ".join(failure)
    line = json.loads(told)
    assert (line["event"], line["home"], line["version"]) == ("node_starting", str(home.path), __version__)


@pytest.mark.slow
async def test_node_lifecycle_and_decisions_are_logged_in_order(place: Path) -> None:
    lines = io.StringIO()
    with logging_to(lines, "info"):
        async with run_solo_node(place) as house:
            await submit_step(house, build_step_request("plain/a"))
            await submit_step(house, build_step_request("forbidden/a"))
            await house.shut_down()
    told = [json.loads(line) for line in lines.getvalue().splitlines()]
    events = [line["event"] for line in told]
    assert [e for e in events if e not in {"request", "coalition_written"}] == [
        "node_ready",
        "decided",
        "decided",
        "node_stopping",
        "node_stopped",
    ]
    decided = [line for line in told if line["event"] == "decided"]
    assert [line["outcome"] for line in decided] == ["execute", "refuse"]
    assert all(re.fullmatch("[0-9a-f]{64}", line["intent"]) for line in decided)


# How many there are


def line(event: str, **fields: Any) -> logging.LogRecord:
    said: Any = {"event": event, **fields}
    return logging.LogRecord("comity.node", logging.WARNING, "", 0, said, None, None)


def test_lines_are_rate_limited_per_peer_and_report_dropped_count() -> None:
    seconds = 0.0
    bound = RateLimitFilter(lambda: seconds)
    written = [bound.filter(line("page_unreadable", peer="a", detail=str(i))) for i in range(1_000)]
    assert written == [True] * PEER_BURST_LINES + [False] * (1_000 - PEER_BURST_LINES)
    assert bound.dropped == 1_000 - PEER_BURST_LINES
    # Neither another peer nor another event pays for it.
    assert bound.filter(line("page_unreadable", peer="b"))
    assert bound.filter(line("peer_down", peer="a"))
    seconds = PEER_LINE_EVERY_S
    late = line("page_unreadable", peer="a")
    assert bound.filter(late)
    assert late.msg == {"event": "page_unreadable", "peer": "a", "dropped": 1_000 - PEER_BURST_LINES}
    assert not bound.filter(line("page_unreadable", peer="a"))


@pytest.mark.slow
def test_sustained_peer_errors_log_about_one_line_per_minute() -> None:
    seconds = 0.0
    bound = RateLimitFilter(lambda: seconds)
    written = 0
    for second in range(0, 86_400, 10):
        seconds = float(second)
        written += bound.filter(line("stream_rules_broken", peer="a"))
    assert written <= PEER_BURST_LINES + 1_440


def test_lines_without_peer_are_rate_limited() -> None:
    bound = RateLimitFilter(lambda: 0.0)
    assert (
        sum(bound.filter(line("request", path=f"/{i}")) for i in range(2 * EVENT_BURST_LINES))
        == EVENT_BURST_LINES
    )


def test_rate_limiter_tracks_bounded_number_of_keys() -> None:
    bound = RateLimitFilter(lambda: 0.0)
    for number in range(2 * BUCKETS_MAX):
        bound.filter(line("peer_up", peer=str(number)))
    assert len(bound._buckets) == BUCKETS_MAX


@pytest.mark.slow
async def test_invalid_vote_requests_do_not_flood_log(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """A member's node sends asks that nobody can vote on: each is answered, and the log stays short."""
    world = MemoryCoalition()
    node = VirtualTimeNode(world[NORTH], None, TrioClock())
    core = InstrumentedCore(
        Metrics(),
        node.core.identity,
        node.store,
        TrioClock(),
        ENGINES,
        (world[NORTH].epoch,),
        callbacks=DENY_ALL,
    )
    core.admit_records(world.common)
    south = world[SOUTH].node
    lines = io.StringIO()
    with logging_to(lines, "info"):
        for number in range(500):
            body = VoteRequest(salt=b"", intent=bytes(32), t=START + number, epochs=(), relied=())
            ask = south.create_record("ask", body, at=START + number, subject=(bytes(32),))
            handle_peer_request(
                core, encode_frame(VoteRequestFrame(ask=ask.to_bytes())), "spiffe://b.example/node/n1"
            )
        dropped = count_dropped_lines()
    told = [json.loads(text) for text in lines.getvalue().splitlines()]
    assert {each["event"] for each in told} == {"ask_declined"}
    assert len(told) == PEER_BURST_LINES
    assert dropped == 500 - PEER_BURST_LINES
