"""Tests steps whose outputs derive from each other, such as the models of a dbt project.

Each output (the child) is evaluated based on the earlier outputs that it derives from (its parents).
"""

from __future__ import annotations

from typing import Any

import pytest

from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.bundles.offline import verify_bundle
from comity.protocol.bodies.execution import GroupEvaluation, OutputPartition, PartitionGroup
from comity.protocol.bodies.outcome import OutcomeKind
from lineage_scenarios import PooledScenario, copy_execution_records, obtain_permit
from memory_coalition import ENGINES, INSTITUTE, NORTH, MemoryCoalition


def build_groups(*names: str, **parents: tuple[int, ...]) -> tuple[PartitionGroup, ...]:
    """Classes of these assets, each with the positions of those that it is made from."""
    return tuple(
        PartitionGroup(
            f"{NORTH}/{name}",
            (OutputPartition(generation=1),),
            columns=("inst",) if name == "released" else (),
            parents=tuple(parents.get(name, ())),
        )
        for name in names
    )


def evaluate(coalition: MemoryCoalition, *groups: PartitionGroup) -> tuple[Any, tuple[GroupEvaluation, ...]]:
    tracked = coalition.decide(coalition[NORTH].intent(groups=groups))
    vote = next(iter(tracked.votes.values()))
    return tracked, vote.body.judgements


def test_child_inherits_data_class_of_parent() -> None:
    _, (_, child, unrelated) = evaluate(
        MemoryCoalition(), *build_groups("patients", "report", "other", report=(0,))
    )
    assert child.state.data_classes == ("health",)
    assert unrelated.state.data_classes == ()


def test_obligations_of_a_parent_restrict_its_child() -> None:
    _, (parent, child) = evaluate(MemoryCoalition(), *build_groups("released", "report", report=(0,)))
    assert [obligation.code for obligation in parent.outcome.obligations] == ["min_group_rows"]
    assert child.state.restrictions == parent.outcome.obligations


def test_descendants_of_refused_parent_are_refused() -> None:
    tracked, evaluations = evaluate(
        MemoryCoalition(),
        *build_groups("forbidden/a", "middle", "last", "plain/alone", middle=(0,), last=(1,)),
    )
    assert [evaluation.outcome.mode for evaluation in evaluations] == [
        OutcomeKind.REFUSE,
        OutcomeKind.REFUSE,
        OutcomeKind.REFUSE,
        OutcomeKind.EXECUTE,
    ]
    assert "parent_refused" in {cause.code for cause in evaluations[1].outcome.causes}
    assert [claim.index for claim in tracked.permit.body.claims] == [3]


def test_child_of_deferred_parent_is_deferred_with_same_needs() -> None:
    _, (parent, child) = evaluate(MemoryCoalition(), *build_groups("pooled", "report", report=(0,)))
    assert parent.outcome.mode is child.outcome.mode is OutcomeKind.DEFER
    assert child.outcome.needs == parent.outcome.needs
    assert "parent_deferred" in {cause.code for cause in child.outcome.causes}


def test_parent_must_be_listed_before_child() -> None:
    _, (child, _) = evaluate(MemoryCoalition(), *build_groups("report", "patients", report=(1,)))
    assert [cause.code for cause in child.outcome.causes] == ["lineage_wrong"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("permit", "index", "status"),
    [
        pytest.param(1, 0, "permitted", id="parent"),
        pytest.param(1, 2, "refused", id="sibling"),
        pytest.param(0, 0, "refused", id="parent of another run"),
    ],
)
def test_child_record_may_list_only_its_declared_parent_as_input(
    permit: int, index: int, status: str
) -> None:
    coalition = MemoryCoalition()
    north = coalition[NORTH]
    institute = coalition[INSTITUTE]
    groups = build_groups("plain/a", "plain/b", "plain/c", **{"plain/b": (0,)})
    permits = [obtain_permit(coalition, north.intent(groups=groups, run=run)) for run in ("run-1", "run-2")]
    child = north.record_materialization(
        permits[1], 1, inputs=(north.record_materialization(permits[permit], index).id,)
    )
    copy_execution_records(coalition, NORTH, INSTITUTE)
    tracked = coalition.decide(institute.intent("plain/read", inputs=(child.id,)))
    assert tracked.status == status
    assert {cause.code for cause in tracked.causes} <= {"lineage_wrong"}


def test_bundle_includes_parent_records() -> None:
    coalition = MemoryCoalition()
    north = coalition[NORTH]
    permit = obtain_permit(
        coalition, north.intent(groups=build_groups("plain/a", "plain/b", **{"plain/b": (0,)}))
    )
    parent = north.record_materialization(permit)
    child = north.record_materialization(permit, 1, inputs=(parent.id,))
    scenario = PooledScenario(coalition, child, None)
    bundle = export_bundle((child.id,), north.record_set)
    assert verify_bundle(bundle.to_bytes(), scenario.roots(), ENGINES).level == "re-judged"
    assert parent in bundle.records
