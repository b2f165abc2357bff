"""Tests `comity.step` with tables that are stored in a database engine."""

import pickle
import subprocess
import sys

import duckdb
import pandas as pd
import pytest

import comity
from warehouse_clinic import PATIENTS, open_step, run_warehouse_clinic
from warehouses import create_warehouse


@pytest.fixture(scope="module")
def clinic():
    """The node, its warehouse, and the asset `patients`."""
    warehouse = create_warehouse("duckdb")
    patients = comity.Asset("patients", table=warehouse.table("patients"), writes_itself=True)
    with run_warehouse_clinic() as node:
        with open_step(node, outputs=[patients]):
            warehouse.run(PATIENTS)
        yield node, warehouse, patients


@pytest.mark.slow
def test_partitions_are_written_and_read_independently(clinic):
    node, warehouse, patients = clinic
    table = warehouse.table("wards", partition_column="ward")
    wards = [comity.Asset("out/wards", partition=ward, table=table) for ward in "AB"]
    for outputs in (wards, wards[1:]):
        with open_step(node, inputs=[patients], outputs=outputs) as block:
            for partition in (asset.partition for asset in outputs):
                block.write(
                    "out/wards",
                    warehouse.query(f"from {{s}}.patients where ward = '{partition}'"),
                    partition=partition,
                )
    with open_step(node, inputs=wards) as block:
        assert (len(block.read("out/wards")), list(block.read("out/wards", partition="B").id)) == (3, [3])
        warehouse.run("update {s}.wards set days = 1")
        with pytest.raises(comity.ReadRefused):
            block.read("out/wards")


def test_query_does_not_run_if_block_fails_or_other_output_is_refused(clinic):
    node, warehouse, patients = clinic
    export = comity.Asset("out/export", table=warehouse.table("export"))
    own_asset = comity.Asset("out/own", table=warehouse.table("own"), writes_itself=True)

    def work(statement):
        with open_step(node, inputs=[patients], outputs=[export, own_asset]) as block:
            block.write("out/export", warehouse.query("from {s}.patients"))
            warehouse.run(statement)

    for statement, error in (
        ("nonsense", "Parser"),
        ("create table {s}.own as from {s}.patients", "'email'"),
    ):
        with pytest.raises(Exception, match=error):
            work(statement)
        assert ("export",) not in warehouse.run("show tables from {s}")


def test_reading_engine_table_through_load_is_refused_with_hint(clinic, tmp_path):
    node, warehouse, _ = clinic
    loaded = comity.Asset(
        "patients", load=lambda: warehouse.connection().sql(f"from {warehouse.schema}.patients").df()
    )
    with (
        pytest.raises(comity.ReadRefused, match=r"Specify table=comity\.Table"),
        open_step(node, inputs=[loaded], outputs=["out/file"], store=tmp_path) as block,
    ):
        block.read("patients")


def write(node, asset, value, **options):
    with open_step(node, outputs=[asset], **options) as block:
        block.write(asset.name, value)


@pytest.mark.slow
def test_undeclared_table_is_refused_if_governed_and_otherwise_warns(clinic, caplog):
    node, warehouse, patients = clinic
    (connection := warehouse.connection()).execute(
        f"use {warehouse.schema}; create table codes as select 1 as n"
    )
    export = comity.Asset("own/copy", table=comity.Table("copy", connection))
    for sql in ("from PATIENTS", "table patients", "with patients as (from patients) from patients"):
        with pytest.raises(comity.WriteRefused, match=r"contains governed data\. Add patients to") as raised:
            write(node, export, comity.Query(sql))
        assert (raised.value.codes, raised.value.retryable) == (["query_invalid"], False)
    with pytest.raises(comity.WriteRefused, match="contains governed data"):
        write(node, comity.Asset("ungoverned", table=export.table), comity.Query("from patients"))
    write(node, export, comity.Query("select id as n from patients"), inputs=[patients])
    write(node, export, comity.Query("with Patients as (from copy), b as (from patients) from b"))
    assert "not a declared input" not in caplog.text
    write(node, export, comity.Query("from codes"))
    assert '"codes", which is not a declared input' in caplog.text
    node.comity("audit-mode", "start", "own/copy")
    write(node, export, comity.Query("select id as n from patients"))


def test_empty_partition_can_be_written_alongside_nonempty_one(clinic):
    node, warehouse, _ = clinic
    table = warehouse.table("both", partition_column="ward")
    wards = [comity.Asset("own/both", partition=key, table=table, writes_itself=True) for key in "AB"]
    with open_step(node, outputs=wards) as block:
        warehouse.run("""create table {s}."both" as select 'B' as ward""")
    assert [version.rows for version in block.versions] == [0, 1]


HOLDER = "import duckdb, sys; held = duckdb.connect(sys.argv[1]); print(flush=True); sys.stdin.read()"


@pytest.mark.slow
def test_locked_database_is_retryable_but_user_error_is_not(clinic, tmp_path):
    node = clinic[0]
    file = tmp_path / "locked.duckdb"
    query = comity.Query("select 1 as n")
    asset = comity.Asset("own/locked", table=comity.Table("locked", lambda: duckdb.connect(file)))

    def capture_failure(*arguments, **options):
        with pytest.raises(comity.StepRefused) as raised:
            write(node, *arguments, **options)
        error = pickle.loads(pickle.dumps(raised.value))  # noqa: S301  its own bytes
        return error.outcome, error.retryable

    write(node, asset, query)
    assert capture_failure(asset, comity.Query("select misspelled")) == ("refuse", False)
    unconfigured_asset = comity.Asset("own/unset", table=comity.Table("t", lambda: {}["URL"]))
    assert capture_failure(unconfigured_asset, query) == ("refuse", False)
    other = comity.Asset("own/other")
    frame = pd.DataFrame({"n": [1]})
    with subprocess.Popen(
        [sys.executable, "-c", HOLDER, file], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as holder:
        holder.stdout.readline()
        assert capture_failure(asset, query) == ("unavailable", True)
        assert capture_failure(other, frame, inputs=[asset], store=tmp_path) == ("unavailable", True)
        assert capture_failure(other, frame, store=comity.DuckDB(file, busy_max_s=0.05)) == (
            "unavailable",
            True,
        )
