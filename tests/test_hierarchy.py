"""Scale: the benchmark `hierarchy` at a small size, and vouchers for many partitions."""

from __future__ import annotations

import cProfile

import pytest
from msgspec.structs import replace

from benches.hierarchy import LEAF, Hierarchy
from comity.attestation.authority.authoring import NO_SALT
from comity.protocol.bodies.execution import OutputPartition, PartitionGroup
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.serialization.body_decoding import decode_body
from regions import Border, above, recognition_of
from stories import permit_of
from world import BOARD, INSTITUTE, NORTH, SOUTH, START, World

pytestmark = pytest.mark.slow


def test_one_result_is_pooled_over_three_levels_and_a_leaf_costs_the_same():
    alone, whole = Hierarchy((7,)), Hierarchy((7, 2, 2))
    for hierarchy in (alone, whole):
        hierarchy.pool()
        hierarchy.check()
    assert whole.all[0].network.liars
    assert whole.verified(1)[0]
    assert alone.first_leaf() == whole.first_leaf()


def test_the_first_leaf_of_the_benchmark_verifies_despite_its_liars_and_lost_messages():
    leaf = Hierarchy((LEAF,))
    leaf.pool()
    assert leaf.verified(1)[0]


def partitions(world, name, asset, count, crossings=()):
    """The versions of one step."""
    writer, items = world[name], tuple(OutputPartition(1, f"p{i:04}") for i in range(count))
    intent = writer.intent(groups=(PartitionGroup(f"{name}/{asset}", items, crossings=crossings),))
    first = writer.actuate(permit_of(world, intent), last=items[-1].partition)
    said = {"outcome": "promoted", "realm": "production", "governance": first.header.governance}
    bodies = (replace(decode_body(first), salt=NO_SALT, partition=each.partition) for each in items[1:])
    others = [writer.node.write("actuation", each, first.header.at, **said) for each in bodies]
    writer.holdings.admit(others)
    return [first, *others]


def border_above(lower):
    return Border(lower, above((NORTH, INSTITUTE), recognition_of(lower)), NORTH)


def test_a_member_that_lacks_a_thousand_partitions_gets_them_and_signs():
    border = border_above(World((NORTH, SOUTH, BOARD), edition=Edition.FOURTH))
    _, wanted = border.crossing(*partitions(border.lower, NORTH, "plain/days", 1_000))
    assert border.carry(wanted)


def test_the_partitions_of_one_step_cross_a_second_border_in_linear_time():
    def calls(count):
        first = border_above(World((NORTH,), edition=Edition.FOURTH))
        second = border_above(first.upper)
        first.upper.tell(first.upper[NORTH].transition("*/shared/**", "cross", to=second.upper.genesis.id))
        below = partitions(first.lower, NORTH, "plain/days", count)
        crossings, wanted = zip(*map(first.crossing, below), strict=True)
        first.carry(*wanted)
        made = partitions(first.upper, NORTH, "shared/regional", count, crossings)
        wanted = [second.crossing(each, asset="shared/national")[1] for each in made]
        with cProfile.Profile() as profile:
            looked = second.carrier.check_crossings(wanted, START)
        assert [each.objection for each in looked.values()] == [None] * count
        return sum(each.callcount for each in profile.getstats())

    assert calls(64) < 5 * calls(16)
