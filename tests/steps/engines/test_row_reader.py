"""Tests that a database table reaches `step.read` and agents' queries with the values that the database has."""

import json
import math
import random
import sqlite3
import uuid
from contextlib import closing
from dataclasses import replace
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from importlib import import_module

import duckdb
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

import comity
from comity.node.client import PermittedOutput
from comity.steps.agent_queries.column_types import ExtractTypeConverter
from comity.steps.agent_queries.sandbox import Sandbox
from comity.steps.enforcement.restriction import iter_nested_columns
from comity.steps.engines import postgresql_records
from comity.steps.engines.connections import open_table
from comity.steps.engines.python_types import convert_engine_tables
from comity.steps.engines.reading import load_and_measure_partition, load_comparison_sample
from comity.steps.export.database_urls import open_engine
from comity.steps.storage.content_digest import TABLE_CONTENT_MEDIA_TYPE
from comity.steps.tables import column_values
from comity.steps.tables.data_frames import PANDAS, POLARS, RequestedTableType
from comity.steps.tables.formats import UnwritableError
from comity.steps.tables.parquet_batches import write_large_parquet
from postgresql_server import run_postgresql
from warehouse_clinic import open_step, run_warehouse_clinic
from warehouses import create_warehouse, parametrize_engines

pytestmark = pytest.mark.slow_file

LARGE_ID = 1_800_000_000_000_000_001
DOCUMENTS = [{"plan": "free", "seats": 1}, {"cancelled_on": None, "seats": 2.5}, [1, "a"], "text"]
POSTGRESQL_COLUMNS = {
    "bigint": (pa.int64(), [LARGE_ID, -(2**63)]),
    "smallint": (pa.int16(), [7]),
    "boolean": (pa.bool_(), [True, False]),
    "numeric(12, 2)": (pa.decimal128(12, 2), [Decimal("0.10"), Decimal("-0.30")]),
    "numeric": (pa.decimal128(24, 7), [Decimal("12345678901234567.89"), Decimal("0.0000001")]),
    "double precision": (pa.float64(), [0.1 + 0.2, 5e-324, math.inf, -math.inf]),
    "text": (
        pa.string(),
        ["", "NA", '"', "a,b", "\\", '\\"\\\\', " (x) ", "two\r\nlines", "\ufeffé😀", "\\N"],
    ),
    "bytea": (pa.binary(), [b"", b"\0\xff\\"]),
    "date": (pa.date32(), [date(1, 1, 1), date(9999, 12, 31)]),
    "time": (pa.time64("us"), [time(23, 59, 59, 999_999), time()]),
    "timestamp": (pa.timestamp("us"), [datetime.fromisoformat("1500-01-02 03:04:05.678901")]),
    "timestamptz": (
        pa.timestamp("us", "Europe/Oslo"),
        [datetime.fromisoformat("2026-07-01 08:00:00.5+00"), datetime.fromisoformat("1850-01-01 00:00+00")],
    ),
    "bigint[]": (pa.list_(pa.int64()), [[LARGE_ID, None], []]),
    "integer[][]": (pa.list_(pa.list_(pa.int32())), [[[1, 2], [3, None]]]),
    "text[]": (pa.list_(pa.string()), [["NULL", None, "", 'a"\\,{}']]),
    "numeric[]": (pa.list_(pa.decimal128(5, 3)), [[Decimal("10.5"), Decimal("0.125")]]),
}


@pytest.fixture
def warehouse():
    return create_warehouse("postgresql")


@pytest.fixture(params=["psycopg2", "psycopg"])
def driver_warehouse(request, warehouse):
    with warehouse.connection() as connection:
        address = connection.dsn
    return replace(warehouse, connection=lambda: closing(import_module(request.param).connect(address)))


@pytest.fixture(scope="module")
def node():
    with run_warehouse_clinic() as member:
        yield member


def create_column(warehouse, kind, *literals):
    """Create the table `t`, whose column `x` has the given values and then a null."""
    rows = ", ".join(f"(cast({literal} as {kind}))" for literal in (*literals, "null"))
    warehouse.run(
        "drop table if exists {s}.t", f"create table {{s}}.t as select * from (values {rows}) v (x)"
    )


