"""Tests state that a node stores and reloads: future epochs, conflicting versions of a slot, and vote rounds."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trio.testing

from comity.attestation.state_machines.record_set import FUTURE_EPOCHS_MAX
from comity.attestation.state_machines.requester import IntentFiled, SendVoteRequest
from comity.node.core.core import CoalitionCore
from comity.node.core.identity import NodeIdentity
from comity.node.core.outgoing import GovernanceChanged, OutgoingVoteRequest, ScheduledWakeup
from comity.node.core.peer_requests import handle_peer_request
from comity.node.store.queries import Store
from comity.node.store.rows import IntentRow
from comity.protocol.exchange.frames import (
    PageFrame,
    PeerResponse,
    VoteFrame,
    VoteRequestFrame,
    decode_response,
    encode_frame,
)
from comity.protocol.limits import START_MARGIN_S, VOTE_REQUEST_AHEAD_S
from comity.protocol.serialization.envelope import SignedRecord, decode_record
from core_callbacks import DENY_ALL
from lineage_scenarios import obtain_permit
from manual_clock import ManualClock
from memory_coalition import ENGINES, INSTITUTE, NORTH, START, MemoryCoalition
from memory_store import MemoryStore
from next_epochs import build_next_epoch
from virtual_time_nodes import advance_time_until, run_virtual_nodes

BEGINS = START + 60


@pytest.fixture(params=["memory", "sqlite"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    new_store: Store = MemoryStore() if request.param == "memory" else Store(tmp_path / "store.sqlite3")
    yield new_store
    new_store.close()


def create_core(
    coalition: MemoryCoalition,
    name: str,
    store: Store,
    clock: ManualClock,
    epochs: tuple[SignedRecord, ...] = (),
) -> CoalitionCore:
    identity = NodeIdentity(name, f"spiffe://{name}/node/n1", coalition[name].node)
    core = CoalitionCore(identity, store, clock, ENGINES, epochs or (coalition.genesis,), callbacks=DENY_ALL)
    core.admit_records(coalition.common)
    return core


def list_wakeups(core: CoalitionCore) -> list[float]:
    return [item.at for item in core.drain_outbox() if isinstance(item, ScheduledWakeup)]


def send_request(core: CoalitionCore, request: bytes) -> PeerResponse:
    data = handle_peer_request(core, request)
    assert isinstance(data, bytes)
    return decode_response(data)


# Epochs


def test_future_epoch_is_stored_and_activated_on_schedule(store: Store) -> None:
    coalition = MemoryCoalition()
    clock = ManualClock(START)
    core = create_core(coalition, NORTH, store, clock)
    next_epoch = build_next_epoch(coalition, BEGINS)
    core.drain_outbox()
    assert core.accept_epoch(next_epoch)
    assert not core.accept_epoch(next_epoch)
    assert core.record_set.epoch.number == 0
    assert [r.id for r in store.find_by_kind("epoch")] == [next_epoch.id]
    assert list_wakeups(core) == [BEGINS - VOTE_REQUEST_AHEAD_S]
    clock.set_now(BEGINS - VOTE_REQUEST_AHEAD_S - 1)
    core.process_timers()
    assert core.record_set.epoch.number == 0
    clock.set_now(BEGINS - VOTE_REQUEST_AHEAD_S)
    core.drain_outbox()
    core.process_timers()
    assert core.record_set.epoch.id == next_epoch.id
    assert any(isinstance(item, GovernanceChanged) for item in core.drain_outbox())


def test_future_epoch_is_still_scheduled_after_restart(store: Store) -> None:
    coalition = MemoryCoalition()
    create_core(coalition, NORTH, store, ManualClock(START)).accept_epoch(build_next_epoch(coalition, BEGINS))
    clock = ManualClock(START + 10)
    restarted_core = create_core(
        coalition, NORTH, store, clock, (coalition.genesis, *store.find_by_kind("epoch"))
    )
    assert restarted_core.record_set.epoch.number == 0
    assert list_wakeups(restarted_core) == [BEGINS - VOTE_REQUEST_AHEAD_S]
    clock.set_now(BEGINS)
    restarted_core.process_timers()
    assert restarted_core.record_set.epoch.number == 1
    late_core = create_core(
        coalition, NORTH, store, ManualClock(BEGINS), (coalition.genesis, *store.find_by_kind("epoch"))
    )
    assert late_core.record_set.epoch.number == 1


def test_epochs_beyond_pending_limit_are_adopted_once_earlier_ones_begin() -> None:
    coalition = MemoryCoalition()
    clock = ManualClock(START)
    core = create_core(coalition, NORTH, MemoryStore(), clock)
    last = coalition.genesis
    for number in range(FUTURE_EPOCHS_MAX + 1):
        last = build_next_epoch(coalition, BEGINS + number, after=last)
        core.receive_epoch_or_draft(last)
        core.drain_outbox()
    assert core.record_set.newest_epoch.number == FUTURE_EPOCHS_MAX
    clock.set_now(BEGINS)
    core.process_timers()
    core.drain_outbox()
    assert core.record_set.newest_epoch.id == last.id


def test_future_epoch_is_included_in_feed(store: Store) -> None:
    """Whoever pulls learns of it before it begins."""
    from comity.protocol.exchange.frames import FeedFrame

    coalition = MemoryCoalition()
    core = create_core(coalition, NORTH, store, ManualClock(START))
    next_epoch = build_next_epoch(coalition, BEGINS)
    core.accept_epoch(next_epoch)
    page = send_request(core, encode_frame(FeedFrame()))
    assert isinstance(page, PageFrame)
    assert [decode_record(data).id for data in page.epochs] == [next_epoch.id]


@pytest.mark.slow
@pytest.mark.usefixtures("gossip")
async def test_nodes_activate_future_epoch_automatically(
    autojump_clock: trio.testing.MockClock,
) -> None:
    coalition = MemoryCoalition()
    next_epoch = build_next_epoch(coalition, BEGINS)
    async with run_virtual_nodes(coalition) as nodes:
        await advance_time_until(
            lambda: all(len(node.service.get_connected_members()) == 3 for node in nodes.values())
        )
        north = nodes[NORTH]
        await north.service.call(lambda: north.core.accept_epoch(next_epoch))
        record_sets = [node.core.record_set for node in nodes.values()]
        await advance_time_until(
            lambda: all(record_set.has_epoch(next_epoch.id) for record_set in record_sets)
        )
        assert trio.current_time() < BEGINS - START - VOTE_REQUEST_AHEAD_S
        assert {record_set.epoch.number for record_set in record_sets} == {0}
        await advance_time_until(lambda: all(record_set.epoch.number == 1 for record_set in record_sets))
        assert trio.current_time() >= BEGINS - START - VOTE_REQUEST_AHEAD_S
        assert trio.current_time() < BEGINS - START


# Slots


def create_conflicting_versions(coalition: MemoryCoalition) -> tuple[SignedRecord, SignedRecord]:
    institute = coalition[INSTITUTE]
    first, second = (
        institute.record_materialization(obtain_permit(coalition, institute.intent("plain/own", run=run)))
        for run in ("one", "two")
    )
    return first, second


def list_conflicting_ids(core: CoalitionCore, version: SignedRecord) -> list[bytes]:
    return [
        conflict.id for conflict in core.record_set.find_conflicting_versions(core.record_set.get(version.id))
    ]


def list_lineage_records(coalition: MemoryCoalition) -> list[SignedRecord]:
    record_set = coalition[INSTITUTE].record_set
    return [r.record for i in tuple(record_set._execution) if (r := record_set.get(i)) is not None]


@pytest.mark.slow
def test_slot_conflict_is_detected_after_restart(store: Store) -> None:
    """A writer that contradicts itself is not forgiven for a voter's restart."""
    coalition = MemoryCoalition()
    first, second = create_conflicting_versions(coalition)
    create_core(coalition, NORTH, store, ManualClock(START)).admit_records(list_lineage_records(coalition))
    restarted_core = create_core(coalition, NORTH, store, ManualClock(START + 60, started=START))
    assert list_conflicting_ids(restarted_core, first) == [second.id]
    head = store.list_heads(f"{INSTITUTE}/plain/own")[0].actuation
    assert head in {first.id, second.id}


