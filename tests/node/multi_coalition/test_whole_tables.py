"""Compares the node's decisions on a partitioned dbt export with a model of the rows in each table.

A Python step filters `visits` by partition. Each dbt model after it reads the whole table before it.
"""

import random
from dataclasses import replace
from string import ascii_lowercase

import pytest

from comity.node.client import MaterializationRequest, NodeError, OutputSpec, StartRequest
from comity.node.client.stored_data_schemas import Relation, RelationBuild
from comity.protocol.bodies.engine_media_types import build_engine_media_type
from comity.protocol.decision_inputs.masked_columns import OLDER_ROWS_SUFFIX
from comity.steps.storage.interfaces import UNBOUND
from study_coalitions import (
    INSTITUTE,
    NORTH,
    back_up_node,
    build_policy_toml,
    prune_decisions,
    record_version,
    restore_node,
)

pytestmark = pytest.mark.slow_file

DAYS = ("mon", "tue", "wed")
PARENTS = {"staged": "visits", "daily": "staged", "feed": "daily"}
ENTRIES = {
    "*/visits": 'internal\nwithout_listed = { id = "people" }',
    "*/feed": 'outgoing\nkeep = ["id"]',
    "*/**": "internal",
}
SHARED = [(), ("visits",), ("staged", "daily")]
"""The tables that a second coalition also governs."""
TABLE = build_engine_media_type("duckdb", is_applied=True)


class Warehouse:
    """Writes records, and tracks the length that the opt-out list had when each table's rows were filtered."""

    def __init__(self, node):
        self.node = node
        self.listed = 0
        self.visits = {}
        self.tables = {}
        self.opt_out()

    def opt_out(self):
        self.listed += 1
        record_version(self.node, "people", people=ascii_lowercase[: self.listed])

    def load(self, day):
        self.node.record_outputs(self.node.step([OutputSpec("visits", day, ["id"])]))
        self.visits[day] = self.listed
        self.tables["visits"] = set(self.visits.values())

    def build(self, name, days, *, keeps_rows=False, media_type=TABLE, parent=None):
        parent = parent or PARENTS[name]
        outputs = [OutputSpec(name, day, ["id"], is_dbt_model=True) for day in days]
        response = self.node.step(outputs, *(f"{parent}@{day}" for day in days))
        assert response.outcome in ("execute", "restrict"), response
        build = RelationBuild(Relation("duckdb://shop", "shop", "main", name), f"model.shop.{name}")
        for output in response.outputs:
            start = self.node.bridge.start_output(
                StartRequest(response.intent, output.asset, output.partition)
            )
            suffix = OLDER_ROWS_SUFFIX if keeps_rows and media_type else ""
            request = MaterializationRequest(
                response.intent,
                start.start,
                output.asset,
                UNBOUND.digest,
                0,
                media_type + suffix,
                output.partition,
            )
            self.node.bridge.record_materialization(
                replace(request, columns=["id"], bound_by="nothing", build=build)
            )
        self.tables[name] = self.tables[parent] | (self.tables[name] if keeps_rows else set())

    def export(self, day):
        """Return whether the node lets the export start."""
        try:
            self.build("feed", [day])
        except NodeError as error:
            if error.code != "input_without_lineage":
                raise
            return False
        assert self.tables["feed"] == {self.listed}
        return True

    def rebuild(self):
        for day in DAYS:
            self.load(day)
        self.build("staged", DAYS)
        self.build("daily", DAYS)


def create_warehouse(harness, shared=()):
    north = harness.member(NORTH)
    harness.create_coalition("home", [north], build_policy_toml(ENTRIES))
    if shared:
        policy = build_policy_toml({f"*/{name}": "internal" for name in shared})
        harness.create_coalition("study", [north, harness.member(INSTITUTE)], policy)
    warehouse = Warehouse(north)
    warehouse.rebuild()
    return warehouse


@pytest.mark.parametrize("shared", SHARED)
def test_copy_of_a_table_with_an_outdated_partition_stays_outdated(study_harness, shared):
    warehouse = create_warehouse(study_harness, shared)
    warehouse.opt_out()
    warehouse.load("tue")
    warehouse.build("staged", ["tue"])
    warehouse.build("daily", ["tue"])
    for day in DAYS:
        warehouse.load(day)
    study_harness.restart(warehouse.node)

    assert not warehouse.export("tue")


