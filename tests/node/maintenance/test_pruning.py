"""Tests that pruning removes old records while every current version remains verifiable."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from pathlib import Path

import pytest

from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.bundles.offline import verify_bundle
from comity.attestation.bundles.roots import Roots
from comity.attestation.state_machines.releases import sign_copy_record
from comity.node.core.core import CoalitionCore
from comity.node.maintenance.pruning_plan import PruningPlan, execute_pruning_plan, open_store, plan_pruning
from comity.node.store.queries import Store
from comity.node.store.snapshot import check_store_integrity
from comity.node.views.uses import Period, collect_asset_uses
from comity.protocol.bodies.execution import OutputPartition, PartitionGroup
from comity.protocol.serialization.envelope import SignedRecord
from command_line import run_comity
from in_process_nodes import create_coalition
from lineage_scenarios import obtain_permit
from memory_coalition import ENGINES, NORTH, SOUTH, START, MemoryCoalition
from older_stores import execute_sql
from virtual_time_nodes import create_standalone_core

pytestmark = pytest.mark.slow_file

VERSIONS = 5
ALL = START + 60
"""After everything that is made here."""


class Past:
    """A node that made an asset from its version before, and another one from nothing, some times each."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self.world = MemoryCoalition()
        self.signed: list[Mapping[str, int]] = []
        self.chained = self._made("plain/chained", reads=True)
        self.fresh = self._made("plain/fresh", reads=False)
        with closing(Store(file)) as store:
            core = create_standalone_core(self.world, NORTH, store)
            held = self.world[NORTH].holdings
            core.admit_records([record.record for record in held._execution.values()], own=True)
            self.before = self.bundles(core)

    def _made(self, asset: str, *, reads: bool) -> list[SignedRecord]:
        north = self.world[NORTH]
        versions: list[SignedRecord] = []
        for generation in range(1, VERSIONS + 1):
            before = versions[-1].id if versions else None
            group = PartitionGroup(
                asset=f"{NORTH}/{asset}",
                items=(OutputPartition(generation=generation, previous=before),),
                inputs=(before,) if before is not None and reads else (),
                reversible=True,
            )
            intent = north.intent(groups=(group,), run=f"{asset}-{generation}")
            versions.append(north.record_materialization(obtain_permit(self.world, intent)))
        return versions

    def bundles(self, core: CoalitionCore) -> list[bytes]:
        """The proofs of what has to stay: the newest version of each asset, and the version before."""
        kept = (*self.chained, *self.fresh[-2:])
        return [export_bundle((made.id,), core.record_set).to_bytes() for made in kept]

    def plan(self, before: int = ALL) -> PruningPlan:
        with open_store(self.file) as store:
            return plan_pruning(store, before)

    def prune(self) -> PruningPlan:
        with open_store(self.file) as store:
            planned = plan_pruning(store, ALL)
            assert execute_pruning_plan(store, planned, self.signed.append)
        return planned


@pytest.fixture
def past(tmp_path: Path) -> Past:
    return Past(tmp_path / "store.sqlite3")


def test_pruning_preserves_history_of_uses_and_copies(past: Past) -> None:
    north = past.world[NORTH]
    source = past.fresh[0]
    versions = list[SignedRecord]()
    for generation in range(1, VERSIONS + 1):
        before = versions[-1].id if versions else None
        items = (OutputPartition(generation=generation, previous=before),)
        group = PartitionGroup(
            asset=f"{NORTH}/plain/reader", items=items, inputs=(source.id,), reversible=True
        )
        intent = north.intent(groups=(group,), run=f"reader-{generation}")
        versions.append(north.record_materialization(obtain_permit(past.world, intent)))
    with closing(Store(past.file)) as store:
        core = create_standalone_core(past.world, NORTH, store)
        old = core.record_set.get(past.fresh[1].id)
        assert old is not None
        core.admit_records([sign_copy_record(north.node, old, SOUTH, START)], own=True)
        core.admit_records([record.record for record in north.holdings._execution.values()], own=True)
    assert past.prune().decisions
    for table in ("outputs", "versions", "inputs"):
        assert (
            execute_sql(past.file, f"SELECT * FROM {table} WHERE row NOT IN (SELECT row FROM records)") == []
        )
    with closing(Store(past.file)) as store:
        answer = next(
            filter(
                None,
                collect_asset_uses(create_standalone_core(past.world, NORTH, store), "plain/fresh", Period()),
            )
        )
    (use,) = answer["uses"]
    (copy,) = answer["copies"]
    removed, _ = answer["unknown"]
    assert (use["who"], use["steps"]) == (f"spiffe://{NORTH}/automation/main", VERSIONS)
    assert (copy["to"], copy["generation"]) == (SOUTH, 2)
    assert "steps from that period that wrote no output are not listed" in removed


