"""Tests that batches and row groups are limited by size, wherever a table's wide rows are."""

import io

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from comity.steps.tables import batches, parquet_reader
from comity.steps.tables.batches import iter_even_batches, iter_row_groups
from comity.steps.tables.parquet_reader import ParquetReader

TEXTS = ["a", None] * 6 + ["x" * 400] * 8 + ["b"] * 3


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(batches, "BATCH_BYTES", 1_000)
    monkeypatch.setattr(batches, "WIDE_GROUP_BYTES", 1_000)
    monkeypatch.setattr(parquet_reader, "_BATCH_BYTES", 1_000)


def split_table(table, rows):
    return [table.slice(start, rows) for start in range(0, table.num_rows, rows)]


@pytest.mark.parametrize(
    "column",
    [
        pa.array(TEXTS),
        pa.array(TEXTS, pa.large_binary()),
        pa.array(TEXTS).cast(pa.json_()),
        pa.array([text and [text, None] for text in TEXTS]),
        pa.array([text and {"notes": [text]} for text in TEXTS]),
    ],
    ids=["string", "binary", "json", "list", "struct"],
)
@pytest.mark.parametrize("input_rows", [1, 7, 100])
def test_wide_rows_end_a_batch_early_however_the_input_is_batched(column, input_rows):
    table = pa.table({"notes": column})
    result = list(iter_even_batches(split_table(table, input_rows), 10))
    assert [batch.num_rows for batch in result] == [10, 5, 3, 2, 3]
    assert pa.concat_tables(result).equals(table)


def test_exact_batches_ignore_the_size_of_rows():
    result = iter_even_batches([pa.table({"notes": TEXTS})], 10, is_exact=True)
    assert [batch.num_rows for batch in result] == [10, 10, 3]


def test_wide_rows_end_a_row_group_early():
    groups = iter_row_groups([pa.table({"notes": TEXTS})], rows_max=100, bytes_max=100_000)
    assert [group.num_rows for group in groups] == [15, 3, 5]


def test_late_wide_row_group_is_read_in_small_batches_only_if_its_column_is_selected():
    table = pa.table({"id": range(20), "notes": ["a"] * 10 + ["x" * 400] * 10})
    file = io.BytesIO()
    pq.write_table(table, file, row_group_size=10, use_dictionary=False, write_statistics=False)
    result = list(ParquetReader(file).iter_batches(100))
    assert [batch.num_rows for batch in result] == [10, 2, 2, 2, 2, 2]
    assert pa.Table.from_batches(result).equals(table)
    assert [batch.num_rows for batch in ParquetReader(file).iter_batches(100, ["id"])] == [20]
