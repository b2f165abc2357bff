"""Tests that simulated nodes choose successive epochs despite faults and dishonest members.

The epochs change members and keys. A failure prints the seed that reproduces it.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from random import Random

import pytest

from ballot_simulation import FAULT_PERIOD_S, BallotSimulation, build_ballot_coalition
from comity.attestation.authority import epochs as epochs_module
from comity.attestation.authority.epochs import compute_fault_tolerance
from comity.attestation.state_machines import next_epoch as succession_module
from comity.attestation.state_machines import record_set as record_set_module
from comity.node.core import peer_requests as answering_module
from comity.node.core.core import CoalitionCore
from comity.node.core.next_epoch import EpochChooser
from comity.protocol.exchange.frames import PageFrame

pytestmark = pytest.mark.slow_file

SEEDS = range(30)
THOROUGH_SEEDS = 1_000
THOROUGH_ONLY = pytest.mark.thorough("test_ballots.py has other seeds of this test")
RECOVERY_SEEDS = [pytest.param(seed, marks=[THOROUGH_ONLY] if seed % 3 else []) for seed in range(12)]
BACK_S = 10.0
"""Seconds after the storm in which everybody comes back."""
CHOSEN_S = 60.0
"""Seconds within which a signed draft is chosen once messages get through."""


def build_simulation(seed: int) -> BallotSimulation:
    """Up to f members lie or are silent. Quorums sign a draft every few seconds, often with rivals."""
    rng = Random(seed)
    size = 7 if seed % 20 == 9 else 4
    coalition = build_ballot_coalition(size)
    members = sorted(coalition.members)[:size]
    faulty_members = rng.sample(members, compute_fault_tolerance(size))
    kinds = [rng.choice(("lies", "is silent", "")) for _ in faulty_members]
    byzantine_members = frozenset(
        name for name, kind in zip(faulty_members, kinds, strict=True) if kind == "lies"
    )
    silent_members = frozenset(
        name for name, kind in zip(faulty_members, kinds, strict=True) if kind == "is silent"
    )
    disconnected_pair = frozenset(rng.sample(sorted({*members} - {*faulty_members}), 2 * rng.randint(0, 1)))
    # A restored node first reads the records of all others.
    restores = not silent_members and not disconnected_pair
    loses_keys = rng.random() < 0.5
    simulation = BallotSimulation(
        seed,
        memory_coalition=coalition,
        byzantine_members=byzantine_members,
        silent=silent_members,
        disconnected_pair=disconnected_pair,
        restores=restores,
        loses_keys=loses_keys,
    )
    timestamp = 0.0
    while (timestamp := timestamp + rng.uniform(3.0, 13.0)) < FAULT_PERIOD_S:
        simulation.schedule_after(timestamp, lambda: simulation.propose_drafts(rng.choice((1, 2, 2, 3))))
    return simulation


def run_simulation(seed: int) -> BallotSimulation:
    """One run to its end, and the conditions that it has to meet."""
    simulation = build_simulation(seed)
    try:
        simulation.run(FAULT_PERIOD_S + BACK_S)
        simulation.check_epochs()
        number = simulation.find_newest_epoch().number
        simulation.propose_drafts(draft_count=2)
        while lagging_members := simulation.list_lagging_members(number):
            assert simulation.now < FAULT_PERIOD_S + BACK_S + CHOSEN_S, (
                f"{lagging_members} know no epoch after the storm"
            )
            simulation.run(simulation.now + 1.0)
        simulation.check_epochs()
        simulation.count("epochs")
    except Exception as exc:
        exc.add_note(f"weather({seed}) repeats it")
        raise
    return simulation


def test_epochs_never_fork_and_next_epoch_is_chosen_under_faults(*, thorough: bool) -> None:
    """A storm in which nothing happens would show nothing: each fault has to happen, too."""
    counts: Counter[str] = Counter()
    seed_count = int(os.environ.get("COMITY_SEEDS", THOROUGH_SEEDS if thorough else 0))
    for seed in range(seed_count) if seed_count else SEEDS:
        counts.update(run_simulation(seed).counts)
    changes = ("joined", "dismissed", "renewed")
    faults = ("kill", "power", "disk", "restored", "lost", "deaf", "parted")
    assert all(counts[what] >= 2 for what in changes + faults), counts


@pytest.mark.parametrize("seed", RECOVERY_SEEDS)
def test_coalition_chooses_epoch_after_nodes_replace_their_keys(seed: int) -> None:
    """Each member follows docs/recovery: for a lost key, a stolen key or a lost disk. No epoch names the new keys."""
    rng = Random(seed)
    size = rng.choice((4, 5, 7))
    simulation = BallotSimulation(seed, memory_coalition=build_ballot_coalition(size), restores=False)
    simulation.run(FAULT_PERIOD_S + BACK_S)
    members = sorted(simulation.find_newest_epoch().members)
    for name in rng.sample(members, rng.randint(len(members) - 1, len(members))):
        page = rng.choice(("lost-key", "stolen-key", "restore"))
        simulation.rotate_node_key(name, keeps=False)
        simulation.crash_node(name, "kill")
        if page == "restore":
            simulation.restore_backup(name)
        simulation.run(simulation.now + rng.uniform(1.0, 4 * BACK_S))
    number = simulation.find_newest_epoch().number
    simulation.propose_drafts()
    simulation.run(simulation.now + CHOSEN_S)
    assert not simulation.list_lagging_members(number)
    simulation.check_epochs()


@pytest.mark.quick
@pytest.mark.mostly_slow(12)
@pytest.mark.parametrize("seed", RECOVERY_SEEDS)
def test_coalition_chooses_epoch_after_clocks_ran_ahead(seed: int) -> None:
    """Any number of members take part in ballots while their clocks are ahead by up to weeks."""
    rng = Random(seed)
    simulation = BallotSimulation(
        seed, memory_coalition=build_ballot_coalition(rng.choice((4, 5, 7))), restores=False
    )
    simulation.run(FAULT_PERIOD_S + BACK_S)
    members = sorted(simulation.find_newest_epoch().members)
    for name in rng.sample(members, rng.randint(1, len(members))):
        simulation.set_clock(name, rng.choice((100, 10_000, 2_000_000)))
    number = simulation.find_newest_epoch().number
    simulation.propose_drafts(draft_count=2)
    simulation.run(simulation.now + rng.uniform(1.0, 3 * BACK_S))
    for name in members:
        simulation.set_clock(name, 0)
    simulation.run(simulation.now + 2 * CHOSEN_S)
    assert not simulation.list_lagging_members(number)
    simulation.check_epochs()


def test_simulation_is_deterministic_for_seed() -> None:
    traces = [run_simulation(seed).trace for seed in (3, 3, 4)]
    assert traces[0] == traces[1] != traces[2]


# Faults that are planted, to see that they are found


def planted_commits_below(monkeypatch: pytest.MonkeyPatch) -> None:
    """Members that commit in a ballot below their last one."""
    original = succession_module.may_commit
    monkeypatch.setattr(
        succession_module,
        "may_commit",
        lambda statements, *rest: original(statements._replace(last=-1), *rest),
    )


def inject_missing_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Members that forget which epoch they have committed."""
    original = succession_module.may_prepare
    monkeypatch.setattr(
        succession_module,
        "may_prepare",
        lambda statements, *rest: original(statements._replace(lock=None), *rest),
    )


