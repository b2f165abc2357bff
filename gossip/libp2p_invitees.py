"""Connects an invitee to the inviter's node over libp2p, directly or through a member, and rate-limits the invitee.

An invitee is an organization that has been invited to a coalition but is not yet a member. After the handshake, the
invitee sends requests one at a time, directly on the encrypted connection. That connection is deliberately limited:

- It is not added to libp2p's connection manager (the swarm), so the invitee can't use the members' protocols.
- It has no stream multiplexer, because libp2p's multiplexer (yamux) would buffer everything that the invitee sends.

Spec: docs/spec/peer.md.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Final

import comity.gossip.libp2p_imports  # pyright: ignore[reportUnusedImport]

import trio
from libp2p.abc import INetStream, ISecureConn
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.custom_types import TProtocol
from libp2p.host.basic_host import BasicHost
from libp2p.io.utils import read_exactly
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.security.noise.io import MAX_PLAINTEXT_LENGTH

from comity.gossip.addresses import parse_address
from comity.gossip.framing import LENGTH_BYTES
from comity.gossip.http_proxy import ProxyError, TcpConnector
from comity.gossip.invitees import InviteeHandler, InviteeRequestError, InviteeRequestSender
from comity.gossip.libp2p_host import (
    DIAL_TIMEOUT_S,
    HANDSHAKE_TIMEOUT_S,
    BufferedSocket,
    InboundConnection,
    MembersSwarm,
    MuxedByteStream,
    PeerId,
    PeerKeyMismatchError,
    build_upgrader,
    derive_peer_id,
    translate_dial_errors,
    translate_libp2p_errors,
)
from comity.gossip.libp2p_relay import Circuit, get_direct_connection, open_stream
from comity.gossip.streams import HANDLER_S_MAX
from comity.gossip.transport import TRANSPORT_KEY_BYTES, ConnectionFault
from comity.protocol.errors import ConfigError, TransportError
from comity.protocol.limits import FRAME_BYTES_MAX

INVITEE_PROTOCOL: Final = TProtocol("/comity/guest/1.0.0")
"""The protocol for the stream on which a relay forwards an invitee's connection to the inviter."""
ADMIT_PROTOCOL: Final = TProtocol("/comity/admit/1.0.0")
"""The protocol for the stream on which an inviter registers an invitee with a relay. The relay accepts the invitee for
as long as the stream stays open.
"""
WELCOME: Final = INVITEE_PROTOCOL.encode() + b"\n"
"""The first message sent to an invitee. A relay also sends it to the inviter to confirm that it will accept the
invitee.
"""
INVITEE_MESSAGES_PER_S: Final = 40
"""The rate limit for messages of up to 64 KiB to and from one invitee, across all of its connections. It allows 20
requests or 2.6 MB per second.
"""
INVITEE_CONNECTIONS_MAX: Final = 2
"""The maximum number of connections for one invitee, each with one request at a time. The newest connections are kept,
because an older one may be dead.
"""
INVITEES_PER_PEER_MAX: Final = 4
"""The maximum number of invitees that a node relays for one peer at a time. The peer needs one for each open
invitation.
"""
ADMIT_RETRY_DELAY_S: Final = 1.0
"""The delay before an invitee is registered with a relay again. If the invitee connects in the meantime, it is
rejected.
"""

_log = logging.getLogger(__name__)


class _SecuredConnection:
    """An encrypted connection that is rate-limited by awaiting a `throttle` callback once per message.

    Reads and writes raise `TransportError` after the connection has closed.
    """

    def __init__(
        self, conn: ISecureConn, throttle: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
    ) -> None:
        self._conn = conn
        self._throttle = throttle

    async def read(self) -> bytes:
        with translate_libp2p_errors("the connection was closed"):
            data = await self._conn.read()
        if not data:
            raise TransportError("the connection was closed")
        await self._throttle()
        return data

    async def write(self, data: bytes) -> None:
        for start in range(0, len(data), MAX_PLAINTEXT_LENGTH):
            await self._throttle()
            with translate_libp2p_errors("the connection was closed"):
                await self._conn.write(data[start : start + MAX_PLAINTEXT_LENGTH])


