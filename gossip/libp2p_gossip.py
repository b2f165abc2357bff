"""Implements the gossip interface with libp2p's GossipSub 1.1, over the transport's existing connections.

GossipSub forwards messages through a mesh of peers. Its defaults are lossy or unsafe, and a GossipSub bug must not
bring down the node or the node's connections. GossipSub is therefore contained in three ways:

- It learns about peers only from the transport.
- It receives only messages that passed the checks in `gossip/libp2p_admission.py`.
- It is restarted if it fails.

Each override of libp2p's behavior documents the defect that it works around. `tests/gossip/test_gossipsub_defects.py`
detects when a defect has been fixed upstream.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final, Protocol, cast

import comity.gossip.libp2p_imports  # pyright: ignore[reportUnusedImport]

import trio
from libp2p.abc import INetStream
from libp2p.custom_types import TProtocol
from libp2p.exceptions import ValidationError
from libp2p.host.basic_host import BasicHost
from libp2p.pubsub.gossipsub import PROTOCOL_ID_V11, GossipSub
from libp2p.pubsub.pb import rpc_pb2
from libp2p.pubsub.pubsub import Pubsub
from libp2p.pubsub.utils import safe_bytes_from_hex
from libp2p.tools.anyio_service import background_trio_service

from comity.gossip.gossip import GossipInbox, GossipMessage, RateLimiter, build_coalition_topic
from comity.gossip.libp2p_admission import SEQUENCE_BYTES, MessageAdmission, PeerDirectory
from comity.gossip.libp2p_coalitions import GossipHost
from comity.gossip.libp2p_host import RESET_TIMEOUT_S, MembersSwarm, PeerId, translate_libp2p_errors
from comity.protocol.errors import LocalProtocolError, TransportError
from comity.protocol.limits import NOTICE_BYTES_MAX, NOTICES_PER_S

PROTOCOLS: Final = (TProtocol(str(PROTOCOL_ID_V11)),)
"""Only version 1.1 is offered. Version 1.2 doubles the message count and CPU use for a saving that Comity's small
messages don't need, and no other implementation supports 1.4 or 2.0.
"""
DEGREE = 6
DEGREE_LOW = 4
DEGREE_HIGH = 12
HEARTBEAT_S: Final = 1
"""The interval between mesh repairs. libp2p's default is 120 seconds."""
RPC_BYTES_MAX: Final = 65_536
"""The maximum size of one RPC from a peer, enough for a few gossip messages and one topic's control messages."""
CONTROLS_PER_S: Final = 10
"""The number of control messages read per second from one peer. A single-topic mesh needs one per heartbeat."""
CONTROL_ENTRIES_MAX: Final = 4
"""The number of entries of each type that are read from one control message. A single-topic mesh needs only one, but 64
kB could contain thousands.
"""
IDS_MAX: Final = 32
"""The maximum number of messages that one control message can request, or cause this node to request. This limits a
response to half a megabyte. Any other messages arrive with the next heartbeat or pull.
"""
ADVERTISED_IDS_MAX: Final = 8 * IDS_MAX
"""The maximum number of advertised message IDs that are read to find missing messages. A peer advertises the messages
from its last few heartbeats, which is about 150 if every node publishes at the maximum rate.
"""
SUBSCRIPTIONS_MAX: Final = 4
PEER_RETRY_INTERVAL_S: Final = 10.0
"""How often to retry a connected peer that has no GossipSub stream. libp2p itself gives up permanently if the peer is
not running GossipSub at the first attempt.
"""
RESTART_DELAY_S: Final = 5.0
"""The delay before GossipSub is restarted after a failure."""

_log = logging.getLogger(__name__)


class ConnectedPeerDirectory(PeerDirectory, Protocol):
    """The transport's view of a coalition's peers, including the libp2p IDs of the peers that are connected."""

    def get_connected_peer_ids(self) -> frozenset[PeerId]: ...


@dataclass(frozen=True, slots=True)
class GossipSettings:
    """A coalition's gossip topic, and the lowest message sequence number that this process may use.

    `first_sequence_number` must be greater than every sequence number that earlier processes of this node used. The
    current time in nanoseconds meets this requirement.
    """

    topic: str
    first_sequence_number: int


