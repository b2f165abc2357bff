"""Tests building a Table 1 from handwritten site responses: statistics, layouts, and invalid plans."""

import csv
import math

import pandas as pd
import pyarrow.parquet as pq
import pytest
from msgspec.structs import replace

import pooling_sites
from comity.protocol.errors import DecodeError
from comity.protocol.pooling.aggregates import (
    Aggregate,
    AggregateRow,
    Bins,
    Count,
    SiteResponse,
    Sum,
    WithheldCell,
)
from comity.protocol.pooling.display_tables import build_display_table, iter_data_cut_notes
from comity.protocol.pooling.merging import pool_responses
from comity.protocol.pooling.terms import Column
from comity.steps.pooling.compiler import compile_pooled_query, format_site_sql
from comity.steps.pooling.result_table import build_result_table, write_result
from pooled_query_samples import VISITS, compile_visits_query

QUESTION = compile_visits_query("DESCRIBE SELECT age, ward FROM visits GROUP BY sex")
BINS = Bins(((1, Count("5", "5")), (2, Count("9", "9")), (4, Count("6", "6"))))
AGE = [20, Sum("800", "20"), Sum("76", "20"), BINS]
PARTS = (
    {(): [42, 21]},
    {("female",): [22, 11], ("male",): [20, 10]},
    {(): [40, Sum("1600", "40"), Sum("156", "40"), BINS]},
    {("female",): AGE, ("male",): AGE},
    {("=icu",): [12], ("east",): [30]},
    {("female", "=icu"): [10], ("female", "east"): [12], ("male", "east"): [18]},
)


def build_response(parts=PARTS, question=QUESTION):
    def build_cell(value):
        return Count(str(value), str(value)) if isinstance(value, int) else value

    rows, *others = (
        tuple(AggregateRow(group, tuple(map(build_cell, part[group]))) for group in part) for part in parts
    )
    return SiteResponse(question.plan, 5, rows, parts=tuple(others))


def build_small_group_responses():
    """Two sites. The second site withholds the mean and the bins of the men."""
    male = [20, *[WithheldCell("remainder")] * 3]
    return {
        "a": build_response(),
        "b": build_response((*PARTS[:3], {("female",): AGE, ("male",): male}, *PARTS[4:])),
    }


def test_plan_describes_each_column_overall_and_by_group():
    plan = compile_visits_query("/* paper */ describe SELECT * FROM visits WHERE died GROUP BY sex;").plan
    assert (plan.describes, plan.groups, len(plan.parts)) == (True, (), 2 * len(VISITS.columns) - 1)
    assert {part.where for part in plan.parts} == {plan.where} == {'"died"'}
    assert [group.sql for group in plan.parts[6].groups] == ['"sex"', 'year("date")']
    assert [aggregate.kind for aggregate in plan.parts[3].figures] == ["values", "sum", "squares", "bins"]
    assert (plan.parts[3].columns, plan.parts[4].columns) == (("age", "died"), ("sex", "age", "died"))
    assert format_site_sql(plan, VISITS).count("SELECT") == 1 + len(plan.parts)


def test_paper_layout_marks_partial_statistics_and_tightens_ranges():
    result = build_result_table(QUESTION, build_small_group_responses())
    assert result.headings[:4] == ("characteristic", "all", "all_sites", "female")
    assert [(row[0], *row[3:]) for row in result.texts] == [
        ("n", "44 (52.4%)", "2 of 2", "40 (47.6%)", "2 of 2"),
        ("persons", "22", "2 of 2", "20", "2 of 2"),
        ("age, mean (SD)", "40.00 (1.97)", "2 of 2", "40.00 (2.00) (1 of 2)", "1 of 2"),
        (
            "age, median [quartiles]",
            *("40 [at most 40, at least 41]", "2 of 2", "40 [at most 40, at least 41] (1 of 2)", "1 of 2"),
        ),
        ("age missing, n (%)", "4 (9.1%)", "2 of 2", "0 (0.0%)", "2 of 2"),
        ("ward: =icu, n (%)", "20 (45.5%)", "2 of 2", "0 to 4 (0.0 to 10.0%)", "2 of 2"),
        ("ward=east, n (%)", "24 (54.5%)", "2 of 2", "36 (90.0%)", "2 of 2"),
        ("ward missing, n (%)", "0 (0.0%)", "2 of 2", "0 (0.0%)", "2 of 2"),
    ]
    assert "from b are withheld or shown as ranges, because subtracting the other groups" in " ".join(
        result.notes
    )


