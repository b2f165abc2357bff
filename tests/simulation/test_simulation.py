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

from comity.attestation.evaluation import evaluator as evaluator_module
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


def build_simulation(
    seed: int, members: tuple[str, ...] = FOUR_MEMBERS
) -> tuple[Simulation, list[SignedRecord]]:
    """A world with a few intents: plain, wrong, and one that waits for an approval."""
    rng = Random(seed)
    coalition = MemoryCoalition(members)
    simulation = Simulation(
        coalition,
        seed,
        NetworkFaults(
            loss=rng.choice([0.0, 0.1, 0.3]),
            duplicate=rng.choice([0.0, 0.2]),
            slow=rng.choice([0.0, 0.1]),
        ),
    )
    faults = (len(members) - 1) // 3
    for name in rng.sample(sorted(members), rng.randint(0, faults)):
        simulation.byzantine_members[name] = BYZANTINE_VOTERS[rng.choice(sorted(BYZANTINE_VOTERS))]
    intents: list[SignedRecord] = []
    for index, name in enumerate(sorted(members)):
        organization = coalition[name]
        right = organization.intent(f"plain/a{index}", run=f"right-{index}")
        forbidden_intent = organization.intent(f"forbidden/a{index}", run=f"wrong-{index}")
        simulation.submit_intent(right, scheduled_time=rng.uniform(0, 5))
        simulation.submit_intent(forbidden_intent, scheduled_time=rng.uniform(0, 5))
        intents += [right, forbidden_intent]
    return simulation, intents


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
def test_safety_and_liveness(seed: int) -> None:
    members = FOUR_MEMBERS if seed % 3 else SEVEN
    simulation, intents = build_simulation(seed, members)
    simulation.run(START + 60)
    # From here on messages get through.
    simulation.faults = NetworkFaults()
    simulation.run(START + 1800)
    simulation.check_safety()
    for intent in intents:
        status = simulation.settled.get(intent.id)
        requester = intent.header.member
        right = b"plain/" in (intent.body_bytes or b"")
        if right:
            # The right is decided although up to f lie or are silent; a liar may also ask for itself.
            assert status == "permitted", (seed, requester, status, simulation.byzantine_members)
        else:
            assert status != "permitted", (seed, requester, "the wrong was admitted")


@pytest.mark.slow
def test_simulation_is_deterministic_for_seed() -> None:
    traces = set()
    for _ in range(2):
        simulation, _ = build_simulation(7)
        simulation.run(START + 120)
        traces.add(simulation.trace)
    assert len(traces) == 1
    other, _ = build_simulation(8)
    other.run(START + 120)
    assert other.trace not in traces


@pytest.mark.slow
def test_deferred_intent_is_permitted_after_approval() -> None:
    for seed in range(4):
        coalition = MemoryCoalition()
        institute = coalition[INSTITUTE]
        officer = coalition[SOUTH].credential(
            "operator/dpo",
            classes=("data-protection-officer",),
            actions=("approve",),
            assets=(f"{INSTITUTE}/**",),
        )
        coalition.distribute_records(officer)
        simulation = Simulation(coalition, seed, NetworkFaults(loss=0.2, duplicate=0.2))
        intent = institute.intent("pooled")
        simulation.submit_intent(intent)
        simulation.run(START + 30)
        assert simulation.settled[intent.id] in ("deferred", "held"), seed
        simulation.faults = NetworkFaults()
        simulation.propagate_record(
            coalition[SOUTH].approve("operator/dpo", intent), scheduled_time=30, recipients=(INSTITUTE,)
        )
        simulation.run(START + 200)
        assert simulation.settled[intent.id] == "permitted", seed
        simulation.check_safety()


def test_intent_without_quorum_is_paused_and_resumes_automatically() -> None:
    coalition = MemoryCoalition()
    simulation = Simulation(coalition, 1)
    simulation.down = {BOARD: (0.0, START + 100.0), NORTH: (0.0, START + 100.0)}
    intent = coalition[SOUTH].intent("plain/a")
    simulation.submit_intent(intent)
    simulation.run(START + 60)
    assert simulation.settled[intent.id] == "held"
    simulation.run(START + 900)
    assert simulation.settled[intent.id] == "permitted"


def inject_small_tally(monkeypatch: pytest.MonkeyPatch) -> None:
    """A tally that takes one vote too few."""
    original = tally_module._find_best_permit
    monkeypatch.setattr(
        tally_module,
        "_find_best_permit",
        lambda v, i, q, *rest, **kwargs: original(v, i, q - 1, *rest, **kwargs),
    )


def inject_generous_claim(monkeypatch: pytest.MonkeyPatch) -> None:
    """A claim that takes the highest mode instead of the meet."""
    original = outcome_module.combine_outcomes

    def join(left: Outcome, right: Outcome, full: Extent) -> Outcome:
        return left if left.mode.rank >= right.mode.rank else original(left, right, full)

    monkeypatch.setattr(tally_module, "combine_outcomes", join)
    # A requester that waits for votes which agree would hardly ever meet two different ones.
    monkeypatch.setattr(requester_module, "find_contradicted_voters", lambda *_: frozenset())


def inject_permissive_evaluation(monkeypatch: pytest.MonkeyPatch) -> None:
    """Voters that execute whatever is asked."""
    original = evaluator_module.evaluate_vote_request

    def evaluate_leniently(case: EvaluationContext) -> Evaluation | EvaluationFault:
        evaluation = original(case)
        if isinstance(evaluation, EvaluationFault):
            return evaluation
        fulls = compute_full_extents(case.intent.body)
        classes = tuple(
            msgspec.structs.replace(c, outcome=build_execute_outcome(f))
            for c, f in zip(evaluation.classes, fulls, strict=True)
        )
        return dataclasses.replace(evaluation, classes=classes)

    monkeypatch.setattr(voter_module, "evaluate_vote_request", evaluate_leniently)


@pytest.mark.parametrize(
    "inject_bug", [inject_small_tally, inject_generous_claim, inject_permissive_evaluation]
)
@pytest.mark.slow
def test_injected_bugs_are_detected(
    inject_bug: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    inject_bug(monkeypatch)
    with pytest.raises(AssertionError):
        run_all_seeds()


def run_all_seeds() -> None:
    for seed in range(SEEDS):
        test_safety_and_liveness(seed)


def test_outcomes_match_policy_rules() -> None:
    coalition = MemoryCoalition()
    north = coalition[NORTH]
    assert coalition.decide(north.intent("plain/a")).status == "permitted"
    refused = coalition.decide(north.intent("forbidden/a"))
    assert refused.status == "refused"
    assert {c.code for c in refused.causes} == {"forbidden_class"}
    assert all(
        j.outcome.mode is OutcomeKind.REFUSE for v in refused.votes.values() for j in v.body.judgements
    )
