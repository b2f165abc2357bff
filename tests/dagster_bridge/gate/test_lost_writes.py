"""Tests that a step doesn't read, unverified, a partition whose record was lost in a restore."""

import dagster as dg
import pytest

from comity.dagster_bridge import govern
from comity.node.client import NodeError
from dagster_runs import get_step_failure
from study_coalitions import NORTH, back_up_node, build_policy_toml, restore_node, run_study_harness
from warehouse_clinic import CODE

pytestmark = pytest.mark.slow
WARDS = dg.StaticPartitionsDefinition(["a", "b"])


def test_only_the_lost_partition_is_refused_until_it_is_materialized_again():
    def run(name, partition, **options):
        @dg.asset(partitions_def=WARDS)
        def visits() -> None: ...

        @dg.asset(partitions_def=WARDS, deps=[visits])
        def totals() -> None: ...

        govern(dg.Definitions([visits, totals]), home=node.home, code_root=CODE, purpose="study", **options)
        return dg.materialize(
            [visits, totals], selection=name, partition_key=partition, instance=instance, raise_on_error=False
        )

    with run_study_harness() as harness, dg.DagsterInstance.ephemeral() as instance:
        node = harness.member(NORTH)
        harness.create_coalition("home", [node], build_policy_toml({"*/**": "internal\nunbound = true"}))
        assert all(run("visits", ward).success for ward in "ab")
        backup = back_up_node(node)
        assert run("visits", "b").success
        restore_node(harness, node, backup)

        assert run("totals", "a").success
        assert run("visits", "a").success
        preview = dg.AssetMaterialization("visits", partition="b", metadata={"comity/realm": "preview/x"})
        instance.report_runless_asset_event(preview)
        assert "Materialize visits (partition b) again" in get_step_failure(run("totals", "b"), "totals")[0]
        assert run("totals", "b", unbound_reads="allow").success
        assert run("visits", "b").success
        assert run("totals", "b").success

        for records, problem in ((["x"], "hex digits"), (["0" * 64] * 1001, "at most 1,000")):
            with pytest.raises(NodeError, match=problem):
                node.bridge.list_unknown_records(records)
