"""Tests that a Snowflake table is streamed with one schema that represents every value exactly."""

from datetime import date, datetime, time
from decimal import Decimal

import pandas as pd
import pyarrow as pa
import pytest

from comity.steps.enforcement.restriction import iter_nested_columns
from comity.steps.engines.adapters import generic_dbapi
from comity.steps.engines.adapters.generic_dbapi import GenericDbApiEngine
from comity.steps.engines.adapters.snowflake import SnowflakeEngine
from comity.steps.engines.connections import connect_engine, open_table
from comity.steps.engines.engine_base import EngineFailedError
from comity.steps.engines.python_types import convert_engine_tables
from comity.steps.engines.reading import load_comparison_sample
from comity.steps.tables import column_values
from comity.steps.tables.data_frames import PANDAS, RequestedTableType
from comity.steps.tables.formats import UnwritableError
from warehouses import FAKESNOW_WARNS, create_warehouse

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("snowflake"), FAKESNOW_WARNS]

COLUMNS = {
    "bigint": (pa.int64(), [2**63 - 1, -(2**63)]),
    "decimal(20, 2)": (pa.decimal128(20, 2), [Decimal("12345678901234567.89"), Decimal("-0.10")]),
    "double": (pa.float64(), [0.1 + 0.2, float("inf")]),
    "boolean": (pa.bool_(), [True, False]),
    "varchar": (pa.string(), ["", "é😀\n"]),
    "blob": (pa.binary(), [b"", b"\0\xff"]),
    "json": (pa.string(), ['{"a":1}', "null"]),
    "date": (pa.date32(), [date.min, date.max]),
    "time": (pa.time64("us"), [time(), time.max]),
    "timestamp": (
        pa.timestamp("us"),
        list(map(datetime.fromisoformat, ["0001-01-01", "9999-12-31 23:59:59.999999"])),
    ),
    "timestamptz": (
        pa.timestamp("us", "UTC"),
        list(
            map(datetime.fromisoformat, ["2026-07-01 08:00:00.5+02:00", "1969-12-31 23:59:59.000001-05:30"])
        ),
    ),
}
"""Values for each DuckDB type in which fakesnow stores one of Snowflake's types."""
NANOSECONDS = "2026-01-02 03:04:05.123456789"


@pytest.fixture
def engine(monkeypatch):
    monkeypatch.setattr(generic_dbapi, "BATCH_ROWS", 2)
    with connect_engine(create_warehouse("snowflake").connection, "the test") as connected:
        yield connected


def create_column(engine, kind, *values):
    """Create the table `t` directly in DuckDB, because fakesnow's SQL can't store nanoseconds or 38-digit integers."""
    engine.connection._duck_conn.execute(f"create or replace temporary table T (X {kind})")
    insert(engine, *values)


def insert(engine, *values):
    for value in values:
        engine.connection._duck_conn.execute("insert into T values (?)", [value])


def convert_to_frame(table):
    return convert_engine_tables([table], RequestedTableType(PANDAS, False, None), "driver")


@pytest.mark.parametrize("kind", COLUMNS)
def test_type_is_the_same_for_values_nulls_and_no_rows(engine, kind):
    arrow_type, examples = COLUMNS[kind]
    for values in ([], [None], [None, None, *examples, None]):
        create_column(engine, kind, *values)

        table = engine.open_row_reader("t").read_all()

        assert table["x"].equals(pa.chunked_array([values], arrow_type))
        assert list(iter_nested_columns(table.schema)) == (["x"] if kind == "json" else [])


@pytest.mark.parametrize("kind", COLUMNS)
def test_pandas_gets_the_dtypes_that_the_drivers_values_have(engine, kind):
    examples = COLUMNS[kind][1]
    for values in ([], [None], examples, [*examples, None]):
        create_column(engine, kind, *values)
        inferred_table = GenericDbApiEngine.open_row_reader(engine, "t").read_all().rename_columns(["x"])

        frame = convert_to_frame(engine.open_row_reader("t").read_all())

        pd.testing.assert_frame_equal(frame, convert_to_frame(inferred_table), check_exact=True)


@pytest.mark.parametrize(
    ("kind", "values", "arrow_type"),
    [
        ("hugeint", ["1", "2", str(2**63 - 1)], pa.int64()),
        ("hugeint", ["1", "2", str(2**63)], pa.decimal128(38)),
        ("hugeint", ["1", "2", "-" + "9" * 38], pa.decimal128(38)),
        ("timestamp_ns", ["2026-01-01", "1969-12-31 23:59:59.123456", NANOSECONDS], pa.timestamp("ns")),
    ],
)
def test_value_in_the_last_batch_decides_the_type(engine, kind, values, arrow_type):
    create_column(engine, kind, *values)

    table = engine.open_row_reader("t").read_all()

    assert table["x"].equals(pa.chunked_array([values]).cast(arrow_type))
    assert convert_to_frame(table)["x"].tolist() == table["x"].to_pylist()