class OneTopicRouter(GossipSub):
    """A GossipSub router for a single topic, with the features that peers could abuse disabled."""

    def __init__(self, topic: str) -> None:
        super().__init__(
            PROTOCOLS,
            DEGREE,
            DEGREE_LOW,
            DEGREE_HIGH,
            heartbeat_interval=HEARTBEAT_S,
            # Adaptive gossip slows the heartbeat to 60 seconds whenever the mesh is small.
            adaptive_gossip_enabled=False,
            # Spam protection drops messages when one peer forwards for many authors. `MessageAdmission` rate-limits by
            # author instead.
            spam_protection_enabled=False,
            # Eclipse protection requires three IP addresses in every mesh. Members are identified by their keys
            # instead.
            eclipse_protection_enabled=False,
        )
        self._topic = topic
        self._control_limiter = RateLimiter(trio.current_time)
        self._response_limiter = RateLimiter(trio.current_time, IDS_MAX)

    async def handle_rpc(self, rpc: rpc_pb2.RPC, sender_peer_id: PeerId) -> None:
        """Filter and rate-limit a peer's GossipSub control messages, then pass the remainder to libp2p.

        The filter drops everything that concerns other topics, and limits the number of entries for this router's own
        topic. Without the filter, libp2p would store state for every topic that a peer mentions, and respond to every
        message ID that a peer lists.
        """
        if not self._control_limiter.try_acquire(str(sender_peer_id), CONTROLS_PER_S):
            return
        control = rpc.control
        filtered = rpc_pb2.RPC()
        for ihave in self._filter_by_topic(control.ihave):
            ids = [
                msg_id
                for msg_id in _decode_distinct_ids(ihave.messageIDs[:ADVERTISED_IDS_MAX])
                if not self._has_seen_message(msg_id)
            ]
            filtered.control.ihave.append(
                rpc_pb2.ControlIHave(topicID=self._topic, messageIDs=_encode_ids_as_hex(ids))
            )
        if control.iwant:
            iwant = control.iwant[0]
            ids = [
                msg_id
                for msg_id in _decode_distinct_ids(iwant.messageIDs[:IDS_MAX])
                if msg_id in self.mcache.msgs
            ]
            # Rate-limit the requested IDs, because each response is a hundred times larger than the ID.
            ids = [
                msg_id
                for msg_id in ids
                if self._response_limiter.try_acquire(str(sender_peer_id), NOTICES_PER_S)
            ]
            filtered.control.iwant.append(rpc_pb2.ControlIWant(messageIDs=_encode_ids_as_hex(ids)))
        filtered.control.graft.extend(self._filter_by_topic(control.graft))
        for prune in self._filter_by_topic(control.prune):
            # Omit the suggested peers, because libp2p dials them even when `do_px` is off.
            filtered.control.prune.append(rpc_pb2.ControlPrune(topicID=self._topic, backoff=prune.backoff))
        await super().handle_rpc(filtered, sender_peer_id)

    def _filter_by_topic[ControlEntry: (rpc_pb2.ControlIHave, rpc_pb2.ControlGraft, rpc_pb2.ControlPrune)](
        self, entries: Sequence[ControlEntry]
    ) -> list[ControlEntry]:
        """Return the first GossipSub control entry that has this router's topic, as a list of zero or one items.

        Only the first `CONTROL_ENTRIES_MAX` entries are searched.
        """
        return [entry for entry in entries[:CONTROL_ENTRIES_MAX] if entry.topicID == self._topic][:1]

    def _has_seen_message(self, message: bytes) -> bool:
        return self.pubsub is not None and self.pubsub.seen_messages.has(message)

    async def publish(self, msg_forwarder: PeerId, pubsub_msg: rpc_pb2.Message) -> None:
        await super().publish(msg_forwarder, pubsub_msg)
        # libp2p appends to this list for every message without a limit, and reads it only in adaptive mode.
        self.recent_message_deliveries.clear()


def _decode_distinct_ids(encoded_ids: Iterable[bytes]) -> list[bytes]:
    """Decode the message IDs in a GossipSub control message, and remove duplicates.

    Duplicates are removed after decoding, because a peer can encode the same ID in many ways, not just as hex.
    """
    ids = (safe_bytes_from_hex(encoded_id) for encoded_id in encoded_ids)
    return list(dict.fromkeys(msg_id for msg_id in ids if msg_id is not None))


def _encode_ids_as_hex(ids: Iterable[bytes]) -> list[bytes]:
    """Encode at most `IDS_MAX` message IDs as hex, which libp2p always decodes correctly."""
    return [msg_id.hex().encode() for msg_id in islice(ids, IDS_MAX)]


