"""Tests that scanning for contact details and profiling columns give the in-memory results in every engine."""

import sqlite3
import subprocess
import sys
from collections import Counter
from contextlib import closing, contextmanager

import pytest

from comity.node.client.column_schemas import SHAPE_ROWS, ColumnShape
from comity.steps.engines.adapters.generic_dbapi import GenericDbApiEngine
from comity.steps.engines.column_shapes import profile_query_columns
from comity.steps.engines.connections import connect_engine
from comity.steps.engines.contact_search import scan_rows_for_pii
from comity.steps.engines.engine_base import EngineFailedError, EngineUnavailableError
from contact_cases import CLEAN, FINDINGS, MAIL
from engine_contract import ENGINES, parametrize_all_engines
from warehouses import create_warehouse

HOLDERS = {
    "duckdb": (
        "[{0}]",
        "to_json({0})",
        "cast({0} as enum('ada@mail.example'))",
        "encode({0})",
        "{{'a': {0}}}",
    ),
    "postgresql": (
        "array[{0}]",
        "to_jsonb({0}::text)",
        "{0}::{{s}}.label",
        "array[{0}::{{s}}.label]",
        "{0}::bytea",
    ),
    "spark": ("array({0})", "map('a', {0})", "cast({0} as binary)"),
    "snowflake": ("[{0}]::array", "object_construct('a', {0})"),
}
"""The types that hold a text."""


@pytest.fixture
def warehouse(request):
    return create_warehouse(request.param)


@contextmanager
def open_engine(warehouse):
    with connect_engine(warehouse.connection, "the test") as engine, engine.open_transaction(writes=False):
        yield engine


def build_query(engine, **columns):
    """A query with columns of expressions."""
    names = list(map(engine.quote_identifier, columns))
    rows = (zip(row, names, strict=True) for row in zip(*columns.values(), strict=True))
    return "({})".format(" union all ".join("select " + ", ".join(map(" as ".join, row)) for row in rows))


@parametrize_all_engines
def test_contact_scan_matches_in_memory_results(warehouse):
    with open_engine(warehouse) as engine:
        texts, clean_texts = (
            list(map(engine.quote_literal, cases)) for cases in (FINDINGS, (CLEAN * 2)[: len(FINDINGS)])
        )
        rows = build_query(
            engine, text=texts, clean=clean_texts, unasked=texts, n=["4111111111111111"] * len(texts)
        )
        counts = Counter(FINDINGS.values())
        assert scan_rows_for_pii(engine, rows, ["n", "clean", "text"]) == {"text": counts}
        counts[MAIL] -= 1
        assert scan_rows_for_pii(engine, rows, ["text"], ["Ada@mail.example"]) == {"text": counts}
        assert scan_rows_for_pii(engine, rows, ["n"]) == {}


@parametrize_all_engines
def test_contact_scan_covers_every_type_containing_text(warehouse):
    dialect = ENGINES[warehouse.dialect]
    warehouse.run(dialect.prepare)
    if warehouse.dialect == "postgresql":
        warehouse.run("create type {s}.label as enum ('ada@mail.example')")
    templates = (*HOLDERS[warehouse.dialect], dialect.any_case.replace("{s}", "{{s}}"))
    columns = {f"c {n}": [template.format("'ada@mail.example'")] for n, template in enumerate(templates)}
    with open_engine(warehouse) as engine:
        rows = build_query(engine, **columns).replace("{s}", warehouse.schema)
        assert scan_rows_for_pii(engine, rows, list(columns)) == {name: {MAIL: 1} for name in columns}


BYTES = {
    "duckdb": (
        "unhex(h)",
        "[b, null]",
        "[[b]]",
        "[b]::blob[1]",
        "{'a': [b]}",
        "map([1], [b])",
        "union_value(a := b)",
    ),
    "postgresql": ("decode(h, 'hex')", "array[b, null]", "array[array[b]]", "array[b::{s}.raw]", "row(1, b)"),
    "spark": ("unhex(h)", "array(array(b, null))"),
}
"""The expression that decodes `h` into the bytes `b`, followed by the types that nest them."""


