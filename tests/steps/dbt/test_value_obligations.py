"""Tests that obligations on values produce the same table in pandas, Arrow, CSV, DuckDB, and PostgreSQL."""

from __future__ import annotations

import io
import random
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

import duckdb
import pandas as pd
import psycopg2
import pyarrow as pa
import pyarrow.csv
import pytest
from dbt_common.exceptions import DbtRuntimeError

from comity.libraries.data_subjects.subject_index import LIST_HASH_BYTES, hash_subject
from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.permit_values import FilterListValues, PermitValues
from comity.protocol.bodies.engine_media_types import is_engine_table
from comity.steps.dbt import relation_content
from comity.steps.dbt.built_relation import open_relation
from comity.steps.dbt.governed_models import PermitEnforcer
from comity.steps.dbt.plan import DbtPlan, read_plan, write_plan
from comity.steps.dbt.restricting import restrict_model_query
from comity.steps.enforcement.checking import require_within_permit
from comity.steps.enforcement.obligations import has_person_count_obligation
from comity.steps.enforcement.restriction import _restrict_whole_table, restrict_table
from comity.steps.storage.content_digest import compute_content_digest
from comity.steps.storage.files.storage import read_written_cells
from comity.steps.tables import batches
from comity.steps.tables.formats import UnwritableError
from dbt_adapter import FakeDbtAdapter, quote_identifier
from permits import build_permitted_output
from postgresql_server import run_postgresql

pytestmark = pytest.mark.xdist_group("dbt")

EXAMPLES = 80
UUIDS = [str(UUID(int=7**40 + offset)) for offset in range(3)]
TEXTS = ["", "ab", "AB", "abc", " ab ", "4711", "äö😀", 'it\'s "%s", \\.', "a\nb", "no"]
MOMENTS = [datetime(1999, 12, 31, 23, 30), datetime(2000, 1, 1), datetime(2000, 1, 1, 0, 0, 0, 1)]  # noqa: DTZ001
PSEUDONYMS = [("pseudonym", {}), ("pseudonym", {"key": "shared"})]
LISTS = [("without_listed", {"list": "them"}), ("only_listed", {"list": "them"})]
PERIODS = [("coarser", {"to": "year"}), ("coarser", {"to": "month"})]
STEPS = [("coarser", {"step": 7}), ("coarser", {"step": 100}), ("fixed", {"value": 5})]
FLAG = [("without_flagged", {})]
CUTS = [("coarser", {"first": 2}), ("fixed", {"value": "it's {{ 1 }} \\ %s"})]
COLUMNS: dict[str, tuple[str, Any, list[Any], list[Any]]] = {
    'The "text"': ("text", pa.string(), TEXTS, [*PSEUDONYMS, *LISTS, *FLAG, *CUTS]),
    "original": ("bigint", pa.int64(), [0, 1, -1, 4711, 2**40], [*PSEUDONYMS, *LISTS, *FLAG, *STEPS]),
    "uuid": ("uuid", pa.string(), UUIDS, [*PSEUDONYMS, *LISTS]),
    "day": ("date", pa.date32(), [date(1984, 3, 12), date(1984, 12, 31)], [*PSEUDONYMS, *LISTS, *PERIODS]),
    "moment": ("timestamp", pa.timestamp("us"), MOMENTS, [*PERIODS, *FLAG]),
    "zoned": (
        "timestamptz",
        pa.timestamp("us", "UTC"),
        [moment.replace(tzinfo=UTC) for moment in MOMENTS],
        PERIODS,
    ),
    "amount": ("decimal(9, 2)", pa.decimal128(9, 2), [*map(Decimal, ["-0.01", "99.99", "100.00"])], STEPS),
    "changed": ("float8", pa.float64(), [0.0, -0.1, 99.99999999999999, 100.0, 1e15], [*STEPS, *FLAG]),
    "flag": ("boolean", pa.bool_(), [True, False], FLAG),
}
"""For each column: its type in SQL and in Arrow, its values, and the obligations that fit."""
LISTED = b"".join(
    hash_subject(b"list", subject_id)[:LIST_HASH_BYTES]
    for subject_id in ("ab", "4711", "1", UUIDS[0], "1984-03-12")
)
VALUES = PermitValues({"own": b"o" * 32, "shared": b"s" * 32}, {"them": FilterListValues(b"list", LISTED)})


