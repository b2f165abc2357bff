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

FURTHER = pytest.mark.thorough("test_generated_queries.py has another seed")
GROUPS = ["ward", "sex", "smoker", "died", "year(admitted)", "CASE WHEN age < 50 THEN 'a' ELSE 'b' END"]


def generated(chance: random.Random, figures: list[str]) -> tuple[str, list[str], str]:
    """A question, its groups and its filter. Most filters leave out only a few rows."""
    filters = [
        f"age < {chance.randint(80, 100)}",
        f"age BETWEEN {chance.randint(15, 30)} AND 110",
        f"diagnosis <> 'D{chance.randint(10, 40)}'",
        f"admitted >= DATE '2020-01-{chance.randint(10, 31)}'",
        "ward IN ('W01', 'W02')",
        "smoker IS NOT NULL",
    ]
    groups = chance.sample(GROUPS, chance.randint(0, 2))
    where = " AND ".join(chance.sample(filters, chance.randint(0, 2)))
    where = where and f"WHERE {where}"
    items = ", ".join([*groups, *chance.sample(figures, chance.randint(1, 3))])
    return f"SELECT {items} FROM visits {where} {'GROUP BY ALL' if groups else ''}", groups, where


def by_group(database: Any, groups: list[str], where: str, aggregate: str) -> dict[Any, Any]:
    items = ", ".join([*(f"CAST({group} AS VARCHAR)" for group in groups), aggregate])
    return {
        row[:-1]: row[-1]
        for row in database.execute(f"SELECT {items} FROM visits {where} GROUP BY ALL").fetchall()
    }


@pytest.mark.parametrize("seed", [pytest.param(0, marks=FURTHER), 1])
def test_pooled_statistics_match_duckdb(tmp_path: Path, seed: int) -> None:
    chance = random.Random(seed)
    numbers = np.random.default_rng(seed)
    table = generate_visits(seed, 500, 900)
    places = numbers.choice(seed % 3 + 2, 900, p=numbers.dirichlet([2] * (seed % 3 + 2)))
    table = (
        table.drop_columns("bmi")
        .append_column("bmi", [numbers.normal(1e9, 1, 900)])
        .append_column("site", [places])
    )
    figures = [
        "count(*)",
        "count(DISTINCT patient_id)",
        "count(cost)",
        "sum(cost)",
        "avg(age)",
        "median(days)",
    ]
    figures += ["var_samp(bmi)", "stddev(cost)", "var_pop(days)"]
    checked = Counter[str]()
    with contextlib.ExitStack() as stack:
        database = stack.enter_context(duckdb.connect(config={"threads": 1}))
        database.from_arrow(table).project("* REPLACE (cost::DECIMAL(18,2) AS cost)").create("visits")
        sites = [stack.enter_context(open_site(tmp_path / str(place))) for place in range(places.max() + 1)]
        for place, site in enumerate(sites):
            site.offer(table.filter(places == place))
        for _ in range(12):
            sql, groups, where = generated(chance, figures)
            pooled = pool_responses(VISITS, {site.path.name: site.respond_to_query(sql) for site in sites})
            rows = by_group(database, groups, where, "list(visits)")
            for row in pooled.rows:
                for figure, cell in zip(pooled.plan.figures, row.cells, strict=True):
                    check_cell(database, figure, cell, rows[row.group])
                    checked[figure.kind] += bool(cell.sites)
    assert min(checked["sum"], checked["squares"], checked["rows"] + checked["persons"]) > 0


