"""Tests the table types and storage locations of `comity.step`, and sharing tables with Dagster steps."""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import dagster as dg
import duckdb
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

import comity
from comity.dagster_bridge import GovernedDuckDBIOManager, GovernedFilesIOManager, govern
from script_clinic import NAMES, build_patients_table, read_all_files, run_copy_step, run_source_step

pytestmark = [
    pytest.mark.slow_file,
    pytest.mark.xdist_group("step_tables"),
    pytest.mark.usefixtures("clinic"),
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning"),
]
KINDS = [pd.DataFrame, pl.DataFrame, pl.LazyFrame, pa.Table, pa.RecordBatchReader, duckdb.DuckDBPyRelation]
LOCATIONS = ["files", "csv", "duckdb", "file", "saved"]
DAYS = {"days": [3, 0, 8]}


def build_asset(name, location, **options):
    """Build an asset in the given kind of storage location."""
    saved_tables = []
    locations = {
        "files": {},
        "csv": {"store": comity.Files("data", format="csv")},
        "duckdb": {"store": "study.duckdb"},
        "file": {"file": f"export/{name}.csv"},
        "saved": {"load": lambda: saved_tables[-1], "save": saved_tables.append},
    }
    return comity.Asset(name, **locations[location], **options)


def read(asset, kind=pd.DataFrame):
    with comity.step(inputs=[asset]) as step:
        return step.read(getattr(asset, "name", asset), kind)


@pytest.mark.parametrize("location", LOCATIONS)
def test_every_table_type_is_restricted_and_round_trips(location):
    asset = build_asset("released", location)
    for kind in KINDS:
        with comity.step(inputs=["patients"], outputs=[asset]) as step:
            table = step.read("patients", kind)
            assert isinstance(table, kind)
            step.write("released", table)
        assert step.versions[0].columns_withheld == ("name",)
        assert read(asset).to_dict("list") == DAYS
    assert not any(
        NAMES[0].encode() in data for name, data in read_all_files().items() if "patients" not in name
    )


@pytest.mark.quick
@pytest.mark.parametrize("name", ["released", "free"])
@pytest.mark.parametrize("location", ["files", "duckdb", "saved"])
@pytest.mark.mostly_slow(2)
def test_written_file_is_captured_at_write_call(location, name):
    asset = build_asset(name, location)
    scratch = Path("scratch.parquet")
    with comity.step(outputs=[asset]) as step:
        pd.DataFrame(DAYS).to_parquet(scratch)
        step.write(name, comity.WrittenFile(scratch))
        scratch.unlink()
    assert read(asset).to_dict("list") == DAYS


@pytest.mark.quick
@pytest.mark.mostly_slow(3)
@pytest.mark.parametrize("location", ["files", "duckdb", "saved"])
def test_written_file_does_not_leak_withheld_column(location):
    def work():
        with comity.step(inputs=["patients"], outputs=[asset]) as step:
            step.read("patients").to_parquet("patients_again.parquet")
            step.write("released", comity.WrittenFile("patients_again.parquet"))

    asset = build_asset("released", location)
    if location == "files":
        with pytest.raises(comity.WriteRefused, match="name"):
            work()
    else:
        work()
        assert read(asset).to_dict("list") == DAYS
    assert not any(
        NAMES[0].encode() in data for name, data in read_all_files().items() if "patients" not in name
    )


@pytest.mark.parametrize("name", ["own/counts", "free"])
@pytest.mark.parametrize("location", ["files", "duckdb", "saved"])
def test_mutating_table_after_write_does_not_affect_stored_data(location, name):
    asset = build_asset(name, location)
    table = pd.DataFrame({"days": [5, 6, 7]})
    with comity.step(outputs=[asset]) as step:
        step.write(name, table)
        table.loc[0, "days"] = 1
    assert read(asset).to_dict("list") == {"days": [5, 6, 7]}


