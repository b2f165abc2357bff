"""Tests that a node recovers when its process is killed (SIGKILL) at each commit or message of a decision.

The node restarts in the same node directory, and uses a SQLite store on disk, the libp2p transport, and real signals.
The nodes of three other members run in the test process, and `crashing_node` runs the node that is killed.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import trio

import crashing_node
from api_calls import build_step_request, publish_automation_credential
from comity.node.client import MaterializationRequest, NodeError, StartRequest
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.run import NodeReadyInfo, read_node_directory, run_node
from comity.node.store.queries import Store
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.identifiers import sha256
from in_process_nodes import (
    BackdatedStartClock,
    InProcessNode,
    build_clean_environment,
    create_member,
    create_short_temp_dir,
    draft_test_coalition,
    join_coalition,
    sign_coalition_file,
)
from memory_coalition import BOARD, FOUR_MEMBERS, INSTITUTE, NORTH, SOUTH
from ports import find_free_ports
from waiting import PollTimer

pytestmark = [pytest.mark.slow]

READY_S = 60.0
DECIDED_S = 60.0
COMMITS = [
    f"{when} the commit of {kind}" for kind in crashing_node.COMMITTED_KINDS for when in ("before", "after")
]
MESSAGES = ["before ask 1", "before ask 2", "before ask 3", "after answer 1", "after answer 2"]
CHOSEN = ["before ask 2", "after the commit of start", "after the commit of actuation"]
"""Kills during the vote, during the work, and after it. `test_crashes.py` tries all boundaries in memory."""
# Between the commit of a vote and its answer nothing takes effect.
VOTES = ["before the commit of vote", "before the answer"]


@dataclass
class Victim:
    """The member whose process dies, and the program that runs it."""

    home: NodeDirectory
    program: subprocess.Popen[bytes]
    pid: int = 0

    async def read_event(self, word: str) -> Any:
        """The next line that the program prints, which has to be of that."""
        assert self.program.stdout is not None
        with trio.fail_after(READY_S):
            await trio.lowlevel.wait_readable(self.program.stdout.fileno())
            line = self.program.stdout.readline()
        event = json.loads(line)
        assert word in event, event
        return event[word]

    async def start(self) -> InProcessNode:
        assert self.program.stdin is not None
        self.program.stdin.write(json.dumps({"home": str(self.home.path)}).encode() + b"\n")
        self.program.stdin.flush()
        self.pid = await self.read_event("ready")
        ready = NodeReadyInfo("", "", "", 0, (), self.home.socket)
        return InProcessNode(self.home, ready, trio.Event(), trio.Event())

    def set_crash_point(self, boundary: str) -> None:
        crashing_node.get_crash_point_path(self.home.path).write_text(boundary)

    async def wait_for_crash(self) -> None:
        """Wait until the boundary was reached."""
        assert await self.read_event("ended") == -signal.SIGKILL

    async def kill(self) -> None:
        os.kill(self.pid, signal.SIGKILL)
        await self.wait_for_crash()


@dataclass
class Site:
    homes: dict[str, NodeDirectory]
    victim: Victim
    nodes: dict[str, InProcessNode]


def start_program() -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, "-P", str(Path(crashing_node.__file__))],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        bufsize=0,
        env=build_clean_environment(),
        start_new_session=True,
    )


@asynccontextmanager
async def run_site(member: str, *others: str) -> AsyncGenerator[Site]:
    """Others' nodes over libp2p in this process, and a program in which the victim's runs."""
    with create_short_temp_dir() as directory:
        node_dirs = {
            name: create_member(directory, name, listen=f"127.0.0.1:{port}")
            for name, port in zip(FOUR_MEMBERS, find_free_ports(len(FOUR_MEMBERS)), strict=True)
        }
        file = draft_test_coalition(list(node_dirs.values()))
        for home in node_dirs.values():
            file = sign_coalition_file(file, home)
        for home in node_dirs.values():
            join_coalition(file, home)
        program = start_program()
        try:
            async with trio.open_nursery() as nursery:
                nodes: dict[str, InProcessNode] = {}
                for name in others:
                    nodes[name] = await run_local_node(nursery, node_dirs[name])
                victim = Victim(node_dirs[member], program)
                yield Site(node_dirs, victim, nodes)
                await victim.kill()
                for node in nodes.values():
                    await node.shut_down()
        finally:
            os.killpg(program.pid, signal.SIGKILL)
            program.wait()
            for pipe in (program.stdin, program.stdout):
                if pipe is not None:
                    pipe.close()
        assert_consistent({name: node_dirs[name] for name in (member, *others)}, member)


async def run_local_node(nursery: trio.Nursery, home: NodeDirectory) -> InProcessNode:
    """A node of this process."""
    stop = trio.Event()
    stopped_event = trio.Event()

    async def run(*, task_status: trio.TaskStatus[NodeReadyInfo]) -> None:
        try:
            await run_node(
                read_node_directory(home), ready=task_status.started, clock=BackdatedStartClock(), stop=stop
            )
        finally:
            stopped_event.set()

    return InProcessNode(home, await nursery.start(run), stop, stopped_event)


async def try_materialize(node: InProcessNode, run: str) -> bool:
    """Run a step as an orchestrator does. Returns whether it is made; not where the node dies on the way."""
    try:
        response = await node.call_api(
            lambda client: client.submit_step(build_step_request("plain/a", run=run, wait_s=15.0))
        )
        if response.outcome != "execute":
            return False
        (output,) = response.outputs
        started = await node.call_api(
            lambda client: client.start_output(StartRequest(response.intent, output.asset))
        )
        content = sha256(f"{run} {started.start}".encode()).hex()
        request = MaterializationRequest(response.intent, started.start, output.asset, content, 1, "text/csv")
        await node.call_api(lambda client: client.record_materialization(request))
    except NodeError as exc:
        # Recorded before the kill.
        return exc.code in ("permit_used", "slot_taken")
    return True


async def materialize_with_retry(node: InProcessNode, run: str) -> None:
    wait = PollTimer(DECIDED_S)
    while not await try_materialize(node, run):
        await wait.pause_async()


def assert_consistent(node_dirs: dict[str, NodeDirectory], victim: str) -> None:
    """No author says two things, and what reached others is in the victim's own store."""
    record_ids: dict[tuple[Any, ...], bytes] = {}
    stores = {
        name: Store(read_node_directory(home).config.get_store_path(home.path))
        for name, home in node_dirs.items()
    }
    received_ids: set[bytes] = set()
    try:
        for name, store in stores.items():
            for kind, get_slot in SLOT_GETTERS.items():
                for record in store.find_by_kind(kind):
                    key = (kind, record.header.key, *get_slot(decode_body(record)))
                    assert record_ids.setdefault(key, record.id) == record.id, f"two of one {kind}: {key}"
                    if record.header.member == victim and name != victim:
                        received_ids.add(record.id)
            assert store.find_by_kind("misbehaviour") == []
        for run in {row.run for row in stores[victim].list_intents()}:
            # It goes on under its id. Only where the work was recorded and nobody heard of it, the run makes it anew.
            intents = len(stores[victim].list_intents(run=run))
            assert intents == 1 + (run == "after the commit of actuation"), f"{intents} intents of {run}"
        assert received_ids
        assert received_ids == stores[victim].find_existing_ids(received_ids), "it holds not all that it sent"
    finally:
        for store in stores.values():
            store.close()


