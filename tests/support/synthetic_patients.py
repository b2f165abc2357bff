"""Generates synthetic patient tables and random SQL queries on them, for tests of pooled queries.

The tables have twenty data columns, and include missing values and small groups.
"""

from __future__ import annotations

import random
from typing import Any, NamedTuple

import numpy as np

from comity.protocol.pooling.terms import Column, TableTerms
from comity.steps.tables.pandas_types import pa


class CategoryDistribution(NamedTuple):
    """The distribution of a categorical column: the fraction of rows with each value, and the fraction missing."""

    shares: tuple[float, ...]
    missing: float


class NormalDistribution(NamedTuple):
    """The distribution of a numeric column: its mean, its standard deviation, and the fraction of missing values."""

    mean: float
    deviation: float
    missing: float


CATEGORIES = {
    "sex": CategoryDistribution((0.52, 0.48, 0), 0),
    "smoker": CategoryDistribution((0.5, 0.3, 0.2), 0.08),
    "origin": CategoryDistribution((0.7, 0.15, 0.1, 0.04, 0.01), 0.02),
    "stage": CategoryDistribution((0.35, 0.35, 0.22, 0.08), 0.01),
    "ward": CategoryDistribution((0.4, 0.25, 0.15, 0.1, 0.06, 0.03, 0.01), 0),
    "arm": CategoryDistribution((0.5, 0.5), 0),
    "diabetes": CategoryDistribution((0.8, 0.2), 0.005),
    "hypertension": CategoryDistribution((0.6, 0.4), 0),
    "stroke": CategoryDistribution((0.97, 0.03), 0),
    "died": CategoryDistribution((0.9, 0.1), 0),
}
SEX_WITH_SMALL_GROUPS = CategoryDistribution((0.52, 0.478, 0.002), 0.001)
"""A distribution in which a few patients have a third or an unknown sex."""
NUMBERS = {
    "age": NormalDistribution(58, 14, 0),
    "days": NormalDistribution(12, 3, 0),
    "height": NormalDistribution(170, 10, 0.02),
    "weight": NormalDistribution(78, 14, 0.01),
    "bmi": NormalDistribution(27, 4, 0.03),
    "pulse": NormalDistribution(74, 11, 0.003),
    "systolic": NormalDistribution(135, 18, 0.005),
    "cholesterol": NormalDistribution(205, 40, 0.15),
    "creatinine": NormalDistribution(85, 20, 0.05),
    "hba1c": NormalDistribution(42, 8, 0.3),
}
"""The numeric columns. Only `age` can also be used as a key, for grouping and filtering."""
PATIENTS = TableTerms(
    name="t",
    person="patient_id",
    least_group=5,
    questions_per_day=500,
    columns=(
        *(
            Column(name, "text", key=True, values=tuple("abcdefg"[: len(category.shares)]))
            for name, category in CATEGORIES.items()
        ),
        *(
            Column(
                name,
                "integer",
                key=name == "age",
                measure=True,
                edges=tuple(
                    map(
                        str,
                        range(int(mean - 2 * deviation), int(mean + 2 * deviation), 1 + int(deviation) // 6),
                    )
                ),
            )
            for name, (mean, deviation, _) in NUMBERS.items()
        ),
    ),
)


def generate_patients(seed: int, patients: int, sex: CategoryDistribution = CATEGORIES["sex"]) -> Any:
    """Generate a table with one row for each synthetic patient."""
    rng = np.random.default_rng(seed)
    columns: dict[str, Any] = {"patient_id": np.arange(patients)}
    for name, (shares, missing) in (CATEGORIES | {"sex": sex}).items():
        values = rng.choice(list("abcdefg"[: len(shares)]), patients, p=shares)
        columns[name] = pa.array(values, mask=rng.random(patients) < missing)
    for name, (mean, deviation, missing) in NUMBERS.items():
        values = rng.normal(mean, deviation, patients).round().astype(int)
        columns[name] = pa.array(values, mask=rng.random(patients) < missing)
    return pa.table(columns)


def generate_random_query(rng: random.Random) -> str:
    """Generate SQL that selects a count and up to two means, with up to two grouping columns and two filters."""
    groups = rng.sample([*CATEGORIES, "age // 10 * 10"], rng.choice([0, 1, 1, 2]))
    filters = [
        f"age >= {rng.choice([18, 40, 50, 65])}",
        f"{rng.choice(list(CATEGORIES))} = '{rng.choice('ab')}'",
        f"{rng.choice(list(CATEGORIES))} <> '{rng.choice('ab')}'",
    ]
    where = " AND ".join(rng.sample(filters, rng.choice([0, 0, 1, 1, 2])))
    count = rng.choice(["count(*)", "count(DISTINCT patient_id)"])
    means = (f"avg({name})" for name in rng.sample(list(NUMBERS), rng.randint(0, 2)))
    clauses = f"{where and 'WHERE'} {where} {'GROUP BY ALL' if groups else ''}"
    return f"SELECT {', '.join([*groups, count, *means])} FROM t {clauses}"
