"""Scale: the benchmark `hierarchy` at a small size, and vouchers for many partitions."""

from __future__ import annotations

import cProfile

import pytest
from msgspec.structs import replace

from benches.hierarchy import LEAF_MEMBERS, Hierarchy
from comity.attestation.authority.authoring import NO_SALT
from comity.protocol.bodies.execution import OutputPartition, PartitionGroup
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.serialization.body_decoding import decode_body
from lineage_scenarios import obtain_permit
from linked_coalitions import CarrierMember, build_recognition, create_upper_coalition
from memory_coalition import BOARD, INSTITUTE, NORTH, SOUTH, START, MemoryCoalition

pytestmark = pytest.mark.slow


def test_one_result_is_pooled_over_three_levels_and_a_leaf_costs_the_same():
    alone, whole = Hierarchy((7,)), Hierarchy((7, 2, 2))
    for hierarchy in (alone, whole):
        hierarchy.pool_results()
        hierarchy.check_owners_and_vouchers()
    assert whole.all[0].network.liars
    assert whole.measure_bundle_verification(1)[0]
    assert alone.get_first_leaf_costs() == whole.get_first_leaf_costs()


def test_the_first_leaf_of_the_benchmark_verifies_despite_its_liars_and_lost_messages():
    leaf = Hierarchy((LEAF_MEMBERS,))
    leaf.pool_results()
    assert leaf.measure_bundle_verification(1)[0]


def partitions(world, name, asset, count, crossings=()):
    """The versions of one step."""
    writer, items = world[name], tuple(OutputPartition(1, f"p{i:04}") for i in range(count))
    intent = writer.intent(groups=(PartitionGroup(f"{name}/{asset}", items, crossings=crossings),))
    first = writer.record_materialization(obtain_permit(world, intent), last=items[-1].partition)
    said = {"outcome": "promoted", "realm": "production", "governance": first.header.governance}
    bodies = (replace(decode_body(first), salt=NO_SALT, partition=each.partition) for each in items[1:])
    others = [writer.node.write("actuation", each, first.header.at, **said) for each in bodies]
    writer.holdings.admit(others)
    return [first, *others]


def border_above(lower):
    return CarrierMember(lower, create_upper_coalition((NORTH, INSTITUTE), build_recognition(lower)), NORTH)


def test_a_member_that_lacks_a_thousand_partitions_gets_them_and_signs():
    border = border_above(MemoryCoalition((NORTH, SOUTH, BOARD), edition=Edition.FOURTH))
    _, wanted = border.build_crossing(*partitions(border.lower, NORTH, "plain/days", 1_000))
    assert border.run_carrier_round(wanted)


def test_the_partitions_of_one_step_cross_a_second_border_in_linear_time():
    def calls(count):
        first = border_above(MemoryCoalition((NORTH,), edition=Edition.FOURTH))
        second = border_above(first.upper)
        first.upper.distribute_records(
            first.upper[NORTH].transition("*/shared/**", "cross", to=second.upper.genesis.id)
        )
        below = partitions(first.lower, NORTH, "plain/days", count)
        crossings, wanted = zip(*map(first.build_crossing, below), strict=True)
        first.run_carrier_round(*wanted)
        made = partitions(first.upper, NORTH, "shared/regional", count, crossings)
        wanted = [second.build_crossing(each, asset="shared/national")[1] for each in made]
        with cProfile.Profile() as profile:
            looked = second.carrier.check_crossings(wanted, START)
        assert [each.objection for each in looked.values()] == [None] * count
        return sum(each.callcount for each in profile.getstats())

    assert calls(64) < 5 * calls(16)
