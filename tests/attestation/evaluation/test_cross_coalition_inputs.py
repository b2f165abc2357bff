"""How voters judge a crossing: it can only add to what they demand."""

from __future__ import annotations

from typing import Any

import pytest

from comity.protocol.bodies.execution import Crossing, OutputPartition, PartitionGroup
from comity.protocol.decision_inputs.editions import Edition, find_limit_violation
from lineage_scenarios import build_crossing_input
from memory_coalition import NORTH, SOUTH, MemoryCoalition

OUTSIDE = "outside.example"


def decided(world: MemoryCoalition, *crossings: Crossing, down: tuple[str, ...] = ()) -> Any:
    group = PartitionGroup(
        f"{NORTH}/plain/made", (OutputPartition(generation=1),), reversible=True, crossings=crossings
    )
    return world.decide(world[NORTH].intent(groups=(group,)), down=down)


@pytest.fixture
def world() -> MemoryCoalition:
    return MemoryCoalition(edition=Edition.THIRD)


def test_nobody_vouches_for_the_asset_of_another_member(world: MemoryCoalition) -> None:
    tracked = decided(world, build_crossing_input(SOUTH, asset=f"{SOUTH}/plain/read"))
    assert (tracked.status, [cause.code for cause in tracked.causes]) == ("refused", ["not_the_writer"])


def test_the_owners_of_a_crossing_own_the_output(world: MemoryCoalition) -> None:
    (claim,) = decided(world, build_crossing_input(SOUTH, OUTSIDE)).permit.body.claims
    assert claim.state.owners == (NORTH, SOUTH, OUTSIDE)


def test_an_owner_that_is_a_member_has_to_consent(world: MemoryCoalition) -> None:
    tracked = decided(world, build_crossing_input(SOUTH, OUTSIDE), down=(SOUTH,))
    assert [(need.code, need.parameters) for need in tracked.needs] == [("consent", {"member": SOUTH})]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "cause"), [({"realm": "preview/pr-1"}, "preview_input"), ({"tier": 1}, "trust_slope")]
)
def test_the_stated_realm_and_tier_bind(world: MemoryCoalition, state: dict[str, Any], cause: str) -> None:
    assert [each.code for each in decided(world, build_crossing_input(NORTH, **state)).causes] == [cause]


def test_earlier_editions_have_no_crossings(world: MemoryCoalition) -> None:
    body = decided(world, build_crossing_input(NORTH)).intent.body
    assert [edition for edition in Edition if find_limit_violation(body, edition)] == [
        Edition.FIRST,
        Edition.SECOND,
    ]
