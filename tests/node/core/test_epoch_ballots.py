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


class BallotNetwork:
    """Cores of all members, and a network that carries what they offer, except to and from those that are down."""

    def __init__(self, members: tuple[str, ...] = FOUR_MEMBERS, down: Iterable[str] = ()) -> None:
        self.memory_coalition = MemoryCoalition(members, ballots=True)
        self.clock = ManualClock(START)
        self.stores = {name: MemoryStore() for name in members}
        self.cores = {name: self.core(name) for name in members}
        self.down = set(down)

    def core(self, name: str) -> CoalitionCore:
        identity = NodeIdentity(name, f"spiffe://{name}/node/n1", self.memory_coalition[name].node)
        epochs = [self.memory_coalition.genesis, *reversed(self.stores[name].find_by_kind("epoch"))]
        core = CoalitionCore(
            identity, self.stores[name], self.clock, ENGINES, epochs, callbacks=DENY_ALL, catches_up=True
        )
        core.admit_records(self.memory_coalition.common)
        return core

    def deliver_offers(self) -> None:
        """Deliver offers until nobody has more to say."""
        is_busy = True
        while is_busy:
            is_busy = False
            for name, core in self.cores.items():
                if name in self.down:
                    continue
                for item in core.drain_outbox():
                    if isinstance(item, OutgoingRecords):
                        is_busy = True
                        for other in set(item.members) & self.cores.keys() - self.down:
                            response = handle_peer_request(self.cores[other], item.frame)
                            assert isinstance(response, RequestWithRecords)
                            admit_next_batch(self.cores[other], response.records, 0, name)

    def pull(self, name: str, source: str, *, only_epochs: bool = False) -> None:
        """One member reads all pages of another. If it has left the coalition, it gets only the epochs."""
        core = self.cores[name]
        more = True
        while more:
            response = handle_peer_request(
                self.cores[source], build_feed_request(core, source), only_epochs=only_epochs
            )
            assert isinstance(response, bytes)
            page = core.decode_page_and_accept_epochs(response)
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
            self.deliver_offers()

    def offer(self, name: str, draft: SignedRecord, seconds: int, step: int = 5) -> None:
        """A member offers a draft, and some seconds pass."""
        self.cores[name].epoch_chooser.add_draft(draft, broadcast=True)
        self.deliver_offers()
        self.pass_time(seconds, step)

    def numbers(self) -> dict[str, int]:
        return {name: core.record_set.epoch.number for name, core in self.cores.items()}


def create_signed_draft(network: BallotNetwork, *signers: str, **changes: Any) -> SignedRecord:
    """A draft that these members have signed. Its author is the first."""
    changes = {"certificate": "ballot", **changes}
    return build_next_epoch(network.memory_coalition, START, signers=signers, **changes)


@pytest.mark.slow
def test_quorum_adopts_new_epoch_while_one_member_is_down() -> None:
    network = BallotNetwork(down={BOARD})
    draft = create_signed_draft(network, NORTH, SOUTH)
    network.offer(NORTH, draft, 60)
    assert set(network.numbers().values()) == {0}, "two of four have signed"
    network.offer(INSTITUTE, add_signature(draft, derive_test_key(INSTITUTE)), 20)
    assert network.numbers() == {NORTH: 1, SOUTH: 1, INSTITUTE: 1, BOARD: 0}
    network.down = set()
    network.pull(BOARD, SOUTH)
    assert network.numbers()[BOARD] == 1
    assert len(network.cores[BOARD].record_set.epoch.commits) == 3


def test_node_adopts_chosen_epoch_from_coalition_file() -> None:
    """The commits are submitted before the epoch. Both may come again, and other commits for the same epoch."""
    network = BallotNetwork(down={BOARD})
    network.offer(NORTH, create_signed_draft(network, NORTH, SOUTH, INSTITUTE), 20)
    chosen = network.cores[NORTH].record_set.epoch
    core = network.cores[BOARD]
    results = [submit_record(core, r.to_bytes()) for r in (*chosen.commits, chosen.verified.record)]
    assert [result["new"] for result in results] == [True] * 4
    assert core.record_set.epoch.number == 1
    late_commits = create_false_statements(network, SOUTH, "commit", chosen.id, [99])
    duplicate_records = (*chosen.commits, *late_commits, chosen.verified.record)
    assert not any(submit_record(core, record.to_bytes())["new"] for record in duplicate_records)


