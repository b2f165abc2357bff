"""Tests members that run two nodes with no shared votes, combined with a dishonest requester.

See `docs/spec/decision.md`, section 5.5.
"""

from __future__ import annotations

from copy import copy
from functools import partial
from random import Random

import pytest

from comity.attestation.evaluation.tally import PermitTally, RefusalTally, tally_votes
from comity.attestation.state_machines.requester import IntentFiled, SendVoteRequest
from comity.protocol.bodies.outcome import OutcomeKind
from memory_coalition import BOARD, FOUR_MEMBERS, INSTITUTE, NORTH, SOUTH, START, MemoryCoalition
from next_epochs import build_next_epoch, sign_ballot_commits
from voting_simulation import NetworkFaults, Simulation, vote_both_ways

SEEDS = 8
THOROUGH_SEEDS = 200
SEVEN = tuple(f"member-{letter}.example" for letter in "abcdefg")


def add_second_node(coalition: MemoryCoalition, member: str) -> str:
    """Give an honest member another node with its own key and records. Returns the name of that node in the world."""
    second = copy(coalition[member])
    second.certificate = second.certify("n2")
    second.node = second.build_node_identity("n2", second.certificate)
    second.reset()
    coalition.members[f"{member} n2"] = second
    coalition.common.append(second.certificate)
    coalition.distribute_records(*coalition.common)
    return f"{member} n2"


def request_votes_from_all_nodes(simulation: Simulation, requester: str) -> set[type]:
    """A lying requester sends one ask to all nodes, and sorts the votes. Returns the decisions that they carry."""
    coalition = simulation.memory_coalition
    byzantine_member = simulation.memory_coalition[requester]
    intent = byzantine_member.intent("plain/a")
    effects = byzantine_member.requester.handle(START, IntentFiled(intent, ()))
    (sent,) = (effect for effect in effects if isinstance(effect, SendVoteRequest))
    for node in coalition.members:
        simulation.schedule_at(
            START, partial(simulation._send_vote_request, requester, node, sent.ask, sent.attached)
        )
    simulation.run(START + 4)
    record_set = byzantine_member.record_set
    record_set.admit(simulation.votes)
    votes = [record_set.get(vote.id) for vote in simulation.votes if sent.ask.id in vote.body_bytes]
    sides = ([v for v in votes if v.body.judgements[0].outcome.mode is mode] for mode in OutcomeKind)
    return {
        type(tally_votes(side, record_set.get(sent.ask.id), record_set.get(intent.id), record_set.epoch))
        for side in sides
    }


def is_split(seed: int, members: tuple[str, ...], byzantine_count: int, two_node_count: int) -> bool:
    """Whether one round gets a permit and a refusal. The requester shows a revocation to some nodes only."""
    coalition = MemoryCoalition(members)
    requester = members[0]
    second_nodes = [
        add_second_node(coalition, name)
        for name in members[byzantine_count : byzantine_count + two_node_count]
    ]
    others = members[byzantine_count + two_node_count :]
    informed_members = Random(seed).sample(others, seed % (len(others) + 1))
    credential = coalition[requester].credentials["automation/main"][1]
    coalition.distribute_records(
        coalition[requester].revoke(credential.id), recipients=[*second_nodes, *informed_members]
    )
    simulation = Simulation(
        coalition,
        seed,
        NetworkFaults(duplicate=0.2),
        dict.fromkeys(members[:byzantine_count], vote_both_ways),
    )
    decisions = request_votes_from_all_nodes(simulation, requester)
    simulation.check_safety()
    accused_members = {record.member for record, _ in coalition[requester].record_set.drain_contradictions()}
    assert accused_members <= set(members[:byzantine_count]), "an honest member is accused"
    return {PermitTally, RefusalTally} <= decisions


@pytest.mark.slow
@pytest.mark.parametrize(
    ("members", "byzantine_count", "two_node_count", "should_split"),
    [
        (FOUR_MEMBERS, 1, 0, False),
        (FOUR_MEMBERS, 1, 1, True),
        (SEVEN, 2, 0, False),
        (SEVEN, 1, 1, False),
        (SEVEN, 2, 1, True),
        (SEVEN, 1, 2, True),
    ],
)
def test_member_with_two_nodes_counts_as_faulty_for_one_decision_per_round(
    members: tuple[str, ...], byzantine_count: int, two_node_count: int, *, should_split: bool, thorough: bool
) -> None:
    seeds = range(THOROUGH_SEEDS if thorough else SEEDS)
    assert any(is_split(seed, members, byzantine_count, two_node_count) for seed in seeds) == should_split


@pytest.mark.parametrize("has_second", [False, True])
def test_second_node_still_votes_under_epoch_its_member_abandoned(*, has_second: bool) -> None:
    """The north lies: it commits the next epoch, and asks under the old one. The board has heard of no commit."""
    coalition = MemoryCoalition(ballots=True)
    members = (NORTH, SOUTH, INSTITUTE)
    if has_second:
        add_second_node(coalition, SOUTH)
    chosen = sign_ballot_commits(
        coalition, build_next_epoch(coalition, START - 1, signers=members, certificate="ballot"), members
    )
    coalition.distribute_records(*chosen, recipients=(SOUTH, INSTITUTE))
    simulation = Simulation(coalition, 0)
    assert (PermitTally in request_votes_from_all_nodes(simulation, NORTH)) == has_second
    assert BOARD in {vote.header.member for vote in simulation.votes}
