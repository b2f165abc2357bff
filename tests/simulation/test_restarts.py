"""Tests simulated nodes under crashes, power loss, full disks, and one-way network partitions.

A failure prints the seed that reproduces it.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from comity.attestation.state_machines import requester as requester_module
from comity.attestation.state_machines import voter as voter_module
from comity.attestation.state_machines.voter import StoreVote
from comity.node.core.core import CoalitionCore
from crash_points import CrashableMemoryStore, CrashKind
from crash_simulation import DEADLINE_S, CrashSimulation, FaultRates

pytestmark = pytest.mark.slow

SEEDS = (*range(5), 8)
THOROUGH_SEEDS = 96
"""An ordinary run includes each seed that is listed with a planted fault."""


def build_simulation(seed: int, fault_rates: FaultRates | None = None) -> CrashSimulation:
    """Everybody makes something, and wants what is refused, and what is disputed meanwhile."""
    simulation = CrashSimulation(seed, fault_rates or FaultRates())
    for index, name in enumerate(sorted(simulation.memory_coalition.members)):
        for timestamp, asset in (
            (0.0, "plain/a"),
            (20.0, "plain/b"),
            (40.0, "plain/disputed"),
            (60.0, "forbidden/a"),
        ):
            simulation.schedule_step(name, asset, timestamp + index)
        for timestamp in (41.0, 45.0, 50.0, 60.0):
            simulation.dispute(name, timestamp + index)
    return simulation


def is_over(simulation: CrashSimulation) -> bool:
    """Whether all that is right is made, all that is wrong refused, and everybody is back."""
    names = set(simulation.memory_coalition.members)
    expected_outputs = {(name, asset) for name in names for asset in ("plain/a", "plain/b")}
    return (
        expected_outputs <= simulation.materialized
        and {(name, "forbidden/a") for name in names} <= simulation.refused
        and None not in simulation.cores.values()
    )


def run_simulation(seed: int) -> CrashSimulation:
    """One run, to its end, and what must hold of it."""
    simulation = build_simulation(seed)
    try:
        simulation.run_until(lambda: is_over(simulation), DEADLINE_S)
        simulation.check()
        simulation.check_slots()
        assert is_over(simulation), (
            f"after the storm only {simulation.materialized} and refused {simulation.refused}"
        )
        assert not {name for name, asset in simulation.materialized if asset == "forbidden/a"}
    except Exception as exc:
        exc.add_note(f"weather({seed}) repeats it")
        raise
    return simulation


def test_crashed_nodes_recover_without_contradicting_themselves(*, thorough: bool) -> None:
    """A storm in which nothing happens would show nothing: every fault has to happen, too."""
    counts: Counter[str] = Counter()
    seed_count = int(os.environ.get("COMITY_SEEDS", THOROUGH_SEEDS if thorough else 0))
    for seed in range(seed_count) if seed_count else SEEDS:
        counts.update(run_simulation(seed).counts)
    assert all(counts[what] >= 2 for what in ("kill", "power", "disk", "full", "deaf")), counts


def test_simulation_is_deterministic_for_seed() -> None:
    def trace(seed: int, seconds: float) -> str:
        simulation = build_simulation(seed)
        simulation.run(seconds)
        return simulation.trace

    assert trace(3, 60.0) == trace(3, 60.0)
    assert trace(3, 10.0) != trace(4, 10.0)


# Faults that are planted, to see that they are found


def inject_missing_margin(monkeypatch: pytest.MonkeyPatch) -> None:
    """Voters and requesters that take up a t from before their process began."""
    for module in (voter_module, requester_module):
        monkeypatch.setattr(module, "START_MARGIN_S", -1_000_000)


def inject_unstored_vote(monkeypatch: pytest.MonkeyPatch) -> None:
    """A vote that is sent and never stored."""
    original = CoalitionCore._apply_voter_effects
    monkeypatch.setattr(
        CoalitionCore,
        "_apply_voter_effects",
        lambda core, effects: original(core, tuple(e for e in effects if not isinstance(e, StoreVote))),
    )


def inject_lost_votes(monkeypatch: pytest.MonkeyPatch) -> None:
    """A store that has lost its votes whenever it is opened."""
    original = CrashableMemoryStore.recover_after_crash

    def reopen_store(store: CrashableMemoryStore, crash_kind: CrashKind) -> CrashableMemoryStore:
        reopened_store = original(store, crash_kind)
        for record_id in [i for i, r in reopened_store._records.items() if _get_kind(r) == "vote"]:
            del reopened_store._records[record_id]
        return reopened_store

    monkeypatch.setattr(CrashableMemoryStore, "recover_after_crash", reopen_store)


def _get_kind(stored_record: Any) -> str:
    return str(getattr(stored_record, "record", stored_record).header.kind)


@pytest.mark.parametrize(
    ("inject_bug", "seed"),
    [(inject_missing_margin, 8), (inject_unstored_vote, 0), (inject_lost_votes, 0)],
)
def test_injected_bugs_are_detected(
    inject_bug: Callable[[pytest.MonkeyPatch], None], seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`seed` is tried first: it has found the fault before. Any of those that always run may find it."""
    inject_bug(monkeypatch)
    with pytest.raises(AssertionError):
        run_all_seeds(seed, *SEEDS)


def run_all_seeds(*seeds: int) -> None:
    for seed in seeds:
        run_simulation(seed)
