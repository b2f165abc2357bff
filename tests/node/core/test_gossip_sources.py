"""Tests which nodes are queried for records announced by gossip when the author is unreachable.

A small group of nodes must not be able to starve the others.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
import trio.testing
from hypothesis import given, settings
from hypothesis import strategies as st

from comity.gossip.gossip import GossipMessage
from comity.node.core import gossip_task
from comity.node.core.gossip_task import FALLBACK_NODES_MAX, RETRY_DELAY_S, GossipTask, choose_fallback_nodes
from comity.protocol.serialization.identifiers import sha256

NAMES = st.integers().map(lambda seed: [f"spiffe://m{number}.example/node/{seed}" for number in range(12)])
AUTHOR = "spiffe://author.example/node/n1"


@pytest.mark.slow
@given(NAMES, st.binary(max_size=64), st.integers(0, 14), st.integers(0, 3), st.randoms())
def test_fallback_sources_are_deterministic(
    names: list[str], about: bytes, count: int, attempt: int, rng: Any
) -> None:
    names = names[:count]
    queried_nodes = choose_fallback_nodes("own", about, names, attempt)
    assert len(queried_nodes) == min(FALLBACK_NODES_MAX, len(names))
    assert set(queried_nodes) <= set(names)
    rng.shuffle(names)
    assert choose_fallback_nodes("own", about, frozenset(names), attempt) == queried_nodes


@pytest.mark.slow
@given(NAMES, st.binary(max_size=64))
def test_each_attempt_picks_new_sources_while_any_remain(names: list[str], about: bytes) -> None:
    queried_nodes = [
        name for attempt in range(4) for name in choose_fallback_nodes("own", about, names, attempt)
    ]
    assert len(set(queried_nodes)) == len(queried_nodes) == len(names)
    assert (
        len(
            {
                *choose_fallback_nodes("own", about, names[:4], 0),
                *choose_fallback_nodes("own", about, names[:4], 1),
            }
        )
        == 4
    )


@pytest.mark.slow
@settings(max_examples=20)
@given(NAMES, st.integers())
def test_fallback_requests_are_spread_evenly_across_nodes(names: list[str], seed: int) -> None:
    """By each of the others, for many things: so three of a dozen are all that is asked once in 220 times."""
    request_counts: Counter[str] = Counter()
    group_counts: Counter[frozenset[str]] = Counter()
    for own_name in names:
        for number in range(40):
            chosen = choose_fallback_nodes(own_name, b"%d %d" % (seed, number), names)
            request_counts.update(chosen)
            group_counts[frozenset(chosen)] += 1
    share = len(names) * 40 * FALLBACK_NODES_MAX / len(names)
    assert all(share / 2 < request_counts[name] < share * 2 for name in names)
    assert max(group_counts.values()) < share / 4


class FakeService:
    """A node that is asked for nothing, and asks others in vain."""

    def __init__(self, own_name: str, connected: frozenset[str]) -> None:
        self.core = SimpleNamespace(identity=SimpleNamespace(node=own_name), coalition=bytes(32))
        self.on_announcement: object = None
        self.requests: list[tuple[float, list[str]]] = []
        self._connected = connected

    def get_connected_nodes(self) -> frozenset[str]:
        return self._connected

    async def fetch_records(self, ids: tuple[bytes, ...], nodes: list[str]) -> bool:
        await trio.lowlevel.checkpoint()
        assert ids
        self.requests.append((trio.current_time(), nodes))
        return False


class SilentGossip:
    def publish(self, payload: bytes) -> None: ...

    def subscribe_to_messages(self) -> trio.MemoryReceiveChannel[GossipMessage]:
        return trio.open_memory_channel[GossipMessage](0)[1]


async def list_fetch_requests(
    own_name: str, record: bytes, connected: frozenset[str]
) -> list[tuple[float, list[str]]]:
    service = FakeService(own_name, connected)
    await GossipTask(cast("Any", service), SilentGossip())._fetch_records(AUTHOR, (record,))
    return service.requests


@pytest.fixture
def connected() -> frozenset[str]:
    return frozenset(f"spiffe://member-{number}.example/node/n1" for number in range(12))


async def test_fallback_sources_differ_by_node_record_and_attempt(
    autojump_clock: trio.testing.MockClock, connected: frozenset[str]
) -> None:
    all_requests = [
        await list_fetch_requests(own_name, sha256(record), connected)
        for own_name in ("a", "b")
        for record in (b"x", b"y")
    ]
    for requests in all_requests:
        (first_at, first), (second_at, second) = requests
        assert second_at - first_at == pytest.approx(RETRY_DELAY_S)
        assert len({*first, *second}) == 2 * FALLBACK_NODES_MAX
    assert len({tuple(requests[0][1]) for requests in all_requests}) == len(all_requests)


async def test_connected_author_is_only_source_and_is_queried_once(
    autojump_clock: trio.testing.MockClock, connected: frozenset[str]
) -> None:
    ((_, nodes),) = await list_fetch_requests("a", sha256(b"x"), connected | {AUTHOR})
    assert nodes == [AUTHOR]


@pytest.mark.parametrize("helpful_index", [0, 2])
async def test_empty_response_does_not_stop_head_fetch_from_other_sources(
    monkeypatch: pytest.MonkeyPatch,
    autojump_clock: trio.testing.MockClock,
    connected: frozenset[str],
    helpful_index: int,
) -> None:
    head = ("author.example/made", "")
    queried_nodes: list[str] = []
    chosen = choose_fallback_nodes("a", b"author.example/made ", connected)

    class FakeHeadService(FakeService):
        async def call(self, work: Callable[[], object]) -> object:
            await trio.lowlevel.checkpoint()
            return work()

        async def fetch_head_from_nodes(self, asset: str, partition: str, nodes: list[str]) -> None:
            await trio.lowlevel.checkpoint()
            assert (asset, partition) == head
            queried_nodes.extend(nodes)

    def get_missing(*_: object) -> SimpleNamespace:
        return SimpleNamespace(records=(), heads=() if chosen[helpful_index] in queried_nodes else (head,))

    monkeypatch.setattr(gossip_task, "find_missing_records", get_missing)
    await GossipTask(cast("Any", FakeHeadService("a", connected)), SilentGossip())._pull_announced_records(
        AUTHOR, b""
    )
    assert queried_nodes == chosen[: helpful_index + 1]
