"""Tests the real core over a simulated unreliable network, with many seeds.

A failure prints the seed that reproduces it.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Callable
from random import Random

import msgspec
import pytest

from comity.attestation.evaluation import evaluator as judgement_module
from comity.attestation.evaluation import tally as tally_module
from comity.attestation.evaluation.evaluation_context import Evaluation, EvaluationContext, EvaluationFault
from comity.attestation.evaluation.tally import compute_full_extents
from comity.attestation.state_machines import requester as requester_module
from comity.attestation.state_machines import voter as voter_module
from comity.protocol.bodies import outcome as outcome_module
from comity.protocol.bodies.outcome import Extent, Outcome, OutcomeKind, build_execute_outcome
from comity.protocol.serialization.envelope import SignedRecord
from memory_coalition import BOARD, FOUR_MEMBERS, INSTITUTE, NORTH, SOUTH, START, MemoryCoalition
from voting_simulation import BYZANTINE_VOTERS, NetworkFaults, Simulation

SEEDS = int(os.environ.get("COMITY_SEEDS", "30"))
SEVEN = tuple(f"member-{letter}.example" for letter in "abcdefg")


def build(seed: int, members: tuple[str, ...] = FOUR_MEMBERS) -> tuple[Simulation, list[SignedRecord]]:
    """A world with a few intents: plain, wrong, and one that waits for an approval."""
    rng = Random(seed)
    world = MemoryCoalition(members)
    simulation = Simulation(
        world,
        seed,
        NetworkFaults(
            loss=rng.choice([0.0, 0.1, 0.3]),
            duplicate=rng.choice([0.0, 0.2]),
            slow=rng.choice([0.0, 0.1]),
        ),
    )
    faults = (len(members) - 1) // 3
    for name in rng.sample(sorted(members), rng.randint(0, faults)):
        simulation.liars[name] = BYZANTINE_VOTERS[rng.choice(sorted(BYZANTINE_VOTERS))]
    intents: list[SignedRecord] = []
    for index, name in enumerate(sorted(members)):
        organization = world[name]
        right = organization.intent(f"plain/a{index}", run=f"right-{index}")
        wrong = organization.intent(f"forbidden/a{index}", run=f"wrong-{index}")
        simulation.submit_intent(right, at=rng.uniform(0, 5))
        simulation.submit_intent(wrong, at=rng.uniform(0, 5))
        intents += [right, wrong]
    return simulation, intents


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
def test_safety_and_liveness(seed: int) -> None:
    members = FOUR_MEMBERS if seed % 3 else SEVEN
    simulation, intents = build(seed, members)
    simulation.run(START + 60)
    # From here on messages get through.
    simulation.faults = NetworkFaults()
    simulation.run(START + 1800)
    simulation.check_safety()
    for intent in intents:
        standing = simulation.settled.get(intent.id)
        requester = intent.header.member
        right = b"plain/" in (intent.body_bytes or b"")
        if right:
            # The right is decided although up to f lie or are silent; a liar may also ask for itself.
            assert standing == "permitted", (seed, requester, standing, simulation.liars)
        else:
            assert standing != "permitted", (seed, requester, "the wrong was admitted")


@pytest.mark.slow
def test_simulation_is_deterministic_for_seed() -> None:
    traces = set()
    for _ in range(2):
        simulation, _ = build(7)
        simulation.run(START + 120)
        traces.add(simulation.trace)
    assert len(traces) == 1
    other, _ = build(8)
    other.run(START + 120)
    assert other.trace not in traces


@pytest.mark.slow
def test_deferred_intent_is_permitted_after_approval() -> None:
    for seed in range(4):
        world = MemoryCoalition()
        institute = world[INSTITUTE]
        officer = world[SOUTH].credential(
            "operator/dpo",
            classes=("data-protection-officer",),
            actions=("approve",),
            assets=(f"{INSTITUTE}/**",),
        )
        world.distribute_records(officer)
        simulation = Simulation(world, seed, NetworkFaults(loss=0.2, duplicate=0.2))
        intent = institute.intent("pooled")
        simulation.submit_intent(intent)
        simulation.run(START + 30)
        assert simulation.settled[intent.id] in ("deferred", "held"), seed
        simulation.faults = NetworkFaults()
        simulation.propagate_record(world[SOUTH].approve("operator/dpo", intent), at=30, only=(INSTITUTE,))
        simulation.run(START + 200)
        assert simulation.settled[intent.id] == "permitted", seed
        simulation.check_safety()


def test_intent_without_quorum_is_paused_and_resumes_automatically() -> None:
    world = MemoryCoalition()
    simulation = Simulation(world, 1)
    simulation.down = {BOARD: (0.0, START + 100.0), NORTH: (0.0, START + 100.0)}
    intent = world[SOUTH].intent("plain/a")
    simulation.submit_intent(intent)
    simulation.run(START + 60)
    assert simulation.settled[intent.id] == "held"
    simulation.run(START + 900)
    assert simulation.settled[intent.id] == "permitted"


def planted_double_count(monkeypatch: pytest.MonkeyPatch) -> None:
    """A tally that takes one vote too few."""
    original = tally_module._find_best_permit
    monkeypatch.setattr(
        tally_module,
        "_find_best_permit",
        lambda v, i, q, *rest, **named: original(v, i, q - 1, *rest, **named),
    )


def planted_generous_claim(monkeypatch: pytest.MonkeyPatch) -> None:
    """A claim that takes the highest mode instead of the meet."""
    original = outcome_module.combine_outcomes

    def join(left: Outcome, right: Outcome, full: Extent) -> Outcome:
        return left if left.mode.rank >= right.mode.rank else original(left, right, full)

    monkeypatch.setattr(tally_module, "combine_outcomes", join)
    # A requester that waits for votes which agree would hardly ever meet two different ones.
    monkeypatch.setattr(requester_module, "find_contradicted_voters", lambda *_: frozenset())


def planted_deaf_judgement(monkeypatch: pytest.MonkeyPatch) -> None:
    """Voters that execute whatever is asked."""
    original = judgement_module.evaluate_vote_request

    def lenient(case: EvaluationContext) -> Evaluation | EvaluationFault:
        judgement = original(case)
        if isinstance(judgement, EvaluationFault):
            return judgement
        fulls = compute_full_extents(case.intent.body)
        classes = tuple(
            msgspec.structs.replace(c, outcome=build_execute_outcome(f))
            for c, f in zip(judgement.classes, fulls, strict=True)
        )
        return dataclasses.replace(judgement, classes=classes)

    monkeypatch.setattr(voter_module, "evaluate_vote_request", lenient)


@pytest.mark.parametrize("plant", [planted_double_count, planted_generous_claim, planted_deaf_judgement])
@pytest.mark.slow
def test_injected_bugs_are_detected(
    plant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(AssertionError):
        all_seeds()


def all_seeds() -> None:
    for seed in range(SEEDS):
        test_safety_and_liveness(seed)


def test_outcomes_match_policy_rules() -> None:
    world = MemoryCoalition()
    north = world[NORTH]
    assert world.decide(north.intent("plain/a")).status == "permitted"
    refused = world.decide(north.intent("forbidden/a"))
    assert refused.status == "refused"
    assert {c.code for c in refused.causes} == {"forbidden_class"}
    assert all(
        j.outcome.mode is OutcomeKind.REFUSE for v in refused.votes.values() for j in v.body.judgements
    )