def read_table(table, media_type=""):
    with open_table(table, "t") as target:
        return load_and_measure_partition(target, {}, media_type)[1]


def read_frame(warehouse, *names):
    tables = [read_table(warehouse.table(name)) for name in names or ["t"]]
    with open_table(warehouse.table("t"), "t") as target:
        client_types = target.engine.client_types
    return convert_engine_tables(tables, RequestedTableType(PANDAS, False, None), client_types)


def query_as_agent(table, folder, sql):
    """Write a table to an extract, and query the extract in the sandbox."""
    converter = ExtractTypeConverter(PermittedOutput("a.example/t", "", "execute", [], True, []))
    file = folder / f"{uuid.uuid4()}.parquet"
    with file.open("xb") as sink:
        write_large_parquet(converter.convert_for_parquet(converter.normalize_input(table)), sink)
    converter.write_view_casts([str(file)])
    rows = Sandbox(folder, 200, 1).run_job(sql, [[["t"], [str(file)]]], rows=100)["rows"]
    return [row[0]["cell"] if isinstance(row[0], dict) else row[0] for row in rows]


def test_postgresql_values_keep_their_exact_types(driver_warehouse):
    for kind, (arrow_type, values) in POSTGRESQL_COLUMNS.items():
        driver_warehouse.run("drop table if exists {s}.t", f"create table {{s}}.t (x {kind})")
        assert len(read_table(driver_warehouse.table("t"))) == 0
        with driver_warehouse.connection() as connection:
            for value in [*values, None]:
                connection.cursor().execute(f"insert into {driver_warehouse.schema}.t values (%s)", [value])
            connection.commit()

        column = read_table(driver_warehouse.table("t"))["x"]

        assert column.equals(pa.chunked_array([[*values, None]], arrow_type)), kind


@pytest.mark.parametrize(
    ("kind", "texts"),
    [
        ("inet", ["192.0.2.1", "2001:db8::/32"]),
        ("timetz", ["12:00:00+05:30"]),
        ("time", ["24:00:00", "09:00:00"]),
        ("int4range", ["[1,5)"]),
        ("numeric", ["1" * 30 + "." + "2" * 9, "1"]),
        ("numeric(5, 2)", ["NaN", "1.50"]),
        ("integer[]", ["{1}", "{{1,2},{3,4}}"]),
        ("integer[]", ["[0:1]={1,2}"]),
    ],
)
def test_postgresql_values_without_an_arrow_type_are_text(warehouse, kind, texts):
    create_column(warehouse, kind, *map(repr, texts))

    assert read_table(warehouse.table("t"))["x"].to_pylist() == [*texts, None]


def test_random_strings_survive_batch_boundaries(warehouse, monkeypatch):
    monkeypatch.setattr(postgresql_records, "_FETCH_ROWS", 7)
    monkeypatch.setattr(postgresql_records, "_BATCH_BYTES", 100)
    rng = random.Random(113)
    rows = []
    for _ in range(500):
        cells = ["".join(rng.choices('"\\,()\r\n {}é', k=rng.randrange(6))) for _ in range(2)]
        rows.append((*cells, rng.choice([None, cells])))
    warehouse.run("create table {s}.t (a text, b bpchar, c text[])")
    with warehouse.connection() as connection:
        connection.cursor().executemany(f"insert into {warehouse.schema}.t values (%s, %s, %s)", rows)
        connection.commit()

    table = read_table(warehouse.table("t"))

    assert table["a"].num_chunks > 1
    assert [tuple(row.values()) for row in table.to_pylist()] == rows


def test_long_rows_are_fetched_a_few_at_a_time_even_after_short_ones(driver_warehouse, monkeypatch):
    monkeypatch.setattr(postgresql_records, "_FETCH_ROWS", 20)
    monkeypatch.setattr(postgresql_records, "_BATCH_BYTES", 1)
    driver_warehouse.run(
        "create table {s}.t as select n, repeat('x', n / 101 * 10000) as x from generate_series(1, 120) n"
    )

    table = read_table(driver_warehouse.table("t"))

    assert table["n"].to_pylist() == list(range(1, 121))
    assert [len(chunk) for chunk in table["x"].chunks] == [20] * 5 + [2] * 10


