"""One member's node in the benchmark `decide`: a real process that exchanges JSON lines with the benchmark.

The node is the product's service over libp2p (noise) with the SQLite store. It can also echo: a request that begins
with `ECHO` gets as many bytes as it names. The echo is the floor of a decision.
"""

from __future__ import annotations

import json
import logging
import os
import sys
import time
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import structlog
import trio

from benches.coalition import build, chains, intent, names
from comity.gossip.libp2p_transport import Libp2pTransport
from comity.gossip.transport import Peer
from comity.node.clock import SystemClock
from comity.node.core.identity import NodeIdentity
from comity.node.core.service import CoalitionService
from comity.node.core.worker_thread import WorkerThread
from comity.node.store.queries import Store
from comity.node.telemetry.instrumented_core import InstrumentedCore
from comity.node.telemetry.instrumented_transport import InstrumentedTransport, instrument_handler
from comity.node.telemetry.metrics import Metrics
from comity.protocol.serialization.identifiers import sha256
from core_callbacks import DENY_ALL
from world import ENGINES

ECHO = b"ECHO"


def say(**what: Any) -> None:
    print(json.dumps(what), flush=True)


class BenchNode:
    """The node, and the commands that the benchmark gives it."""

    def __init__(self, index: int, members: int, directory: Path, chain_count: int) -> None:
        self.names = names(members)
        self.name = self.names[index]
        self.world = build(members)
        self.leaves: dict[str, list[bytes]] = {}
        organization = self.world[self.name]
        identity = NodeIdentity(self.name, f"spiffe://{self.name}/node/n1", organization.node)
        store = Store(directory / f"{index}.sqlite3")
        metrics = Metrics()
        store.on_commit = metrics.commit_seconds.observe
        self.core = InstrumentedCore(
            metrics, identity, store, SystemClock(), ENGINES, (organization.epoch,), callbacks=DENY_ALL
        )
        self.core.admit_records(self.world.common)
        leaves, records = chains(self.world, self.names[0], chain_count)
        self.leaves[self.names[0]] = leaves
        self.core.admit_records(records)
        self.core.drain_outbox()
        self.worker = WorkerThread("judgement", metrics.call_seconds.observe)
        self.service = CoalitionService(self.core, self.worker)
        self.answer = instrument_handler(self.service.handle_request, metrics)
        seed = sha256(f"seed {self.name}".encode())
        roads = Libp2pTransport(seed, ["/ip4/127.0.0.1/tcp/0"], self.handle, Random(index), security="noise")
        self.transport = InstrumentedTransport(roads, metrics)
        self.taken = 0

    async def handle(self, peer: str, payload: bytes) -> bytes:
        if payload.startswith(ECHO):
            return bytes(int.from_bytes(payload[4:8], "big"))
        return await self.answer(peer, payload)

    @property
    def others(self) -> list[str]:
        return [f"spiffe://{name}/node/n1" for name in self.names if name != self.name]

    async def echo_round(self, sizes: tuple[int, int], quorum: int) -> float:
        """Ask all other members for an echo. Returns the time until quorum-1 have answered, after all have answered."""
        payload = ECHO + sizes[1].to_bytes(4, "big") + bytes(max(sizes[0] - 8, 0))
        done = trio.Event()
        left = quorum - 1
        began = time.perf_counter()
        took = 0.0

        async def one(peer: str) -> None:
            nonlocal left, took
            await self.transport.request(peer, payload, timeout_s=10)
            left -= 1
            if left == 0:
                took = time.perf_counter() - began
                done.set()

        async with trio.open_nursery() as nursery:
            for peer in self.others:
                nursery.start_soon(one, peer)
        await done.wait()
        return took

    async def decide(self, number: int, label: str) -> float:
        """File one intent. Returns the time until its permit is stored and known."""
        leaf = self.leaves[self.name][number]
        record = intent(self.world, self.name, leaf, number, label)
        changed = self.service.get_intent_change_event(record.id)
        began = time.perf_counter()
        await self.service.call(partial(self.core.submit_intent, record, ()))
        await changed.wait()
        took = time.perf_counter() - began
        tracked = self.core.requester.get_tracked_intent(record.id)
        if tracked is None or tracked.status != "permitted":
            why = tracked.causes if tracked else "no such intent"
            raise SystemExit(
                f"not permitted: {tracked.status if tracked else ''} {why} {tracked and tracked.declined}"
            )
        await self.service.wait_until_idle()
        return took

    def sizes(self) -> tuple[int, int]:
        """The sizes in bytes of the ask frame and the vote frame that were sent last."""
        from comity.protocol.exchange.frames import VoteFrame, VoteRequestFrame, encode_frame

        tracked = self.core.requester.list_tracked_intents()[-1]
        if tracked.ask is None:
            raise SystemExit("nothing was asked")
        ask = VoteRequestFrame(
            ask=tracked.ask.record.to_bytes(), records=tuple(r.to_bytes() for r in tracked.attached)
        )
        vote = next(iter(tracked.votes.values()))
        return len(encode_frame(ask)), len(encode_frame(VoteFrame(vote=vote.record.to_bytes())))

    async def latency(self, rounds: int, first: int, quorum: int) -> dict[str, Any]:
        """Measure decisions and echoes by turns."""
        for number in range(first, first + 10):
            await self.decide(number, "warm")
        sizes = self.sizes()
        for _ in range(10):
            await self.echo_round(sizes, quorum)
        decided: list[float] = []
        echoed: list[float] = []
        for number in range(first + 10, first + 10 + rounds):
            decided.append(await self.decide(number, "lat"))
            echoed.append(await self.echo_round(sizes, quorum))
        return {"decide": decided, "echo": echoed, "sizes": sizes}

    async def many(self, count: int, first: int, at_once: int, quorum: int) -> dict[str, float]:
        """Measure decisions per second with several at the same time, and echoes in the same way."""
        sizes = self.sizes()
        waiting = list(range(first, first + count))

        async def decider() -> None:
            while waiting:
                await self.decide_without_end(waiting.pop())

        began = time.perf_counter()
        async with trio.open_nursery() as nursery:
            for _ in range(at_once):
                nursery.start_soon(decider)
        decided = count / (time.perf_counter() - began)
        left = list(range(count))

        async def echoer() -> None:
            while left:
                left.pop()
                await self.echo_round(sizes, quorum)

        began = time.perf_counter()
        async with trio.open_nursery() as nursery:
            for _ in range(at_once):
                nursery.start_soon(echoer)
        return {"decide": decided, "echo": count / (time.perf_counter() - began)}

    async def decide_without_end(self, number: int) -> None:
        leaf = self.leaves[self.name][number]
        record = intent(self.world, self.name, leaf, number, "many")
        changed = self.service.get_intent_change_event(record.id)
        await self.service.call(partial(self.core.submit_intent, record, ()))
        await changed.wait()

    async def echoes(self, count: int, quorum: int) -> None:
        sizes = self.sizes()
        for _ in range(count):
            await self.echo_round(sizes, quorum)


