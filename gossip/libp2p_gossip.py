"""The gossip port on libp2p's GossipSub 1.1, over the connections that the transport keeps.

GossipSub provides a mesh that forwards messages. Its defaults are lossy or unsafe, and a defect in it must not end a
node or its connections. Therefore only the transport tells it of peers, it gets only messages that passed the checks
of `libp2p_admission`, and it is restarted when it fails. Each departure from libp2p's own way says which defect it
avoids; `tests/gossip/test_gossipsub_defects.py` tells when the defect is gone.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final, Protocol, TypeVar, cast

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
"""Version 1.2 doubles messages and CPU for a saving that notices do not need. Nobody else speaks 1.4 and 2.0."""
DEGREE, DEGREE_LOW, DEGREE_HIGH = 6, 4, 12
HEARTBEAT_S: Final = 1
"""libp2p repairs the mesh every 120 s."""
RPC_BYTES_MAX: Final = 65_536
"""The longest message of one peer: a few notices, and the control of one topic."""
CONTROLS_PER_S: Final = 10
"""Control messages of one peer that are read per second: a mesh of one topic needs one for each heartbeat."""
CONTROL_ENTRIES_MAX: Final = 4
"""Parts of each sort in one control message that are read: a mesh of one topic needs one, and 64 kB hold thousands."""
IDS_MAX: Final = 32
"""Messages that one control message can ask for, or make us ask for: the longest answer is half a megabyte. Further
messages come with the next heartbeat, or by pull."""
ADVERTISED_IDS_MAX: Final = 8 * IDS_MAX
"""Ids that are read to find the messages that we lack. A peer names the messages of its last heartbeats: some 150 if
all nodes publish as often as they may."""
SUBSCRIPTIONS_MAX: Final = 4
PEER_RETRY_INTERVAL_S: Final = 10.0
"""How often a connected peer without a stream is tried again. libp2p itself gives up for good if a peer does not speak
GossipSub at that moment."""
RESTART_DELAY_S: Final = 5.0
"""The pause before GossipSub is restarted after a failure."""

_log = logging.getLogger(__name__)
ControlEntry = TypeVar("ControlEntry", rpc_pb2.ControlIHave, rpc_pb2.ControlGraft, rpc_pb2.ControlPrune)


class ConnectedPeerDirectory(PeerDirectory, Protocol):
    """The connected peers, by their node names and their libp2p names, as the transport knows them."""

    def get_connected_peer_ids(self) -> frozenset[PeerId]: ...


@dataclass(frozen=True, slots=True)
class GossipSettings:
    """The topic of a coalition, and the lowest number for a message of this process.

    `first_sequence_number` must be greater than all numbers of this node's earlier processes, as the time in nanoseconds is.
    """

    topic: str
    first_sequence_number: int


class OneTopicRouter(GossipSub):
    """GossipSub for one topic, without the features that peers could misuse."""

    def __init__(self, topic: str) -> None:
        super().__init__(
            PROTOCOLS,
            DEGREE,
            DEGREE_LOW,
            DEGREE_HIGH,
            heartbeat_interval=HEARTBEAT_S,
            # It makes the heartbeat 60 s as soon as the mesh is small.
            adaptive_gossip_enabled=False,
            # It drops messages of many authors that one peer forwards. `MessageAdmission` counts by author instead.
            spam_protection_enabled=False,
            # It requires three IP addresses in every mesh. Members are known by their keys instead.
            eclipse_protection_enabled=False,
        )
        self._topic = topic
        self._control_limiter = RateLimiter(trio.current_time)
        self._response_limiter = RateLimiter(trio.current_time, IDS_MAX)

    async def handle_rpc(self, rpc: rpc_pb2.RPC, sender_peer_id: PeerId) -> None:
        """Handle the control messages for our topic, but only as many as a mesh needs.

        libp2p itself would store something for every topic that a peer names, and answer for every message id.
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
            # Each id gets an answer that is a hundred times as long as the id.
            ids = [
                msg_id
                for msg_id in ids
                if self._response_limiter.try_acquire(str(sender_peer_id), NOTICES_PER_S)
            ]
            filtered.control.iwant.append(rpc_pb2.ControlIWant(messageIDs=_encode_ids_as_hex(ids)))
        filtered.control.graft.extend(self._filter_by_topic(control.graft))
        for prune in self._filter_by_topic(control.prune):
            # Leave out the peers in it: libp2p dials them, even if `do_px` is off.
            filtered.control.prune.append(rpc_pb2.ControlPrune(topicID=self._topic, backoff=prune.backoff))
        await super().handle_rpc(filtered, sender_peer_id)

    def _filter_by_topic(self, entries: Sequence[ControlEntry]) -> list[ControlEntry]:
        """The part about our topic, if it is among the first `CONTROL_ENTRIES_MAX`. Else empty."""
        return [entry for entry in entries[:CONTROL_ENTRIES_MAX] if entry.topicID == self._topic][:1]

    def _has_seen_message(self, message: bytes) -> bool:
        return self.pubsub is not None and self.pubsub.seen_messages.has(message)

    async def publish(self, msg_forwarder: PeerId, pubsub_msg: rpc_pb2.Message) -> None:
        await super().publish(msg_forwarder, pubsub_msg)
        # libp2p adds to this list with every message, without a limit, and reads it in the adaptive mode only.
        self.recent_message_deliveries.clear()


