"""Tests that a CSV file that is written and read in batches equals one that is processed whole."""

from __future__ import annotations

import io
import random
import struct
import uuid
from collections.abc import Callable, Iterator
from decimal import Decimal
from typing import Any

import pyarrow as pa
import pytest

from comity.steps.tables import csv_batches, csv_cells
from comity.steps.tables.arrow import parse_written_table, serialize_table, summarize_csv
from comity.steps.tables.batches import BatchedTable
from comity.steps.tables.csv_batches import CsvTable, write_large_csv

DAY_S = 86_400
TEXTS = ["", " ", "NA", "007", '"', '""', "a,b", "two\nlines", '"\n"', "é😀", "plain", "\t"]
FLOATS = [
    0.0,
    -0.0,
    1.0,
    0.1,
    1e-4,
    9.9e-5,
    1e10,
    9999999999.5,
    1e15,
    1e16,
    1e22,
    float("nan"),
    float("-inf"),
]


def make_float(rng: random.Random) -> float:
    from_bits: float = struct.unpack("d", rng.randbytes(8))[0]
    return rng.choice([rng.choice(FLOATS), from_bits, rng.uniform(-1, 1) * 10 ** rng.randint(-6, 18)])


def make_seconds(rng: random.Random) -> int:
    return rng.randrange(-9_000, 9_000) * DAY_S + rng.choice([0, 0, 0, rng.randrange(DAY_S)])


COLUMNS: list[tuple[Any, Callable[[random.Random], object]]] = [
    (pa.string(), lambda rng: rng.choice(TEXTS)),
    (pa.large_string(), lambda rng: rng.choice(TEXTS)),
    (pa.int64(), lambda rng: rng.randrange(-(2**63), 2**63)),
    (pa.uint8(), lambda rng: rng.randrange(256)),
    (pa.bool_(), lambda rng: rng.random() < 0.5),
    (pa.null(), lambda _: None),
    (pa.float64(), make_float),
    (pa.float32(), lambda rng: rng.choice(FLOATS)),
    (pa.decimal128(12, 2), lambda rng: Decimal(rng.randrange(-(10**6), 10**6)) / 100),
    (pa.decimal128(38, 0), lambda rng: Decimal(rng.randrange(10**25))),
    (pa.date32(), lambda rng: rng.randrange(-9_000, 9_000)),
    (pa.timestamp("s"), make_seconds),
    (pa.timestamp("ns"), lambda rng: make_seconds(rng) * 10**9 + rng.choice([0, 0, 1, 1_000])),
    (pa.timestamp("us", "Europe/Berlin"), lambda rng: make_seconds(rng) * 10**6),
    (pa.time64("us"), lambda rng: rng.randrange(DAY_S) * 10**6 + rng.choice([0, 0, 5])),
    (pa.time64("ns"), lambda rng: rng.randrange(DAY_S) * 10**9 + rng.choice([0, 0, 0, 5, 5_000])),
    (pa.duration("s"), make_seconds),
    (pa.binary(), lambda rng: rng.randbytes(2)),
    (pa.uuid(), lambda rng: uuid.UUID(int=rng.getrandbits(128)).bytes),
    (pa.list_(pa.int64()), lambda rng: rng.choice([[], [1, None], [2]])),
    (pa.struct({"a": pa.string()}), lambda rng: {"a": rng.choice(TEXTS)}),
]


def make_table(rng: random.Random) -> pa.Table:
    rows = rng.choice([0, 1, 2, 9, 30])
    columns = {}
    for position in range(rng.choice([1, 1, 2, 3, 6])):
        kind, make_value = rng.choice(COLUMNS)
        share = rng.choice([0.1, 0.7, 1])
        column = pa.array([make_value(rng) if rng.random() < share else None for _ in range(rows)], kind)
        is_encodable = not (pa.types.is_nested(kind) or kind in (pa.null(), pa.uuid(), pa.time64("ns")))
        if is_encodable and rng.random() < 0.25 and not pa.types.is_floating(kind):
            column = column.dictionary_encode()
        columns[rng.choice(["c", "a,b", 'q"', "x\ny"]) + str(position)] = column
    return pa.table(columns)


def write_in_batches(table: pa.Table, rng: random.Random) -> bytes:
    def iter_slices() -> Iterator[pa.Table]:
        start = 0
        while start < len(table):
            size = rng.choice([0, 1, 3, 1 + len(table) // 3])
            yield table.slice(start, size)
            start += size

    file = io.BytesIO()
    write_large_csv(BatchedTable(table.schema, iter_slices()), file)
    return file.getvalue()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_batches_produce_the_same_bytes_and_cells(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(seed)
    for _ in range(60):
        monkeypatch.setattr(csv_batches, "EVEN_BATCH_ROWS", rng.choice([1, 4, 100]))
        monkeypatch.setattr(csv_batches, "READ_CHUNK_BYTES", rng.choice([7, 200]))
        table = make_table(rng)
        data = serialize_table(table, "csv")
        assert write_in_batches(table, rng) == data, table.schema
        full_summary = summarize_csv(data, table.column_names)
        file = CsvTable(data)
        assert (file.columns, file.count_rows()) == (full_summary.names, len(table))
        assert pa.concat_tables(file.iter_column_batches(sorted(full_summary.names))) == full_summary.selected
        cells = parse_written_table(data, "csv")
        assert write_in_batches(cells, rng) == serialize_table(cells, "csv")


@pytest.mark.slow
def test_floats_and_durations_are_formatted_as_in_a_whole_table() -> None:
    rng = random.Random(1)
    rows = 40_000
    durations = pa.array([DAY_S + (row == 18_000) for row in range(rows)], pa.duration("s"))
    floats = [make_float(rng) for _ in range(rows)]
    table = pa.table({"duration": durations, "float": floats, "a": pa.nulls(rows), "b": pa.nulls(rows)})
    assert write_in_batches(table, rng) == serialize_table(table, "csv")


@pytest.mark.parametrize("numbers", [[None, 1, None, None], [None, 1, None, 2, 3], [1, 2, 3]])
def test_first_decimal_is_quoted_only_if_another_follows(
    numbers: list[int | None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(csv_batches, "EVEN_BATCH_ROWS", 1)
    table = pa.table(
        {"a": pa.array(numbers, pa.decimal128(5, 1)), "b": pa.array(numbers[::-1], pa.decimal128(5, 1))}
    )
    assert write_in_batches(table, random.Random(1)) == serialize_table(table, "csv")


def test_negative_whole_decimal_is_not_mistaken_for_a_time_zone() -> None:
    table = pa.table({"amount": [Decimal(-1234)], "n": [1]})
    data = write_in_batches(table, random.Random(1))
    assert csv_cells.read_typed_frame(data)["amount"].tolist() == [Decimal(-1234)]
