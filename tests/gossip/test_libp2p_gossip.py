"""Tests that gossip over real connections withstands malicious members, restarts, and GossipSub defects."""

from __future__ import annotations

import threading
from collections.abc import Callable

import pytest
import trio
import trio.testing
from libp2p.abc import INetStream
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.custom_types import TProtocol
from libp2p.peer.id import ID
from libp2p.pubsub.pb import rpc_pb2
from libp2p.pubsub.validators import signature_validator
from libp2p.utils import encode_varint_prefixed

from comity.gossip import libp2p_admission, libp2p_gossip
from comity.gossip.gossip import BURST, compute_accepted_message_rate
from comity.gossip.libp2p_admission import FORWARDED_BURST, SEEN_TTL_NS
from comity.gossip.libp2p_coalitions import COALITION_GOSSIP_PROTOCOL, send_coalition_id
from comity.gossip.libp2p_gossip import RPC_BYTES_MAX, OneTopicRouter
from comity.gossip.libp2p_host import MuxedByteStream, translate_libp2p_errors
from comity.gossip.libp2p_transport import Libp2pTransport
from comity.protocol.errors import TransportError
from gossip_listeners import TOPIC, GossipRecorder, echo_payload, get_gossip, publish_until_received
from transport_harness import COALITION, DEADLINE_S, TransportHarness, TransportNode, derive_seed

pytestmark = pytest.mark.slow_file

NANOSECONDS = 10**18


def get_transport(site: TransportNode) -> Libp2pTransport:
    assert isinstance(site.transport, Libp2pTransport)
    return site.transport


def introduce_peers(*sites: TransportNode) -> None:
    for site in sites:
        site.transport.set_peers([other.peer for other in sites if other is not site])


async def negotiate_protocol(site: TransportNode, other: TransportNode, *protocols: str) -> str | None:
    """What a node agrees to speak of these."""
    host = get_transport(site)._host
    try:
        with translate_libp2p_errors("a stream"):
            stream = await host.new_stream(
                get_transport(other)._host.get_id(),
                [TProtocol(protocol) for protocol in protocols],
            )
    except TransportError:
        return None
    chosen = stream.get_protocol()
    await stream.reset()
    return chosen


async def start_mesh(
    noise: TransportHarness, nursery: trio.Nursery, *others: TransportNode, **options: int
) -> tuple[TransportNode, TransportNode, GossipRecorder]:
    """Start north with these options, and wait until south hears it."""
    north = await noise.start("north", echo_payload, topic=TOPIC, **options)
    south = await noise.start("south", echo_payload, topic=TOPIC)
    introduce_peers(north, south, *others)
    await south.wait_for_peer(north)
    recorder = GossipRecorder(south, nursery)
    await publish_until_received(north, recorder, b"before")
    return north, south, recorder


async def test_offers_only_coalition_gossip_and_only_when_gossip_is_enabled(
    noise_harness: TransportHarness,
) -> None:
    north = await noise_harness.start("north", echo_payload, topic=TOPIC)
    south = await noise_harness.start("south", echo_payload, topic=TOPIC)
    silent_node = await noise_harness.start("silent", echo_payload)
    introduce_peers(north, south, silent_node)
    await north.wait_for_peer(south)
    await north.wait_for_peer(silent_node)
    assert (
        await negotiate_protocol(
            north,
            south,
            "/meshsub/2.0.0",
            "/meshsub/1.2.0",
            "/meshsub/1.1.0",
            "/meshsub/1.0.0",
            "/floodsub/1.0.0",
        )
        is None
    )
    assert await negotiate_protocol(north, south, COALITION_GOSSIP_PROTOCOL) == COALITION_GOSSIP_PROTOCOL
    assert await negotiate_protocol(north, silent_node, COALITION_GOSSIP_PROTOCOL) is None