class OneTopicPubsub(Pubsub):
    """The pubsub service that wraps a GossipSub router, validates incoming messages, and delivers them to the node."""

    def __init__(
        self,
        host: BasicHost,
        swarm: MembersSwarm,
        router: OneTopicRouter,
        topic: str,
        next_sequence_number: Callable[[], int],
        admission: MessageAdmission,
        deliver: Callable[[PeerId, bytes], None],
    ) -> None:
        existing_notifees = tuple(swarm.notifees)
        super().__init__(
            host,
            router,
            max_inbound_rpc_size=RPC_BYTES_MAX,
            max_subscriptions_per_rpc=SUBSCRIPTIONS_MAX,
            max_subscriptions_per_peer=SUBSCRIPTIONS_MAX,
            allowed_topics={topic},
        )
        for notifee in tuple(swarm.notifees):
            # Otherwise, every new connection would wait for pubsub to handle it, even after pubsub has failed.
            if notifee not in existing_notifees:
                swarm.remove_notifee(notifee)
        self._next_sequence_number = next_sequence_number
        self._admission = admission
        self._deliver = deliver
        self._inbound: set[INetStream] = set()

    def open_peer_stream(self, peer_id: PeerId) -> None:
        """Open a GossipSub stream to a newly connected peer, in a background task."""
        self.manager.run_task(self._handle_new_peer_with_retry, peer_id)

    def remove_disconnected_peer(self, peer_id: PeerId) -> None:
        """Discard the pubsub state for a peer that is no longer connected."""
        self._handle_dead_peer(peer_id)

    async def stream_handler(self, stream: INetStream) -> None:
        if not self._admission.is_member(stream.muxed_conn.peer_id):
            # The peer's connection belongs to another coalition.
            await stream.reset()
            return
        self._inbound.add(stream)
        try:
            await super().stream_handler(stream)
        finally:
            self._inbound.discard(stream)

    async def reset_all_streams(self) -> None:
        """Reset every GossipSub stream, so that peers don't keep sending on streams that nobody reads."""
        for stream in (*self._inbound, *self.peers.values()):
            with (
                trio.move_on_after(RESET_TIMEOUT_S, shield=True),
                contextlib.suppress(TransportError),
                translate_libp2p_errors("stream error"),
            ):
                await stream.reset()

    def _next_seqno(self) -> bytes:
        """Return the sequence number for the next outgoing message.

        libp2p's default starts at the current time in whole seconds and counts up. With that scheme, a node that had
        sent more than one message per second would be ignored by other nodes after a restart.
        """
        return self._next_sequence_number().to_bytes(SEQUENCE_BYTES, "big")

    async def push_msg(self, msg_forwarder: PeerId, msg: rpc_pb2.Message) -> None:
        """Process an incoming message, or drop it before anything is stored or verified if it fails the cheap checks.

        Errors are caught and logged, because an exception here would stop pubsub, and a peer can trigger one by sending
        an invalid key.
        """
        if msg_forwarder != self.my_id and (
            not self._admission.is_well_formed(msg)
            or self._is_msg_seen(msg)
            or not self._admission.is_recent(msg)
            or not self._admission.try_acquire_forwarder_quota(msg_forwarder)
        ):
            return
        try:
            with translate_libp2p_errors("message error"):
                await super().push_msg(msg_forwarder, msg)
        except TransportError as exc:
            _log.debug("gossip_failed", extra={"detail": str(exc)})

    async def validate_msg(self, msg_forwarder: PeerId, msg: rpc_pb2.Message) -> None:
        """Accept a message whose signature is valid, unless its author has exceeded the rate limit.

        A message that is dropped here is marked as seen, so that copies from other peers cost nothing to process.
        """
        if msg_forwarder != self.my_id and not self._admission.try_acquire_author_quota(msg):
            self._mark_msg_seen(msg)
            raise ValidationError("the sender exceeded its message rate limit")

    def notify_subscriptions(self, publish_message: rpc_pb2.Message) -> None:
        """Deliver a message to the node immediately, bypassing libp2p's 32-message queue, which drops bursts."""
        author = PeerId(publish_message.from_id)
        if author != self.my_id:
            self._deliver(author, publish_message.data)


