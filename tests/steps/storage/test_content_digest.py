"""Tests the logical content digest, which tolerates changes to types and row order but not to cell values."""

import datetime as dt
import pickle
import random
from decimal import Decimal
from typing import Any

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

from comity.steps.storage.content_digest import compute_content_digest
from comity.steps.tables.formats import UnhashableError

SAME: list[list[Any]] = [
    [pa.array([3, None]), pa.array([3.0, None]), pa.array([3.0, float("nan")]), [Decimal("3.00"), None]],
    [pa.array([True, False]), pa.array([1, 0], pa.int8()), pa.array([1.0, -0.0])],
    [pa.array([0.1, 2.5]), [Decimal("0.10"), Decimal("2.5")]],
    [pa.array([2**60 + 1, 1]), [Decimal(2**60 + 1), Decimal(1)]],
    [pa.array(["a", "b"]), pa.array(["a", "b"]).dictionary_encode(), pa.array(["a", "b"], pa.large_string())],
    [
        pa.array([dt.date(1969, 12, 31)] * 2),
        pa.array([-86_400] * 2, pa.timestamp("s")),
    ],
    [pa.nulls(2), pa.nulls(2, pa.string()), pa.nulls(2, pa.timestamp("ns"))],
    [pa.array([[1, 2], None]), pa.array([[1.0, 2.0], None])],
]


def compute_digest(value: Any) -> str:
    return compute_content_digest(value).digest


def test_equal_values_have_same_digest_across_types() -> None:
    digests = [
        {compute_digest(pa.table({"n": column})) for column in representations} for representations in SAME
    ]
    assert [len(digest_set) for digest_set in digests] == [1] * len(SAME)
    assert len(set().union(*digests)) == len(SAME)


def test_digest_ignores_row_and_column_order_but_detects_changed_cell() -> None:
    rng = random.Random(7)
    types = pa.schema({"n": pa.int64(), "s": pa.string(), "d": pa.decimal128(30, 2)})
    for rows in (1, 2, 30):
        table = pa.table(
            {
                "n": [rng.choice([None, rng.randrange(5), 2**60 + rng.randrange(5)]) for _ in range(rows)],
                "s": [rng.choice([None, "", "a", "é"]) for _ in range(rows)],
                "d": [
                    rng.choice([None, Decimal("1.5"), Decimal("12345678901234567.25")]) for _ in range(rows)
                ],
            },
            schema=types,
        )
        digest = compute_digest(table)
        order = rng.sample(range(rows), rows)
        shuffled_table = table.take(order).select(rng.sample(table.column_names, 3))
        assert digest == compute_digest(shuffled_table) == compute_digest(pl.from_arrow(shuffled_table))
        for name, other in (("n", 2**60 + 9), ("s", "b"), ("d", Decimal("12345678901234567.26"))):
            cells = table.column(name).to_pylist()
            cells[rng.randrange(rows)] = other
            position = table.column_names.index(name)
            changed = table.set_column(position, name, pa.array(cells, table.schema.field(name).type))
            assert compute_digest(changed) != digest
        assert compute_digest(table.rename_columns(["s", "n", "d"])) != digest


class Model:
    """A value as projects pickle it."""

    def __init__(self, weight: float) -> None:
        self.names = {"b", "a", "c"}
        self.weights = np.array([weight, 1.0])
        self.trained = dt.date(2026, 1, 1)


def test_non_table_values_are_hashed_by_structure() -> None:
    model = Model(2.0)
    assert (
        compute_digest(model)
        == compute_digest(pickle.loads(pickle.dumps(model)))  # noqa: S301
        != compute_digest(Model(3.0))
    )
    assert compute_digest({"a": 1, "b": [1.5, None]}) == compute_digest({"b": (1.5, None), "a": 1.0})
    distinct_values = [
        {"a": [1, 2]},
        {"a": [[1], 2]},
        {"a": [1], "b": [2]},
        [1, 2],
        ["1", "2"],
        "12",
        b"12",
        {1, 2},
        12,
    ]
    assert len({compute_digest(value) for value in distinct_values}) == len(distinct_values)
    frame = pd.DataFrame({"n": [1, 2]})
    assert compute_digest({"x": frame}) != compute_digest({"x": frame + 1})
    recursive_list: list[Any] = []
    recursive_list.append(recursive_list)
    for unsupported_value in (recursive_list, (item for item in recursive_list)):
        with pytest.raises(UnhashableError):
            compute_content_digest(unsupported_value)