async def test_messages_from_restarted_publisher_are_delivered(
    noise_harness: TransportHarness, nursery: trio.Nursery
) -> None:
    north, south, recorder = await start_mesh(noise_harness, nursery, first_number=NANOSECONDS)
    # libp2p's own begin with the seconds since 1970, which who says more than one thing a second overtakes.
    assert int.from_bytes(get_gossip(north).running._next_seqno(), "big") > NANOSECONDS
    await north.stop()
    await south.wait_for_peer(north, up=False)
    restarted_north = await noise_harness.start(
        "north", echo_payload, previous=north, topic=TOPIC, first_number=2 * NANOSECONDS
    )
    introduce_peers(restarted_north, south)
    await south.wait_for_peer(restarted_north)
    await publish_until_received(restarted_north, recorder, b"after")


async def open_meshsub_stream(attacker: TransportNode, victim: TransportNode) -> INetStream:
    """A stream on which the liar says what it likes."""
    await attacker.wait_for_peer(victim)
    with trio.fail_after(DEADLINE_S):
        stream = await get_transport(attacker)._host.new_stream(
            get_transport(victim)._host.get_id(),
            [COALITION_GOSSIP_PROTOCOL],
        )
        await send_coalition_id(MuxedByteStream(stream), COALITION)
        return stream


async def start_with_attacker(
    noise: TransportHarness, nursery: trio.Nursery
) -> tuple[TransportNode, TransportNode, GossipRecorder, INetStream]:
    south = await noise.start("south", echo_payload, topic=TOPIC)
    attacker = await noise.start("liar", echo_payload)
    introduce_peers(south, attacker)
    return south, attacker, GossipRecorder(south, nursery), await open_meshsub_stream(attacker, south)


async def send_rpc(stream: INetStream, rpc: rpc_pb2.RPC) -> None:
    await stream.write(encode_varint_prefixed(rpc.SerializeToString()))


def build_message_rpc(**fields: object) -> rpc_pb2.RPC:
    defaults: dict[str, object] = {
        "data": b"x",
        "topicIDs": [TOPIC],
        "seqno": b"\0" * 8,
        "signature": b"\0" * 64,
    }
    return rpc_pb2.RPC(publish=[rpc_pb2.Message(**(defaults | fields))])


def build_prune(**fields: object) -> rpc_pb2.RPC:
    return rpc_pb2.RPC(control=rpc_pb2.ControlMessage(prune=[rpc_pb2.ControlPrune(topicID=TOPIC, **fields)]))


def build_ihave(topic: str) -> rpc_pb2.RPC:
    rpc = rpc_pb2.RPC()
    rpc.control.ihave.append(rpc_pb2.ControlIHave(topicID=topic, messageIDs=[b"m" * 20] * 500))
    return rpc


def build_graft(topic: str) -> rpc_pb2.RPC:
    return rpc_pb2.RPC(control=rpc_pb2.ControlMessage(graft=[rpc_pb2.ControlGraft(topicID=topic)]))


def build_subscriptions(count: int) -> rpc_pb2.RPC:
    topics = [rpc_pb2.RPC.SubOpts(subscribe=True, topicid=f"t{number}") for number in range(count)]
    return rpc_pb2.RPC(subscriptions=topics)


ATTACKS: dict[str, Callable[[bytes], list[rpc_pb2.RPC]]] = {
    "a key that is none": lambda attacker: [
        build_message_rpc(from_id=b"\x12\x20" + b"q" * 32, key=b"\xff\xff")
    ],
    "a name that is none": lambda attacker: [build_message_rpc(from_id=b"\xff" * 5_000)],
    "a wrong signature": lambda attacker: [
        build_message_rpc(from_id=attacker, seqno=bytes(7) + bytes([i])) for i in range(200)
    ],
    "another's topic": lambda attacker: [
        build_message_rpc(from_id=attacker, topicIDs=[f"t{i}"]) for i in range(200)
    ],
    "a thousand topics": lambda attacker: [
        build_subscriptions(1_000),
        *(build_graft(f"t{i}") for i in range(200)),
    ],
    "control without end": lambda attacker: [build_ihave(TOPIC) for _ in range(200)],
    "a record of peers": lambda attacker: [rpc_pb2.RPC(senderRecord=b"nonsense")] * 100,
}


