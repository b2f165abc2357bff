"""Tests that an agent's SQL sees each column type as plain DuckDB does, or gets an error that names the column."""

from __future__ import annotations

import uuid
from dataclasses import replace
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import duckdb
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

from agents import POLICY, RULES, create_agent, create_query_member, write_asset_version
from comity.node.client import CodedReason, PermittedOutput, ReadResponse
from comity.node.client.permit_values import PermitValues
from comity.node.client.runner_pipe import ExtractTableSpec
from comity.steps.agent_queries.column_types import ExtractTypeConverter, read_query_result
from comity.steps.agent_queries.sandbox import RESULT_FILE, Sandbox
from comity.steps.enforcement.restriction import restrict_table
from comity.steps.query_runner.sources import PartitionLookup, create_sources, load_table_from_file
from comity.steps.storage.content_digest import compute_content_digest
from comity.steps.storage.disk.asset_folder import read_file
from comity.steps.tables.arrow import convert_to_arrow, serialize_table
from comity.steps.tables.data_frames import get_default_table_kind, with_table_kind
from comity.steps.tables.formats import UnwritableError
from comity.steps.tables.parquet_batches import ParquetTable, to_batch_reader, write_large_parquet
from permits import build_permitted_output
from study_coalitions import run_study_harness

ALL = PermittedOutput("a.example/t", "", "execute", [], True, [])
RISKS = ["low", "medium", "high"]
DURATIONS = [timedelta(hours=26, microseconds=1), None, timedelta(hours=-1)]
ID = uuid.UUID(int=4711)
TYPE_AND_TEXT_SQL = "SELECT typeof(x), x::VARCHAR FROM t ORDER BY x"


class Extract:
    """The partitions of a table `t`, in an extract."""

    def __init__(self, folder: Path, *partitions: object, permitted: PermittedOutput = ALL) -> None:
        self.folder = folder / str(uuid.uuid4())
        self.files = []
        self.folder.mkdir()
        types = ExtractTypeConverter(permitted)
        for partition in map(types.normalize_input, partitions):
            self.files.append(str(self.folder / f"{len(self.files)}.parquet"))
            restriction = restrict_table(
                to_batch_reader(partition) if isinstance(partition, ParquetTable) else partition, permitted
            )
            with Path(self.files[-1]).open("xb") as file:
                write_large_parquet(types.convert_for_parquet(restriction.table), file)
        types.write_view_casts(self.files)
        self.sandbox = Sandbox(self.folder, 200, 1)

    def run_query(self, sql: str, **job: Any) -> dict[str, Any]:
        return self.sandbox.run_job(sql, [[["t"], self.files]], **job)

    def fetch_rows(self, sql: str) -> list[tuple[Any, ...]]:
        rows = self.run_query(sql, rows=100)["rows"]
        return [tuple(value["cell"] if isinstance(value, dict) else value for value in row) for row in rows]

    def run_to_table(self, sql: str) -> pa.Table:
        self.run_query(sql, keep=True)
        return restrict_table(
            read_query_result(ParquetTable((self.folder / RESULT_FILE).read_bytes())), ALL
        ).table


def store_as_parquet(value: object) -> ParquetTable:
    """A value as Comity's IO manager keeps it."""
    return ParquetTable(
        serialize_table(with_table_kind(convert_to_arrow(value), get_default_table_kind(value)), "parquet")
    )


@pytest.fixture(scope="module")
def plain_connection() -> duckdb.DuckDBPyConnection:
    return duckdb.connect().execute("SET TimeZone = 'UTC'")


