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


def check_cosigned_whole(member: SimulatedMember, witnesses: list[SimulatedMember]) -> None:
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


def check(here: WitnessSimulation) -> None:
    forked = here.find_forked_members()
    back = here.set_back
    assert forked <= {back.name, here.liar.name}
    assert not here.plain.core.is_disk_reverted
    assert not here.restored.core.is_disk_reverted
    # A checkpoint may have been lost on its way, so only those count that a witness holds.
    rows = (
        row for each in here.members for row in each.store.find_all(CosignedCheckpointRow, back.peer.name)
    )
    held = [parse_checkpoint(parse_note(row.note)) for row in rows]
    is_known = any(
        IncrementalMerkleTree(back.list_leaves()[: each.size]).compute_root() != each.root for each in held
    )
    assert back.core.is_disk_reverted or not (is_known or back.warned)
    proved = [
        {get_member_id(shown.certificate.node) for _, shown in list_log_fork_proofs(each.core)}
        for each in here.members
    ]
    assert all(each == proved[0] for each in proved)
    assert {here.liar.name} <= proved[0] <= forked
    running = [each for each in here.members if not each.core.is_disk_reverted]
    for member in running:
        assert not member.core.record_set.accusations.find_double_voters(member.core.record_set.epoch)
        check_cosigned_whole(member, [each for each in running if each is not member])
    here.counts["stopped"] += back.core.is_disk_reverted
    here.counts["forked"] += back.name in forked
    here.counts["lost"] += bool(list_control_records(here.restored.store, "records_lost"))


async def weather(seed: int) -> Counter[str]:
    here = WitnessSimulation(seed)
    async with trio.open_nursery() as nursery:
        await here.run_fault_phase(nursery)
        await sleep_virtual_time(30)
        await here.send_forked_checkpoints()
        await sleep_virtual_time(CALM_S)
        check(here)
        before = [each.store._snapshot_tables() for each in here.members]
        await sleep_virtual_time(130)
        assert [each.store._snapshot_tables() for each in here.members] == before, (
            "an idle member stored something"
        )
        nursery.cancel_scope.cancel()
    return here.counts


def test_only_nodes_that_lost_records_stop_and_only_real_forks_are_proved(*, thorough: bool) -> None:
    counts: Counter[str] = Counter()
    for seed in range(int(os.environ.get("COMITY_SEEDS", THOROUGH_SEEDS if thorough else SEEDS))):
        try:
            with capture_logs() as logged:
                counts += trio.run(weather, seed, clock=trio.testing.MockClock(autojump_threshold=0))
            assert {each["event"] for each in logged if each["log_level"] == "error"} <= {"store_set_back"}
        except Exception as exc:
            exc.add_note(f"the seed is {seed}")
            raise
    assert all(counts[each] for each in ("power", "lie", "stopped", "forked", "lost")), counts
