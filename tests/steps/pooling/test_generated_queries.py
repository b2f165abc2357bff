"""Tests randomly generated pooled queries against DuckDB, and the exactness of thirty typical queries."""

from __future__ import annotations

import contextlib
import random
import statistics
from collections import Counter
from datetime import date
from decimal import Decimal
from itertools import product
from pathlib import Path
from typing import Any

import duckdb
import numpy as np
import pytest

from comity.protocol.pooling.aggregates import Count
from comity.protocol.pooling.merging import compute_mean_or_variance, pool_responses
from comity.steps.tables.pandas_types import pc
from pooling_sites import VISITS, generate_visits, open_site

pytestmark = pytest.mark.slow

EXTRA_SEED = pytest.mark.thorough("test_generated_queries.py has another seed")
GROUPS = ["ward", "sex", "smoker", "died", "year(admitted)", "CASE WHEN age < 50 THEN 'a' ELSE 'b' END"]


def generate_query(rng: random.Random, aggregates: list[str]) -> tuple[str, list[str], str]:
    """A question, its groups and its filter. Most filters leave out only a few rows."""
    filters = [
        f"age < {rng.randint(80, 100)}",
        f"age BETWEEN {rng.randint(15, 30)} AND 110",
        f"diagnosis <> 'D{rng.randint(10, 40)}'",
        f"admitted >= DATE '2020-01-{rng.randint(10, 31)}'",
        "ward IN ('W01', 'W02')",
        "smoker IS NOT NULL",
    ]
    groups = rng.sample(GROUPS, rng.randint(0, 2))
    where = " AND ".join(rng.sample(filters, rng.randint(0, 2)))
    where = where and f"WHERE {where}"
    items = ", ".join([*groups, *rng.sample(aggregates, rng.randint(1, 3))])
    return f"SELECT {items} FROM visits {where} {'GROUP BY ALL' if groups else ''}", groups, where


def query_by_group(database: Any, groups: list[str], where: str, aggregate: str) -> dict[Any, Any]:
    items = ", ".join([*(f"CAST({group} AS VARCHAR)" for group in groups), aggregate])
    return {
        row[:-1]: row[-1]
        for row in database.execute(f"SELECT {items} FROM visits {where} GROUP BY ALL").fetchall()
    }


