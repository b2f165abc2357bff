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
def home(place: Path) -> NodeDirectory:
    return create_coalition(place, SOLO)[NORTH]


async def begin(home: NodeDirectory, **options: Any) -> None:
    """Start a node and stop it again; what it raises is unwrapped."""
    try:
        async with open_node_group() as here:
            house = await here.start(home, **options)
            await house.shut_down()
    except BaseExceptionGroup as group:
        error: BaseException = group
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        raise error from group


async def test_missing_coalition_error_suggests_join_command(place: Path) -> None:
    home = create_member(place, NORTH)
    with pytest.raises(ConfigError, match="comity coalition join"):
        read_node_directory(home)


async def test_startup_fails_if_coalition_is_not_yet_created(place: Path) -> None:
    homes = [create_member(place, member) for member in (NORTH, SOUTH)]
    write_coalition_file(homes[0].coalition, sign_coalition_file(draft_test_coalition(homes), homes[0]))
    with pytest.raises(ConfigError, match="has not been created yet"):
        await begin(homes[0])


@pytest.mark.parametrize(("name", "mode", "cure"), [("keys/node.pem", 0o640, "600"), ("", 0o755, "700")])
def test_rejects_key_or_node_directory_readable_by_others(
    home: NodeDirectory, name: str, mode: int, cure: str
) -> None:
    (home.path / name).chmod(mode)
    with pytest.raises(ConfigError, match=f"chmod {cure}"):
        read_node_directory(home)


async def test_missing_node_certificate_error_suggests_sign_command(home: NodeDirectory) -> None:
    file = read_coalition_file(home.coalition)
    write_coalition_file(
        home.coalition,
        replace(file, records=tuple(r for r in file.records if r.header.kind != "node_certificate")),
    )
    with pytest.raises(ConfigError, match="comity coalition sign"):
        await begin(home)


@pytest.mark.parametrize("wrong", [-400 * DAY_S, 400 * DAY_S])
async def test_startup_reports_system_time_outside_certificate_validity(
    home: NodeDirectory, wrong: int
) -> None:
    with pytest.raises(ConfigError, match=r"certificate is valid from .*, but the system time is"):
        await begin(home, clock=ManualClock(int(time.time()) + wrong))


