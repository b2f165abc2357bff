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

from ballot_simulation import FAULT_PERIOD_S, BallotSimulation, build_ballot_world
from comity.attestation.authority import epochs as epochs_module
from comity.attestation.authority.epochs import compute_fault_tolerance
from comity.attestation.state_machines import next_epoch as succession_module
from comity.attestation.state_machines import record_set as holdings_module
from comity.node.core import peer_requests as answering_module
from comity.node.core.core import CoalitionCore
from comity.node.core.next_epoch import EpochChooser
from comity.protocol.exchange.frames import PageFrame

pytestmark = pytest.mark.slow_file

SEEDS = range(30)
THOROUGH_SEEDS = 1_000
FURTHER = pytest.mark.thorough("test_ballots.py has other seeds of this test")
RECOVERY_SEEDS = [pytest.param(seed, marks=[FURTHER] if seed % 3 else []) for seed in range(12)]
BACK_S = 10.0
"""Seconds after the storm in which everybody comes back."""
CHOSEN_S = 60.0
"""Seconds within which a signed draft is chosen once messages get through."""


def told(seed: int) -> BallotSimulation:
    """Up to f members lie or are silent. Quorums sign a draft every few seconds, often with rivals."""
    choice = Random(seed)
    size = 7 if seed % 20 == 9 else 4
    world = build_ballot_world(size)
    members = sorted(world.members)[:size]
    faulty = choice.sample(members, compute_fault_tolerance(size))
    kinds = [choice.choice(("lies", "is silent", "")) for _ in faulty]
    liars = frozenset(name for name, kind in zip(faulty, kinds, strict=True) if kind == "lies")
    silent = frozenset(name for name, kind in zip(faulty, kinds, strict=True) if kind == "is silent")
    apart = frozenset(choice.sample(sorted({*members} - {*faulty}), 2 * choice.randint(0, 1)))
    # A restored node first reads the records of all others.
    restores = not silent and not apart
    loses_keys = choice.random() < 0.5
    town = BallotSimulation(
        seed,
        world=world,
        liars=liars,
        silent=silent,
        apart=apart,
        restores=restores,
        loses_keys=loses_keys,
    )
    at = 0.0
    while (at := at + choice.uniform(3.0, 13.0)) < FAULT_PERIOD_S:
        town.schedule_after(at, lambda: town.propose_drafts(choice.choice((1, 2, 2, 3))))
    return town


def weather(seed: int) -> BallotSimulation:
    """One run to its end, and the conditions that it has to meet."""
    town = told(seed)
    try:
        town.run(FAULT_PERIOD_S + BACK_S)
        town.check_epochs()
        number = town.find_newest_epoch().number
        town.propose_drafts(rivals=2)
        while behind := town.list_lagging_members(number):
            assert town.now < FAULT_PERIOD_S + BACK_S + CHOSEN_S, f"{behind} know no epoch after the storm"
            town.run(town.now + 1.0)
        town.check_epochs()
        town.count("epochs")
    except Exception as exc:
        exc.add_note(f"weather({seed}) repeats it")
        raise
    return town


def test_epochs_never_fork_and_next_epoch_is_chosen_under_faults(*, thorough: bool) -> None:
    """A storm in which nothing happens would show nothing: each fault has to happen, too."""
    counts: Counter[str] = Counter()
    wanted = int(os.environ.get("COMITY_SEEDS", THOROUGH_SEEDS if thorough else 0))
    for seed in range(wanted) if wanted else SEEDS:
        counts.update(weather(seed).counts)
    changes = ("joined", "dismissed", "renewed")
    faults = ("kill", "power", "disk", "restored", "lost", "deaf", "parted")
    assert all(counts[what] >= 2 for what in changes + faults), counts


