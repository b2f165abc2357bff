"""Tests that a node that crashes at any commit or message never contradicts itself, and resumes its work."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from comity.attestation.state_machines.record_set import RecordSet
from comity.protocol.bodies.contradictions import get_version_slot
from crash_points import CrashKind, CrashScenario
from memory_coalition import ENGINES, FOUR_MEMBERS, NORTH, SOUTH, MemoryCoalition

pytestmark = pytest.mark.slow

ASSET = "plain/a"


def told(victim: str, dies_at: int | None, death: CrashKind) -> CrashScenario:
    story = CrashScenario(MemoryCoalition(FOUR_MEMBERS), victim, dies_at, death)
    for run in ("run-1", "run-2"):
        story.materialize_asset(NORTH, ASSET, run)
    return story


def boundaries(victim: str) -> Iterator[int]:
    """All of a run in which nobody dies."""
    story = told(victim, None, "kill")
    assert not story.died
    yield from range(story.passed)


def check(story: CrashScenario) -> None:
    """What everybody sees of a node that died once."""
    assert story.auditor.drain_contradictions() == (), "it said two things"
    for core in story.cores.values():
        assert core.record_set.state.list_by_kind("misbehaviour") == []
    stored = {
        record.id: record for store in story.stores.values() for record in store.find_by_kind("actuation")
    }
    heard = [r.record for i in tuple(story.auditor._execution) if (r := story.auditor.get(i)) is not None]
    everything = {**stored, **{record.id: record for record in heard if record.header.kind == "actuation"}}
    witness = RecordSet(ENGINES)
    witness.adopt_epoch(story.world.genesis)
    witness.admit([*story.world.common, *everything.values()])
    made = {
        (slot, i)
        for i in everything
        if (r := witness.get(i)) is not None and (slot := get_version_slot(r)) is not None
    }
    (head,) = story.stores[NORTH].list_heads(f"{NORTH}/{ASSET}")
    assert head.actuation in {record_id for _, record_id in made}
    assert len({slot for slot, _ in made}) == len(made)
    # Where the answer to what was recorded is lost, the step that is run again makes one generation more.
    assert head.generation in (2, 3)


@pytest.mark.parametrize("death", ["kill", "power", "set_back", "disk"])
@pytest.mark.parametrize("victim", [NORTH, SOUTH], ids=["requester", "voter"])
def test_node_stays_consistent_after_crash_at_every_boundary(victim: str, death: CrashKind) -> None:
    """Before and after each commit, and before each message: once in each run.

    Whoever comes back is asked again what it was asked before, with a record at hand that makes its answer another.
    """
    count = 0
    for dies_at in boundaries(victim):
        story = told(victim, dies_at, death)
        assert story.died
        check(story)
        count += 1
    assert count >= (30 if victim == NORTH else 8)


def test_crash_simulation_is_deterministic() -> None:
    one, other = (told(NORTH, 7, "kill") for _ in range(2))
    assert [sorted(story.stores[NORTH]._records) for story in (one,)] == [
        sorted(story.stores[NORTH]._records) for story in (other,)
    ]
