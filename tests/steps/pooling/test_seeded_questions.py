"""Generated questions against DuckDB, a curious analyst against an oracle of sets, and thirty ordinary questions."""

from __future__ import annotations

import contextlib
import random
import statistics
from collections import Counter
from collections.abc import Iterator
from datetime import date
from decimal import Decimal
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import duckdb
import numpy as np
import pytest
from msgspec.structs import replace

from comity.protocol.pooling.figures import Answer, Bins, Count, Sum
from comity.protocol.pooling.merging import pool_answers, quotient
from comity.steps.tables.pandas_types import pa, pc
from pooling_sites import VISITS, made_up_visits, open_site

pytestmark = pytest.mark.slow

LEAST = 5
FURTHER = pytest.mark.thorough("test_seeded_questions.py has another seed")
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
    groups, where = (
        chance.sample(GROUPS, chance.randint(0, 2)),
        " AND ".join(chance.sample(filters, chance.randint(0, 2))),
    )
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
def test_pooled_figures_equal_those_of_duckdb(tmp_path: Path, seed: int) -> None:
    chance, numbers = random.Random(seed), np.random.default_rng(seed)
    table = made_up_visits(seed, 500, 900)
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
            pooled = pool_answers(VISITS, {site.path.name: site.answer(sql) for site in sites})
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
        assert sum(int(span.low) for span in cell.spans) == len(values)
        for edge in range(59):
            below = sum(value <= edge for value in values)
            assert sum(int(span.low) for span in cell.spans if span.last <= edge) <= below
            assert sum(int(span.low) for span in cell.spans if span.first <= edge) >= below
    elif values:
        assert int(cell.values) == len(values)
        # DuckDB's own variance loses digits at a mean of 1e9, unless the values are shifted.
        query = "SELECT sum(v), var_pop(v - $2) FROM unnest($1) AS t(v)"
        total, variance = database.execute(query, [values, values[0]]).fetchone()
        if figure.kind == "squares":
            assert quotient(cell) == pytest.approx(variance, rel=1e-9)
            assert quotient(cell) == pytest.approx(float(statistics.pvariance(values)), rel=1e-12)
        elif figure.column == "bmi":
            assert float(cell.total) == pytest.approx(total, rel=1e-12)
        else:
            assert Decimal(cell.total) == total


class Shown(NamedTuple):
    """The exact cells of one figure. Each is a set of items that begin with their person."""

    family: str
    cells: list[frozenset[tuple[Any, ...]]]


def shown_in(answer: Answer, rows: dict[Any, Any], person: str) -> Iterator[Shown]:
    for place, figure in enumerate(answer.plan.figures):
        family = {"persons": "persons", "sum": f"sum {figure.column}"}.get(figure.kind, figure.column)
        shown = Shown("" if family == "smoker" else family, [])
        for group in answer.rows:
            assert len({row[person] for row in rows[group.group]}) >= LEAST
            cell = group.cells[place]
            behind = [row for row in rows[group.group] if row[figure.column or person] is not None]
            names = {"persons": [person], "sum": [person, "row", figure.column]}.get(
                figure.kind, [person, "row"]
            )
            items = frozenset(tuple(row[name] for name in names) for row in behind)
            if isinstance(cell, Count):
                assert int(cell.low) <= len(items) <= int(cell.high or len(items))
            if isinstance(cell, Bins):
                for first, (last, count) in zip([-1, *dict(cell.runs)], cell.runs, strict=False):
                    shown.cells.append(
                        frozenset(
                            (row[person], row["row"])
                            for row in behind
                            if first < min(row["days"], 59) <= last
                        )
                    )
                    assert count.low == str(len(shown.cells[-1]))
            elif isinstance(cell, Sum) or (isinstance(cell, Count) and cell.low == cell.high):
                shown.cells.append(items)
        yield shown


