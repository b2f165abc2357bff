"""Tests that reproduce, on libp2p itself, the GossipSub defects that Comity's adapter works around.

When a test here fails, libp2p has fixed the defect, and the assertion message says which workaround can be removed.
`test_libp2p_gossip.py` shows that the adapter is not affected.
"""

from __future__ import annotations

import threading
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import pytest
import trio
from libp2p import new_host
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.host.basic_host import BasicHost
from libp2p.peer.envelope import seal_record
from libp2p.peer.id import ID
from libp2p.peer.peer_record import PeerRecord
from libp2p.peer.peerstore import PeerStore
from libp2p.pubsub import pubsub as pubsub_module
from libp2p.pubsub import rpc_queue
from libp2p.pubsub.gossipsub import PROTOCOL_ID_V11, GossipSub
from libp2p.pubsub.pb import rpc_pb2
from libp2p.pubsub.pubsub import Pubsub
from libp2p.tools.anyio_service import background_trio_service
from multiaddr import Multiaddr

from comity.gossip.libp2p_gossip import OneTopicRouter
from comity.gossip.libp2p_host import StaticPeerStore
from transport_harness import derive_seed

pytestmark = pytest.mark.trio
TOPIC = "t"


def format_fixed_message(what: str) -> str:
    return f"libp2p mended {what}: drop the workaround"


def create_default_router() -> GossipSub:
    """A router as it comes."""
    return GossipSub([PROTOCOL_ID_V11], 6, 4, 12)


@asynccontextmanager
async def run_upstream_pubsub(
    name: str = "north", *, custom_router: GossipSub | None = None
) -> AsyncGenerator[Pubsub]:
    """Pubsub of libp2p over a host that is connected to nobody."""
    host = new_host(key_pair=create_new_key_pair(derive_seed(name)))
    assert isinstance(host, BasicHost)
    pubsub = Pubsub(host, custom_router or create_default_router())
    async with background_trio_service(pubsub):
        try:
            yield pubsub
        finally:
            pubsub.seen_messages.stop()


def build_message(pubsub: Pubsub, number: int) -> rpc_pb2.Message:
    return rpc_pb2.Message(
        data=b"x", topicIDs=[TOPIC], from_id=pubsub.my_id.to_bytes(), seqno=number.to_bytes(8, "big")
    )


async def test_libp2p_reuses_sequence_numbers_after_restart() -> None:
    async with run_upstream_pubsub() as first:
        *_, last = [first._next_seqno() for _ in range(200)]
    async with run_upstream_pubsub() as second:
        restarted_seqno = second._next_seqno()
    assert restarted_seqno < last, format_fixed_message("the numbers of a restarted publisher (first_number)")


async def test_libp2p_heartbeat_defaults_to_two_minutes() -> None:
    default = create_default_router()
    assert default.heartbeat_interval == 120, format_fixed_message("the heartbeat (heartbeat_interval)")
    assert default.adaptive_gossip_enabled, format_fixed_message(
        "the adaptive heartbeat (adaptive_gossip_enabled)"
    )


async def test_libp2p_applies_spam_limit_to_forwarder_instead_of_author() -> None:
    default = create_default_router()
    neighbor = ID(b"neighbour")
    # Twenty authors said one thing each, and one neighbour forwarded them.
    messages = [
        rpc_pb2.Message(data=b"x", topicIDs=[TOPIC], from_id=b"author %d" % number, seqno=bytes(8))
        for number in range(20)
    ]
    accepted_count = sum(default._check_spam_protection(neighbor, message) for message in messages)
    assert accepted_count == 10, format_fixed_message("the spam limiter (spam_protection_enabled)")
    patched_router = OneTopicRouter(TOPIC)
    assert all(patched_router._check_spam_protection(neighbor, message) for message in messages)


async def test_libp2p_queues_drop_message_bursts() -> None:
    assert rpc_queue.OutBoundQueueSize == 32, format_fixed_message(
        "the queue to a peer (the pace of publishing)"
    )
    async with run_upstream_pubsub() as pubsub:
        subscription = await pubsub.subscribe(TOPIC)
        for number in range(40):
            pubsub.notify_subscriptions(build_message(pubsub, number))
        waiting = subscription.receive_channel.statistics().current_buffer_used
    assert waiting == pubsub_module.SUBSCRIPTION_CHANNEL_SIZE == 32, format_fixed_message(
        "the queue of a subscription"
    )


async def test_libp2p_async_validator_lets_duplicates_through() -> None:
    async with run_upstream_pubsub() as pubsub:
        pubsub.strict_signing = False
        delivered_messages: list[rpc_pb2.Message] = []
        pubsub.notify_subscriptions = delivered_messages.append

        async def validate_slowly(_peer: ID, _message: rpc_pb2.Message) -> bool:
            await trio.lowlevel.checkpoint()
            return True

        pubsub.set_topic_validator(TOPIC, validate_slowly, is_async_validator=True)
        message = build_message(pubsub, 1)
        message.from_id = b"author"
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(pubsub.push_msg, ID(b"neighbour"), message)
    assert len(delivered_messages) > 1, format_fixed_message("asynchronous validators (none are used)")


