"""A script that tests machine failure: it kills a node, drops unsynced writes, and restarts at a new address.

    unshare --mount python machine_failure_trial.py FOLDER SEED DEATHS

The node directory is on an ext4 image that is mounted through a loop device. Like the replica of a volume, a copy of
the image contains only what the file system has written to the device. The next process starts from that copy. All
mounts disappear when the script exits.

The node is a libp2p process, forked from a process that has already imported everything, and it is killed while steps
are being decided. Three partners run in this process. The script fails if a durability guarantee is violated, and
writes its counts to `FOLDER/counts.json`.
"""

from __future__ import annotations

import ctypes
import json
import multiprocessing
import os
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import traceback
import uuid
from collections import Counter
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count, takewhile
from multiprocessing.connection import Connection
from pathlib import Path
from random import Random
from typing import Any

import trio

import comity.gossip.libp2p_transport
import comity.node.api.app  # noqa: F401  # preloaded so that forked processes don't import them again
from api_calls import build_step_request, publish_automation_credential
from comity.node.client import MaterializationRequest, NodeError, StartRequest
from comity.node.coalition.cards import write_card
from comity.node.node_dir import worker_tokens
from comity.node.node_dir.config import read_config, write_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.run import NodeReadyInfo, read_node_directory, run_node
from comity.node.store.agent_requests import AgentRequest, AgentRequestStore
from comity.node.store.queries import Store
from comity.node.telemetry.log_lines import configure_log
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.identifiers import sha256
from command_line import run_comity as command
from in_process_nodes import (
    BackdatedStartClock,
    InProcessNode,
    create_member,
    draft_test_coalition,
    join_coalition,
    read_node_card,
    sign_coalition_file,
)
from memory_coalition import BOARD, INSTITUTE, NORTH, SOUTH
from ports import find_free_ports
from waiting import PollTimer

IMAGE_BYTES = 256 << 20
"""The size of the disk image, which is a sparse file."""
TIMEOUT_S = 90.0
KILL_DELAY_MAX_S = 0.12
"""The maximum time from the first step after a restart to the kill. The kill falls within one of the next few
decisions.
"""
RERUN_INTERVAL = 20
"""The number of restarts between reruns of the interrupted steps. A rerun takes seconds, and intents expire after 50
starts.
"""
NEW_MOUNTS = 0x20000
NEW_HOST_NAME = 0x4000000
BIND = 0x1000
UNIQUE_FIELDS_BY_KIND = {
    "ask": ("intent", "t"),
    "vote": ("intent", "t"),
    "start": ("permit", "asset", "attempt"),
    "actuation": ("asset", "generation"),
}
"""For each record kind, the fields that identify a record. A member may sign only one record with the same values."""


class Volume:
    """An ext4 file system that can simulate a move to another machine, losing its unsynced writes."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / "volume"
        self._image = directory / "image"
        self._replica = directory / "replica"
        self.path.mkdir()
        with self._image.open("wb") as image:
            image.truncate(IMAGE_BYTES)
        subprocess.run(["mkfs.ext4", "-q", "-b", "4096", "-J", "size=4", self._image], check=True)
        self._mount()

    def _mount(self) -> None:
        # These options keep ext4 from flushing early, either on its timer or for a rename.
        options = "loop,commit=3600,noauto_da_alloc,noinit_itable"
        subprocess.run(["mount", "-t", "ext4", "-o", options, self._image, self.path], check=True)

    def simulate_power_loss(self) -> None:
        """Copy the disk image as it is now, without the writes that haven't reached the device."""
        subprocess.run(["cp", "--sparse=always", self._image, self._replica], check=True)

    def mount_replica(self) -> None:
        """Replace the volume with the copy that was taken at the simulated power loss, and mount it."""
        subprocess.run(["umount", "--lazy", self.path], check=True)
        self._replica.replace(self._image)
        self._mount()