@pytest.mark.parametrize("seed", RECOVERY_SEEDS)
def test_coalition_chooses_epoch_after_nodes_replace_their_keys(seed: int) -> None:
    """Each member follows docs/recovery: for a lost key, a stolen key or a lost disk. No epoch names the new keys."""
    choice = Random(seed)
    size = choice.choice((4, 5, 7))
    town = BallotSimulation(seed, world=build_ballot_world(size), restores=False)
    town.run(FAULT_PERIOD_S + BACK_S)
    members = sorted(town.find_newest_epoch().members)
    for name in choice.sample(members, choice.randint(len(members) - 1, len(members))):
        page = choice.choice(("lost-key", "stolen-key", "restore"))
        town.rotate_node_key(name, keeps=False)
        town.crash_node(name, "kill")
        if page == "restore":
            town.restore_backup(name)
        town.run(town.now + choice.uniform(1.0, 4 * BACK_S))
    number = town.find_newest_epoch().number
    town.propose_drafts()
    town.run(town.now + CHOSEN_S)
    assert not town.list_lagging_members(number)
    town.check_epochs()


@pytest.mark.quick
@pytest.mark.mostly_slow(12)
@pytest.mark.parametrize("seed", RECOVERY_SEEDS)
def test_coalition_chooses_epoch_after_clocks_ran_ahead(seed: int) -> None:
    """Any number of members take part in ballots while their clocks are ahead by up to weeks."""
    choice = Random(seed)
    town = BallotSimulation(seed, world=build_ballot_world(choice.choice((4, 5, 7))), restores=False)
    town.run(FAULT_PERIOD_S + BACK_S)
    members = sorted(town.find_newest_epoch().members)
    for name in choice.sample(members, choice.randint(1, len(members))):
        town.set_clock(name, choice.choice((100, 10_000, 2_000_000)))
    number = town.find_newest_epoch().number
    town.propose_drafts(rivals=2)
    town.run(town.now + choice.uniform(1.0, 3 * BACK_S))
    for name in members:
        town.set_clock(name, 0)
    town.run(town.now + 2 * CHOSEN_S)
    assert not town.list_lagging_members(number)
    town.check_epochs()


def test_simulation_is_deterministic_for_seed() -> None:
    traces = [weather(seed).trace for seed in (3, 3, 4)]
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


def planted_no_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Members that forget which epoch they have committed."""
    original = succession_module.may_prepare
    monkeypatch.setattr(
        succession_module,
        "may_prepare",
        lambda statements, *rest: original(statements._replace(lock=None), *rest),
    )


def planted_small_quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    """A quorum less by one."""
    monkeypatch.setattr(epochs_module, "compute_quorum_size", lambda members: 2 * members // 3)


def planted_former_quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    """A quorum that stays the same when the number of members changes."""
    original = holdings_module.verify_successor
    monkeypatch.setattr(
        holdings_module,
        "verify_successor",
        lambda current, *rest: replace(original(current, *rest), quorum=current.quorum),
    )


def planted_silence(monkeypatch: pytest.MonkeyPatch) -> None:
    """Members that do not tell a dismissed one of the epochs after its last."""
    monkeypatch.setattr(
        answering_module, "_build_epochs_page", lambda core, _: PageFrame(core.store.incarnation, 0)
    )


def planted_quick_restoration(monkeypatch: pytest.MonkeyPatch) -> None:
    """Restored nodes that speak before they have read what they had said."""
    monkeypatch.setattr(EpochChooser, "_has_complete_ballot_history", lambda *_: True)


def planted_slow_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Statements that leave a node before they are on its disk."""
    original = CoalitionCore.publish
    monkeypatch.setattr(
        CoalitionCore,
        "publish",
        lambda core, records, **named: original(core, records, **{**named, "durable": False}),
    )


@pytest.mark.parametrize(
    ("plant", "seed"),
    [
        (planted_commits_below, 2),
        (planted_no_lock, 3),
        (planted_small_quorum, 0),
        (planted_former_quorum, 0),
        (planted_silence, 14),
        (planted_quick_restoration, 22),
        (planted_slow_disk, 0),
    ],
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
