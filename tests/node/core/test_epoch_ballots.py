"""Tests how coalition cores choose the next epoch by ballot, over a simulated network."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import pytest
from msgspec.structs import replace as replace_member

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.authority.signing import add_signature
from comity.attestation.state_machines.next_epoch import BALLOT_S, DRAFT_BYTES_PER_MEMBER_MAX
from comity.attestation.state_machines.record_set import FUTURE_EPOCHS_MAX
from comity.node.core.batches import RequestWithRecords
from comity.node.core.core import CoalitionCore
from comity.node.core.feed_cursors import (
    admit_next_batch,
    advance_feed_cursor,
    build_feed_request,
    finish_pull_round,
)
from comity.node.core.identity import NodeIdentity
from comity.node.core.next_epoch import SILENCE_TIMEOUT_S
from comity.node.core.outgoing import OutgoingRecords
from comity.node.core.peer_requests import handle_peer_request
from comity.node.intents.submitted_records import submit_record
from comity.node.store.rows import FeedCursor
from comity.node.views.member_problems import find_member_problem
from comity.protocol.bodies.governance import Commit, Member, Prepare
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.frames import FeedFrame, PageFrame, decode_response, encode_frame
from comity.protocol.limits import PAGE_BYTES_MAX
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.toml_values import format_utc_timestamp
from core_callbacks import DENY_ALL
from manual_clock import ManualClock
from memory_coalition import (
    BOARD,
    ENGINES,
    FOUR_MEMBERS,
    INSTITUTE,
    NORTH,
    SOUTH,
    START,
    MemoryCoalition,
    MemoryOrganization,
    derive_test_key,
)
from memory_store import MemoryStore
from next_epochs import EAST, build_next_epoch, sign_ballot_commits


class Town:
    """Cores of all members, and a network that carries what they offer, except to and from those that are down."""

    def __init__(self, members: tuple[str, ...] = FOUR_MEMBERS, down: Iterable[str] = ()) -> None:
        self.world = MemoryCoalition(members, ballots=True)
        self.clock = ManualClock(START)
        self.stores = {name: MemoryStore() for name in members}
        self.cores = {name: self.core(name) for name in members}
        self.down = set(down)

    def core(self, name: str) -> CoalitionCore:
        identity = NodeIdentity(name, f"spiffe://{name}/node/n1", self.world[name].node)
        epochs = [self.world.genesis, *reversed(self.stores[name].find_by_kind("epoch"))]
        core = CoalitionCore(
            identity, self.stores[name], self.clock, ENGINES, epochs, callbacks=DENY_ALL, catches_up=True
        )
        core.admit_records(self.world.common)
        return core

    def carry(self) -> None:
        """Deliver offers until nobody has more to say."""
        busy = True
        while busy:
            busy = False
            for name, core in self.cores.items():
                if name in self.down:
                    continue
                for item in core.drain_outbox():
                    if isinstance(item, OutgoingRecords):
                        busy = True
                        for other in set(item.members) & self.cores.keys() - self.down:
                            told = handle_peer_request(self.cores[other], item.frame)
                            assert isinstance(told, RequestWithRecords)
                            admit_next_batch(self.cores[other], told.records, 0, name)

    def pull(self, name: str, source: str, *, only_epochs: bool = False) -> None:
        """One member reads all pages of another. If it has left the coalition, it gets only the epochs."""
        core = self.cores[name]
        more = True
        while more:
            answer = handle_peer_request(
                self.cores[source], build_feed_request(core, source), only_epochs=only_epochs
            )
            assert isinstance(answer, bytes)
            page = core.decode_page_and_accept_epochs(answer)
            position = 0
            while position < len(page.records):
                position = admit_next_batch(core, page.records, position, source)
            more = advance_feed_cursor(core, source, page)
            if not more:
                finish_pull_round(core, source, page)

    def pass_time(self, seconds: int, step: int = 5) -> None:
        for _ in range(0, seconds, step):
            self.clock.set_now(int(self.clock.get_precise_time()) + step)
            for name in self.cores.keys() - self.down:
                self.cores[name].process_timers()
            self.carry()

    def offer(self, name: str, draft: SignedRecord, seconds: int, step: int = 5) -> None:
        """A member offers a draft, and some seconds pass."""
        self.cores[name].epoch_chooser.add_draft(draft, broadcast=True)
        self.carry()
        self.pass_time(seconds, step)

    def numbers(self) -> dict[str, int]:
        return {name: core.record_set.epoch.number for name, core in self.cores.items()}


def signed_by(town: Town, *signers: str, **changes: Any) -> SignedRecord:
    """A draft that these members have signed. Its author is the first."""
    changes = {"certificate": "ballot", **changes}
    return build_next_epoch(town.world, START, signers=signers, **changes)


@pytest.mark.slow
def test_quorum_adopts_new_epoch_while_one_member_is_down() -> None:
    town = Town(down={BOARD})
    draft = signed_by(town, NORTH, SOUTH)
    town.offer(NORTH, draft, 60)
    assert set(town.numbers().values()) == {0}, "two of four have signed"
    town.offer(INSTITUTE, add_signature(draft, derive_test_key(INSTITUTE)), 20)
    assert town.numbers() == {NORTH: 1, SOUTH: 1, INSTITUTE: 1, BOARD: 0}
    town.down = set()
    town.pull(BOARD, SOUTH)
    assert town.numbers()[BOARD] == 1
    assert len(town.cores[BOARD].record_set.epoch.commits) == 3


def test_node_adopts_chosen_epoch_from_coalition_file() -> None:
    """The commits are submitted before the epoch. Both may come again, and other commits for the same epoch."""
    town = Town(down={BOARD})
    town.offer(NORTH, signed_by(town, NORTH, SOUTH, INSTITUTE), 20)
    chosen = town.cores[NORTH].record_set.epoch
    core = town.cores[BOARD]
    said = [submit_record(core, r.to_bytes()) for r in (*chosen.commits, chosen.verified.record)]
    assert [each["new"] for each in said] == [True] * 4
    assert core.record_set.epoch.number == 1
    late = lies(town, SOUTH, "commit", chosen.id, [99])
    again = (*chosen.commits, *late, chosen.verified.record)
    assert not any(submit_record(core, record.to_bytes())["new"] for record in again)


@pytest.mark.mostly_slow(5)
@pytest.mark.parametrize("size", [1, 2, 3, 7, 13])
def test_ballot_succeeds_in_coalitions_of_various_sizes(size: int) -> None:
    town = Town(tuple(f"m{number:02}.example" for number in range(size)))
    names = tuple(town.cores)
    draft = signed_by(town, *names)
    town.offer(names[0], draft, 10)
    assert set(town.numbers().values()) == {1}


def test_readmitted_member_votes_only_after_catching_up() -> None:
    town = Town()
    others = (NORTH, SOUTH, INSTITUTE)
    for name in others:
        town.pull(BOARD, name)
    board = town.cores[BOARD]
    assert board.voter.is_ready_to_vote(START + 60)
    dismissed = signed_by(town, *others, without=(BOARD,))
    town.offer(NORTH, dismissed, 20)
    for name in others:
        town.pull(BOARD, name, only_epochs=True)
    assert BOARD not in board.record_set.epoch.members
    assert board.voter.is_ready_to_vote(START + 60), "it waits for nothing"
    town.offer(NORTH, signed_by(town, *others, BOARD, after=dismissed), 20)
    # The others notice a little later that it is a member again.
    for name in others:
        town.pull(BOARD, name, only_epochs=True)
    assert board.record_set.epoch.number == 2
    assert not board.voter.is_ready_to_vote(START + 60)
    town.pull(BOARD, NORTH)
    assert not board.voter.is_ready_to_vote(START + 60)
    town.pull(BOARD, SOUTH)
    assert board.voter.is_ready_to_vote(START + 60)


def test_invitee_certificate_reaches_all_though_proposer_missed_ballot() -> None:
    town = Town()
    others = (SOUTH, INSTITUTE, BOARD)
    east = MemoryOrganization(EAST, town.world.genesis.id, town.world.genesis)
    names = sorted((*FOUR_MEMBERS, EAST))
    draft = signed_by(
        town,
        *(*others, EAST),
        members=tuple(Member(name, (derive_test_key(name).public_key,), (name,)) for name in names),
        ballot_keys=tuple(derive_test_key(f"{name}/node/n1").public_key for name in names),
    )
    town.cores[NORTH].epoch_chooser.add_draft(draft, [east.certificate])
    town.down = {NORTH}
    town.offer(SOUTH, draft, 30)
    assert town.numbers() == {NORTH: 0, SOUTH: 1, INSTITUTE: 1, BOARD: 1}
    town.down = set()
    town.pull(NORTH, SOUTH)
    town.carry()
    assert all(core.record_set.peek(east.certificate.id) is not None for core in town.cores.values())


def test_upgraded_node_adopts_epochs_that_its_old_release_rejected() -> None:
    town = Town()
    others = (NORTH, SOUTH, INSTITUTE)
    town.down = {BOARD}
    town.offer(NORTH, signed_by(town, *others), 20)
    board = town.cores[BOARD]
    north = town.stores[NORTH]
    end = north.read_feed_page(board.coalition, 0, records_max=1, bytes_max=1).end
    # Releases before ballots remember a position under the peer's name, whatever they refused before it.
    board.store.set_cursor(NORTH, board.coalition, FeedCursor(north.incarnation, end))
    town.pull(BOARD, NORTH)
    assert town.numbers()[BOARD] == 1


def test_member_adopts_all_epochs_after_its_slow_clock_is_corrected() -> None:
    town = Town()
    others = (NORTH, SOUTH, INSTITUTE)
    count = FUTURE_EPOCHS_MAX + 4
    later = START + 1_000
    epoch = None
    town.clock.set_now(later)
    for number in range(count):
        epoch = build_next_epoch(town.world, later, after=epoch, signers=others, certificate="ballot")
        town.cores[NORTH].accept_epoch(epoch, sign_ballot_commits(town.world, epoch, others, ballot=number))
    town.clock.set_now(START)
    with pytest.raises(DecodeError, match="clock"):
        town.pull(BOARD, NORTH)
    town.clock.set_now(later)
    town.cores[BOARD].process_timers()
    town.pull(BOARD, NORTH)
    assert town.numbers()[BOARD] == count


def test_dismissed_member_fetches_many_missed_epochs_in_pages() -> None:
    town = Town()
    others = (NORTH, SOUTH, INSTITUTE)
    count = 45
    north = town.cores[NORTH]
    epoch = None
    for number in range(count):
        epoch = signed_by(town, *others, without=(BOARD,), after=epoch)
        north.record_set.adopt_epoch(
            epoch, commits=sign_ballot_commits(town.world, epoch, others, ballot=number)
        )
    town.pull(BOARD, NORTH, only_epochs=True)
    assert town.numbers()[BOARD] == count
    page = handle_peer_request(north, encode_frame(FeedFrame()), only_epochs=True)
    assert isinstance(page, bytes)
    assert len(page) < 2 * PAGE_BYTES_MAX, "a page does not grow with the chain"
    beyond = FeedFrame(incarnation=north.store.incarnation + b"\xff" * 16)
    said = decode_response(handle_peer_request(north, encode_frame(beyond), only_epochs=True))
    assert isinstance(said, PageFrame)
    assert not said.epochs, "nobody makes a node count beyond its chain"


# One member lies, or was restored


def lies(town: Town, liar: str, kind: str, epoch: bytes, ballots: Iterable[int]) -> list[SignedRecord]:
    """Statements of one member about one epoch, in many ballots."""
    author = replace(town.world[liar].node, authority=None)
    genesis = town.world.genesis.id
    form = Prepare if kind == "prepare" else Commit
    return [
        author.create_record(kind, form(NO_SALT, genesis, b, epoch), START, subject=(epoch,)) for b in ballots
    ]


@pytest.mark.slow
def test_commit_flood_does_not_hide_chosen_epoch_at_startup() -> None:
    town = Town(down={BOARD})
    draft = signed_by(town, NORTH, SOUTH, INSTITUTE)
    town.offer(NORTH, draft, 20)
    town.stores[NORTH].put(lies(town, BOARD, "commit", draft.id, range(2_500)))
    assert town.core(NORTH).record_set.epoch.number == 1


@pytest.mark.slow
def test_future_ballots_and_draft_flood_do_not_block_epoch_change() -> None:
    town = Town(down={BOARD})
    draft = signed_by(town, NORTH, SOUTH, INSTITUTE)
    now = (START - town.world[NORTH].holdings.epoch.body.started) // BALLOT_S
    far = [now + 1, now + 2, *range(now + 1_000, now + 1_200), 2**60]
    said = [lie for kind in ("prepare", "commit") for lie in lies(town, BOARD, kind, draft.id, far)]
    padding = tuple(f"{number}.{'x' * 60}.{'y' * 60}.{'z' * 60}.example" for number in range(64))
    for number in range(20):
        members = tuple(
            replace_member(member, namespaces=tuple(sorted(f"{member.id}.{each}" for each in padding)))
            for member in town.world[NORTH].holdings.epoch.body.members
        )
        own = signed_by(town, BOARD, members=members, coalition_name=f"draft {number}")
        town.cores[NORTH].epoch_chooser.receive_peer_draft(own)
    assert town.cores[NORTH].epoch_chooser.drafts
    for name in (NORTH, SOUTH, INSTITUTE):
        town.cores[name].admit_records(said, source=BOARD)
    page = handle_peer_request(town.cores[NORTH], build_feed_request(town.cores[SOUTH], NORTH))
    assert isinstance(page, bytes)
    assert len(page) < DRAFT_BYTES_PER_MEMBER_MAX + PAGE_BYTES_MAX
    town.offer(NORTH, draft, 25)
    assert town.numbers() == {NORTH: 1, SOUTH: 1, INSTITUTE: 1, BOARD: 0}
    own = town.stores[NORTH].find_by_kind("prepare", member=NORTH)
    assert max(decode_body(record).ballot for record in own) <= now + 6


@pytest.mark.slow
def test_ballot_completes_as_soon_as_long_absent_member_returns() -> None:
    town = Town(down={BOARD, INSTITUTE})
    town.offer(NORTH, signed_by(town, NORTH, SOUTH, INSTITUTE), 2 * 3_600, step=BALLOT_S)
    said = len(town.stores[NORTH].find_by_kind("prepare"))
    assert 10 < said < 50, "they ask ever more rarely"
    town.down = {BOARD}
    town.pull(INSTITUTE, NORTH)
    town.carry()
    assert town.numbers() == {NORTH: 1, SOUTH: 1, INSTITUTE: 1, BOARD: 0}


def said_of_itself(town: Town, name: str) -> str:
    """The problem that `comity node status` and the doctor of a member name."""
    return find_member_problem(town.cores[name], name, {}, connected=True).message


def with_clocks_ahead(fast: tuple[str, ...], ahead: int) -> Town:
    """Some members have taken part in a ballot while their clocks were ahead. Then the clocks were set right."""
    town = Town(down={*FOUR_MEMBERS} - {*fast})
    for name in fast:
        town.cores[name].epoch_chooser.add_draft(signed_by(town, NORTH, SOUTH, INSTITUTE))
    town.clock.set_now(START + ahead)
    town.pass_time(4 * BALLOT_S)
    town.clock.set_now(START)
    town.down = set()
    for name in {*FOUR_MEMBERS} - {*fast}:
        for source in fast:
            town.pull(name, source)
    return town


@pytest.mark.parametrize("fast", [(SOUTH, INSTITUTE), (SOUTH, INSTITUTE, BOARD), FOUR_MEMBERS])
def test_members_whose_clocks_were_ahead_do_not_block_ballot(fast: tuple[str, ...]) -> None:
    town = with_clocks_ahead(fast, 20 * 86_400)
    town.pass_time(60)
    assert set(town.numbers().values()) == {1}


def test_member_whose_clock_was_ahead_reports_when_it_can_rejoin_ballots() -> None:
    """Another member is down, so the ballot needs it."""
    town = with_clocks_ahead((SOUTH,), 3_600)
    town.down = {BOARD}
    town.pass_time(60)
    assert set(town.numbers().values()) == {0}
    until = town.cores[SOUTH].epoch_chooser.get_ballot_resume_time()
    assert until is not None
    assert said_of_itself(town, SOUTH).endswith(
        f"cannot take part in ballots on the next configuration version (epoch) until {format_utc_timestamp(until)}"
    )
    assert said_of_itself(town, NORTH) == ""
    # A thief of a node's key can claim a ballot that no date can name.
    town.cores[BOARD].admit_records(lies(town, BOARD, "prepare", town.world.genesis.id, [2**60]))
    assert "9999-12-31" in said_of_itself(town, BOARD)
    town.clock.set_now(until - 2 * BALLOT_S)
    town.pass_time(BALLOT_S)
    assert set(town.numbers().values()) == {0}
    town.pass_time(4 * BALLOT_S)
    assert town.numbers() == {NORTH: 1, SOUTH: 1, INSTITUTE: 1, BOARD: 0}
    assert said_of_itself(town, SOUTH) == ""


def test_restored_node_joins_ballot_only_after_unreachable_peer_times_out() -> None:
    town = Town(down={BOARD})
    town.stores[SOUTH].mark_as_copy(START)
    town.cores[SOUTH] = town.core(SOUTH)
    town.cores[NORTH].epoch_chooser.add_draft(signed_by(town, NORTH, SOUTH, INSTITUTE), broadcast=True)
    for source in (NORTH, INSTITUTE):
        town.pull(SOUTH, source)
    town.carry()
    town.pass_time(60)
    assert not town.stores[SOUTH].find_by_kind("prepare", member=SOUTH)
    town.clock.set_now(START + SILENCE_TIMEOUT_S)
    town.pass_time(3 * 64 * len(FOUR_MEMBERS) * BALLOT_S, step=BALLOT_S)
    assert town.numbers() == {NORTH: 1, SOUTH: 1, INSTITUTE: 1, BOARD: 0}