def check_sync_durability(volume: Volume, home: NodeDirectory) -> None:
    """Check that a power loss drops unsynced changes, but not a token revocation or an agent's recorded call.

    The unsynced changes are a file write, a rename, and a SQLite commit.
    """
    before, after, data = (volume.path / name for name in ("before", "after", "data"))
    data.write_text("synced")
    before.touch()
    worker_tokens.issue_worker_token(home, "etl", ("*/**",), "production", 1, 2)
    with (
        closing(AgentRequestStore(home.agent_requests, 1)) as calls,
        closing(sqlite3.connect(volume.path / "table", isolation_level=None)) as table,
    ):
        table.executescript("PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL; CREATE TABLE t (n)")
        calls.save(AgentRequest("first", 1, "agent", "", "query", {}))
        subprocess.run(["sync", "--file-system", volume.path], check=True)
        calls.save(AgentRequest("second", 1, "agent", "", "query", {}))
        worker_tokens.revoke_worker_token(home, "etl")
        table.execute("INSERT INTO t VALUES (1)")
        before.rename(after)
        with data.open("r+") as file:
            file.write("cached")
        volume.simulate_power_loss()
    volume.mount_replica()
    with closing(sqlite3.connect(volume.path / "table")) as table:
        assert not table.execute("SELECT n FROM t").fetchall()
    assert (data.read_text(), before.exists(), after.exists()) == ("synced", True, False)
    assert not worker_tokens.list_tokens(home), "a revoked token is back"
    with closing(sqlite3.connect(home.agent_requests)) as table:
        assert table.execute("SELECT count(*) FROM requests").fetchone() == (2,), (
            "an agent's call is forgotten"
        )