class Libp2pGossip:
    """The libp2p implementation of the `Gossip` interface. It works only while `run` is running.

    Attributes:
        failures: The number of times that GossipSub has failed and been restarted.
        running: The GossipSub service, or `None` while it is not running.
    """

    def __init__(
        self, host: GossipHost, swarm: MembersSwarm, settings: GossipSettings, members: ConnectedPeerDirectory
    ) -> None:
        self.host = host
        self._swarm = swarm
        self._topic = settings.topic
        self._first_sequence_number = self._sequence_number = settings.first_sequence_number
        self._started_at: float | None = None
        self._members = members
        self._inbox = GossipInbox()
        self._admission = MessageAdmission(self._topic, members, trio.current_time)
        self._outgoing: bytes | None = None
        self._has_outgoing = trio.Event()
        self._peers_changed = trio.Event()
        self.failures = 0
        self.running: OneTopicPubsub | None = None

    def subscribe_to_messages(self) -> trio.MemoryReceiveChannel[GossipMessage]:
        return self._inbox.subscribe_to_messages()

    def publish(self, payload: bytes) -> None:
        if len(payload) > NOTICE_BYTES_MAX:
            raise LocalProtocolError(
                f"the message is {len(payload)} bytes, but the limit is {NOTICE_BYTES_MAX}"
            )
        # The buffer holds one message. It is empty here as long as the node publishes no faster than the allowed rate.
        self._outgoing = payload
        self._has_outgoing.set()

    def notify_peers_changed(self) -> None:
        """Signal that a peer has connected or disconnected, so that GossipSub's list of peers gets updated."""
        self._peers_changed.set()

    def build_coalition_settings(self, coalition: bytes) -> GossipSettings:
        """Build the gossip settings for an additional coalition on the same node."""
        return GossipSettings(build_coalition_topic(coalition), self._allocate_sequence_number())

    def _allocate_sequence_number(self) -> int:
        """Return the next message sequence number, which is in nanoseconds since 1970 and strictly increasing.

        Other nodes use the number to recognize old messages.
        """
        now = trio.current_time()
        self._started_at = now if self._started_at is None else self._started_at
        self._sequence_number = max(
            self._sequence_number + 1, self._first_sequence_number + int((now - self._started_at) * 1e9)
        )
        return self._sequence_number

    async def run(self) -> None:
        """Run GossipSub until canceled, restarting it after a failure without affecting the rest of the node."""
        while True:
            try:
                with translate_libp2p_errors("gossip"):
                    await self._run_gossipsub()
            except TransportError as exc:
                self.failures += 1
                _log.warning("gossip_ended", extra={"detail": str(exc)})
            await trio.sleep(RESTART_DELAY_S)

    async def _run_gossipsub(self) -> None:
        router = OneTopicRouter(self._topic)
        pubsub = OneTopicPubsub(
            cast("BasicHost", self.host),
            self._swarm,
            router,
            self._topic,
            self._allocate_sequence_number,
            self._admission,
            self._deliver_message,
        )
        try:
            async with background_trio_service(router), background_trio_service(pubsub):
                await pubsub.wait_until_ready()
                await pubsub.subscribe(self._topic)
                self.running = pubsub
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._sync_connected_peers, pubsub)
                    await self._publish_outgoing_messages(pubsub)
        finally:
            self.running = None
            for protocol in PROTOCOLS:
                self.host.remove_stream_handler(protocol)
            await pubsub.reset_all_streams()
            # The cache of seen messages has its own thread, which nothing else stops.
            pubsub.seen_messages.stop()

    async def _publish_outgoing_messages(self, pubsub: OneTopicPubsub) -> None:
        while True:
            await self._has_outgoing.wait()
            self._has_outgoing = trio.Event()
            payload = self._outgoing
            self._outgoing = None
            if payload is not None:
                await pubsub.publish(self._topic, payload)

    async def _sync_connected_peers(self, pubsub: OneTopicPubsub) -> None:
        """Keep pubsub's list of peers in sync with the transport's connected peers, updating it after every change."""
        while True:
            self._peers_changed = trio.Event()
            connected = self._members.get_connected_peer_ids()
            for peer_id in tuple(pubsub.peers):
                if peer_id not in connected:
                    pubsub.remove_disconnected_peer(peer_id)
            for peer_id in connected - frozenset(pubsub.peers):
                pubsub.open_peer_stream(peer_id)
            with trio.move_on_after(PEER_RETRY_INTERVAL_S):
                await self._peers_changed.wait()

    def _deliver_message(self, author: PeerId, payload: bytes) -> None:
        name = self._members.get_peer_name(author)
        if name is not None:
            self._inbox.deliver_message(name, payload)