@pytest.mark.mostly_slow(5)
@pytest.mark.parametrize("size", [1, 2, 3, 7, 13])
def test_ballot_succeeds_in_coalitions_of_various_sizes(size: int) -> None:
    network = BallotNetwork(tuple(f"m{number:02}.example" for number in range(size)))
    names = tuple(network.cores)
    draft = create_signed_draft(network, *names)
    network.offer(names[0], draft, 10)
    assert set(network.numbers().values()) == {1}


def test_readmitted_member_votes_only_after_catching_up() -> None:
    network = BallotNetwork()
    others = (NORTH, SOUTH, INSTITUTE)
    for name in others:
        network.pull(BOARD, name)
    board = network.cores[BOARD]
    assert board.voter.is_ready_to_vote(START + 60)
    dismissal = create_signed_draft(network, *others, without=(BOARD,))
    network.offer(NORTH, dismissal, 20)
    for name in others:
        network.pull(BOARD, name, only_epochs=True)
    assert BOARD not in board.record_set.epoch.members
    assert board.voter.is_ready_to_vote(START + 60), "it waits for nothing"
    network.offer(NORTH, create_signed_draft(network, *others, BOARD, after=dismissal), 20)
    # The others notice a little later that it is a member again.
    for name in others:
        network.pull(BOARD, name, only_epochs=True)
    assert board.record_set.epoch.number == 2
    assert not board.voter.is_ready_to_vote(START + 60)
    network.pull(BOARD, NORTH)
    assert not board.voter.is_ready_to_vote(START + 60)
    network.pull(BOARD, SOUTH)
    assert board.voter.is_ready_to_vote(START + 60)


def test_invitee_certificate_reaches_all_though_proposer_missed_ballot() -> None:
    network = BallotNetwork()
    others = (SOUTH, INSTITUTE, BOARD)
    east = MemoryOrganization(EAST, network.memory_coalition.genesis.id, network.memory_coalition.genesis)
    names = sorted((*FOUR_MEMBERS, EAST))
    draft = create_signed_draft(
        network,
        *(*others, EAST),
        members=tuple(Member(name, (derive_test_key(name).public_key,), (name,)) for name in names),
        ballot_keys=tuple(derive_test_key(f"{name}/node/n1").public_key for name in names),
    )
    network.cores[NORTH].epoch_chooser.add_draft(draft, [east.certificate])
    network.down = {NORTH}
    network.offer(SOUTH, draft, 30)
    assert network.numbers() == {NORTH: 0, SOUTH: 1, INSTITUTE: 1, BOARD: 1}
    network.down = set()
    network.pull(NORTH, SOUTH)
    network.deliver_offers()
    assert all(core.record_set.peek(east.certificate.id) is not None for core in network.cores.values())


def test_upgraded_node_adopts_epochs_that_its_old_release_rejected() -> None:
    network = BallotNetwork()
    others = (NORTH, SOUTH, INSTITUTE)
    network.down = {BOARD}
    network.offer(NORTH, create_signed_draft(network, *others), 20)
    board = network.cores[BOARD]
    north = network.stores[NORTH]
    end = north.read_feed_page(board.coalition, 0, records_max=1, bytes_max=1).end
    # Releases before ballots remember a position under the peer's name, whatever they refused before it.
    board.store.set_cursor(NORTH, board.coalition, FeedCursor(north.incarnation, end))
    network.pull(BOARD, NORTH)
    assert network.numbers()[BOARD] == 1


def test_member_adopts_all_epochs_after_its_slow_clock_is_corrected() -> None:
    network = BallotNetwork()
    others = (NORTH, SOUTH, INSTITUTE)
    count = FUTURE_EPOCHS_MAX + 4
    later = START + 1_000
    epoch = None
    network.clock.set_now(later)
    for number in range(count):
        epoch = build_next_epoch(
            network.memory_coalition, later, after=epoch, signers=others, certificate="ballot"
        )
        network.cores[NORTH].accept_epoch(
            epoch, sign_ballot_commits(network.memory_coalition, epoch, others, ballot=number)
        )
    network.clock.set_now(START)
    with pytest.raises(DecodeError, match="clock"):
        network.pull(BOARD, NORTH)
    network.clock.set_now(later)
    network.cores[BOARD].process_timers()
    network.pull(BOARD, NORTH)
    assert network.numbers()[BOARD] == count


