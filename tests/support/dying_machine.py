"""A program that kills a node during decisions, discards its unsynced writes, and starts it at another address.

    unshare --mount python dying_machine.py FOLDER SEED DEATHS

The node directory lies on ext4, in an image on a loop device. A copy of the image has only what the file system has
written to the device, like the replica of a volume. The next process gets that copy. All mounts end with the program.

The node is a process with libp2p, forked from one that has imported everything. Three partners run in this process.
The program fails if a promise is broken, and writes its counts to `FOLDER/counts.json`.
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
import comity.node.api.app  # noqa: F401  # each forked process would import these again
from api_calls import equip, step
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
from command_line import comity as command
from houses import EarlierClock, RunningHouse, card_of, draft, join, make_member, sign
from ports import free_ports
from waiting import Wait
from world import BOARD, INSTITUTE, NORTH, SOUTH

IMAGE_BYTES = 256 << 20
"""The image is sparse."""
PATIENCE_S = 90.0
DEATH_WITHIN_S = 0.12
"""The kill comes so soon after the first step of a life: within one of the next few decisions."""
REPEAT_EVERY = 20
"""Lives after which the interrupted runs are repeated. That takes seconds, and intents expire after 50 starts."""
NEW_MOUNTS, NEW_HOST_NAME, BIND = 0x20000, 0x4000000, 0x1000
SAID_ONCE = {
    "ask": ("intent", "t"),
    "vote": ("intent", "t"),
    "start": ("permit", "asset", "attempt"),
    "actuation": ("asset", "generation"),
}
"""The fields for which a member may sign only one record of a kind."""


class Volume:
    """A file system that loses its unsynced writes when it moves."""

    def __init__(self, place: Path) -> None:
        self.path, self._image, self._replica = place / "volume", place / "image", place / "replica"
        self.path.mkdir()
        with self._image.open("wb") as image:
            image.truncate(IMAGE_BYTES)
        subprocess.run(["mkfs.ext4", "-q", "-b", "4096", "-J", "size=4", self._image], check=True)
        self._mount()

    def _mount(self) -> None:
        # With these options, ext4 writes nothing early: neither on its timer, nor for a rename.
        options = "loop,commit=3600,noauto_da_alloc,noinit_itable"
        subprocess.run(["mount", "-t", "ext4", "-o", options, self._image, self.path], check=True)

    def lose_power(self) -> None:
        """Keep only what the device has now."""
        subprocess.run(["cp", "--sparse=always", self._image, self._replica], check=True)

    def move(self) -> None:
        """Mount what the device had when it lost power."""
        subprocess.run(["umount", "--lazy", self.path], check=True)
        self._replica.replace(self._image)
        self._mount()


def check_files(volume: Volume, home: NodeDirectory) -> None:
    """A write, a rename and a commit are lost without a sync. A revoked token and an agent's call are not lost."""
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
        volume.lose_power()
    volume.move()
    with closing(sqlite3.connect(volume.path / "table")) as table:
        assert not table.execute("SELECT n FROM t").fetchall()
    assert (data.read_text(), before.exists(), after.exists()) == ("synced", True, False)
    assert not worker_tokens.list_tokens(home), "a revoked token is back"
    with closing(sqlite3.connect(home.agent_requests)) as table:
        assert table.execute("SELECT count(*) FROM requests").fetchone() == (2,), (
            "an agent's call is forgotten"
        )