@parametrize_all_engines
def test_binary_columns_have_same_findings_as_text(warehouse):
    if warehouse.dialect not in BYTES:
        pytest.skip("the emulator cannot decode bytes")
    if warehouse.dialect == "postgresql":
        warehouse.run("create domain {s}.raw as bytea")
    cells = [f"\ufffd\\000\0{text}".encode() for text in (*FINDINGS, *CLEAN)]
    cells += [
        invalid_bytes + b" no@text.example" for invalid_bytes in (b"\xff", b"\xc0\x80", b"\xed\xa0\x80")
    ]
    decode, *nested = BYTES[warehouse.dialect]
    values = ", ".join(f"('{cell.hex()}')" for cell in cells)
    columns = {
        f"c{n}": template.replace("{s}", warehouse.schema) for n, template in enumerate(["b", *nested])
    }
    with open_engine(warehouse) as engine:
        listed = ", ".join(f"{expression} as {name}" for name, expression in columns.items())
        rows = f"(select {listed} from (select {decode} as b from (values {values}) t(h)) u)"
        assert scan_rows_for_pii(engine, rows, list(columns)) == {
            name: Counter(FINDINGS.values()) for name in columns
        }


@parametrize_all_engines
def test_missing_snowflake_warehouse_is_not_retried(warehouse):
    class DriverError(Exception):
        sqlstate = "57P03"

    with (
        open_engine(warehouse) as engine,
        pytest.raises((EngineFailedError, EngineUnavailableError)) as raised,
        engine.translate_errors("the query failed"),
    ):
        raise DriverError
    assert (raised.type is EngineUnavailableError) == (warehouse.dialect != "snowflake")


@parametrize_all_engines
def test_column_profiles_match_in_memory_results(warehouse):
    columns = {
        "email": ["'ada@mail.example'", "''", "null"],
        "account": ["1000000001", "1000000002", "1000000002"],
        "price": ["1.5", "2.5", "null"],
        "born": ["date '1950-01-01'", "date '1990-01-01'", "null"],
        "paid": ["true", "false", "true"],
        "fields": [ENGINES[warehouse.dialect].nested[0]] * 3,
    }
    with open_engine(warehouse) as engine:
        assert profile_query_columns(engine, build_query(engine, **columns), list(columns)) == [
            ColumnShape("email", "text", 1, 1, contact=MAIL),
            ColumnShape("account", "whole", 3, 2, digits=10),
            ColumnShape("price", "fraction", 2, 2),
            ColumnShape("born", "time", 2, 2, years=40),
            ColumnShape("paid", "boolean", 3, 2),
            ColumnShape("fields", "nested", 3, 1),
        ]


@pytest.mark.parametrize("warehouse", ["duckdb"], indirect=True)
def test_sample_size_is_bounded_and_errors_leak_no_values(warehouse):
    with open_engine(warehouse) as engine:
        assert profile_query_columns(engine, "(from range(1000000000000) t(n))", ["n"])[0].rows == SHAPE_ROWS
        assert profile_query_columns(engine, "(select 'a' as t limit 0)", ["t"]) == [
            ColumnShape("t", "text", 0, 0)
        ]
    for function in (scan_rows_for_pii, profile_query_columns):
        with pytest.raises(EngineFailedError) as raised, open_engine(warehouse) as engine:
            function(engine, "(select ('secret' || range)::int::text as t from range(3))", ["t"])
        assert "secret" not in str(raised.value)


def test_generic_engine_supports_profiling_but_not_contact_scan():
    with closing(sqlite3.connect(":memory:")) as connection:
        engine = GenericDbApiEngine(connection)
        rows = "(select 'ada@mail.example' as t)"
        assert scan_rows_for_pii(engine, rows, ["t"]) is None
        assert profile_query_columns(engine, rows, ["t"]) == [ColumnShape("t", "text", 1, 1, contact=MAIL)]


@pytest.mark.slow
def test_scanning_table_without_text_does_not_import_pyarrow():
    program = (
        "import sys, duckdb; from comity.steps.engines.adapters.duckdb import DuckDBEngine;"
        "from comity.steps.engines.contact_search import scan_rows_for_pii;"
        "assert scan_rows_for_pii(DuckDBEngine(duckdb.connect()), '(select 1 as n)', ['n']) == {};"
        "assert not {'pandas', 'pyarrow'} & {*sys.modules}"
    )
    subprocess.run([sys.executable, "-P", "-c", program], check=True)