class Database(FakeDbtAdapter):
    """A database that loads the columns of this test, and builds models of them."""

    def load(self, table: pa.Table) -> None:
        columns = ", ".join(f"{quote_identifier(name)} {COLUMNS[name][0]}" for name in table.column_names)
        self.run(f"drop table if exists given; create table given ({columns})")
        if self.kind == "duckdb":
            self.cursor.from_arrow(table).insert_into("given")
        else:
            self.cursor.copy_expert(
                "copy given from stdin (format csv, header)", io.BytesIO(build_csv(table))
            )

    def build(self, sql: str, terms: list[CodedReason], columns: Any = ()) -> tuple[list[Any], int]:
        """The rows of a model under a permit, and the number of those that are withheld."""
        model = self.create_model(sql)
        plan = build_permitted_output("north/built", columns, terms, VALUES)
        restriction = restrict_model_query(model, plan)
        self.run(f"drop table if exists built; create table built as {model.sql}")
        self.logged.append(model.sql)
        model.engine.drop_temporaries()
        # A check of persons needs functions and temporary tables. They end with the transaction that it has in dbt.
        with (
            model.engine.open_transaction(writes=False)
            if has_person_count_obligation(plan)
            else nullcontext()
        ):
            require_within_permit(open_relation(model, uses_python=True), plan)
        return self.run("select * from built").fetchall(), restriction.rows


@pytest.fixture(scope="module")
def databases() -> Iterator[dict[str, Database]]:
    with run_postgresql("Asia/Tokyo") as url, duckdb.connect(config={"threads": 1}) as duckdb_connection:
        connection = psycopg2.connect(host=url.partition("host=")[2], user="comity", dbname="postgres")
        connection.autocommit = True
        duckdb_connection.execute("set timezone = 'Asia/Tokyo'")
        yield {
            "duckdb": Database("duckdb", duckdb_connection),
            "postgres": Database("postgres", connection.cursor()),
        }
        connection.close()


@pytest.fixture(params=["duckdb", "postgres"])
def database(request: pytest.FixtureRequest, databases: dict[str, Database]) -> Database:
    return databases[request.param]


def build_csv(table: pa.Table) -> bytes:
    lines = io.BytesIO()
    pyarrow.csv.write_csv(table, lines)
    return lines.getvalue()


def generate_example(seed: int) -> tuple[pa.Table, PermittedOutput]:
    rng = random.Random(seed)
    names = rng.sample(list(COLUMNS), rng.randint(2, 4))
    size = rng.choice([0, 1, 12, 30, 30, 30])
    table = pa.table(
        {name: pa.array(rng.choices([None, *COLUMNS[name][2]], k=size), COLUMNS[name][1]) for name in names}
    )
    terms = []
    for name in names:
        for code, more in rng.sample([*COLUMNS[name][3], ("fixed", {})], rng.choice([0, 1, 1, 2])):
            if code not in [
                build_obligations.code
                for build_obligations in terms
                if build_obligations.parameters["column"] == name
            ]:
                terms.append(CodedReason(code, {"column": name, **more}))
    if rng.random() < 0.4:
        terms.append(CodedReason("min_group_rows", {"column": rng.choice(names), "rows": rng.randint(2, 5)}))
        if names[0] in ('The "text"', "original", "uuid", "day"):
            terms[-1].parameters.update(distinct=names[0], rows=2)
    if "amount" in names and rng.random() < 0.4:
        terms.append(CodedReason("min_count", {"column": "amount", "least": 99}))
    columns = names[: rng.randint(1, len(names))] if rng.random() < 0.4 else names
    return table, PermittedOutput(
        "north/built", "", "restrict", columns, columns == names, terms, values=VALUES
    )


def normalize_cell(value: Any) -> Any:
    """A value in one form, whatever its type is. CSV has no difference between null and the empty text."""
    if isinstance(value, str):
        for read in ({"true": True, "false": False}.__getitem__, Decimal, datetime.fromisoformat):
            try:
                return normalize_cell(read(value))
            except (KeyError, ArithmeticError, ValueError):
                continue
    if isinstance(value, float):
        return Decimal(repr(value))
    if type(value) is date:
        return datetime.fromisoformat(value.isoformat())
    return str(value) if isinstance(value, UUID) else value


def count_rows(rows: Any, *, as_csv: bool = False) -> Counter[Any]:
    return Counter(
        tuple(None if as_csv and value == "" else normalize_cell(value) for value in row) for row in rows
    )


def restrict_in_memory(result: Any) -> tuple[list[Any], int]:
    table = batches.collect_table(result.table)
    return [tuple(row.values()) for row in table.to_pylist()], result.rows_withheld