def test_parquet_has_row_per_statistic_and_csv_has_paper_layout(tmp_path):
    result = build_result_table(QUESTION, build_small_group_responses())
    statistics = {tuple(row.values())[:4]: tuple(row.values())[4:] for row in result.table.to_pylist()}
    assert statistics["ward", "east", None, "percent"] == (*[100 * 60 / 84] * 3, "2 of 2", True)
    assert statistics["age", None, "male", "mean"] == (40, None, None, "1 of 2", False)
    assert statistics["age", None, "male", "median"] == (None, 40, 40, "1 of 2", False)
    assert statistics["ward", "=icu", "male", "count"] == (None, 0, 4, "2 of 2", False)
    assert build_result_table(QUESTION, {"a": build_response([{}] * 6)}).table.schema == result.table.schema
    write_result(result, tmp_path / "t.parquet")
    write_result(result, tmp_path / "t.csv")
    assert pq.read_table(tmp_path / "t.parquet") == result.table
    assert [*map(tuple, csv.reader((tmp_path / "t.csv").read_text().splitlines()))][:-1] == [
        result.headings,
        *result.texts,
    ]


def test_mean_and_sd_are_each_labeled_with_their_own_sites():
    no_sd = build_response(
        (*PARTS[:2], {(): [40, Sum("1600", "40"), WithheldCell("values"), BINS]}, *PARTS[3:])
    )
    label = "mean 2 of 2, SD 1 of 2"
    assert build_result_table(QUESTION, {"a": build_response(), "b": no_sd}).texts[2][1:3] == (
        f"40.00 (2.00) ({label})",
        label,
    )
    assert build_result_table(QUESTION, {"a": no_sd, "b": no_sd}).texts[2][1:3] == (
        "40.00 (withheld)",
        "2 of 2",
    )


def describe_level(column, reported, arms=("a", "b")):
    """Return a Table 1 of 42 rows in which one site reports one level and one arm."""
    terms = replace(VISITS, person=None, columns=(column, Column("arm", "text", key=True, values=arms)))
    question = compile_pooled_query("DESCRIBE SELECT x FROM visits GROUP BY arm", [terms])
    parts = ({(): [42]}, {("a",): [40]}, {(reported,): [39]}, {})
    return build_result_table(question, {"a": build_response(parts, question)})


@pytest.mark.parametrize(
    ("column_type", "listed", "reported", "expected"),
    [
        ("text", "10-20 5-9 <5 >20 unknown", "5-9", "x: <5|x=5-9|x=10-20|x: >20|x=unknown"),
        ("text", "never former current", "former", "x=never|x=former|x=current"),
        ("integer", "10 -1 2", "2", "x=-1|x=2|x=10"),
        ("float", "0.5 2", "2.0", "x=0.5|x=2.0"),
        ("date", "2023-01-01 2024-01-01 2024-07-01", "2024", "x=2023|x=2024"),
    ],
)
def test_shows_every_listed_level_in_order(column_type, listed, reported, expected):
    result = describe_level(Column("x", column_type, key=True, values=tuple(listed.split())), reported)
    assert "|".join(row[0].removesuffix(", n (%)") for row in result.texts[1:-1]) == expected
    assert {row[1] for row in result.texts[1:-1]} == {"39 (92.9%)", "0 to 3 (0.0 to 7.1%)"}
    assert result.headings[1::2] == ("all", "a", "b")


def test_omits_unreported_levels_if_the_table_would_be_too_large():
    column = Column("x", "integer", key=True, values=tuple(map(str, range(2_000))))
    result = describe_level(column, "7", ("a", *map(str, range(60))))
    assert len(result.texts) == 3
    assert "too many values" in " ".join(result.notes)


def test_missing_site_makes_every_statistic_inexact():
    result = build_result_table(QUESTION, {"a": build_response()}, ["z"])
    assert not any(result.table["exact"].to_pylist())
    assert [row[1] for row in result.texts[::2]] == [
        "at least 42",
        "40.00 (2.00) (1 of 2)",
        "unknown",
        "at least 30",
    ]


