"""Tests what fraction of counts and means stay exact across three sites, given at least 20 people per site.

Run with `-s` to print the fractions and the statistics that are not exact.
"""

from __future__ import annotations

import random
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import duckdb
import pytest

from comity.protocol.pooling.aggregates import Count, SiteResponse, Sum
from pooling_sites import open_site
from synthetic_patients import (
    CATEGORIES,
    PATIENTS,
    SEX_WITH_SMALL_GROUPS,
    CategoryDistribution,
    generate_patients,
    generate_random_query,
)

pytestmark = pytest.mark.slow

LARGE = 20
SITES = 3
EXTRA_SEED = pytest.mark.thorough("test_exact_shares.py has another seed with 300 patients")
SEEDS = [0, *(pytest.param(seed, marks=EXTRA_SEED) for seed in range(1, 5))]
SIZES = [300, pytest.param(3_000, marks=EXTRA_SEED)]
TABLE_ONE = "DESCRIBE SELECT * FROM t GROUP BY sex"


def iter_large_aggregates(database: Any, response: SiteResponse) -> Iterator[tuple[Any, str]]:
    """Each count and sum with enough persons, and the cause if it is not exact."""
    plan = response.plan
    cells = {row.group: row.cells for row in response.rows}
    groups = [f"CAST({group.sql} AS VARCHAR)" for group in plan.groups]
    counts = ", ".join(f"count({aggregate.column or '*'})" for aggregate in plan.figures)
    query = f"SELECT {', '.join([*groups, f'[{counts}]'])} FROM t WHERE {plan.where or True} GROUP BY ALL"
    for *group, persons in database.execute(query).fetchall():
        for index, aggregate in enumerate(plan.figures):
            if aggregate.kind in ("squares", "bins") or persons[index] < LARGE:
                continue
            cell = cells[tuple(group)][index]
            is_exact = isinstance(cell, Sum) or (isinstance(cell, Count) and cell.low == cell.high)
            cause = "" if is_exact else getattr(cell, "cause", "") or "unknown"
            yield (aggregate, plan.where, plan.groups, tuple(group)), cause


def collect_outcomes(
    folder: Path,
    seed: int,
    patients: int,
    questions: Sequence[str],
    sex: CategoryDistribution = CATEGORIES["sex"],
) -> dict[Any, str]:
    """Each figure that is large at all sites, and a cause if some site does not give it exactly."""
    causes = defaultdict[Any, dict[int, str]](dict)
    for site_index in range(SITES):
        table = generate_patients(SITES * seed + site_index, patients, sex)
        with open_site(folder / str(site_index)) as site, duckdb.connect(config={"threads": 1}) as database:
            site.offer(table, PATIENTS)
            database.register("t", table)
            for query_index, sql in enumerate(questions):
                response = site.respond_to_query(sql)
                for part in (response, *map(response.get_part_response, range(len(response.parts)))):
                    for aggregate, cause in iter_large_aggregates(database, part):
                        causes[*aggregate, query_index][site_index] = cause
    return {
        aggregate: max(site_causes.values())
        for aggregate, site_causes in causes.items()
        if len(site_causes) == SITES
    }


def compute_exact_share(causes: dict[Any, str]) -> float:
    """Also prints the share, and the lost figures by their kind and cause."""
    kinds = Counter(aggregate.kind for aggregate, *_ in causes)
    lost = Counter(f"{aggregate.kind} ({cause})" for (aggregate, *_), cause in causes.items() if cause)
    share = 1 - lost.total() / len(causes)
    print(f"\n{share:.1%} of {dict(kinds)} are exact. Lost: {dict(lost)}")  # noqa: T201
    return share


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("patients", [300, 3_000])
def test_table_one_with_twenty_columns_is_mostly_exact(tmp_path: Path, patients: int, seed: int) -> None:
    causes = collect_outcomes(tmp_path, seed, patients, [TABLE_ONE])
    assert len(causes) > 80
    assert compute_exact_share(causes) >= 0.9


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("patients", SIZES)
def test_table_one_with_small_group_loses_at_most_one_other_group(
    tmp_path: Path, patients: int, seed: int
) -> None:
    """All patients less the women and the men would be a few patients."""
    causes = collect_outcomes(tmp_path, seed, patients, [TABLE_ONE], SEX_WITH_SMALL_GROUPS)
    assert (
        len(
            {
                group
                for (aggregate, _, _, group, _), cause in causes.items()
                if cause
                if aggregate.kind == "sum"
            }
        )
        <= 1
    )
    assert compute_exact_share(causes) >= 0.6


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("patients", SIZES)
def test_random_queries_return_some_exact_statistics(tmp_path: Path, patients: int, seed: int) -> None:
    """The share has no goal."""
    rng = random.Random(seed)
    assert (
        compute_exact_share(
            collect_outcomes(tmp_path, seed, patients, [generate_random_query(rng) for _ in range(100)])
        )
        > 0
    )