@pytest.mark.quick
@pytest.mark.mostly_slow(3)
@pytest.mark.parametrize("location", ["files", "duckdb", "saved"])
def test_pandas_index_and_attrs_do_not_leak_withheld_column(location):
    asset = build_asset("released", location)
    with (
        pytest.raises(comity.WriteRefused, match="index"),
        comity.step(inputs=["patients"], outputs=[asset]) as step,
    ):
        step.write("released", step.read("patients").set_index("name").rename_axis(None))
    with comity.step(inputs=["patients"], outputs=[asset]) as step:
        table = step.read("patients").set_index("name")
        table.attrs["names"] = NAMES
        step.write("released", table)
    assert not (asset.load() if asset.load else read(asset)).attrs
    assert not any(
        NAMES[0].encode() in data for name, data in read_all_files().items() if "patients" not in name
    )


def test_version_reports_withheld_row_count():
    for location in ("files", "saved"):
        (version,) = run_source_step(
            build_asset("own/counts", location), pd.DataFrame({"days": [5, 1, 7]})
        ).versions
        assert (version.rows, version.rows_withheld) == (2, 1)


# Declarations


@pytest.mark.parametrize("location", ["files", "saved"])
def test_declarations_determine_which_columns_are_kept(location):
    def get_written_columns(**declared):
        with comity.step(
            inputs=["patients"], outputs=[build_asset("out/declared", location, **declared)]
        ) as step:
            table = step.read("patients")
            step.write("out/declared", table.assign(initial=table["name"].str[0], score=1))
        return step.versions[0].columns

    assert get_written_columns() == ("days", "initial", "score")
    assert get_written_columns(sources={"initial": ["name"]}) == ("days", "score")
    assert get_written_columns(classes={"score": "identifier"}) == ("days", "initial")
    assert get_written_columns(columns=["name", "score"]) == ("score",)


@pytest.mark.quick
@pytest.mark.parametrize("location", ["files", "saved"])
def test_why_finds_decision_about_data_subject(clinic, location):
    run_source_step(build_asset(f"own/triage_{location}", location, subject="name"))
    output = clinic.node.run_for_output("why", "--subject", NAMES[0], f"own/triage_{location}")
    assert "about this person in 1" in output


# A store of the caller


@pytest.fixture
def warehouse():
    with closing(sqlite3.connect(":memory:")) as database:
        yield database


def build_sql_asset(name, database, mode, rename_column=str):
    return comity.Asset(
        name,
        load=lambda: pd.read_sql("SELECT * FROM t", database).rename(columns=rename_column),
        save=lambda table: table.to_sql("t", database, if_exists=mode, index=False),
    )


def test_record_for_appending_store_covers_all_rows(warehouse):
    asset = build_sql_asset("out/appended", warehouse, "append")
    assert [run_copy_step("patients", asset).versions[0].rows for _ in range(2)] == [3, 6]
    assert len(read(asset)) == 6
    warehouse.execute("UPDATE t SET days = 1")
    with pytest.raises(comity.ReadRefused):
        read(asset)


@pytest.mark.quick
@pytest.mark.parametrize("rename_column", [str, str.upper])
def test_existing_rows_with_withheld_column_prevent_recording(warehouse, rename_column):
    asset = build_sql_asset("out/older", warehouse, "append", rename_column)
    build_patients_table().to_sql("t", warehouse, index=False)
    with pytest.raises(comity.WriteRefused, match="may have been stored, but was not recorded"):
        run_copy_step("patients", asset)
    with pytest.raises(comity.StepError):
        read(asset)


def test_uppercased_column_names_keep_their_classes(warehouse):
    asset = build_sql_asset("own/capitals", warehouse, "replace", str.upper)
    run_copy_step("patients", asset)
    assert run_copy_step(asset, "released").versions[0].columns == ("DAYS",)
    assert (
        run_copy_step("patients", build_sql_asset("released", warehouse, "replace", str.upper))
        .versions[0]
        .rows
        == 3
    )