def inject_small_quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    """A quorum less by one."""
    monkeypatch.setattr(epochs_module, "compute_quorum_size", lambda members: 2 * members // 3)


def inject_stale_quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    """A quorum that stays the same when the number of members changes."""
    original = record_set_module.verify_successor
    monkeypatch.setattr(
        record_set_module,
        "verify_successor",
        lambda current, *rest: replace(original(current, *rest), quorum=current.quorum),
    )


def inject_withheld_epochs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Members that do not tell a dismissed one of the epochs after its last."""
    monkeypatch.setattr(
        answering_module, "_build_epochs_page", lambda core, _: PageFrame(core.store.incarnation, 0)
    )


def inject_premature_restoration(monkeypatch: pytest.MonkeyPatch) -> None:
    """Restored nodes that speak before they have read what they had said."""
    monkeypatch.setattr(EpochChooser, "_has_complete_ballot_history", lambda *_: True)


def inject_send_before_flush(monkeypatch: pytest.MonkeyPatch) -> None:
    """Statements that leave a node before they are on its disk."""
    original = CoalitionCore.publish
    monkeypatch.setattr(
        CoalitionCore,
        "publish",
        lambda core, records, **kwargs: original(core, records, **{**kwargs, "durable": False}),
    )


@pytest.mark.parametrize(
    ("inject_bug", "seed"),
    [
        (planted_commits_below, 2),
        (inject_missing_lock, 3),
        (inject_small_quorum, 0),
        (inject_stale_quorum, 0),
        (inject_withheld_epochs, 14),
        (inject_premature_restoration, 22),
        (inject_send_before_flush, 0),
    ],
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
