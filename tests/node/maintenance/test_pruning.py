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


class NodeHistory:
    """A node that made an asset from its version before, and another one from nothing, some times each."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self.memory_coalition = MemoryCoalition()
        self.signed: list[Mapping[str, int]] = []
        self.chained = self._materialize_versions("plain/chained", reads=True)
        self.fresh = self._materialize_versions("plain/fresh", reads=False)
        with closing(Store(file)) as store:
            core = create_standalone_core(self.memory_coalition, NORTH, store)
            record_set = self.memory_coalition[NORTH].record_set
            core.admit_records([record.record for record in record_set._execution.values()], own=True)
            self.before = self.bundles(core)

    def _materialize_versions(self, asset: str, *, reads: bool) -> list[SignedRecord]:
        north = self.memory_coalition[NORTH]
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
            versions.append(north.record_materialization(obtain_permit(self.memory_coalition, intent)))
        return versions

    def bundles(self, core: CoalitionCore) -> list[bytes]:
        """The proofs of what has to stay: the newest version of each asset, and the version before."""
        kept_versions = (*self.chained, *self.fresh[-2:])
        return [export_bundle((version.id,), core.record_set).to_bytes() for version in kept_versions]

    def plan(self, before: int = ALL) -> PruningPlan:
        with open_store(self.file) as store:
            return plan_pruning(store, before)

    def prune(self) -> PruningPlan:
        with open_store(self.file) as store:
            planned = plan_pruning(store, ALL)
            assert execute_pruning_plan(store, planned, self.signed.append)
        return planned


@pytest.fixture
def history(tmp_path: Path) -> NodeHistory:
    return NodeHistory(tmp_path / "store.sqlite3")


def test_pruning_preserves_history_of_uses_and_copies(history: NodeHistory) -> None:
    north = history.memory_coalition[NORTH]
    source = history.fresh[0]
    versions = list[SignedRecord]()
    for generation in range(1, VERSIONS + 1):
        before = versions[-1].id if versions else None
        items = (OutputPartition(generation=generation, previous=before),)
        group = PartitionGroup(
            asset=f"{NORTH}/plain/reader", items=items, inputs=(source.id,), reversible=True
        )
        intent = north.intent(groups=(group,), run=f"reader-{generation}")
        versions.append(north.record_materialization(obtain_permit(history.memory_coalition, intent)))
    with closing(Store(history.file)) as store:
        core = create_standalone_core(history.memory_coalition, NORTH, store)
        old = core.record_set.get(history.fresh[1].id)
        assert old is not None
        core.admit_records([sign_copy_record(north.node, old, SOUTH, START)], own=True)
        core.admit_records([record.record for record in north.record_set._execution.values()], own=True)
    assert history.prune().decisions
    for table in ("outputs", "versions", "inputs"):
        assert (
            execute_sql(history.file, f"SELECT * FROM {table} WHERE row NOT IN (SELECT row FROM records)")
            == []
        )
    with closing(Store(history.file)) as store:
        uses = next(
            filter(
                None,
                collect_asset_uses(
                    create_standalone_core(history.memory_coalition, NORTH, store), "plain/fresh", Period()
                ),
            )
        )
    (use,) = uses["uses"]
    (copy,) = uses["copies"]
    removed, _ = uses["unknown"]
    assert (use["who"], use["steps"]) == (f"spiffe://{NORTH}/automation/main", VERSIONS)
    assert (copy["to"], copy["generation"]) == (SOUTH, 2)
    assert "steps from that period that wrote no output are not listed" in removed


def count_records_by_kind(history: NodeHistory) -> dict[str, int]:
    with closing(Store(history.file)) as store:
        return {
            kind: len(store.find_by_kind(kind)) for kind in ("intent", "ask", "vote", "permit", "actuation")
        }


def test_pruning_keeps_proofs_of_current_versions_and_removes_the_rest(history: NodeHistory) -> None:
    size = history.file.stat().st_size
    planned = history.prune()
    pruned_count = VERSIONS - 2
    assert planned.decisions == pruned_count
    assert planned.versions == {f"{NORTH}/plain/chained": VERSIONS, f"{NORTH}/plain/fresh": 2}
    total_count = 2 * VERSIONS
    assert count_records_by_kind(history) == {
        "intent": total_count - pruned_count,
        "ask": total_count - pruned_count,
        "vote": 3 * (total_count - pruned_count),
        "permit": total_count - pruned_count,
        "actuation": total_count,
    }
    check_store_integrity(history.file)
    assert history.file.stat().st_size < size
    with closing(Store(history.file)) as store:
        core = create_standalone_core(history.memory_coalition, NORTH, store)
        assert history.bundles(core) == history.before
        genesis = history.memory_coalition.genesis.id
        for data in history.before:
            assert (
                verify_bundle(data, Roots(genesis, 0, genesis, "test", START), ENGINES).level == "re-judged"
            )
        # A slot is filled only once, also where nothing else is left of the version in it.
        first = history.fresh[0]
        assert core.record_set.get_committed_version_ids((NORTH, f"{NORTH}/plain/fresh", "", 1)) == {first.id}
    assert history.plan().records == 0


def test_pruning_keeps_records_that_newer_records_depend_on(history: NodeHistory) -> None:
    assert history.plan(START).records == 0


def test_pruning_preserves_log_sequence_numbers(history: NodeHistory) -> None:
    with closing(Store(history.file)) as store:
        size = store.get_own_log_size(history.memory_coalition.genesis.id, "execution")
    history.prune()
    with closing(Store(history.file)) as store:
        assert store.get_own_log_size(history.memory_coalition.genesis.id, "execution") == size


@pytest.mark.parametrize("removed", [1, 7])
def test_interrupted_prune_is_completed_by_next_prune(history: NodeHistory, removed: int) -> None:
    with open_store(history.file) as store:
        planned = plan_pruning(store, ALL)
        store.remove(planned.rows[:removed])
    with closing(Store(history.file)) as store:
        assert (
            history.bundles(create_standalone_core(history.memory_coalition, NORTH, store)) == history.before
        )
    assert history.prune().records == planned.records - removed
    with closing(Store(history.file)) as store:
        assert (
            history.bundles(create_standalone_core(history.memory_coalition, NORTH, store)) == history.before
        )


@pytest.mark.quick
def test_prune_command_only_previews_without_yes(temp_dir: Path) -> None:
    home = create_coalition(temp_dir, (NORTH, SOUTH))[NORTH].path
    arguments = ("node", "prune", "--older-than", 365, "--home", home)
    assert "doesn't exist yet" in run_comity(*arguments, status=2).errors
    file = home / "store.sqlite3"
    with closing(Store(file)):
        assert "0 decisions from before" in run_comity(*arguments).output
        assert "Stop the node" in run_comity(*arguments, "--yes", status=2).errors
    output = run_comity(*arguments).output
    assert "0 decisions from before" in output
    assert "There is nothing to remove." in output
    assert run_comity(*arguments, "--json").json["removed"] is False
    assert run_comity(*arguments, "--json", "--yes").json["removed"] is True
    assert run_comity("node", "prune", "--older-than", 7, "--home", home, status=2)