async def _send_message(pipe: _SecuredConnection, payload: bytes) -> None:
    await pipe.write(len(payload).to_bytes(LENGTH_BYTES, "big") + payload)


async def _read_message(pipe: _SecuredConnection) -> bytes:
    """Read one length-prefixed request or response.

    The sender must wait for a reply before it writes again, so any extra bytes are an error.
    """
    data = bytearray()
    end = LENGTH_BYTES
    while len(data) < end:
        data += await pipe.read()
        if len(data) >= LENGTH_BYTES:
            end = LENGTH_BYTES + int.from_bytes(data[:LENGTH_BYTES], "big")
        if not len(data) <= end <= LENGTH_BYTES + FRAME_BYTES_MAX:
            raise TransportError("invalid message length")
    return bytes(data[LENGTH_BYTES:])


async def _serve_requests(handler: InviteeHandler, pipe: _SecuredConnection) -> None:
    while True:
        request = await _read_message(pipe)
        try:
            with trio.fail_after(HANDLER_S_MAX):
                response = await handler(request)
        except Exception:  # noqa: BLE001  a handler error must close only this connection
            _log.exception("handler_failed", extra={"peer": "an invitee"})
            return
        await _send_message(pipe, response)


class _InviteeConnections:
    """The open connections of one accepted invitee, which share a rate limit."""

    def __init__(self, serve: Callable[[_SecuredConnection], Awaitable[None]]) -> None:
        self._serve = serve
        self._scopes: list[trio.CancelScope] = []
        self._throttle_lock = trio.Lock()

    async def __call__(self, conn: ISecureConn) -> None:
        with trio.CancelScope() as scope, suppress(TransportError):
            self.disconnect(keep=INVITEE_CONNECTIONS_MAX - 1)
            self._scopes.append(scope)
            try:
                pipe = _SecuredConnection(conn, self._throttle_message)
                await pipe.write(WELCOME)
                await self._serve(pipe)
            finally:
                self._scopes = [other for other in self._scopes if other is not scope]

    def disconnect(self, keep: int = 0) -> None:
        while len(self._scopes) > keep:
            self._scopes.pop(0).cancel()

    async def _throttle_message(self) -> None:
        async with self._throttle_lock:
            await trio.sleep(1 / INVITEE_MESSAGES_PER_S)


