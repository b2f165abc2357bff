"""Tests column-level lineage of SQL queries against the values that DuckDB actually returns in each column."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

import duckdb
import pytest

from comity.libraries.sql_tracing.columns import ALL_COLUMNS
from comity.libraries.sql_tracing.sources import trace_column_sources

# Each value is a marker: the name of its column between two signs.
TABLES = """
create table p as select '<id>' as id, '<name>' as name, '<city>' as city;
create table w as select '<id>' as id, '<label>' as label, '<beds>' as beds;
create table n as select {'city': '<s>', 'z': '<s>'} as s, ['<l>'] as l, '{"a": "<doc>"}' as doc,
    '<current_user>' as "current_user", '<Two Words>' as "Two Words", '<id_1>' as id_1;
"""
ALL = "id name city"
EXACT = {
    "select upper(Name) as who, city from p where id <> '' order by id": "name, city",
    "with a as (select label, beds from w), b as (select name, city from p) from a union all select * from b": (
        "label name, beds city"
    ),
    "select * from w union all select * from p": "id, label name, beds city",
    "select name as a, city from p union all by name select label as city, beds as b from w": "name, city label, beds",
    "select * from (from p union by name from w union by name select name as beds from p)": (
        "id, name, city, label, beds name"
    ),
    "with sums as (select city, max(id) as id from p group by 1) select * from sums": "city, id",
    "with a as (select * from p) select city, count(name), count(*) from a group by all": "city, , ",
    "select s.*, rank() over (order by id) as r from (select id, city from p) s": "id, city, ",
    "select to_json(q) as doc, city from p q": f"{ALL}, city",
    "select p as whole, label from p, w": f"{ALL} label, label",
    "with a as (select city from p) select to_json(a) from a": "city",
    "with a as (select city, id from p) select columns('c.*') from a": "city id",
    "select concat_ws(' ', *columns(*)) as doc, city from p": f"{ALL}, city",
    "select d, who from p as q(i, who, d)": "city, name",
    "with a(who) as (select name, city from p) select * from a": "name, city",
    "with a as (select name, city from p) select * from a b(city, name)": "name, city",
    "select range as i, name from range(2), p": ", name",
    "select * from p unpivot (v for k in (name, city))": "id, , name city",
    "unpivot p on name, city into name k value v": "id, , name city",
    "select v from (unpivot (select id, name as x from p) on x into name k value v)": "name",
    "pivot p on city in ('<city>') using max(id) group by id": "city id, city id",
    "select * exclude (id) replace (name as city) from p": "name, name",
    "select * rename (name as who) from p": "id, name, city",
    "select q.* exclude (id), w.* from p q, w": "name, city, id, label, beds",
    "select * from p join w using (id)": "id, name, city, label, beds",
    "select * from w join (select city, name as beds from p) x using (beds)": "id, label, beds name, city",
    "select * from p join w on true": "id, name, city, id, label, beds",
    "select name as x, x || city as y, id from p": "name, name city, id",
    "select name as city, city as c from p": "name, city",
    "select h, id from p, lateral (select name as h)": "name id, id",
    "select e, doc from n, unnest(l) as u(e)": "l, doc",
    "select unnest(l) as e, doc from n": "l, doc",
    "select s.city as c, n.s.z, (s).z, s['z'] from n": "s city, s z, s z, s z",
    "select (name || city).upper() as a, lower(p.name).trim().upper() as b, name[1].upper() as c from p": (
        "name city, name, name"
    ),
    "select list_transform(l, lambda x: x || doc) as a, l from n": "l doc, l",
    "select concat(doc -> 'a') as a, l from n": "doc, l",
    "select name.upper(), p.city.lower() from p": "name, city",
    'select current_user as a, "two words" as b from n': "current_user, Two_Words",
    "select (select max(label) from w where w.id = p.id) as l, exists (from w) as e from p": "label, ",
    "select i, name from range(2) r(i), p": ", name",
    "with v(k, x) as (values ('<id>', 1)), a as (from p) select x, city from a join v on k = id": ", city",
    "with p as (select name as city from p) select * from p": "name",
    "with recursive r(a, b) as (select id, city from p union select b, a from r) from r": "id city, id city",
    "with recursive s(d) as (select 1 union select d + 1 from s where d < 3) select d, name from s, p": ", name",
    "with recursive s(d) as (select (select min(id) from p) union from s) select d, name from s, p": "id, name",
    "select memory.main.p.name as x, city from memory.main.p; -- done": "name, city",
}
LATEST = "(select id, arg_max(c, name) as r from p c group by id)"
ROW_STRUCTS = {
    "select unnest(arg_max(c, city)) from p c group by id": "id, name, city",
    "select city, name as who from (select unnest(min_by(p, id)) from p)": "city, name",
    "select arg_max(c, id).city as a, (first(c order by id)).name as b from p c": "city, name",
    "select any_value(c)['City'] as a from p c join w using (id)": "city",
    f"select r.city, upper((r).name) as a, t.r.id, r['city'] as b from {LATEST} t": "city, name, id, city",
    f"select r.* from {LATEST}": "id, name, city",
    f"with t as {LATEST} select unnest(r) from t": "id, name, city",
    f"with t as {LATEST} select id, r.* exclude (id, name) from t": "id, city",
    f"with t as {LATEST} select r.city, label from w join t using (id)": "city, label",
    f"with t as {LATEST}, u as (select r.* from t) select city as a from u": "city",
    "with c as (select name as city from p), t as (select last(c) as r from c) select r.city from t": "name",
}
AMBIGUOUS_STRUCTS = [
    "select arg_max(s, id).city from p s, n",
    "select arg_max(c, 1).city from (select {'city': name} as c, city from p) c",
    "select arg_max(c, 1).city from (select {'city': name}, city from p) c(c, city)",
    "select arg_max(c, 1).city from (select unnest({'c': {'city': name}}) as z, city from p) c",
    "select arg_max(c, 1).city from (select unnest({'c': {'city': name}}), city from p) c",
    "select arg_max(c, 1).city from (select z.c, city from (select {'c': {'city': name}} as z, city from p)) c",
    "select arg_max(c, 1).city from (select z.*, city from (select {'c': {'city': name}} as z, city from p)) c",
    "select arg_max(c_1, 1).city from (select 1 as c, {'city': name} as c, city from p) c_1",
    "select unnest(arg_max(c, id, 2)) from p c",
    "select city from (select unnest(first(c), recursive := true) from (select s, city from n, p) c)",
    "select r.city from (select {'city': max(name)} as r, first(c) as r from p c)",
    "select r.city from (select first(c) as r from p c union all select {'city': name} from p)",
    "select r.city from (select first(c) as r, {'city': max(name)} as x from p c) t(x, r)",
    f"select r.city from {LATEST} t, (select name as city from p) r",
    f"select r.city from (select {{'city': name}} as r from p) a semi join {LATEST} t on true",
    f"select r.city from (select p as r from (select id, name, name as city from p) p) a left join {LATEST} using (r)",
    f"select r, to_json(r), r.to_json(), r.city, * from {LATEST}",
    f"select r.name as city, city as x, r.* from {LATEST}",
    f"select r.* replace (r.name as city) from {LATEST}",
    f"select [r.city for r in [{{'city': t.r.name}}]] from {LATEST} t",
    "with t as (select first(p) as r from p) from (with p as (select '' as name) select r.name from t)",
    "with c as (from p), t as (select first(c) as r from c) from (with c as (select '' as name) select r.name from t)",
]
TRICKY = [
    "with recursive r(a, b, c) as (select name, '', '' from p union select c, a, b from r) from r",
    "with recursive r(a, b, c) as (select '', '', '' union select b, c, name from r, p) select a from r",
    "with recursive r(a, b, c) as (select '', '', '' union select b, c, (select max(name) from p) from r) from r",
    "with recursive r(a, b, c) as (select '', '', '' union from (select b, c, name from r, p)) select a from r",
    "with recursive r(a, b) as (select '', '' union (select b, '' from r union select '', name from p)) from r",
    "select (with recursive r(a,b,c) as (select '','',name union select b,c,a from r) select min(a) from r) from p",
    "with recursive p as (select * from p) select * from p",
    "with recursive p as (select * from p union select city, id, name from p) select * from p",
    "with a as (select * from p, w) select * from a",
    "select id_1 from (select p.id, name as id, id_1 from p, n)",
    "select * from (select name as id from p) x, w",
    "select * from (select name as id from p) x, w union all select '', '', '', ''",
    "select '', '', '', '' union all from w full join (select city, name as beds from p) using (beds)",
    "select label from w natural full join (select name as label from p)",
    "select * from w natural full join (select name as label from p)",
    "select label from w full join (select name as label from p) using (label)",
    "select label from (w full join (select name as label from p) using (label))",
    "select j.label from (w full join (select name as label from p) using (label)) j",
    "select j from (w cross join n) j",
    "select * replace (name as id) from w join p using (id)",
    "select * from w semi join p using (id)",
    "select * from w positional join p",
    "select city from (select unnest(s) as z, city from n, p)",
    "select city from (select s.*, city from n, p)",
    "select city from (select (s).city, city from n, p)",
    "select (s).city, * from n, p",
    "select unnest(s) as z, doc from n",
    "select unnest(p) from p",
    "select u.* from p, unnest([p]) u",
    "select x from p, unnest([p]) u(x)",
    "select (select name from unnest([1]) u(x)) from p",
    "select (select name from unnest([1]) u) from p",
    "select (select name from w) from p",
    "select (select x from (select '' as name, name as x)) from p",
    "select (select p) from p",
    "select name as x, (select x) from p",
    "select '' as p, to_json(p) from p",
    "select name as x, alias.x from p",
    "select h from p, (select name as h)",
    "select h from p q, lateral (select q.label as h from w q)",
    "select h from p, lateral (select * from (select name as h))",
    "select h from p, (values (name)) v(h)",
    "select value from n, json_each(doc)",
    "select j.* from n, json_each(doc) j",
    "select [x || name for x in l] from n, p",
    "select [name for name in l], [l for l in l] from n, p",
    "select list_transform(l, lambda name: name || p.name) from n, p",
    "select list_transform([p], lambda x: x.name) from p",
    "select list_transform(l, lambda x: name.upper()) from n, p",
    "select s.city from n, p as s",
    "select s.z from n, p as s",
    "select p.to_json() from p",
    "select struct_pack(*columns(*)), id from p",
    "select #2 as x from p",
    "select * replace ('' as name), * from p",
    "select id from (select * exclude (w.id), '' as id from w, (select name as id from p))",
    "select * like 'n%' from p",
    "select columns('name|city') as \"x_\\0\", id from p",
    "select min(columns(*)) from p",
    "select * rename (name as city, city as name) from p",
    "select b from (select name as a from p union all by name select label as b from w) x(b, a)",
    "from (select name as a, id from p union all (select id, label from w union by name select beds as id from w))",
    "select upper(name), name || '' from p union all by name select city || '', name || '' from p",
    "pivot p on city in ('<city>') using max(name)",
    "from p pivot (max(name) for city in ('<city>'))",
    "unpivot p on columns(*)",
    "from p unpivot ((a, b) for k in ((name, city), (id, id))) u(x, y, z)",
    "summarize p",
    "from (summarize select name from p)",
    "select column_type from (describe select name::enum('<name>') from p)",
    "table p",
    "from query_table('p') q(a, b)",
    "from query('select name as id from p')",
    "select x: name, first(city order by id) over (), array(select label from w) from p",
    "select name from p union all values ('')",
    "(select name as a from p) union all (with x as (select label from w) from x)",
    "from p select name as x",
    "select string_agg(name), arg_max(name, id), max(name) filter (city <> '') from p group by city",
    "select lag(id, 1, name) over win from p window win as (order by city)",
    "select name[1:9], name collate nocase, try(name), {'a': name}, map {name: city}, (name, id) from p",
]
ITEMS = [
    "*",
    "q",
    "q.*",
    "#2",
    "name as id",
    "name as k, k || id",
    "* replace (name as id)",
    "columns('name')",
]
QUERY_TEMPLATES = [
    "select {} from p q",
    "select {} from p as q(name, id)",
    "select {} from (select city as id, id as name, name as city from p) q",
    "with u as (select {} from p q) select * from u",
    "with u(id) as (select {} from p q) select id from u",
    "select * from (select {} from p q) union all by name select label as id from w",
    "select x from (select {} from p q) x",
]


@pytest.fixture(scope="module")
def database() -> Iterator[duckdb.DuckDBPyConnection]:
    with duckdb.connect() as connection:
        connection.execute(TABLES)
        yield connection


def trace_and_check_sources(database: duckdb.DuckDBPyConnection, sql: str) -> list[frozenset[str]]:
    """The sources of each column, after a check that they include each marker that the column holds."""

    def list_columns(_: tuple[str, ...], table: str) -> list[str]:
        return database.sql(f"from {table}").columns

    result = database.execute("from query(?)", [sql])
    names = [column[0] for column in result.description]
    rows = result.fetchall()
    column_sources = [read for _, read in trace_column_sources(sql, "duckdb", list_columns, names).columns]
    markers = [name for table in "pwn" for name in list_columns((), table)]
    for index, read in enumerate(column_sources):
        present_markers = {
            name for name in markers if f"<{name}>".lower() in str([row[index] for row in rows]).lower()
        }
        assert ALL_COLUMNS in read or present_markers <= read, (sql, names[index], present_markers, read)
    return column_sources


@pytest.mark.mostly_slow(4)
@pytest.mark.parametrize("sql", EXACT)
def test_traces_exact_sources_of_each_column(database: duckdb.DuckDBPyConnection, sql: str) -> None:
    expected = [{name.replace("o_W", "o W") for name in group.split()} for group in EXACT[sql].split(",")]
    assert trace_and_check_sources(database, sql) == expected


@pytest.mark.parametrize("sql", ROW_STRUCTS)
def test_traces_each_field_of_a_whole_row_struct(database: duckdb.DuckDBPyConnection, sql: str) -> None:
    expected = [{name} for name in ROW_STRUCTS[sql].split(", ")]
    assert trace_and_check_sources(database, sql) == expected
    forecast = dict(trace_column_sources(sql, "duckdb").columns)
    assert [forecast.get(name, {name}) for name in database.sql(sql).columns] == expected


@pytest.mark.parametrize("sql", AMBIGUOUS_STRUCTS)
def test_ambiguous_struct_loses_no_source(database: duckdb.DuckDBPyConnection, sql: str) -> None:
    trace_and_check_sources(database, sql)


@pytest.mark.mostly_slow(16)
@pytest.mark.parametrize(
    "sql", [*TRICKY, *(template.format(item) for template, item in itertools.product(QUERY_TEMPLATES, ITEMS))]
)
def test_traced_sources_include_every_marker_in_result(database: duckdb.DuckDBPyConnection, sql: str) -> None:
    trace_and_check_sources(database, sql)


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize(
    "sql", [query for query in EXACT if "on true" not in query and "current_user" not in query]
)
def test_forecast_without_schemas_traces_renamed_columns(
    database: duckdb.DuckDBPyConnection, sql: str
) -> None:
    forecast = trace_column_sources(sql, "duckdb")
    predicted_columns = dict(forecast.columns)
    names = database.execute("from query(?)", [sql]).description
    for (name, *_), read in zip(names, trace_and_check_sources(database, sql), strict=True):
        predicted_sources = predicted_columns.get(name.lower(), frozenset()) | {name.lower()}
        assert (
            ALL_COLUMNS in predicted_sources
            or {source.lower() for source in read} <= predicted_sources
            or not forecast.complete
        ), name


@pytest.mark.parametrize(
    "sql", ["select 'never closed", "select 1; select 2", "(" * 2_000, "show tables", ""]
)
def test_unparsable_sql_is_assumed_to_read_all_columns(sql: str) -> None:
    assert trace_column_sources(sql, "duckdb", lambda *_: ["a"], ["x"]).columns == [("x", {ALL_COLUMNS})]


@pytest.mark.parametrize("dialect", ["spark", "snowflake"])
@pytest.mark.parametrize(
    ("column", "sources"),
    [("upper(Email)", "EMAIL"), ("id + 1", "ID"), ("identifier('email')", "*"), ("$2", "*")],
)
def test_traces_sources_in_spark_and_snowflake_dialects(dialect: str, column: str, sources: str) -> None:
    sql = f"select * from (select {column} as x from s.patients) p"
    assert trace_column_sources(sql, dialect, lambda *_: ["ID", "EMAIL"], ["X"]).columns == [("X", {sources})]


@pytest.mark.parametrize(
    ("dialect", "table"),
    [
        ("duckdb", "'data/people.csv'"),
        ("duckdb", "read_csv('people.csv', header = true)"),
        ("duckdb", 'read_csv("people.csv", types = [varchar, varchar])'),
        ("duckdb", "range(1) join read_parquet(['a', 'b'], union_by_name = true) on true"),
        ("duckdb", "range(1), load_people(since = 2020)"),
        ("duckdb", "load_people(customers)"),
        ("postgres", "generate_series(1, 2), lateral load_people(1)"),
        ("snowflake", "table(load_people(1))"),
        ("snowflake", "table('raw.people')"),
        ("clickhouse", "s3('people.csv', CSV)"),
    ],
)
@pytest.mark.parametrize("has_schema", [True, False])
def test_traces_the_columns_of_files_and_table_functions(
    dialect: str, table: str, *, has_schema: bool
) -> None:
    sql = f"with people as (select * from {table}) select email as label, upper(city) as city from people"
    known = (lambda *_: ["email", "city"], ["label", "city"]) if has_schema else ()

    traced = trace_column_sources(sql, dialect, *known)

    assert traced.complete
    assert traced.columns == [("label", {"email"}), ("city", {"city"})]