@pytest.mark.parametrize("seed", [pytest.param(0, marks=EXTRA_SEED), 1])
def test_pooled_statistics_match_duckdb(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    numbers = np.random.default_rng(seed)
    table = generate_visits(seed, 500, 900)
    site_indexes = numbers.choice(seed % 3 + 2, 900, p=numbers.dirichlet([2] * (seed % 3 + 2)))
    table = (
        table.drop_columns("bmi")
        .append_column("bmi", [numbers.normal(1e9, 1, 900)])
        .append_column("site", [site_indexes])
    )
    aggregates = [
        "count(*)",
        "count(DISTINCT patient_id)",
        "count(cost)",
        "sum(cost)",
        "avg(age)",
        "median(days)",
    ]
    aggregates += ["var_samp(bmi)", "stddev(cost)", "var_pop(days)"]
    checked = Counter[str]()
    with contextlib.ExitStack() as stack:
        database = stack.enter_context(duckdb.connect(config={"threads": 1}))
        database.from_arrow(table).project("* REPLACE (cost::DECIMAL(18,2) AS cost)").create("visits")
        sites = [
            stack.enter_context(open_site(tmp_path / str(site_index)))
            for site_index in range(site_indexes.max() + 1)
        ]
        for site_index, site in enumerate(sites):
            site.offer(table.filter(site_indexes == site_index))
        for _ in range(12):
            sql, groups, where = generate_query(rng, aggregates)
            pooled = pool_responses(VISITS, {site.path.name: site.respond_to_query(sql) for site in sites})
            rows = query_by_group(database, groups, where, "list(visits)")
            for row in pooled.rows:
                for aggregate, cell in zip(pooled.plan.figures, row.cells, strict=True):
                    check_cell(database, aggregate, cell, rows[row.group])
                    checked[aggregate.kind] += bool(cell.sites)
    assert min(checked["sum"], checked["squares"], checked["rows"] + checked["persons"]) > 0


def check_cell(database: Any, aggregate: Any, cell: Any, rows: list[Any]) -> None:
    rows = [row for row in rows if row[aggregate.column or "site"] is not None]
    if aggregate.kind in ("rows", "values", "persons"):
        count = len(
            {(row["site"], row["patient_id"]) for row in rows} if aggregate.kind == "persons" else rows
        )
        assert int(cell.low) <= count <= int(cell.high or count)
        assert not cell.exact or cell.low == cell.high
        return
    values = [row[aggregate.column] for row in rows if row["site"] in cell.sites]
    if aggregate.kind == "bins":
        check_bins(cell.spans, values)
    elif values:
        assert int(cell.values) == len(values)
        # DuckDB's own variance loses digits at a mean of 1e9, unless the values are shifted.
        query = "SELECT sum(v), var_pop(v - $2) FROM unnest($1) AS t(v)"
        total, variance = database.execute(query, [values, values[0]]).fetchone()
        if aggregate.kind == "squares":
            assert compute_mean_or_variance(cell) == pytest.approx(variance, rel=1e-9)
            assert compute_mean_or_variance(cell) == pytest.approx(
                float(statistics.pvariance(values)), rel=1e-12
            )
        elif aggregate.column == "bmi":
            assert float(cell.total) == pytest.approx(total, rel=1e-12)
        else:
            assert Decimal(cell.total) == total


def check_bins(spans: Any, days: list[int]) -> None:
    """The counts of bins are rounded. Only their sums from either end hold, within their ranges."""

    def is_within_bounds(count: int, certain_spans: list[Any], possible_spans: list[Any]) -> bool:
        return (
            sum(int(span.low) for span in certain_spans)
            <= count
            <= sum(int(span.high or count) for span in possible_spans)
        )

    assert is_within_bounds(len(days), spans, spans)
    for edge in range(59):
        below = sum(value <= edge for value in days)
        assert is_within_bounds(
            below,
            [span for span in spans if span.last <= edge],
            [span for span in spans if span.first <= edge],
        )
        assert is_within_bounds(
            len(days) - below,
            [span for span in spans if span.first > edge],
            [span for span in spans if span.last > edge],
        )


def collect_ordinary_outcomes(folder: Path, sites: tuple[int, ...]) -> list[tuple[int, str]]:
    """The question and the worst fate at any site of each figure that has 20 persons at all sites."""
    questions = (
        Path(__file__).with_name("ordinary_questions.sql").read_text(encoding="utf-8").splitlines()[1:]
    )
    assert len(questions) == 30
    outcomes: dict[Any, list[str]] = {}
    for patients in sites:
        table = generate_visits(patients, patients, patients * 3 // 2)
        versions = {0: table.filter(pc.less(table["admitted"], date(2025, 1, 1))), 15: table}
        with open_site(folder / str(patients)) as site, duckdb.connect(config={"threads": 1}) as database:
            for query_index, sql in enumerate(questions):
                if query_index in versions:
                    site.offer(versions[query_index])
                    database.register("visits", versions[query_index])
                response = site.respond_to_query(sql)
                plan = response.plan
                counts = (
                    f"count(DISTINCT patient_id) FILTER ({aggregate.column or 1} IS NOT NULL)"
                    for aggregate in plan.figures
                )
                persons = query_by_group(
                    database,
                    [group.sql for group in plan.groups],
                    f"WHERE {plan.where or True}",
                    f"[{', '.join(counts)}]",
                )
                for row, index in product(response.rows, range(len(plan.figures))):
                    cell = row.cells[index]
                    outcome = "range" if isinstance(cell, Count) else "withheld"
                    if persons[row.group][index] >= 20:
                        outcomes.setdefault((query_index, row.group, index), []).append(
                            outcome if getattr(cell, "cause", "") else "exact"
                        )
    return [
        (aggregate[0], max(site_outcomes))
        for aggregate, site_outcomes in outcomes.items()
        if len(site_outcomes) == len(sites)
    ]


@pytest.mark.parametrize("sites", [(9_000, 6_500, 4_500)])
def test_typical_queries_are_mostly_exact_until_rows_are_added(
    tmp_path: Path, sites: tuple[int, ...]
) -> None:
    """A few patients have no sex, and one month's rows arrive after the fifteenth question."""
    outcomes = collect_ordinary_outcomes(tmp_path, sites)
    before, after = (
        Counter(outcome for query_index, outcome in outcomes if query_index // 15 == half) for half in (0, 1)
    )
    assert before["exact"] >= 0.85 * before.total() > 150, before
    assert after["exact"] >= 0.3 * after.total() > 80, after
