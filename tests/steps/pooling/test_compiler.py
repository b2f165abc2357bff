"""Tests that pooled queries match DuckDB's results or are refused with a suggested fix.

No data value may cause a site's SQL to fail.
"""

import os
import random
import re
import time
from contextlib import suppress

import duckdb
import pytest
from msgspec.structs import replace

from comity.protocol.pooling.aggregates import AggregateRow, Count, PooledQueryError, SiteResponse, Sum
from comity.steps.pooling.compiler import compile_pooled_query, format_site_sql
from comity.steps.pooling.result_table import build_result_table, require_evaluable_expressions
from comity.steps.tables.duckdb_types import quote_identifier
from pooled_query_samples import VISITS, compile_visits_query

GROUPS = """\
ward; v.SEX; cost; bmi; date; died; "o""dd name"; age // 10 * 10; 10 * (age // 10); age // 5; floor(age/10)*10
floor(age / 10.0)::int * 10; CAST(floor(bmi / 2.5) * 2.5 AS INT); floor(cost / 0.5); floor(bmi); year(date)
quarter(date); extract(month FROM date); date_part('year', date); year(date) // 5 * 5
date_trunc('quarter', date)::date; age >= 65; date_trunc('MONTH', date)::date; strftime(date, '%Y-%m')
substr(ward, 1, 1); coalesce(ward, 'it''s'); if(died, 1, 0)
CASE WHEN age < 18 THEN 'child' WHEN age BETWEEN 18 AND 64 THEN 'adult' END
CASE sex WHEN 'male' THEN 0.5 ELSE 1 END; CASE WHEN age > 60 THEN 60 ELSE age END; floor(bmi / 0.001) * 0.001
died::int; age::varchar; days IS NULL; days >= 3; CASE WHEN days <= 2 THEN 0 WHEN 7 > days THEN 1 ELSE 2 END"""
FILTERS = """\
died; NOT died; died IS NOT TRUE; died = 1; ward IS NOT NULL; ward NOT IN ('a1', 'x'''); 1=1 AND 30 < age
age NOT BETWEEN -5 AND 40.5; (age < 20 OR age > 60) AND sex != 'male'; year(date) = 2024
date >= DATE '2024-01-01'; date < '2024-03-01'; ward LIKE 'a%'; ward NOT LIKE 'a%'; cost > .5
cost IN (999999999999999999, 1.250000000000000001, 2.5); bmi < 2.5e1; age // 10 * 10 = 20
age > 0.000000000000000001; age = '21'; NOT (age < 9 OR age IS NULL); cost < 1_000
date_trunc('year', date) = '2024-01-01'; age // 7 * 7 < 999999999999999999
ward = 'a1' IS NOT TRUE; age > 30 IS NULL; NOT age >= 40 IS FALSE; NOT ward IN ('b') ISNULL; age < 9 NOTNULL
days IS NOT NULL; days > 2 AND NOT days >= 7.0; (days < 3 OR days IS NULL); days > 6.5"""
QUESTIONS = [
    (
        "SELECT sex, ward, count(*) / sum(count(*)) OVER (), 100.0 * count(age) / sum(count(age)) OVER (PARTITION BY"
        " sex), sum(days) / sum(sum(days)) OVER (PARTITION BY ward), sum(count(*)) OVER (PARTITION BY ward, sex)"
        " FROM visits WHERE age > 3 GROUP BY sex, ward ORDER BY 1, 2 LIMIT 7"
    ),
    "SELECT died, count(*) n, 7 * (n::double / sum(n) OVER ()) FROM visits GROUP BY died ORDER BY 3, 1",
    "SELECT ward, count(*) FROM visits GROUP BY ward HAVING count(*) > 9 IS TRUE AND ward = 'b' IS FALSE ORDER BY 1",
    *(
        f"SELECT {group} AS g, count(*) FROM visits v GROUP BY ALL ORDER BY g"
        for group in re.split("; |\n", GROUPS)
    ),
    *(f"SELECT count(*) FROM visits WHERE {test}" for test in re.split("; |\n", FILTERS)),
    (
        "-- table 1\nselect ward, /* all */ count(distinct patient) n, count(age), from Visits group by"
        " 1 order by all desc; -- end"
    ),
    (
        "SELECT sex, sum(cost), sum(days), mean(bmi), variance(age), var_pop(age), stddev(cost),"
        " stddev_pop(bmi) FROM visits GROUP BY sex ORDER BY 1"
    ),
    (
        "SELECT ward, count(1) n, round(100.0 * sum(days) / n, 1), -avg(age)::decimal(9, 2), stddev(age)"
        " / sqrt(n) FROM visits GROUP BY ward ORDER BY ward NULLS FIRST LIMIT 3 OFFSET 1"
    ),
    (
        "SELECT age // 10 AS band, avg(days) AS days FROM visits WHERE band > 1 GROUP BY band HAVING"
        " days > 4 AND NOT count(*) < 9 ORDER BY days DESC, 1"
    ),
    (
        "SELECT ward, upper(ward) || '!', 'x' AS text, sum(days) // 7 FROM visits GROUP BY ALL HAVING"
        " ward IN ('a1', 'a2') ORDER BY sum(age), 1"
    ),
]


