"""Tests the node's composition root: startup requirements, error reporting, and shutdown."""

from __future__ import annotations

import contextlib
import signal
import socket
import time
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from structlog.testing import capture_logs

from api_calls import build_step_request, materialize_output, publish_automation_credential, submit_step
from comity.gossip.transport import RequestHandler
from comity.node import periodic_tasks
from comity.node.api.http_server import open_socket
from comity.node.client.step_schemas import OutputSpec
from comity.node.clock import DAY_S
from comity.node.coalition.cards import write_card
from comity.node.coalition.coalition_file import read_coalition_file, write_coalition_file
from comity.node.core import service
from comity.node.core.service import CoalitionService
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.periodic_tasks import PeriodicTasks
from comity.node.run import create_libp2p_transport
from comity.node.signing.owner_records import sign_owner_policy
from comity.node.startup import NodeDirectoryContents, build_core, read_node_directory
from comity.node.store.queries import Store
from comity.node.telemetry.systemd import SystemdNotifier
from comity.protocol.errors import ComityError, ConfigError, StoreError
from comity.protocol.serialization.envelope import SignedRecord
from command_line import run_comity
from in_process_nodes import (
    DEADLINE_S,
    InProcessNode,
    LocalTransport,
    NodeGroup,
    create_coalition,
    create_member,
    create_signing_context,
    draft_test_coalition,
    open_node_group,
    read_node_card,
    run_connected_nodes,
    sign_coalition_file,
)
from manual_clock import ManualClock
from memory_coalition import NORTH, SOUTH, MemoryCoalition
from memory_store import MemoryStore
from node_barrier import UNTIL_SETTLED_S
from virtual_time_nodes import InlineRunner, create_standalone_core
from waiting import PollTimer

SOLO = (NORTH,)


@pytest.fixture
def home(temp_dir: Path) -> NodeDirectory:
    return create_coalition(temp_dir, SOLO)[NORTH]


async def start_and_stop(home: NodeDirectory, **options: Any) -> None:
    """Start a node and stop it again; what it raises is unwrapped."""
    try:
        async with open_node_group() as node_group:
            node = await node_group.start(home, **options)
            await node.shut_down()
    except BaseExceptionGroup as group:
        error: BaseException = group
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        raise error from group


async def test_missing_coalition_error_suggests_join_command(temp_dir: Path) -> None:
    home = create_member(temp_dir, NORTH)
    with pytest.raises(ConfigError, match="comity coalition join"):
        read_node_directory(home)


async def test_startup_fails_if_coalition_is_not_yet_created(temp_dir: Path) -> None:
    node_dirs = [create_member(temp_dir, member) for member in (NORTH, SOUTH)]
    write_coalition_file(
        node_dirs[0].coalition, sign_coalition_file(draft_test_coalition(node_dirs), node_dirs[0])
    )
    with pytest.raises(ConfigError, match="has not been created yet"):
        await start_and_stop(node_dirs[0])


@pytest.mark.parametrize(
    ("name", "mode", "expected_mode"), [("keys/node.pem", 0o640, "600"), ("", 0o755, "700")]
)
def test_rejects_key_or_node_directory_readable_by_others(
    home: NodeDirectory, name: str, mode: int, expected_mode: str
) -> None:
    (home.path / name).chmod(mode)
    with pytest.raises(ConfigError, match=f"chmod {expected_mode}"):
        read_node_directory(home)


async def test_missing_node_certificate_error_suggests_sign_command(home: NodeDirectory) -> None:
    file = read_coalition_file(home.coalition)
    write_coalition_file(
        home.coalition,
        replace(file, records=tuple(r for r in file.records if r.header.kind != "node_certificate")),
    )
    with pytest.raises(ConfigError, match="comity coalition sign"):
        await start_and_stop(home)


@pytest.mark.parametrize("offset_s", [-400 * DAY_S, 400 * DAY_S])
async def test_startup_reports_system_time_outside_certificate_validity(
    home: NodeDirectory, offset_s: int
) -> None:
    with pytest.raises(ConfigError, match=r"certificate is valid from .*, but the system time is"):
        await start_and_stop(home, clock=ManualClock(int(time.time()) + offset_s))


