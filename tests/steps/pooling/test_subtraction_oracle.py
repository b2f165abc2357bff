"""Tests that no weighted sum of a site's exact statistics isolates fewer than five people.

The site responds to 200 queries, and its table is updated several times. DuckDB provides the rows behind each
statistic, and `subtraction_oracle` exhaustively searches the weighted sums within each kind of statistic. The kinds
are:

- Counts of rows and of a key's values, whose entries are rows.
- Counts of distinct people, whose entries are people.
- For each measure, its sums, squares, and counts of values, whose entries are rows with their values.

The key `age` is also a measure, so its count of values belongs with its sums. The rule doesn't cover ranges or bin
counts. A person who has lost a row never gets a new one, because the site couldn't distinguish that from a correction.
"""

from __future__ import annotations

import random
from collections import defaultdict
from itertools import combinations
from pathlib import Path
from typing import Any

import duckdb
import numpy as np
import pytest

from comity.protocol.pooling.aggregates import Aggregate, Cell, Count, SiteResponse, Sum
from comity.steps.tables.pandas_types import pa
from pooling_sites import Site, generate_visits, open_site
from subtraction_oracle import Entry, Span

LEAST = 5
EXTRA_SEED = pytest.mark.thorough("test_subtraction_oracle.py has another seed")
MEASURES = ("days", "bmi", "cost")
GROUPS = [
    *("ward", "sex", "smoker", "died", "diagnosis", "year(admitted)", "quarter(admitted)", "age // 20 * 20"),
    *(f"CASE WHEN age < {age} THEN 'a' ELSE 'b' END" for age in (50, 52, 65)),
]
AGGREGATES = [
    *("count(*)", "count(DISTINCT patient_id)", "count(smoker)", "count(age)", "avg(age)", "median(days)"),
    *(f"{function}({measure})" for function in ("count", "sum", "stddev") for measure in MEASURES),
]


def generate_query(rng: random.Random) -> tuple[list[str], str, list[str]]:
    """The groups, the filter and the figures of a question. Most filters leave out only a few rows."""
    filters = [
        f"age < {rng.randint(70, 100)}",
        f"age >= {rng.randint(15, 45)}",
        f"diagnosis <> 'D{rng.randint(1, 20):02}'",
        f"ward <> 'W0{rng.randint(1, 8)}'",
        f"ward IN ('W01', 'W0{rng.randint(2, 8)}')",
        f"admitted >= DATE '2020-{rng.randint(1, 12):02}-15'",
        "smoker IS NOT NULL",
        "NOT died",
    ]
    where = " AND ".join(rng.sample(filters, rng.choice([0, 0, 1, 1, 2])))
    return (
        rng.sample(GROUPS, rng.choice([0, 1, 1, 2])),
        where,
        rng.sample(AGGREGATES, rng.randint(1, 4)),
    )


class Hospital:
    """A table that changes. Each row has a number, which the site is not told."""

    def __init__(self, seed: int, rng: random.Random) -> None:
        patients = rng.randint(70, 150)
        table = generate_visits(seed, patients, 2 * patients)
        self.rng = rng
        self.schema = table.schema
        self.all_rows: list[dict[str, Any]] = [
            {**row, "number": number} for number, row in enumerate(table.to_pylist())
        ]
        for row in rng.sample(self.all_rows, rng.randint(2, 6)):
            row["patient_id"] = None
        new_patients = set(rng.sample(range(patients), 10))
        self.waiting = [row for row in self.all_rows if row["patient_id"] in new_patients]
        self.waiting += rng.sample([row for row in self.all_rows if row not in self.waiting], 10)
        self.rows = [row for row in self.all_rows if row not in self.waiting]
        self.withdrawn = set[int]()

    def change(self) -> str:
        """Make one change, and return its name."""
        rng = self.rng
        kind = rng.choice(["value", "key", "withdrawal", "deletion", "new rows", "new rows"])
        row = rng.choice([row for row in self.rows if row["patient_id"] is not None])
        if kind in ("value", "key"):
            column = rng.choice(MEASURES if kind == "value" else ("ward", "smoker", "age"))
            row[column] = rng.choice([other[column] for other in self.rows if other[column] != row[column]])
        elif kind == "withdrawal":
            self.withdrawn ^= {rng.choice([row["patient_id"], row["patient_id"], *self.withdrawn])}
        elif kind == "deletion":
            self.rows.remove(row)
            self.waiting = [other for other in self.waiting if other["patient_id"] != row["patient_id"]]
        else:
            rng.shuffle(self.waiting)
            count = rng.choice([1, 2, 4, 12])
            self.rows, self.waiting = self.rows + self.waiting[:count], self.waiting[count:]
        rng.shuffle(self.rows)
        return kind

    def offer(self, site: Site, database: Any) -> None:
        retained_indexes = [
            index for index, row in enumerate(self.rows) if row["patient_id"] not in self.withdrawn
        ]
        site.offer(pa.Table.from_pylist(self.rows, self.schema), kept_positions=retained_indexes)
        numbered = self.schema.append(pa.field("number", pa.int64()))
        database.register(
            "visits", pa.Table.from_pylist([self.rows[index] for index in retained_indexes], numbered)
        )

    def group_rows(self, database: Any, groups: list[str], where: str) -> dict[Any, list[dict[str, Any]]]:
        items = ", ".join([*(f"CAST({group} AS VARCHAR)" for group in groups), "list(number)"])
        expected_groups = database.execute(
            f"SELECT {items} FROM visits WHERE {where or True} GROUP BY ALL"
        ).fetchall()
        return {
            tuple(group): [self.all_rows[number] for number in numbers or ()]
            for *group, numbers in expected_groups
        }