SLOT_GETTERS: dict[str, Callable[[Any], tuple[Any, ...]]] = {
    "vote": lambda body: (body.intent, body.t),
    "ask": lambda body: (body.intent, body.t),
    "start": lambda body: (body.permit, body.asset, body.partition, body.attempt),
    "actuation": lambda body: (body.asset, body.partition, body.generation),
}


async def test_requester_recovers_from_sigkill_at_each_boundary(*, thorough: bool) -> None:
    async with run_site(NORTH, SOUTH, INSTITUTE, BOARD) as site:
        node = await site.victim.start()
        await publish_automation_credential(node)
        for boundary in COMMITS + MESSAGES if thorough else CHOSEN:
            await node.wait_for_status(lambda status: status["reachable"] == 4)
            site.victim.set_crash_point(boundary)
            assert not await try_materialize(node, boundary), f"it lives on {boundary}"
            await site.victim.wait_for_crash()
            node = await site.victim.start()
            # The same run is gone on with.
            await materialize_with_retry(node, boundary)
        heads = await node.call_api(lambda client: client.get_lineage("plain/a"), "reader")
        assert heads["actuations"]


async def test_voter_recovers_from_sigkill_at_each_boundary() -> None:
    """With one member down nothing is decided without it."""
    async with run_site(SOUTH, NORTH, INSTITUTE) as site:
        node = await site.victim.start()
        north = site.nodes[NORTH]
        await publish_automation_credential(north)
        for boundary in (*VOTES, "after the answer"):
            await node.wait_for_status(lambda status: status["reachable"] == 3)
            if boundary in VOTES:
                site.victim.set_crash_point(boundary)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(materialize_with_retry, north, boundary)
                    await site.victim.wait_for_crash()
                    node = await site.victim.start()
            else:
                await materialize_with_retry(north, boundary)
                await site.victim.kill()
                await site.victim.start()
