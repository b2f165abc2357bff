"""Tests pooling site responses into the requester's result, where partial data must never look complete."""

import decimal
import math
import random
import subprocess
import sys
from bisect import bisect_right
from fractions import Fraction
from itertools import cycle, pairwise
from typing import get_args

import msgspec
import pyarrow.parquet as pq
import pytest
from msgspec.structs import replace

from comity.protocol.errors import ConfigError, DecodeError
from comity.protocol.pooling.aggregates import AggregateRow, Bins, Count, InexactCause, Sum, WithheldCell
from comity.protocol.pooling.display_tables import build_display_table
from comity.protocol.pooling.merging import compute_quantile_bounds, pool_responses
from comity.protocol.pooling.response_validation import decode_site_response
from comity.steps.pooling.result_table import build_result_table, write_result
from pooled_query_samples import VISITS, build_site_responses, compile_visits_query


def compile_ward_query(items, rest=""):
    return compile_visits_query(f"SELECT ward, {items} FROM visits GROUP BY ward {rest}")


def compute_result(items, *sites, rest="", **options):
    question = compile_ward_query(items, rest)
    return build_result_table(question, build_site_responses(question, *sites), **options)


def test_small_groups_and_missing_sites_produce_ranges():
    items = "count(DISTINCT patient) n, count(*), avg(days), sum(days) / n"
    sites = ({"x": [30, 40, Sum("100", "40")]}, {}, {})
    result = compute_result(items, *sites)
    assert result.texts == (("x", "30 to 38", "at least 40", "2.5 (1 of 3)", "not computed", "1 of 3", "no"),)
    assert list(result.table.to_pylist()[0].values()) == [
        "x",
        *(None, 30, 38, "1 of 3"),
        *(None, 40, None, "1 of 3"),
        *(2.5, "1 of 3"),
        *(None, "1 of 3"),
        *(1, False),
    ]
    assert compute_result(items, {}).table.schema == result.table.schema
    partial_result = compute_result(items, sites[0], missing=["z"])
    assert partial_result.texts == (
        ("x", "at least 30", "at least 40", "2.5 (1 of 2)", "not computed", "1 of 2", "no"),
    )
    assert "No response was received from z" in partial_result.notes[0]
    terms_without_person = msgspec.structs.replace(VISITS, person=None)
    assert (
        pool_responses(terms_without_person, build_site_responses(compile_ward_query(items), *sites))
        .rows[0]
        .cells[1]
        .high
        == "48"
    )


def test_ratio_is_not_computed_from_different_sets_of_sites():
    result = compute_result(
        "sum(days) / count(*), coalesce(sum(days), 0)",
        {"x": [Sum("50", "10"), 10]},
        {"x": [WithheldCell("earlier"), 10]},
        by_site=True,
    )
    assert result.texts == (
        ("all", "x", "not computed", "50 (1 of 2)", "1 of 2", "no"),
        ("a", "x", "5", "50", "1 of 1", "yes"),
        ("b", "x", "withheld", "withheld", "0 of 1", "no"),
    )
    assert "from b are withheld or shown as ranges, because combined with an earlier query" in " ".join(
        result.notes
    )


def test_each_statistic_gets_sites_column_without_name_collision():
    result = compute_result(
        "count(*) n, avg(days) n_sites", {"x": [9, Sum("9", "9")]}, {"x": [9, WithheldCell("values")]}
    )
    (row,) = result.table.to_pylist()
    assert (row["n_sites_1"], row["n_sites"], row["n_sites_sites"]) == ("2 of 2", 1.0, "1 of 2")


def test_each_cause_has_distinct_note():
    causes = set(get_args(InexactCause)) - {"", "rounded"}
    notes = {compute_result("avg(days)", {"x": [WithheldCell(cause)]}).notes[1] for cause in causes}
    assert len(notes) == len(causes)


def test_percentage_uses_totals_reported_by_sites():
    question = compile_ward_query(
        "round(100.0 * count(*) / sum(count(*)) OVER (), 1) share, sum(count(*)) OVER () total"
    )
    responses = build_site_responses(question, {"x": [30], "y": [18]}, {"x": [47]})
    responses_with_totals = {
        name: replace(response, parts=((AggregateRow((), (Count("50", "50"),)),),))
        for name, response in responses.items()
    }
    assert [row[:3] for row in build_result_table(question, responses_with_totals).texts] == [
        ("x", "77", "100"),
        ("y", "18 to 23", "100"),
    ]
    assert [
        row[:3] for row in build_result_table(question, responses_with_totals, by_site=True).texts[4:]
    ] == [
        ("a", "y", "36"),
        ("b", "y", "0 to 6"),
    ]
    assert build_result_table(question, responses_with_totals, ["z"]).texts[0][1:3] == (
        "0 to 100",
        "at least 100",
    )
    pooled = pool_responses(VISITS, responses_with_totals)
    assert [cell.text for cell in build_display_table(VISITS, pooled).rows[-1]] == [
        "(all)",
        "100",
        "2 of 2",
        "yes",
    ]
    filtered = replace(pooled.parts[0], plan=replace(pooled.parts[0].plan, where="died"))
    with pytest.raises(DecodeError):
        build_display_table(VISITS, replace(pooled, parts=(filtered,)))