TABLES = {
    "durations": pd.DataFrame({"x": pd.to_timedelta(DURATIONS)}),
    "ordered": pd.DataFrame({"x": pd.Categorical(["high", None, "low", "medium"], RISKS, ordered=True)}),
    "own order": pd.DataFrame({"x": pd.Categorical(["high", "it's"], ["it's", "high"])}),
    "zone": pd.DataFrame(
        {"x": pd.to_datetime(["2026-07-01 08:00"]).tz_localize("Europe/Berlin").as_unit("us")}
    ),
    "unsigned": pd.DataFrame({"x": pd.array([2**64 - 1, None], "UInt64")}),
    "uuid": pd.DataFrame({"x": [ID, None]}),
    "polars": pl.DataFrame({"x": [{"waits": DURATIONS, "day": date(2026, 1, 2)}, None]}),
    **{
        str(kind): pa.table({"x": pa.array([None, *values, None], kind).slice(1)})
        for kind, values in (
            (pa.duration("us"), DURATIONS),
            (pa.duration("s"), [timedelta(days=4_000)]),
            (pa.map_(pa.string(), pa.duration("ms")), [[("a", timedelta(1)), ("b", None)], []]),
            (pa.list_(pa.duration("s"), 1), [[timedelta(1)]]),
            (pa.decimal128(38, 10), [Decimal("1.0000000001")]),
            (pa.timestamp("ms"), [datetime.fromisoformat("2026-01-02 03:04:05.006")]),
            (pa.timestamp("ns"), [1]),
            (pa.time32("s"), [time(1)]),
            (pa.date64(), [date(2026, 1, 2)]),
            (pa.binary(2), [b"\0a"]),
        )
    },
}


@pytest.mark.slow
@pytest.mark.parametrize("table", TABLES.values(), ids=TABLES)
def test_query_results_match_plain_duckdb(tmp_path: Path, plain_connection: Any, table: Any) -> None:
    expected = plain_connection.register("t", table).sql(TYPE_AND_TEXT_SQL).fetchall()
    assert Extract(tmp_path, table).fetch_rows(TYPE_AND_TEXT_SQL) == expected
    assert Extract(tmp_path, store_as_parquet(table)).fetch_rows(TYPE_AND_TEXT_SQL) == expected


VALUES = {
    "30::HUGEINT": pa.int64(),
    "[1::HUGEINT << 100, NULL]": pa.list_(pa.decimal128(38, 0)),
    f"'{ID}'::UUID": pa.string(),
    "'{\"a\": 1}'::JSON": pa.string(),
    "-INTERVAL '1 day 1 microsecond'": pa.duration("us"),
    "INTERVAL '1 month 2 days'": pa.string(),
    "'low'::ENUM('low')": pa.dictionary(pa.int32(), pa.string(), ordered=True),
    "['low'::ENUM('low')]": None,
    "{a: MAP {'k': 1::HUGEINT}, b: 1.5}": None,
}
LOST_IN_ARROW = {"'01:00:00+02'::TIMETZ": pa.string(), "'101'::BIT": pa.string()}


@pytest.mark.mostly_slow(8)
@pytest.mark.parametrize(("value", "kind"), (VALUES | LOST_IN_ARROW).items(), ids=str)
def test_duckdb_types_survive_materialization_and_storage(
    tmp_path: Path, plain_connection: Any, value: str, kind: Any
) -> None:
    sql = f"SELECT unnest([{value}, NULL]) AS x"
    expected = plain_connection.sql(f"WITH t AS ({sql}) {TYPE_AND_TEXT_SQL}").fetchall()
    result_table = Extract(tmp_path, pa.table({"n": [1]})).run_to_table(sql)
    assert kind in (None, result_table.schema.field("x").type)
    assert (
        Extract(tmp_path, ParquetTable(serialize_table(result_table, "parquet"))).fetch_rows(
            TYPE_AND_TEXT_SQL
        )
        == expected
    )
    if value in VALUES:
        table = plain_connection.sql(sql)
        assert (
            Extract(tmp_path, table if "INTERVAL" in value else store_as_parquet(table)).fetch_rows(
                TYPE_AND_TEXT_SQL
            )
            == expected
        )


def test_materialization_stores_arrays_as_lists_and_rejects_unions(tmp_path: Path) -> None:
    extract = Extract(tmp_path, pa.table({"n": [1]}))
    assert extract.run_to_table("SELECT unnest([[1, 2]::INT[2], NULL]) AS x")["x"].to_pylist() == [
        [1, 2],
        None,
    ]
    with pytest.raises(ValueError, match="column 'x' has type UNION"):
        extract.run_to_table("SELECT union_value(a := 1) AS x")