@pytest.fixture(scope="module")
def database():
    columns = ", ".join(f"{quote_identifier(column.name)} {column.sql_type}" for column in VISITS.columns)
    with duckdb.connect(config={"threads": 1}) as connection:
        yield connection.execute(f"""
            CREATE TABLE visits (patient INT, {columns}); CREATE TABLE extremes AS FROM visits;
            INSERT INTO visits SELECT i // 4, ['a1', 'a2', 'b'][i % 4], ['female', 'male'][i % 3],
                nullif(i % 97 - 12, 3),
                DATE '2023-06-01' + 3 * i::INT, [true, false][i % 5], 18 + i / 16,
                i % 9 * 1.25, i % 11, 'o' FROM range(200) t(i);
            INSERT INTO extremes (age, date, bmi, cost) VALUES
                (9223372036854775807, '5881580-07-10', '1.7976931348623157e308', 9999999999999999.99),
                (-9223372036854775808, '5877642-06-25 (BC)', '-1.7976931348623157e308', -9999999999999999.99),
                (0, 'infinity', 'nan', 0), (NULL, '-infinity', 'inf', NULL), (1, '0001-01-01', '5e-324', 0.01)""")


def build_unchecked_response(database, plan, site):
    templates = {
        "rows": "count(*)",
        "persons": "count(DISTINCT patient)",
        "values": "count({0})",
        "sum": "[sum({0})::TEXT, count({0})::TEXT]",
        "squares": "[(var_pop({0}) * count({0}))::TEXT, count({0})::TEXT]",
    }
    items = [
        *(f"({group.sql})::TEXT" for group in plan.groups),
        *(templates[aggregate.kind].format(aggregate.column) for aggregate in plan.figures),
    ]
    query = f"SELECT {', '.join(items)} FROM visits WHERE {site} AND {plan.where or 'true'} GROUP BY ALL"
    keys = len(plan.groups)
    rows = (
        AggregateRow(
            row[:keys],
            tuple(
                Sum(*cell) if isinstance(cell, list) else Count(str(cell), str(cell)) for cell in row[keys:]
            ),
        )
        for row in database.execute(query).fetchall()
    )
    parts = tuple(build_unchecked_response(database, part, site).rows for part in plan.parts)
    return SiteResponse(plan, 5, tuple(rows), no_others=True, parts=parts)


def run_on_extremes(database, plan):
    items = ", ".join([*(f"({group.sql})::TEXT" for group in plan.groups), "1"])
    database.execute(f"SELECT {items} FROM extremes WHERE {plan.where or 'true'}").fetchall()


@pytest.mark.mostly_slow(16)
@pytest.mark.parametrize("sql", QUESTIONS)
def test_query_matches_duckdb_and_handles_extreme_values(database, sql):
    question = compile_pooled_query(sql, [replace(VISITS, zeros=True)])
    responses = {
        site: build_unchecked_response(database, question.plan, site)
        for site in ("patient < 20", "patient >= 20")
    }
    result = build_result_table(question, responses)
    values = [
        value for row in result.table.select(result.headings[:-2]).to_pylist() for value in row.values()
    ]
    expected = [value for row in database.execute(sql).fetchall() for value in row]
    assert values == [
        pytest.approx(value, rel=1e-12) if isinstance(value, float) else value for value in expected
    ]
    assert {row[-1] for row in result.texts} == {"yes"}
    run_on_extremes(database, question.plan)