def test_binary_values_equal_the_parsed_text_of_array_items(driver_warehouse):
    times = ["infinity", "-infinity", "4713-01-01 BC", "1999-12-31 23:59:59.999999", "294000-01-01"]
    for kind, texts in {
        "date": [*times, "5874897-12-31"],
        "timestamp": times,
        "timestamptz": times,
        "real": ["0.1", "-0", "1e-45", "-Infinity"],
        "oid": ["4294967295"],
    }.items():
        create_column(driver_warehouse, kind, *map(repr, texts))
        driver_warehouse.run(
            "alter table {s}.t add items " + kind + "[]", "update {s}.t set items = array[x]"
        )

        table = read_table(driver_warehouse.table("t")).combine_chunks()

        assert table["x"].chunk(0).equals(table["items"].chunk(0).flatten()), kind


def test_timestamp_beyond_the_range_of_arrow_is_refused(warehouse):
    create_column(warehouse, "timestamp", "'294276-12-31'")

    with pytest.raises(UnwritableError) as raised:
        read_table(warehouse.table("t"))

    assert raised.value.cause.code == "column_not_writable"


def test_composite_value_with_only_null_fields_is_not_null(warehouse):
    warehouse.run("create type {s}.pair as (a int, b text)")
    create_column(warehouse, "{s}.pair", "'(,)'")

    assert read_table(warehouse.table("t"))["x"].to_pylist() == ["(,)", None]


@pytest.mark.parametrize("driver", ["psycopg2", "psycopg"])
def test_text_is_decoded_with_the_encoding_of_the_connection(warehouse, driver):
    create_column(warehouse, "text", "'Zoë'", "''")
    with warehouse.connection() as connection:
        address = connection.dsn
    connect = import_module(driver).connect
    latin = replace(warehouse, connection=lambda: closing(connect(address, client_encoding="LATIN1")))

    assert read_table(latin.table("t"))["x"].to_pylist() == ["Zoë", "", None]


def test_reading_a_sample_does_not_change_the_order_of_the_rows(monkeypatch):
    monkeypatch.setattr(postgresql_records, "BATCH_ROWS", 20_000)
    # The server shares scans only of tables that are larger than a quarter of its buffers.
    with run_postgresql("UTC", "-c shared_buffers=1MB") as url, open_engine(url) as engine:
        engine.connection.readonly = False
        engine.run("create table t as select generate_series(1, 60000) as n")
        next(engine.open_row_reader("t"))

        assert engine.open_row_reader("t").read_all()["n"][0].as_py() == 1


def test_session_formats_do_not_change_values_but_a_view_keeps_the_time_zone(warehouse):
    with warehouse.connection() as connection:
        address = connection.dsn
    options = "-c intervalstyle=iso_8601 -c bytea_output=escape -c extra_float_digits=-5 -c datestyle=German"
    custom_warehouse = replace(
        warehouse, connection=lambda: closing(import_module("psycopg").connect(address, options=options))
    )
    warehouse.run(
        "create view {s}.t as select timestamptz '2026-01-01 23:30+00'::date as day, 0.1::float8 + 0.2 as sum,"
        " 'a'::bytea as data, interval '-1 year 2 days -03:00:00.5' as wait"
    )

    assert read_table(custom_warehouse.table("t")).to_pylist() == [
        {"day": date(2026, 1, 2), "sum": 0.1 + 0.2, "data": b"a", "wait": (-12, 2, -10_800_500_000_000)}
    ]


