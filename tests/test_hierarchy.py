"""Tests scalability with a small run of the `hierarchy` benchmark and with vouchers for many partitions."""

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


def test_pooling_over_three_levels_does_not_increase_leaf_cost():
    alone = Hierarchy((7,))
    whole = Hierarchy((7, 2, 2))
    for hierarchy in (alone, whole):
        hierarchy.pool_results()
        hierarchy.check_owners_and_vouchers()
    assert whole.all[0].network.liars
    assert whole.measure_bundle_verification(1)[0]
    assert alone.get_first_leaf_costs() == whole.get_first_leaf_costs()


def test_leaf_result_verifies_despite_dishonest_members_and_lost_messages():
    leaf = Hierarchy((LEAF_MEMBERS,))
    leaf.pool_results()
    assert leaf.measure_bundle_verification(1)[0]


def partitions(world, name, asset, count, crossings=()):
    """The versions of one step."""
    writer = world[name]
    items = tuple(OutputPartition(1, f"p{i:04}") for i in range(count))
    intent = writer.intent(groups=(PartitionGroup(f"{name}/{asset}", items, crossings=crossings),))
    first = writer.record_materialization(obtain_permit(world, intent), last=items[-1].partition)
    said = {"outcome": "promoted", "realm": "production", "governance": first.header.governance}
    bodies = (replace(decode_body(first), salt=NO_SALT, partition=each.partition) for each in items[1:])
    others = [writer.node.create_record("actuation", each, first.header.at, **said) for each in bodies]
    writer.holdings.admit(others)
    return [first, *others]


def border_above(lower):
    return CarrierMember(lower, create_upper_coalition((NORTH, INSTITUTE), build_recognition(lower)), NORTH)


def test_member_fetches_1000_missing_partitions_and_signs_voucher():
    border = border_above(MemoryCoalition((NORTH, SOUTH, BOARD), edition=Edition.FOURTH))
    _, wanted = border.build_crossing(*partitions(border.lower, NORTH, "plain/days", 1_000))
    assert border.run_carrier_round(wanted)


def test_second_cross_coalition_transfer_scales_linearly_with_partitions():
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