def test_officer_view_shows_table_and_underlying_statistics():
    pooled = pool_responses(VISITS, {"a": build_response()})
    report_rows = build_result_table(QUESTION, {"a": build_response()}).texts
    full = [tuple(build_cell.text for build_cell in row) for row in build_display_table(VISITS, pooled).rows]
    assert tuple(row[:-1] for row in full[: len(report_rows)]) == report_rows
    assert {row[0]: row[3] for row in full[len(report_rows) :]} == {
        "values of age": "20",
        "sum of age": "800",
        "values in sum of age": "20",
        "variance of age": "4",
        "bins of age": "below 40: 5; from 40 to below 41: 9; from 41: 6",
    }


@pytest.mark.parametrize("person", ["patient", None])
@pytest.mark.parametrize("items", ["*", "ward", "days", "ward, died, date", "days, age, ward"])
@pytest.mark.parametrize("group", ["", "GROUP BY sex", "GROUP BY days >= 3"])
def test_every_compiled_plan_can_be_rendered(person, items, group):
    terms = replace(VISITS, person=person)
    question = compile_pooled_query(f"DESCRIBE SELECT {items} FROM visits {group}", [terms])
    empty = {"a": build_response([{}] * (1 + len(question.plan.parts)), question)}
    missing = [
        row
        for row in build_display_table(terms, pool_responses(terms, empty)).rows
        if "missing" in row[0].text
    ]
    assert len(missing) == len(question.plan.parts) // (2 if group else 1)


@pytest.mark.parametrize(
    "change",
    [
        lambda parts: parts[:-1],
        lambda parts: parts[::-1],
        lambda parts: (*parts, *parts[-2:]),
        lambda parts: (*parts[:-1], replace(parts[-1], where="died")),
        lambda parts: (*parts[:-1], replace(parts[-1], figures=(Aggregate("rows"), Aggregate("persons")))),
    ],
)
def test_plan_with_statistics_not_shown_in_table_is_rejected(change):
    plan = replace(QUESTION.plan, parts=change(QUESTION.plan.parts))
    with pytest.raises(DecodeError, match="not a valid Table 1 plan"):
        build_display_table(
            VISITS, pool_responses(VISITS, {"a": SiteResponse(plan, 5, (), parts=((),) * len(plan.parts))})
        )


def test_counts_exceeding_total_are_rejected():
    with pytest.raises(DecodeError, match="more than their total"):
        build_result_table(QUESTION, {"a": build_response(({(): [41, 21]}, *PARTS[1:]))})


def test_notes_report_each_sites_data_cut():
    assert list(iter_data_cut_notes({"b": 0, "a": 86_400})) == [
        "Data cut: a on 1970-01-02. Rows added later are excluded.",
        "There is no data cut at b, so new rows are included immediately.",
    ]


@pytest.mark.slow
def test_bounds_from_real_sites_contain_true_values(tmp_path):
    sql = "DESCRIBE SELECT ward, smoker, died, age, bmi FROM visits GROUP BY sex"
    responses = {}
    tables = [pooling_sites.generate_visits(seed, 150, 220) for seed in range(3)]
    for name, table in zip("abc", tables, strict=True):
        with pooling_sites.open_site(tmp_path / name) as site:
            site.offer(table)
            responses[name] = site.respond_to_query(sql)
    all_rows = pd.concat(table.to_pandas() for table in tables)
    for row in build_result_table(
        compile_pooled_query(sql, [pooling_sites.VISITS]), responses
    ).table.to_pylist():
        rows = all_rows[all_rows.sex == row["group"]] if row["group"] else all_rows
        if row["column"] is None:
            continue
        values = rows[row["column"]]
        name = row["statistic"]
        matches = values.astype(str).str.lower() == row["level"].lower() if row["level"] else values.isna()
        if name in ("count", "missing", "percent", "missing_percent"):
            expected = 100 * matches.mean() if name.endswith("percent") else matches.sum()
        elif row["sites"] == "3 of 3":
            shares = {"q1": 0.25, "median": 0.5, "q3": 0.75}
            expected = (
                values.quantile(shares[name]) if name in shares else values.agg(name.replace("sd", "std"))
            )
        else:
            continue
        assert (
            (row["low"] or 0) - 1e-9 <= expected <= (math.inf if row["high"] is None else row["high"] + 1e-9)
        ), row