def _decode_distinct_ids(encoded_ids: Iterable[bytes]) -> list[bytes]:
    """The ids that a control message names, each once. One id can be written in many ways, of which hex is one."""
    ids = (safe_bytes_from_hex(encoded_id) for encoded_id in encoded_ids)
    return list(dict.fromkeys(msg_id for msg_id in ids if msg_id is not None))


def _encode_ids_as_hex(ids: Iterable[bytes]) -> list[bytes]:
    """At most `IDS_MAX` of the ids, in hex, which libp2p always reads correctly."""
    return [msg_id.hex().encode() for msg_id in islice(ids, IDS_MAX)]


class OneTopicPubsub(Pubsub):
    """The service around a router. It checks incoming messages and passes them on to the node."""

    def __init__(
        self,
        host: BasicHost,
        swarm: MembersSwarm,
        router: OneTopicRouter,
        topic: str,
        next_number: Callable[[], int],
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
            # Otherwise every new connection would wait until pubsub handles it, even after pubsub has failed.
            if notifee not in existing_notifees:
                swarm.remove_notifee(notifee)
        self._next_sequence_number = next_number
        self._admission = admission
        self._deliver = deliver
        self._inbound: set[INetStream] = set()

    def open_peer_stream(self, peer_id: PeerId) -> None:
        """Open a stream to a peer that is now connected."""
        self.manager.run_task(self._handle_new_peer_with_retry, peer_id)

    def remove_disconnected_peer(self, peer_id: PeerId) -> None:
        """Forget a peer that is no longer connected."""
        self._handle_dead_peer(peer_id)

    async def stream_handler(self, stream: INetStream) -> None:
        if not self._admission.is_member(stream.muxed_conn.peer_id):
            # The peer is connected for another coalition.
            await stream.reset()
            return
        self._inbound.add(stream)
        try:
            await super().stream_handler(stream)
        finally:
            self._inbound.discard(stream)

    async def reset_all_streams(self) -> None:
        """End every stream. Otherwise peers would go on sending on streams that nobody reads."""
        for stream in (*self._inbound, *self.peers.values()):
            with (
                trio.move_on_after(RESET_TIMEOUT_S, shield=True),
                contextlib.suppress(TransportError),
                translate_libp2p_errors("stream error"),
            ):
                await stream.reset()

    def _next_seqno(self) -> bytes:
        """The number of the next message.

        libp2p itself starts at the time in whole seconds and counts up. After a restart, other nodes would ignore a
        node that had sent more than one message per second.
        """
        return self._next_sequence_number().to_bytes(SEQUENCE_BYTES, "big")

    async def push_msg(self, msg_forwarder: PeerId, msg: rpc_pb2.Message) -> None:
        """Accept a message, or drop it before anything is stored or verified.

        An exception here would end pubsub, and a peer can cause one with an invalid key.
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
        """Accept a message with a valid signature, unless its author sends more messages than it may.

        A message that is dropped here counts as seen, so that its copies from other peers cost nothing.
        """
        if msg_forwarder != self.my_id and not self._admission.try_acquire_author_quota(msg):
            self._mark_msg_seen(msg)
            raise ValidationError("the sender exceeded its message rate limit")

    def notify_subscriptions(self, publish_message: rpc_pb2.Message) -> None:
        """Pass a message on at once. libp2p's own queue of 32 messages drops those that come in a burst."""
        author = PeerId(publish_message.from_id)
        if author != self.my_id:
            self._deliver(author, publish_message.data)


class Libp2pGossip:
    """The gossip port over a host. It works while `run` runs.

    Attributes:
        failures: how often GossipSub has failed and was restarted.
        running: GossipSub, while it runs.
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
        # A buffer for one message. If a node publishes no more often than the port allows, the buffer is empty here.
        self._outgoing = payload
        self._has_outgoing.set()

    def notify_peers_changed(self) -> None:
        """Compare the peers again, because one was connected or has gone."""
        self._peers_changed.set()

    def build_coalition_settings(self, coalition: bytes) -> GossipSettings:
        """The settings for a further coalition of the node."""
        return GossipSettings(build_coalition_topic(coalition), self._allocate_sequence_number())

    def _allocate_sequence_number(self) -> int:
        """Nanoseconds since 1970, and greater than any number before, so that other nodes recognise old messages."""
        now = trio.current_time()
        self._started_at = now if self._started_at is None else self._started_at
        self._sequence_number = max(
            self._sequence_number + 1, self._first_sequence_number + int((now - self._started_at) * 1e9)
        )
        return self._sequence_number

    async def run(self) -> None:
        """Gossip until cancelled. If GossipSub fails, it is restarted, and nothing else fails with it."""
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
            # It has a thread of its own, which nothing else stops.
            pubsub.seen_messages.stop()

    async def _publish_outgoing_messages(self, pubsub: OneTopicPubsub) -> None:
        while True:
            await self._has_outgoing.wait()
            self._has_outgoing = trio.Event()
            payload, self._outgoing = self._outgoing, None
            if payload is not None:
                await pubsub.publish(self._topic, payload)

    async def _sync_connected_peers(self, pubsub: OneTopicPubsub) -> None:
        """Tell pubsub which peers are connected, after every change."""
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