def test_plan_is_canonical_and_site_sql_runs(database):
    plan = compile_visits_query(
        "SELECT AGE//10*10, stddev(days), median(age), percentile_cont(.25) WITHIN GROUP (ORDER BY age)"
        " FROM visits WHERE 'male'==sex GROUP BY 1"
    ).plan
    assert (plan.columns, plan.where, plan.groups[0].sql) == (
        ("sex", "age", "days"),
        "\"sex\" = 'male'",
        '("age" // 10 * 10)',
    )
    assert [aggregate.kind for aggregate in plan.figures] == ["sum", "squares", "bins"]
    assert database.execute(format_site_sql(plan, VISITS)).fetchall()


REFUSED = {
    **{
        f"SELECT {item} FROM visits GROUP BY ALL": advice
        for item, advice in {
            "max(age)": "quantile_cont",
            "*": "do not return individual rows",
            "ward": "Add an aggregate",
            "sum(days * 2)": "single plain column",
            "sum(days, 2)": "single plain column",
            "count(*) FILTER (WHERE died)": "WHERE, or group",
            "patient, count(*)": "identifies individuals",
            "avg(dyas)": "Did you mean days",
            "count(DISTINCT ward)": "count(DISTINCT patient)",
            "sum(DISTINCT days)": "Distinct values",
            "avg(died)": "not a measure",
            "median(days)": "requires bins",
            "quantile_cont(age, 1)": "between 0 and 1",
            "ward, avg(count(*)) OVER ()": "only with the sum of a count",
            "ward, sum(count(DISTINCT patient)) OVER ()": "Distinct counts of people cannot be totaled",
            "ward, sum(count(*)) OVER (PARTITION BY sex)": "only the query's grouping keys",
            "ward, sum(count(*)) OVER (ORDER BY ward)": "running totals",
            "ward, rank() OVER ()": "from the query result",
            "histogram(age), count(*)": "separate query",
            "histogram(days)": "requires bins",
            **{
                f"{group}, count(*)": "is a measure"
                for group in (
                    *(
                        "days",
                        "days // 3",
                        "floor(days)",
                        "days::text",
                        "coalesce(days, 0)",
                        "days // 3 IS NULL",
                    ),
                    *(
                        "days = 3",
                        "days IN (3)",
                        "days BETWEEN 3 AND 7",
                        "days <= 3",
                        "days >= 4",
                        "days >= 2.5",
                    ),
                    *("CASE WHEN days >= 3 THEN days END", "CASE days WHEN 3 THEN 1 END", "days IS TRUE"),
                )
            },
            "age // 1 * 99999, count(*)": "age // 10 * 10",
            "age // -1, count(*)": "age // 10",
            "ward::int, count(*)": "left(ward",
            "DISTINCT ward, count(*)": "GROUP BY ALL",
            "getenv('HOME'), count(*)": "the function",
            "other.ward": "no table",
            "sum(days ORDER BY age)": "inside parentheses",
            "CASE WHEN died THEN 1 ELSE 'x' END, count(*)": "same type",
            "ward, sqrt(ward), count(*)": "Cannot evaluate an expression",
        }.items()
    },
    **{
        f"SELECT count(*) FROM visits{rest}": advice
        for rest, advice in {
            "s": "Did you mean visits",
            " JOIN b USING (x)": "single table",
            ", b": "single table",
            "; DROP TABLE visits": "single SELECT",
            " WHERE died OR age > 3": "group by both",
            " WHERE NOT (died AND age > 3)": "one key",
            " WHERE days > 3": "is a measure",
            " WHERE sex = 'Female'": "Did you mean female",
            ' WHERE sex = "male"': "single quotes",
            " WHERE ward = 1": "single quotes",
            " WHERE age = NULL": "IS NULL",
            " WHERE date = '2024-02-30'": "a date such as",
            " WHERE age IN (SELECT 1)": "single SELECT",
            " WHERE age + 1 > 2": "do not support this expression",
            " WHERE patient = 1": "identifies",
            " WHERE count(*) > 1": "HAVING",
            " WHERE ward = 'a": "unterminated quote",
            " GROUP BY ROLLUP (ward)": "totals",
            " GROUP BY ward HAVING sum(count(*)) OVER () > 1": "cannot be combined with HAVING",
            " ORDER BY 2": "Position 2 is not in the SELECT list",
            " LIMIT -1": "require an integer",
            " v(a, b)": "this SQL construct",
        }.items()
    },
    "DESCRIBE visits": "DESCRIBE SELECT",
    "DESCRIBE SELECT patient FROM visits": "identifies individuals",
    "DESCRIBE SELECT sex FROM visits GROUP BY sex": "in addition to its grouping key",
    "DESCRIBE SELECT * FROM visits GROUP BY days": "is a measure",
    **{
        f"DESCRIBE SELECT {rest}": "plain column names"
        for rest in (
            *("avg(age) FROM visits", "*, age FROM visits", "age AS a FROM visits", "* FROM visits LIMIT 1"),
            *("* FROM visits GROUP BY sex, ward", "* FROM visits GROUP BY ALL"),
        )
    },
}


