"""Tests the dialect table and the support rules, and the SQL for the warehouses that can't run in a test."""

import tomllib
from dataclasses import replace
from types import SimpleNamespace

import duckdb
import pytest
import sqlglot
from hypothesis import given
from hypothesis import strategies as st

from comity.libraries.sql_tracing.dbt_dialects import DIALECTS
from comity.libraries.sql_tracing.dbt_support import (
    GROUP,
    ModelSettings,
    explain_unsupported_column,
    explain_unsupported_obligation,
    has_this_reference,
)
from comity.libraries.sql_tracing.selected_columns import find_names_read_with_table
from comity.node.client import CodedReason
from comity.node.client.export_schemas import ExportTerms
from comity.protocol.decision_inputs.value_obligations import ColumnObligation
from comity.steps.dbt import adapters
from comity.steps.dbt.built_relation import SqlCheckedRows
from comity.steps.dbt.plain_sql import PlainSql
from comity.steps.dbt.plan import ModelResult
from comity.steps.dbt.predicted_refusals import _ReadOnlySelfTest
from comity.steps.dbt.scans import require_pii_scan
from comity.steps.dbt.self_test import SelfTest
from comity.steps.engines.adapters.duckdb import DuckDBEngine
from comity.steps.engines.contact_search import scan_rows_for_pii
from comity.steps.engines.engine_base import EngineFailedError
from comity.steps.engines.exports import has_text_to_scan
from comity.steps.tables.formats import UnwritableError
from permits import build_permitted_output


@pytest.mark.parametrize(
    ("adapter", "type_name", "kind"),
    [
        ("snowflake", "number(38,0)", "integer"),
        ("snowflake", "number(9,2)", "decimal"),
        ("snowflake", "timestamp_ltz(9)", "timestamptz"),
        ("bigquery", "TIMESTAMP", "timestamptz"),
        ("bigquery", "ARRAY<STRUCT<STRING>>", "nested"),
        ("trino", "timestamp(3)", "timestamp"),
        ("trino", "timestamp(3) with time zone", "timestamptz"),
        ("trino", "array(array(varchar(3)))", "array"),
        ("athena", "array", "nested"),
        ("clickhouse", "LowCardinality(Nullable(String))", "text"),
        ("clickhouse", "DateTime64(3, 'Asia/Tokyo')", "timestamptz"),
        ("clickhouse", "AggregateFunction(any, Tuple(a String))", "unlisted"),
        ("redshift", "SUPER", "nested"),
        ("redshift", "BPCHAR", "text"),
        ("databricks", "map<string,decimal(9,2)>", "nested"),
    ],
)
def test_types_are_classified(adapter, type_name, kind):
    assert DIALECTS[adapter].classify_type(type_name) == kind


@given(st.text("arynulbe()<>, \n"))
def test_type_with_fields_is_never_classified_as_flat(fields):
    assert DIALECTS["trino"].classify_type(f"array(row({fields}))") == "nested"


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("select 1 from {{this}}", True),
        ("{% set last = newest(this, 'day') %}", True),
        ("{{ config(post_hook='grant select on {{ this }} to x') }} select this from t", False),
        ("{# {{ this }} #} select '{{ this.name }}'", False),
    ],
)
def test_this_is_found_only_where_the_query_may_read_it(code, expected):
    assert has_this_reference(code) == expected


@pytest.mark.parametrize(
    ("sql", "is_read"),
    [
        ("select email from t where id > (select max(id) from own)", False),
        ("select id from t where email not in (select EMAIL from own)", True),
        ("with old as (select * from own) select max(email) from old", True),
    ],
)
def test_columns_read_from_own_table_are_found(sql, is_read):
    assert ("email" in find_names_read_with_table(sql, "snowflake", "own")) == is_read