def test_periods_and_bins_become_ordered_strings(tmp_path: Path) -> None:
    months = pd.PeriodIndex(["2026-02", None, "2026-01"], freq="M")
    frame = pd.DataFrame({"month": months, "age": pd.cut([100, 7, 20], [5, 18, 99, 120])})
    assert Extract(tmp_path, frame).fetch_rows("FROM t ORDER BY age") == [
        (None, "(5, 18]"),
        ("2026-01", "(18, 99]"),
        ("2026-02", "(99, 120]"),
    ]
    assert Extract(tmp_path, store_as_parquet(frame[["month"]])).fetch_rows("SELECT min(month) FROM t") == [
        ("2026-01",)
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    "column",
    [
        pa.array([Decimal(10**50)], pa.decimal256(60, 0)),
        pa.UnionArray.from_sparse(pa.array([0], pa.int8()), [pa.array([1])]),
    ],
    ids=["decimal", "union"],
)
def test_unsupported_column_raises_while_other_columns_are_queryable(tmp_path: Path, column: Any) -> None:
    extract = Extract(tmp_path, pa.table({"odd": column, "n": [7]}))
    assert extract.fetch_rows("SELECT n FROM t") == [(7,)]
    with pytest.raises(duckdb.Error, match=r"Cannot query column 'odd'\. Its type, .* is not supported"):
        extract.fetch_rows("FROM t")


@pytest.mark.parametrize("kind", [pl.Object, pl.Int128])
def test_polars_only_type_raises_error_with_column_name(kind: Any) -> None:
    with pytest.raises(UnwritableError, match="Column 'odd' has type"):
        convert_to_arrow(pl.DataFrame({"odd": pl.Series([1], dtype=kind)}))


def build_risk_frame(*values: str, order: list[str] = RISKS) -> pd.DataFrame:
    return pd.DataFrame({"x": pd.Categorical(values, order, ordered=True), "name": "Ada"})


@pytest.mark.slow
def test_partitions_must_share_one_category_order(tmp_path: Path) -> None:
    without_name = build_permitted_output(ALL.asset, ["x"], [])
    extract = Extract(
        tmp_path,
        build_risk_frame("high"),
        build_risk_frame(),
        build_risk_frame("low"),
        permitted=without_name,
    )
    assert extract.fetch_rows("SELECT min(x), max(x) FROM t") == [("low", "high")]
    with pytest.raises(duckdb.Error, match=r"Cannot query column 'x'\. .* a single order"):
        Extract(
            tmp_path, build_risk_frame("high", "low"), build_risk_frame("low", order=RISKS[::-1])
        ).fetch_rows("FROM t")


@pytest.mark.slow
@pytest.mark.parametrize("test", ["x >= 'medium'", "x > 'low'", "x = 'medium'", "x IN ('medium', 'low')"])
def test_unused_category_does_not_affect_comparisons(
    tmp_path: Path, plain_connection: Any, test: str
) -> None:
    table = build_risk_frame("high", "low")
    sql = f"SELECT x FROM t WHERE {test} ORDER BY x"
    assert (
        Extract(tmp_path, table).fetch_rows(sql) == plain_connection.register("t", table).sql(sql).fetchall()
    )


def test_enum_type_omits_categories_of_filtered_rows(tmp_path: Path) -> None:
    flag_obligations = [CodedReason("without_flagged", {"column": "gone"})]
    table = build_risk_frame(*RISKS).assign(gone=[False, True, False])
    extract = Extract(tmp_path, table, permitted=build_permitted_output(ALL.asset, [], flag_obligations))
    assert extract.fetch_rows("SELECT DISTINCT enum_range(x) FROM t") == [("[low, high]",)]
    assert extract.run_query("SELECT [x] AS x FROM t", rows=1)["columns"] == [("x", "ENUM[]")]
    assert extract.run_to_table("SELECT x FROM t WHERE x = 'low'")[
        "x"
    ].combine_chunks().dictionary.to_pylist() == ["low"]