@pytest.mark.parametrize("columns", [None, ["name", "days"]])
def test_existing_rows_keep_column_classes_after_append(warehouse, columns):
    asset = replace(build_sql_asset(f"own/grown_{bool(columns):d}", warehouse, "append"), columns=columns)
    run_copy_step("patients", asset)
    run_source_step(asset, pd.DataFrame(DAYS))
    assert run_copy_step(asset, "released").versions[0].columns == ("days",)


@pytest.mark.quick
@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize("mode", ["append", "replace"])
def test_existing_rows_keep_classes_with_dagster_io_manager(warehouse, tmp_path, mode):
    name = f"own/by_{mode}"
    table = build_sql_asset(name, warehouse, mode)

    class Warehouse(dg.IOManager):
        def handle_output(self, context, obj):
            table.save(obj)

        def load_input(self, context):
            return table.load()

    @dg.asset(key=name.split("/"), io_manager_key="warehouse")
    def from_patients(patients):
        return patients

    @dg.asset(key=name.split("/"), io_manager_key="warehouse")
    def made_up():
        return pd.DataFrame({"name": ["a ward"], "days": [1]})

    def run(*assets):
        resources = {"io_manager": GovernedFilesIOManager(base="data"), "warehouse": Warehouse()}
        defs = govern(dg.Definitions(assets, resources=resources), code_root=tmp_path)
        return dg.materialize(defs.assets, resources=defs.resources, raise_on_error=False)

    assert run(from_patients, dg.AssetSpec("patients")).success
    assert run(from_patients, dg.AssetSpec("patients")).success
    result = run(made_up)
    failures = [str(event.event_specific_data.error) for event in result.get_step_failure_events()]
    assert ["'name' still contains values of the class identifier" in text for text in failures] == [True] * (
        mode == "append"
    )


@pytest.mark.quick
@pytest.mark.mostly_slow(3)
@pytest.mark.parametrize(
    "notes", [{"sources": {"n": ["nmae"]}}, {"sources": {"nn": ["name"]}}, {"classes": {"nn": "identifier"}}]
)
def test_misspelled_column_in_sources_or_classes_raises_error(notes, tmp_path):
    before = read_all_files()
    with (
        pytest.raises(comity.ConfigError, match=r"'nmae'|'nn'"),
        comity.step(
            inputs=["patients"], outputs=[comity.Asset("released", **notes)], code_root=tmp_path
        ) as step,
    ):
        step.write("released", step.read("patients").rename(columns={"name": "n"}))
    assert read_all_files() == before


@pytest.mark.quick
def test_output_cannot_overwrite_file_of_another_asset():
    before = read_all_files()
    with pytest.raises(
        comity.ConfigError, match=r"According to its sidecar .*this file contains \S+/patients\."
    ):
        run_copy_step("patients", comity.Asset("released", file="data/patients.parquet"))
    assert read_all_files() == before


def test_written_csv_file_is_converted_for_parquet_store():
    Path("mine.csv").write_text("days\n3\n")
    run_source_step("own/from_csv", comity.WrittenFile("mine.csv"))
    assert pd.read_parquet("data/own/from_csv.parquet").to_dict("list") == {"days": ["3"]}


@pytest.mark.quick
def test_system_exit_inside_block_logs_warning(caplog, tmp_path):
    with pytest.raises(SystemExit), comity.step(outputs=["own/left"], code_root=tmp_path):
        raise SystemExit(0)
    assert "SystemExit was raised inside the `with` block" in caplog.text


def test_query_returned_by_load_is_executed_once():
    """Otherwise the block could get other rows than were verified."""
    runs = []

    def counted(days: int) -> int:
        runs.append(days)
        return days

    with duckdb.connect() as database:
        database.create_function("counted", counted, side_effects=True)
        asset = comity.Asset("own/query", load=lambda: database.sql("SELECT counted(3) AS days"), save=id)
        run_source_step(asset, pd.DataFrame({"days": [3]}))
        runs.clear()
        read(asset)
    assert runs == [3]


# With Dagster