@pytest.mark.slow
def test_all_backends_produce_same_table(
    databases: dict[str, Database], monkeypatch: pytest.MonkeyPatch, *, thorough: bool
) -> None:
    """An ordinary run skips an example with several rows if each obligation has met its column before."""
    monkeypatch.setattr(batches, "LARGE_TABLE_BYTES", 1)
    monkeypatch.setattr(batches, "BATCH_ROWS", 7)
    seen = Counter[str]()
    covered = set[str]()
    for seed in range(EXAMPLES):
        table, permitted = generate_example(seed)
        pairs = {
            str((build_obligations.code, build_obligations.parameters | {"rows": 0}))
            for build_obligations in permitted.obligations
        }
        if len(table) > 1 and pairs <= covered and not thorough:
            continue
        rows, withheld = restrict_in_memory(_restrict_whole_table(table, permitted))
        if len(rows) > 1:
            covered |= pairs
        batched_result = restrict_table(table, permitted)
        seen["batches"] += isinstance(batched_result.table, batches.BatchedTable)
        # A column of `Decimal` objects gets the narrowest type, into which a rounded value may not fit.
        frame = table.to_pandas(types_mapper={COLUMNS["amount"][1]: pd.ArrowDtype(COLUMNS["amount"][1])}.get)
        results_by_method = {
            "batches": restrict_in_memory(batched_result),
            "pandas": restrict_in_memory(_restrict_whole_table(frame, permitted)),
        }
        # engines/test_arrow_parity.py compares the engines on the other types.
        for kind, database in databases.items() if thorough or "uuid" in table.column_names else ():
            database.load(table)
            results_by_method[kind] = database.build(
                "select * from given", permitted.obligations, permitted.columns
            )
        for method, (actual, count) in results_by_method.items():
            assert (count_rows(actual), count) == (count_rows(rows), withheld), (
                f"{method}, seed {seed}: {permitted}"
            )
        rows_of_csv, _ = restrict_in_memory(_restrict_whole_table(nullify_empty_strings(table), permitted))
        actual, _ = restrict_in_memory(
            _restrict_whole_table(
                read_written_cells(build_csv(nullify_empty_strings(table)), "csv"), permitted
            )
        )
        assert count_rows(actual, as_csv=True) == count_rows(rows_of_csv, as_csv=True), (
            f"CSV, seed {seed}: {permitted}"
        )
        seen.update(build_obligations.code for build_obligations in permitted.obligations if rows)
    assert len(+seen) == 9, "each obligation has to meet rows that stay"
    log_text = "".join(databases["duckdb"].logged + databases["postgres"].logged)
    # The random name of a temporary table can contain a year.
    log_text = re.sub(r"comity_[0-9a-f]{16}", "comity", log_text)
    assert not any(
        secret in log_text for secret in (UUIDS[0], "1984", "it's", "p_", VALUES.keys["own"].hex())
    )
    tables = "select count(*) from information_schema.tables where table_name like 'comity%'"
    assert [database.run(tables).fetchall() for database in databases.values()] == [[(0,)], [(0,)]]


def nullify_empty_strings(table: pa.Table) -> pa.Table:
    rows = [
        {name: None if value == "" else value for name, value in row.items()} for row in table.to_pylist()
    ]
    return pa.Table.from_pylist(rows, table.schema)


def build_obligations(code: str, **more: Any) -> list[CodedReason]:
    return [CodedReason(code, {"column": "a", **more})]


@pytest.mark.slow
def test_nondeterministic_query_loses_no_rows(database: Database) -> None:
    rows, withheld = database.build(
        "select random() as a from generate_series(1, 9)", build_obligations("coarser", step=5)
    )
    assert (rows, withheld) == ([(0.0,)] * 9, 0)


def test_filter_list_ignores_case_insensitive_collation(databases: dict[str, Database]) -> None:
    sql = "select a collate nocase as a from (values ('ab'), ('AB')) as given(a)"
    assert databases["duckdb"].build(sql, build_obligations("only_listed", list="them")) == ([("ab",)], 1)


def test_rounding_overflow_is_refused_or_widens_type(database: Database) -> None:
    arguments = "select cast(-9.1234 as decimal(5, 4)) as a", build_obligations("coarser", step=100)
    if database.kind == "postgres":
        assert database.build(*arguments) == ([(-100,)], 0)
        return
    with pytest.raises(UnwritableError, match="column 'a'") as refused:
        database.build(*arguments)
    assert "1234" not in str(refused.value)


def test_enum_is_treated_as_string(database: Database) -> None:
    database.run("create type mood as enum ('glad', 'sad')")
    assert database.build("select cast('sad' as mood) as a", build_obligations("coarser", first=1)) == (
        [("s",)],
        0,
    )


