"""One member's node in the `decide` benchmark, run as a process that is controlled through JSON lines.

The node runs Comity's real service over libp2p (Noise), with the SQLite store. It also serves echoes: a request that
starts with `ECHO` receives a response of the requested size. Echo latency is the baseline for decision latency.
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

from benches.coalition import (
    build_bench_coalition,
    build_bench_intent,
    generate_member_names,
    issue_credential_chains,
)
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
from memory_coalition import ENGINES

ECHO = b"ECHO"


def print_response(**what: Any) -> None:
    print(json.dumps(what), flush=True)


class BenchNode:
    """A benchmark node, with a method for each command that the benchmark can send to it."""

    def __init__(self, index: int, members: int, directory: Path, chain_count: int) -> None:
        self.names = generate_member_names(members)
        self.name = self.names[index]
        self.memory_coalition = build_bench_coalition(members)
        self.leaves: dict[str, list[bytes]] = {}
        organization = self.memory_coalition[self.name]
        identity = NodeIdentity(self.name, f"spiffe://{self.name}/node/n1", organization.node)
        store = Store(directory / f"{index}.sqlite3")
        metrics = Metrics()
        store.on_commit = metrics.commit_seconds.observe
        self.core = InstrumentedCore(
            metrics, identity, store, SystemClock(), ENGINES, (organization.epoch,), callbacks=DENY_ALL
        )
        self.core.admit_records(self.memory_coalition.common)
        leaves, records = issue_credential_chains(self.memory_coalition, self.names[0], chain_count)
        self.leaves[self.names[0]] = leaves
        self.core.admit_records(records)
        self.core.drain_outbox()
        self.worker = WorkerThread("judgement", metrics.call_seconds.observe)
        self.service = CoalitionService(self.core, self.worker)
        self.answer = instrument_handler(self.service.handle_request, metrics)
        seed = sha256(f"seed {self.name}".encode())
        transport = Libp2pTransport(
            seed,
            ["/ip4/127.0.0.1/tcp/0"],
            self.handle_request,
            Random(index),
            security="noise",
            coalition=self.core.coalition,
        )
        self.transport = InstrumentedTransport(transport, metrics)
        self.taken = 0

    async def handle_request(self, peer: str, payload: bytes) -> bytes:
        if payload.startswith(ECHO):
            return bytes(int.from_bytes(payload[4:8], "big"))
        return await self.answer(peer, payload)

    @property
    def others(self) -> list[str]:
        return [f"spiffe://{name}/node/n1" for name in self.names if name != self.name]

    async def measure_echo(self, sizes: tuple[int, int], quorum: int) -> float:
        """Request an echo from every other member, and return the seconds until `quorum - 1` have responded.

        The method returns only after all members have responded.
        """
        payload = ECHO + sizes[1].to_bytes(4, "big") + bytes(max(sizes[0] - 8, 0))
        done = trio.Event()
        remaining = quorum - 1
        began = time.perf_counter()
        elapsed_s = 0.0

        async def request_echo(peer: str) -> None:
            nonlocal remaining, elapsed_s
            await self.transport.request(peer, payload, timeout_s=10)
            remaining -= 1
            if remaining == 0:
                elapsed_s = time.perf_counter() - began
                done.set()

        async with trio.open_nursery() as nursery:
            for peer in self.others:
                nursery.start_soon(request_echo, peer)
        await done.wait()
        return elapsed_s

    async def measure_decision(self, number: int, label: str) -> float:
        """Submit one intent, and return the seconds until its permit has been stored and announced."""
        leaf = self.leaves[self.name][number]
        record = build_bench_intent(self.memory_coalition, self.name, leaf, number, label)
        changed = self.service.get_intent_change_event(record.id)
        began = time.perf_counter()
        await self.service.call(partial(self.core.submit_intent, record, ()))
        await changed.wait()
        elapsed_s = time.perf_counter() - began
        tracked = self.core.requester.get_tracked_intent(record.id)
        if tracked is None or tracked.status != "permitted":
            reason = tracked.causes if tracked else "no such intent"
            raise SystemExit(
                f"not permitted: {tracked.status if tracked else ''} {reason} {tracked and tracked.declined}"
            )
        await self.service.wait_until_idle()
        return elapsed_s

    def get_frame_sizes(self) -> tuple[int, int]:
        """Return the sizes in bytes of the latest intent's vote request frame and vote frame."""
        from comity.protocol.exchange.frames import VoteFrame, VoteRequestFrame, encode_frame

        tracked = self.core.requester.list_tracked_intents()[-1]
        if tracked.ask is None:
            raise SystemExit("nothing was asked")
        request_frame = VoteRequestFrame(
            ask=tracked.ask.record.to_bytes(), records=tuple(r.to_bytes() for r in tracked.attached)
        )
        vote = next(iter(tracked.votes.values()))
        return len(encode_frame(request_frame)), len(encode_frame(VoteFrame(vote=vote.record.to_bytes())))

    async def measure_latency(self, rounds: int, first: int, quorum: int) -> dict[str, Any]:
        """Alternate between decisions and network echoes, and return the latencies of both."""
        for number in range(first, first + 10):
            await self.measure_decision(number, "warm")
        sizes = self.get_frame_sizes()
        for _ in range(10):
            await self.measure_echo(sizes, quorum)
        decided: list[float] = []
        echoed: list[float] = []
        for number in range(first + 10, first + 10 + rounds):
            decided.append(await self.measure_decision(number, "lat"))
            echoed.append(await self.measure_echo(sizes, quorum))
        return {"decide": decided, "echo": echoed, "sizes": sizes}

    async def measure_throughput(self, count: int, first: int, at_once: int, quorum: int) -> dict[str, float]:
        """Measure decisions per second and network echoes per second, each with `at_once` concurrent tasks."""
        sizes = self.get_frame_sizes()
        pending_decisions = list(range(first, first + count))

        async def run_decisions() -> None:
            while pending_decisions:
                await self.submit_and_await_decision(pending_decisions.pop())

        began = time.perf_counter()
        async with trio.open_nursery() as nursery:
            for _ in range(at_once):
                nursery.start_soon(run_decisions)
        decisions_per_s = count / (time.perf_counter() - began)
        pending_echoes = list(range(count))

        async def run_echoes() -> None:
            while pending_echoes:
                pending_echoes.pop()
                await self.measure_echo(sizes, quorum)

        began = time.perf_counter()
        async with trio.open_nursery() as nursery:
            for _ in range(at_once):
                nursery.start_soon(run_echoes)
        return {"decide": decisions_per_s, "echo": count / (time.perf_counter() - began)}

    async def submit_and_await_decision(self, number: int) -> None:
        leaf = self.leaves[self.name][number]
        record = build_bench_intent(self.memory_coalition, self.name, leaf, number, "many")
        changed = self.service.get_intent_change_event(record.id)
        await self.service.call(partial(self.core.submit_intent, record, ()))
        await changed.wait()

    async def send_echoes(self, count: int, quorum: int) -> None:
        sizes = self.get_frame_sizes()
        for _ in range(count):
            await self.measure_echo(sizes, quorum)


