"""Tests that a node whose store lost its newest records recovers its own records from other members."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
import trio

from comity import __version__
from comity.node.core.core import CoalitionCore
from comity.node.core.feed_cursors import build_feed_request
from comity.node.core.lost_records import (
    MARGIN_S,
    WINDOW_S,
    HistoryCursor,
    build_lost_records_request,
    collect_lost_records,
    determine_loss_start_time,
    save_recovery_progress,
)
from comity.node.core.peer_requests import handle_peer_request
from comity.node.core.service import PULL_EVERY_S, CoalitionService
from comity.node.derived_state.intent_status import get_intent_status
from comity.node.store.state_rows import RecordLossRow
from comity.node.views.node_state import build_node_status
from comity.protocol.exchange.frames import (
    FeedFrame,
    PageFrame,
    ProblemFrame,
    RecordsFrame,
    decode_request,
    decode_response,
    encode_frame,
)
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.kinds import KINDS
from core_steps import build_step_request, record_first_output, submit_and_wait
from memory_coalition import INSTITUTE, NORTH, SOUTH, START, YEAR, MemoryCoalition
from memory_network import MemoryNetwork
from memory_store import MemoryStore
from virtual_time_nodes import (
    InlineRunner,
    TrioClock,
    VirtualTimeNode,
    advance_time_until,
    create_standalone_core,
    run_virtual_nodes,
)

PEER = f"spiffe://{NORTH}/node/n1"
DECISIONS = ("permit", "refusal")


def create_backup(store: MemoryStore) -> MemoryStore:
    """A copy of all records, as another store."""
    copy = MemoryStore(sha256(b"a copy")[:16])
    for kind in KINDS:
        copy.put(store.find_by_kind(kind))
    return copy


def collect_decision_ids(store: Any) -> set[bytes]:
    return {record.id for kind in DECISIONS for record in store.find_by_kind(kind, member=NORTH)}


@pytest.mark.slow
@pytest.mark.parametrize("has_backup", [True, False], ids=["backup", "no-backup"])
async def test_restored_node_recovers_its_own_decisions(
    autojump_clock: trio.testing.MockClock, *, has_backup: bool
) -> None:
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes, trio.open_nursery() as nursery:
        await advance_time_until(
            lambda: all(len(node.service.get_connected_members()) == 3 for node in nodes.values())
        )
        north = nodes[NORTH]
        south = nodes[SOUTH]
        institute = nodes[INSTITUTE]
        await record_first_output(
            north,
            await submit_and_wait(north, coalition, build_step_request("plain/a")),
            b"before the backup",
        )
        autojump_clock.jump(3_600)
        backup = create_backup(north.store) if has_backup else MemoryStore(sha256(b"a new store")[:16])
        autojump_clock.jump(3_600)
        executed_step = await submit_and_wait(north, coalition, build_step_request("plain/b", run="run-2"))
        await record_first_output(north, executed_step, b"after it")
        refused = await submit_and_wait(north, coalition, build_step_request("forbidden/a", run="run-3"))
        waiting_step = await submit_and_wait(north, coalition, build_step_request("pooled", run="run-4"))
        await south.service.fetch_head(f"{NORTH}/plain/b", "")
        await advance_time_until(lambda: len(collect_decision_ids(north.store)) == 3)
        expected = collect_decision_ids(north.store)
        await advance_time_until(
            lambda: expected - collect_decision_ids(backup) <= collect_decision_ids(south.store)
        )
        await north.stop()

        # A node says so when it finds its store empty, or restored.
        backup.mark_as_copy(north.core.clock.now())
        north.store = backup
        restored_node = north.create_restarted_node()
        restored_node.transport.set_peers([south.peer, institute.peer])
        await nursery.start(restored_node.run)
        await advance_time_until(lambda: collect_decision_ids(restored_node.store) == expected)
        (head,) = restored_node.store.list_heads(f"{NORTH}/plain/b")
        assert south.store.list_heads(f"{NORTH}/plain/b") == [head]
        # They are history: nobody asks, starts or waits for them again.
        for response in (executed_step, refused, waiting_step):
            record = restored_node.core.record_set.get(bytes.fromhex(response.intent))
            assert get_intent_status(restored_node.core, record) is not None
            assert restored_node.core.requester.get_tracked_intent(record.id) is None
        await advance_time_until(
            lambda: all(
                build_lost_records_request(restored_node.core, node.peer.name) is None
                for node in (south, institute)
            )
        )
        nursery.cancel_scope.cancel()


def fetch_feed_records(north: CoalitionCore, south: CoalitionCore) -> list[bytes]:
    """Everything that north's node gets from south's."""
    records = list[bytes]()
    while (lost := build_lost_records_request(north, "peer")) is not None:
        response = decode_response(handle_peer_request(south, encode_frame(FeedFrame(lost=lost)), PEER))
        assert isinstance(response, RecordsFrame)
        records += response.records
        save_recovery_progress(north, "peer", lost, response.records)
    return records


def test_recovery_window_is_minimal_for_new_store_and_full_for_replacement() -> None:
    new = create_standalone_core(MemoryCoalition(), NORTH)
    replacement_core = create_standalone_core(MemoryCoalition(), NORTH)
    replacement_core.store.mark_as_copy(START)
    assert determine_loss_start_time(new) == START - MARGIN_S
    assert determine_loss_start_time(replacement_core) == START - YEAR - MARGIN_S


async def test_recovery_window_is_fixed_at_node_startup(
    autojump_clock: trio.testing.MockClock,
) -> None:
    node = VirtualTimeNode(MemoryCoalition()[NORTH], MemoryNetwork(Random(1)), TrioClock())
    async with trio.open_nursery() as nursery:
        await nursery.start(node.run)
        autojump_clock.jump(3_600)
        assert determine_loss_start_time(node.core) == START - MARGIN_S
        nursery.cancel_scope.cancel()


class SlowPeer:
    """Answers each request after a second, and holds no records."""

    def __init__(self) -> None:
        self.pages = 0

    def get_connected_peers(self) -> frozenset[str]:
        return frozenset({PEER})

    async def request(self, name: str, payload: bytes, *, timeout_s: float) -> bytes:
        with trio.move_on_after(1):
            await trio.sleep_forever()
        if decode_request(payload).lost is not None:
            return encode_frame(RecordsFrame())
        self.pages += 1
        return encode_frame(PageFrame(bytes(16), 0))


async def test_pulls_continue_during_record_recovery(
    autojump_clock: trio.testing.MockClock,
) -> None:
    south = create_standalone_core(MemoryCoalition(), SOUTH)
    peer = SlowPeer()
    south.store.save(RecordLossRow(south.coalition, south.store.incarnation, 0))
    service = CoalitionService(south, InlineRunner())
    service._transport = peer
    with trio.move_on_after(5 * PULL_EVERY_S):
        await service._sync_with_peer(PEER, trio.Event())
    assert peer.pages > 2


def test_paginated_recovery_returns_only_lost_records() -> None:
    coalition = MemoryCoalition()
    north = create_standalone_core(coalition, NORTH)
    south = create_standalone_core(coalition, SOUTH)
    # A hundred share each second, and between the two times lie several windows.
    times = [START - 300_000 + number % 2 * 299_000 for number in range(200)]
    own_intents = [
        coalition[NORTH].intent(f"plain/{number}", timestamp=at) for number, at in enumerate(times)
    ]
    old = coalition[NORTH].intent("plain/old", timestamp=START - 300_001)
    south.admit_records([*own_intents, old, coalition[INSTITUTE].intent("plain/of-others")])
    north.store.save(RecordLossRow(north.coalition, north.store.incarnation, START - 300_000))
    assert sorted(fetch_feed_records(north, south)) == sorted(record.to_bytes() for record in own_intents)
    assert fetch_feed_records(north, south) == []


def test_recovery_response_covers_one_day() -> None:
    """The store has no index by member, so it looks at all records of that time."""
    coalition = MemoryCoalition()
    south = create_standalone_core(coalition, SOUTH)
    record = coalition[NORTH].intent("plain/a", timestamp=START)
    south.admit_records([record])
    assert collect_lost_records(south, PEER, HistoryCursor(at=START + WINDOW_S)) == [record]
    assert collect_lost_records(south, PEER, HistoryCursor(at=START + WINDOW_S + 1)) == []


def test_recovery_moves_to_earlier_window_when_peer_repeats_records() -> None:
    coalition = MemoryCoalition()
    north = create_standalone_core(coalition, NORTH)
    since = RecordLossRow(north.coalition, north.store.incarnation, START - 3 * WINDOW_S)
    north.store.save(since)
    same = [coalition[NORTH].intent("plain/a").to_bytes()]
    times = list[int]()
    while (lost := build_lost_records_request(north, "peer")) is not None:
        times.append(lost.at)
        save_recovery_progress(north, "peer", lost, same)
    assert times[1:] == [START, START - WINDOW_S, START - 2 * WINDOW_S]


def test_request_for_lost_records_keeps_the_version_that_a_peer_reported() -> None:
    coalition = MemoryCoalition()
    north = create_standalone_core(coalition, NORTH)
    south = create_standalone_core(coalition, SOUTH)
    handle_peer_request(south, build_feed_request(north, "south"), PEER)
    handle_peer_request(south, encode_frame(FeedFrame(lost=HistoryCursor(at=1))), PEER)
    (member_status,) = (
        member
        for member in build_node_status(south, frozenset(), (), {})["members"]
        if member["member"] == NORTH
    )
    assert member_status["versions"] == [__version__]


def test_peer_with_expired_certificate_cannot_fetch_lost_records() -> None:
    request = encode_frame(FeedFrame(lost=HistoryCursor(at=1)))
    response = decode_response(
        handle_peer_request(create_standalone_core(MemoryCoalition(), SOUTH), request, PEER, only_feed=True)
    )
    assert response == ProblemFrame(code="certificate_ended")