class Libp2pInviteeServer:
    """The service that accepts connections from invitees, who have been invited to join a coalition.

    It serves this node's own invitees, and relays other members' invitees to those members' nodes.
    """

    def __init__(self, host: BasicHost, swarm: MembersSwarm) -> None:
        self._swarm = swarm
        self._relays: list[PeerId] = []
        self._inviters: dict[PeerId, tuple[PeerId, trio.CancelScope]] = {}
        host.set_stream_handler(ADMIT_PROTOCOL, self._handle_admit_stream)
        host.set_stream_handler(INVITEE_PROTOCOL, self._handle_relayed_invitee)

    async def serve_invitee(
        self, key: bytes, handler: InviteeHandler, via: PeerId | None, task_status: trio.TaskStatus[bool]
    ) -> None:
        """Handle requests from one invitee until canceled, as described in `InviteeServer.serve_invitee`."""
        with self._register_invitee(derive_peer_id(key), partial(_serve_requests, handler)):
            if via is None:
                task_status.started(True)
                await trio.sleep_forever()
                return
            self._relays.append(via)
            try:
                while True:
                    with suppress(TransportError):
                        stream = await open_stream(get_direct_connection(self._swarm, via), [ADMIT_PROTOCOL])
                        async with Circuit(stream).run_until_terminated() as pipe:
                            await pipe.write(key)
                            await _wait_for_welcome(pipe)
                            task_status.started(True)
                            task_status = trio.TASK_STATUS_IGNORED
                            await pipe.read()
                    task_status.started(False)
                    task_status = trio.TASK_STATUS_IGNORED
                    await trio.sleep(ADMIT_RETRY_DELAY_S)
            finally:
                self._relays.remove(via)

    @contextmanager
    def _register_invitee(
        self, invitee_id: PeerId, serve: Callable[[_SecuredConnection], Awaitable[None]]
    ) -> Generator[None]:
        invitees = self._swarm.invitees
        invitee = invitees[invitee_id] = _InviteeConnections(serve)
        try:
            yield
        finally:
            invitee.disconnect()
            if invitees.get(invitee_id) is invitee:
                del invitees[invitee_id]

    async def _handle_admit_stream(self, stream: INetStream) -> None:
        """Act as a relay between an invitee and the peer that invited it, at that peer's request.

        The inviting peer opens a stream and sends the invitee's key. This node then forwards the invitee's connections
        to that peer for as long as the stream stays open. A key that is already registered can be registered again only
        by the same peer.
        """
        inviter = stream.muxed_conn.peer_id
        async with Circuit(stream).run_until_terminated() as pipe:
            with trio.fail_after(HANDSHAKE_TIMEOUT_S):
                invitee_id = derive_peer_id(await read_exactly(pipe, TRANSPORT_KEY_BYTES))
            inviter_invitees = {
                invitee: scope for invitee, (peer, scope) in self._inviters.items() if peer == inviter
            }
            if invitee_id in inviter_invitees:
                inviter_invitees[invitee_id].cancel()
            elif invitee_id in self._swarm.invitees or len(inviter_invitees) >= INVITEES_PER_PEER_MAX:
                return
            with (
                trio.CancelScope() as scope,
                self._register_invitee(invitee_id, partial(self._relay_to_inviter, inviter)),
            ):
                self._inviters[invitee_id] = inviter, scope
                try:
                    await pipe.write(WELCOME)
                    await pipe.read()
                finally:
                    if self._inviters.get(invitee_id) == (inviter, scope):
                        del self._inviters[invitee_id]

    async def _relay_to_inviter(self, inviter: PeerId, invitee: _SecuredConnection) -> None:
        stream = await open_stream(get_direct_connection(self._swarm, inviter), [INVITEE_PROTOCOL])
        async with Circuit(stream).run_until_terminated() as pipe, trio.open_nursery() as nursery:
            nursery.start_soon(pipe.copy_to, invitee)
            while True:
                await pipe.write(await invitee.read())

    async def _handle_relayed_invitee(self, stream: INetStream) -> None:
        """Serve an invitee whose connection a relay forwards. The invitee authenticates again inside the stream."""
        async with Circuit(stream).run_until_terminated() as pipe:
            if pipe.neighbor in self._relays:
                raw = InboundConnection(pipe, self._swarm.security)
                with trio.fail_after(HANDSHAKE_TIMEOUT_S):
                    await MuxedByteStream(stream).widen_receive_window()
                    conn = await self._swarm.upgrader.upgrade_security(raw, False)
                raw.remove_handshake_limit()
                invitee_id = conn.get_remote_peer()
                if invitee_id in self._swarm.invitees and invitee_id not in self._inviters:
                    await self._swarm.invitees[invitee_id](conn)


async def _wait_for_welcome(pipe: Circuit | ISecureConn) -> None:
    """Wait for the `WELCOME` message, and raise `InviteeRequestError` if it does not arrive or anything else does."""
    with (
        trio.move_on_after(HANDSHAKE_TIMEOUT_S),
        suppress(TransportError),
        translate_libp2p_errors("handshake error"),
    ):
        if await read_exactly(pipe, len(WELCOME)) == WELCOME:
            return
    raise InviteeRequestError(ConnectionFault.TURNED_AWAY, "the node is not expecting this invitee")