@pytest.mark.parametrize(
    ("adapter", "config"),
    [
        ("bigquery", {"partition_by": {"field": "Born", "data_type": "date"}}),
        ("trino", {"properties": {"partitioning": "ARRAY['month(born)']"}}),
        ("athena", {"partitioned_by": ["bucket(born, 5)"]}),
        ("databricks", {"partition_by": "`born`"}),
        ("duckdb", {"event_time": "born", "incremental_strategy": "microbatch"}),
        ("clickhouse", {"materialized": "table", "engine": "ReplacingMergeTree(born)"}),
    ],
)
def test_key_and_partition_columns_cannot_be_replaced(adapter, config):
    model = ModelSettings(adapter, "sql", {"materialized": "incremental", **config})
    assert "is a key, partition" in explain_unsupported_column(
        model, ColumnObligation("fixed", "BORN"), "date"
    )
    assert explain_unsupported_column(model, ColumnObligation("fixed", "date"), "date") == ""


@pytest.mark.parametrize(
    ("adapter", "config", "code", "reason"),
    [
        ("trino", {"on_table_exists": "skip"}, "fixed", "didn't produce"),
        ("clickhouse", {"engine": "Distributed(a, b, c)"}, "fixed", "didn't produce"),
        ("databricks", {"materialized": "streaming_table"}, "min_count", "outside a governed run"),
        ("bigquery", {"materialized": "view", "secure": True}, "without_flagged", "ordinary view"),
        ("spark", {"materialized": "snapshot"}, "min_group_rows", "too small"),
        ("redshift", {"materialized": "snapshot"}, "fixed", "as snapshot"),
        ("snowflake", {"materialized": "incremental", "unique_key": "id"}, "min_group_rows", "part of each"),
        ("duckdb", {"materialized": "incremental"}, "min_group_rows", "part of each"),
        (
            "postgres",
            {"materialized": "incremental", "incremental_strategy": "microbatch"},
            "min_group_rows",
            "part of each",
        ),
        (
            "athena",
            {"materialized": "incremental", "merge_update_columns_default_rule": "sum"},
            "fixed",
            "combine",
        ),
    ],
)
def test_unsafe_settings_are_refused(adapter, config, code, reason):
    assert reason in explain_unsupported_obligation(ModelSettings(adapter, "sql", config), code, {})
    assert explain_unsupported_obligation(ModelSettings(adapter, "sql", {}), code, {}) == ""


def create_parsing_engine(adapter, types):
    """Return an adapter's engine that parses each statement instead of running it, and the parsed statements."""
    engine = adapters.create_dbt_engine(SimpleNamespace(type=lambda: adapter))
    statements = []

    def parse(sql):
        (tree,) = sqlglot.parse(sql, read=adapter)
        statements.append(tree)
        return [] if tree.args.get("distinct") else [(0,) * len(tree.selects)]

    engine.run, engine.get_column_types = parse, lambda _: dict(types)
    return engine, statements


@pytest.mark.parametrize("adapter", ["redshift", "athena", "databricks"])
def test_generated_sql_parses_and_checks_in_one_query(adapter):
    unusual_name = 'a "b` c'
    mask = "'); drop table t; --"
    types = {
        unusual_name: "varchar(9)",
        "zip": "varchar(9)",
        "born": "timestamp",
        "n": "bigint",
        "out": "boolean",
    }
    engine, statements = create_parsing_engine(adapter, types)
    obligations = [
        CodedReason("fixed", {"column": unusual_name, "value": mask}),
        CodedReason("coarser", {"column": "zip", "first": 2}),
        CodedReason("coarser", {"column": "born", "to": "month"}),
        CodedReason("coarser", {"column": "n", "step": 10}),
        CodedReason("without_flagged", {"column": "out"}),
        CodedReason("min_group_rows", {"column": "zip", "rows": 2}),
        CodedReason("min_count", {"column": "n", "least": 2}),
    ]
    permitted = build_permitted_output("a/b", list(types)[:4], obligations)
    sql = PlainSql(engine, adapter)

    engine.run(sql.restrict_query("(with t as (select 1) select * from t)", permitted).build_select())
    assert statements[-1].named_selects == permitted.columns
    assert any(literal.name.endswith(mask[1:]) for literal in statements[-1].find_all(sqlglot.exp.Literal))
    assert scan_rows_for_pii(engine, "t", ["zip"]) == {}

    statements.clear()
    assert SqlCheckedRows(engine, "t", "added_to", sql).find_violation(permitted) is None
    assert len(statements) == 1


