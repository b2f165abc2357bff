"""Tests Snowflake-specific behavior against fakesnow.

The behavior that all engines share is tested in `test_contract.py`.
"""

from __future__ import annotations

import dagster as dg
import pytest

import comity
from comity.steps.engines.adapters.generic_dbapi import GenericDbApiEngine
from comity.steps.engines.connections import connect_engine, open_table
from comity.steps.engines.contents import measure_for_verification, measure_rows
from comity.steps.engines.step_written_tables import TableStateBeforeStep, inspect_table_after_step
from comity.steps.tables.formats import UnwritableError
from engine_contract import publish_test_query
from query_publishing import UNRESTRICTED_PERMIT, build_column_permit
from warehouse_clinic import PATIENTS, materialize_governed, run_warehouse_clinic
from warehouses import FAKESNOW_WARNS, Warehouse, create_warehouse

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("snowflake"), FAKESNOW_WARNS]


def test_works_with_dagster_resource_and_lowercase_policy(monkeypatch):
    # These imports take seconds, and every worker collects this file.
    from dagster_snowflake import SnowflakeResource
    from fakesnow.instance import FakeSnow

    account = FakeSnow()
    monkeypatch.setattr("snowflake.connector.connect", account.connect)
    # The session has no schema, and commits only when it is told to.
    resource = SnowflakeResource(
        account="made-up", user="me", password="-", database="clinic", autocommit=False
    )
    warehouse = Warehouse("snowflake", resource, "study")

    def asset(key: str, sql: str, *deps: str):
        table = comity.Table("study.{name}", "snowflake")
        return dg.asset(key=key.split("/"), deps=deps, metadata={"comity/data": table})(
            lambda: comity.Query(sql)
        )

    made = ("out/export", "own/pseudonyms", "own/groups")
    assets = [
        asset("patients", PATIENTS.partition(" as ")[2]),
        *(asset(key, "select * from study.patients", "patients") for key in made),
    ]
    with run_warehouse_clinic() as node, account.duck_conn:
        for _ in range(2):
            assert materialize_governed(node, assets, resources={"snowflake": resource}).success
        assert node.get_latest_version("out/export")["columns"] == ["ID", "WARD", "DAYS"]
        assert node.get_latest_version("patients")["columns"] == ["id", "email", "ward", "days"]
        assert warehouse.columns("export") == ["ID", "WARD", "DAYS"]
        assert {cell[:2] for row in warehouse.rows("pseudonyms") for cell in row[:2]} == {"p_"}
        assert [row[0] for row in warehouse.rows("groups")] == [1, 2]


def test_transaction_contains_no_implicitly_committing_statements(monkeypatch):
    warehouse, sent = create_warehouse("snowflake"), []
    warehouse.run(PATIENTS)
    with warehouse.connection() as connection:
        cursor = type(connection.cursor())
        execute = cursor.execute
        monkeypatch.setattr(
            cursor, "execute", lambda self, sql: sent.append(sql.split()[0].lower()) or execute(self, sql)
        )
    publish_test_query(warehouse, "patients", "select * from {s}.patients", build_column_permit("id"))
    within = sent[sent.index("begin") + 1 :]
    within = [each for each in within[: within.index("commit")] if each not in ("select", "describe")]
    assert within == ["delete", "insert"]


@pytest.mark.parametrize(
    ("kind", "one", "other"),
    [
        ("time", "'10:00:00.001'", "'10:00:00.002'"),
        ("timestamp_tz", "'2025-01-01 10:00:00.001+01:00'", "'2025-01-01 10:00:00.002+01:00'"),
        ("binary", "x'00'", "x'01'"),
        ("variant", "parse_json('[1]')", "parse_json('[2]')"),
    ],
)
def test_digest_distinguishes_values_of_each_type(kind, one, other):
    with connect_engine(create_warehouse("snowflake").connection, "the test") as engine:
        queries = (f"(select cast({each} as {kind}) as c)" for each in (one, other, "null"))
        assert len({measure_rows(engine, each, is_applied=True).digest for each in queries}) == 3


def test_recorded_digest_excludes_concurrent_writers_changes(monkeypatch):
    warehouse, create = create_warehouse("snowflake"), GenericDbApiEngine.create_table

    def overtaken(*arguments):
        create(*arguments)
        warehouse.run("update {s}.export set id = 2")

    monkeypatch.setattr(GenericDbApiEngine, "create_table", overtaken)
    content = publish_test_query(warehouse, "export", "select 1 as id", UNRESTRICTED_PERMIT).contents[""]
    with open_table(warehouse.table("export"), "asset") as target:
        assert measure_for_verification(target, {}, content.media_type).digest != content.digest
        warehouse.run("update {s}.export set id = 1")
        assert measure_for_verification(target, {}, content.media_type).digest == content.digest


def test_withheld_columns_keep_their_types():
    warehouse = create_warehouse("snowflake")
    kinds = ("timestamp_tz", "timestamp_ntz", "time", "number(9, 2)", "double", "binary", "variant")
    warehouse.run(
        f"create table {{s}}.t (id int, {', '.join(f'c{n} {kind}' for n, kind in enumerate(kinds))})"
    )
    content = publish_test_query(warehouse, "t", "select * from {s}.t", build_column_permit("id")).contents[
        ""
    ]
    with open_table(warehouse.table("t"), "asset") as target:
        assert measure_for_verification(target, {}, content.media_type).digest == content.digest


def test_table_modified_during_inspection_is_refused(monkeypatch):
    warehouse = create_warehouse("snowflake")
    warehouse.run(PATIENTS)
    with open_table(warehouse.table("patients"), "patients") as target:
        numbers = target.engine.compute_aggregates

        def after_another_writer(*arguments):
            target.engine.run(f"update {target.sql} set email = null")
            return numbers(*arguments)

        monkeypatch.setattr(target.engine, "compute_aggregates", after_another_writer)
        with pytest.raises(UnwritableError, match=r"detected a change to .* while checking it"):
            inspect_table_after_step(
                target, build_column_permit("id", "ward", "days"), {"": {}}, "", TableStateBeforeStep()
            )


@pytest.mark.parametrize(
    ("kind", "way"), [("geography", "st_asewkb"), ("geometry", "st_asewkb"), ("vector", "as array")]
)
def test_spatial_and_vector_types_are_converted_before_hashing(kind, way, monkeypatch):
    """The simulator lacks these types, so this only reads the statement."""
    sent = []
    with connect_engine(create_warehouse("snowflake").connection, "the test") as engine:
        monkeypatch.setattr(engine, "run", lambda sql: sent.append(sql) or [])
        engine.compute_group_hashes("places", {"c": kind})
    assert way in sent[0]
