"""Creates real node directories and runs full nodes in the test process, connected by an in-memory network.

The nodes start through the same code as in production, and only the transport is replaced. The local API is the real
server on a real Unix socket. The clock is the system clock, except that it reports a start time one minute in the past,
so that the first vote doesn't have to wait.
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
from typing import Any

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
from memory_coalition import FOUR_MEMBERS, build_policy_body, build_taxonomy_body
from memory_network import MemoryNetwork, MemoryTransport
from node_barrier import settle_async, track_activity
from waiting import PollTimer

DEADLINE_S = 20.0
TEMP_PATH_CHARS_MAX = 16
DRAFTED = int(time.time()) - 120
"""The timestamp of the coalition drafts in tests. It precedes any current time that a test module captured at import,
however long the tests run.
"""


class BackdatedStartClock(SystemClock):
    """The system clock, except that it reports that the process started one minute earlier than it did."""

    @property
    def started(self) -> int:
        return super().started - 60


@contextmanager
def create_short_temp_dir() -> Generator[Path]:
    """Yield a temporary folder with a short path, because pytest's paths can be too long for a Unix socket."""
    default_dir = tempfile.gettempdir()
    parent_dir = default_dir if len(default_dir) <= TEMP_PATH_CHARS_MAX else "/tmp"  # noqa: S108  # `mkdtemp` creates a private folder there
    directory = Path(tempfile.mkdtemp(prefix="cy", dir=parent_dir))
    try:
        yield directory
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def fail_on_passphrase_prompt(key: Path) -> bytes:
    raise AssertionError(f"{key} is not encrypted")


def create_member(directory: Path, member: str, **changes: Any) -> NodeDirectory:
    """Create a node directory for a member that doesn't belong to a coalition yet."""
    home = NodeDirectory(directory / member.partition(".")[0])
    defaults = NodeDirectoryOptions(member=member, node="n1", listen="127.0.0.1:0", purpose="care")
    create_node_directory(
        home, NodeDirectoryOptions(**{**_to_field_dict(defaults), **changes}), fail_on_passphrase_prompt
    )
    return home


def _to_field_dict(options: NodeDirectoryOptions) -> dict[str, Any]:
    return {name: getattr(options, name) for name in NodeDirectoryOptions.__slots__}


def create_signing_context(home: NodeDirectory) -> SigningContext:
    return SigningContext(home, make_passphrase_reader(None))


def read_node_card(home: NodeDirectory) -> Card:
    return read_card(home.card)


def draft_test_coalition(
    node_dirs: Sequence[NodeDirectory],
    policy: Policy | None = None,
    taxonomy: Taxonomy | None = None,
    **options: Any,
) -> CoalitionFile:
    """Draft the first epoch of a coalition, signed only by the first member."""
    identity = create_signing_context(node_dirs[0]).load_organization_identity(None, None)
    return draft_genesis(
        "test coalition",
        [read_node_card(home) for home in node_dirs],
        taxonomy or build_taxonomy_body(),
        [NamedPolicy("main", policy or build_policy_body())],
        identity,
        DRAFTED,
        **options,
    )


def sign_coalition_file(file: CoalitionFile, home: NodeDirectory, now: int | None = None) -> CoalitionFile:
    identity = create_signing_context(home).load_organization_identity(None, file.coalition)
    return sign_draft(file, identity, read_node_card(home), int(time.time()) if now is None else now)


def join_coalition(file: CoalitionFile, home: NodeDirectory) -> None:
    require_joinable(file, read_node_card(home), int(time.time()))
    write_coalition_file(home.coalition, file)
    write_file(home.roots, format_roots(file.build_roots()).encode(), mode=WORLD_READABLE)


def create_coalition(
    directory: Path, members: Sequence[str] = FOUR_MEMBERS, **options: Any
) -> dict[str, NodeDirectory]:
    """Create a coalition that all `members` have signed and joined, and return their node directories by name."""
    node_dirs = {member: create_member(directory, member) for member in members}
    file = draft_test_coalition(list(node_dirs.values()), **options)
    for home in node_dirs.values():
        file = sign_coalition_file(file, home)
    for home in node_dirs.values():
        join_coalition(file, home)
    return node_dirs