@pytest.mark.parametrize(
    ("value", "terms", "message"),
    [
        ("cast('12:34' as time)", build_obligations("pseudonym"), "column 'a', but its type is time"),
        ("1234", build_obligations("coarser", first=2), "column 'a', but .* leading zeros"),
        ("'1234 secret'", build_obligations("coarser", to="year"), "column 'a', but .* not a date"),
        ("cast(n || '1234 secret' as integer)", build_obligations("pseudonym"), "The model's query failed: "),
        (
            "1234",
            [CodedReason("without_flagged", {"column": "b"})],
            "on 'b', but the table has no such column",
        ),
    ],
)
def test_refusal_reports_column_without_leaking_values(
    database: Database, value: str, terms: Any, message: str, tmp_path: Path
) -> None:
    plan = DbtPlan(
        {"model": build_permitted_output("north/built", [], terms)}, [], str(tmp_path / "results"), VALUES
    )
    with pytest.raises(DbtRuntimeError, match=f"north/built: .*{message}") as refused:
        PermitEnforcer(plan).on_before_build(
            database.create_model(f"select {value} as a from generate_series(1, 2) as g(n)")
        )
    assert "1234" not in str(refused.value)


@pytest.mark.parametrize(
    ("sql", "settings", "advice"),
    [
        ("select 1 as a", {"materialized": "view"}, "as view. Set materialized='table'"),
        ("select 1 as a", {"materialized": "materialized_view"}, "Set materialized='table'"),
        ("select 1 as a", {"materialized": "snapshot"}, "Set materialized='table'"),
        (
            "select 1 as a",
            {"materialized": "incremental", "incremental_strategy": "microbatch"},
            "as microbatch",
        ),
        ("select 1 as a", {"materialized": "incremental"}, "--full-refresh"),
        ("select a from built", {}, "its own table"),
        ("select 1 as a", {"sql_header": "set timezone = 'UTC';"}, "pre_hook"),
    ],
)
def test_pseudonymized_model_must_be_fully_rebuilt(sql: str, settings: Any, advice: str) -> None:
    model = Database("duckdb", None).create_model(sql, exists=True, **settings)
    with pytest.raises(
        UnwritableError,
        match=f"pseudonymize, so the table must be fully rebuilt.*{advice}.*remains unchanged",
    ):
        restrict_model_query(
            model, build_permitted_output("north/built", [], build_obligations("pseudonym"), VALUES)
        )


@pytest.mark.parametrize(
    "terms",
    [
        build_obligations("pseudonym"),
        build_obligations("coarser", first=1),
        build_obligations("fixed"),
        build_obligations("without_listed", list="them"),
    ],
)
def test_untransformed_values_in_built_table_are_detected(database: Database, terms: Any) -> None:
    database.run("drop table if exists built; create table built as select cast('ab' as text) as a")
    with pytest.raises(UnwritableError, match=r"contains (values in|rows .* on) column 'a'"):
        require_within_permit(
            open_relation(database.create_model(""), uses_python=True),
            build_permitted_output("north/built", [], terms, VALUES),
        )


def test_plan_with_keys_is_owner_only_and_deleted_after_reading(tmp_path: Path) -> None:
    plan = DbtPlan({}, [], "results", VALUES)
    write_plan(tmp_path / "plan", plan)
    assert (tmp_path / "plan").stat().st_mode & 0o077 == 0
    assert read_plan(tmp_path / "plan") == plan
    assert not (tmp_path / "plan").exists()


def test_enum_type_does_not_leak_filtered_person(database: Database) -> None:
    database.run("create type person as enum ('ab', 'cd')")
    rows = "select x, array[x] as y from (values (cast('ab' as person)), (cast('cd' as person))) as t(x)"
    terms = [CodedReason("without_listed", {"column": "x", "list": "them"})]
    assert database.build(rows, terms) == ([("cd", ["cd"])], 1)
    kinds = database.run(
        "select cast(pg_typeof(x) as text), cast(pg_typeof(y) as text) from built"
    ).fetchall()
    assert kinds in ([("text", "text[]")], [("varchar", "varchar[]")])


@pytest.mark.parametrize("mask", [("pseudonym", {}), ("fixed", {}), ("coarser", {"first": 1})])
def test_mask_changes_only_the_enums_that_list_masked_values(database: Database, mask: Any) -> None:
    database.run("drop table if exists built; drop type if exists rank; drop type if exists login")
    database.run("create type rank as enum ('low', 'high'); create type login as enum ('ab', 'cd')")
    rows = "select cast('ab' as login) as a, cast('cd' as login) as b, cast('low' as rank) as c"
    database.build(rows, build_obligations(mask[0], **mask[1]))
    assert database.create_model(rows).engine.get_enum_replacement_types("built").keys() == {"c"}