def test_dismissed_member_fetches_many_missed_epochs_in_pages() -> None:
    network = BallotNetwork()
    others = (NORTH, SOUTH, INSTITUTE)
    count = 45
    north = network.cores[NORTH]
    epoch = None
    for number in range(count):
        epoch = create_signed_draft(network, *others, without=(BOARD,), after=epoch)
        north.record_set.adopt_epoch(
            epoch, commits=sign_ballot_commits(network.memory_coalition, epoch, others, ballot=number)
        )
    network.pull(BOARD, NORTH, only_epochs=True)
    assert network.numbers()[BOARD] == count
    page = handle_peer_request(north, encode_frame(FeedFrame()), only_epochs=True)
    assert isinstance(page, bytes)
    assert len(page) < 2 * PAGE_BYTES_MAX, "a page does not grow with the chain"
    past_end_request = FeedFrame(incarnation=north.store.incarnation + b"\xff" * 16)
    response = decode_response(handle_peer_request(north, encode_frame(past_end_request), only_epochs=True))
    assert isinstance(response, PageFrame)
    assert not response.epochs, "nobody makes a node count beyond its chain"


# One member lies, or was restored


def create_false_statements(
    network: BallotNetwork, liar: str, kind: str, epoch: bytes, ballots: Iterable[int]
) -> list[SignedRecord]:
    """Statements of one member about one epoch, in many ballots."""
    author = replace(network.memory_coalition[liar].node, authority=None)
    genesis = network.memory_coalition.genesis.id
    body_type = Prepare if kind == "prepare" else Commit
    return [
        author.create_record(kind, body_type(NO_SALT, genesis, b, epoch), START, subject=(epoch,))
        for b in ballots
    ]


@pytest.mark.slow
def test_commit_flood_does_not_hide_chosen_epoch_at_startup() -> None:
    network = BallotNetwork(down={BOARD})
    draft = create_signed_draft(network, NORTH, SOUTH, INSTITUTE)
    network.offer(NORTH, draft, 20)
    network.stores[NORTH].put(create_false_statements(network, BOARD, "commit", draft.id, range(2_500)))
    assert network.core(NORTH).record_set.epoch.number == 1


@pytest.mark.slow
def test_future_ballots_and_draft_flood_do_not_block_epoch_change() -> None:
    network = BallotNetwork(down={BOARD})
    draft = create_signed_draft(network, NORTH, SOUTH, INSTITUTE)
    now = (START - network.memory_coalition[NORTH].record_set.epoch.body.started) // BALLOT_S
    future_ballots = [now + 1, now + 2, *range(now + 1_000, now + 1_200), 2**60]
    false_statements = [
        statement
        for kind in ("prepare", "commit")
        for statement in create_false_statements(network, BOARD, kind, draft.id, future_ballots)
    ]
    padding = tuple(f"{number}.{'x' * 60}.{'y' * 60}.{'z' * 60}.example" for number in range(64))
    for number in range(20):
        members = tuple(
            replace_member(member, namespaces=tuple(sorted(f"{member.id}.{name}" for name in padding)))
            for member in network.memory_coalition[NORTH].record_set.epoch.body.members
        )
        own_draft = create_signed_draft(network, BOARD, members=members, coalition_name=f"draft {number}")
        network.cores[NORTH].epoch_chooser.receive_peer_draft(own_draft)
    assert network.cores[NORTH].epoch_chooser.drafts
    for name in (NORTH, SOUTH, INSTITUTE):
        network.cores[name].admit_records(false_statements, source=BOARD)
    page = handle_peer_request(network.cores[NORTH], build_feed_request(network.cores[SOUTH], NORTH))
    assert isinstance(page, bytes)
    assert len(page) < DRAFT_BYTES_PER_MEMBER_MAX + PAGE_BYTES_MAX
    network.offer(NORTH, draft, 25)
    assert network.numbers() == {NORTH: 1, SOUTH: 1, INSTITUTE: 1, BOARD: 0}
    own_draft = network.stores[NORTH].find_by_kind("prepare", member=NORTH)
    assert max(decode_body(record).ballot for record in own_draft) <= now + 6


