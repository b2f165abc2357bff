"""The composition root: what a node needs to begin, how it says that something is wrong, and how it ends."""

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

from api_calls import equip, make, step, submit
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
from command_line import comity
from houses import (
    DEADLINE_S,
    LocalTransport,
    RunningHouse,
    Street,
    card_of,
    draft,
    found,
    hand_of,
    inhabited,
    make_member,
    sign,
    street,
)
from manual_clock import ManualClock
from memory_store import MemoryStore
from nodes import Inline, still
from waiting import Wait
from world import NORTH, SOUTH, World

SOLO = (NORTH,)


@pytest.fixture
def home(place: Path) -> NodeDirectory:
    return found(place, SOLO)[NORTH]


async def begin(home: NodeDirectory, **options: Any) -> None:
    """Start a node and stop it again; what it raises is unwrapped."""
    try:
        async with street() as here:
            house = await here.start(home, **options)
            await house.end()
    except BaseExceptionGroup as group:
        error: BaseException = group
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        raise error from group


async def test_a_home_without_a_coalition_says_how_to_join(place: Path) -> None:
    home = make_member(place, NORTH)
    with pytest.raises(ConfigError, match="comity coalition join"):
        read_node_directory(home)


async def test_a_coalition_that_is_not_founded_does_not_run(place: Path) -> None:
    homes = [make_member(place, member) for member in (NORTH, SOUTH)]
    write_coalition_file(homes[0].coalition, sign(draft(homes), homes[0]))
    with pytest.raises(ConfigError, match="has not been created yet"):
        await begin(homes[0])


@pytest.mark.parametrize(("name", "mode", "cure"), [("keys/node.pem", 0o640, "600"), ("", 0o755, "700")])
def test_a_key_or_a_home_that_others_can_read_is_refused(
    home: NodeDirectory, name: str, mode: int, cure: str
) -> None:
    (home.path / name).chmod(mode)
    with pytest.raises(ConfigError, match=f"chmod {cure}"):
        read_node_directory(home)


async def test_a_key_without_certificate_says_who_has_to_sign(home: NodeDirectory) -> None:
    file = read_coalition_file(home.coalition)
    write_coalition_file(
        home.coalition,
        replace(file, records=tuple(r for r in file.records if r.header.kind != "node_certificate")),
    )
    with pytest.raises(ConfigError, match="comity coalition sign"):
        await begin(home)


@pytest.mark.parametrize("wrong", [-400 * DAY_S, 400 * DAY_S])
async def test_a_wrong_clock_is_said(home: NodeDirectory, wrong: int) -> None:
    with pytest.raises(ConfigError, match=r"certificate is valid from .*, but the system time is"):
        await begin(home, clock=ManualClock(int(time.time()) + wrong))


