"""Tests a project with database tables outside of production runs: adoption, agent reads, and trial runs."""

import os
import sys

import dagster as dg
import duckdb
import pytest

from comity.dagster_bridge.adoption import adopt
from comity.dagster_bridge.projects.agent_reads import ProjectSource
from comity.dagster_bridge.projects.loading import import_definitions
from comity.dagster_bridge.projects.program import load_governed_project
from comity.node.client import ReadRequest
from comity.node.client.runner_pipe import ExtractTableSpec
from comity.steps.query_runner.sources import PartitionLookup, create_sources
from dagster_runs import get_step_failure
from study_coalitions import NORTH
from warehouse_clinic import PATIENTS, run_warehouse_clinic

PROJECT = """
import dagster as dg
import duckdb
import comity
from comity.dagster_bridge import govern


class Warehouse(dg.ConfigurableResource):
    file: str

    def open(self):
        return duckdb.connect(self.file)


@dg.asset(key=["out", "export"], deps=["patients", ["own", "events"]])
def export() -> comity.Query:
    return comity.Query("from s.patients")


@dg.asset(key=["own", "frame"])
def frame() -> list:
    return [1]


wards = dg.StaticPartitionsDefinition(["A", "B", "C"])
named = ("patients", "own/events", "own/pseudonyms", "own/groups", "own/absent", "listed/all", "large/rows")
assets = [
    export,
    frame,
    *(dg.AssetSpec(each.split("/")) for each in named),
    dg.AssetSpec(["own", "stays"], partitions_def=wards, metadata={{"partition_expr": "ward"}}),
]
defs = govern(
    dg.Definitions(assets=assets, resources={{"warehouse": Warehouse(file=dg.EnvVar("WAREHOUSE_FILE"))}}),
    data={{
        "large/*": comity.Table("s.patients", "warehouse.open", digest=False),
        "*": comity.Table("s.{{name}}", "warehouse.open"),
    }},
    home="{home}",
    purpose="study",
)
"""


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    """The node, the file of the definitions, and the report of their adoption."""
    folder = tmp_path_factory.mktemp("warehouse")
    with run_warehouse_clinic() as node, pytest.MonkeyPatch.context() as patch:
        patch.setenv("WAREHOUSE_FILE", str(folder / "w.duckdb"))
        patch.setattr(sys, "path", list(sys.path))
        patch.chdir(folder)
        (file := folder / "in_engine.py").write_text(PROJECT.format(home=node.home))
        copies = (
            f'create table s."{name}" as from s.patients' for name in ("pseudonyms", "groups", "all", "stays")
        )
        run_sql("create schema s", PATIENTS.replace("{s}", "s"), *copies)
        run_sql("create table s.events as select 'e1' as _dlt_id, 1 as n")
        run_sql("create table s.events__tags as select 'e1' as _dlt_parent_id, 'x' as tag")
        yield node, file, run_adoption(node, file)
    sys.modules.pop(file.stem, None)


def run_sql(*statements):
    with duckdb.connect(os.environ["WAREHOUSE_FILE"]) as connection:
        return [connection.execute(statement).fetchall() for statement in statements][-1]


def run_adoption(node, file):
    select = (
        "patients,own/events,own/pseudonyms,own/groups,own/absent,listed/all,large/rows,own/stays,own/frame"
    )
    return adopt(
        {"home": str(node.home), "select": select, "file": str(file), "purpose": "study"}, lambda _: None
    )


def materialize_export(definitions):
    job = definitions.resolve_implicit_global_asset_job_def()
    return job.execute_in_process(asset_selection=[dg.AssetKey(["out", "export"])], raise_on_error=False)


def test_only_tables_within_their_permits_are_adopted(project):
    node, file, report = project
    assert {entry["asset"]: (entry["partitions"], entry["content"]) for entry in report["adopted"]} == {
        "patients": (1, "bound"),
        "own/events": (1, "bound"),
        "own/stays": (2, "bound"),
        "large/rows": (1, "not bound"),
    }
    why = {entry["asset"]: entry["why"] for entry in report["left_out"]}
    for asset, reason in {
        "listed/all": "'email'",
        "own/pseudonyms": "can't prove that column 'id'",
        "own/groups": "min_group_rows",
        "own/absent": "Cannot find",
        "own/stays": "no rows",
        "own/frame": "no data was found",
    }.items():
        assert reason in why[asset]
    assert "permit=checked" in node.get_latest_version("patients")["media_type"]
    second_report = run_adoption(node, file)
    assert (second_report["known"], second_report["adopted"]) == (5, [])


def test_adopted_table_inherits_the_classes_of_its_actual_columns(project):
    node, file, _ = project
    run_sql("create table s.export as select id, email as email_right from s.patients")
    report = adopt(
        {"home": str(node.home), "select": "out/export", "file": str(file), "purpose": "study"}, print
    )
    run_sql("drop table s.export")
    (skipped,) = report["left_out"]
    assert "'email_right'" in skipped["why"]


@pytest.mark.slow
def test_steps_and_agents_read_tables_that_match_their_records(project):
    node, file, _ = project
    assert materialize_export(import_definitions(str(file), "", [])[0]).success

    def count_rows(source, path, partition=""):
        def verify_input(digest, size):
            return node.bridge.verify_input(ReadRequest("", path, digest, size, partition))

        rows = source.read(
            PartitionLookup(
                ExtractTableSpec(f"{NORTH}/{path}", path, True, [partition], []),
                partition,
                "staged",
                verify_input,
            )
        )
        return rows and rows.num_rows

    sources = ProjectSource(file, file.parent), *create_sources([os.environ["WAREHOUSE_FILE"]])
    assert [count_rows(source, name) for source in sources for name in ("out/export", "own/events")] == [
        3,
        1,
        3,
        1,
    ]
    assert (count_rows(sources[0], "own/stays", "A"), count_rows(sources[0], "large/rows")) == (2, None)
    run_sql("update s.export set days = 1", "update s.events__tags set tag = 'y'")
    assert {count_rows(source, name) for source in sources for name in ("out/export", "own/events")} == {None}
    run_sql("update s.events__tags set tag = 'x'")


@pytest.mark.slow
def test_trial_run_does_not_write_production_table(project, tmp_path):
    node, file, _ = project
    run_sql("drop table if exists s.export")
    options = {
        "home": str(node.home),
        "base": str(tmp_path),
        "purpose": "study",
        "outside": "outside.invalid",
    }
    result = materialize_export(load_governed_project(file=str(file), module="", search=[], **options))
    assert get_step_failure(result, "out__export")[1]["comity/causes"][0]["code"] == "preview_not_apart"
    assert ("export",) not in run_sql("show tables from s")
