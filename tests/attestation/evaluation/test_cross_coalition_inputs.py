"""Tests how voters evaluate a cross-coalition input, which can only add requirements to a decision."""

from __future__ import annotations

from typing import Any

import pytest

from comity.protocol.bodies.execution import Crossing, OutputPartition, PartitionGroup
from comity.protocol.decision_inputs.editions import Edition, find_limit_violation
from lineage_scenarios import build_crossing_input
from memory_coalition import NORTH, SOUTH, MemoryCoalition

OUTSIDE = "outside.example"


def decide(coalition: MemoryCoalition, *crossings: Crossing, down: tuple[str, ...] = ()) -> Any:
    group = PartitionGroup(
        f"{NORTH}/plain/made", (OutputPartition(generation=1),), reversible=True, crossings=crossings
    )
    return coalition.decide(coalition[NORTH].intent(groups=(group,)), down=down)


@pytest.fixture
def coalition() -> MemoryCoalition:
    return MemoryCoalition(edition=Edition.THIRD)


def test_refuses_cross_coalition_input_for_another_members_asset(coalition: MemoryCoalition) -> None:
    tracked = decide(coalition, build_crossing_input(SOUTH, asset=f"{SOUTH}/plain/read"))
    assert (tracked.status, [cause.code for cause in tracked.causes]) == ("refused", ["not_the_writer"])


def test_output_inherits_owners_of_cross_coalition_input(coalition: MemoryCoalition) -> None:
    (claim,) = decide(coalition, build_crossing_input(SOUTH, OUTSIDE)).permit.body.claims
    assert claim.state.owners == (NORTH, SOUTH, OUTSIDE)


def test_owner_that_is_a_member_must_consent(coalition: MemoryCoalition) -> None:
    tracked = decide(coalition, build_crossing_input(SOUTH, OUTSIDE), down=(SOUTH,))
    assert [(need.code, need.parameters) for need in tracked.needs] == [("consent", {"member": SOUTH})]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "cause"), [({"realm": "preview/pr-1"}, "preview_input"), ({"tier": 1}, "trust_slope")]
)
def test_declared_environment_and_tier_are_enforced(
    coalition: MemoryCoalition, state: dict[str, Any], cause: str
) -> None:
    assert [cause.code for cause in decide(coalition, build_crossing_input(NORTH, **state)).causes] == [cause]


def test_first_two_editions_do_not_support_cross_coalition_inputs(coalition: MemoryCoalition) -> None:
    body = decide(coalition, build_crossing_input(NORTH)).intent.body
    assert [edition for edition in Edition if find_limit_violation(body, edition)] == [
        Edition.FIRST,
        Edition.SECOND,
    ]