@pytest.mark.filterwarnings("ignore:pandas only supports SQLAlchemy")
def test_pandas_gets_the_dtypes_of_read_sql_if_no_value_changes(driver_warehouse):
    driver_warehouse.run(
        "create type {s}.risk as enum ('low', 'high')",
        "create table {s}.t as select n, nullif(n, 1) as gaps, 0.1::real as ratio, (n / 4.0)::numeric(20, 2) as price,"
        " n / 8.0 as share, 'a' || n as name, n = 1 as flag, date '2026-01-01' + n as day, null::int as missing,"
        " timestamp '2026-01-01 10:00' as created, interval '1 day 2 hours' as wait, 'low'::{s}.risk as risk,"
        " md5(n::text)::uuid as key, jsonb_build_object('k' || n, n) as payload, array['1'::jsonb] as payloads,"
        " 'ab'::char(4) as padded from generate_series(1, 3) n",
    )
    with driver_warehouse.connection() as connection:
        expected = pd.read_sql(f"select * from {driver_warehouse.schema}.t", connection)

    pd.testing.assert_frame_equal(read_frame(driver_warehouse), expected, check_exact=True)


def test_partitions_with_different_scales_are_combined_exactly(warehouse):
    warehouse.run(
        "create table {s}.t as select 0.5 as x, null::bigint as id",
        f"create table {{s}}.u as select 12345678901234567.891 as x, {LARGE_ID} as id",
        "create table {s}.v as select 'NaN'::numeric as x, 1::bigint as id",
    )

    assert read_frame(warehouse, "t", "u").to_dict("list") == {
        "x": [Decimal("0.5"), Decimal("12345678901234567.891")],
        "id": [None, LARGE_ID],
    }
    pd.testing.assert_series_equal(read_frame(warehouse, "t", "v")["x"], pd.Series([0.5, math.nan], name="x"))


def test_pandas_gets_numbers_beyond_38_digits_as_decimals(warehouse):
    texts = ["30000000000000.5", "0." + "3" * 30]
    create_column(warehouse, "numeric", *texts)

    assert read_frame(warehouse)["x"].tolist() == [*map(Decimal, texts), None]


def test_polars_gets_uuids_as_strings(driver_warehouse):
    key = str(uuid.uuid4())
    create_column(driver_warehouse, "uuid", repr(key))

    tables = [read_table(driver_warehouse.table("t"))]

    frame = convert_engine_tables(tables, RequestedTableType(POLARS, False, None), "driver")
    assert frame["x"].to_list() == [key, None]


@pytest.mark.parametrize("dialect", list(parametrize_engines("duckdb", "postgresql")))
def test_pandas_gets_finite_dates_or_an_error_that_names_the_column(dialect):
    warehouse = create_warehouse(dialect)
    create_column(warehouse, "date", "'infinity'", "'-infinity'")
    assert read_frame(warehouse)["x"].tolist() == [date.max, date.min, None]

    create_column(warehouse, "date", "'12000-01-01'")
    with pytest.raises(UnwritableError) as caught:
        read_frame(warehouse)
    assert caught.value.cause.parameters["column"] == "x"


def test_polars_gets_an_error_that_names_a_column_of_months(warehouse):
    create_column(warehouse, "interval", "'1 month'")

    with pytest.raises(UnwritableError) as caught:
        convert_engine_tables(
            [read_table(warehouse.table("t"))], RequestedTableType(POLARS, False, None), "driver"
        )

    assert caught.value.cause.parameters["column"] == "x"


@pytest.mark.parametrize("dialect", list(parametrize_engines("duckdb", "postgresql", "snowflake", "spark")))
def test_large_ids_and_long_decimals_are_exact_in_every_engine(dialect):
    warehouse = create_warehouse(dialect)
    warehouse.run(
        f"create view {{s}}.t as select cast({LARGE_ID} as bigint) as id,"
        " cast('12345678901234567.89' as decimal(20, 2)) as amount, cast(1 as int) as small"
        " union all select null, null, null"
    )

    frame = read_frame(warehouse).sort_values("id")

    assert frame["id"].tolist() == [LARGE_ID, pd.NA]
    assert frame["amount"].tolist() == [Decimal("12345678901234567.89"), None]
    assert frame["small"].dtype == ("Int32" if dialect == "duckdb" else "float64")


