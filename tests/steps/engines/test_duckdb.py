"""Tests DuckDB-specific behavior: database files, name resolution, types, functions, and digests."""

import hashlib
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import dagster as dg
import duckdb
import pyarrow as pa
import pytest
from dagster_duckdb import DuckDBResource

import comity
from comity.node.client import CodedReason
from comity.node.client.permit_values import PermitValues
from comity.steps.enforcement.checking import require_within_permit
from comity.steps.enforcement.restriction import restrict_table
from comity.steps.engines.adapters.duckdb import DuckDBEngine
from comity.steps.engines.connections import open_table
from comity.steps.engines.contents import EngineRows, measure_for_verification, measure_rows
from comity.steps.engines.engine_base import EngineFailedError
from comity.steps.engines.publishing import publish_query
from comity.steps.storage.duckdb.storage import DuckDBStorage, WrittenTable
from comity.steps.tables.formats import UnwritableError
from permits import build_permitted_output
from query_publishing import build_column_permit
from warehouse_clinic import PATIENTS, materialize_governed, run_warehouse_clinic

pytestmark = pytest.mark.slow_file

ALL = build_permitted_output("t", [], [])
ONLY_ID = build_permitted_output("t", ["id"], [])
PSEUDONYMS = build_permitted_output(
    "t", [], [CodedReason("pseudonym", {"columns": "v"})], PermitValues({"own": bytes(range(32))})
)


@pytest.fixture
def db():
    with duckdb.connect() as connection:
        yield connection


def write(connection, sql, permit=ALL, name="t"):
    with open_table(comity.Table(name, connection), "t") as target:
        return publish_query(target, comity.Query(sql), permit, {"": {}}).contents[""]


def assert_write_fails(kind, message, *arguments):
    with pytest.raises(kind, match=message):
        write(*arguments)


def fetch_rows(db, name="t"):
    return db.execute(f"from {name} order by all").fetchall()


def compute_digest(db, sql):
    engine = DuckDBEngine(db)
    with engine.open_transaction(writes=False):
        return measure_rows(engine, f"({sql})", is_applied=True).digest


def can_open_in_other_process(file):
    program = "import duckdb, sys; duckdb.connect(sys.argv[1])"
    return (
        subprocess.run([sys.executable, "-c", program, file], capture_output=True, check=False).returncode
        == 0
    )


def test_writes_through_dagster_resource_and_releases_file_lock(tmp_path):
    file = str(tmp_path / "clinic.duckdb")

    @dg.asset
    def patients(warehouse: DuckDBResource) -> None:
        with warehouse.get_connection() as connection:
            connection.execute(PATIENTS.format(s="main"))

    @dg.asset(key=["out", "export"], deps=[patients])
    def export() -> comity.Query:
        return comity.Query("select * from patients")

    with run_warehouse_clinic() as node:
        resources = {"warehouse": DuckDBResource(database=file)}
        data = {"**": comity.Table("{name}", "warehouse")}
        assert materialize_governed(node, [patients, export], resources=resources, data=data).success
    assert can_open_in_other_process(file)
    with duckdb.connect(file) as connection:
        assert fetch_rows(connection, "export") == [(1, "A", 3), (2, "A", 0), (3, "B", 8)]


@pytest.mark.parametrize(
    "create_connection",
    [lambda file: DuckDBResource(database=file), lambda file: lambda: duckdb.connect(file)],
)
def test_retained_exception_does_not_hold_file_lock(tmp_path, create_connection):
    file = str(tmp_path / "clinic.duckdb")
    with pytest.raises(UnwritableError) as excinfo:
        write(create_connection(file), "select 1.5 as v", PSEUDONYMS)
    assert can_open_in_other_process(file), excinfo


@pytest.mark.quick
def test_open_transaction_is_refused_and_remains_usable(db):
    db.execute("begin; create table own as select 1")
    assert_write_fails(EngineFailedError, "open transaction. Commit it first", db, "select 1 as id")
    db.execute("commit")
    assert db.execute("show tables").fetchall() == [("own",)]


