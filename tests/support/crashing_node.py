"""A script that runs a real node and kills it with SIGKILL at a chosen point, for crash recovery tests.

    python crashing_node.py

The script reads lines of JSON, `{"home": FOLDER}`, from standard input. For each line, it forks a process that runs
that node as `comity node start` does, with the real SQLite store and libp2p. It prints one line when the node is ready
and another when the node has exited. Everything is imported only once.

The store and the transport that are passed to `run_node` are wrapped without changing their behavior. Before and after
each side effect, the wrappers check whether the file `dies` in the node directory names that point, and kill the
process if it does.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from collections import Counter
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from random import Random
from typing import Any

import trio

from comity.gossip.libp2p_transport import Libp2pTransport
from comity.gossip.transport import RequestHandler
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.run import NodeDirectoryContents, NodeReadyInfo, read_node_directory, run_node
from comity.node.store.queries import Store
from comity.node.telemetry.log_lines import configure_log
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.frames import VoteRequestFrame, decode_request
from comity.protocol.serialization.envelope import SignedRecord

COMMITTED_KINDS = ("ask", "vote", "permit", "start", "actuation")
"""The record kinds that a requester commits during a step. Each is committed with its dependencies: a vote request with
its intent, and a permit with its votes.
"""


def get_crash_point_path(home: Path) -> Path:
    """Return the path of the file that names the point at which the node should crash."""
    return home / "dies"


class CrashTrigger:
    """A trigger that kills this process when it reaches the crash point named in the node's `dies` file."""

    def __init__(self, home: Path) -> None:
        self._file = get_crash_point_path(home)

    def kill_if_selected(self, boundary: str) -> None:
        try:
            selected = self._file.read_text()
        except FileNotFoundError:
            return
        if selected == boundary:
            self._file.unlink()
            os.kill(os.getpid(), signal.SIGKILL)


class CrashableStore(Store):
    """The real SQLite store, with a crash point before and after each commit."""

    def __init__(self, path: Path, trigger: CrashTrigger) -> None:
        self._trigger = trigger
        self._kinds: set[str] = set()
        self._depth_of_batches = 0
        super().__init__(path)

    @contextmanager
    def open_batch(self, *, durable: bool = False) -> Generator[None]:
        is_outermost = not self._depth_of_batches
        self._depth_of_batches += 1
        try:
            with super().open_batch(durable=durable):
                yield
                if is_outermost:
                    self._pass_crash_points("before")
        finally:
            self._depth_of_batches -= 1
        if is_outermost:
            self._pass_crash_points("after")
            self._kinds.clear()

    def _pass_crash_points(self, timing: str) -> None:
        for kind in COMMITTED_KINDS:
            if kind in self._kinds:
                self._trigger.kill_if_selected(f"{timing} the commit of {kind}")

    def _put_record(self, record: SignedRecord, *, own: bool) -> tuple[int, bool]:
        if own or record.header.kind == "vote":
            self._kinds.add(record.header.kind)
        return super()._put_record(record, own=own)


class CrashableTransport(Libp2pTransport):
    """The real libp2p transport, with a crash point before each outgoing vote request and after each response."""

    trigger: CrashTrigger
    sent: Counter[bytes]
    answered: Counter[bytes]

    async def request(self, peer: str, payload: bytes, *, timeout_s: float) -> bytes:
        if not is_vote_request(payload):
            return await super().request(peer, payload, timeout_s=timeout_s)
        # Count by payload, because every member receives the same frame and each vote request has a different frame.
        self.sent[payload] += 1
        self.trigger.kill_if_selected(f"before ask {self.sent[payload]}")
        response = await super().request(peer, payload, timeout_s=timeout_s)
        self.answered[payload] += 1
        self.trigger.kill_if_selected(f"after answer {self.answered[payload]}")
        return response


def is_vote_request(payload: bytes) -> bool:
    try:
        return isinstance(decode_request(payload), VoteRequestFrame)
    except DecodeError:
        return False


def print_event(**what: Any) -> None:
    os.write(1, json.dumps(what).encode() + b"\n")


def run_crashable_node(home: Path) -> None:
    """Run the node in the directory `home` until it stops or is killed."""
    trigger = CrashTrigger(home)

    def create_transport(node_contents: NodeDirectoryContents, handler: RequestHandler) -> CrashableTransport:
        async def handle(peer: str, payload: bytes) -> bytes:
            response = await handler(peer, payload)
            if is_vote_request(payload):
                trigger.kill_if_selected("before the answer")
            return response

        crashable_transport = CrashableTransport(
            node_contents.transport_seed,
            (node_contents.config.listen,),
            handle,
            Random(),
            security=node_contents.config.security,
            coalition=node_contents.file.coalition,
        )
        crashable_transport.trigger, crashable_transport.sent, crashable_transport.answered = (
            trigger,
            Counter(),
            Counter(),
        )
        return crashable_transport

    def report_ready(readiness: NodeReadyInfo) -> None:
        print_event(ready=os.getpid(), **{k: str(v) for k, v in asdict(readiness).items()})

    node_contents = read_node_directory(NodeDirectory(home))
    configure_log(node_contents.config.log_level, (home / "log").open("a", encoding="utf-8"))

    async def run() -> None:
        await run_node(
            node_contents,
            ready=report_ready,
            make_store=lambda path: CrashableStore(path, trigger),
            make_transport=create_transport,
        )

    trio.run(run)


def main() -> None:
    for line in sys.stdin:
        home = Path(json.loads(line)["home"])
        child = os.fork()
        if not child:
            try:
                run_crashable_node(home)
            finally:
                os._exit(0)
        print_event(ended=os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


if __name__ == "__main__":
    main()