def run_node_on_new_machine(home: NodeDirectory, number: int, pipe: Connection) -> None:
    """Run the node under a new host name. The boot ID also changes for every second machine.

    The node's clock reports that the process started a minute ago. The safety margin after startup therefore gives no
    protection, as on a machine whose clock is behind.
    """
    libc = ctypes.CDLL(None)
    boot = home.path.parents[1] / "boot"
    assert libc.unshare(NEW_MOUNTS | NEW_HOST_NAME) == 0
    socket.sethostname(f"machine-{number}")
    boot.write_text(str(uuid.UUID(int=number // 2)))
    assert libc.mount(bytes(boot), b"/proc/sys/kernel/random/boot_id", None, BIND, None) == 0
    configure_log("info", boot.with_name("log").open("a", encoding="utf-8"))
    contents = read_node_directory(home)
    trio.run(partial(run_node, contents, ready=pipe.send, clock=BackdatedStartClock()))


def serve_fork_requests(pipe: Connection) -> None:
    """Fork a node for each node directory received on `pipe`, and kill the node when the next message arrives."""
    for number in count():
        home = pipe.recv()
        if not (child := os.fork()):
            try:
                run_node_on_new_machine(home, number, pipe)
            finally:
                traceback.print_exc()
                os._exit(1)
        try:
            pipe.recv()
        finally:
            os.kill(child, signal.SIGKILL)
        pipe.send(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


def read_member_record_kinds(store: Path) -> dict[bytes, str]:
    """Map the ID of each record that the crashing member wrote to the record's kind, for the database `store`."""
    with closing(sqlite3.connect(f"file:{store}?mode=ro", uri=True)) as reader:
        return dict(reader.execute("SELECT id, kind FROM records WHERE member = ?", (NORTH,)))


@dataclass
class FailureTrial:
    """A trial that repeatedly kills and restarts one node.

    Attributes:
        acknowledged_ids: The IDs of the records that the node has returned to a pipeline.
        interrupted: The restart number and run number of each run that a kill interrupted.
    """

    volume: Volume
    home: NodeDirectory
    partners: dict[str, InProcessNode]
    pipe: Connection
    random: Random
    acknowledged_ids: set[bytes] = field(default_factory=set)
    interrupted: list[tuple[int, int]] = field(default_factory=list)

    async def start(self, number: int) -> InProcessNode:
        """Start the node at an address that it has never used before."""
        address = f"/ip4/127.0.{1 + number // 250}.{1 + number % 250}/tcp/{find_free_ports(1)[0]}"
        write_config(self.home.config, replace(read_config(self.home.config), listen=address), replace=True)
        write_card(self.home.card, replace(read_node_card(self.home), addresses=(address,)))
        self.pipe.send(self.home)
        await trio.lowlevel.wait_readable(self.pipe.fileno())
        node = InProcessNode(self.home, self.pipe.recv(), trio.Event(), trio.Event())
        await node.wait_for_status(lambda status: status["votes"] or status["log"]["set_back"])
        return node

    def kill(self) -> None:
        self.pipe.send("kill")
        assert self.pipe.recv() == -signal.SIGKILL, "the node had ended by itself"
        self.volume.simulate_power_loss()

    def run_step(self, node: InProcessNode, restart_number: int, run: int) -> None:
        """Run a step as an orchestrator does. Every third step writes a forbidden asset and must be refused."""
        client = node.create_client()
        is_refused = run % 3 == 2
        acknowledged = self.acknowledged_ids if node.home == self.home else set()
        asset = f"{'forbidden' if is_refused else 'plain'}/a{restart_number}"
        response = client.submit_step(
            build_step_request(asset, run=f"run-{restart_number}-{run}", wait_s=60.0)
        )
        assert response.outcome == ("refuse" if is_refused else "execute"), response
        acknowledged.add(bytes.fromhex(response.intent))
        for output in response.outputs:
            started = client.start_output(StartRequest(response.intent, output.asset)).start
            acknowledged.add(bytes.fromhex(started))
            digest = sha256(started.encode()).hex()
            materialization = client.record_materialization(
                MaterializationRequest(response.intent, started, output.asset, digest, 1, "text/csv")
            )
            acknowledged.add(bytes.fromhex(materialization.actuation))

    async def run_steps_until_killed(self, node: InProcessNode, restart_number: int) -> None:
        """Run steps on both the node and a partner, then kill the node while it is both a requester and a voter."""
        killed_event = trio.Event()
        progress_event = trio.Event()

        async def run_steps(target_node: InProcessNode) -> None:
            for run in takewhile(lambda _: not killed_event.is_set(), count()):
                try:
                    await trio.to_thread.run_sync(self.run_step, target_node, restart_number, run)
                except NodeError:
                    if target_node is not node or not killed_event.is_set():
                        raise
                    self.interrupted.append((restart_number, run))
                if target_node is node:
                    progress_event.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_steps, node)
            nursery.start_soon(run_steps, self.partners[SOUTH])
            await progress_event.wait()
            with trio.move_on_after(self.random.uniform(0.0, KILL_DELAY_MAX_S)):
                await trio.sleep_forever()
            killed_event.set()
            self.kill()

    async def rerun_interrupted_steps(self, node: InProcessNode) -> None:
        for restart_number, run in self.interrupted[-RERUN_INTERVAL:]:
            await trio.to_thread.run_sync(self.run_step, node, restart_number, run)

    def check_nothing_lost(self) -> dict[bytes, str]:
        """Assert that the node's store still has every record that a partner or a pipeline received from the node.

        This inspects a copy of the store, before the node recovers the store or partners send records back.
        """
        copy = self.volume.path.with_name("copy")
        shutil.rmtree(copy, ignore_errors=True)
        copy.mkdir()
        for suffix in ("", "-wal"):
            shutil.copy(f"{self.home.store}{suffix}", copy)
        stored = read_member_record_kinds(copy / self.home.store.name)
        sent = {
            i: kind
            for partner in self.partners.values()
            for i, kind in read_member_record_kinds(partner.home.store).items()
        }
        lost = [kind for i, kind in sent.items() if i not in stored]
        assert not lost, f"partners hold records that the node has lost: {lost}"
        assert self.acknowledged_ids <= stored.keys(), (
            "a pipeline was told of a record that the node has lost"
        )
        return sent

    async def check_final_state(self, running_node: InProcessNode) -> None:
        """Assert that all partners find the node, that no member reports misbehavior, and that its log is intact."""
        # The board has no address, so the node can't dial it.
        await running_node.wait_for_members(4)
        wait = PollTimer(TIMEOUT_S)
        for node in self.partners.values():
            while running_node.ready.addresses[0] not in str(
                await node.call_api(lambda client: client.get_coalition(), "reader")
            ):
                await wait.pause_async("a partner has not learned the new address")
        report = self.volume.path.with_name("report")
        audit = partial(command, "audit", "--out", report, "--json", "--home", self.home.path, status=None)
        summary = (await trio.to_thread.run_sync(audit)).json
        # The report also lists the partner's intents from the periods when the node was down.
        offline_suffix = "may have been offline at the time."
        assert all(message.endswith(offline_suffix) for message in summary["missing"]), summary["missing"]
        assert not summary["log"]["exceptions"], summary["log"]
        for node in (running_node, *self.partners.values()):
            status = await node.call_api(lambda client: client.get_status(), "reader")
            assert not status["log"]["set_back"]
            assert not [member for member in status["members"] if member["misbehaviour"]["count"]]


def check_no_conflicting_records(node_dirs: list[NodeDirectory]) -> None:
    ids_by_slot: dict[tuple[Any, ...], bytes] = {}
    for home in node_dirs:
        record_ids = [
            i for i, kind in read_member_record_kinds(home.store).items() if kind in UNIQUE_FIELDS_BY_KIND
        ]
        with closing(Store(home.store)) as store:
            for record in store.get(record_ids):
                kind, body = record.header.kind, decode_body(record)
                slot = (kind, *(getattr(body, name) for name in UNIQUE_FIELDS_BY_KIND[kind]))
                assert ids_by_slot.setdefault(slot, record.id) == record.id, f"two records for {slot}"


async def run_partner(home: NodeDirectory, *, task_status: trio.TaskStatus[InProcessNode]) -> None:
    def report_ready(readiness: NodeReadyInfo) -> None:
        task_status.started(InProcessNode(home, readiness, stop, trio.Event()))

    stop = trio.Event()
    await run_node(read_node_directory(home), ready=report_ready, clock=BackdatedStartClock(), stop=stop)


async def run_trial(directory: Path, seed: int, crash_count: int, pipe: Connection) -> Counter[str]:
    volume = Volume(directory)
    ports = dict(zip((NORTH, SOUTH, INSTITUTE, BOARD), (*find_free_ports(3), 0), strict=True))
    node_dirs = {
        name: create_member(volume.path if name == NORTH else directory, name, listen=f"127.0.0.1:{port}")
        for name, port in ports.items()
    }
    file = draft_test_coalition(list(node_dirs.values()))
    for home in node_dirs.values():
        file = sign_coalition_file(file, home)
    for home in node_dirs.values():
        join_coalition(file, home)
    check_sync_durability(volume, node_dirs[NORTH])
    async with trio.open_nursery() as nursery:
        partners = {
            name: await nursery.start(run_partner, node_dirs[name]) for name in (SOUTH, INSTITUTE, BOARD)
        }
        for partner in partners.values():
            await partner.wait_for_status(lambda status: status["votes"] and status["reachable"] == 3)
        await publish_automation_credential(partners[SOUTH])
        trial = FailureTrial(volume, node_dirs[NORTH], partners, pipe, Random(seed))
        for number in range(crash_count + 1):
            with trio.fail_after(TIMEOUT_S):
                node = await trial.start(number)
                if not number:
                    await publish_automation_credential(node)
                if number % RERUN_INTERVAL == 0 or number == crash_count:
                    await trial.rerun_interrupted_steps(node)
                if number < crash_count:
                    await trial.run_steps_until_killed(node, number)
                else:
                    await trial.check_final_state(node)
                    trial.kill()
                volume.mount_replica()
                sent = trial.check_nothing_lost()
        for partner in partners.values():
            partner.stop.set()
    check_no_conflicting_records(list(node_dirs.values()))
    return Counter(sent.values()) + Counter(interrupted=len(trial.interrupted))


def main() -> None:
    directory = Path(sys.argv[1])
    seed = int(sys.argv[2])
    crash_count = int(sys.argv[3])
    parent_end, child_end = multiprocessing.Pipe()
    if not os.fork():
        parent_end.close()
        with suppress(EOFError):
            serve_fork_requests(child_end)
        os._exit(0)
    child_end.close()
    configure_log("warning", sys.stderr)
    (directory / "counts.json").write_text(
        json.dumps(trio.run(run_trial, directory, seed, crash_count, parent_end))
    )


if __name__ == "__main__":
    main()
