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
    made: Store = MemoryStore() if request.param == "memory" else Store(tmp_path / "store.sqlite3")
    yield made
    made.close()


def core_of(
    world: MemoryCoalition, name: str, store: Store, clock: ManualClock, epochs: tuple[SignedRecord, ...] = ()
) -> CoalitionCore:
    identity = NodeIdentity(name, f"spiffe://{name}/node/n1", world[name].node)
    core = CoalitionCore(identity, store, clock, ENGINES, epochs or (world.genesis,), callbacks=DENY_ALL)
    core.admit_records(world.common)
    return core


def wakes(core: CoalitionCore) -> list[float]:
    return [item.at for item in core.drain_outbox() if isinstance(item, ScheduledWakeup)]


def answered(core: CoalitionCore, request: bytes) -> PeerResponse:
    data = handle_peer_request(core, request)
    assert isinstance(data, bytes)
    return decode_response(data)


# Epochs


def test_future_epoch_is_stored_and_activated_on_schedule(store: Store) -> None:
    world = MemoryCoalition()
    clock = ManualClock(START)
    core = core_of(world, NORTH, store, clock)
    coming = build_next_epoch(world, BEGINS)
    core.drain_outbox()
    assert core.accept_epoch(coming)
    assert not core.accept_epoch(coming)
    assert core.record_set.epoch.number == 0
    assert [r.id for r in store.find_by_kind("epoch")] == [coming.id]
    assert wakes(core) == [BEGINS - VOTE_REQUEST_AHEAD_S]
    clock.set_now(BEGINS - VOTE_REQUEST_AHEAD_S - 1)
    core.process_timers()
    assert core.record_set.epoch.number == 0
    clock.set_now(BEGINS - VOTE_REQUEST_AHEAD_S)
    core.drain_outbox()
    core.process_timers()
    assert core.record_set.epoch.id == coming.id
    assert any(isinstance(item, GovernanceChanged) for item in core.drain_outbox())


def test_future_epoch_is_still_scheduled_after_restart(store: Store) -> None:
    world = MemoryCoalition()
    core_of(world, NORTH, store, ManualClock(START)).accept_epoch(build_next_epoch(world, BEGINS))
    clock = ManualClock(START + 10)
    again = core_of(world, NORTH, store, clock, (world.genesis, *store.find_by_kind("epoch")))
    assert again.record_set.epoch.number == 0
    assert wakes(again) == [BEGINS - VOTE_REQUEST_AHEAD_S]
    clock.set_now(BEGINS)
    again.process_timers()
    assert again.record_set.epoch.number == 1
    late = core_of(world, NORTH, store, ManualClock(BEGINS), (world.genesis, *store.find_by_kind("epoch")))
    assert late.record_set.epoch.number == 1


def test_epochs_beyond_pending_limit_are_adopted_once_earlier_ones_begin() -> None:
    world = MemoryCoalition()
    clock = ManualClock(START)
    core = core_of(world, NORTH, MemoryStore(), clock)
    last = world.genesis
    for number in range(FUTURE_EPOCHS_MAX + 1):
        last = build_next_epoch(world, BEGINS + number, after=last)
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

    world = MemoryCoalition()
    core = core_of(world, NORTH, store, ManualClock(START))
    coming = build_next_epoch(world, BEGINS)
    core.accept_epoch(coming)
    page = answered(core, encode_frame(FeedFrame()))
    assert isinstance(page, PageFrame)
    assert [decode_record(data).id for data in page.epochs] == [coming.id]


@pytest.mark.slow
@pytest.mark.usefixtures("gossip")
async def test_nodes_activate_future_epoch_automatically(
    autojump_clock: trio.testing.MockClock,
) -> None:
    world = MemoryCoalition()
    coming = build_next_epoch(world, BEGINS)
    async with run_virtual_nodes(world) as nodes:
        await advance_time_until(
            lambda: all(len(node.service.get_connected_members()) == 3 for node in nodes.values())
        )
        north = nodes[NORTH]
        await north.service.call(lambda: north.core.accept_epoch(coming))
        every = [node.core.record_set for node in nodes.values()]
        await advance_time_until(lambda: all(held.has_epoch(coming.id) for held in every))
        assert trio.current_time() < BEGINS - START - VOTE_REQUEST_AHEAD_S
        assert {held.epoch.number for held in every} == {0}
        await advance_time_until(lambda: all(held.epoch.number == 1 for held in every))
        assert trio.current_time() >= BEGINS - START - VOTE_REQUEST_AHEAD_S
        assert trio.current_time() < BEGINS - START