async def test_startup_reports_system_time_before_coalition_creation(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Within the hour that a certificate holds from, but before the epoch that all have signed."""
    drafted = int(time.time()) - 120
    monkeypatch.setattr("in_process_nodes.DRAFTED", drafted)
    home = create_coalition(place, SOLO)[NORTH]
    with pytest.raises(ConfigError, match="earlier than the coalition's creation time"):
        await begin(home, clock=ManualClock(drafted - 60))


@pytest.mark.slow
async def test_second_node_cannot_open_store_in_use(home: NodeDirectory) -> None:
    async with open_node_group() as here:
        await here.start(home)
        with pytest.raises(StoreError, match="in use by process"), capture_logs() as logged:
            await begin(home)
        # The log of the first node goes on.
        assert "node_stopped" not in {line["event"] for line in logged}


async def test_startup_fails_if_socket_already_has_listener(home: NodeDirectory) -> None:
    with (
        contextlib.closing(open_socket(home.socket)),
        pytest.raises(ConfigError, match="already listening on"),
    ):
        await begin(home)


@pytest.mark.slow
async def test_startup_replaces_stale_socket(home: NodeDirectory) -> None:
    left = socket.socket(socket.AF_UNIX)
    left.bind(str(home.socket))
    left.close()
    async with open_node_group() as here:
        house = await here.start(home)
        assert (await house.wait_for_status(lambda status: True))["member"] == NORTH


async def test_startup_does_not_delete_regular_file_at_socket_path(home: NodeDirectory) -> None:
    home.socket.write_text("precious")
    with pytest.raises(ConfigError, match="is not a socket"):
        await begin(home)
    assert home.socket.read_text() == "precious"


async def test_startup_raises_config_error_if_port_is_in_use(home: NodeDirectory) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        home.config.write_text(home.config.read_text().replace("/tcp/0", f"/tcp/{taken.getsockname()[1]}"))
        with pytest.raises(ConfigError, match="in use"):
            await begin(home, make_transport=create_libp2p_transport)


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
        async with open_node_group() as here:
            house = await here.start(home, make_store=lambda path: store)
            store.failing = True
            await provoke(house)
            await trio.sleep_forever()

    with trio.fail_after(DEADLINE_S), pytest.raises(BaseExceptionGroup) as excinfo:
        await fail()
    assert excinfo.group_contains(StoreError, match="the disk failed")


async def test_node_keeps_running_if_auxiliary_file_is_unwritable(home: NodeDirectory) -> None:
    home.governed.mkdir()
    home.proposals.write_text("a file in the place of the folder")
    with capture_logs() as lines:
        async with open_node_group() as here:
            house = await here.start(home)
            await house.wait_for_status(lambda status: status["votes"])
    told = {line["event"] for line in lines}
    assert {"governed_not_written", "coalition_not_written"} <= told


async def test_periodic_refresh_continues_after_unexpected_exception(
    autojump_clock: trio.testing.MockClock, place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The record of another member may have caused it."""
    refreshed: list[float] = []

    async def refresh(_: object) -> None:
        refreshed.append(trio.current_time())
        raise KeyError("a defect")

    monkeypatch.setattr(PeriodicTasks, "refresh", refresh)
    house = SimpleNamespace(home=NodeDirectory(place), config=SimpleNamespace(withheld_days=1))
    core = create_standalone_core(MemoryCoalition(), NORTH)
    surroundings = PeriodicTasks(house, core, CoalitionService(core, InlineRunner()), None)
    with trio.move_on_after(periodic_tasks.REFRESH_INTERVAL_S + 1):
        await surroundings.run_refresh_loop()
    assert len(refreshed) == 2


async def test_join_updates_peer_address_from_another_members_coalition_file(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No node can tell another its new address, so a person carries the file."""
    monkeypatch.setattr(periodic_tasks, "POLL_INTERVAL_S", 0.02)
    homes = create_coalition(place, (NORTH, SOUTH))
    moved = ("/dns4/south.example/tcp/4002",)
    async with open_node_group() as here:
        await here.start(homes[SOUTH])
        write_card(homes[SOUTH].card, replace(read_node_card(homes[SOUTH]), addresses=moved))
        wait = PollTimer(DEADLINE_S)
        while addresses_in(homes[SOUTH], SOUTH) != moved:
            await wait.pause_async()
    async with open_node_group() as here:
        north = await here.start(homes[NORTH])
        words = ("coalition", "join", homes[SOUTH].coalition, "--home", homes[NORTH].path)
        joined = await trio.to_thread.run_sync(lambda: run_comity(*words))
        assert "Nothing changed" not in joined.output
        assert "The running node is now on epoch 0." in joined.output
        again = await trio.to_thread.run_sync(lambda: run_comity(*words))
        assert "Nothing changed" in again.output
        with trio.fail_after(DEADLINE_S):
            while moved[0] not in str(await north.call_api(lambda client: client.get_coalition(), "reader")):
                pass


def addresses_in(home: NodeDirectory, member: str) -> tuple[str, ...]:
    """The addresses of a member's node in the coalition file of a home."""
    (entry,) = (each for each in read_coalition_file(home.coalition).members if each.id == member)
    return entry.nodes[0].addresses


async def test_disk_failure_during_maintenance_is_logged(
    home: NodeDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An idle node meets a full disk there. Its runbook looks for `store_failed`."""

    class Full(MemoryStore):
        def checkpoint_wal(self) -> None:
            raise StoreError("the disk is full")

    async def fail() -> None:
        async with open_node_group() as here:
            await here.start(home, make_store=lambda _: Full())
            await trio.sleep_forever()

    monkeypatch.setattr(service, "MAINTAIN_EVERY_S", 0)
    with trio.fail_after(DEADLINE_S), capture_logs() as lines, pytest.raises(BaseExceptionGroup) as excinfo:
        await fail()
    assert excinfo.group_contains(StoreError, match="the disk is full")
    assert [line["detail"] for line in lines if line["event"] == "store_failed"] == ["the disk is full"]


async def provoke(house: InProcessNode) -> None:
    """Hand in a record that has to be stored; the answer does not matter."""
    author = create_signing_context(house.home).load_organization_identity(
        None, bytes.fromhex(house.ready.coalition)
    )
    record = sign_owner_policy(author, ["*=live"], None)

    def submit() -> None:
        with contextlib.suppress(ComityError):
            house.create_client("operator").submit_record(record.to_bytes())

    await trio.to_thread.run_sync(submit, abandon_on_cancel=True)


@pytest.mark.slow
async def test_startup_rejects_coalition_file_from_another_coalition(place: Path) -> None:
    one = create_coalition(place / "one", SOLO)[NORTH]
    await begin(one)
    two = create_coalition(place / "two", SOLO)[NORTH]
    # The same home with another coalition file: its epoch 0 is another one. Stores keep coalitions apart.
    kept = read_coalition_file(one.coalition)
    other = read_coalition_file(two.coalition)
    assert kept.coalition != other.coalition
    write_coalition_file(one.coalition, other)
    with pytest.raises(ConfigError, match="no certificate"):
        await begin(one)


@pytest.mark.slow
async def test_store_lock_is_released_after_failed_startup(home: NodeDirectory) -> None:
    def broken(house: NodeDirectoryContents, handler: RequestHandler) -> LocalTransport:
        raise ConfigError("no road")

    with pytest.raises(ConfigError, match="no road"):
        await begin(home, make_transport=broken)
    # Nobody holds the lock any more.
    opened: list[Path] = []
    await begin(home, make_store=lambda path: opened.append(path) or Store(path))
    assert len(opened) == 1


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize("made_anew", [False, True])
async def test_generation_numbers_are_not_reused_after_store_is_lost(place: Path, *, made_anew: bool) -> None:
    homes = create_coalition(place, (NORTH,))
    async with run_connected_nodes(homes) as houses:
        await publish_automation_credential(houses[NORTH])
        await materialize_output(
            houses[NORTH], await submit_step(houses[NORTH], build_step_request("plain/a")), b"first"
        )
        (made,) = (await houses[NORTH].call_api(lambda c: c.get_lineage("plain/a"), "reader"))["actuations"]
        assert made["generation"] == 1
    homes[NORTH].store.unlink()
    if made_anew:
        # By a process that ended before it had written anything.
        Store(homes[NORTH].store).close()
    async with run_connected_nodes(homes) as houses:
        await publish_automation_credential(houses[NORTH])
        await materialize_output(
            houses[NORTH], await submit_step(houses[NORTH], build_step_request("plain/a")), b"second"
        )
        (made,) = (await houses[NORTH].call_api(lambda c: c.get_lineage("plain/a"), "reader"))["actuations"]
        assert made["generation"] > 1


class EndedAtOnce(SystemdNotifier):
    """A service manager that ends a node as soon as it is ready."""

    def notify_ready(self, status: str) -> None:
        del status
        signal.raise_signal(signal.SIGTERM)


async def test_node_handles_sigterm_immediately_after_readiness(place: Path) -> None:
    missed: list[int] = []
    before = signal.signal(signal.SIGTERM, lambda number, _: missed.append(number))
    try:
        async with open_node_group() as here:
            house = await here.start(create_coalition(place, SOLO)[NORTH], stop=None, readiness=EndedAtOnce())
            with trio.move_on_after(DEADLINE_S):
                await house.ended.wait()
            here.nursery.cancel_scope.cancel()
    finally:
        signal.signal(signal.SIGTERM, before)
    assert house.ended.is_set()
    assert missed == []


@pytest.mark.slow
async def test_restart_preserves_intents_and_epoch(place: Path) -> None:
    """A restart keeps what was decided: intents, and the epoch that was adopted while it ran."""
    homes = create_coalition(place)
    async with open_node_group() as here:
        await restart_and_compare(here, homes)


async def restart_and_compare(here: NodeGroup, homes: dict[str, NodeDirectory]) -> None:
    houses = {member: await here.start(home) for member, home in homes.items()}
    north = houses[NORTH]
    for house in houses.values():
        await house.wait_for_members(4)
    await publish_automation_credential(north, classes=("agent",))
    form = build_step_request("pooled", outputs=[OutputSpec("pooled")], wait_s=DEADLINE_S)
    deferred = await north.call_api(lambda client: client.submit_step(replace(form, wait_s=UNTIL_SETTLED_S)))
    permitted = await north.call_api(
        lambda client: client.submit_step(replace(form, step="a", outputs=[OutputSpec("plain/a")]))
    )
    assert (deferred.outcome, permitted.outcome) == ("defer", "execute")
    await north.shut_down()
    again = await here.start(homes[NORTH])
    await again.wait_for_status(lambda status: status["reachable"] == 4)
    answer = await again.call_api(lambda client: client.get_step(permitted.intent))
    assert (answer.outcome, answer.permit) == ("execute", permitted.permit)
    assert (await again.call_api(lambda client: client.get_step(deferred.intent))).outcome in (
        "defer",
        "held",
    )
    waiting = await again.call_api(lambda client: client.list_waiting_intents(), "reader")
    assert [row["intent"] for row in waiting] == [deferred.intent]


@pytest.mark.parametrize("members", [SOLO, (NORTH, SOUTH)])
def test_starting_node_votes_only_after_catching_up(place: Path, members: tuple[str, ...]) -> None:
    house = read_node_directory(create_coalition(place, members)[NORTH])
    clock = ManualClock(int(time.time()))
    core = build_core(house, MemoryStore(), clock)
    clock.advance(3_600)
    assert core.voter.is_ready_to_vote(clock.now()) is (len(members) == 1)
    core.voter.mark_synced(SOUTH)
    assert core.voter.is_ready_to_vote(clock.now())