@pytest.mark.slow
def test_slot_conflict_from_vote_request_is_detected_after_restart(store: Store) -> None:
    coalition = MemoryCoalition()
    institute = coalition[INSTITUTE]
    first, second = create_conflicting_versions(coalition)
    core = create_core(coalition, NORTH, store, ManualClock(START, started=START - 60))
    for number, version in enumerate((first, second)):
        intent = institute.intent("plain/x", inputs=(version.id,), run=f"x-{number}")
        effects = institute.requester.handle(START, IntentFiled(intent))
        (sent,) = [effect for effect in effects if isinstance(effect, SendVoteRequest)]
        frame = VoteRequestFrame(ask=sent.ask.to_bytes(), records=tuple(r.to_bytes() for r in sent.attached))
        assert isinstance(send_request(core, encode_frame(frame)), VoteFrame)
    restarted_core = create_core(coalition, NORTH, store, ManualClock(START + 60, started=START))
    assert list_conflicting_ids(restarted_core, second) == [first.id]


def test_evicted_slots_are_reloaded_from_store(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    from comity.attestation.state_machines import record_set as module

    monkeypatch.setattr(module, "CACHED_SLOTS_MAX", 1)
    coalition = MemoryCoalition()
    first, second = create_conflicting_versions(coalition)
    institute = coalition[INSTITUTE]
    institute.record_materialization(obtain_permit(coalition, institute.intent("plain/another")))
    core = create_core(coalition, NORTH, store, ManualClock(START))
    core.admit_records(list_lineage_records(coalition))
    assert list_conflicting_ids(core, first) == [second.id]
    assert len(core.record_set._slots) == 1


def test_slot_conflicts_are_capped_to_lowest_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    from comity.attestation.state_machines import record_set as module

    monkeypatch.setattr(module, "SLOT_RIVALS_MAX", 3)
    coalition = MemoryCoalition()
    institute = coalition[INSTITUTE]
    versions = sorted(
        institute.record_materialization(
            obtain_permit(coalition, institute.intent("plain/own", run=str(n)))
        ).id
        for n in range(6)
    )
    last = institute.record_set.get(versions[-1])
    assert last is not None
    assert [conflict.id for conflict in institute.record_set.find_conflicting_versions(last)] == versions[:3]


# Runs


@pytest.mark.parametrize("source", ["ask", "own", "record"])
def test_first_run_under_ticket_is_remembered_after_restart(store: Store, source: str) -> None:
    """However its intent came: with another member's ask, by this node itself, or as a record."""
    coalition = MemoryCoalition()
    institute = coalition[INSTITUTE]
    institute.credential("operator/a")
    coalition.distribute_records(institute.credentials["operator/a"][1])
    ticket = institute.ticket("operator/a", ["plain/**"], run="")
    intent = institute.intent("plain/x", who="operator/a", run="run-1", ticket=ticket)
    name = INSTITUTE if source == "own" else NORTH
    core = create_core(coalition, name, store, ManualClock(START, started=START - 60))
    core.admit_records([institute.credentials["operator/a"][1]])
    if source == "own":
        core.submit_intent(intent, (ticket,))
    elif source == "record":
        core.admit_records([ticket, intent])
    else:
        (sent,) = [
            effect
            for effect in institute.requester.handle(START, IntentFiled(intent, (ticket,)))
            if isinstance(effect, SendVoteRequest)
        ]
        frame = VoteRequestFrame(ask=sent.ask.to_bytes(), records=tuple(r.to_bytes() for r in sent.attached))
        assert isinstance(send_request(core, encode_frame(frame)), VoteFrame)
    restarted_core = create_core(coalition, name, store, ManualClock(START + 60, started=START))
    second = institute.intent("plain/y", who="operator/a", run="run-2", ticket=ticket)
    restarted_core.admit_records([institute.credentials["operator/a"][1], ticket, second])
    stored_records = [restarted_core.record_set.get(record.id) for record in (second, ticket)]
    assert stored_records[0] is not None
    assert stored_records[1] is not None
    assert [
        r.id for r in restarted_core.record_set.find_ticket_reuses(stored_records[0], [stored_records[1]])
    ] == [intent.id]
    assert restarted_core.record_set.launches.find_first_run(INSTITUTE, ticket.id) == "run-1"


# Rounds


def test_vote_round_is_not_reused_after_restart(store: Store) -> None:
    """Also where the clock was set back meanwhile, so that the process seems to have begun earlier."""
    coalition = MemoryCoalition()
    intent = coalition[NORTH].intent("plain/a")
    core = create_core(coalition, NORTH, store, ManualClock(START, started=START - 60))
    store.save_intent(IntentRow(intent.id, "run-1", "step", b"d", "asking", b"", START))
    core.submit_intent(intent, ())
    (first,) = list_vote_requests(core)
    restarted_core = create_core(coalition, NORTH, store, ManualClock(START - 1, started=START - 100))
    restarted_core.resume_intents()
    restarted_core.process_timers()
    (second,) = list_vote_requests(restarted_core)
    t = [restarted_core.record_set.get(vote_request.id).body.t for vote_request in (first, second)]
    assert t[0] < t[1]
    rounds = [
        (r.body.intent, r.body.t)
        for r in restarted_core.record_set.list_by_subject(intent.id)
        if r.header.kind == "ask"
    ]
    assert len(rounds) == len(set(rounds)) == 2


def test_second_vote_request_for_stored_round_is_not_sent(store: Store) -> None:
    coalition = MemoryCoalition()
    north = coalition[NORTH]
    intent = north.intent("plain/a")
    clock = ManualClock(START, started=START - 60)
    core = create_core(coalition, NORTH, store, clock)
    (sent,) = [
        e for e in north.requester.handle(START, IntentFiled(intent)) if isinstance(e, SendVoteRequest)
    ]
    other = _create_other_vote_request(north, sent.ask)
    assert store.put_vote_request_once(intent.id, START, other).id == other.id
    core.submit_intent(intent, ())
    assert list_vote_requests(core) == []
    tracked = core.requester.get_tracked_intent(intent.id)
    assert tracked is not None
    assert tracked.ask is not None
    assert store.find_existing_ids([tracked.ask.id]) == frozenset()
    clock.advance(START_MARGIN_S + 1)
    core.process_timers()
    assert tracked.status == "held"
    clock.advance(60)
    core.process_timers()
    (new_request,) = list_vote_requests(core)
    assert core.record_set.get(new_request.id).body.t > START


def list_vote_requests(core: CoalitionCore) -> list[SignedRecord]:
    return [item.vote_request for item in core.drain_outbox() if isinstance(item, OutgoingVoteRequest)]


def _create_other_vote_request(north: Any, vote_request: SignedRecord) -> SignedRecord:
    import msgspec

    from comity.attestation.authority.authoring import NO_SALT
    from comity.protocol.serialization.body_decoding import decode_body

    body: Any = decode_body(vote_request)
    record: SignedRecord = north.node.create_record(
        "ask",
        msgspec.structs.replace(body, relied=(), salt=NO_SALT),
        START,
        subject=vote_request.header.subject,
    )
    return record