async def main() -> None:
    # Standard output belongs to the benchmark.
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
    )
    index, members, directory, chain_count = (
        int(sys.argv[1]),
        int(sys.argv[2]),
        Path(sys.argv[3]),
        int(sys.argv[4]),
    )
    node = BenchNode(index, members, directory, chain_count)
    async with trio.open_nursery() as nursery:
        await nursery.start(node.transport.run)
        say(ready=index, addresses=node.transport.addresses, key=_public(node).hex())
        lines = trio.wrap_file(sys.stdin)
        async for line in lines:
            command = json.loads(line)
            match command.pop("do"):
                case "peers":
                    node.transport.set_peers(
                        [
                            Peer(p["name"], bytes.fromhex(p["key"]), tuple(p["addresses"]))
                            for p in command["peers"]
                        ]
                    )
                    await nursery.start(node.service.run, node.transport)
                    events = node.transport.subscribe()
                    while len(node.transport.get_connected_peers()) < members - 1:
                        await events.receive()
                    say(connected=index)
                case "latency":
                    say(**await node.latency(**command))
                case "many":
                    say(**await node.many(**command))
                case "echoes":
                    await node.echoes(**command)
                    say(done=True)
                case "invite":
                    await nursery.start(
                        node.transport.serve_invitee, bytes.fromhex(command["key"]), _to_guest
                    )
                    say(done=True)
                case "cpu":
                    say(cpu=time.process_time())
                case "quit":
                    break
                case other:
                    say(unknown=other)
        nursery.cancel_scope.cancel()
    node.worker.close()
    node.core.store.close()


async def _to_guest(request: bytes) -> bytes:
    return request


def _public(node: BenchNode) -> bytes:
    import nacl.bindings

    return nacl.bindings.crypto_sign_seed_keypair(sha256(f"seed {node.name}".encode()))[0]


if __name__ == "__main__":
    os.environ.setdefault("PY_YAMUX_RELEASE_ON_READ", "0")
    trio.run(main)