@pytest.mark.parametrize(
    ("setting", "name", "resolved_name"),
    [
        ("", "other.t", "other.main.t"),
        ("", "OTHER.s.T", "other.s.t"),
        ("", "s.t", "memory.s.t"),
        ("use other", "s.t", "other.s.t"),
        ("use other.s", "t", "other.s.t"),
        ("set search_path = 'memory.main,other.s'", "t", "memory.main.t"),
    ],
)
def test_table_name_resolves_as_in_sql(db, setting, name, resolved_name):
    db.execute(f"attach ':memory:' as other; create schema other.s; {setting}")
    for number in (1, 2):
        content = write(db, f"select {number} as id", name=name)
        assert fetch_rows(db, resolved_name) == fetch_rows(db, name) == [(number,)]
    assert content.dataset.name.lower() == resolved_name
    assert db.execute("select count(*) from duckdb_tables()").fetchall() == [(1,)]


def test_table_lookup_follows_search_path(db):
    db.execute("create schema a; create schema b; create table b.t (id int); set search_path = 'a,b'")
    write(db, "select 1 as id")
    assert fetch_rows(db, "b.t") == [(1,)]
    db.execute("create table a.t (id int)")
    write(db, "select 2 as id")
    assert (fetch_rows(db, "a.t"), fetch_rows(db, "b.t")) == ([(2,)], [(1,)])


def test_write_fails_when_temp_table_shadows_target(db):
    write(db, "select 1 as id")
    db.execute("create temporary table t as select 2 as id")
    assert_write_fails(EngineFailedError, "could refer to a temporary table", db, "select 3 as id")


def test_constraints_are_still_enforced_after_rewrite(db):
    db.execute("create table t (id int primary key, v text); create unique index one on t (v)")
    for sql in ("values (1, 'a'), (2, 'b')", "values (1, 'b'), (2, 'a')"):
        write(db, f"select * from ({sql}) given (id, v)")
    assert_write_fails(
        EngineFailedError, "is unchanged", db, "select * from (values (1, 'c'), (2, 'c')) given (id, v)"
    )
    assert fetch_rows(db) == [(1, "b"), (2, "a")]


@pytest.mark.parametrize("columns", ["id int, v int", "id int primary key, v int", "id int, rowid int"])
def test_query_can_read_rows_it_replaces(db, columns):
    db.execute(f"create table t ({columns}); insert into t values (1, 7), (2, 5)")
    for _ in range(2):
        write(db, "select * replace (id + (select count(*) from t)::int as id) from t")
    assert fetch_rows(db) == [(5, 7), (6, 5)]
    assert_write_fails(
        EngineFailedError,
        "is unchanged",
        db,
        "select * replace (if(id = 6, error('no'), id) as id) from t",
    )
    assert fetch_rows(db) == [(5, 7), (6, 5)]


def test_concurrent_writes_to_empty_table_are_serialized(db):
    db.execute("create table t (id bigint)")
    with ThreadPoolExecutor(4) as pool:
        list(
            pool.map(
                lambda cursor: write(cursor, "from range(20000) r (id)"), [db.cursor() for _ in range(4)]
            )
        )
    assert len(fetch_rows(db)) == 20000


@pytest.mark.skipif(duckdb.__version__.startswith("1."), reason="this version has no triggers")
def test_table_with_trigger_is_refused(db):
    db.execute("create table t (id int); create table log (id int)")
    db.execute("create trigger noting after delete on t for each statement insert into log values (1)")
    assert_write_fails(UnwritableError, "it has the trigger noting", db, "select 1 as id")


def test_read_only_database_can_be_verified_but_not_written(tmp_path):
    file = str(tmp_path / "clinic.duckdb")
    written = write(lambda: duckdb.connect(file), "select 1 as id")
    with duckdb.connect(file, read_only=True) as db, open_table(comity.Table("t", db), "t") as target:
        assert measure_for_verification(target, {}, written.media_type).digest == written.digest
        assert_write_fails(UnwritableError, "read-only", db, "select 2 as id")


@pytest.mark.parametrize("second", ["email", "EMAIL"])
def test_duplicate_column_names_are_refused(db, second):
    assert_write_fails(UnwritableError, "a unique name", db, f"select 'a' as email, 'b' as {second}")