def build_rounded_bins(ages, ends, cause="rounded"):
    """The runs that a site gives: its counts from below are rounded down to a multiple of 5."""
    bins = [bisect_right((20, 40, 41, 60), age) for age in ages]
    below = [0, *(sum(bin_index <= last for bin_index in bins) // 5 * 5 for last in ends), len(ages)]
    counts = [[upper - lower] * 2 for lower, upper in pairwise(below)]
    counts[0][1] += 4
    counts[-1][0] = max(0, counts[-1][0] - 4)
    runs = (Count(str(low), str(high), cause if low < high else "") for low, high in counts)
    return Bins(tuple(zip((*ends, 4), runs, strict=True)))


def test_histogram_count_ranges_contain_true_counts():
    rng = random.Random(2)
    question = compile_ward_query("histogram(age) n")
    for _ in range(15):
        sites = [rng.choices((5, 20, 40, 41, 60), k=rng.randint(30, 90)) for _ in range(2)]
        ends = [sorted(rng.sample(range(4), rng.randint(3, 4))) for _ in sites]
        responses = build_site_responses(
            question, *({"x": [build_rounded_bins(*pair)]} for pair in zip(sites, ends, strict=True))
        )
        rows = build_result_table(question, responses, by_site=True).table.to_pylist()
        assert len(rows) == 3 * (len({*ends[0]} & {*ends[1]}) + 1)
        for row, ages in zip(rows, cycle([sites[0] + sites[1], *sites]), strict=False):
            assert (
                row["n_low"]
                <= sum(row["age_from"] <= age < row["age_below"] for age in ages)
                <= row["n_high"]
            )
    assert compute_result("histogram(age)", {"x": [BINS]}, {}).texts[0] == (
        "x",
        "-inf",
        "40",
        "at least 5",
        "1 of 2",
        "no",
    )


@pytest.mark.parametrize("cause", ["rounded", "threshold"])
def test_rounded_bins_are_shown_as_ranges_without_extra_note(cause):
    site = {"x": [build_rounded_bins([5] * 7 + [40] * 30 + [60] * 7, (1, 2), cause)]}
    table = build_display_table(
        VISITS, pool_responses(VISITS, build_site_responses(compile_ward_query("median(age)"), site))
    )
    assert [cell.text for cell in table.rows[0][1:]] == [
        "40",
        "below 40: 5 to 9; from 40 to below 41: 26 to 34; from 41: 5 to 9",
        "1 of 1",
        "yes",
    ]
    result = compute_result("median(age)", site, rest="ORDER BY 2")
    assert (result.texts[0][-1], len(result.notes)) == ("yes", 2)


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize(
    ("having", "rows", "is_open"),
    [
        ("n >= 30", 1, False),
        ("n > 34", 0, False),
        ("n > 33", 1, True),
        ("NOT n < 35", 0, False),
        ("n = 35", 0, False),
        ("n <> 31", 1, True),
        ("n NOT BETWEEN 30 AND 34", 0, False),
        ("n > 31 AND ward = 'y'", 0, False),
        ("n > 31 OR ward = 'x'", 1, False),
        ("n * -1 > -32", 1, True),
    ],
)
def test_having_keeps_row_when_range_is_inconclusive(having, rows, is_open):
    result = compute_result("count(DISTINCT patient) n", {"x": [30]}, {}, rest=f"HAVING {having}")
    assert (len(result.texts), "HAVING" in " ".join(result.notes)) == (rows, is_open)


def test_pooled_result_ignores_site_order_and_decimal_context():
    responses = build_site_responses(
        compile_ward_query("var_samp(bmi)"),
        {"x": [Sum("5e9", "5"), Sum("4.0", "5")]},
        {"x": [Sum("6000000006", "6"), Sum("5", "6")]},
    )
    with decimal.localcontext(prec=2):
        pooled = pool_responses(VISITS, dict(reversed(responses.items())))
    assert pooled == pool_responses(VISITS, responses)
    assert msgspec.json.encode(pooled.rows) == (
        b'[[["x"],[{"type":"sum","sites":[0,1],"causes":[],"exact":true,"total":"11000000006","values":"11"},'
        b'{"type":"sum","sites":[0,1],"causes":[],"exact":true,"total":"11.'
        + b"72" * 23
        + b'73","values":"11"}]]]'
    )


def test_quantile_bounds_contain_true_value_for_any_bin_merging():
    rng = random.Random(1)
    question = compile_ward_query("median(age)")
    for _ in range(300):
        sites = []
        ages = []
        for _ in range(2):
            ages += (site_ages := rng.choices((5, 20, 39, 40, 40, 41, 59, 60), k=rng.randint(1, 9)))
            ends = [-1, *sorted(rng.sample(range(4), rng.randint(2, 4))), 4]
            counts = {
                last: sum(before < bisect_right((20, 40, 41, 60), age) <= last for age in site_ages)
                for before, last in pairwise(ends)
            }
            runs = (
                (last, Count(str(max(0, n - rng.choice((0, 0, 2)))), str(n + rng.choice((0, 0, 2)))))
                for last, n in counts.items()
            )
            sites.append({"x": [Bins(tuple(runs))]})
        share = Fraction(rng.randint(1, 9), 10)
        low, high = compute_quantile_bounds(
            VISITS.find_column("age"),
            pool_responses(VISITS, build_site_responses(question, *sites)).rows[0].cells[0],
            share,
        )
        position = share * (len(ages) - 1)
        assert (
            (low or 0)
            <= sorted(ages)[math.floor(position)]
            <= sorted(ages)[math.ceil(position)]
            <= (high or 99)
        )


ITEMS = "count(*), stddev(days), round(median(age)), quantile_disc(age, 0.9)"
BINS = Bins(((1, Count("5", "5")), (2, Count("9", "9")), (4, Count("6", "6"))))
SITE = {"x\x1b": [Count("20", "23", "earlier"), Sum("50", "20"), Sum("76", "20"), BINS]}


def test_officer_view_shows_entire_site_response():
    table = build_display_table(
        VISITS, pool_responses(VISITS, build_site_responses(compile_ward_query(ITEMS), SITE))
    )
    assert dict(zip(table.headings, (cell.text for cell in table.rows[0]), strict=True)) == {
        "ward": "x_x001B_",
        "rows": "20 to 23",
        "sum of days": "50",
        "values in sum of days": "20",
        "mean of days": "2.5",
        "variance of days": "4",
        "stddev of days": "2",
        "median of age": "40",
        "bins of age": "below 40: 5; from 40 to below 41: 9; from 41: 6",
        "sites": "1 of 1",
        "exact": "no",
    }
    assert (table.rows[0][1].low, table.rows[0][1].high) == (20, 23)
    assert compute_result(ITEMS, SITE).texts[0][1:5] == ("20 to 23", "2", "40", "at least 41")


@pytest.mark.parametrize(
    ("original", "replacement"),
    [
        (b'"23"', b'"19"'),
        (b'"76"', b'"-1"'),
        (b'"50"', b'"0.5"'),
        (b'"50"', b'"1e99"'),
        (b'"values":"20"', b'"values":"21"'),
        (b"[4,", b"[5,"),
        (b"[2,", b"[1,"),
        (b'[["x', b'[[null,"x'),
        (b'"text"', b'"date"'),
        (b'"rows"}', b'"bins"}'),
        (b'"least', b'"no_others":true,"least'),
        (b'"where":""', b'"where":"x"'),
        (b'"x', b'"\xff'),
    ],
)
def test_inconsistent_site_response_is_rejected(original, replacement):
    valid_response = build_site_responses(compile_ward_query(ITEMS), SITE)["a"]
    data = msgspec.json.encode(valid_response)
    assert decode_site_response(data) == valid_response
    with pytest.raises(DecodeError):
        pool_responses(
            VISITS, {"a": valid_response, "b": decode_site_response(data.replace(original, replacement, 1))}
        )


def test_result_files_have_unique_headers_and_escape_formulas(tmp_path):
    result = compute_result(
        "count(*) n, sum(days) n_low, avg(days) AS Sites", {'=1;@"\0': [5, Sum("-5", "5")]}
    )
    write_result(result, tmp_path / "r.csv")
    write_result(result, tmp_path / "r.parquet")
    assert (tmp_path / "r.csv").read_text().splitlines() == [
        '"ward","n","n_low","n_high","n_sites","n_low_1","n_low_1_sites","Sites_1","Sites_1_sites","sites","exact"',
        '"\'=1;\'@""\0",5,5,5,"1 of 1",-5,"1 of 1",-1.0,"1 of 1",1,true',
    ]
    assert pq.ParquetFile(tmp_path / "r.parquet").read() == result.table
    (tmp_path / "folder.csv").mkdir()
    for name in ("r.xlsx", "absent/r.csv", "folder.csv"):
        with pytest.raises(ConfigError):
            write_result(result, tmp_path / name)
    assert len(list(tmp_path.iterdir())) == 3


@pytest.mark.slow
def test_compiles_without_duckdb_and_builds_result_without_pandas():
    program = f"""
import sys; sys.path[:0] = {sys.path!r}
from pooled_query_samples import build_site_responses, compile_visits_query
question = compile_visits_query("SELECT date, count(*) FROM visits GROUP BY 1")
assert not {{"duckdb", "pyarrow"}} & sys.modules.keys()
from comity.steps.pooling.result_table import build_result_table
build_result_table(question, build_site_responses(question, {{"2024-01-01": [5]}}))
assert "pandas" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True)
