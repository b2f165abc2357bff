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
    single_level = Hierarchy((7,))
    three_levels = Hierarchy((7, 2, 2))
    for hierarchy in (single_level, three_levels):
        hierarchy.pool_results()
        hierarchy.check_owners_and_vouchers()
    assert three_levels.all[0].network.byzantine_members
    assert three_levels.measure_bundle_verification(1)[0]
    assert single_level.get_first_leaf_costs() == three_levels.get_first_leaf_costs()


def test_leaf_result_verifies_despite_dishonest_members_and_lost_messages():
    leaf = Hierarchy((LEAF_MEMBERS,))
    leaf.pool_results()
    assert leaf.measure_bundle_verification(1)[0]


def create_partitions(coalition, name, asset, count, crossings=()):
    """The versions of one step."""
    writer = coalition[name]
    items = tuple(OutputPartition(1, f"p{i:04}") for i in range(count))
    intent = writer.intent(groups=(PartitionGroup(f"{name}/{asset}", items, crossings=crossings),))
    first = writer.record_materialization(obtain_permit(coalition, intent), last=items[-1].partition)
    fields = {"outcome": "promoted", "realm": "production", "governance": first.header.governance}
    bodies = (replace(decode_body(first), salt=NO_SALT, partition=item.partition) for item in items[1:])
    others = [writer.node.create_record("actuation", body, first.header.at, **fields) for body in bodies]
    writer.record_set.admit(others)
    return [first, *others]


def create_upper_border(lower):
    return CarrierMember(lower, create_upper_coalition((NORTH, INSTITUTE), build_recognition(lower)), NORTH)


def test_member_fetches_1000_missing_partitions_and_signs_voucher():
    border = create_upper_border(MemoryCoalition((NORTH, SOUTH, BOARD), edition=Edition.FOURTH))
    _, request = border.build_crossing(*create_partitions(border.lower, NORTH, "plain/days", 1_000))
    assert border.run_carrier_round(request)


def test_second_cross_coalition_transfer_scales_linearly_with_partitions():
    def count_calls(count):
        first = create_upper_border(MemoryCoalition((NORTH,), edition=Edition.FOURTH))
        second = create_upper_border(first.upper)
        first.upper.distribute_records(
            first.upper[NORTH].transition("*/shared/**", "cross", to=second.upper.genesis.id)
        )
        below = create_partitions(first.lower, NORTH, "plain/days", count)
        crossings, requests = zip(*map(first.build_crossing, below), strict=True)
        first.run_carrier_round(*requests)
        versions = create_partitions(first.upper, NORTH, "shared/regional", count, crossings)
        requests = [second.build_crossing(version, asset="shared/national")[1] for version in versions]
        with cProfile.Profile() as profile:
            checks = second.carrier.check_crossings(requests, START)
        assert [check.objection for check in checks.values()] == [None] * count
        return sum(entry.callcount for entry in profile.getstats())

    assert count_calls(64) < 5 * count_calls(16)
