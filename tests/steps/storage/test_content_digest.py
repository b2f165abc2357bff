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


def digest_of(value: Any) -> str:
    return compute_content_digest(value).digest


def test_equal_values_have_same_digest_across_types() -> None:
    digests = [{digest_of(pa.table({"n": each})) for each in forms} for forms in SAME]
    assert [len(each) for each in digests] == [1] * len(SAME)
    assert len(set().union(*digests)) == len(SAME)


def test_digest_ignores_row_and_column_order_but_detects_changed_cell() -> None:
    chance = random.Random(7)
    types = pa.schema({"n": pa.int64(), "s": pa.string(), "d": pa.decimal128(30, 2)})
    for rows in (1, 2, 30):
        table = pa.table(
            {
                "n": [
                    chance.choice([None, chance.randrange(5), 2**60 + chance.randrange(5)])
                    for _ in range(rows)
                ],
                "s": [chance.choice([None, "", "a", "é"]) for _ in range(rows)],
                "d": [
                    chance.choice([None, Decimal("1.5"), Decimal("12345678901234567.25")])
                    for _ in range(rows)
                ],
            },
            schema=types,
        )
        found = digest_of(table)
        order = chance.sample(range(rows), rows)
        shuffled = table.take(order).select(chance.sample(table.column_names, 3))
        assert found == digest_of(shuffled) == digest_of(pl.from_arrow(shuffled))
        for name, other in (("n", 2**60 + 9), ("s", "b"), ("d", Decimal("12345678901234567.26"))):
            cells = table.column(name).to_pylist()
            cells[chance.randrange(rows)] = other
            position = table.column_names.index(name)
            changed = table.set_column(position, name, pa.array(cells, table.schema.field(name).type))
            assert digest_of(changed) != found
        assert digest_of(table.rename_columns(["s", "n", "d"])) != found


class Model:
    """A value as projects pickle it."""

    def __init__(self, weight: float) -> None:
        self.names = {"b", "a", "c"}
        self.weights = np.array([weight, 1.0])
        self.trained = dt.date(2026, 1, 1)


def test_non_table_values_are_hashed_by_structure() -> None:
    model = Model(2.0)
    assert digest_of(model) == digest_of(pickle.loads(pickle.dumps(model))) != digest_of(Model(3.0))  # noqa: S301
    assert digest_of({"a": 1, "b": [1.5, None]}) == digest_of({"b": (1.5, None), "a": 1.0})
    several = [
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
    assert len({digest_of(each) for each in several}) == len(several)
    frame = pd.DataFrame({"n": [1, 2]})
    assert digest_of({"x": frame}) != digest_of({"x": frame + 1})
    endless: list[Any] = []
    endless.append(endless)
    for wrong in (endless, (each for each in endless)):
        with pytest.raises(UnhashableError):
            compute_content_digest(wrong)
