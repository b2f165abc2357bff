"""The file transfer stream, which opens on demand and has a concurrency limit, an idle timeout, and flow control.

File transfers use the same connection as votes. To avoid delaying votes, the stream keeps little data in flight, and
closing the stream leaves the connection open.

Spec: docs/spec/peer.md.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

import comity.gossip.libp2p_imports  # pyright: ignore[reportUnusedImport]

import trio
from libp2p.abc import INetConn, INetStream
from libp2p.custom_types import TProtocol
from libp2p.stream_muxer.yamux.yamux import DEFAULT_WINDOW_SIZE

from comity.gossip.libp2p_coalitions import ACCEPTED, read_stream_header
from comity.gossip.libp2p_host import (
    CHUNK_BYTES,
    SILENCE_TIMEOUT_S,
    UNREAD_BYTES_MAX,
    WINDOW_BYTES,
    BoundedYamux,
    MuxedByteStream,
    is_relayed,
)
from comity.gossip.libp2p_relay import UnknownProtocolError, open_stream
from comity.gossip.streams import RequestStream
from comity.gossip.transport import (
    FILE_REQUESTS_MAX,
    ConnectionLimits,
    PeerName,
    RequestError,
    RequestFailureReason,
)
from comity.protocol.errors import TransportError

FILES_PROTOCOL: Final = TProtocol("/comity/files/1.0.0")
"""The protocol for file transfer streams, which begin with a coalition ID."""
RELAY_REFUSES_FILES: Final = b"\x02"
"""The reply sent instead of `ACCEPTED` if the stream passes through a relay that has not agreed to relay files."""
QUEUE_S: Final = 0.5
"""The receive window is set to the amount of data that arrived during this period, so a vote on a slow link waits about
this long behind file data.
"""
WINDOW_BYTES_MIN: Final = 131_072
"""The smallest receive window. It fits two chunks, so that one can be in flight while the other is acknowledged."""
LONG_CHUNK_BYTES: Final = WINDOW_BYTES // 2
"""The largest write on a fast, direct connection. Both nodes spend several event loop iterations on each write,
regardless of its size.
"""
FRAMING_OVERHEAD_BYTES: Final = 30
"""The number of bytes that yamux and Noise add to a chunk. On a relayed connection, chunks are shortened by this amount
so that each still fits in one frame.
"""
ARRIVALS_MAX: Final = 1_024
"""The maximum number of reads that are tracked over the last `QUEUE_S` seconds. A few dozen full reads are enough to
reach the largest window.
"""
HIGH_LATENCY_S: Final = 0.02
"""The round-trip time from which the window may grow twice as large. On a lower-latency link, a larger window would
only delay votes.
"""
POLL_S: Final = 0.002
POLL_S_MAX: Final = 0.05
"""A writer polls for window space because yamux has no event for it. Each pause is one eighth of the time waited so
far, limited to between `POLL_S` and `POLL_S_MAX`.
"""
DEADLINE_EXTENSION_INTERVAL_S: Final = 0.05
"""The minimum interval at which incoming data extends the deadlines of pending requests."""


class PacedStream(MuxedByteStream):
    """A stream whose receive window adapts to the link speed, and whose canceled writes leave the connection intact.

    Args:
        on_data: Called whenever data arrives or a chunk of a long write has been sent.
    """

    def __init__(self, stream: INetStream, on_data: Callable[[], None] = lambda: None) -> None:
        super().__init__(stream, WINDOW_BYTES)
        self._chunk_bytes = CHUNK_BYTES - (FRAMING_OVERHEAD_BYTES if is_relayed(stream.muxed_conn) else 0)
        self._on_data = on_data
        self._window_max = WINDOW_BYTES
        self._arrivals: deque[tuple[float, int]] = deque(maxlen=ARRIVALS_MAX)
        self._received_bytes = 0
        self._sent_bytes = 0
        conn = stream.muxed_conn
        if isinstance(conn, BoundedYamux) and conn.find_direct_noise_session() is not None:
            self._frame_bytes_max = LONG_CHUNK_BYTES

    async def exchange_headers(self, data: bytes, count: int) -> bytes:
        """Send the stream's opening bytes and return the peer's reply of `count` bytes.

        This exchange also measures the link's latency. If the round trip is slow, the stream's flow control window is
        allowed to grow larger.
        """
        started_at = trio.current_time()
        await self.write(data)
        reply = await read_stream_header(self, count)
        if trio.current_time() - started_at >= HIGH_LATENCY_S:
            self._window_max = UNREAD_BYTES_MAX
        return reply

    async def _replenish_receive_window(self, count: int) -> None:
        self._on_data()
        now = trio.current_time()
        self._arrivals.append((now, self._received_bytes))
        self._received_bytes += count
        while self._arrivals[0][0] < now - QUEUE_S:
            self._arrivals.popleft()
        window = min(self._window_max, max(WINDOW_BYTES_MIN, self._received_bytes - self._arrivals[0][1]))
        unread = len(self._muxed.conn.stream_buffers.get(self._muxed.stream_id, b""))
        credit = window - self._muxed.recv_window - unread
        if credit >= window // 4:
            with trio.move_on_after(SILENCE_TIMEOUT_S, shield=True):
                await self._send_window_credit(credit)

    async def write(self, data: bytes) -> None:
        start = 0
        while start < len(data):
            await self._wait_for_window()
            if start:
                self._on_data()
            chunk = data[start : start + self._choose_chunk_bytes()]
            # A relayed connection cannot continue after a message was encrypted but only partly sent.
            with trio.move_on_after(SILENCE_TIMEOUT_S, shield=True) as stalled:
                await super().write(chunk)
            if stalled.cancelled_caught:
                raise TransportError("the connection stalled while sending data")
            start += len(chunk)
            self._sent_bytes += len(chunk)

    def _choose_chunk_bytes(self) -> int:
        """Choose a long chunk only on a fast link, because the reader sees no progress until a whole chunk arrives."""
        window = self._muxed.send_window
        # Once the initial window is used up, the reader grants more than the minimum only if data arrives quickly.
        is_fast = self._sent_bytes >= DEFAULT_WINDOW_SIZE and window > WINDOW_BYTES_MIN
        if is_fast and self._frame_bytes_max == LONG_CHUNK_BYTES:
            return min(LONG_CHUNK_BYTES, window)
        return min(self._chunk_bytes, window)

    async def _wait_for_window(self) -> None:
        """Wait until the send window has room, without the five-second timeout that yamux would apply."""
        await trio.lowlevel.checkpoint_if_cancelled()
        started_at = trio.current_time()
        while self._muxed.send_window <= 0:
            if self._muxed.closed:
                raise TransportError("the stream is closed")
            await trio.sleep(min(POLL_S_MAX, max(POLL_S, (trio.current_time() - started_at) / 8)))


@dataclass
class _FileStreamState:
    """The state of one file transfer stream, from the time that it is first needed until it closes.

    Once the `done` event is set, `outcome` contains either the open stream or the error that occurred.
    """

    outcome: RequestStream | RequestError
    done: trio.Event = field(default_factory=trio.Event)
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


class FileRequestClient:
    """The client that sends this node's file requests to one peer in one coalition.

    Args:
        nursery: The Trio nursery in which the file transfer streams run.
        route: A function that finds a connection on which files may be sent, and returns `(connection, relay_name)`.
            The function raises `RequestError` if there is no such connection.
    """

    def __init__(
        self,
        peer: PeerName,
        coalition: bytes,
        limits: ConnectionLimits,
        nursery: trio.Nursery,
        route: Callable[[], Awaitable[tuple[INetConn | None, PeerName]]],
    ) -> None:
        self._peer = peer
        self._coalition = coalition
        self._limits = limits
        self._nursery = nursery
        self._route = route
        self._in_flight_slots = trio.Semaphore(FILE_REQUESTS_MAX)
        self._streams: dict[bool, _FileStreamState] = {}
        self._timeouts: dict[trio.CancelScope, float] = {}
        self._deadlines_extended_at = -math.inf

    async def request(self, payload: bytes, timeout_s: float, *, relayed: bool) -> bytes:
        """Send one file request and return the response, as described in `Transport.request_files`.

        Direct and relayed requests use separate streams, so opening a direct stream doesn't close an existing relayed
        one.
        """
        with trio.move_on_after(max(0.0, timeout_s)) as idle_timeout:
            self._timeouts[idle_timeout] = timeout_s
            try:
                async with self._in_flight_slots:
                    stream = await self._get_or_open_stream(relayed=relayed)
                    return await stream.request(payload, math.inf)
            finally:
                del self._timeouts[idle_timeout]
        if not self._timeouts:
            while self._streams:
                self._streams.popitem()[1].scope.cancel()
        raise RequestError(RequestFailureReason.TIMEOUT, self._peer, f"no data received for {timeout_s:g} s")

    def _extend_deadlines(self) -> None:
        now = trio.current_time()
        if now >= self._deadlines_extended_at + DEADLINE_EXTENSION_INTERVAL_S:
            self._deadlines_extended_at = now
            for idle_timeout, timeout_s in self._timeouts.items():
                idle_timeout.deadline = now + DEADLINE_EXTENSION_INTERVAL_S + timeout_s

    async def _get_or_open_stream(self, *, relayed: bool) -> RequestStream:
        if self._nursery.cancel_scope.cancel_called:
            raise RequestError(RequestFailureReason.CLOSED, self._peer)
        if relayed not in self._streams:
            self._streams[relayed] = _FileStreamState(RequestError(RequestFailureReason.CLOSED, self._peer))
            self._nursery.start_soon(self._run_stream, self._streams[relayed])
        stream_state = self._streams[relayed]
        await stream_state.done.wait()
        outcome = stream_state.outcome
        if isinstance(outcome, RequestError):
            raise RequestError(outcome.reason, self._peer, outcome.detail, relay=outcome.relay)
        return outcome

    async def _run_stream(self, stream_state: _FileStreamState) -> None:
        """Open a file transfer stream and send requests over it until it closes.

        This runs in its own task, so that canceling a single request cannot interrupt it.
        """
        pipe: PacedStream | None = None
        try:
            conn, relay = await self._route()
            pipe = PacedStream(await open_stream(conn, [FILES_PROTOCOL]), self._extend_deadlines)
            await self._send_coalition_id(pipe, relay)
            stream_state.outcome = stream = RequestStream(self._peer, pipe, self._limits)
            stream_state.done.set()
            with stream_state.scope:
                await stream.run()
        except RequestError as exc:
            stream_state.outcome = exc
        except UnknownProtocolError:
            stream_state.outcome = RequestError(
                RequestFailureReason.UNSUPPORTED,
                self._peer,
                "the peer's version of Comity does not support file transfers",
            )
        except TransportError as exc:
            stream_state.outcome = RequestError(RequestFailureReason.UNREACHABLE, self._peer, str(exc))
        finally:
            self._streams = {key: other for key, other in self._streams.items() if other is not stream_state}
            stream_state.done.set()
            if pipe is not None:
                await pipe.reset_stream()

    async def _send_coalition_id(self, pipe: PacedStream, relay: PeerName) -> None:
        reply = await pipe.exchange_headers(self._coalition, len(ACCEPTED))
        if reply == RELAY_REFUSES_FILES:
            raise RequestError(
                RequestFailureReason.RELAY_UNWILLING, self._peer, "reported by the peer", relay=relay
            )
        if reply != ACCEPTED:
            raise TransportError("the peer did not accept the file transfer stream")