class _InviteeClient:
    """The client with which an invitee sends requests to the inviter's node.

    `keys` are the transport keys of the nodes on the route: the relay, if there is one, and then the inviter.
    """

    def __init__(
        self, seed: bytes, keys: Sequence[bytes], addresses: Sequence[str], connect: TcpConnector
    ) -> None:
        self._upgrader = build_upgrader(create_new_key_pair(seed), "noise")
        self._hop_ids = [derive_peer_id(key) for key in keys]
        self._addresses = addresses
        self._connect = connect
        self._socket: BufferedSocket | None = None
        self._pipe: _SecuredConnection | None = None
        self._request_lock = trio.Lock()

    async def send_request(self, payload: bytes, *, timeout_s: float) -> bytes:
        if len(payload) > FRAME_BYTES_MAX:
            raise ConfigError(f"The request is {len(payload)} bytes, but the limit is {FRAME_BYTES_MAX}.")
        async with self._request_lock:
            # A proxy may have closed the idle connection, so the second attempt uses a new connection.
            for _ in range(2):
                pipe = self._pipe or await self.open_connection()
                self._pipe = None
                with trio.move_on_after(timeout_s) as deadline, suppress(TransportError):
                    await _send_message(pipe, payload)
                    response = await _read_message(pipe)
                    self._pipe = pipe
                    return response
                if deadline.cancelled_caught:
                    raise InviteeRequestError(
                        ConnectionFault.UNREACHABLE, f"the node did not respond within {timeout_s:g} s"
                    )
        raise InviteeRequestError(
            ConnectionFault.UNREACHABLE, "the node closed the connection without responding"
        )

    async def open_connection(self) -> _SecuredConnection:
        fault = ConnectionFault.UNREACHABLE
        reasons = list[str]()
        for address in self._addresses:
            try:
                with trio.fail_after(DIAL_TIMEOUT_S):
                    self._pipe = await self._dial(address)
                return self._pipe
            except InviteeRequestError:
                raise
            except PeerKeyMismatchError:
                fault = ConnectionFault.OTHER_KEY
                reasons.append(f"{address}: the node presented an unexpected key")
            except ProxyError as exc:
                reasons.append(str(exc))
            except OSError:
                reasons.append(f"{address}: could not connect")
            except (TransportError, trio.TooSlowError):
                reasons.append(f"{address}: the handshake did not complete")
        raise InviteeRequestError(fault, "; ".join(reasons) or "the node has no address")

    async def _dial(self, address: str) -> _SecuredConnection:
        self.close()
        self._socket = BufferedSocket(await self._connect(*parse_address(address)[1:]))
        conn = await self._perform_handshake(self._socket, self._hop_ids[0], address)
        for peer_id in self._hop_ids[1:]:
            conn = await self._perform_handshake(conn, peer_id, address)
        return _SecuredConnection(conn)

    async def _perform_handshake(
        self, underlying: BufferedSocket | ISecureConn, peer_id: PeerId, address: str
    ) -> ISecureConn:
        with translate_dial_errors(address):
            conn = await self._upgrader.upgrade_security(RawConnection(underlying, True), True, peer_id)
        await _wait_for_welcome(conn)
        return conn

    def close(self) -> None:
        if self._socket is not None:
            self._socket.force_close()


@asynccontextmanager
async def connect_to_inviter(
    seed: bytes,
    host_key: bytes,
    addresses: Sequence[str],
    via_key: bytes | None = None,
    proxy: TcpConnector = trio.open_tcp_stream,
) -> AsyncGenerator[InviteeRequestSender]:
    """Connect to the inviter's node as an invitee, and yield a function that sends requests to it.

    The function reconnects if the connection closes.

    Args:
        seed: 32 bytes derived from the invitation's secret.
        host_key: The inviter's transport key.
        addresses: The inviter's addresses or, if `via_key` is given, the addresses of the relay that has that transport
            key.
        proxy: The function that opens the TCP connection.

    Raises:
        `InviteeRequestError`: if the node is unreachable, presents a different key, or rejects the invitee.
        `ConfigError`: if a key or an address is malformed.
    """
    client = _InviteeClient(seed, [host_key] if via_key is None else [via_key, host_key], addresses, proxy)
    try:
        await client.open_connection()
        yield client.send_request
    finally:
        client.close()