def test_nanoseconds_outside_the_range_of_arrow_are_text(engine):
    values = [NANOSECONDS, "1677-12-31 00:00:00"]
    create_column(engine, "timestamp_ns", *values)

    assert engine.open_row_reader("t").read_all()["x"].to_pylist() == values


def test_time_keeps_its_nanoseconds(engine, monkeypatch):
    create_column(engine, "time_ns", "23:59:59.999999999")
    monkeypatch.setattr(engine, "get_column_types", lambda _: {"X": "time(9)"})

    column = engine.open_row_reader("t").read_all()["x"]

    assert column.equals(pa.chunked_array([[86_400 * 10**9 - 1]], pa.time64("ns")))


def test_rows_are_fetched_one_batch_at_a_time(engine, monkeypatch):
    create_column(engine, "bigint", *range(6))
    reader = engine.open_row_reader("t")
    cursor = type(engine.connection.cursor())
    fetch = cursor.fetchmany
    sizes = []
    monkeypatch.setattr(cursor, "fetchmany", lambda self, size: sizes.append(size) or fetch(self, size))

    assert reader.read_next_batch()["x"].to_pylist() == [0, 1]
    assert sizes == [2]


@pytest.mark.parametrize(("kind", "value"), [("hugeint", "9" * 38), ("timestamp_ns", NANOSECONDS)])
def test_value_written_after_the_types_were_chosen_is_never_rounded(engine, kind, value):
    create_column(engine, kind)
    reader = engine.open_row_reader("t")
    insert(engine, value)

    with pytest.raises(UnwritableError) as caught:
        reader.read_all()

    assert caught.value.cause.parameters["column"] == "x"
    assert value not in str(caught.value)


def test_random_sample_has_the_types_of_the_entire_table(monkeypatch):
    monkeypatch.setattr(column_values, "ENGINE_ROWS", 1)
    # The SQL that fakesnow substitutes for `random()` overflows.
    monkeypatch.setattr("fakesnow.transforms.random", lambda expression: expression)
    warehouse = create_warehouse("snowflake")
    warehouse.run("create table {s}.t (x hugeint)", f"insert into {{s}}.t values ({10**30}){', (1)' * 200}")

    with open_table(warehouse.table("t"), "t") as target:
        assert load_comparison_sample(target).schema.types == [pa.decimal128(38)]


@pytest.mark.parametrize(
    ("kind", "stored", "arrow_type"),
    [("geography", "varchar", pa.string()), ("geography", "blob", pa.binary())],
)
def test_type_that_the_session_decides_is_taken_from_a_value(engine, monkeypatch, kind, stored, arrow_type):
    create_column(engine, stored, None, None, "point")
    monkeypatch.setattr(SnowflakeEngine, "get_column_types", lambda *_: {"X": kind})

    column = engine.open_row_reader("t").read_all()["x"]

    assert column.equals(pa.chunked_array([[None, None, "point"]], arrow_type))


@pytest.mark.parametrize("kind", ["timestamp_tz(9)", "timestamp_ltz(9)"])
def test_timestamps_in_snowflakes_format_keep_their_zone(engine, monkeypatch, kind):
    """The results are stubs, because fakesnow has no other zone than UTC and ignores formats."""
    texts = [f"{NANOSECONDS}+05:30", "1969-12-31 23:59:59.000000000Z"]
    results = [[(1, 0, datetime.fromisoformat(texts[0]))], [(text, 2) for text in texts]]
    monkeypatch.setattr(engine, "get_column_types", lambda _: {"X": kind})
    monkeypatch.setattr(engine, "iter_row_batches", lambda _: [results.pop(0)])

    column = engine.open_row_reader("t").read_all()["x"]

    assert column.type == pa.timestamp("ns", "+05:30")
    assert column.to_pylist() == list(map(pd.Timestamp, texts))


def test_decfloat_is_text_that_pandas_gets_as_numbers(engine, monkeypatch):
    create_column(engine, "hugeint", "9" * 38)
    monkeypatch.setattr(engine, "get_column_types", lambda _: {"X": "number(38,None)"})

    table = engine.open_row_reader("t").read_all()

    assert table["x"].to_pylist() == ["9" * 38]
    assert convert_to_frame(table)["x"].tolist() == [Decimal("9" * 38)]


def test_result_that_snowflake_cuts_off_is_refused(engine, monkeypatch):
    create_column(engine, "bigint", 1, 2, 3)
    fetch = SnowflakeEngine.iter_row_batches
    monkeypatch.setattr(SnowflakeEngine, "iter_row_batches", lambda self, sql: fetch(self, f"{sql} limit 2"))

    for batches in (engine.open_row_reader("t"), engine.iter_distinct_values("t", "X")):
        with pytest.raises(EngineFailedError, match="2 of 3 rows"):
            list(batches)