def live(home: NodeDirectory, number: int, pipe: Connection) -> None:
    """Run the node under another host name. Every second machine also has another boot id.

    The clock says that the process began a minute ago. So the margin after a start protects nothing, as on a machine
    whose clock is behind.
    """
    libc, boot = ctypes.CDLL(None), home.path.parents[1] / "boot"
    assert libc.unshare(NEW_MOUNTS | NEW_HOST_NAME) == 0
    socket.sethostname(f"machine-{number}")
    boot.write_text(str(uuid.UUID(int=number // 2)))
    assert libc.mount(bytes(boot), b"/proc/sys/kernel/random/boot_id", None, BIND, None) == 0
    configure_log("info", boot.with_name("log").open("a", encoding="utf-8"))
    house = read_node_directory(home)
    trio.run(partial(run_node, house, ready=pipe.send, clock=EarlierClock()))


def start_machines(pipe: Connection) -> None:
    """Fork a node for each request, and kill it at the next one."""
    for number in count():
        home = pipe.recv()
        if not (child := os.fork()):
            try:
                live(home, number, pipe)
            finally:
                traceback.print_exc()
                os._exit(1)
        try:
            pipe.recv()
        finally:
            os.kill(child, signal.SIGKILL)
        pipe.send(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


def ids_in(store: Path) -> dict[bytes, str]:
    """The records of the dying member in a store, each with its kind."""
    with closing(sqlite3.connect(f"file:{store}?mode=ro", uri=True)) as reader:
        return dict(reader.execute("SELECT id, kind FROM records WHERE member = ?", (NORTH,)))


@dataclass
class Trial:
    """The lives of one node.

    Attributes:
        told: the records that the node has named to a pipeline.
        interrupted: the life and the number of each run that a kill has interrupted.
    """

    volume: Volume
    home: NodeDirectory
    partners: dict[str, RunningHouse]
    pipe: Connection
    random: Random
    told: set[bytes] = field(default_factory=set)
    interrupted: list[tuple[int, int]] = field(default_factory=list)

    async def start(self, number: int) -> RunningHouse:
        """Start the node at an address that it has never had."""
        address = f"/ip4/127.0.{1 + number // 250}.{1 + number % 250}/tcp/{free_ports(1)[0]}"
        write_config(self.home.config, replace(read_config(self.home.config), listen=address), replace=True)
        write_card(self.home.card, replace(card_of(self.home), addresses=(address,)))
        self.pipe.send(self.home)
        await trio.lowlevel.wait_readable(self.pipe.fileno())
        house = RunningHouse(self.home, self.pipe.recv(), trio.Event(), trio.Event())
        await house.until(lambda status: status["votes"] or status["log"]["set_back"])
        return house

    def kill(self) -> None:
        self.pipe.send("kill")
        assert self.pipe.recv() == -signal.SIGKILL, "the node had ended by itself"
        self.volume.lose_power()

    def run_step(self, house: RunningHouse, life: int, run: int) -> None:
        """Run a step as an orchestrator does. Every third one is refused."""
        client, is_refused = house.client(), run % 3 == 2
        told = self.told if house.home == self.home else set()
        asset = f"{'forbidden' if is_refused else 'plain'}/a{life}"
        answer = client.submit_step(step(asset, run=f"run-{life}-{run}", wait_s=60.0))
        assert answer.outcome == ("refuse" if is_refused else "execute"), answer
        told.add(bytes.fromhex(answer.intent))
        for output in answer.outputs:
            started = client.start_output(StartRequest(answer.intent, output.asset)).start
            told.add(bytes.fromhex(started))
            digest = sha256(started.encode()).hex()
            done = client.record_materialization(
                MaterializationRequest(answer.intent, started, output.asset, digest, 1, "text/csv")
            )
            told.add(bytes.fromhex(done.actuation))

    async def decide_until_killed(self, house: RunningHouse, life: int) -> None:
        """The node and a partner run steps. So the node is killed as a requester and as a voter."""
        killed, worked = trio.Event(), trio.Event()

        async def work(at: RunningHouse) -> None:
            for run in takewhile(lambda _: not killed.is_set(), count()):
                try:
                    await trio.to_thread.run_sync(self.run_step, at, life, run)
                except NodeError:
                    if at is not house or not killed.is_set():
                        raise
                    self.interrupted.append((life, run))
                if at is house:
                    worked.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(work, house)
            nursery.start_soon(work, self.partners[SOUTH])
            await worked.wait()
            with trio.move_on_after(self.random.uniform(0.0, DEATH_WITHIN_S)):
                await trio.sleep_forever()
            killed.set()
            self.kill()

    async def repeat_interrupted(self, house: RunningHouse) -> None:
        for life, run in self.interrupted[-REPEAT_EVERY:]:
            await trio.to_thread.run_sync(self.run_step, house, life, run)

    def check_nothing_lost(self) -> dict[bytes, str]:
        """Look at a copy of the store, before the node recovers it or partners bring records back."""
        copy = self.volume.path.with_name("copy")
        shutil.rmtree(copy, ignore_errors=True)
        copy.mkdir()
        for suffix in ("", "-wal"):
            shutil.copy(f"{self.home.store}{suffix}", copy)
        held = ids_in(copy / self.home.store.name)
        sent = {i: kind for each in self.partners.values() for i, kind in ids_in(each.home.store).items()}
        lost = [kind for i, kind in sent.items() if i not in held]
        assert not lost, f"partners hold records that the node has lost: {lost}"
        assert self.told <= held.keys(), "a pipeline was told of a record that the node has lost"
        return sent

    async def check_last_life(self, house: RunningHouse) -> None:
        """All partners find the node, nobody accuses it, and its log is whole."""
        # The board has no address, so the node cannot dial it.
        await house.meets(4)
        wait = Wait(PATIENCE_S)
        for node in self.partners.values():
            while house.ready.addresses[0] not in str(
                await node.ask(lambda it: it.get_coalition(), "reader")
            ):
                await wait.let_run("a partner has not learned the new address")
        report = self.volume.path.with_name("report")
        audit = partial(command, "audit", "--out", report, "--json", "--home", self.home.path, status=None)
        said = (await trio.to_thread.run_sync(audit)).json
        # The report also names the partner's intents from the times when the node was down.
        offline = "may have been offline at the time."
        assert all(each.endswith(offline) for each in said["missing"]), said["missing"]
        assert not said["log"]["exceptions"], said["log"]
        for node in (house, *self.partners.values()):
            status = await node.ask(lambda client: client.get_status(), "reader")
            assert not status["log"]["set_back"]
            assert not [member for member in status["members"] if member["misbehaviour"]["count"]]


def check_nothing_contradicted(homes: list[NodeDirectory]) -> None:
    said: dict[tuple[Any, ...], bytes] = {}
    for home in homes:
        wanted = [i for i, kind in ids_in(home.store).items() if kind in SAID_ONCE]
        with closing(Store(home.store)) as store:
            for record in store.get(wanted):
                kind, body = record.header.kind, decode_body(record)
                slot = (kind, *(getattr(body, name) for name in SAID_ONCE[kind]))
                assert said.setdefault(slot, record.id) == record.id, f"two records for {slot}"


async def run_partner(home: NodeDirectory, *, task_status: trio.TaskStatus[RunningHouse]) -> None:
    def ready(readiness: NodeReadyInfo) -> None:
        task_status.started(RunningHouse(home, readiness, stop, trio.Event()))

    stop = trio.Event()
    await run_node(read_node_directory(home), ready=ready, clock=EarlierClock(), stop=stop)


async def try_out(place: Path, seed: int, deaths: int, pipe: Connection) -> Counter[str]:
    volume = Volume(place)
    ports = dict(zip((NORTH, SOUTH, INSTITUTE, BOARD), (*free_ports(3), 0), strict=True))
    homes = {
        name: make_member(volume.path if name == NORTH else place, name, listen=f"127.0.0.1:{port}")
        for name, port in ports.items()
    }
    file = draft(list(homes.values()))
    for home in homes.values():
        file = sign(file, home)
    for home in homes.values():
        join(file, home)
    check_files(volume, homes[NORTH])
    async with trio.open_nursery() as nursery:
        partners = {name: await nursery.start(run_partner, homes[name]) for name in (SOUTH, INSTITUTE, BOARD)}
        for partner in partners.values():
            await partner.until(lambda status: status["votes"] and status["reachable"] == 3)
        await equip(partners[SOUTH])
        trial = Trial(volume, homes[NORTH], partners, pipe, Random(seed))
        for number in range(deaths + 1):
            with trio.fail_after(PATIENCE_S):
                house = await trial.start(number)
                if not number:
                    await equip(house)
                if number % REPEAT_EVERY == 0 or number == deaths:
                    await trial.repeat_interrupted(house)
                if number < deaths:
                    await trial.decide_until_killed(house, number)
                else:
                    await trial.check_last_life(house)
                    trial.kill()
                volume.move()
                sent = trial.check_nothing_lost()
        for partner in partners.values():
            partner.stop.set()
    check_nothing_contradicted(list(homes.values()))
    return Counter(sent.values()) + Counter(interrupted=len(trial.interrupted))


def main() -> None:
    place, seed, deaths = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
    ours, theirs = multiprocessing.Pipe()
    if not os.fork():
        ours.close()
        with suppress(EOFError):
            start_machines(theirs)
        os._exit(0)
    theirs.close()
    configure_log("warning", sys.stderr)
    (place / "counts.json").write_text(json.dumps(trio.run(try_out, place, seed, deaths, ours)))


if __name__ == "__main__":
    main()
