"""Helpers for gossip tests: record the messages that a node receives, and wait for their delivery."""

from __future__ import annotations

from typing import Any

import trio

from comity.gossip.gossip import GossipMessage
from transport_harness import TransportNode

TOPIC = "/comity/heads/1.0.0/test"
DELIVERY_TIMEOUT_S = 12.0
"""Long enough for the gossip mesh to form, which takes the first few heartbeats."""


async def echo_payload(_peer: str, payload: bytes) -> bytes:
    return payload


def get_gossip(site: TransportNode) -> Any:
    return site.transport.gossip


class GossipRecorder:
    """A recorder of the gossip messages that one node receives."""

    def __init__(self, site: TransportNode, nursery: trio.Nursery) -> None:
        self.messages: list[GossipMessage] = []
        self._more = trio.Event()
        nursery.start_soon(self._listen, get_gossip(site).subscribe_to_messages())

    async def _listen(self, channel: trio.MemoryReceiveChannel[GossipMessage]) -> None:
        async for message in channel:
            self.messages.append(message)
            self._more.set()
            self._more = trio.Event()

    async def wait_for_message(self, payload: bytes) -> GossipMessage:
        with trio.fail_after(DELIVERY_TIMEOUT_S):
            while True:
                message = next((m for m in self.messages if m.payload == payload), None)
                if message is not None:
                    return message
                await self._more.wait()


async def publish_until_received(publisher: TransportNode, recorder: GossipRecorder, prefix: bytes) -> bytes:
    """Publish numbered messages until `recorder` receives one, and return that message's payload.

    The gossip mesh takes a moment to form, and messages that are published before then are lost.
    """
    with trio.fail_after(DELIVERY_TIMEOUT_S):
        for number in range(1_000):
            payload = prefix + b" %d" % number
            get_gossip(publisher).publish(payload)
            with trio.move_on_after(0.25):
                await recorder.wait_for_message(payload)
                return payload
    raise AssertionError("never heard")