def copy_with_dagster(manager, source, name, partition=None):
    """Have a step of Dagster pass on all of its input."""
    parts = {"partitions_def": dg.StaticPartitionsDefinition(["a", "b"])} if partition else {}

    @dg.asset(key=name.split("/"), ins={"table": dg.AssetIn(dg.AssetKey(source.split("/")))}, **parts)
    def passed_on(table: pd.DataFrame) -> pd.DataFrame:
        return table

    assets = [passed_on, dg.AssetSpec(source.split("/"), **parts)]
    governed = govern(dg.Definitions(assets=assets, resources={"io_manager": manager}))
    assert dg.materialize(governed.assets, resources=governed.resources, partition_key=partition).success


def create_io_managers():
    return {
        "data": GovernedFilesIOManager(base="data"),
        "study.duckdb": GovernedDuckDBIOManager(database="study.duckdb"),
    }


@pytest.mark.parametrize(
    ("store", "partition"),
    [
        ("data", ""),
        ("data", "a"),
        ("study.duckdb", ""),
        ("study.duckdb", "a"),
    ],
)
def test_script_and_dagster_share_store_and_lineage(clinic, store, partition):
    first, second, third = (f"{name}_{partition}" for name in ("own/first", "own/second", "out/third"))
    run_copy_step(
        comity.Asset("patients", store="data"), comity.Asset(first, partition=partition), store=store
    )
    copy_with_dagster(create_io_managers()[store], first, second, partition or None)
    step = run_copy_step(comity.Asset(second, partition=partition), third, store=store)
    assert step.versions[0].columns_withheld == ("name",)
    lineage = clinic.node.reader().get_lineage(third)["actuations"]
    assert {version["asset"].partition("/")[2] for version in lineage} == {"patients", first, second, third}


RUN_SPECIFIC_FIELDS = re.compile(
    r"\.(actuation|ask|decision|intent|permit|previous|record|vote|generations?|run|job|orchestrator|code|code_files"
    r"|sources?"
    r"|code\.digest|intent\.digest|at|\w+_at|expires|t|time|until|\w+_ms)(\.\d+)?$"
)
"""Fields that name the ids of records, times, the code or the orchestrator."""


def flatten_fields(value, path=""):
    """The values in a document, by their paths."""
    if not isinstance(value, (dict, list)):
        return {} if RUN_SPECIFIC_FIELDS.search(path) else {path: value}
    parts = value.items() if isinstance(value, dict) else enumerate(value)
    return {name: leaf for key, part in parts for name, leaf in flatten_fields(part, f"{path}.{key}").items()}


@pytest.mark.parametrize("store", ["data", "study.duckdb"])
def test_python_step_records_match_dagster_records(clinic, store):
    def read_recorded_fields():
        version = clinic.node.get_latest_version("released")
        return flatten_fields([version, clinic.node.comity("why", version["intent"])["intents"]])

    run_source_step("patients", store=store)
    run_copy_step("patients", "released", store=store)
    step_fields = read_recorded_fields()
    copy_with_dagster(create_io_managers()[store], "patients", "released")
    assert read_recorded_fields() == step_fields
    assert {".0.digest", ".0.columns_withheld.0", ".1.0.intent.evidence.0.tier"} <= step_fields.keys()


def test_partitions_are_written_separately_and_read_as_one_table():
    parts = [comity.Asset("own/parted", partition=key) for key in ("a", "b")]
    with comity.step(outputs=parts) as step:
        with pytest.raises(comity.ConfigError, match="partition="):
            step.write("own/parted", build_patients_table())
        step.write("own/parted", build_patients_table().head(1), partition="a")
        step.write("own/parted", build_patients_table().tail(2), partition="b")
    with comity.step(inputs=parts) as step:
        assert step.read("own/parted").equals(build_patients_table())
        assert step.read("own/parted", partition="b", columns=["days"]).to_dict("list") == {"days": [0, 8]}


@pytest.mark.parametrize("store", ["data", "study.duckdb"])
def test_empty_table_keeps_string_column_type(store):
    empty = comity.Asset("own/empty", store=store)
    run_source_step(empty, build_patients_table()[:0])
    assert read(empty, pa.Table).schema.types == [pa.string(), pa.int64()]