def test_enum_that_becomes_text_gets_a_warning(databases: dict[str, Database]) -> None:
    model = databases["duckdb"].create_model("select false as a, cast('low' as enum('low', 'high')) as b")
    permitted = build_permitted_output("north/built", [], build_obligations("without_flagged"))
    assert len(restrict_model_query(model, permitted).warnings) == 1


def test_enum_type_does_not_leak_small_group(databases: dict[str, Database]) -> None:
    rows = "select cast(x as enum('ab', 'cd')) as x from unnest(['ab', 'cd', 'cd']) as t(x)"
    terms = [CodedReason("min_group_rows", {"column": "x", "rows": 2})]
    assert databases["duckdb"].build(rows, terms) == ([("cd",), ("cd",)], 1)
    assert databases["duckdb"].run("select distinct typeof(x) from built").fetchall() == [("VARCHAR",)]


@pytest.mark.slow
def test_keyed_sql_functions_are_removed_after_model_build(databases: dict[str, Database]) -> None:
    database = databases["duckdb"]
    database.build("select 'ab' as a", build_obligations("pseudonym"))
    with pytest.raises(UnwritableError):
        database.build("select 'no date' as a", build_obligations("coarser", to="year"))
    assert not database.run("from duckdb_functions() where function_name like 'comity%'").fetchall()


@pytest.mark.parametrize(("bound", "limit"), [("ROWS_MAX", 3), ("BYTES_MAX", 300)])
def test_large_model_digest_is_computed_in_database(
    database: Database, bound: str, limit: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relation_content, bound, limit)
    rows = "select repeat('a', 100) as a from generate_series(1, {})"
    measurements = []
    engine = database.create_model("").engine
    for count in (3, 4):
        database.run(f"drop table if exists built; create table built as {rows.format(count)}")
        with engine.open_transaction(writes=False):
            measurements.append(relation_content.measure_relation(engine, "built", should_hash=True))
    small_measurement, large_measurement = measurements
    assert small_measurement == compute_content_digest(pa.table({"a": ["a" * 100] * 3}))
    assert (
        large_measurement.rows,
        large_measurement.bound_by,
        is_engine_table(large_measurement.media_type),
    ) == (4, "table", True)


@pytest.mark.parametrize(("limit", "is_loaded"), [(29, False), (38, False), (39, True), (150, True)])
def test_size_limit_counts_integers_by_their_digits(
    database: Database, limit: int, monkeypatch: pytest.MonkeyPatch, *, is_loaded: bool
) -> None:
    monkeypatch.setattr(relation_content, "BYTES_MAX", limit)
    rows = "select 'ab' as a, 100 as b, date '2020-01-01' as c from generate_series(1, 3)"
    database.run(f"drop table if exists built; create table built as {rows}")
    engine = database.create_model("").engine
    with engine.open_transaction(writes=False):
        content = relation_content.measure_relation(engine, "built", should_hash=True)
    assert is_engine_table(content.media_type) != is_loaded


def test_model_reading_own_pseudonyms_through_view_is_refused() -> None:
    with duckdb.connect() as connection:
        connection.execute(
            "create table built as select 'p_' || md5('a') as id; create view seen as from built"
        )
        model = FakeDbtAdapter("duckdb", connection).create_model("from seen", exists=True)
        with pytest.raises(UnwritableError, match="pseudonyms from its own table"):
            restrict_model_query(
                model,
                build_permitted_output(
                    "north/built", [], [CodedReason("pseudonym", {"column": "id"})], VALUES
                ),
            )


@pytest.mark.slow
def test_plain_sql_matches_python(database: Database) -> None:
    compared = 0
    for seed in range(EXAMPLES):
        table, permitted = generate_example(seed)
        terms = [
            build_obligations
            for build_obligations in permitted.obligations
            if build_obligations.code != "pseudonym"
            and not {"list", "distinct"} & build_obligations.parameters.keys()
        ]
        permitted = replace(permitted, obligations=terms)
        expected, _ = restrict_in_memory(_restrict_whole_table(table, permitted))
        database.load(table)
        model = database.create_model("")
        query = model.plain_sql.restrict_query("given", permitted).build_select()
        database.run(f"drop table if exists built; create table built as {query}")
        assert count_rows(database.run("select * from built").fetchall()) == count_rows(expected), (
            f"seed {seed}"
        )
        assert open_relation(model).find_violation(permitted) is None, f"seed {seed}"
        compared += bool(terms and expected)
    assert compared > EXAMPLES // 3