def kinds(past: Past) -> dict[str, int]:
    with closing(Store(past.file)) as store:
        return {
            kind: len(store.find_by_kind(kind)) for kind in ("intent", "ask", "vote", "permit", "actuation")
        }


def test_pruning_keeps_proofs_of_current_versions_and_removes_the_rest(past: Past) -> None:
    size = past.file.stat().st_size
    planned = past.prune()
    gone = VERSIONS - 2
    assert planned.decisions == gone
    assert planned.versions == {f"{NORTH}/plain/chained": VERSIONS, f"{NORTH}/plain/fresh": 2}
    made = 2 * VERSIONS
    assert kinds(past) == {
        "intent": made - gone,
        "ask": made - gone,
        "vote": 3 * (made - gone),
        "permit": made - gone,
        "actuation": made,
    }
    check_store_integrity(past.file)
    assert past.file.stat().st_size < size
    with closing(Store(past.file)) as store:
        core = create_standalone_core(past.world, NORTH, store)
        assert past.bundles(core) == past.before
        genesis = past.world.genesis.id
        for data in past.before:
            assert (
                verify_bundle(data, Roots(genesis, 0, genesis, "test", START), ENGINES).level == "re-judged"
            )
        # A slot is filled only once, also where nothing else is left of the version in it.
        first = past.fresh[0]
        assert core.record_set.get_committed_version_ids((NORTH, f"{NORTH}/plain/fresh", "", 1)) == {first.id}
    assert past.plan().records == 0


def test_pruning_keeps_records_that_newer_records_depend_on(past: Past) -> None:
    assert past.plan(START).records == 0


def test_pruning_preserves_log_sequence_numbers(past: Past) -> None:
    with closing(Store(past.file)) as store:
        size = store.get_own_log_size(past.world.genesis.id, "execution")
    past.prune()
    with closing(Store(past.file)) as store:
        assert store.get_own_log_size(past.world.genesis.id, "execution") == size


@pytest.mark.parametrize("removed", [1, 7])
def test_interrupted_prune_is_completed_by_next_prune(past: Past, removed: int) -> None:
    with open_store(past.file) as store:
        planned = plan_pruning(store, ALL)
        store.remove(planned.rows[:removed])
    with closing(Store(past.file)) as store:
        assert past.bundles(create_standalone_core(past.world, NORTH, store)) == past.before
    assert past.prune().records == planned.records - removed
    with closing(Store(past.file)) as store:
        assert past.bundles(create_standalone_core(past.world, NORTH, store)) == past.before


@pytest.mark.quick
def test_prune_command_only_previews_without_yes(place: Path) -> None:
    home = create_coalition(place, (NORTH, SOUTH))[NORTH].path
    words = ("node", "prune", "--older-than", 365, "--home", home)
    assert "doesn't exist yet" in run_comity(*words, status=2).errors
    file = home / "store.sqlite3"
    with closing(Store(file)):
        assert "0 decisions from before" in run_comity(*words).output
        assert "Stop the node" in run_comity(*words, "--yes", status=2).errors
    said = run_comity(*words).output
    assert "0 decisions from before" in said
    assert "There is nothing to remove." in said
    assert run_comity(*words, "--json").json["removed"] is False
    assert run_comity(*words, "--json", "--yes").json["removed"] is True
    assert run_comity("node", "prune", "--older-than", 7, "--home", home, status=2)
