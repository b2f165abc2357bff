"""`comity.step` with tables in an engine."""

import pytest

import comity
from warehouse_clinic import PATIENTS, running_clinic, step
from warehouses import warehouse_of


@pytest.fixture(scope="module")
def clinic():
    """The node, its warehouse, and the asset `patients`."""
    warehouse = warehouse_of("duckdb")
    patients = comity.Asset("patients", table=warehouse.table("patients"), writes_itself=True)
    with running_clinic() as node:
        with step(node, outputs=[patients]):
            warehouse.run(PATIENTS)
        yield node, warehouse, patients


def test_each_partition_replaces_its_rows_and_is_read_alone(clinic):
    node, warehouse, patients = clinic
    table = warehouse.table("wards", partition_column="ward")
    wards = [comity.Asset("out/wards", partition=each, table=table) for each in "AB"]
    for some in (wards, wards[1:]):
        with step(node, inputs=[patients], outputs=some) as block:
            for each in (asset.partition for asset in some):
                block.write(
                    "out/wards", warehouse.query(f"from {{s}}.patients where ward = '{each}'"), partition=each
                )
    with step(node, inputs=wards) as block:
        assert (len(block.read("out/wards")), list(block.read("out/wards", partition="B").id)) == (3, [3])
        warehouse.run("update {s}.wards set days = 1")
        with pytest.raises(comity.ReadRefused):
            block.read("out/wards")


def test_no_query_runs_after_an_error_or_beside_a_table_with_too_much(clinic):
    node, warehouse, patients = clinic
    export = comity.Asset("out/export", table=warehouse.table("export"))
    own = comity.Asset("out/own", table=warehouse.table("own"), writes_itself=True)

    def work(statement):
        with step(node, inputs=[patients], outputs=[export, own]) as block:
            block.write("out/export", warehouse.query("from {s}.patients"))
            warehouse.run(statement)

    for statement, error in (
        ("nonsense", "Parser"),
        ("create table {s}.own as from {s}.patients", "'email'"),
    ):
        with pytest.raises(Exception, match=error):
            work(statement)
        assert ("export",) not in warehouse.run("show tables from {s}")


def test_load_cannot_verify_the_digest_of_an_engine_and_says_so(clinic, tmp_path):
    node, warehouse, _ = clinic
    loaded = comity.Asset(
        "patients", load=lambda: warehouse.connection().sql(f"from {warehouse.schema}.patients").df()
    )
    with (
        pytest.raises(comity.ReadRefused, match=r"give it table=comity\.Table"),
        step(node, inputs=[loaded], outputs=["out/file"], store=tmp_path) as block,
    ):
        block.read("patients")


def test_a_query_that_reads_another_table_than_its_inputs_gets_a_warning(clinic, caplog):
    node, warehouse, patients = clinic
    export = comity.Asset("own/copy", table=warehouse.table("copy"))
    for inputs, warnings in (([patients], 0), ([], 1)):
        with step(node, inputs=inputs, outputs=[export]) as block:
            block.write("own/copy", warehouse.query("select ward from {s}.patients"))
        assert caplog.text.count('"patients", which is no input') == warnings
