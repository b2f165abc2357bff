"""Tests requests and responses over a single byte stream, against peers that violate the protocol."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock

from comity.gossip.framing import Frame, FrameKind, FrameReader, encode_frame
from comity.gossip.streams import (
    BATCH_BYTES,
    HANDLER_S_MAX,
    QUEUED_REFUSALS_MAX,
    SILENT_S_MIN,
    SILENT_TIMEOUTS_MAX,
    RequestStream,
    ResponseStream,
)
from comity.gossip.transport import ConnectionLimits, RequestError, RequestFailureReason
from comity.protocol.errors import TransportError
from gossip_listeners import echo_payload
from transport_harness import DEADLINE_S

pytestmark = pytest.mark.trio
PEER = "spiffe://south.example/node/n1"


class FakeByteStream:
    """A byte stream whose other end is the test. A write can be held, and reading can break."""

    def __init__(self) -> None:
        self._to_us, self._incoming = trio.open_memory_channel[bytes | None](10_000)
        self.writes: list[bytes] = []
        self.wrote = trio.Event()
        self.gate = trio.Event()
        self.gate.set()

    def say(self, *frames: Frame | bytes) -> None:
        data = b"".join(frame if isinstance(frame, bytes) else encode_frame(frame) for frame in frames)
        self._to_us.send_nowait(data)

    def end(self) -> None:
        self._to_us.send_nowait(b"")

    def break_connection(self) -> None:
        self._to_us.send_nowait(None)

    async def read(self) -> bytes:
        data = await self._incoming.receive()
        if data is None:
            raise TransportError("snapped")
        return data

    async def write(self, data: bytes) -> None:
        await self.gate.wait()
        self.writes.append(data)
        self.wrote.set()

    def parse_frames(self) -> list[Frame]:
        return FrameReader().feed(b"".join(self.writes))

    async def wait_for_frames(self, count_requests: int) -> list[Frame]:
        while len(self.parse_frames()) < count_requests:
            self.wrote = trio.Event()
            await self.wrote.wait()
        return self.parse_frames()


@asynccontextmanager
async def run_stream(
    stream: RequestStream | ResponseStream, within_s: float = DEADLINE_S
) -> AsyncGenerator[trio.Event]:
    """The stream runs meanwhile; the event says that it has ended."""
    stopped_event = trio.Event()

    async def run() -> None:
        await stream.run()
        stopped_event.set()

    with trio.fail_after(within_s):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run)
            yield stopped_event
            nursery.cancel_scope.cancel()


def build_request(number: int, payload: bytes = b"") -> Frame:
    return Frame(FrameKind.REQUEST, number, payload)


def build_response(number: int, payload: bytes = b"") -> Frame:
    return Frame(FrameKind.RESPONSE, number, payload)


async def never_respond(_peer: str, _payload: bytes) -> bytes:
    await trio.sleep_forever()
    raise AssertionError


async def send_request(
    stream: RequestStream, payload: bytes, results: list[object], timeout_s: float = 1.0
) -> None:
    try:
        results.append(await stream.request(payload, timeout_s))
    except RequestError as exc:
        results.append(exc.reason)


def create_requester() -> tuple[FakeByteStream, RequestStream, list[object]]:
    wire = FakeByteStream()
    return wire, RequestStream(PEER, wire, ConnectionLimits()), []


async def test_queued_frames_are_batched_into_one_write() -> None:
    wire, stream, responses = create_requester()
    async with run_stream(stream), trio.open_nursery() as request_nursery:
        wire.gate = trio.Event()
        request_nursery.start_soon(send_request, stream, b"first", responses)
        await trio.testing.wait_all_tasks_blocked()
        for number in range(5):
            request_nursery.start_soon(send_request, stream, bytes([number]), responses)
        await trio.testing.wait_all_tasks_blocked()
        request_nursery.start_soon(send_request, stream, bytes(BATCH_BYTES), responses)
        await trio.testing.wait_all_tasks_blocked()
        wire.gate.set()
        frames = await wire.wait_for_frames(7)
        assert [len(FrameReader().feed(write)) for write in wire.writes] == [1, 5, 1]
        wire.say(*(build_response(frame.request_id, frame.payload) for frame in frames))
    assert len(responses) == 7
    assert not any(isinstance(response, RequestFailureReason) for response in responses)


async def test_request_that_times_out_in_queue_is_never_sent(autojump_clock: MockClock) -> None:
    wire, stream, responses = create_requester()
    wire.gate = trio.Event()
    async with run_stream(stream):
        async with trio.open_nursery() as request_nursery:
            request_nursery.start_soon(send_request, stream, b"in the writer's hands", responses)
            await trio.testing.wait_all_tasks_blocked()
            request_nursery.start_soon(send_request, stream, b"still waiting", responses)
        wire.gate.set()
        await trio.testing.wait_all_tasks_blocked()
    assert responses == [RequestFailureReason.TIMEOUT] * 2
    assert len(wire.parse_frames()) == 1


async def test_stream_closes_after_consecutive_timeouts(autojump_clock: MockClock) -> None:
    """A word in between, even one that answers nothing, shows that the other end lives."""
    wire, stream, responses = create_requester()
    async with run_stream(stream, 60) as stopped_event:
        for _ in range(2):
            for _ in range(SILENT_TIMEOUTS_MAX - 1):
                await send_request(stream, b"", responses)
            wire.say(build_response(999))
            await trio.testing.wait_all_tasks_blocked()
        assert not stopped_event.is_set()
        for _ in range(SILENT_TIMEOUTS_MAX):
            await send_request(stream, b"", responses)
        await stopped_event.wait()
        assert set(responses) == {RequestFailureReason.TIMEOUT}
        assert stream.is_unresponsive
        await send_request(stream, b"", responses)
        assert responses[-1] is RequestFailureReason.CLOSED


async def test_very_short_timeouts_do_not_close_stream(autojump_clock: MockClock) -> None:
    _, stream, responses = create_requester()
    async with run_stream(stream, 60) as stopped_event:
        for _ in range(10 * SILENT_TIMEOUTS_MAX):
            await send_request(stream, b"", responses, SILENT_S_MIN / 100)
        await send_request(stream, b"", responses, -1.0)
        assert not stopped_event.is_set()
        assert set(responses) == {RequestFailureReason.TIMEOUT}
        await send_request(stream, b"", responses, SILENT_S_MIN)
        await stopped_event.wait()


@pytest.mark.parametrize(
    "invalid_frame",
    [b"\xff" * 8, encode_frame(build_request(0)), b"\x00\x00\x00\x01\xc0"],
    ids=["too long", "a request", "no frame"],
)
async def test_invalid_response_frame_closes_stream(invalid_frame: bytes) -> None:
    wire, stream, responses = create_requester()
    async with run_stream(stream) as stopped_event, trio.open_nursery() as request_nursery:
        request_nursery.start_soon(send_request, stream, b"", responses)
        await wire.wait_for_frames(1)
        wire.say(invalid_frame)
        await stopped_event.wait()
    assert responses == [RequestFailureReason.CLOSED]
    assert not stream.is_unresponsive


@pytest.mark.parametrize("method_name", ["end", pytest.param("break_connection", id="snap")])
async def test_pending_requests_fail_when_stream_closes(method_name: str) -> None:
    wire, stream, responses = create_requester()
    async with run_stream(stream) as stopped_event, trio.open_nursery() as request_nursery:
        request_nursery.start_soon(send_request, stream, b"", responses)
        request_nursery.start_soon(send_request, stream, b"", responses)
        await wire.wait_for_frames(2)
        getattr(wire, method_name)()
        await stopped_event.wait()
    assert responses == [RequestFailureReason.CLOSED] * 2


async def test_peer_cannot_report_local_only_failure_reasons() -> None:
    """Whether it is a member, or was reached, is not for the peer to say."""
    wire, stream, responses = create_requester()
    reasons = [b"busy", b"too_large", b"not_a_member", b"timeout", b"\xff", b""]
    async with run_stream(stream):
        for number, reason in enumerate(reasons):
            wire.say(Frame(FrameKind.FAILURE, number, reason))
            async with trio.open_nursery() as request_nursery:
                request_nursery.start_soon(send_request, stream, b"", responses)
                await wire.wait_for_frames(number + 1)
                wire.say(Frame(FrameKind.FAILURE, number, reason))
    assert responses == [
        RequestFailureReason.BUSY,
        RequestFailureReason.TOO_LARGE,
        *[RequestFailureReason.FAILED] * 4,
    ]


async def test_duplicate_and_unsolicited_responses_are_ignored() -> None:
    wire, stream, responses = create_requester()
    async with run_stream(stream), trio.open_nursery() as request_nursery:
        request_nursery.start_soon(send_request, stream, b"", responses)
        await wire.wait_for_frames(1)
        wire.say(build_response(0, b"one"))
        await trio.testing.wait_all_tasks_blocked()
        wire.say(build_response(0, b"two"), build_response(1, b"too soon"))
        await trio.testing.wait_all_tasks_blocked()
        request_nursery.start_soon(send_request, stream, b"", responses)
        await wire.wait_for_frames(2)
        wire.say(build_response(1, b"three"))
    assert responses == [b"one", b"three"]


@pytest.mark.parametrize(
    "invalid_frame", [b"\xff" * 8, encode_frame(build_response(0))], ids=["too long", "an answer"]
)
async def test_invalid_request_frame_closes_stream(invalid_frame: bytes) -> None:
    wire = FakeByteStream()
    async with run_stream(ResponseStream(PEER, wire, echo_payload, ConnectionLimits())) as stopped_event:
        wire.say(build_request(0, b"fine"))
        assert await wire.wait_for_frames(1) == [build_response(0, b"fine")]
        wire.say(invalid_frame)
        await stopped_event.wait()


async def test_peer_that_never_reads_responses_is_disconnected() -> None:
    """Requests keep their places until their answers are written; then come refusals, and at last the end."""
    wire = FakeByteStream()
    wire.gate = trio.Event()
    request_count = 0

    async def count_requests(_peer: str, payload: bytes) -> bytes:
        nonlocal request_count
        request_count += 1
        return payload

    async with run_stream(
        ResponseStream(PEER, wire, count_requests, ConnectionLimits(in_flight=4))
    ) as stopped_event:
        for number in range(QUEUED_REFUSALS_MAX + 10):
            assert not stopped_event.is_set() or number > QUEUED_REFUSALS_MAX
            wire.say(build_request(number))
            await trio.testing.wait_all_tasks_blocked()
        await stopped_event.wait()
    assert request_count == 4


async def test_hanging_handler_times_out_and_frees_its_slot(autojump_clock: MockClock) -> None:
    wire = FakeByteStream()
    async with run_stream(
        ResponseStream(PEER, wire, never_respond, ConnectionLimits(in_flight=1)), 3 * HANDLER_S_MAX
    ):
        started_at = trio.current_time()
        wire.say(build_request(0), build_request(1))
        failed = Frame(FrameKind.FAILURE, 0, b"failed")
        assert await wire.wait_for_frames(2) == [Frame(FrameKind.FAILURE, 1, b"busy"), failed]
        assert trio.current_time() - started_at == pytest.approx(HANDLER_S_MAX)
        wire.say(build_request(2))
        assert (await wire.wait_for_frames(3))[2] == Frame(FrameKind.FAILURE, 2, b"failed")


async def test_handler_exception_details_are_not_sent_to_peer(caplog: pytest.LogCaptureFixture) -> None:
    async def raise_error(_peer: str, payload: bytes) -> bytes:
        raise RuntimeError("the password is 1234")

    wire = FakeByteStream()
    with caplog.at_level(logging.CRITICAL):
        async with run_stream(ResponseStream(PEER, wire, raise_error, ConnectionLimits())):
            wire.say(build_request(5, b"body"))
            assert await wire.wait_for_frames(1) == [Frame(FrameKind.FAILURE, 5, b"failed")]