def test_pseudonymized_uuid_is_string(tmp_path: Path, plain_connection: Any) -> None:
    terms = [CodedReason("pseudonym", {"column": "x", "key": "own"})]
    values = PermitValues({"own": bytes(32)})
    permitted = build_permitted_output(ALL.asset, [], terms, values=values)
    extract = Extract(
        tmp_path,
        store_as_parquet(plain_connection.sql("SELECT uuid() AS x, uuid() AS y")),
        permitted=permitted,
    )
    assert extract.fetch_rows("SELECT x[:2], typeof(y) FROM t") == [("p_", "UUID")]


@pytest.mark.slow
@pytest.mark.parametrize(("listed", "served"), [(["id", "n"], ["id", "n"]), (["n"], ["n"]), ([], ["n"])])
def test_named_index_becomes_column_if_permit_lists_it(tmp_path: Path, listed: Any, served: Any) -> None:
    frame = pd.DataFrame({"id": [4711], "n": [7]}).set_index("id")
    extract = Extract(tmp_path, frame, permitted=replace(ALL, columns=listed))
    assert [name for name, _ in extract.run_query("FROM t", rows=1)["columns"]] == served


def test_csv_column_types_are_inferred_from_quoting(tmp_path: Path) -> None:
    table = pa.table(
        {
            "code": ["250.1", "250.10"],
            "day": ["2026-01-02", None],
            "paid": [Decimal("1.10"), None],
            "wait": DURATIONS[:2],
            "ok": [True, None],
            "id": pa.array([2**64 - 1, None], pa.uint64()),
        }
    )
    (tmp_path / "own.csv").write_bytes(serialize_table(table, "csv"))
    (tmp_path / "other.csv").write_text(f"day,phone,ward,long\n2026-01-02,+4922147800,007,{10**30}\n")
    for name, kinds in (
        ("own", ["VARCHAR", "VARCHAR", "DECIMAL(3,2)", "INTERVAL", "BOOLEAN", "UBIGINT"]),
        ("other", ["DATE", "VARCHAR", "VARCHAR", "VARCHAR"]),
    ):
        extract = Extract(tmp_path, load_table_from_file(read_file(tmp_path / f"{name}.csv")))
        assert [kind for _, kind in extract.run_query("FROM t", rows=1)["columns"]] == kinds


def test_duckdb_table_is_found_under_alias_with_types_preserved(tmp_path: Path) -> None:
    with duckdb.connect(tmp_path / "dbt.duckdb") as database:
        database.execute("CREATE VIEW a_broken AS SELECT error('no') AS n, 1 AS risk, 1 AS bits")
        database.execute("CREATE TABLE another AS SELECT 1 AS n, 1 AS risk, 1 AS bits")
        database.execute(
            "CREATE TABLE its_alias AS SELECT 30::HUGEINT AS n, '1'::BIT AS bits,"
            " unnest(['low', 'high'])::ENUM('low', 'high') AS risk"
        )
        recorded = compute_content_digest(database.table("its_alias")).digest
    asset = ExtractTableSpec("a.example/model", "model", True, [""], [], ["n", "bits", "risk"])
    lookup = PartitionLookup(asset, "", "staged", lambda digest, _: ReadResponse(digest == recorded))
    extract = Extract(tmp_path, create_sources([str(tmp_path / "dbt.duckdb")])[0].read(lookup))
    assert extract.fetch_rows("SELECT max(n) // 7, max(risk) FROM t") == [(4, "high")]
    with pytest.raises(duckdb.Error, match=r"Cannot query column 'bits'\. Its type, BIT"):
        extract.fetch_rows("SELECT bits FROM t")


@pytest.mark.slow
def test_agent_reads_its_own_result_with_same_types() -> None:
    with run_study_harness() as harness:
        member = create_query_member(harness)
        harness.create_coalition("own", [member], POLICY, RULES)
        write_asset_version(
            member, "beds", {"beds": [10, 20], "waited": [timedelta(hours=1), timedelta(hours=2)]}
        )
        agent = create_agent(member)
        agent.call_tool(
            "make", sql="SELECT sum(beds) AS beds, avg(waited) AS waited FROM beds", asset="drafts/sums"
        )
        assert agent.query_rows("SELECT beds // 7, waited FROM drafts.sums") == [(4, "01:30:00")]
