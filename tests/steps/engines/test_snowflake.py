"""Tests Snowflake-specific behavior against fakesnow.

The behavior that all engines share is tested in `test_contract.py`.
"""

from __future__ import annotations

import hashlib
import re
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import dagster as dg
import pytest

import comity
from comity.node.client import CodedReason
from comity.node.client.export_schemas import ExportTerms
from comity.protocol.decision_inputs.value_obligations import FIXED
from comity.protocol.serialization.encoding import pack
from comity.steps.engines.adapters.generic_dbapi import GenericDbApiEngine
from comity.steps.engines.adapters.snowflake import SnowflakeEngine
from comity.steps.engines.connections import connect_engine, open_table
from comity.steps.engines.contents import measure_for_verification, measure_rows
from comity.steps.engines.engine_base import HAS_ROW_SECURITY, EngineFailedError
from comity.steps.engines.step_written_tables import TableStateBeforeStep, inspect_table_after_step
from comity.steps.tables.formats import UnwritableError
from engine_contract import publish_test_query
from query_publishing import UNRESTRICTED_PERMIT, build_column_permit, build_pseudonym_permit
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

    def define_asset(key: str, sql: str, *deps: str):
        table = comity.Table("study.{name}", "snowflake")
        return dg.asset(key=key.split("/"), deps=deps, metadata={"comity/data": table})(
            lambda: comity.Query(sql)
        )

    asset_keys = ("out/export", "own/pseudonyms", "own/groups")
    assets = [
        define_asset("patients", PATIENTS.partition(" as ")[2]),
        *(define_asset(key, "select * from study.patients", "patients") for key in asset_keys),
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
    warehouse = create_warehouse("snowflake")
    sent = []
    warehouse.run(PATIENTS)
    with warehouse.connection() as connection:
        cursor = type(connection.cursor())
        execute = cursor.execute
        monkeypatch.setattr(
            cursor, "execute", lambda self, sql: sent.append(sql.split()[0].lower()) or execute(self, sql)
        )
    publish_test_query(warehouse, "patients", "select * from {s}.patients", build_column_permit("id"))
    within = sent[sent.index("begin") + 1 :]
    within = [
        statement for statement in within[: within.index("commit")] if statement not in ("select", "describe")
    ]
    assert within == ["delete", "insert"]


@pytest.mark.parametrize(
    ("kind", "first_value", "second_value"),
    [
        ("time", "'10:00:00.001'", "'10:00:00.002'"),
        ("timestamp_tz", "'2025-01-01 10:00:00.001+01:00'", "'2025-01-01 10:00:00.002+01:00'"),
        ("binary", "x'00'", "x'01'"),
        ("variant", "parse_json('[1]')", "parse_json('[2]')"),
    ],
)
def test_digest_distinguishes_values_of_each_type(kind, first_value, second_value):
    with connect_engine(create_warehouse("snowflake").connection, "the test") as engine:
        queries = (f"(select cast({value} as {kind}) as c)" for value in (first_value, second_value, "null"))
        assert len({measure_rows(engine, query, is_applied=True).digest for query in queries}) == 3


def test_recorded_digest_excludes_concurrent_writers_changes(monkeypatch):
    warehouse = create_warehouse("snowflake")
    create = GenericDbApiEngine.create_table

    def create_and_overwrite(*arguments):
        create(*arguments)
        warehouse.run("update {s}.export set id = 2")

    monkeypatch.setattr(GenericDbApiEngine, "create_table", create_and_overwrite)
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

        def read_after_other_writer(*arguments):
            target.engine.run(f"update {target.sql} set email = null")
            return numbers(*arguments)

        monkeypatch.setattr(target.engine, "compute_aggregates", read_after_other_writer)
        with pytest.raises(UnwritableError, match=r"detected a change to .* while checking it"):
            inspect_table_after_step(
                target, build_column_permit("id", "ward", "days"), {"": {}}, "", TableStateBeforeStep()
            )


@pytest.mark.parametrize(
    ("kind", "conversion"), [("geography", "st_asewkb"), ("geometry", "st_asewkb"), ("vector", "as array")]
)
def test_spatial_and_vector_types_are_converted_before_hashing(kind, conversion, monkeypatch):
    """The simulator lacks these types, so this only reads the statement."""
    sent = []
    with connect_engine(create_warehouse("snowflake").connection, "the test") as engine:
        monkeypatch.setattr(engine, "run", lambda sql: sent.append(sql) or [])
        engine.compute_group_hashes("places", {"c": kind})
    assert conversion in sent[0]


def stub_queries(monkeypatch, **results):
    """Return the given values, or raise the given error, for queries that call functions that fakesnow lacks."""
    run = SnowflakeEngine.run

    def run_or_stub(engine, sql):
        result = next((result for function, result in results.items() if f"{function}(" in sql), None)
        if isinstance(result, Exception):
            raise result
        return run(engine, sql) if result is None else [(value,) for value in result]

    monkeypatch.setattr(SnowflakeEngine, "run", run_or_stub)


@pytest.mark.parametrize(
    ("definition", "tag_policies", "expected"),
    [
        ("(ID INT) WITH ROW ACCESS POLICY #UNKNOWN_POLICY", [], "row access policy"),
        ("(\"it's\" INT WITH MASKING POLICY D.S.P COMMENT 'a')", [], "masking policy"),
        ("(ID INT WITH TAG (D.S.PII='id'))", ["MASKING_POLICY"], "masking policy"),
        ("(ID INT) WITH TAG (D.S.TEAM='a')", [], ""),
        ("(MASKING_POLICY INT COMMENT 'it''s not \\' WITH MASKING POLICY')", [], ""),
    ],
)
def test_table_with_snowflake_policy_is_not_replaced(monkeypatch, definition, tag_policies, expected):
    warehouse = create_warehouse("snowflake")
    warehouse.run("create table {s}.t as select 1 as id")
    stub_queries(
        monkeypatch, get_ddl=[f"create or replace TABLE T {definition};"], policy_references=tag_policies
    )
    with (
        pytest.raises(UnwritableError, match=f"because {HAS_ROW_SECURITY}.*{expected}")
        if expected
        else nullcontext()
    ):
        publish_test_query(warehouse, "t", "select 2 as id", build_column_permit("id"))
    assert warehouse.rows("t") == [(1 if expected else 2,)]


@pytest.mark.parametrize(
    ("view", "table", "is_refused"),
    [
        ("as select id from base", "(ID INT)", False),
        ("as select id from base", "(ID INT) WITH ROW ACCESS POLICY P ON (ID)", True),
        (
            "COMMENT='as is' as with c as (select * from base) select * from c",
            "(ID INT MASKING POLICY P)",
            True,
        ),
        ("WITH ROW ACCESS POLICY P ON (ID) as select 1 as id", "(ID INT)", True),
        ("as select id from invisible", "(ID INT MASKING POLICY P)", False),
        ("as select from from", "(ID INT)", True),
    ],
)
def test_list_is_refused_if_its_view_or_a_table_behind_it_has_a_policy(monkeypatch, view, table, is_refused):
    warehouse = create_warehouse("snowflake")
    warehouse.run("create table {s}.base as select 1 as id", "create view {s}.v as select * from {s}.base")
    definitions = {"V": f"create or replace secure view V(ID) {view};", "BASE": f"create TABLE BASE {table};"}
    monkeypatch.setattr(SnowflakeEngine, "_fetch_definition", lambda _, name: definitions[name[-1]])
    permit = replace(UNRESTRICTED_PERMIT, is_filter_list=True)
    with pytest.raises(UnwritableError, match="must be read in full") if is_refused else nullcontext():
        publish_test_query(warehouse, "t", "select * from {s}.v", permit)


@pytest.mark.parametrize("function", ["get_ddl", "policy_references"])
def test_write_fails_if_policy_lookup_fails(monkeypatch, function):
    from snowflake.connector import ProgrammingError

    warehouse = create_warehouse("snowflake")
    warehouse.run("create table {s}.t as select 1 as id")
    error = ProgrammingError("Table 'T' does not exist or not authorized.", errno=2003, sqlstate="42S02")
    stub_queries(monkeypatch, **{"get_ddl": ["create TABLE T (ID INT) WITH TAG (A='b')"], function: error})
    with pytest.raises(EngineFailedError, match="not authorized"):
        publish_test_query(warehouse, "t", "select 2 as id", build_column_permit("id"))
    assert warehouse.rows("t") == [(1,)]


@pytest.mark.parametrize(
    ("permit", "message"),
    [
        (build_column_permit("id"), "drop column"),
        (
            replace(build_column_permit("id", "note"), export=ExportTerms("listed")),
            "Move the policy to a view",
        ),
    ],
)
def test_column_that_snowflake_masks_does_not_pass_checks(monkeypatch, permit, message):
    warehouse = create_warehouse("snowflake")
    warehouse.run("create table {s}.t as select 1 as id, cast(null as text) as note")
    stub_queries(monkeypatch, get_ddl=["create TABLE T (ID INT, NOTE TEXT WITH MASKING POLICY P)"])
    with open_table(warehouse.table("t"), "t") as target, pytest.raises(UnwritableError, match=message):
        inspect_table_after_step(target, permit, {"": {}}, "", TableStateBeforeStep())


def test_query_results_contain_only_the_documented_unmasked_values(monkeypatch):
    warehouse = create_warehouse("snowflake")
    fetched = []
    fetch = SnowflakeEngine.iter_row_batches
    monkeypatch.setattr(
        SnowflakeEngine,
        "iter_row_batches",
        lambda *args: (fetched.append(rows) or rows for rows in fetch(*args)),
    )
    permit = build_pseudonym_permit("id")
    obligations = [
        *permit.obligations,
        CodedReason("without_flagged", {"column": "flag"}),
        CodedReason(FIXED, {"column": "name", "value": "hidden"}),
    ]
    permit = replace(permit, columns=["id", "name"], all_columns=False, obligations=obligations)
    sql = (
        "select 'raw_id' as id, 'raw_name' as name, 'raw_email' as email, false as flag"
        " union all select 'raw_flagged', '', '', true"
    )
    publish_test_query(warehouse, "t", sql, permit)
    assert set(re.findall(r"raw_\w+", str(fetched))) == {"raw_id"}


def describe_type(kind, *fields, **details):
    """Return a column's description in the format of Snowflake's responses."""
    defaults = {"name": "C", "nullable": True, "length": None, "precision": 38, "scale": 0}
    return {**defaults, "type": kind, "fields": fields or None, **details}


@pytest.mark.parametrize(
    ("column", "expected"),
    [
        (describe_type("vector", describe_type("real"), vectorDimension=3), "vector(float, 3)"),
        (describe_type("vector", describe_type("fixed"), vectorDimension=2), "vector(int, 2)"),
        (describe_type("map", describe_type("text"), describe_type("fixed")), "map(text, number(38,0))"),
        (describe_type("array", describe_type("object", describe_type("date"))), 'array(object("C" date))'),
    ],
)
def test_type_parameters_are_reported_but_do_not_change_digests(monkeypatch, column, expected):
    from snowflake.connector.cursor import ResultMetadataV2, SnowflakeCursor

    class Cursor:
        describe = SnowflakeCursor.describe
        _describe_internal = SnowflakeCursor._describe_internal

        def execute(self, sql, **options):
            describe_calls.append(sql)
            self._description = [ResultMetadataV2.from_column(column)]

        def close(self):
            pass

    engine = SnowflakeEngine(SimpleNamespace(cursor=Cursor))
    describe_calls = []
    sent = []
    assert engine.get_column_types("t") == {"C": expected}
    assert len(describe_calls) == 1
    monkeypatch.setattr(engine, "run", lambda sql: sent.append(sql) or [("ab", 1)])
    released_encoding = pack(["snowflake", [["", [["C", column["type"]]], [["ab", 1]]]]])
    assert measure_rows(engine, "t", is_applied=True).digest == hashlib.sha256(released_encoding).hexdigest()
    engine.compute_group_hashes("t", {"C": column["type"]})
    assert sent[0] == sent[1]