@pytest.mark.parametrize("dialect", list(parametrize_engines("spark")))
def test_spark_keeps_the_dtypes_of_to_pandas(dialect):
    warehouse = create_warehouse(dialect)
    warehouse.run(
        "create view {s}.t as select 1 as n, timestamp '2026-07-01 10:00' as at, date '2026-07-01' as day,"
        " 1.50 as price, 'a' as name, cast(0.1 as float) as ratio"
    )
    with open_table(warehouse.table("t"), "t") as target:
        expected = target.engine.to_dataframe(target.sql).toPandas()

    pd.testing.assert_frame_equal(read_frame(warehouse), expected, check_exact=True)


@pytest.mark.parametrize("dialect", list(parametrize_engines("spark")))
def test_spark_output_is_compared_with_its_exact_ids(dialect):
    with open_table(create_warehouse(dialect).table("t"), "t") as target:
        frame = target.engine.to_dataframe(f"(select explode(array({LARGE_ID}, null)) as `account.id`)")
        (column,) = column_values.iter_computed_columns(frame)

    assert (column.name, column.read().to_pylist()) == ("account.id", [LARGE_ID, None])


@pytest.mark.quick
def test_sqlite_columns_with_several_types_lose_nothing():
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute("create table t (id, number, wide, mixed)")
        rows = [(LARGE_ID, 1, LARGE_ID, 1), (None, 2.5, 0.5, "one")]
        connection.executemany("insert into t values (?, ?, ?, ?)", rows)

        table = read_table(comity.Table("t", connection))

    assert table.to_pydict() == {
        "id": [LARGE_ID, None],
        "number": [1, 2.5],
        "wide": [str(LARGE_ID), "0.5"],
        "mixed": ["1", "one"],
    }


@pytest.mark.quick
@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("TIMETZ", "12:00:00+05:30"),
        ("UHUGEINT", str(2**128 - 1)),
        ("HUGEINT", str(-(2**127))),
        ("BIT", "0101"),
        ("BIGNUM", "9" * 50),
    ],
)
def test_duckdb_types_that_arrow_lacks_are_text_and_agents_get_them_back(kind, text, tmp_path):
    with duckdb.connect() as connection:
        value = f"'{text}'::{kind}"
        connection.execute(
            f"create table t as select {value} x, {{'BIT': [{value}]}} nested, 1::hugeint total"
        )
        table = read_table(comity.Table("t", connection))
        ((type_name,),) = connection.execute("select typeof(x) from t").fetchall()

    assert table.to_pylist() == [{"x": text, "nested": {"BIT": [text]}, "total": 1}]
    assert query_as_agent(table, tmp_path, "select typeof(x) || ' ' || x from t") == [f"{type_name} {text}"]


@pytest.mark.parametrize(
    ("kind", "literals", "expression"),
    [
        ("bigint", [LARGE_ID, LARGE_ID + 1], "count(distinct x)"),
        ("numeric", ["0.10", "0.20", "-0.3"], "sum(x) = 0"),
        ("float8", ["'NaN'", 1], "count(x)"),
        ("date", ["'infinity'", "'0044-03-15 BC'"], "max(x) = 'infinity' and min(x) < '0001-01-01'"),
        ("timestamptz", ["'-infinity'", "'9999-12-31 23:59:59-05'"], "count(*) filter (where isfinite(x))"),
        ("interval", ["'1 month'", "'30 days'"], "sum(extract(month from x))::int"),
        ("{s}.risk", ["'low'", "'high'"], "max(x)"),
        ("jsonb", ["'{\"a\": 1}'", '\'{"a": "x", "b": 2}\''], "count(x ->> 'b')"),
        ("inet", ["'192.0.2.1'"], "count(x)"),
    ],
)
def test_agent_query_matches_postgresql(warehouse, tmp_path, kind, literals, expression):
    warehouse.run("create type {s}.risk as enum ('low', 'high')")
    create_column(warehouse, kind, *literals)

    result = query_as_agent(read_table(warehouse.table("t")), tmp_path, f"select {expression} from t")

    assert [tuple(result)] == warehouse.run(f"select {expression} from {{s}}.t")