@pytest.mark.parametrize("attack", ATTACKS)
async def test_malicious_rpcs_do_not_block_other_members_messages(
    noise_harness: TransportHarness, nursery: trio.Nursery, attack: str
) -> None:
    attacker = await noise_harness.start("liar", echo_payload)
    north, south, recorder = await start_mesh(noise_harness, nursery, attacker)
    stream = await open_meshsub_stream(attacker, south)
    for rpc in ATTACKS[attack](get_transport(attacker)._host.get_id().to_bytes()):
        await send_rpc(stream, rpc)
    assert await attacker.request_cosignature(south, b"still") == b"still"
    await publish_until_received(north, recorder, b"after")
    assert {m.author for m in recorder.messages} == {north.name}
    assert get_gossip(south).failures == 0
    pubsub = get_gossip(south).running
    assert set(pubsub.peer_topics) <= {TOPIC}
    assert set(pubsub.router.back_off) <= {TOPIC}
    assert set(pubsub.router.recent_message_deliveries) <= {TOPIC}


def build_signed_rpc(
    name: str, number: int, *, topics: tuple[str, ...] = (TOPIC,), data: bytes = b"x"
) -> rpc_pb2.RPC:
    """What a member says with its own key and a signature that holds."""
    keys = create_new_key_pair(derive_seed(name))
    author = ID.from_pubkey(keys.public_key).to_bytes()
    message = rpc_pb2.Message(data=data, topicIDs=topics, from_id=author, seqno=number.to_bytes(8, "big"))
    message.signature = keys.private_key.sign(b"libp2p-pubsub:" + message.SerializeToString())
    return rpc_pb2.RPC(publish=[message])


async def test_flooding_member_is_rate_limited_without_affecting_others(
    noise_harness: TransportHarness, nursery: trio.Nursery
) -> None:
    attacker = await noise_harness.start("liar", echo_payload)
    north, south, recorder = await start_mesh(noise_harness, nursery, attacker)
    stream = await open_meshsub_stream(attacker, south)
    started_at = trio.current_time()
    for number in range(400):
        await send_rpc(stream, build_signed_rpc("liar", number))
    assert await attacker.request_cosignature(south, b"still") == b"still"
    await publish_until_received(north, recorder, b"after")
    accepted_payloads = [m.payload for m in recorder.messages if m.author == attacker.name]
    assert (
        0
        < len(accepted_payloads)
        <= BURST + (trio.current_time() - started_at) * compute_accepted_message_rate(3)
    )
    assert len(accepted_payloads) < 400


@pytest.fixture
def no_quota_refill(monkeypatch: pytest.MonkeyPatch) -> None:
    """No allowance grows again, so that what is left of it can be counted."""
    monkeypatch.setattr(libp2p_admission, "compute_accepted_message_rate", lambda _nodes: 0.0)
    monkeypatch.setattr(libp2p_admission, "FORWARDED_PER_S", 0)


@pytest.fixture
def verified_messages(monkeypatch: pytest.MonkeyPatch) -> list[rpc_pb2.Message]:
    """The messages whose signature was verified, by any node of the test."""
    seen: list[rpc_pb2.Message] = []

    def record_call(msg: rpc_pb2.Message) -> bool:
        seen.append(msg)
        return signature_validator(msg)

    monkeypatch.setattr("libp2p.pubsub.pubsub.signature_validator", record_call)
    return seen


async def read_so_far(attacker: TransportNode, victim: TransportNode, stream: INetStream) -> None:
    """Wait until all was read that the liar has said on a stream: then so was the PRUNE that it says now."""
    backoff = get_gossip(victim).running.router.back_off
    attacker_id = get_transport(attacker)._host.get_id()
    backoff.get(TOPIC, {}).pop(attacker_id, None)
    await send_rpc(stream, build_prune(backoff=60))
    with trio.fail_after(DEADLINE_S):
        while attacker_id not in backoff.get(TOPIC, {}):
            await trio.lowlevel.checkpoint()
    # Each message is a task of its own, which has nothing to wait for before it is taken or dropped.
    await trio.testing.wait_all_tasks_blocked()