async def test_a_clock_before_the_epoch_is_said(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Within the hour that a certificate holds from, but before the epoch that all have signed."""
    drafted = int(time.time()) - 120
    monkeypatch.setattr("houses.DRAFTED", drafted)
    home = found(place, SOLO)[NORTH]
    with pytest.raises(ConfigError, match="earlier than the coalition's creation time"):
        await begin(home, clock=ManualClock(drafted - 60))


@pytest.mark.slow
async def test_one_process_holds_a_store(home: NodeDirectory) -> None:
    async with street() as here:
        await here.start(home)
        with pytest.raises(StoreError, match="in use by process"), capture_logs() as logged:
            await begin(home)
        # The log of the first node goes on.
        assert "node_stopped" not in {line["event"] for line in logged}


async def test_a_socket_that_answers_is_not_taken(home: NodeDirectory) -> None:
    with (
        contextlib.closing(open_socket(home.socket)),
        pytest.raises(ConfigError, match="already listening on"),
    ):
        await begin(home)


@pytest.mark.slow
async def test_a_socket_that_was_left_behind_is_replaced(home: NodeDirectory) -> None:
    left = socket.socket(socket.AF_UNIX)
    left.bind(str(home.socket))
    left.close()
    async with street() as here:
        house = await here.start(home)
        assert (await house.until(lambda status: True))["member"] == NORTH


async def test_a_file_in_the_place_of_the_socket_is_not_removed(home: NodeDirectory) -> None:
    home.socket.write_text("precious")
    with pytest.raises(ConfigError, match="is not a socket"):
        await begin(home)
    assert home.socket.read_text() == "precious"


async def test_a_port_in_use_ends_the_node_with_a_sentence(home: NodeDirectory) -> None:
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


async def test_a_node_whose_disk_fails_stops(home: NodeDirectory) -> None:
    store = FailingStore()

    async def fail() -> None:
        async with street() as here:
            house = await here.start(home, make_store=lambda path: store)
            store.failing = True
            await provoke(house)
            await trio.sleep_forever()

    with trio.fail_after(DEADLINE_S), pytest.raises(BaseExceptionGroup) as excinfo:
        await fail()
    assert excinfo.group_contains(StoreError, match="the disk failed")


async def test_a_side_file_that_cannot_be_written_ends_no_node(home: NodeDirectory) -> None:
    home.governed.mkdir()
    home.proposals.write_text("a file in the place of the folder")
    with capture_logs() as lines:
        async with street() as here:
            house = await here.start(home)
            await house.until(lambda status: status["votes"])
    told = {line["event"] for line in lines}
    assert {"governed_not_written", "coalition_not_written"} <= told


async def test_a_defect_in_a_refresh_ends_no_node(
    autojump_clock: trio.testing.MockClock, place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The record of another member may have caused it."""
    refreshed: list[float] = []

    async def refresh(_: object) -> None:
        refreshed.append(trio.current_time())
        raise KeyError("a defect")

    monkeypatch.setattr(PeriodicTasks, "refresh", refresh)
    house = SimpleNamespace(home=NodeDirectory(place), config=SimpleNamespace(withheld_days=1))
    core = still(World(), NORTH)
    surroundings = PeriodicTasks(house, core, CoalitionService(core, Inline()), None)
    with trio.move_on_after(periodic_tasks.REFRESH_INTERVAL_S + 1):
        await surroundings.run_refresh_loop()
    assert len(refreshed) == 2


async def test_members_that_all_moved_meet_with_the_file_of_one_home(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No node can tell another its new address, so a person carries the file."""
    monkeypatch.setattr(periodic_tasks, "POLL_INTERVAL_S", 0.02)
    homes = found(place, (NORTH, SOUTH))
    moved = ("/dns4/south.example/tcp/4002",)
    async with street() as here:
        await here.start(homes[SOUTH])
        write_card(homes[SOUTH].card, replace(card_of(homes[SOUTH]), addresses=moved))
        wait = Wait(DEADLINE_S)
        while addresses_in(homes[SOUTH], SOUTH) != moved:
            await wait.let_run()
    async with street() as here:
        north = await here.start(homes[NORTH])
        words = ("coalition", "join", homes[SOUTH].coalition, "--home", homes[NORTH].path)
        joined = await trio.to_thread.run_sync(lambda: comity(*words))
        assert "Nothing changed" not in joined.output
        assert "The running node is now on epoch 0." in joined.output
        again = await trio.to_thread.run_sync(lambda: comity(*words))
        assert "Nothing changed" in again.output
        with trio.fail_after(DEADLINE_S):
            while moved[0] not in str(await north.ask(lambda client: client.get_coalition(), "reader")):
                pass


def addresses_in(home: NodeDirectory, member: str) -> tuple[str, ...]:
    """The addresses of a member's node in the coalition file of a home."""
    (entry,) = (each for each in read_coalition_file(home.coalition).members if each.id == member)
    return entry.nodes[0].addresses


async def test_a_disk_that_fails_during_maintenance_is_logged(
    home: NodeDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An idle node meets a full disk there. Its runbook looks for `store_failed`."""

    class Full(MemoryStore):
        def checkpoint_wal(self) -> None:
            raise StoreError("the disk is full")

    async def fail() -> None:
        async with street() as here:
            await here.start(home, make_store=lambda _: Full())
            await trio.sleep_forever()

    monkeypatch.setattr(service, "MAINTAIN_EVERY_S", 0)
    with trio.fail_after(DEADLINE_S), capture_logs() as lines, pytest.raises(BaseExceptionGroup) as excinfo:
        await fail()
    assert excinfo.group_contains(StoreError, match="the disk is full")
    assert [line["detail"] for line in lines if line["event"] == "store_failed"] == ["the disk is full"]


async def provoke(house: RunningHouse) -> None:
    """Hand in a record that has to be stored; the answer does not matter."""
    author = hand_of(house.home).load_organization_identity(None, bytes.fromhex(house.ready.coalition))
    record = sign_owner_policy(author, ["*=live"], None)

    def submit() -> None:
        with contextlib.suppress(ComityError):
            house.client("operator").submit_record(record.to_bytes())

    await trio.to_thread.run_sync(submit, abandon_on_cancel=True)


@pytest.mark.slow
async def test_the_store_of_another_coalition_is_refused(place: Path) -> None:
    one = found(place / "one", SOLO)[NORTH]
    await begin(one)
    two = found(place / "two", SOLO)[NORTH]
    # The same home with another coalition file: its epoch 0 is another one. Stores keep coalitions apart.
    kept = read_coalition_file(one.coalition)
    other = read_coalition_file(two.coalition)
    assert kept.coalition != other.coalition
    write_coalition_file(one.coalition, other)
    with pytest.raises(ConfigError, match="no certificate"):
        await begin(one)


@pytest.mark.slow
async def test_the_store_is_given_back_however_a_node_ends(home: NodeDirectory) -> None:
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
async def test_an_empty_store_in_the_place_of_a_lost_one_makes_no_version_again(
    place: Path, *, made_anew: bool
) -> None:
    homes = found(place, (NORTH,))
    async with inhabited(homes) as houses:
        await equip(houses[NORTH])
        await make(houses[NORTH], await submit(houses[NORTH], step("plain/a")), b"first")
        (made,) = (await houses[NORTH].ask(lambda c: c.get_lineage("plain/a"), "reader"))["actuations"]
        assert made["generation"] == 1
    homes[NORTH].store.unlink()
    if made_anew:
        # By a process that ended before it had written anything.
        Store(homes[NORTH].store).close()
    async with inhabited(homes) as houses:
        await equip(houses[NORTH])
        await make(houses[NORTH], await submit(houses[NORTH], step("plain/a")), b"second")
        (made,) = (await houses[NORTH].ask(lambda c: c.get_lineage("plain/a"), "reader"))["actuations"]
        assert made["generation"] > 1


class EndedAtOnce(SystemdNotifier):
    """A service manager that ends a node as soon as it is ready."""

    def notify_ready(self, status: str) -> None:
        del status
        signal.raise_signal(signal.SIGTERM)


async def test_a_node_can_be_ended_as_soon_as_it_is_ready(place: Path) -> None:
    missed: list[int] = []
    before = signal.signal(signal.SIGTERM, lambda number, _: missed.append(number))
    try:
        async with street() as here:
            house = await here.start(found(place, SOLO)[NORTH], stop=None, readiness=EndedAtOnce())
            with trio.move_on_after(DEADLINE_S):
                await house.ended.wait()
            here.nursery.cancel_scope.cancel()
    finally:
        signal.signal(signal.SIGTERM, before)
    assert house.ended.is_set()
    assert missed == []


@pytest.mark.slow
async def test_a_node_goes_on_where_it_was(place: Path) -> None:
    """A restart keeps what was decided: intents, and the epoch that was adopted while it ran."""
    homes = found(place)
    async with street() as here:
        await restart_and_compare(here, homes)


async def restart_and_compare(here: Street, homes: dict[str, NodeDirectory]) -> None:
    houses = {member: await here.start(home) for member, home in homes.items()}
    north = houses[NORTH]
    for house in houses.values():
        await house.meets(4)
    await equip(north, classes=("agent",))
    form = step("pooled", outputs=[OutputSpec("pooled")], wait_s=DEADLINE_S)
    deferred = await north.ask(lambda client: client.submit_step(replace(form, wait_s=0.5)))
    intent, wait = deferred.intent, Wait(DEADLINE_S)
    while deferred.outcome == "held":
        await wait.let_run(deferred)
        deferred = await north.ask(lambda client: client.get_step(intent))
    permitted = await north.ask(
        lambda client: client.submit_step(replace(form, step="a", outputs=[OutputSpec("plain/a")]))
    )
    assert (deferred.outcome, permitted.outcome) == ("defer", "execute")
    await north.end()
    again = await here.start(homes[NORTH])
    await again.until(lambda status: status["reachable"] == 4)
    answer = await again.ask(lambda client: client.get_step(permitted.intent))
    assert (answer.outcome, answer.permit) == ("execute", permitted.permit)
    assert (await again.ask(lambda client: client.get_step(deferred.intent))).outcome in ("defer", "held")
    waiting = await again.ask(lambda client: client.list_waiting_intents(), "reader")
    assert [row["intent"] for row in waiting] == [deferred.intent]


@pytest.mark.parametrize("members", [SOLO, (NORTH, SOUTH)])
def test_a_node_that_begins_votes_after_it_has_caught_up(place: Path, members: tuple[str, ...]) -> None:
    house = read_node_directory(found(place, members)[NORTH])
    clock = ManualClock(int(time.time()))
    core = build_core(house, MemoryStore(), clock)
    clock.advance(3_600)
    assert core.voter.is_ready_to_vote(clock.now()) is (len(members) == 1)
    core.voter.mark_synced(SOUTH)
    assert core.voter.is_ready_to_vote(clock.now())
