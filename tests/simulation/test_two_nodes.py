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


def add_second_node(world: MemoryCoalition, member: str) -> str:
    """Give an honest member another node with its own key and records. Returns the name of that node in the world."""
    second = copy(world[member])
    second.certificate = second.certify("n2")
    second.node = second.build_node_identity("n2", second.certificate)
    second.reset()
    world.members[f"{member} n2"] = second
    world.common.append(second.certificate)
    world.distribute_records(*world.common)
    return f"{member} n2"


def ask_every_node(simulation: Simulation, requester: str) -> set[type]:
    """A lying requester sends one ask to all nodes, and sorts the votes. Returns the decisions that they carry."""
    world = simulation.world
    liar = simulation.world[requester]
    intent = liar.intent("plain/a")
    effects = liar.requester.handle(START, IntentFiled(intent, ()))
    (sent,) = (each for each in effects if isinstance(each, SendVoteRequest))
    for node in world.members:
        simulation.schedule_at(
            START, partial(simulation._send_vote_request, requester, node, sent.ask, sent.attached)
        )
    simulation.run(START + 4)
    held = liar.holdings
    held.admit(simulation.votes)
    votes = [held.get(vote.id) for vote in simulation.votes if sent.ask.id in vote.body_bytes]
    sides = ([v for v in votes if v.body.judgements[0].outcome.mode is mode] for mode in OutcomeKind)
    return {type(tally_votes(side, held.get(sent.ask.id), held.get(intent.id), held.epoch)) for side in sides}


def is_split(seed: int, members: tuple[str, ...], liars: int, doubled: int) -> bool:
    """Whether one round gets a permit and a refusal. The requester shows a revocation to some nodes only."""
    world = MemoryCoalition(members)
    requester = members[0]
    seconds = [add_second_node(world, name) for name in members[liars : liars + doubled]]
    others = members[liars + doubled :]
    informed = Random(seed).sample(others, seed % (len(others) + 1))
    credential = world[requester].credentials["automation/main"][1]
    world.distribute_records(world[requester].revoke(credential.id), only=[*seconds, *informed])
    simulation = Simulation(
        world, seed, NetworkFaults(duplicate=0.2), dict.fromkeys(members[:liars], vote_both_ways)
    )
    decisions = ask_every_node(simulation, requester)
    simulation.check_safety()
    accused = {one.member for one, _ in world[requester].holdings.drain_contradictions()}
    assert accused <= set(members[:liars]), "an honest member is accused"
    return {PermitTally, RefusalTally} <= decisions


@pytest.mark.slow
@pytest.mark.parametrize(
    ("members", "liars", "doubled", "breaks"),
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
    members: tuple[str, ...], liars: int, doubled: int, *, breaks: bool, thorough: bool
) -> None:
    seeds = range(THOROUGH_SEEDS if thorough else SEEDS)
    assert any(is_split(seed, members, liars, doubled) for seed in seeds) == breaks


@pytest.mark.parametrize("has_second", [False, True])
def test_second_node_still_votes_under_epoch_its_member_abandoned(*, has_second: bool) -> None:
    """The north lies: it commits the next epoch, and asks under the old one. The board has heard of no commit."""
    world = MemoryCoalition(ballots=True)
    three = (NORTH, SOUTH, INSTITUTE)
    if has_second:
        add_second_node(world, SOUTH)
    chosen = sign_ballot_commits(
        world, build_next_epoch(world, START - 1, signers=three, certificate="ballot"), three
    )
    world.distribute_records(*chosen, only=(SOUTH, INSTITUTE))
    simulation = Simulation(world, 0)
    assert (PermitTally in ask_every_node(simulation, NORTH)) == has_second
    assert BOARD in {vote.header.member for vote in simulation.votes}