class LocalTransport(MemoryTransport):
    """A node's transport on the in-memory network, with no listening addresses."""

    @property
    def addresses(self) -> tuple[str, ...]:
        return ()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        with track_activity("a message in transit", lambda: self._network.in_transit):
            await super().run(task_status=task_status)


@dataclass
class InProcessNode:
    """A handle to a full node that is running in the test process."""

    home: NodeDirectory
    ready: NodeReadyInfo
    stop: trio.Event
    stopped: trio.Event

    def create_client(self, role: Any = "bridge") -> NodeClient:
        return NodeClient.from_directory(self.home.path, role)

    async def call_api[T](self, call: Callable[[NodeClient], T], role: Any = "bridge") -> T:
        """Call `call` with an API client for `role` in a separate thread, so that the event loop keeps running."""
        client = self.create_client(role)
        return await trio.to_thread.run_sync(lambda: call(client))

    async def wait_for_status(self, condition: Callable[[Any], bool], role: Any = "reader") -> Any:
        """Poll the node's status until it satisfies `condition`, and return that status."""
        wait = PollTimer(DEADLINE_S)
        while not condition(status := await self.call_api(lambda client: client.get_status(), role)):
            await wait.pause_async(status)
        return status

    async def wait_for_members(self, members: int) -> Any:
        """Wait until the node reaches `members` members and, if it is able to vote, has started voting.

        A node reads the other members' records before it starts voting.
        """

        def is_ready(status: Any) -> bool:
            cannot_vote = members < status["quorum"] or status.get("log", {}).get("set_back")
            return status["reachable"] == members and (status["votes"] or cannot_vote)

        return await self.wait_for_status(is_ready)

    async def shut_down(self) -> None:
        self.stop.set()
        await self.stopped.wait()


@dataclass
class NodeGroup:
    """A trio nursery and an in-memory network in which test nodes run."""

    nursery: trio.Nursery
    network: MemoryNetwork = field(default_factory=lambda: MemoryNetwork(Random(1)))

    async def start(self, home: NodeDirectory, **options: Any) -> InProcessNode:
        """Start a node, which runs until it is stopped or the group's context exits."""
        node_contents = read_node_directory(home)
        stop = trio.Event()
        stopped_event = trio.Event()

        def create_transport(node_contents: NodeDirectoryContents, handler: RequestHandler) -> LocalTransport:
            key = SigningKey.from_seed(node_contents.transport_seed).public_key.value
            return LocalTransport(self.network, key, handler)

        async def run(*, task_status: trio.TaskStatus[NodeReadyInfo]) -> None:
            arguments: dict[str, Any] = {
                "clock": BackdatedStartClock(),
                "make_transport": create_transport,
                "stop": stop,
                **options,
            }
            try:
                await run_node(node_contents, ready=task_status.started, **arguments)
            finally:
                stopped_event.set()

        return InProcessNode(home, await self.nursery.start(run), stop, stopped_event)


@asynccontextmanager
async def open_node_group() -> AsyncGenerator[NodeGroup]:
    """Yield a group in which to start nodes, and stop all its nodes on exit."""
    async with trio.open_nursery() as nursery:
        yield NodeGroup(nursery)
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def run_connected_nodes(
    node_dirs: dict[str, NodeDirectory], *members: str
) -> AsyncGenerator[dict[str, InProcessNode]]:
    """Run the nodes of `members`, or of all members by default, and wait until they are connected and can vote."""
    async with open_node_group() as group:
        names = members or tuple(node_dirs)
        nodes = {member: await group.start(node_dirs[member]) for member in names}
        for node in nodes.values():
            await node.wait_for_members(len(names))
        await settle_async()
        yield nodes


def disable_gossip(home: NodeDirectory) -> None:
    """Turn off gossip in a node's settings. Call this before the node starts."""
    config = read_config(home.config)
    write_config(home.config, replace(config, gossip=False), replace=True)


def build_clean_environment(**more: str) -> dict[str, str]:
    """Return the environment for a subprocess, with `more` added.

    The only `COMITY_` variable that it inherits is the one that lets tests write filter lists.
    """
    inherited = {
        name: value
        for name, value in os.environ.items()
        if name == "COMITY_ALLOW_TEST_LISTS" or not name.startswith("COMITY_")
    }
    return inherited | more
