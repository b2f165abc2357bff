"""Tests that column classes propagate through a query's SQL, using a real node."""

import pytest

import comity
from comity.steps.lifecycle.errors import WriteRefused
from warehouse_clinic import PATIENTS, open_step, run_warehouse_clinic
from warehouses import create_warehouse, parametrize_engines

pytestmark = pytest.mark.slow

RENAMES = "with p as (select id, upper(email) as contact from {s}.patients) select * from p"


@pytest.fixture(scope="module")
def node():
    with run_warehouse_clinic() as member:
        yield member


def set_up_clinic(node, dialect):
    warehouse = create_warehouse(dialect)
    patients = comity.Asset("patients", table=warehouse.table("patients"), writes_itself=True)
    with open_step(node, outputs=[patients]):
        warehouse.run(PATIENTS)

    def write(name, sql, *, reads=patients, **declared):
        table = name.rpartition("/")[2]
        asset = comity.Asset(name, table=warehouse.table(table), **declared)
        with open_step(node, inputs=[reads], outputs=[asset]) as block:
            block.write(name, warehouse.query(sql))
        return warehouse.columns(table), block.versions[0].columns_withheld

    return warehouse, write


@pytest.mark.parametrize("dialect", parametrize_engines("duckdb", "postgresql"))
def test_column_derived_from_withheld_class_is_withheld(node, dialect):
    _, write = set_up_clinic(node, dialect)
    assert write("out/renamed", RENAMES) == (["id"], ("contact",))
    counts = "select ward, count(email) as n from {s}.patients where email like '%a%' group by ward"
    assert write("out/counted", counts) == (["ward", "n"], ())


@pytest.mark.parametrize("columns", [None, ["id", "contact"]])
def test_renamed_classified_column_requires_declared_sources(node, columns):
    warehouse, write = set_up_clinic(node, "duckdb")
    with pytest.raises(
        WriteRefused, match=r"'contact' may be derived from column 'email' with the class identifier"
    ):
        write("own/renamed", RENAMES, columns=columns)
    assert (
        warehouse.run(
            f"from duckdb_tables() where schema_name = '{warehouse.schema}' and table_name = 'renamed'"
        )
        == []
    )
    assert write("own/renamed", RENAMES, columns=columns, sources={"contact": ["email"]}) == (
        ["id", "contact"],
        (),
    )
    renamed = comity.Asset("own/renamed", table=warehouse.table("renamed"))
    assert write("out/later", "select * from {s}.renamed", reads=renamed) == (["id"], ("contact",))


def test_declared_column_cannot_expose_renamed_withheld_column(node):
    _, write = set_up_clinic(node, "duckdb")
    with pytest.raises(WriteRefused, match="Declare the column's sources"):
        write("out/declared", RENAMES, columns=["id", "contact"])
    declaration = {"columns": ["id", "contact"], "sources": {"contact": ["email"]}}
    assert write("out/declared", RENAMES, **declaration) == (["id"], ("contact",))
    # The owner has judged the columns that a policy lists.
    assert (
        write("listed/short", "select id, email, left(email, 1) as ward, days from {s}.patients")[0][1]
        == "ward"
    )


def test_copy_of_masked_column_and_untraceable_query_are_refused(node):
    _, write = set_up_clinic(node, "duckdb")
    with pytest.raises(
        WriteRefused, match="pseudonymize on column 'id', but column 'copy' is derived from it"
    ):
        write("own/pseudonyms", "select id, email, id + 0 as copy from {s}.patients")
    with pytest.raises(
        WriteRefused, match="cannot determine which columns are derived from classified columns"
    ):
        write("out/hidden", "select * from query('select email as contact from {s}.patients')")
