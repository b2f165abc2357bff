"""Matches responses to requests on a long-lived stream, and handles timeouts, `busy` errors, and unresponsive peers.

There is one stream for each ordered pair of nodes. Each node sends requests on the stream that it opened, and responds
on the stream that the other node opened. This has three advantages:

- If both nodes dial simultaneously, they don't have to agree on which of two streams to use.
- Exactly one side is responsible for reopening a stream.
- A flood of requests from the other node does not delay this node's own requests.

If a peer violates the stream protocol, the stream is closed, and the next stream starts with a clean state.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final, Protocol

import trio

from comity.gossip.framing import Frame, FrameKind, FrameReader, encode_frame
from comity.gossip.transport import (
    ConnectionLimits,
    PeerName,
    RequestError,
    RequestFailureReason,
    RequestHandler,
)
from comity.protocol.errors import DecodeError, TransportError

BATCH_BYTES: Final = 65_524
"""Queued frames are combined into a single write of up to this size, which is what yamux puts into one of its own
frames.
"""
QUEUED_REFUSALS_MAX: Final = 256
"""The maximum number of `busy` responses that can be queued for a peer. A peer that keeps sending requests without
reading is disconnected.
"""
SILENT_TIMEOUTS_MAX: Final = 3
"""The number of consecutive requests that may time out, with no data received in between, before the connection is
closed.
"""
SILENT_S_MIN: Final = 2.0
"""The minimum period of silence before the connection is closed, because three requests with short timeouts don't prove
that a distant peer is gone.
"""
HANDLER_S_MAX: Final = 120.0
"""A handler that takes longer than this is canceled. Otherwise, it would count as one of the peer's pending requests
forever.
"""

_PEER_REASONS: Final = {
    reason.encode("ascii"): reason for reason in (RequestFailureReason.BUSY, RequestFailureReason.TOO_LARGE)
}
"""The failure reasons that a peer may report. Any other reason is treated as `failed`."""
_log = logging.getLogger(__name__)


class ByteStream(Protocol):
    """An ordered byte stream with a single reader and a single writer."""

    async def read(self) -> bytes:
        """Return the bytes that are available, or an empty byte string at the end of the stream.

        Raises:
            `TransportError`: if the stream is broken.
        """
        ...

    async def write(self, data: bytes) -> None:
        """Write `data` to the stream.

        Raises:
            `TransportError`: if the stream is broken, in which case it is unknown how much was sent.
        """
        ...


class _Outbox:
    """The queue of outgoing frames on a stream.

    A single task writes the frames, so writes never interleave and a request timeout cannot truncate a frame.
    """

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        self._frames: deque[bytes] = deque()
        self._frames_being_written = 0
        self._writer = trio.lowlevel.ParkingLot()
        self.written = trio.lowlevel.ParkingLot()
        """Tasks that are parked here are woken after each write."""

    @property
    def backlog(self) -> int:
        """The number of frames that have not been fully written yet."""
        return len(self._frames) + self._frames_being_written

    def enqueue_frame(self, frame: bytes) -> None:
        self._frames.append(frame)
        self._writer.unpark()

    def remove_queued_frame(self, frame: bytes) -> None:
        """Remove a frame from the queue, unless writing it has already begun."""
        for index, queued_frame in enumerate(self._frames):
            if queued_frame is frame:
                del self._frames[index]
                return

    async def run(self) -> None:
        frames = self._frames
        while True:
            while not frames:
                await self._writer.park()
            batch = [frames.popleft()]
            size = len(batch[0])
            while frames and size + len(frames[0]) <= BATCH_BYTES:
                size += len(frames[0])
                batch.append(frames.popleft())
            self._frames_being_written = len(batch)
            await self._stream.write(b"".join(batch))
            self._frames_being_written = 0
            # An idle stream must not keep its last response in memory.
            batch.clear()
            self.written.unpark_all()


class _PendingRequest:
    __slots__ = ("answer", "done")

    def __init__(self) -> None:
        self.answer: Frame | None = None
        self.done = trio.Event()


class RequestStream:
    """The client side of a stream, which sends requests to a peer and waits for the responses.

    Attributes:
        is_unresponsive: Whether the stream was closed because requests timed out and no data arrived. If so, the
            underlying connection is probably broken too.
    """

    def __init__(self, peer: PeerName, stream: ByteStream, limits: ConnectionLimits) -> None:
        self.is_unresponsive = False
        self._peer = peer
        self._stream = stream
        self._limits = limits
        self._outbox = _Outbox(stream)
        self._pending: dict[int, _PendingRequest] = {}
        self._in_flight_slots = trio.Semaphore(limits.in_flight, max_value=limits.in_flight)
        self._next_id = 0
        self._silent_timeouts = 0
        self._silent_since = 0.0
        self._open = True
        self._scope = trio.CancelScope()

    async def run(self) -> None:
        """Send requests and read responses until the stream closes for any reason, then fail all pending requests."""
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(_run_stream_task, self._peer, self._scope, self._outbox.run)
                    await _run_stream_task(self._peer, self._scope, self._read_responses)
        finally:
            self._open = False
            for pending in self._pending.values():
                pending.done.set()

    async def request(self, payload: bytes, timeout_s: float) -> bytes:
        """Send one request and return the response, as described in `Transport.request`."""
        if len(payload) > self._limits.frame_bytes:
            raise RequestError(
                RequestFailureReason.TOO_LARGE,
                self._peer,
                f"the request is {len(payload)} bytes, which exceeds the size limit",
            )
        response: Frame | None = None
        started_at = trio.current_time()
        with trio.move_on_after(max(0.0, timeout_s)) as deadline:
            # Fast path: the number of pending requests is almost always below the limit, so there is no need to wait.
            try:
                self._in_flight_slots.acquire_nowait()
            except trio.WouldBlock:
                await self._in_flight_slots.acquire()
            try:
                response = await self._send_and_await_response(payload)
            finally:
                self._in_flight_slots.release()
        if deadline.cancelled_caught:
            self._record_timeout(started_at)
            raise RequestError(
                RequestFailureReason.TIMEOUT, self._peer, f"no response within {timeout_s:g} s"
            )
        if response is None:
            raise RequestError(RequestFailureReason.CLOSED, self._peer)
        if response.kind is FrameKind.FAILURE:
            reason = _PEER_REASONS.get(response.payload, RequestFailureReason.FAILED)
            raise RequestError(reason, self._peer, "reported by the peer")
        return response.payload

    async def _send_and_await_response(self, payload: bytes) -> Frame | None:
        if not self._open:
            return None
        request_id = self._next_id
        self._next_id += 1
        frame = encode_frame(Frame(FrameKind.REQUEST, request_id, payload))
        pending = self._pending[request_id] = _PendingRequest()
        self._outbox.enqueue_frame(frame)
        try:
            await pending.done.wait()
        except trio.Cancelled:
            self._outbox.remove_queued_frame(frame)
            raise
        finally:
            del self._pending[request_id]
        return pending.answer

    async def _read_responses(self) -> None:
        reader = FrameReader(self._limits.frame_bytes)
        while data := await self._stream.read():
            self._silent_timeouts = 0
            for frame in reader.feed(data):
                if frame.kind is FrameKind.REQUEST:
                    raise DecodeError("received a request on an outbound stream")
                # An unknown ID is a late response to a request that was abandoned, which is not an error.
                pending = self._pending.get(frame.request_id)
                if pending is not None:
                    pending.answer = frame
                    pending.done.set()

    def _record_timeout(self, started_at: float) -> None:
        if self._silent_timeouts == 0:
            self._silent_since = started_at
        self._silent_timeouts += 1
        silent_long_enough = trio.current_time() - self._silent_since >= SILENT_S_MIN
        if silent_long_enough and self._silent_timeouts >= SILENT_TIMEOUTS_MAX:
            self.is_unresponsive = True
            self._scope.cancel()


class ResponseStream:
    """The server side of a stream, which reads a peer's requests and writes the responses.

    Args:
        wait_when_busy: What to do when the limit on concurrent requests (`limits.in_flight`) is reached. If true, stop
            reading until a response has been written. If false, refuse further requests.
    """

    def __init__(
        self,
        peer: PeerName,
        stream: ByteStream,
        handler: RequestHandler,
        limits: ConnectionLimits,
        *,
        wait_when_busy: bool = False,
    ) -> None:
        self._wait_when_busy = wait_when_busy
        self._peer = peer
        self._stream = stream
        self._handler = handler
        self._limits = limits
        self._outbox = _Outbox(stream)
        self._active_handlers = 0
        self._scope = trio.CancelScope()

    async def run(self) -> None:
        """Handle requests until the stream closes for any reason, then cancel any handlers that are still running."""
        with self._scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_run_stream_task, self._peer, self._scope, self._outbox.run)
                await _run_stream_task(self._peer, self._scope, lambda: self._read_requests(nursery))

    async def _read_requests(self, nursery: trio.Nursery) -> None:
        reader = FrameReader(self._limits.frame_bytes)
        while data := await self._stream.read():
            for frame in reader.feed(data):
                if frame.kind is not FrameKind.REQUEST:
                    raise DecodeError("received a response on an inbound stream")
                if self._wait_when_busy:
                    while self._active_handlers + self._outbox.backlog >= self._limits.in_flight:
                        await self._outbox.written.park()
                # A request is pending until its response is written, so a peer that does not read cannot start more
                # work.
                backlog = self._outbox.backlog
                if self._active_handlers + backlog < self._limits.in_flight:
                    self._active_handlers += 1
                    nursery.start_soon(self._handle_request, frame)
                elif backlog < QUEUED_REFUSALS_MAX:
                    self._outbox.enqueue_frame(
                        _encode_failure_frame(frame.request_id, RequestFailureReason.BUSY)
                    )
                else:
                    raise TransportError("the peer keeps sending requests without reading the responses")

    async def _handle_request(self, request: Frame) -> None:
        response: bytes | None = None
        try:
            with trio.move_on_after(HANDLER_S_MAX):
                response = await self._handler(self._peer, request.payload)
        except Exception:  # noqa: BLE001  a handler error must not close the stream
            _log.exception("handler_failed", extra={"peer": self._peer})
        finally:
            self._active_handlers -= 1
        if response is None:
            frame = _encode_failure_frame(request.request_id, RequestFailureReason.FAILED)
        elif len(response) > self._limits.frame_bytes:
            detail = f"the response was not sent because it is too large ({len(response)} bytes)"
            _log.error("answer_too_large", extra={"peer": self._peer, "detail": detail})
            frame = _encode_failure_frame(request.request_id, RequestFailureReason.TOO_LARGE)
        else:
            frame = encode_frame(Frame(FrameKind.RESPONSE, request.request_id, response))
        self._outbox.enqueue_frame(frame)


async def _run_stream_task(
    peer: PeerName, scope: trio.CancelScope, task: Callable[[], Awaitable[None]]
) -> None:
    """Run a stream's reader or writer task, and cancel the stream's other tasks when it finishes.

    Network errors and protocol violations by the peer are logged instead of raised.
    """
    try:
        await task()
    except DecodeError as exc:
        _log.warning("stream_rules_broken", extra={"peer": peer, "detail": str(exc)})
    except TransportError as exc:
        _log.debug("stream_broke", extra={"peer": peer, "detail": str(exc)})
    scope.cancel()


def _encode_failure_frame(request_id: int, reason: RequestFailureReason) -> bytes:
    return encode_frame(Frame(FrameKind.FAILURE, request_id, reason.encode("ascii")))