def get_summed_entries(aggregate: Aggregate, rows: list[dict[str, Any]]) -> tuple[str, frozenset[Entry]]:
    """The kind of a figure, and the entries that it adds up."""
    if aggregate.kind == "persons":
        return "persons", frozenset(Entry(row["patient_id"]) for row in rows) - {Entry(None)}
    rows = [row for row in rows if row[aggregate.column or "number"] is not None]
    if aggregate.column in (*MEASURES, "age"):
        return aggregate.column, frozenset(
            Entry(row["patient_id"], row["number"], row[aggregate.column]) for row in rows
        )
    return "rows", frozenset(Entry(row["patient_id"], row["number"]) for row in rows)


def is_exact(cell: Cell, count: int) -> bool:
    """Also asserts that a count, a range or a sum holds the true count."""
    if isinstance(cell, Count):
        assert int(cell.low) <= count <= int(cell.high or count)
        return cell.low == cell.high
    if isinstance(cell, Sum):
        assert int(cell.values) == count
    return isinstance(cell, Sum)


def list_exact_aggregates(
    response: SiteResponse, rows: dict[Any, list[dict[str, Any]]]
) -> list[tuple[str, frozenset[Entry]]]:
    exact = []
    for row in response.rows:
        for aggregate, cell in zip(response.plan.figures, row.cells, strict=True):
            kind, entries = get_summed_entries(aggregate, rows[row.group])
            if is_exact(cell, len(entries)):
                exact.append((kind, entries))
    return exact


def compute_spans(path: Path, seed: int, questions: int, *, let_go: bool = False) -> dict[str, Span]:
    """Ask a site, and return the span of its exact figures for each kind. A fifth of the questions are repeated."""
    rng = random.Random(seed)
    hospital = Hospital(seed, rng)
    past_queries = list[Any]()
    changes = set(rng.sample(range(1, questions), rng.choice([4, 8, 16])))
    aggregates = defaultdict[str, list[frozenset[Entry]]](list)
    with open_site(path) as site, duckdb.connect(config={"threads": 1}) as database:
        hospital.offer(site, database)
        for query_index in range(questions):
            if query_index in changes:
                hospital.change()
                hospital.offer(site, database)
            past_queries.append(rng.choice(past_queries) if query_index % 5 == 4 else generate_query(rng))
            groups, where, items = past_queries[-1]
            clauses = f"{where and 'WHERE'} {where} {'GROUP BY ALL' if groups else ''}"
            response = site.respond_to_query(
                f"SELECT {', '.join([*groups, *items])} FROM visits {clauses}", let_go=let_go
            )
            for kind, entries in list_exact_aggregates(
                response, hospital.group_rows(database, groups, where)
            ):
                aggregates[kind].append(entries)
    return {kind: Span(aggregates[kind]) for kind in ("rows", "persons", "age", *MEASURES)}


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*(pytest.param(seed, marks=EXTRA_SEED) for seed in range(8)), 8])
def test_no_weighted_sum_of_exact_statistics_isolates_few_people(tmp_path: Path, seed: int) -> None:
    spans = compute_spans(tmp_path / "memory", seed, 200)
    for kind, span in spans.items():
        assert next(span.find_leaks(LEAST), None) is None, kind
    assert sum(span.rank for span in spans.values()) >= 50, "too few figures were exact to show anything"


def test_person_count_does_not_make_changed_row_total_exact(tmp_path: Path) -> None:
    """A known patient gets one more row. The total of persons is unchanged, and the total of rows must stay a range."""
    table = generate_visits(0, 60, 121)
    with open_site(tmp_path / "memory") as site:
        site.offer(table.slice(0, 120))
        assert site.query_cells("count(*)") == ["120"]
        site.offer(table)
        site.query_cells("count(DISTINCT patient_id)", "sex = 'female'")
        assert site.query_cells("count(*)") != ["121"]


@pytest.mark.slow
def test_oracle_finds_leaks_when_differencing_check_is_overridden(tmp_path: Path) -> None:
    spans = compute_spans(tmp_path / "memory", 0, 100, let_go=True)
    assert next(spans["rows"].find_leaks(LEAST))


def test_oracle_finds_planted_leak_of_four_people() -> None:
    """Three large figures leave all rows of four persons over, and the rows without an id."""
    rng = random.Random(0)
    entries = [Entry(row // 2, row) for row in range(160)]
    planted_entries = frozenset([*entries[40:44], *entries[100:104], Entry(None, 160), Entry(None, 161)])
    others = [entry for entry in entries if entry not in planted_entries]
    aggregates = [frozenset(rng.sample(entries, 70)) for _ in range(50)]
    aggregates += [frozenset(others[:30]), frozenset(others[30:90])]
    assert not list(Span(aggregates).find_leaks(LEAST))
    span = Span([*aggregates, planted_entries.union(others[:90])])
    assert [weights.keys() for weights in span.find_leaks(LEAST)] == [planted_entries]
    assert not list(span.find_leaks(LEAST - 1))


def test_oracle_matches_brute_force_search() -> None:
    rng = random.Random(0)
    outcomes = set[bool]()
    entries = [Entry(None), *(Entry(row % 9, row) for row in range(14))]
    for _ in range(40):
        aggregates = [frozenset(rng.sample(entries, 8)) for _ in range(rng.randint(2, 7))]
        vectors = np.array([[entry in aggregate for entry in entries] for aggregate in aggregates], float)
        ranks = (
            np.linalg.matrix_rank(vectors[:, [entry.person not in (None, *persons) for entry in entries]])
            for persons in combinations(range(9), LEAST - 1)
        )
        has_leak = bool(min(ranks) < np.linalg.matrix_rank(vectors))
        assert any(Span(aggregates).find_leaks(LEAST)) == has_leak
        outcomes.add(has_leak)
    assert outcomes == {True, False}