async def test_startup_reports_system_time_before_coalition_creation(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Within the hour that a certificate holds from, but before the epoch that all have signed."""
    drafted_at = int(time.time()) - 120
    monkeypatch.setattr("in_process_nodes.DRAFTED", drafted_at)
    home = create_coalition(temp_dir, SOLO)[NORTH]
    with pytest.raises(ConfigError, match="earlier than the coalition's creation time"):
        await start_and_stop(home, clock=ManualClock(drafted_at - 60))


@pytest.mark.slow
async def test_second_node_cannot_open_store_in_use(home: NodeDirectory) -> None:
    async with open_node_group() as node_group:
        await node_group.start(home)
        with pytest.raises(StoreError, match="in use by process"), capture_logs() as log_lines:
            await start_and_stop(home)
        # The log of the first node goes on.
        assert "node_stopped" not in {line["event"] for line in log_lines}


async def test_startup_fails_if_socket_already_has_listener(home: NodeDirectory) -> None:
    with (
        contextlib.closing(open_socket(home.socket)),
        pytest.raises(ConfigError, match="already listening on"),
    ):
        await start_and_stop(home)


@pytest.mark.slow
async def test_startup_replaces_stale_socket(home: NodeDirectory) -> None:
    left = socket.socket(socket.AF_UNIX)
    left.bind(str(home.socket))
    left.close()
    async with open_node_group() as node_group:
        node = await node_group.start(home)
        assert (await node.wait_for_status(lambda status: True))["member"] == NORTH


async def test_startup_does_not_delete_regular_file_at_socket_path(home: NodeDirectory) -> None:
    home.socket.write_text("precious")
    with pytest.raises(ConfigError, match="is not a socket"):
        await start_and_stop(home)
    assert home.socket.read_text() == "precious"


async def test_startup_raises_config_error_if_port_is_in_use(home: NodeDirectory) -> None:
    with socket.create_server(("127.0.0.1", 0)) as occupied_socket:
        home.config.write_text(
            home.config.read_text().replace("/tcp/0", f"/tcp/{occupied_socket.getsockname()[1]}")
        )
        with pytest.raises(ConfigError, match="in use"):
            await start_and_stop(home, make_transport=create_libp2p_transport)


class FailingStore(MemoryStore):
    """A disk that fails when it is told to."""

    failing = False

    def put(
        self, records: Iterable[SignedRecord], *, durable: bool = False, own: bool = False
    ) -> tuple[bytes, ...]:
        if self.failing:
            raise StoreError("the disk failed")
        return super().put(records, durable=durable, own=own)


async def test_node_stops_on_disk_failure(home: NodeDirectory) -> None:
    store = FailingStore()

    async def fail() -> None:
        async with open_node_group() as node_group:
            node = await node_group.start(
                home, make_store=lambda path: store if path == home.store else Store(path)
            )
            store.failing = True
            await trigger_store_write(node)
            await trio.sleep_forever()

    with trio.fail_after(DEADLINE_S), pytest.raises(BaseExceptionGroup) as excinfo:
        await fail()
    assert excinfo.group_contains(StoreError, match="the disk failed")


async def test_node_keeps_running_if_auxiliary_file_is_unwritable(home: NodeDirectory) -> None:
    home.governed.mkdir()
    home.proposals.write_text("a file in the place of the folder")
    with capture_logs() as lines:
        async with open_node_group() as node_group:
            node = await node_group.start(home)
            await node.wait_for_status(lambda status: status["votes"])
    events = {line["event"] for line in lines}
    assert {"governed_not_written", "coalition_not_written"} <= events


async def test_periodic_refresh_continues_after_unexpected_exception(
    autojump_clock: trio.testing.MockClock, temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The record of another member may have caused it."""
    refresh_times: list[float] = []

    async def refresh(_: object) -> None:
        refresh_times.append(trio.current_time())
        raise KeyError("a defect")

    async def expire_people(_: object) -> None:
        """Start no thread, because the mock clock would jump while waiting for it."""

    monkeypatch.setattr(PeriodicTasks, "refresh", refresh)
    monkeypatch.setattr(PeriodicTasks, "_expire_people", expire_people)
    node_contents = SimpleNamespace(home=NodeDirectory(temp_dir), config=SimpleNamespace(withheld_days=1))
    core = create_standalone_core(MemoryCoalition(), NORTH)
    tasks = PeriodicTasks(node_contents, core, CoalitionService(core, InlineRunner()), None)
    with trio.move_on_after(periodic_tasks.REFRESH_INTERVAL_S + 1):
        await tasks.run_refresh_loop()
    assert len(refresh_times) == 2


async def test_join_updates_peer_address_from_another_members_coalition_file(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No node can tell another its new address, so a person carries the file."""
    monkeypatch.setattr(periodic_tasks, "POLL_INTERVAL_S", 0.02)
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    moved = ("/dns4/south.example/tcp/4002",)
    async with open_node_group() as node_group:
        await node_group.start(node_dirs[SOUTH])
        write_card(node_dirs[SOUTH].card, replace(read_node_card(node_dirs[SOUTH]), addresses=moved))
        wait = PollTimer(DEADLINE_S)
        while read_addresses(node_dirs[SOUTH], SOUTH) != moved:
            await wait.pause_async()
    async with open_node_group() as node_group:
        north = await node_group.start(node_dirs[NORTH])
        arguments = ("coalition", "join", node_dirs[SOUTH].coalition, "--home", node_dirs[NORTH].path)
        joined = await trio.to_thread.run_sync(lambda: run_comity(*arguments))
        assert "Nothing changed" not in joined.output
        assert "The running node is now on epoch 0." in joined.output
        result = await trio.to_thread.run_sync(lambda: run_comity(*arguments))
        assert "Nothing changed" in result.output
        with trio.fail_after(DEADLINE_S):
            while moved[0] not in str(await north.call_api(lambda client: client.get_coalition(), "reader")):
                pass


def read_addresses(home: NodeDirectory, member: str) -> tuple[str, ...]:
    """The addresses of a member's node in the coalition file of a home."""
    (entry,) = (entry for entry in read_coalition_file(home.coalition).members if entry.id == member)
    return entry.nodes[0].addresses


async def test_disk_failure_during_maintenance_is_logged(
    home: NodeDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An idle node meets a full disk there. Its runbook looks for `store_failed`."""

    class FullDiskStore(MemoryStore):
        def checkpoint_wal(self) -> None:
            raise StoreError("the disk is full")

    async def fail() -> None:
        async with open_node_group() as node_group:
            await node_group.start(home, make_store=lambda _: FullDiskStore())
            await trio.sleep_forever()

    monkeypatch.setattr(service, "MAINTAIN_EVERY_S", 0)
    with trio.fail_after(DEADLINE_S), capture_logs() as lines, pytest.raises(BaseExceptionGroup) as excinfo:
        await fail()
    assert excinfo.group_contains(StoreError, match="the disk is full")
    assert [line["detail"] for line in lines if line["event"] == "store_failed"] == ["the disk is full"]


async def trigger_store_write(node: InProcessNode) -> None:
    """Hand in a record that has to be stored; the answer does not matter."""
    author = create_signing_context(node.home).load_organization_identity(
        None, bytes.fromhex(node.ready.coalition)
    )
    record = sign_owner_policy(author, ["*=live"], None)

    def submit() -> None:
        with contextlib.suppress(ComityError):
            node.create_client("operator").submit_record(record.to_bytes())

    await trio.to_thread.run_sync(submit, abandon_on_cancel=True)


@pytest.mark.slow
async def test_startup_rejects_coalition_file_from_another_coalition(temp_dir: Path) -> None:
    first_home = create_coalition(temp_dir / "one", SOLO)[NORTH]
    await start_and_stop(first_home)
    second_home = create_coalition(temp_dir / "two", SOLO)[NORTH]
    # The same home with another coalition file: its epoch 0 is another one. Stores keep coalitions apart.
    coalition_file = read_coalition_file(first_home.coalition)
    other = read_coalition_file(second_home.coalition)
    assert coalition_file.coalition != other.coalition
    write_coalition_file(first_home.coalition, other)
    with pytest.raises(ConfigError, match="no certificate"):
        await start_and_stop(first_home)


@pytest.mark.slow
async def test_store_lock_is_released_after_failed_startup(home: NodeDirectory) -> None:
    def create_failing_transport(
        node_contents: NodeDirectoryContents, handler: RequestHandler
    ) -> LocalTransport:
        raise ConfigError("no road")

    with pytest.raises(ConfigError, match="no road"):
        await start_and_stop(home, make_transport=create_failing_transport)
    # Nobody holds the lock any more.
    opened: list[Path] = []
    await start_and_stop(home, make_store=lambda path: opened.append(path) or Store(path))
    assert opened == [home.node_database, home.store]


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize("is_recreated", [False, True])
async def test_generation_numbers_are_not_reused_after_store_is_lost(
    temp_dir: Path, *, is_recreated: bool
) -> None:
    node_dirs = create_coalition(temp_dir, (NORTH,))
    async with run_connected_nodes(node_dirs) as nodes:
        await publish_automation_credential(nodes[NORTH])
        await materialize_output(
            nodes[NORTH], await submit_step(nodes[NORTH], build_step_request("plain/a")), b"first"
        )
        (version,) = (await nodes[NORTH].call_api(lambda c: c.get_lineage("plain/a"), "reader"))["actuations"]
        assert version["generation"] == 1
    node_dirs[NORTH].store.unlink()
    if is_recreated:
        # By a process that ended before it had written anything.
        Store(node_dirs[NORTH].store).close()
    async with run_connected_nodes(node_dirs) as nodes:
        await publish_automation_credential(nodes[NORTH])
        await materialize_output(
            nodes[NORTH], await submit_step(nodes[NORTH], build_step_request("plain/a")), b"second"
        )
        (version,) = (await nodes[NORTH].call_api(lambda c: c.get_lineage("plain/a"), "reader"))["actuations"]
        assert version["generation"] > 1


class EndedAtOnce(SystemdNotifier):
    """A service manager that ends a node as soon as it is ready."""

    def notify_ready(self, status: str) -> None:
        del status
        signal.raise_signal(signal.SIGTERM)


async def test_node_handles_sigterm_immediately_after_readiness(temp_dir: Path) -> None:
    missed: list[int] = []
    before = signal.signal(signal.SIGTERM, lambda number, _: missed.append(number))
    try:
        async with open_node_group() as node_group:
            node = await node_group.start(
                create_coalition(temp_dir, SOLO)[NORTH], stop=None, readiness=EndedAtOnce()
            )
            with trio.move_on_after(DEADLINE_S):
                await node.stopped.wait()
            node_group.nursery.cancel_scope.cancel()
    finally:
        signal.signal(signal.SIGTERM, before)
    assert node.stopped.is_set()
    assert missed == []


@pytest.mark.slow
async def test_restart_preserves_intents_and_epoch(temp_dir: Path) -> None:
    """A restart keeps what was decided: intents, and the epoch that was adopted while it ran."""
    node_dirs = create_coalition(temp_dir)
    async with open_node_group() as node_group:
        await restart_and_compare(node_group, node_dirs)


async def restart_and_compare(node_group: NodeGroup, node_dirs: dict[str, NodeDirectory]) -> None:
    nodes = {member: await node_group.start(home) for member, home in node_dirs.items()}
    north = nodes[NORTH]
    for node in nodes.values():
        await node.wait_for_members(4)
    await publish_automation_credential(north, classes=("agent",))
    request = build_step_request("pooled", outputs=[OutputSpec("pooled")], wait_s=DEADLINE_S)
    deferred_response = await north.call_api(
        lambda client: client.submit_step(replace(request, wait_s=UNTIL_SETTLED_S))
    )
    permitted = await north.call_api(
        lambda client: client.submit_step(replace(request, step="a", outputs=[OutputSpec("plain/a")]))
    )
    assert (deferred_response.outcome, permitted.outcome) == ("defer", "execute")
    await north.shut_down()
    restarted_node = await node_group.start(node_dirs[NORTH])
    await restarted_node.wait_for_status(lambda status: status["reachable"] == 4)
    response = await restarted_node.call_api(lambda client: client.get_step(permitted.intent))
    assert (response.outcome, response.permit) == ("execute", permitted.permit)
    assert (
        await restarted_node.call_api(lambda client: client.get_step(deferred_response.intent))
    ).outcome in (
        "defer",
        "held",
    )
    waiting = await restarted_node.call_api(lambda client: client.list_waiting_intents(), "reader")
    assert [row["intent"] for row in waiting] == [deferred_response.intent]


@pytest.mark.parametrize("members", [SOLO, (NORTH, SOUTH)])
def test_starting_node_votes_only_after_catching_up(temp_dir: Path, members: tuple[str, ...]) -> None:
    node_contents = read_node_directory(create_coalition(temp_dir, members)[NORTH])
    clock = ManualClock(int(time.time()))
    core = build_core(node_contents, MemoryStore(), clock)
    clock.advance(3_600)
    assert core.voter.is_ready_to_vote(clock.now()) is (len(members) == 1)
    core.voter.mark_synced(SOUTH)
    assert core.voter.is_ready_to_vote(clock.now())
