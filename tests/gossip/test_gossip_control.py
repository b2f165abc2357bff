"""Tests that the work that a GossipSub control message can cause on a node is bounded."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import trio
from libp2p.peer.id import ID
from libp2p.pubsub.pb import rpc_pb2

from comity.gossip import libp2p_gossip
from comity.gossip.libp2p_gossip import ADVERTISED_IDS_MAX, CONTROL_ENTRIES_MAX, IDS_MAX
from comity.gossip.libp2p_host import derive_peer_id
from gossip_listeners import TOPIC, echo_payload, get_gossip
from transport_harness import DEADLINE_S, TransportHarness, derive_public_key

LIAR = derive_peer_id(derive_public_key("liar"))
AUTHOR = derive_peer_id(derive_public_key("north"))


class RouterProbe:
    """The router of a running node, and what it would say to others."""

    def __init__(self, router: Any) -> None:
        self.router = router
        self.sent_rpcs: list[tuple[ID, rpc_pb2.RPC]] = []
        router.send_rpc = self._send

    def _send(self, to: ID, rpc: rpc_pb2.RPC, **_options: object) -> None:
        self.sent_rpcs.append((to, rpc))

    def cache_messages(self, count: int) -> list[bytes]:
        """Messages that it could forward now. Returns their ids."""
        messages = [
            rpc_pb2.Message(
                data=b"x", topicIDs=[TOPIC], from_id=AUTHOR.to_bytes(), seqno=n.to_bytes(8, "big")
            )
            for n in range(count)
        ]
        for message in messages:
            self.router.mcache.put(message)
        return [message.from_id + message.seqno for message in messages]

    async def receive_control(self, control: rpc_pb2.ControlMessage) -> None:
        await self.router.handle_rpc(rpc_pb2.RPC(control=control), LIAR)

    @property
    def list_forwarded(self) -> list[bytes]:
        return [msg.from_id + msg.seqno for _, rpc in self.sent_rpcs for msg in rpc.publish]

    @property
    def wanted(self) -> list[bytes]:
        return [
            message_id
            for _, rpc in self.sent_rpcs
            for iwant in rpc.control.iwant
            for message_id in iwant.messageIDs
        ]


@pytest.fixture
async def router(noise_harness: TransportHarness, monkeypatch: pytest.MonkeyPatch) -> RouterProbe:
    # What may be forwarded for one peer does not grow while a test counts it.
    monkeypatch.setattr(libp2p_gossip, "NOTICES_PER_S", 0)
    monkeypatch.setattr(libp2p_gossip, "HEARTBEAT_S", 3_600)
    site = await noise_harness.start("south", echo_payload, topic=TOPIC)
    with trio.fail_after(DEADLINE_S):
        while get_gossip(site).running is None:
            await trio.lowlevel.checkpoint()
    return RouterProbe(get_gossip(site).running.router)


def build_iwant(*ids: bytes) -> rpc_pb2.ControlMessage:
    return rpc_pb2.ControlMessage(iwant=[rpc_pb2.ControlIWant(messageIDs=ids)])


def build_ihave(*ids: bytes, topic: str = TOPIC) -> rpc_pb2.ControlMessage:
    return rpc_pb2.ControlMessage(ihave=[rpc_pb2.ControlIHave(topicID=topic, messageIDs=ids)])


ID_ENCODINGS: dict[str, Callable[[bytes], bytes]] = {
    "raw": bytes,
    "hex": lambda message_id: message_id.hex().encode(),
    "capitals": lambda message_id: message_id.hex().upper().encode(),
    "spaced": lambda message_id: message_id.hex(" ").encode(),
}


async def test_repeated_iwant_id_is_forwarded_once(router: RouterProbe) -> None:
    (known,) = router.cache_messages(1)
    requested_ids = [encode(known) for encode in ID_ENCODINGS.values()]
    await router.receive_control(build_iwant(*requested_ids * 500))
    assert router.list_forwarded == [known]


@pytest.mark.parametrize("encoding", ID_ENCODINGS)
async def test_every_message_id_encoding_is_accepted(router: RouterProbe, encoding: str) -> None:
    (known,) = router.cache_messages(1)
    await router.receive_control(build_iwant(ID_ENCODINGS[encoding](known)))
    assert router.list_forwarded == [known]


async def test_messages_forwarded_per_peer_are_limited(router: RouterProbe) -> None:
    known = router.cache_messages(3 * IDS_MAX)
    await router.receive_control(build_iwant(b"unknown", *known))
    assert router.list_forwarded == known[: IDS_MAX - 1]
    # Several times that, in as many control messages, is more than it may have at once.
    await router.receive_control(build_iwant(*known[IDS_MAX:]))
    await router.receive_control(build_iwant(*known[IDS_MAX:]))
    assert len(router.list_forwarded) == IDS_MAX


async def test_ids_requested_after_ihave_are_deduplicated_and_limited(router: RouterProbe) -> None:
    ids = [number.to_bytes(46, "big") for number in range(2 * ADVERTISED_IDS_MAX)]
    await router.receive_control(build_ihave(*[message_id for message_id in ids for _ in range(2)]))
    assert len(router.wanted) == len(set(router.wanted)) == IDS_MAX
    assert {to for to, _ in router.sent_rpcs} == {LIAR}


async def test_seen_ids_in_ihave_do_not_crowd_out_unseen_ids(router: RouterProbe) -> None:
    ids = [number.to_bytes(46, "big") for number in range(ADVERTISED_IDS_MAX + 1)]
    for message_id in ids[: ADVERTISED_IDS_MAX - 1]:
        router.router.pubsub.seen_messages.add(message_id)
    await router.receive_control(build_ihave(*ids))
    assert router.wanted == [ids[ADVERTISED_IDS_MAX - 1]]


async def test_control_entries_beyond_limit_are_ignored(router: RouterProbe) -> None:
    other = rpc_pb2.ControlMessage(
        ihave=[rpc_pb2.ControlIHave(topicID="other")] * CONTROL_ENTRIES_MAX,
        graft=[rpc_pb2.ControlGraft(topicID="other")] * CONTROL_ENTRIES_MAX,
        prune=[rpc_pb2.ControlPrune(topicID="other")] * CONTROL_ENTRIES_MAX,
    )
    other.MergeFrom(build_ihave(b"i" * 46))
    other.graft.add(topicID=TOPIC)
    other.prune.add(topicID=TOPIC)
    await router.receive_control(other)
    assert router.sent_rpcs == []
    assert LIAR not in router.router.mesh[TOPIC]
    assert router.router.back_off == {}
