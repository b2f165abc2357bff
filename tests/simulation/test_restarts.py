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


def told(seed: int, storm: FaultRates | None = None) -> CrashSimulation:
    """Everybody makes something, and wants what is refused, and what is disputed meanwhile."""
    town = CrashSimulation(seed, storm or FaultRates())
    for index, name in enumerate(sorted(town.world.members)):
        for at, asset in (
            (0.0, "plain/a"),
            (20.0, "plain/b"),
            (40.0, "plain/disputed"),
            (60.0, "forbidden/a"),
        ):
            town.schedule_step(name, asset, at + index)
        for at in (41.0, 45.0, 50.0, 60.0):
            town.dispute(name, at + index)
    return town


def is_over(town: CrashSimulation) -> bool:
    """Whether all that is right is made, all that is wrong refused, and everybody is back."""
    names = set(town.world.members)
    made = {(name, asset) for name in names for asset in ("plain/a", "plain/b")}
    return (
        made <= town.made
        and {(name, "forbidden/a") for name in names} <= town.refused
        and None not in town.cores.values()
    )


def weather(seed: int) -> CrashSimulation:
    """One run, to its end, and what must hold of it."""
    town = told(seed)
    try:
        town.run_until(lambda: is_over(town), DEADLINE_S)
        town.check()
        town.check_slots()
        assert is_over(town), f"after the storm only {town.made} and refused {town.refused}"
        assert not {name for name, asset in town.made if asset == "forbidden/a"}
    except Exception as exc:
        exc.add_note(f"weather({seed}) repeats it")
        raise
    return town


def test_crashed_nodes_recover_without_contradicting_themselves(*, thorough: bool) -> None:
    """A storm in which nothing happens would show nothing: every fault has to happen, too."""
    counts: Counter[str] = Counter()
    wanted = int(os.environ.get("COMITY_SEEDS", THOROUGH_SEEDS if thorough else 0))
    for seed in range(wanted) if wanted else SEEDS:
        counts.update(weather(seed).counts)
    assert all(counts[what] >= 2 for what in ("kill", "power", "disk", "full", "deaf")), counts


def test_simulation_is_deterministic_for_seed() -> None:
    def trace(seed: int, seconds: float) -> str:
        town = told(seed)
        town.run(seconds)
        return town.trace

    assert trace(3, 60.0) == trace(3, 60.0)
    assert trace(3, 10.0) != trace(4, 10.0)


# Faults that are planted, to see that they are found


def planted_no_margin(monkeypatch: pytest.MonkeyPatch) -> None:
    """Voters and requesters that take up a t from before their process began."""
    for module in (voter_module, requester_module):
        monkeypatch.setattr(module, "START_MARGIN_S", -1_000_000)


def planted_vote_before_storing(monkeypatch: pytest.MonkeyPatch) -> None:
    """A vote that is sent and never stored."""
    original = CoalitionCore._apply_voter_effects
    monkeypatch.setattr(
        CoalitionCore,
        "_apply_voter_effects",
        lambda core, effects: original(core, tuple(e for e in effects if not isinstance(e, StoreVote))),
    )


def planted_votes_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    """A store that has lost its votes whenever it is opened."""
    original = CrashableMemoryStore.recover_after_crash

    def reborn(store: CrashableMemoryStore, death: CrashKind) -> CrashableMemoryStore:
        again = original(store, death)
        for record_id in [i for i, r in again._records.items() if _kind(r) == "vote"]:
            del again._records[record_id]
        return again

    monkeypatch.setattr(CrashableMemoryStore, "recover_after_crash", reborn)


def _kind(kept: Any) -> str:
    return str(getattr(kept, "record", kept).header.kind)


@pytest.mark.parametrize(
    ("plant", "seed"),
    [(planted_no_margin, 8), (planted_vote_before_storing, 0), (planted_votes_forgotten, 0)],
)
def test_injected_bugs_are_detected(
    plant: Callable[[pytest.MonkeyPatch], None], seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`seed` is tried first: it has found the fault before. Any of those that always run may find it."""
    plant(monkeypatch)
    with pytest.raises(AssertionError):
        all_of(seed, *SEEDS)


def all_of(*seeds: int) -> None:
    for seed in seeds:
        weather(seed)