@pytest.mark.slow
def test_ballot_completes_as_soon_as_long_absent_member_returns() -> None:
    network = BallotNetwork(down={BOARD, INSTITUTE})
    network.offer(NORTH, create_signed_draft(network, NORTH, SOUTH, INSTITUTE), 2 * 3_600, step=BALLOT_S)
    prepare_count = len(network.stores[NORTH].find_by_kind("prepare"))
    assert 10 < prepare_count < 50, "they ask ever more rarely"
    network.down = {BOARD}
    network.pull(INSTITUTE, NORTH)
    network.deliver_offers()
    assert network.numbers() == {NORTH: 1, SOUTH: 1, INSTITUTE: 1, BOARD: 0}


def get_own_problem(network: BallotNetwork, name: str) -> str:
    """The problem that `comity node status` and the doctor of a member name."""
    return find_member_problem(network.cores[name], name, {}, connected=True).message


def build_network_with_clocks_ahead(fast_members: tuple[str, ...], ahead_s: int) -> BallotNetwork:
    """Some members have taken part in a ballot while their clocks were ahead. Then the clocks were set right."""
    network = BallotNetwork(down={*FOUR_MEMBERS} - {*fast_members})
    for name in fast_members:
        network.cores[name].epoch_chooser.add_draft(create_signed_draft(network, NORTH, SOUTH, INSTITUTE))
    network.clock.set_now(START + ahead_s)
    network.pass_time(4 * BALLOT_S)
    network.clock.set_now(START)
    network.down = set()
    for name in {*FOUR_MEMBERS} - {*fast_members}:
        for source in fast_members:
            network.pull(name, source)
    return network


@pytest.mark.parametrize("fast_members", [(SOUTH, INSTITUTE), (SOUTH, INSTITUTE, BOARD), FOUR_MEMBERS])
def test_members_whose_clocks_were_ahead_do_not_block_ballot(fast_members: tuple[str, ...]) -> None:
    network = build_network_with_clocks_ahead(fast_members, 20 * 86_400)
    network.pass_time(60)
    assert set(network.numbers().values()) == {1}


def test_member_whose_clock_was_ahead_reports_when_it_can_rejoin_ballots() -> None:
    """Another member is down, so the ballot needs it."""
    network = build_network_with_clocks_ahead((SOUTH,), 3_600)
    network.down = {BOARD}
    network.pass_time(60)
    assert set(network.numbers().values()) == {0}
    until = network.cores[SOUTH].epoch_chooser.get_ballot_resume_time()
    assert until is not None
    assert get_own_problem(network, SOUTH).endswith(
        f"cannot take part in ballots on the next configuration version (epoch) until {format_utc_timestamp(until)}"
    )
    assert get_own_problem(network, NORTH) == ""
    # A thief of a node's key can claim a ballot that no date can name.
    network.cores[BOARD].admit_records(
        create_false_statements(network, BOARD, "prepare", network.memory_coalition.genesis.id, [2**60])
    )
    assert "9999-12-31" in get_own_problem(network, BOARD)
    network.clock.set_now(until - 2 * BALLOT_S)
    network.pass_time(BALLOT_S)
    assert set(network.numbers().values()) == {0}
    network.pass_time(4 * BALLOT_S)
    assert network.numbers() == {NORTH: 1, SOUTH: 1, INSTITUTE: 1, BOARD: 0}
    assert get_own_problem(network, SOUTH) == ""


def test_restored_node_joins_ballot_only_after_unreachable_peer_times_out() -> None:
    network = BallotNetwork(down={BOARD})
    network.stores[SOUTH].mark_as_copy(START)
    network.cores[SOUTH] = network.core(SOUTH)
    network.cores[NORTH].epoch_chooser.add_draft(
        create_signed_draft(network, NORTH, SOUTH, INSTITUTE), broadcast=True
    )
    for source in (NORTH, INSTITUTE):
        network.pull(SOUTH, source)
    network.deliver_offers()
    network.pass_time(60)
    assert not network.stores[SOUTH].find_by_kind("prepare", member=SOUTH)
    network.clock.set_now(START + SILENCE_TIMEOUT_S)
    network.pass_time(3 * 64 * len(FOUR_MEMBERS) * BALLOT_S, step=BALLOT_S)
    assert network.numbers() == {NORTH: 1, SOUTH: 1, INSTITUTE: 1, BOARD: 0}
