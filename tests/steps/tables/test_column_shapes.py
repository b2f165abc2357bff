"""Tests profiling the columns of in-memory tables, such as their types and distinct counts."""

import io
import uuid
from datetime import date
from decimal import Decimal

import duckdb
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from comity.node.client.column_schemas import SHAPE_ROWS, ColumnShape
from comity.steps.tables.column_shapes import compute_column_shapes
from comity.steps.tables.parquet_batches import ParquetTable

ROWS = range(100)
TABLE = pa.table(
    {
        "email": [f"p{n}@mail.example" for n in ROWS],
        "ward": pa.array(["north", "south", "", None] * 25).dictionary_encode(),
        "account": [10**9 + n if n else None for n in ROWS],
        "price": [Decimal(n) / 4 for n in ROWS],
        "born": [date(1920 + n, 1, 1) for n in ROWS],
        "paid": [n > 9 for n in ROWS],
        "tags": [["a"]] * 100,
    }
)
EXPECTED = [
    ColumnShape("email", "text", 100, 100, contact="e-mail addresses"),
    ColumnShape("ward", "text", 50, 2),
    ColumnShape("account", "whole", 99, 99, digits=10),
    ColumnShape("price", "fraction", 100, 100),
    ColumnShape("born", "time", 100, 100, years=79),
    ColumnShape("paid", "boolean", 100, 2),
    ColumnShape("tags", "nested", 100, 1),
]


def convert_to_parquet(table):
    pq.write_table(table, file := io.BytesIO())
    return ParquetTable(file.getvalue())


@pytest.mark.parametrize(
    "kind",
    [
        pa.table,
        pa.Table.to_pandas,
        pa.Table.to_pylist,
        pl.DataFrame,
        pl.LazyFrame,
        convert_to_parquet,
        lambda table: duckdb.connect().from_arrow(table),
        lambda table: {"first": table[:1].to_pandas(), "second": table[1:].to_pandas()},
    ],
)
def test_every_table_type_has_same_column_profiles(kind):
    assert compute_column_shapes(kind(TABLE)) == EXPECTED
    assert compute_column_shapes(kind(TABLE), {"ward", "absent"}) == EXPECTED[1:2]


def test_column_profiles_have_readable_descriptions():
    assert [shape.describe() for shape in EXPECTED[:3]] == [
        "text containing email addresses, nearly all distinct",
        "text, 2 distinct values in 50 rows",
        "integers with 10 digits, nearly all distinct",
    ]


@pytest.mark.parametrize("kind", [pa.table, convert_to_parquet])
def test_sample_is_bounded_and_spans_whole_table(kind):
    (shape,) = compute_column_shapes(kind(pa.table({"sorted": [n // 1_000 for n in range(151_000)]})))
    assert SHAPE_ROWS / 2 <= shape.rows <= SHAPE_ROWS
    assert shape.distinct == 151


def test_profiling_does_not_consume_batch_reader():
    reader = TABLE.to_reader()
    assert [(shape.name, shape.rows) for shape in compute_column_shapes(reader)] == [
        (name, 0) for name in TABLE.schema.names
    ]
    assert reader.read_all() == TABLE


def test_profiling_does_not_raise_on_unusual_data():
    class Odd:
        def __str__(self):
            raise RuntimeError

    frame = pd.DataFrame({"odd": [Odd()], "id": [uuid.UUID(int=1)], "none": [None], "nan": [float("nan")]})
    assert [shape.type for shape in compute_column_shapes(frame)] == ["other", "text", "other", "fraction"]
    assert compute_column_shapes(object()) == compute_column_shapes(None) == []
    failing_query = pl.LazyFrame({"a": ["x"]}).cast(pl.Int64)
    assert compute_column_shapes(failing_query) == [ColumnShape("a", "other", 0, 0)]