async def test_libp2p_push_msg_raises_on_malformed_key() -> None:
    async with run_upstream_pubsub() as pubsub:
        message = rpc_pb2.Message(
            data=b"x", topicIDs=[TOPIC], from_id=b"\x12\x20" + b"q" * 32, seqno=bytes(8), key=b"\xff\xff",
            signature=b"s",
        )  # fmt: skip
        try:
            await pubsub.push_msg(ID(b"neighbour"), message)
        except Exception as exc:  # noqa: BLE001  which one it is, is libp2p's affair
            raised: Exception | None = exc
        else:
            raised = None
    assert raised is not None, format_fixed_message("keys that are none (OneTopicPubsub.push_msg)")


async def test_libp2p_pubsub_stops_when_task_fails() -> None:
    async def raise_error(_peer: ID, _message: rpc_pb2.Message) -> None:
        raise KeyError

    has_stopped = False
    try:
        async with run_upstream_pubsub() as pubsub:
            pubsub.manager.run_task(raise_error, ID(b"neighbour"), build_message(pubsub, 1))
            with trio.move_on_after(2):
                await trio.sleep_forever()
    except* KeyError:
        has_stopped = True
    assert has_stopped, format_fixed_message("failing tasks (Libp2pGossip.run begins anew)")


async def test_libp2p_dials_prune_peers_with_peer_exchange_disabled() -> None:
    default = create_default_router()
    dialed_peers: list[object] = []

    async def record_dial(peers: object) -> None:
        dialed_peers.append(peers)

    default._do_px = record_dial
    assert not default.do_px
    prune = rpc_pb2.ControlPrune(topicID=TOPIC, peers=[rpc_pb2.PeerInfo(peerID=b"p")])
    await default.handle_prune(prune, ID(b"neighbour"))
    assert len(dialed_peers) == 1, format_fixed_message("peers of a PRUNE (OneTopicRouter.handle_rpc)")


async def test_libp2p_answers_every_duplicate_id_in_iwant() -> None:
    async with run_upstream_pubsub(custom_router=(default := create_default_router())) as pubsub:
        responses: list[rpc_pb2.RPC] = []
        default.send_rpc = lambda _peer_id, rpc, **_options: responses.append(rpc)
        message = build_message(pubsub, 1)
        default.mcache.put(message)
        message_id = (message.from_id + message.seqno).hex().encode()
        await default.handle_iwant(rpc_pb2.ControlIWant(messageIDs=[message_id] * 100), ID(b"neighbour"))
    assert [len(rpc.publish) for rpc in responses] == [100], format_fixed_message(
        "IWANT (OneTopicRouter.handle_rpc)"
    )


async def test_libp2p_leaks_delivery_entry_for_every_message() -> None:
    async with run_upstream_pubsub(custom_router=(default := create_default_router())) as pubsub:
        for number in range(10):
            await default.publish(ID(b"neighbour"), build_message(pubsub, number))
    assert len(default.recent_message_deliveries[TOPIC]) == 10, format_fixed_message(
        "the leak (OneTopicRouter.publish)"
    )
    async with run_upstream_pubsub(custom_router=(custom_router := OneTopicRouter(TOPIC))) as pubsub:
        await custom_router.publish(ID(b"neighbour"), build_message(pubsub, 1))
    assert not custom_router.recent_message_deliveries


async def test_libp2p_pubsub_leaks_thread() -> None:
    before = set(threading.enumerate())
    host = new_host(key_pair=create_new_key_pair(derive_seed("north")))
    pubsub = Pubsub(host, create_default_router())
    async with background_trio_service(pubsub):
        pass
    assert len(set(threading.enumerate()) - before) == 1, format_fixed_message(
        "the thread (Libp2pGossip stops it)"
    )
    pubsub.seen_messages.stop()


async def test_libp2p_stores_addresses_claimed_by_peer() -> None:
    keys = create_new_key_pair(derive_seed("liar"))
    peer_id = ID.from_pubkey(keys.public_key)
    claimed = Multiaddr("/ip4/192.0.2.7/tcp/22")
    envelope = seal_record(PeerRecord(peer_id, [claimed]), keys.private_key)
    default = PeerStore()
    peer_store = StaticPeerStore()
    assert default.consume_peer_record(envelope, 7_200)
    assert default.addrs(peer_id) == [claimed], format_fixed_message("claimed addresses (StaticPeerStore)")
    assert peer_store.consume_peer_record(envelope, 7_200)
    assert peer_id not in peer_store.peer_ids()