async def test_forged_messages_do_not_consume_claimed_authors_rate_limit(
    noise_harness: TransportHarness, nursery: trio.Nursery, no_quota_refill: None
) -> None:
    attacker = await noise_harness.start("liar", echo_payload)
    north, south, recorder = await start_mesh(noise_harness, nursery, attacker)
    stream = await open_meshsub_stream(attacker, south)
    author = get_transport(north)._host.get_id().to_bytes()
    for number in range(FORWARDED_BURST // 2):
        await send_rpc(
            stream, build_message_rpc(from_id=author, seqno=(NANOSECONDS + number).to_bytes(8, "big"))
        )
    await read_so_far(attacker, south, stream)
    get_gossip(north).publish(b"after")
    await recorder.wait_for_message(b"after")
    assert b"x" not in [m.payload for m in recorder.messages]


async def test_forwarder_flood_causes_bounded_signature_checks_and_blocks_no_author(
    noise_harness: TransportHarness,
    nursery: trio.Nursery,
    no_quota_refill: None,
    verified_messages: list[rpc_pb2.Message],
) -> None:
    attacker = await noise_harness.start("liar", echo_payload)
    north, south, recorder = await start_mesh(noise_harness, nursery, attacker)
    stream = await open_meshsub_stream(attacker, south)
    author = get_transport(north)._host.get_id().to_bytes()
    for number in range(4 * FORWARDED_BURST):
        await send_rpc(
            stream, build_message_rpc(from_id=author, seqno=(NANOSECONDS + number).to_bytes(8, "big"))
        )
    await read_so_far(attacker, south, stream)
    assert len([m for m in verified_messages if m.data == b"x"]) == FORWARDED_BURST
    get_gossip(north).publish(b"after")
    await recorder.wait_for_message(b"after")


async def test_duplicates_consume_neither_author_nor_forwarder_rate_limit(
    noise_harness: TransportHarness,
    nursery: trio.Nursery,
    no_quota_refill: None,
    verified_messages: list[rpc_pb2.Message],
) -> None:
    south, attacker, recorder, stream = await start_with_attacker(noise_harness, nursery)
    for _ in range(4 * FORWARDED_BURST):
        await send_rpc(stream, build_signed_rpc("liar", 1, data=b"first"))
    await read_so_far(attacker, south, stream)
    await send_rpc(stream, build_signed_rpc("liar", 2, data=b"second"))
    await recorder.wait_for_message(b"second")
    # Of more than its author may say nothing is heard, and its copies are not verified again.
    for _ in range(2):
        for number in range(3, 3 + 2 * BURST):
            await send_rpc(stream, build_signed_rpc("liar", number))
        await read_so_far(attacker, south, stream)
    assert [m.payload for m in recorder.messages] == [b"first", b"second", *[b"x"] * (BURST - 2)]
    assert len(verified_messages) == 2 + 2 * BURST


@pytest.mark.quick
async def test_replayed_old_messages_do_not_consume_authors_rate_limit(
    noise_harness: TransportHarness,
    nursery: trio.Nursery,
    no_quota_refill: None,
    verified_messages: list[rpc_pb2.Message],
) -> None:
    """A liar has recorded what an honest node has said for an hour, and GossipSub has forgotten it."""
    south, attacker, recorder, stream = await start_with_attacker(noise_harness, nursery)
    await send_rpc(stream, build_signed_rpc("liar", NANOSECONDS + SEEN_TTL_NS, data=b"new"))
    await recorder.wait_for_message(b"new")
    for number in range(2 * BURST):
        await send_rpc(stream, build_signed_rpc("liar", NANOSECONDS - number, data=b"old"))
    await read_so_far(attacker, south, stream)
    # What is late, and not so old, may be new here.
    await send_rpc(stream, build_signed_rpc("liar", NANOSECONDS + 1, data=b"late"))
    await recorder.wait_for_message(b"late")
    assert [m.payload for m in recorder.messages] == [b"new", b"late"]
    assert len(verified_messages) == 2


@pytest.mark.quick
async def test_sequence_numbers_increase_with_time(
    noise_harness: TransportHarness, nursery: trio.Nursery, verified_messages: list[rpc_pb2.Message]
) -> None:
    north, _, recorder = await start_mesh(noise_harness, nursery, first_number=NANOSECONDS)
    started_at = trio.current_time()
    await publish_until_received(north, recorder, b"last")
    elapsed = trio.current_time() - started_at
    first, last = (
        max(int.from_bytes(m.seqno, "big") for m in verified_messages if m.data.startswith(data))
        for data in (b"before", b"last")
    )
    # Each takes a round trip at least.
    assert elapsed > 1e-5
    assert last - first > 1_000


@pytest.mark.quick
async def test_message_with_additional_topic_is_dropped(
    noise_harness: TransportHarness, nursery: trio.Nursery
) -> None:
    _, _, recorder, stream = await start_with_attacker(noise_harness, nursery)
    await send_rpc(stream, build_signed_rpc("liar", 1, topics=(TOPIC, "other"), data=b"two"))
    await send_rpc(stream, build_signed_rpc("liar", 2, data=b"one"))
    await recorder.wait_for_message(b"one")
    assert [m.payload for m in recorder.messages] == [b"one"]


@pytest.mark.quick
async def test_oversized_message_does_not_break_connection_or_gossip(
    noise_harness: TransportHarness, nursery: trio.Nursery
) -> None:
    south, attacker, _, stream = await start_with_attacker(noise_harness, nursery)
    await stream.write(encode_varint_prefixed(b"\0" * (RPC_BYTES_MAX + 1))[: RPC_BYTES_MAX // 2])
    assert await attacker.request_cosignature(south, b"still") == b"still"
    assert get_gossip(south).failures == 0


@pytest.mark.quick
async def test_peers_listed_in_prune_are_not_dialed(
    noise_harness: TransportHarness, nursery: trio.Nursery
) -> None:
    south, attacker, recorder, stream = await start_with_attacker(noise_harness, nursery)
    dial_calls: list[object] = []

    async def record_call(*arguments: object) -> None:
        dial_calls.append(arguments)

    get_gossip(south).running.router._do_px = record_call
    attacker_id = get_transport(attacker)._host.get_id().to_bytes()
    await send_rpc(stream, build_prune(peers=[rpc_pb2.PeerInfo(peerID=attacker_id)], backoff=60))
    # What is said after it on the same stream has been read: so was the prune.
    with trio.fail_after(DEADLINE_S):
        while ID(attacker_id) not in get_gossip(south).running.router.back_off.get(TOPIC, {}):
            await trio.lowlevel.checkpoint()
    assert dial_calls == []
    assert recorder.messages == []


async def test_gossip_restarts_after_crash_without_affecting_requests(
    noise_harness: TransportHarness, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(libp2p_gossip, "RESTART_DELAY_S", 0.1)
    monkeypatch.setattr(libp2p_gossip, "PEER_RETRY_INTERVAL_S", 0.5)
    failed: list[str] = []
    original_heartbeat = OneTopicRouter.mesh_heartbeat

    def fail_once(self: OneTopicRouter) -> object:
        if self.pubsub is not None and str(self.pubsub.my_id) == victim and not failed:
            failed.append("failed")
            raise KeyError("a defect that nobody has found yet")
        return original_heartbeat(self)

    monkeypatch.setattr(OneTopicRouter, "mesh_heartbeat", fail_once)
    victim = ""
    north, south, recorder = await start_mesh(noise_harness, nursery)
    victim = str(get_transport(south)._host.get_id())
    with trio.fail_after(DEADLINE_S):
        while not get_gossip(south).failures:
            await trio.testing.wait_all_tasks_blocked(0.01)
    assert failed == ["failed"]
    assert await north.request_cosignature(south, b"still") == b"still"
    await publish_until_received(north, recorder, b"after")


async def test_stopping_gossip_leaks_no_threads(noise_harness: TransportHarness) -> None:
    before = threading.active_count()
    north = await noise_harness.start("north", echo_payload, topic=TOPIC)
    south = await noise_harness.start("south", echo_payload, topic=TOPIC)
    introduce_peers(north, south)
    await south.wait_for_peer(north)
    with trio.fail_after(DEADLINE_S):
        while get_gossip(south).running is None:
            await trio.lowlevel.checkpoint()
    await north.stop()
    await south.stop()
    assert threading.active_count() <= before
