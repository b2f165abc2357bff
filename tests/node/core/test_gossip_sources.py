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
    names: list[str], about: bytes, count: int, turn: int, random: Any
) -> None:
    names = names[:count]
    asked = choose_fallback_nodes("own", about, names, turn)
    assert len(asked) == min(FALLBACK_NODES_MAX, len(names))
    assert set(asked) <= set(names)
    random.shuffle(names)
    assert choose_fallback_nodes("own", about, frozenset(names), turn) == asked


@pytest.mark.slow
@given(NAMES, st.binary(max_size=64))
def test_each_attempt_picks_new_sources_while_any_remain(names: list[str], about: bytes) -> None:
    asked = [name for turn in range(4) for name in choose_fallback_nodes("own", about, names, turn)]
    assert len(set(asked)) == len(asked) == len(names)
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
    asked: Counter[str] = Counter()
    together: Counter[frozenset[str]] = Counter()
    for own in names:
        for number in range(40):
            chosen = choose_fallback_nodes(own, b"%d %d" % (seed, number), names)
            asked.update(chosen)
            together[frozenset(chosen)] += 1
    share = len(names) * 40 * FALLBACK_NODES_MAX / len(names)
    assert all(share / 2 < asked[name] < share * 2 for name in names)
    assert max(together.values()) < share / 4


class Asking:
    """A node that is asked for nothing, and asks others in vain."""

    def __init__(self, own: str, connected: frozenset[str]) -> None:
        self.core = SimpleNamespace(identity=SimpleNamespace(node=own), coalition=bytes(32))
        self.on_announcement: object = None
        self.asked: list[tuple[float, list[str]]] = []
        self._connected = connected

    def get_connected_nodes(self) -> frozenset[str]:
        return self._connected

    async def fetch_records(self, ids: tuple[bytes, ...], nodes: list[str]) -> bool:
        await trio.lowlevel.checkpoint()
        assert ids
        self.asked.append((trio.current_time(), nodes))
        return False


class Deaf:
    def publish(self, payload: bytes) -> None: ...

    def subscribe_to_messages(self) -> trio.MemoryReceiveChannel[GossipMessage]:
        return trio.open_memory_channel[GossipMessage](0)[1]


async def asked_by(own: str, record: bytes, connected: frozenset[str]) -> list[tuple[float, list[str]]]:
    service = Asking(own, connected)
    await GossipTask(cast("Any", service), Deaf())._fetch_records(AUTHOR, (record,))
    return service.asked


@pytest.fixture
def connected() -> frozenset[str]:
    return frozenset(f"spiffe://member-{number}.example/node/n1" for number in range(12))


async def test_fallback_sources_differ_by_node_record_and_attempt(
    autojump_clock: trio.testing.MockClock, connected: frozenset[str]
) -> None:
    whole = [await asked_by(own, sha256(record), connected) for own in ("a", "b") for record in (b"x", b"y")]
    for asked in whole:
        (first_at, first), (second_at, second) = asked
        assert second_at - first_at == pytest.approx(RETRY_DELAY_S)
        assert len({*first, *second}) == 2 * FALLBACK_NODES_MAX
    assert len({tuple(asked[0][1]) for asked in whole}) == len(whole)


async def test_connected_author_is_only_source_and_is_queried_once(
    autojump_clock: trio.testing.MockClock, connected: frozenset[str]
) -> None:
    ((_, nodes),) = await asked_by("a", sha256(b"x"), connected | {AUTHOR})
    assert nodes == [AUTHOR]


@pytest.mark.parametrize("helpful", [0, 2])
async def test_empty_response_does_not_stop_head_fetch_from_other_sources(
    monkeypatch: pytest.MonkeyPatch,
    autojump_clock: trio.testing.MockClock,
    connected: frozenset[str],
    helpful: int,
) -> None:
    head = ("author.example/made", "")
    asked: list[str] = []
    chosen = choose_fallback_nodes("a", b"author.example/made ", connected)

    class Heads(Asking):
        async def call(self, work: Callable[[], object]) -> object:
            await trio.lowlevel.checkpoint()
            return work()

        async def fetch_head_from_nodes(self, asset: str, partition: str, nodes: list[str]) -> None:
            await trio.lowlevel.checkpoint()
            assert (asset, partition) == head
            asked.extend(nodes)

    def lacks(*_: object) -> SimpleNamespace:
        return SimpleNamespace(records=(), heads=() if chosen[helpful] in asked else (head,))

    monkeypatch.setattr(gossip_task, "find_missing_records", lacks)
    await GossipTask(cast("Any", Heads("a", connected)), Deaf())._pull_announced_records(AUTHOR, b"")
    assert asked == chosen[: helpful + 1]