@pytest.mark.quick
def test_duplicate_column_renamed_by_subquery_does_not_leak_values(db):
    write(db, "select * from (select 1 as id, 'a' as v, 'a' as v)", ONLY_ID, name="listed")
    assert fetch_rows(db, "listed") == [(1,)]
    assert_write_fails(
        UnwritableError, "may be a copy", db, "select * from (select 'a' as v, 'a' as v)", PSEUDONYMS
    )


def test_enum_labels_do_not_leak_filtered_rows(db):
    groups = build_permitted_output("t", [], [CodedReason("min_group_rows", {"column": "v", "rows": 2})])
    db.execute("create type illness as enum ('a', 'rare')")
    sql = "select v, [v] as listed from (select unnest(['a', 'a', 'rare'])::illness as v)"
    write(db, sql, groups)
    assert [kind for _, kind, *_ in db.execute("describe t").fetchall()] == ["VARCHAR", "VARCHAR[]"]
    write(db, sql, name="earlier")
    with pytest.raises(UnwritableError, match=r"Column 'v' in .* has an enumerated type") as refused:
        write(db, sql, groups, name="earlier")
    assert "rare" not in str(refused.value)


@pytest.mark.quick
def test_withheld_column_with_enum_type_is_refused(db):
    db.execute("create table t (id int, v enum('ada@mail.example'))")
    assert_write_fails(UnwritableError, "has an enumerated type", db, "select 1 as id, 'a' as v", ONLY_ID)
    with pytest.raises(UnwritableError, match="enumerates its values"):
        require_within_permit(EngineRows(DuckDBEngine(db), "t", "written"), ONLY_ID)


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ("'ada'::enum('ada', 'bo')", "ada"),
        ("'ada' collate nocase", "ada"),
        ("' 12.0 '", "12"),
        ("'-12.0'", "-12"),
        ("'1.2e+3'", "1200"),
        ("'00000000-0000-0000-0000-0000000000ab'::uuid", "00000000-0000-0000-0000-0000000000ab"),
        ("-12::hugeint", "-12"),
        (f"{2**127 - 1}::hugeint", str(2**127 - 1)),
        (f"{2**128 - 1}::uhugeint", str(2**128 - 1)),
        ("12::decimal(12, 2)", "12"),
        ("12::double", "12"),
        ("date '2020-01-02'", "2020-01-02"),
        ("timestamp '2020-01-02'", "2020-01-02"),
        ("null", None),
    ],
)
def test_pseudonym_is_computed_from_string_form_of_value(db, value, text):
    write(db, f"select {value} as v union all select null", PSEUDONYMS)
    expected = restrict_table(pa.table({"v": pa.array([text, None], pa.string())}), PSEUDONYMS).table
    assert [value for (value,) in fetch_rows(db)] == expected.column("v").to_pylist()
    assert "COLLATE" not in str(db.execute("select sql from duckdb_tables()").fetchall())


@pytest.mark.quick
def test_distinct_values_ignore_default_collation(db):
    db.execute("set default_collation = nocase; create table t as select unnest(['ada', 'ADA']) as v")
    assert sorted(
        value for part in DuckDBEngine(db).iter_distinct_values("t", "v") for value in part.to_pylist()
    ) == [
        "ADA",
        "ada",
    ]


def test_timestamptz_is_coarsened_in_utc(db):
    db.execute("set TimeZone = 'Asia/Tokyo'")
    rounding_permit = build_permitted_output(
        "t", [], [CodedReason("coarser", {"columns": "v", "to": "year"})]
    )
    write(db, "select timestamptz '2020-12-31 23:00:00+00' as v", rounding_permit)
    assert fetch_rows(db) == [(2020,)]


@pytest.mark.parametrize("value", ["2.25", "timestamptz '2020-12-31 23:00:00+00'"])
def test_udf_errors_propagate_and_udfs_are_removed_after_write(db, value):
    write(db, "select 'a' as v", PSEUDONYMS)
    before = fetch_rows(db)
    assert_write_fails(
        UnwritableError, "a value that is not a string", db, f"select {value} as v", PSEUDONYMS
    )
    assert fetch_rows(db) == before
    assert db.cursor().execute("from duckdb_functions() where function_name like 'comity%'").fetchall() == []


