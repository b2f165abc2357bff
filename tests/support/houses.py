"""Whole nodes as people have them: homes with real files, run by the product's composition root.

Only the road is another one: nodes of one test meet in an in-memory network. The local API is the real server
on a real Unix socket, and the clock is the machine's, with a start that lies a minute back, so that the first
vote need not wait.
"""

from __future__ import annotations

import os
import shutil
import tempfile
import time
from collections.abc import AsyncGenerator, Callable, Generator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random
from typing import Any, TypeVar

import trio

from comity.attestation.authority.signing import SigningKey
from comity.attestation.bundles.roots import format_roots
from comity.gossip.transport import RequestHandler
from comity.node.client import NodeClient
from comity.node.clock import SystemClock
from comity.node.coalition.cards import Card, read_card
from comity.node.coalition.coalition_file import CoalitionFile, write_coalition_file
from comity.node.coalition.epoch_signing import draft_genesis, sign_draft
from comity.node.coalition.file_verification import require_joinable
from comity.node.coalition.governance_files import NamedPolicy
from comity.node.maintenance.new_node_directory import NodeDirectoryOptions, create_node_directory
from comity.node.node_dir.config import read_config, write_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import WORLD_READABLE, write_file
from comity.node.run import NodeDirectoryContents, NodeReadyInfo, read_node_directory, run_node
from comity.node.signing.context import SigningContext, make_passphrase_reader
from comity.protocol.bodies.governance import Policy, Taxonomy
from memory_network import MemoryNetwork, MemoryTransport
from waiting import Wait
from world import FOUR, policy_body, taxonomy_body

T = TypeVar("T")
DEADLINE_S = 20.0
SHORT_CHARS = 16
DRAFTED = int(time.time()) - 120
"""When tests draft: before the present that a test module took when it was read, however long the tests run."""


class EarlierClock(SystemClock):
    """The machine's clock, of a process that began a minute ago."""

    @property
    def started(self) -> int:
        return super().started - 60


@contextmanager
def short_folder() -> Generator[Path]:
    """A folder with a short name: the path of a Unix socket has little room, and pytest's are long."""
    usual = tempfile.gettempdir()
    short = usual if len(usual) <= SHORT_CHARS else "/tmp"  # noqa: S108  # `mkdtemp` makes a private folder there
    place = Path(tempfile.mkdtemp(prefix="cy", dir=short))
    try:
        yield place
    finally:
        shutil.rmtree(place, ignore_errors=True)


def no_passphrase(key: Path) -> bytes:
    raise AssertionError(f"{key} is not encrypted")


def make_member(place: Path, member: str, **changes: Any) -> NodeDirectory:
    """A home that belongs to no coalition yet."""
    home = NodeDirectory(place / member.partition(".")[0])
    wanted = NodeDirectoryOptions(member=member, node="n1", listen="127.0.0.1:0", purpose="care")
    create_node_directory(home, NodeDirectoryOptions(**{**_fields(wanted), **changes}), no_passphrase)
    return home


def _fields(wanted: NodeDirectoryOptions) -> dict[str, Any]:
    return {name: getattr(wanted, name) for name in NodeDirectoryOptions.__slots__}


def hand_of(home: NodeDirectory) -> SigningContext:
    return SigningContext(home, make_passphrase_reader(None))


def card_of(home: NodeDirectory) -> Card:
    return read_card(home.card)


def draft(
    homes: Sequence[NodeDirectory],
    policy: Policy | None = None,
    taxonomy: Taxonomy | None = None,
    **options: Any,
) -> CoalitionFile:
    """A genesis, signed by its first member alone."""
    author = hand_of(homes[0]).load_organization_identity(None, None)
    return draft_genesis(
        "test coalition",
        [card_of(home) for home in homes],
        taxonomy or taxonomy_body(),
        [NamedPolicy("main", policy or policy_body())],
        author,
        DRAFTED,
        **options,
    )


def sign(file: CoalitionFile, home: NodeDirectory, now: int | None = None) -> CoalitionFile:
    author = hand_of(home).load_organization_identity(None, file.coalition)
    return sign_draft(file, author, card_of(home), int(time.time()) if now is None else now)