def leaks(one: Shown, other: Shown) -> Iterator[frozenset[Any]]:
    """The sets of too few persons that a figure, or a subtraction of figures, is about."""
    nothing = frozenset[Any]()
    derived = list(one.cells)
    for whole in one.cells:
        derived += [
            whole ^ part for part in other.cells if one.family != "persons" or len(whole) != len(part)
        ]
        parts = [part for part in other.cells if part <= whole]
        if sum(map(len, parts)) == len(nothing.union(*parts)):
            derived.append(whole.difference(*parts))
    if one.family != "persons":
        derived.append(nothing.union(*one.cells) ^ nothing.union(*other.cells))
    return (items for items in derived if 0 < len({item[0] for item in items}) < LEAST)


def analyst_finds(path: Path, seed: int, *, let_go: bool) -> list[str]:
    chance = random.Random(seed)
    person = "patient_id" if seed % 3 else "row"
    table = made_up_visits(seed, chance.choice([80, 170, 196]), 200).append_column("row", [np.arange(200)])
    waiting = chance.sample(table.to_pylist(), 200)
    rows = [waiting.pop() for _ in range(190)]
    figures = ["count(*)", "count(smoker)", "sum(days)", "sum(cost)", "count(cost)", "median(days)"]
    figures += ["count(DISTINCT patient_id)" if seed % 3 else "count(*) AS n"]
    seen, questions = list[tuple[str, Shown]](), list[Any]()
    with open_site(path) as site, duckdb.connect(config={"threads": 1}) as database:
        for turn in range(24):
            if turn % 6 == 0:
                rows = chance.sample(rows, len(rows) - chance.randint(0, 1)) + [
                    waiting.pop() for _ in range(chance.randint(0, 2))
                ]
                rows[0]["days"] += 1
                version = pa.Table.from_pylist(rows, table.schema)
                database.register("visits", version)
                site.offer(version.drop_columns("row"), VISITS if seed % 3 else replace(VISITS, person=None))
            questions.append(chance.choice(questions) if turn % 4 == 3 else generated(chance, figures))
            sql, groups, where = questions[-1]
            behind = by_group(database, groups, where, "list(visits)")
            seen += [
                (f"{turn}: {sql}", shown)
                for shown in shown_in(site.answer(sql, let_go=let_go), behind, person)
            ]
    return [
        f"{one.family}: {first} / {second}: {set(items)}"
        for (first, one), (second, other) in product(seen, seen)
        if one.family == other.family
        for items in leaks(one, other)
    ]


@pytest.mark.parametrize("seed", [0, 1, pytest.param(2, marks=FURTHER)])
def test_no_two_answers_give_a_figure_of_few_persons(tmp_path: Path, seed: int) -> None:
    assert analyst_finds(tmp_path / "memory", seed, let_go=False) == []


def test_the_oracle_finds_leaks_if_answers_are_not_compared(tmp_path: Path) -> None:
    assert analyst_finds(tmp_path / "memory", 1, let_go=True)


def ordinary_fates(folder: Path, seed: int) -> list[tuple[int, str]]:
    """The question and the worst fate at any site of each figure that has 20 persons at all three sites."""
    questions = (
        Path(__file__).with_name("ordinary_questions.sql").read_text(encoding="utf-8").splitlines()[1:]
    )
    assert len(questions) == 30
    fates: dict[Any, list[str]] = {}
    for patients in (9_000, 6_500, 4_500):
        table = made_up_visits(seed + patients, patients, patients * 3 // 2)
        versions = {0: table.filter(pc.less(table["admitted"], date(2025, 1, 1))), 15: table}
        with open_site(folder / str(patients)) as site, duckdb.connect(config={"threads": 1}) as database:
            for turn, sql in enumerate(questions):
                if turn in versions:
                    site.offer(versions[turn])
                    database.register("visits", versions[turn])
                answer = site.answer(sql)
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
    return [(figure[0], max(at_sites)) for figure, at_sites in fates.items() if len(at_sites) == 3]


def test_thirty_ordinary_questions_are_mostly_exact(tmp_path: Path) -> None:
    fates = Counter(fate for _, fate in ordinary_fates(tmp_path, 0))
    assert fates["exact"] >= 0.9 * fates.total() > 400, fates
    assert fates["withheld"] <= 0.03 * fates.total(), fates
