"""Tests witnessing between running nodes: cloned node directories, disk syncs, idle periods, and silent witnesses."""

from __future__ import annotations

import re
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import trio

from api_calls import publish_automation_credential
from comity.attestation.authority.signing import SigningKey
from comity.attestation.logs.notes import parse_checkpoint, parse_note
from comity.attestation.logs.witness import parse_add_checkpoint_request
from comity.node.client.audit_client import AuditClient
from comity.node.core import service, witnessing
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.store.queries import Store
from comity.protocol.exchange.frames import CosignFrame, decode_request
from in_process_nodes import (
    BackdatedStartClock,
    InProcessNode,
    LocalTransport,
    NodeGroup,
    create_coalition,
    open_node_group,
)
from memory_coalition import FOUR_MEMBERS
from older_stores import execute_sql
from virtual_time_nodes import advance_time_until

pytestmark = pytest.mark.slow

A, B, C, _ = FOUR_MEMBERS
PROOFS = "SELECT count(*) FROM records WHERE kind = 'misbehaviour'"


@pytest.fixture(autouse=True)
def _fast_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(witnessing, "POLL_INTERVAL_S", 0.03)


class FastClock(BackdatedStartClock):
    """The machine's clock, and some seconds that a test lets pass."""

    offset_s = 0

    def now(self) -> int:
        return super().now() + self.offset_s

    def get_precise_time(self) -> float:
        return super().get_precise_time() + self.offset_s

    def monotonic(self) -> float:
        return super().monotonic() + self.offset_s


def build_recording_transport(node_group: NodeGroup, events: list[Any], *, is_heard: bool = True) -> Any:
    """Makes a transport that notes its requests for cosignatures."""

    class RecordingTransport(LocalTransport):
        async def request(self, peer: str, payload: bytes, *, timeout_s: float) -> bytes:
            if isinstance(frame := decode_request(payload), CosignFrame):
                events.append(frame)
                if not is_heard:
                    await trio.sleep_forever()
            return await super().request(peer, payload, timeout_s=timeout_s)

    return lambda node, handler: RecordingTransport(
        node_group.network, SigningKey.from_seed(node.transport_seed).public_key.value, handler
    )


async def request_cosignatures(node: InProcessNode) -> dict[str, str]:
    await node.wait_for_members(2)
    return (await node.call_api(lambda client: AuditClient(client).request_cosignatures(), "reader"))[
        "problems"
    ]


@pytest.mark.parametrize("more", [0, 1])
async def test_cloned_node_directory_yields_fork_proof_at_all_members(temp_dir: Path, more: int) -> None:
    """With logs of one size the witnesses find it. Otherwise the longer copy has to meet the other's witness."""
    node_dirs = create_coalition(temp_dir, (A, B, C))
    clock = FastClock()
    copy = NodeDirectory(Path(shutil.copytree(node_dirs[A].path, temp_dir / "copy")))
    for home, witness in ((node_dirs[A], B), (copy, C)):
        async with open_node_group() as node_group:
            node = await node_group.start(home, clock=clock)
            await node_group.start(node_dirs[witness], clock=clock)
            for _ in range(1 + more * (home is copy)):
                await publish_automation_credential(node)
                clock.offset_s += 1
            assert len(await request_cosignatures(node)) == 1
    async with open_node_group() as node_group:
        for home in (copy if more else node_dirs[A], node_dirs[B], node_dirs[C]):
            await node_group.start(home, clock=clock)
        stores = (copy.store if more else node_dirs[A].store, node_dirs[B].store, node_dirs[C].store)
        await advance_time_until(lambda: all(execute_sql(store, PROOFS) != [(0,)] for store in stores), 20)


async def test_checkpoint_is_synced_before_it_is_sent_or_cosigned(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir, (A, B))
    events = list[Any]()

    def open_traced_store(path: Path) -> Store:
        store = Store(path)
        store._writer.set_trace_callback(events.append)
        return store

    async with open_node_group() as node_group:
        node = await node_group.start(
            node_dirs[A],
            make_store=open_traced_store,
            make_transport=build_recording_transport(node_group, events),
        )
        other = await node_group.start(node_dirs[B])
        await publish_automation_credential(node)
        assert [await request_cosignatures(member_node) for member_node in (node, other)] == [{}, {}]
    level = "FULL"
    written = list[tuple[str, int]]()
    synced_writes = set[tuple[str, int]]()
    sent = set[int]()
    for event in events:
        if isinstance(event, CosignFrame):
            if event.request:
                sent.add(
                    size := parse_checkpoint(
                        parse_note(parse_add_checkpoint_request(event.request).note)
                    ).size
                )
                assert ("checkpoints", size) in synced_writes
        elif event.startswith("PRAGMA synchronous="):
            level = event.partition("=")[2]
        elif row := re.search(r"INTO (checkpoints|cosigned)\b.*?', (\d+),", event):
            written.append((row[1], int(row[2])))
            assert row[1] == "checkpoints" or level == "FULL"
        elif event == "COMMIT":
            synced_writes = synced_writes.union(written if level == "FULL" else ())
            written = []
    assert sent == {size for table, size in synced_writes if table == "checkpoints"} != set()
    assert "cosigned" in dict(synced_writes)


async def test_idle_nodes_write_nothing(temp_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "PULL_EVERY_S", 0.03)
    node_dirs = create_coalition(temp_dir, (A, B))
    clock = FastClock()
    frames = list[CosignFrame]()

    async def advance_clock(minutes: int) -> None:
        for _ in range(minutes):
            frames.clear()
            clock.offset_s += 61
            await advance_time_until(lambda: len(frames) >= 2, 20)

    def read_store_state() -> list[Any]:
        files = [Path(f"{home.store}-wal").read_bytes() for home in node_dirs.values()]
        return [*files, reader.execute("PRAGMA data_version").fetchone()]

    async with open_node_group() as node_group:
        start = {"clock": clock, "make_transport": build_recording_transport(node_group, frames)}
        nodes = [await node_group.start(home, **start) for home in node_dirs.values()]
        await publish_automation_credential(nodes[0])
        assert [await request_cosignatures(member_node) for member_node in nodes] == [{}, {}]
        await advance_clock(3)
        with closing(sqlite3.connect(node_dirs[A].store)) as reader:
            before = read_store_state()
            await advance_clock(5)
            assert read_store_state() == before


async def test_unresponsive_witness_only_briefly_delays_checkpoint_and_shutdown(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(witnessing, "RESPONSE_TIMEOUT_S", 0.1)
    monkeypatch.setattr(witnessing, "SHUTDOWN_TIMEOUT_S", 0.1)
    node_dirs = create_coalition(temp_dir, (A, B))
    async with open_node_group() as node_group:
        node = await node_group.start(
            node_dirs[A], make_transport=build_recording_transport(node_group, [], is_heard=False)
        )
        await node_group.start(node_dirs[B])
        with trio.fail_after(8):
            assert await request_cosignatures(node) == {f"{B}/node/n1": "the witness is not responding"}
            await node.shut_down()
    assert execute_sql(node_dirs[A].store, "SELECT witnesses FROM checkpoints") == [(0,)]
