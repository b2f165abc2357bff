"""Tests Dagster assets that are database tables, with a real node."""

import dagster as dg
import pytest

import comity
from dagster_runs import get_materialization_metadata, get_step_failure
from warehouse_clinic import PATIENTS, materialize_governed, open_step, run_warehouse_clinic
from warehouses import create_warehouse, parametrize_engines


@pytest.fixture(scope="module")
def node():
    with run_warehouse_clinic() as member:
        yield member


@pytest.fixture(params=parametrize_engines("duckdb", "postgresql"))
def warehouse(request):
    return create_warehouse(request.param)


def build_patients_asset(warehouse):
    @dg.asset(metadata={"comity/data": warehouse.table("patients")})
    def patients() -> None:
        warehouse.run("drop table if exists {s}.patients", PATIENTS)

    return patients


def build_query_asset(warehouse, key, sql="select * from {s}.patients"):
    table = comity.Table(f"{warehouse.schema}.{{name}}", "warehouse")

    @dg.asset(key=key.split("/"), deps=["patients"], metadata={"comity/data": table})
    def asset() -> comity.Query:
        return warehouse.query(sql)

    return asset


def run(node, warehouse, *assets, **options):
    resources = {"warehouse": dg.ResourceDefinition.hardcoded_resource(warehouse.connection)}
    return materialize_governed(
        node, [build_patients_asset(warehouse), *assets], resources=resources, **options
    )


@pytest.mark.slow
def test_permit_is_applied_to_query_in_database(node, warehouse):
    for _ in range(2):
        result = run(
            node,
            warehouse,
            *(build_query_asset(warehouse, name) for name in ("out/export", "own/pseudonyms", "own/groups")),
        )
        assert result.success
        assert warehouse.rows("export") == [(1, "A", 3), (2, "A", 0), (3, "B", 8)]
        assert {cell[:2] for row in warehouse.rows("pseudonyms") for cell in row[:2]} == {"p_"}
        assert [row[0] for row in warehouse.rows("groups")] == [1, 2]
    materializations = get_materialization_metadata(result)
    assert materializations["out/export"]["comity/columns_withheld"] == ["email"]
    assert materializations["own/groups"]["comity/rows_withheld"] == 1
    assert "Pseudonymized columns: " in next(iter(materializations["own/pseudonyms"].values()))
    assert node.get_latest_version("out/export")["columns"] == ["id", "ward", "days"]


def test_modified_input_table_is_refused(node, warehouse):
    assert run(node, warehouse).success
    warehouse.run("update {s}.patients set days = 4 where id = 1")
    result = run(node, warehouse, build_query_asset(warehouse, "out/export"), select=["out/export"])
    assert get_step_failure(result, "out__export")[1]["comity/causes"][0]["code"] == "content_changed"


def test_python_step_writes_query_with_permit_applied(node, warehouse):
    patients = comity.Asset("patients", table=warehouse.table("patients"), writes_itself=True)
    with open_step(node, outputs=[patients]):
        warehouse.run(PATIENTS)
    with open_step(
        node, inputs=[patients], outputs=[comity.Asset("out/export", table=warehouse.table("export"))]
    ) as block:
        assert len(block.read("patients")) == 3
        block.write("out/export", warehouse.query("select * from {s}.patients;"))
    assert warehouse.columns("export") == ["id", "ward", "days"]
    assert block.versions[0].columns_withheld == ("email",)