def check_cell(database: Any, figure: Any, cell: Any, rows: list[Any]) -> None:
    rows = [row for row in rows if row[figure.column or "site"] is not None]
    if figure.kind in ("rows", "values", "persons"):
        count = len({(row["site"], row["patient_id"]) for row in rows} if figure.kind == "persons" else rows)
        assert int(cell.low) <= count <= int(cell.high or count)
        assert not cell.exact or cell.low == cell.high
        return
    values = [row[figure.column] for row in rows if row["site"] in cell.sites]
    if figure.kind == "bins":
        check_bins(cell.spans, values)
    elif values:
        assert int(cell.values) == len(values)
        # DuckDB's own variance loses digits at a mean of 1e9, unless the values are shifted.
        query = "SELECT sum(v), var_pop(v - $2) FROM unnest($1) AS t(v)"
        total, variance = database.execute(query, [values, values[0]]).fetchone()
        if figure.kind == "squares":
            assert compute_mean_or_variance(cell) == pytest.approx(variance, rel=1e-9)
            assert compute_mean_or_variance(cell) == pytest.approx(
                float(statistics.pvariance(values)), rel=1e-12
            )
        elif figure.column == "bmi":
            assert float(cell.total) == pytest.approx(total, rel=1e-12)
        else:
            assert Decimal(cell.total) == total


def check_bins(spans: Any, days: list[int]) -> None:
    """The counts of bins are rounded. Only their sums from either end hold, within their ranges."""

    def holds(count: int, surely: list[Any], perhaps: list[Any]) -> bool:
        return (
            sum(int(span.low) for span in surely) <= count <= sum(int(span.high or count) for span in perhaps)
        )

    assert holds(len(days), spans, spans)
    for edge in range(59):
        below = sum(value <= edge for value in days)
        assert holds(
            below,
            [span for span in spans if span.last <= edge],
            [span for span in spans if span.first <= edge],
        )
        assert holds(
            len(days) - below,
            [span for span in spans if span.first > edge],
            [span for span in spans if span.last > edge],
        )


def ordinary_fates(folder: Path, sites: tuple[int, ...]) -> list[tuple[int, str]]:
    """The question and the worst fate at any site of each figure that has 20 persons at all sites."""
    questions = (
        Path(__file__).with_name("ordinary_questions.sql").read_text(encoding="utf-8").splitlines()[1:]
    )
    assert len(questions) == 30
    fates: dict[Any, list[str]] = {}
    for patients in sites:
        table = generate_visits(patients, patients, patients * 3 // 2)
        versions = {0: table.filter(pc.less(table["admitted"], date(2025, 1, 1))), 15: table}
        with open_site(folder / str(patients)) as site, duckdb.connect(config={"threads": 1}) as database:
            for turn, sql in enumerate(questions):
                if turn in versions:
                    site.offer(versions[turn])
                    database.register("visits", versions[turn])
                answer = site.respond_to_query(sql)
                plan = answer.plan
                counts = (
                    f"count(DISTINCT patient_id) FILTER ({figure.column or 1} IS NOT NULL)"
                    for figure in plan.figures
                )
                persons = by_group(
                    database,
                    [group.sql for group in plan.groups],
                    f"WHERE {plan.where or True}",
                    f"[{', '.join(counts)}]",
                )
                for row, place in product(answer.rows, range(len(plan.figures))):
                    cell = row.cells[place]
                    fate = "range" if isinstance(cell, Count) else "withheld"
                    if persons[row.group][place] >= 20:
                        fates.setdefault((turn, row.group, place), []).append(
                            fate if getattr(cell, "cause", "") else "exact"
                        )
    return [(figure[0], max(at_sites)) for figure, at_sites in fates.items() if len(at_sites) == len(sites)]


@pytest.mark.parametrize("sites", [(9_000, 6_500, 4_500)])
def test_typical_queries_are_mostly_exact_until_rows_are_added(
    tmp_path: Path, sites: tuple[int, ...]
) -> None:
    """A few patients have no sex, and one month's rows arrive after the fifteenth question."""
    fates = ordinary_fates(tmp_path, sites)
    before, after = (Counter(fate for turn, fate in fates if turn // 15 == half) for half in (0, 1))
    assert before["exact"] >= 0.85 * before.total() > 150, before
    assert after["exact"] >= 0.3 * after.total() > 80, after