def test_different_values_and_types_have_different_digests(db):
    pairs = [
        "'a', 'b'",
        "'b', 'a'",
        "'ab', ''",
        "'', 'ab'",
        "'ab', null::text",
        "null::text, 'ab'",
        "'a,1:b', ''",
    ]
    pairs += [
        "1, 23",
        "12, 3",
        "1, null::int",
        "null::int, 1",
        "1::bigint, 23",
        "0.1::double, 0",
        "0.1::double + 2e-17, 0",
    ]
    pairs += [f"{value}, 0" for value in ("['a, b']", "['a', 'b']", "['NULL']", "[null::text]")]
    pairs += [f"union_value({tag} := 1)::union(x int, y int), 0" for tag in "xy"]
    pairs += [f"{value}::timestamptz, 0" for value in ("'infinity'", "'-infinity'", "null", "'2020-01-01'")]
    tables = [f"({pair})" for pair in pairs]
    tables += [
        "(1, 2), (3, 4)",
        "(1, 4), (3, 2)",
        *(f"(1, 2), {row}, (3, 4)" for row in ("(1, 2)", "(3, 4)")),
    ]
    queries = [f"from (values {table}) given (a, b)" for table in tables]
    queries += ["select 1 as a, 23 as c", "select 1 as a, 23 as b limit 0", "select 1 as a limit 0"]
    assert len({compute_digest(db, query) for query in queries}) == len(queries)


@pytest.mark.parametrize(
    "setting",
    [
        "TimeZone = 'Asia/Tokyo'",
        "Calendar = 'japanese'",
        "default_collation = 'da'",
        "default_order = 'desc'",
        "preserve_insertion_order = false",
    ],
)
def test_digest_ignores_row_order_and_session_settings(db, setting):
    db.execute(
        "create table t as select id, to_timestamp(id) a, [a] b, id::text collate de c from range(3000) r (id)"
    )
    before = compute_digest(db, "from t")
    db.execute(f"set {setting}")
    settings = fetch_rows(db, "(select name, value from duckdb_settings())")
    assert compute_digest(db, "from t order by hash(id)") == before
    assert fetch_rows(db, "(select name, value from duckdb_settings())") == settings


def test_group_hashes_cover_consecutive_chunks_of_sorted_row_hashes(db):
    """There are several passes, threads and equal rows."""
    count = 600_000
    kinds = 50_000
    db.execute("set threads = 4; set preserve_insertion_order = false")
    db.execute(f"create table t as select id % {kinds} as id, 'ä' as v from range({count}) r (id)")
    hashes = sorted(
        [hashlib.sha256(f"{number},2:ä,".encode()).hexdigest() for number in range(kinds)] * (count // kinds)
    )
    runs = [hashes[first : first + 2048] for first in range(0, count, 2048)]
    engine = DuckDBEngine(db)
    with engine.open_transaction(writes=False):
        group_hashes = engine.compute_group_hashes("t", engine.get_column_types("t"))
    assert sorted(group_hashes) == sorted(
        (hashlib.sha256("".join(run).encode()).hexdigest(), len(run)) for run in runs
    )


def test_write_succeeds_with_locked_configuration(db):
    db.execute("set lock_configuration = true")
    assert write(db, "select now() as v").rows == 1


@pytest.mark.quick
def test_json_column_counts_as_nested_in_relations_and_written_tables(tmp_path):
    with duckdb.connect(tmp_path / "written.duckdb") as connection:
        connection.execute("create table made as select json('{}') as id")
        for keeps_class in (False, True):
            with pytest.raises(UnwritableError, match="Column 'id' contains nested fields"):
                restrict_table(
                    connection.sql("from made"), build_column_permit("id"), preserve_type=keeps_class
                )
    with pytest.raises(UnwritableError, match="Column 'id' contains nested fields"):
        DuckDBStorage(tmp_path / "own.duckdb").import_written_table(
            WrittenTable(tmp_path / "written.duckdb", "made"), build_column_permit("id")
        )