# Slots


def twins(world: MemoryCoalition) -> tuple[SignedRecord, SignedRecord]:
    institute = world[INSTITUTE]
    one, two = (
        institute.record_materialization(obtain_permit(world, institute.intent("plain/own", run=run)))
        for run in ("one", "two")
    )
    return one, two


def rivals(core: CoalitionCore, version: SignedRecord) -> list[bytes]:
    return [rival.id for rival in core.record_set.find_conflicting_versions(core.record_set.get(version.id))]


def lineage(world: MemoryCoalition) -> list[SignedRecord]:
    holdings = world[INSTITUTE].holdings
    return [r.record for i in tuple(holdings._execution) if (r := holdings.get(i)) is not None]


@pytest.mark.slow
def test_slot_conflict_is_detected_after_restart(store: Store) -> None:
    """A writer that contradicts itself is not forgiven for a voter's restart."""
    world = MemoryCoalition()
    one, two = twins(world)
    core_of(world, NORTH, store, ManualClock(START)).admit_records(lineage(world))
    again = core_of(world, NORTH, store, ManualClock(START + 60, started=START))
    assert rivals(again, one) == [two.id]
    head = store.list_heads(f"{INSTITUTE}/plain/own")[0].actuation
    assert head in {one.id, two.id}


@pytest.mark.slow
def test_slot_conflict_from_vote_request_is_detected_after_restart(store: Store) -> None:
    world = MemoryCoalition()
    institute = world[INSTITUTE]
    one, two = twins(world)
    core = core_of(world, NORTH, store, ManualClock(START, started=START - 60))
    for number, made in enumerate((one, two)):
        intent = institute.intent("plain/x", inputs=(made.id,), run=f"x-{number}")
        effects = institute.requester.handle(START, IntentFiled(intent))
        (sent,) = [effect for effect in effects if isinstance(effect, SendVoteRequest)]
        frame = VoteRequestFrame(ask=sent.ask.to_bytes(), records=tuple(r.to_bytes() for r in sent.attached))
        assert isinstance(answered(core, encode_frame(frame)), VoteFrame)
    again = core_of(world, NORTH, store, ManualClock(START + 60, started=START))
    assert rivals(again, two) == [one.id]