def join(file: CoalitionFile, home: NodeDirectory) -> None:
    require_joinable(file, card_of(home), int(time.time()))
    write_coalition_file(home.coalition, file)
    write_file(home.roots, format_roots(file.build_roots()).encode(), mode=WORLD_READABLE)


def found(place: Path, members: Sequence[str] = FOUR, **options: Any) -> dict[str, NodeDirectory]:
    """The homes of a founded coalition."""
    homes = {member: make_member(place, member) for member in members}
    file = draft(list(homes.values()), **options)
    for home in homes.values():
        file = sign(file, home)
    for home in homes.values():
        join(file, home)
    return homes


class LocalTransport(MemoryTransport):
    """A node's end of the in-memory network, which listens nowhere."""

    @property
    def addresses(self) -> tuple[str, ...]:
        return ()


@dataclass
class RunningHouse:
    """One node that runs."""

    home: NodeDirectory
    ready: NodeReadyInfo
    stop: trio.Event
    ended: trio.Event

    def client(self, role: Any = "bridge") -> NodeClient:
        return NodeClient.from_directory(self.home.path, role)

    async def ask(self, call: Callable[[NodeClient], T], role: Any = "bridge") -> T:
        """Call the node's API as a program does, beside this thread."""
        client = self.client(role)
        return await trio.to_thread.run_sync(lambda: call(client))

    async def until(self, condition: Callable[[Any], bool], role: Any = "reader") -> Any:
        """Ask how the node is until that is as expected."""
        wait = Wait(DEADLINE_S)
        while not condition(said := await self.ask(lambda client: client.get_status(), role)):
            await wait.let_run(said)
        return said

    async def meets(self, members: int) -> Any:
        """Wait until the node reaches so many members, and votes if it can. It reads their records first."""

        def has_met(status: Any) -> bool:
            cannot_vote = members < status["quorum"] or status.get("log", {}).get("set_back")
            return status["reachable"] == members and (status["votes"] or cannot_vote)

        return await self.until(has_met)

    async def end(self) -> None:
        self.stop.set()
        await self.ended.wait()


@dataclass
class Street:
    """Where houses run."""

    nursery: trio.Nursery
    network: MemoryNetwork = field(default_factory=lambda: MemoryNetwork(Random(1)))

    async def start(self, home: NodeDirectory, **options: Any) -> RunningHouse:
        """Run a node until it is stopped, or the street is left."""
        house = read_node_directory(home)
        stop, ended = trio.Event(), trio.Event()

        def transport(house: NodeDirectoryContents, handler: RequestHandler) -> LocalTransport:
            key = SigningKey.from_seed(house.transport_seed).public_key.value
            return LocalTransport(self.network, key, handler)

        async def run(*, task_status: trio.TaskStatus[NodeReadyInfo]) -> None:
            arguments: dict[str, Any] = {
                "clock": EarlierClock(),
                "make_transport": transport,
                "stop": stop,
                **options,
            }
            try:
                await run_node(house, ready=task_status.started, **arguments)
            finally:
                ended.set()

        return RunningHouse(home, await self.nursery.start(run), stop, ended)


@asynccontextmanager
async def street() -> AsyncGenerator[Street]:
    """Houses run inside of it, and are stopped at its end."""
    async with trio.open_nursery() as nursery:
        yield Street(nursery)
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def inhabited(
    homes: dict[str, NodeDirectory], *members: str
) -> AsyncGenerator[dict[str, RunningHouse]]:
    """The nodes of some members, or of all, connected with each other and ready to vote."""
    async with street() as here:
        wanted = members or tuple(homes)
        houses = {member: await here.start(homes[member]) for member in wanted}
        for house in houses.values():
            await house.meets(len(wanted))
        yield houses


def without_gossip(home: NodeDirectory) -> None:
    """Set a node not to gossip, before it runs."""
    config = read_config(home.config)
    write_config(home.config, replace(config, gossip=False), replace=True)


def environment(**more: str) -> dict[str, str]:
    """The environment of a program that a test starts: nothing of the own settings."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("COMITY_")}
    return kept | more
