"""Tests logs and witnesses under power loss, restores, new keys, reverted disks, dishonest members, and loss."""

from __future__ import annotations

import os
from collections import Counter
from random import Random

import pytest
import trio
import trio.testing
from structlog.testing import capture_logs

from comity.attestation.logs.notes import parse_checkpoint, parse_note, parse_verifier
from comity.attestation.logs.tree import IncrementalMerkleTree
from comity.node.core import service
from comity.node.core.control_records import list_control_records
from comity.node.core.cosigning import list_log_fork_proofs
from comity.node.store.state_rows import CheckpointRow, CosignedCheckpointRow
from comity.protocol.serialization.identifiers import get_member_id
from witness_simulation import SimulatedMember, WitnessSimulation, sleep_virtual_time

pytestmark = pytest.mark.slow
SEEDS = 2
THOROUGH_SEEDS = 24
CALM_S = 240
"""Enough for a checkpoint, for a second request, and for a proof to spread and be cosigned."""


@pytest.fixture(autouse=True)
def _repeatable(monkeypatch: pytest.MonkeyPatch) -> None:
    """Trio orders its tasks by a seed. Rare pulls save most of the processor's time."""
    monkeypatch.setattr("trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING", True)
    monkeypatch.setattr("trio._core._run._r", Random(0))
    monkeypatch.setattr(service, "PULL_EVERY_S", 40.0)
    monkeypatch.setattr(service, "MAINTAIN_EVERY_S", 1_000.0)


def check_fully_cosigned(member: SimulatedMember, witnesses: list[SimulatedMember]) -> None:
    log = member.core.log
    leaves = member.list_leaves()
    rows = {row.witness: row for row in log.list_cosignatures()}
    for witness in witnesses:
        name = witness.peer.name.removeprefix("spiffe://")
        assert log.problems.get(name) is None
        row = rows[name]
        note = parse_note(row.note)
        assert note.find_valid_cosignature(parse_verifier(row.key)) is not None
        assert (parse_checkpoint(note).size, parse_checkpoint(note).root) == (
            len(leaves),
            IncrementalMerkleTree(leaves).compute_root(),
        )
    # Within an hour: the first, the first cosigned, and the newest.
    assert len(member.store.find_all(CheckpointRow, log.origin)) <= 3


def check(simulation: WitnessSimulation) -> None:
    forked_members = simulation.find_forked_members()
    reverted_member = simulation.set_back
    assert forked_members <= {reverted_member.name, simulation.liar.name}
    assert not simulation.plain.core.is_disk_reverted
    assert not simulation.restored.core.is_disk_reverted
    # A checkpoint may have been lost on its way, so only those count that a witness holds.
    rows = (
        row
        for member in simulation.members
        for row in member.store.find_all(CosignedCheckpointRow, reverted_member.peer.name)
    )
    checkpoints = [parse_checkpoint(parse_note(row.note)) for row in rows]
    is_known = any(
        IncrementalMerkleTree(reverted_member.list_leaves()[: checkpoint.size]).compute_root()
        != checkpoint.root
        for checkpoint in checkpoints
    )
    assert reverted_member.core.is_disk_reverted or not (is_known or reverted_member.warned)
    proven_members = [
        {get_member_id(proof.certificate.node) for _, proof in list_log_fork_proofs(member.core)}
        for member in simulation.members
    ]
    assert all(members == proven_members[0] for members in proven_members)
    assert {simulation.liar.name} <= proven_members[0] <= forked_members
    running_members = [member for member in simulation.members if not member.core.is_disk_reverted]
    for member in running_members:
        assert not member.core.record_set.accusations.find_double_voters(member.core.record_set.epoch)
        check_fully_cosigned(member, [peer for peer in running_members if peer is not member])
    simulation.counts["stopped"] += reverted_member.core.is_disk_reverted
    simulation.counts["forked"] += reverted_member.name in forked_members
    simulation.counts["lost"] += bool(list_control_records(simulation.restored.store, "records_lost"))


async def run_simulation(seed: int) -> Counter[str]:
    simulation = WitnessSimulation(seed)
    async with trio.open_nursery() as nursery:
        await simulation.run_fault_phase(nursery)
        await sleep_virtual_time(30)
        await simulation.send_forked_checkpoints()
        await sleep_virtual_time(CALM_S)
        check(simulation)
        before = [member.store._snapshot_tables() for member in simulation.members]
        await sleep_virtual_time(130)
        assert [member.store._snapshot_tables() for member in simulation.members] == before, (
            "an idle member stored something"
        )
        nursery.cancel_scope.cancel()
    return simulation.counts


def test_only_nodes_that_lost_records_stop_and_only_real_forks_are_proved(*, thorough: bool) -> None:
    counts: Counter[str] = Counter()
    for seed in range(int(os.environ.get("COMITY_SEEDS", THOROUGH_SEEDS if thorough else SEEDS))):
        try:
            with capture_logs() as log_entries:
                counts += trio.run(run_simulation, seed, clock=trio.testing.MockClock(autojump_threshold=0))
            assert {event["event"] for event in log_entries if event["log_level"] == "error"} <= {
                "store_set_back"
            }
        except Exception as exc:
            exc.add_note(f"the seed is {seed}")
            raise
    assert all(counts[counter] for counter in ("power", "lie", "stopped", "forked", "lost")), counts