def test_evicted_slots_are_reloaded_from_store(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    from comity.attestation.state_machines import record_set as module

    monkeypatch.setattr(module, "CACHED_SLOTS_MAX", 1)
    world = MemoryCoalition()
    one, two = twins(world)
    institute = world[INSTITUTE]
    institute.record_materialization(obtain_permit(world, institute.intent("plain/another")))
    core = core_of(world, NORTH, store, ManualClock(START))
    core.admit_records(lineage(world))
    assert rivals(core, one) == [two.id]
    assert len(core.record_set._slots) == 1


def test_slot_conflicts_are_capped_to_lowest_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    from comity.attestation.state_machines import record_set as module

    monkeypatch.setattr(module, "SLOT_RIVALS_MAX", 3)
    world = MemoryCoalition()
    institute = world[INSTITUTE]
    made = sorted(
        institute.record_materialization(obtain_permit(world, institute.intent("plain/own", run=str(n)))).id
        for n in range(6)
    )
    last = institute.holdings.get(made[-1])
    assert last is not None
    assert [rival.id for rival in institute.holdings.find_conflicting_versions(last)] == made[:3]


# Runs


@pytest.mark.parametrize("by", ["ask", "own", "record"])
def test_first_run_under_ticket_is_remembered_after_restart(store: Store, by: str) -> None:
    """However its intent came: with another member's ask, by this node itself, or as a record."""
    world = MemoryCoalition()
    institute = world[INSTITUTE]
    institute.credential("operator/a")
    world.distribute_records(institute.credentials["operator/a"][1])
    ticket = institute.ticket("operator/a", ["plain/**"], run="")
    intent = institute.intent("plain/x", who="operator/a", run="run-1", under=ticket)
    name = INSTITUTE if by == "own" else NORTH
    core = core_of(world, name, store, ManualClock(START, started=START - 60))
    core.admit_records([institute.credentials["operator/a"][1]])
    if by == "own":
        core.submit_intent(intent, (ticket,))
    elif by == "record":
        core.admit_records([ticket, intent])
    else:
        (sent,) = [
            effect
            for effect in institute.requester.handle(START, IntentFiled(intent, (ticket,)))
            if isinstance(effect, SendVoteRequest)
        ]
        frame = VoteRequestFrame(ask=sent.ask.to_bytes(), records=tuple(r.to_bytes() for r in sent.attached))
        assert isinstance(answered(core, encode_frame(frame)), VoteFrame)
    again = core_of(world, name, store, ManualClock(START + 60, started=START))
    second = institute.intent("plain/y", who="operator/a", run="run-2", under=ticket)
    again.admit_records([institute.credentials["operator/a"][1], ticket, second])
    held = [again.record_set.get(record.id) for record in (second, ticket)]
    assert held[0] is not None
    assert held[1] is not None
    assert [r.id for r in again.record_set.find_ticket_reuses(held[0], [held[1]])] == [intent.id]
    assert again.record_set.launches.find_first_run(INSTITUTE, ticket.id) == "run-1"


# Rounds


def test_vote_round_is_not_reused_after_restart(store: Store) -> None:
    """Also where the clock was set back meanwhile, so that the process seems to have begun earlier."""
    world = MemoryCoalition()
    intent = world[NORTH].intent("plain/a")
    core = core_of(world, NORTH, store, ManualClock(START, started=START - 60))
    store.save_intent(IntentRow(intent.id, "run-1", "step", b"d", "asking", b"", START))
    core.submit_intent(intent, ())
    (first,) = asks(core)
    again = core_of(world, NORTH, store, ManualClock(START - 1, started=START - 100))
    again.resume_intents()
    again.process_timers()
    (second,) = asks(again)
    t = [again.record_set.get(ask.id).body.t for ask in (first, second)]
    assert t[0] < t[1]
    rounds = [
        (r.body.intent, r.body.t)
        for r in again.record_set.list_by_subject(intent.id)
        if r.header.kind == "ask"
    ]
    assert len(rounds) == len(set(rounds)) == 2


def test_second_vote_request_for_stored_round_is_not_sent(store: Store) -> None:
    world = MemoryCoalition()
    north = world[NORTH]
    intent = north.intent("plain/a")
    clock = ManualClock(START, started=START - 60)
    core = core_of(world, NORTH, store, clock)
    (sent,) = [
        e for e in north.requester.handle(START, IntentFiled(intent)) if isinstance(e, SendVoteRequest)
    ]
    other = _asked_otherwise(north, sent.ask)
    assert store.put_vote_request_once(intent.id, START, other).id == other.id
    core.submit_intent(intent, ())
    assert asks(core) == []
    tracked = core.requester.get_tracked_intent(intent.id)
    assert tracked is not None
    assert tracked.ask is not None
    assert store.find_existing_ids([tracked.ask.id]) == frozenset()
    clock.advance(START_MARGIN_S + 1)
    core.process_timers()
    assert tracked.status == "held"
    clock.advance(60)
    core.process_timers()
    (anew,) = asks(core)
    assert core.record_set.get(anew.id).body.t > START


def asks(core: CoalitionCore) -> list[SignedRecord]:
    return [item.vote_request for item in core.drain_outbox() if isinstance(item, OutgoingVoteRequest)]


def _asked_otherwise(north: Any, ask: SignedRecord) -> SignedRecord:
    import msgspec

    from comity.attestation.authority.authoring import NO_SALT
    from comity.protocol.serialization.body_decoding import decode_body

    body: Any = decode_body(ask)
    record: SignedRecord = north.node.create_record(
        "ask", msgspec.structs.replace(body, relied=(), salt=NO_SALT), START, subject=ask.header.subject
    )
    return record