@pytest.mark.parametrize("shared", SHARED)
def test_export_gets_the_outdated_rows_of_a_later_partition(study_harness, shared):
    warehouse = create_warehouse(study_harness, shared)
    warehouse.build("archive", DAYS, parent="visits")
    warehouse.opt_out()
    warehouse.rebuild()
    assert warehouse.export("tue")

    warehouse.build("daily", ["mon"], keeps_rows=True, parent="archive")

    assert not warehouse.export("tue")


@pytest.mark.parametrize("shared", SHARED)
@pytest.mark.parametrize("seed", range(2))
def test_export_never_contains_rows_from_before_an_opt_out(study_harness, shared, seed):
    warehouse = create_warehouse(study_harness, shared)
    node = warehouse.node
    chooser = random.Random(seed)
    outcomes = set()

    for _ in range(4):
        warehouse.opt_out()
        # Most of the work is redone, so that a single forgotten partition or retained row decides the outcome.
        for day in chooser.sample(DAYS, chooser.choice([2, 3, 3])):
            warehouse.load(day)
        for name in ("staged", "daily"):
            for _ in range(2):
                days = chooser.sample(DAYS, chooser.choice([1, 1, 2]))
                warehouse.build(name, days, keeps_rows=chooser.random() < 0.5)
        for day in DAYS:
            warehouse.load(day)
        if chooser.random() < 0.5:
            study_harness.restart(node)
        outcomes.update(warehouse.export(day) for day in DAYS)
        warehouse.rebuild()
        assert warehouse.export(chooser.choice(DAYS))

    assert False in outcomes


@pytest.mark.parametrize("shared", SHARED[:2])
@pytest.mark.parametrize(("keeps_rows", "cited"), [(False, {"tue"}), (True, {"mon"})])
def test_reader_cites_the_build_that_has_replaced_its_partition(study_harness, shared, keeps_rows, cited):
    warehouse = create_warehouse(study_harness, shared)
    warehouse.build("daily", ["tue"], keeps_rows=keeps_rows)

    assert warehouse.export("mon")

    lineage = warehouse.node.reader().get_lineage("feed", "mon")["actuations"]
    assert {each["partition"] for each in lineage if each["asset"].endswith("/daily")} == cited


def test_full_refresh_in_one_partition_clears_the_others(study_harness):
    warehouse = create_warehouse(study_harness)
    warehouse.opt_out()
    for day in DAYS:
        warehouse.load(day)

    warehouse.build("staged", ["tue"])
    warehouse.build("daily", ["tue"])

    assert warehouse.export("mon")


@pytest.mark.parametrize("was_applied", [False, True])
def test_pruning_does_not_change_whether_retained_rows_lack_a_mask(study_harness, was_applied):
    north = study_harness.member(NORTH)
    strict = build_policy_toml(ENTRIES | {"*/visits": 'internal\nmask = { id = "hidden" }'})
    lax = build_policy_toml(ENTRIES | {"*/visits": "internal"})
    study_harness.create_coalition("home", [north], strict if was_applied else lax)
    warehouse = Warehouse(north)
    for index in range(6):
        if index == 1 and not was_applied:
            study_harness.change_policy("home", [north], strict)
        warehouse.load("mon")
        warehouse.build("staged", ["mon"])
        warehouse.build("daily", ["mon"], keeps_rows=index > 0)
    assert warehouse.export("mon") == was_applied

    prune_decisions(study_harness, north)

    assert warehouse.export("mon") == was_applied


@pytest.mark.parametrize("event", ["restore", "prune", "upgrade"])
def test_retained_rows_of_another_partition_stay_outdated(study_harness, event):
    warehouse = create_warehouse(study_harness)
    node = warehouse.node
    warehouse.opt_out()
    for day in DAYS:
        warehouse.load(day)
    warehouse.build("staged", DAYS)
    # Earlier releases recorded partitions without a media type.
    for day in DAYS * 3:
        warehouse.build("daily", [day], keeps_rows=True, media_type="" if event == "upgrade" else TABLE)

    if event == "restore":
        restore_node(study_harness, node, back_up_node(node))
        node.comity("node", "restore", "--confirm")
        record_version(node, "people", people=ascii_lowercase[: warehouse.listed])
    elif event == "prune":
        prune_decisions(study_harness, node)

    assert not warehouse.export("wed")
    warehouse.rebuild()
    assert warehouse.export("wed")