@pytest.mark.parametrize("type_name", ["array(varbinary)", "qdigest(bigint)"])
def test_pii_scan_refuses_types_whose_text_it_cannot_read(type_name):
    engine, _ = create_parsing_engine("trino", {"a": type_name})
    with pytest.raises(EngineFailedError, match="cannot scan column"):
        scan_rows_for_pii(engine, "t", ["a"])


def test_pii_scan_fails_instead_of_skipping_candidates(monkeypatch):
    monkeypatch.setattr(adapters, "PII_CANDIDATES_MAX", 1)
    engine, _ = create_parsing_engine("trino", {"a": "varchar"})
    engine.run = lambda _: [("x",), ("y",)]
    with pytest.raises(EngineFailedError, match="too many to scan"):
        scan_rows_for_pii(engine, "t", ["a"])


@pytest.mark.parametrize("self_test", [SelfTest, _ReadOnlySelfTest], ids=["enforced", "audit_mode"])
def test_export_is_refused_if_the_pii_scan_fails_its_self_test(self_test):
    engine, _ = create_parsing_engine("redshift", {"n": "integer", "v": "varchar"})
    model = SimpleNamespace(
        is_metered=True,
        is_listed=True,
        kind="sql",
        dialect="redshift",
        engine=engine,
        plain_sql=PlainSql(engine, "redshift"),
    )
    permitted = replace(build_permitted_output("a/b", ["v"], []), export=ExportTerms("listed"))
    assert has_text_to_scan(engine, "t", permitted)
    with pytest.raises(UnwritableError, match="self-test") as refusal:
        require_pii_scan(model, permitted, ["v"], self_test())
    assert not has_text_to_scan(engine, "t", permitted)

    plain = tomllib.loads(str(refusal.value).split("`")[-2])["plain"]
    exempted = replace(permitted, export=ExportTerms("listed", unsearched=plain))
    require_pii_scan(model, exempted, ["v"], SelfTest())


@pytest.mark.parametrize("parameter", ["; view=when-built", "; scans=none"])
def test_record_of_a_partition_states_how_the_model_was_scanned(parameter):
    built = ModelResult("model", "", 0, f"table{parameter}", 5, ["a"], "nothing", [], 0)
    content = ModelResult.get_content(built, "2026-01-01")
    assert (content.media_type, content.rows) == (built.media_type, 0)


@pytest.mark.parametrize(("code", "options"), [("coarser", {"step": 10}), ("fixed", {"value": 7})])
def test_redshift_decimals_are_not_cast_to_the_default_precision(code, options):
    engine, statements = create_parsing_engine("redshift", {"n": "NUMERIC"})
    permitted = build_permitted_output("a/b", ["n"], [CodedReason(code, {"column": "n", **options})])
    engine.run(PlainSql(engine, "redshift").restrict_query("t", permitted).build_select())
    assert statements[-1].find(sqlglot.exp.Cast).to.sql() == "DECIMAL(38, 0)"


def test_self_test_catches_a_warehouse_that_prints_nan_differently():
    with duckdb.connect() as connection:
        sql = PlainSql(DuckDBEngine(connection), "duckdb")
        assert SelfTest().find_failure(sql, GROUP, "float") == ""
        connection.execute("create macro lower(value) as replace(lcase(value), 'nan', '-nan')")
        assert "but became" in SelfTest().find_failure(sql, GROUP, "float")