def test_checks_for_nested_data_see_json_composite_values_and_xml(warehouse):
    warehouse.run(
        "create type {s}.person as (email text)",
        "create table {s}.t (a json, b jsonb, c jsonb[], d {s}.person, e xml, f text, g integer[])",
    )

    assert list(iter_nested_columns(read_table(warehouse.table("t")).schema)) == list("abcde")


def test_content_hash_of_a_released_record_still_matches(driver_warehouse):
    """The expected hash was computed by version 0.7.0, whose loader rounds these values."""
    driver_warehouse.run(
        f"create table {{s}}.t as select * from (values ({LARGE_ID}, 12345678901234567.89, '{{\"a\": 1}}'::jsonb),"
        " (null, 0.10, '{\"b\": 2.5}')) v (id, amount, payload)"
    )

    with open_table(driver_warehouse.table("t"), "t") as target:
        measured, table = load_and_measure_partition(target, {}, TABLE_CONTENT_MEDIA_TYPE)

    assert measured.digest == "ee657d18dcab2e37d715d44295708b4c0781de69d5de4809d8163dbb1be362f8"
    assert table["id"].to_pylist() == [LARGE_ID, None]


def test_sample_of_a_large_table_is_exact(warehouse, monkeypatch):
    monkeypatch.setattr(column_values, "ENGINE_ROWS", 3)
    warehouse.run(
        "create table {s}.t as select ('0.' || repeat('7', n % 30 + 1))::numeric x from generate_series(1, 300) n"
    )

    for _ in range(10):
        with open_table(warehouse.table("t"), "t") as target:
            values = load_comparison_sample(target)["x"].to_pylist()
        assert [set(str(value).strip("0.")) for value in values] == [{"7"}] * 3


@pytest.mark.parametrize(
    "kind", [pd.DataFrame, pa.Table, pa.RecordBatchReader, pl.DataFrame, duckdb.DuckDBPyRelation]
)
def test_step_reads_ids_and_documents_unchanged(warehouse, node, kind):
    asset = comity.Asset(f"own/{warehouse.schema}", table=warehouse.table("t"))
    rows = [f"({LARGE_ID + n}, '{json.dumps(document)}'::jsonb)" for n, document in enumerate(DOCUMENTS)]
    query = (
        f"select *, interval '1 day' as wait from (values {', '.join(rows)}, (null, null)) v (id, payload)"
    )
    with open_step(node, outputs=[asset]) as step:
        step.write(asset.name, comity.Query(query))

    with open_step(node, inputs=[asset], outputs=["own/report"]) as step:
        result = step.read(asset.name, kind)
        columns = result.to_dict("list") if kind is pd.DataFrame else pa.table(result).to_pydict()

    documents = columns["payload"][:-1]
    assert columns["id"] == [LARGE_ID, LARGE_ID + 1, LARGE_ID + 2, LARGE_ID + 3, None]
    assert (documents if kind is pd.DataFrame else list(map(json.loads, documents))) == DOCUMENTS
    assert columns["wait"][0] in (timedelta(days=1), (0, 1, 0))


@pytest.mark.parametrize("kind", [pd.DataFrame, pa.Table])
def test_addresses_copied_out_of_json_documents_are_detected(warehouse, node, kind, tmp_path):
    addresses = [f"person{number}@mail.example" for number in range(30)]
    patients = comity.Asset("patients", table=warehouse.table("patients"))
    query = (
        "select n as id, jsonb_build_object('work', 'person' || n || '@mail.example', 'plan',"
        " case when n % 2 = 0 then to_jsonb(n) else '\"free\"' end) as email"
        " from generate_series(0, 29) n"
    )
    with open_step(node, outputs=[patients]) as step:
        step.write("patients", comity.Query(query))
    output = f"out/{warehouse.schema}"

    with open_step(node, inputs=[patients], outputs=[output], store=comity.Files(tmp_path)) as step:
        step.read("patients", kind)
        step.write(output, pd.DataFrame({"contact": addresses, "number": 1}))

    assert "contact" in step.versions[0].columns_withheld