@pytest.mark.parametrize("sql", REFUSED)
def test_unsupported_query_error_suggests_alternative(sql):
    with pytest.raises(PooledQueryError, match=re.escape(REFUSED[sql])):
        require_evaluable_expressions(compile_visits_query(sql))


@pytest.mark.slow
@pytest.mark.parametrize(
    "test", ["age IS NULL = died", "died = NOT died IS TRUE", "NOT age IN (1) + 1", "1 = 2 > 3"]
)
def test_ambiguous_operator_precedence_requires_parentheses(test):
    with pytest.raises(PooledQueryError, match="Put parentheses"):
        compile_visits_query(f"SELECT ward, count(*) FROM visits GROUP BY ALL HAVING {test}")


def test_pathological_queries_are_handled_quickly():
    doubling_items = ", ".join(f"a{n} + a{n} AS a{n + 1}" for n in range(35))
    texts = [
        f"count(*) AS a0, {doubling_items}",
        "1" + " + 1" * 4_000,
        "age" + "::int" * 3_000,
        "a." * 9_000 + "a",
    ]
    for begin, end in (
        ("(", ")"),
        ("date(", ")"),
        ("1::decimal(", ")"),
        ("ARRAY[", "]"),
        ("NOT ", ""),
        ("- ", ""),
        ("if ", ""),
        ("CASE ", " WHEN 1 THEN 1 WHEN 2 THEN 2 END"),
        ("CAST(", " AS INT)"),
        ("CASE END + ", ""),
        ("ALL ", ""),
    ):
        texts += (
            begin * depth + f"age IN ({'1,' * 200}1)" + end * depth
            for depth in (11, 9_000 // len(begin + end))
        )
    for text in texts:
        start_time = time.thread_time()
        with pytest.raises(PooledQueryError):
            compile_visits_query(f"SELECT {text} FROM visits")
        assert time.thread_time() - start_time < 2, text[:40]


def test_fuzzed_query_is_refused_or_handles_extreme_values(database):
    rounds = int(os.environ.get("COMITY_FUZZ_ROUNDS", "2000"))
    rng = random.Random(rounds)
    plans = set()
    questions = [re.findall(r"'[^']*'|[\w.]+|//|::|[<>!]=|\S", sql) for sql in (*QUESTIONS, *REFUSED)]
    for _ in range(rounds):
        tokens = list(rng.choice(questions))
        for _ in range(rng.randint(1, 2)):
            other = rng.choice(questions)
            index = rng.randrange(len(tokens))
            start = rng.randrange(len(other))
            tokens[index : index + rng.randrange(3)] = other[start : start + rng.choice((0, 1, 1, 1, 2, 4))]
        with suppress(PooledQueryError):
            plans.add(compile_visits_query(" ".join(tokens)).plan)
    assert len(plans) > 25
    for plan in {part for full_plan in plans for part in (full_plan, *full_plan.parts)}:
        run_on_extremes(database, plan)
