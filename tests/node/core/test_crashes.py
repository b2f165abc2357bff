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


def run_scenario(victim: str, dies_at: int | None, crash_kind: CrashKind) -> CrashScenario:
    scenario = CrashScenario(MemoryCoalition(FOUR_MEMBERS), victim, dies_at, crash_kind)
    for run in ("run-1", "run-2"):
        scenario.materialize_asset(NORTH, ASSET, run)
    return scenario


def iter_boundaries(victim: str) -> Iterator[int]:
    """All of a run in which nobody dies."""
    scenario = run_scenario(victim, None, "kill")
    assert not scenario.has_crashed
    yield from range(scenario.passed)


def assert_consistent(scenario: CrashScenario) -> None:
    """What everybody sees of a node that died once."""
    assert scenario.auditor.drain_contradictions() == (), "it said two things"
    for core in scenario.cores.values():
        assert core.record_set.state.list_by_kind("misbehaviour") == []
    stored = {
        record.id: record for store in scenario.stores.values() for record in store.find_by_kind("actuation")
    }
    audited_records = [
        r.record for i in tuple(scenario.auditor._execution) if (r := scenario.auditor.get(i)) is not None
    ]
    all_records = {
        **stored,
        **{record.id: record for record in audited_records if record.header.kind == "actuation"},
    }
    witness = RecordSet(ENGINES)
    witness.adopt_epoch(scenario.memory_coalition.genesis)
    witness.admit([*scenario.memory_coalition.common, *all_records.values()])
    versions = {
        (slot, i)
        for i in all_records
        if (r := witness.get(i)) is not None and (slot := get_version_slot(r)) is not None
    }
    (head,) = scenario.stores[NORTH].list_heads(f"{NORTH}/{ASSET}")
    assert head.actuation in {record_id for _, record_id in versions}
    assert len({slot for slot, _ in versions}) == len(versions)
    # Where the answer to what was recorded is lost, the step that is run again makes one generation more.
    assert head.generation in (2, 3)


@pytest.mark.parametrize("crash_kind", ["kill", "power", "set_back", "disk"])
@pytest.mark.parametrize("victim", [NORTH, SOUTH], ids=["requester", "voter"])
def test_node_stays_consistent_after_crash_at_every_boundary(victim: str, crash_kind: CrashKind) -> None:
    """Before and after each commit, and before each message: once in each run.

    Whoever comes back is asked again what it was asked before, with a record at hand that makes its answer another.
    """
    count = 0
    for dies_at in iter_boundaries(victim):
        scenario = run_scenario(victim, dies_at, crash_kind)
        assert scenario.has_crashed
        assert_consistent(scenario)
        count += 1
    assert count >= (30 if victim == NORTH else 8)


def test_crash_simulation_is_deterministic() -> None:
    first, second = (run_scenario(NORTH, 7, "kill") for _ in range(2))
    assert [sorted(scenario.stores[NORTH]._records) for scenario in (first,)] == [
        sorted(scenario.stores[NORTH]._records) for scenario in (second,)
    ]
