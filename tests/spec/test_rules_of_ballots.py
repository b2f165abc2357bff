"""Tests the rules in `docs/spec/epochs.md`, section 6, on when a member may prepare and commit in a ballot."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

import pytest

from comity.attestation.state_machines.ballots import BallotChoice, MemberBallotState, may_commit, may_prepare
from comity.node.core.core import CoalitionCore
from comity.node.core.identity import NodeIdentity
from comity.node.core.outgoing import OutgoingRecords
from comity.protocol.exchange.frames import OfferFrame, decode_request
from comity.protocol.serialization.envelope import SignedRecord, decode_record
from core_callbacks import DENY_ALL
from manual_clock import ManualClock
from memory_coalition import ENGINES, INSTITUTE, NORTH, SOUTH, START, MemoryCoalition
from memory_store import MemoryStore
from next_epochs import build_next_epoch, sign_ballot_commits

ONE = b"1" * 32
OTHER = b"2" * 32
THREE = (NORTH, SOUTH, INSTITUTE)


@pytest.mark.parametrize(("ballot", "allowed"), [(4, False), (5, False), (6, True)])
def test_member_prepares_once_per_ballot_and_never_in_earlier_ballot(ballot: int, *, allowed: bool) -> None:
    assert may_prepare(MemberBallotState(5), BallotChoice(ballot, ONE), set()) == allowed


@pytest.mark.parametrize("last", [4, 5, 6])
def test_member_never_commits_below_its_latest_ballot(last: int) -> None:
    choice = BallotChoice(5, ONE)
    assert may_commit(MemberBallotState(last), choice, {choice}) == (last <= 5)


def test_member_commits_once_and_only_what_quorum_prepared() -> None:
    choice = BallotChoice(5, ONE)
    assert not may_commit(MemberBallotState(5), choice, {BallotChoice(5, OTHER), BallotChoice(4, ONE)})
    assert not may_commit(MemberBallotState(5, choice), choice, {choice})
    assert may_commit(MemberBallotState(5, BallotChoice(4, OTHER)), choice, {choice})


@pytest.mark.parametrize(("prepared", "allowed"), [(3, False), (4, False), (5, True), (6, True), (7, False)])
def test_lock_is_released_only_for_choice_quorum_prepared_later(prepared: int, *, allowed: bool) -> None:
    state = MemberBallotState(6, BallotChoice(4, ONE))
    assert may_prepare(state, BallotChoice(7, ONE), set())
    assert may_prepare(state, BallotChoice(7, OTHER), {BallotChoice(prepared, OTHER)}) == allowed


def test_member_stops_voting_after_committing_next_epoch() -> None:
    coalition = MemoryCoalition(ballots=True)
    epoch = build_next_epoch(coalition, START, signers=THREE, certificate="ballot")
    coalition.distribute_records(*sign_ballot_commits(coalition, epoch, (NORTH,)))
    tracked = coalition.decide(coalition[SOUTH].intent("patients"))
    assert tracked.declined == {NORTH: "epoch_changing"}
    assert tracked.status == "permitted", "the other three are a quorum"


class FlushTrackingStore(MemoryStore):
    """Knows which records are on disk."""

    def __init__(self) -> None:
        super().__init__()
        self.flushed: set[bytes] = set()

    @contextmanager
    def open_batch(self, *, durable: bool = False) -> Generator[None]:
        with super().open_batch(durable=durable):
            yield
        if durable:
            self.flushed |= self._records.keys()


class BallotNode:
    """The node of one member, with a draft that three of four members have signed."""

    def __init__(self, restored_at: int = 0) -> None:
        self.memory_coalition = MemoryCoalition(ballots=True)
        self.clock = ManualClock(START)
        self.store = FlushTrackingStore()
        self.store.mark_as_copy(restored_at)
        identity = NodeIdentity(NORTH, f"spiffe://{NORTH}/node/n1", self.memory_coalition[NORTH].node)
        genesis = [self.memory_coalition.genesis]
        self.core = CoalitionCore(
            identity, self.store, self.clock, ENGINES, genesis, callbacks=DENY_ALL, catches_up=True
        )
        self.core.admit_records(self.memory_coalition.common)
        self.core.epoch_chooser.add_draft(
            build_next_epoch(self.memory_coalition, START, signers=THREE, certificate="ballot")
        )

    def collect_statements(self) -> list[SignedRecord]:
        """All that it says in ballots during a turn of every member."""
        statements: list[Any] = []
        for _ in self.memory_coalition.members:
            self.clock.set_now(int(self.clock.get_precise_time()) + 5)
            self.core.process_timers()
            frames = [
                decode_request(e.frame) for e in self.core.drain_outbox() if isinstance(e, OutgoingRecords)
            ]
            offered = [r for frame in frames if isinstance(frame, OfferFrame) for r in frame.records]
            statements += [
                record for data in offered if (record := decode_record(data)).header.kind == "prepare"
            ]
            assert {record.id for record in statements} <= self.store.flushed
        return statements


def test_ballot_statement_is_persisted_before_sending() -> None:
    assert len(BallotNode().collect_statements()) == 1


def test_restored_node_skips_ballots_until_synced_with_all_members() -> None:
    node = BallotNode(restored_at=START)
    for other in sorted(node.memory_coalition.members.keys() - {NORTH}):
        assert not node.collect_statements()
        node.core.voter.mark_synced(other)
    assert node.collect_statements()