async def main() -> None:
    # Log to stderr, because stdout carries the responses to the benchmark.
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
    )
    index = int(sys.argv[1])
    members = int(sys.argv[2])
    directory = Path(sys.argv[3])
    chain_count = int(sys.argv[4])
    node = BenchNode(index, members, directory, chain_count)
    async with trio.open_nursery() as nursery:
        await nursery.start(node.transport.run)
        print_response(ready=index, addresses=node.transport.addresses, key=_derive_public_key(node).hex())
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
                    print_response(connected=index)
                case "latency":
                    print_response(**await node.measure_latency(**command))
                case "many":
                    print_response(**await node.measure_throughput(**command))
                case "echoes":
                    await node.send_echoes(**command)
                    print_response(done=True)
                case "invite":
                    await nursery.start(
                        node.transport.serve_invitee, bytes.fromhex(command["key"]), _echo_invitee_request
                    )
                    print_response(done=True)
                case "cpu":
                    print_response(cpu=time.process_time())
                case "quit":
                    break
                case other:
                    print_response(unknown=other)
        nursery.cancel_scope.cancel()
    node.worker.close()
    node.core.store.close()


async def _echo_invitee_request(request: bytes) -> bytes:
    return request


def _derive_public_key(node: BenchNode) -> bytes:
    import nacl.bindings

    return nacl.bindings.crypto_sign_seed_keypair(sha256(f"seed {node.name}".encode()))[0]


if __name__ == "__main__":
    os.environ.setdefault("PY_YAMUX_RELEASE_ON_READ", "0")
    trio.run(main)
