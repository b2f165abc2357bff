"""Tests the gossip rules in `docs/spec/peer.md`, section 7, at the point where a message is first validated."""

from __future__ import annotations

from typing import Any

import pytest
import trio
from libp2p.pubsub.pb import rpc_pb2

from comity.gossip.libp2p_admission import SEQUENCE_BYTES, SIGNATURE_BYTES
from comity.gossip.libp2p_host import derive_peer_id
from comity.protocol.limits import NOTICE_BYTES_MAX
from gossip_listeners import TOPIC, echo_payload, get_gossip
from transport_harness import DEADLINE_S, TransportHarness, derive_public_key

pytestmark = pytest.mark.trio


FLOOD = 10_000
"""The allowance refills while a flood lasts, so any one message of it may be taken. Only their number is certain."""


async def create_north_admission(nursery: trio.Nursery) -> Any:
    """What a node that knows two others looks at further."""
    transport = TransportHarness("noise", nursery)
    north, south, east = [
        await transport.start(name, echo_payload, topic=TOPIC) for name in ("north", "south", "east")
    ]
    north.transport.set_peers([south.peer, east.peer])
    south.transport.set_peers([north.peer])
    await north.wait_for_peer(south)
    with trio.fail_after(DEADLINE_S):
        while get_gossip(north).running is None:
            await trio.lowlevel.checkpoint()
    return get_gossip(north)._admission


def build_message(author: str, topics: list[str], size: int) -> rpc_pb2.Message:
    return rpc_pb2.Message(
        from_id=derive_peer_id(derive_public_key(author)).to_bytes(),
        data=bytes(size),
        seqno=bytes(SEQUENCE_BYTES),
        signature=bytes(SIGNATURE_BYTES),
        topicIDs=topics,
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("author", "topics", "size", "is_accepted"),
    [
        ("south", [TOPIC], NOTICE_BYTES_MAX, True),
        ("south", [TOPIC], NOTICE_BYTES_MAX + 1, False),
        ("south", [f"{TOPIC}x"], 10, False),
        ("south", [TOPIC, f"{TOPIC}x"], 10, False),
        ("south", [], 10, False),
        ("stranger", [TOPIC], 10, False),
    ],
)
async def test_only_member_messages_on_gossip_topic_are_accepted(
    nursery: trio.Nursery,
    author: str,
    topics: list[str],
    size: int,
    is_accepted: bool,  # noqa: FBT001
) -> None:
    """What is not taken is neither verified, nor told to anybody, nor forwarded."""
    admission = await create_north_admission(nursery)
    assert admission.is_well_formed(build_message(author, topics, size)) is is_accepted


@pytest.mark.slow
async def test_flooding_author_is_rate_limited_without_affecting_others(nursery: trio.Nursery) -> None:
    """It is the author that is counted, whoever forwards its words."""
    admission = await create_north_admission(nursery)
    quota_results = [
        admission.try_acquire_author_quota(build_message("south", [TOPIC], 10)) for _ in range(FLOOD)
    ]
    assert quota_results[0]
    assert sum(quota_results) < FLOOD / 2
    assert admission.try_acquire_author_quota(build_message("east", [TOPIC], 10))


async def test_flooding_forwarder_is_rate_limited_without_affecting_others(nursery: trio.Nursery) -> None:
    """What is not signed by its author is counted against the forwarder, and against nobody else."""
    admission = await create_north_admission(nursery)
    south = derive_peer_id(derive_public_key("south"))
    east = derive_peer_id(derive_public_key("east"))
    quota_results = [admission.try_acquire_forwarder_quota(south) for _ in range(FLOOD)]
    assert quota_results[0]
    assert sum(quota_results) < FLOOD / 2
    assert admission.try_acquire_forwarder_quota(east)
    assert admission.try_acquire_author_quota(build_message("south", [TOPIC], 10))
