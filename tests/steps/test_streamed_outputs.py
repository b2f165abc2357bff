"""Tests that a step's stream of batches is restricted, checked, and stored without being loaded into memory."""

from __future__ import annotations

import os
import random
from collections.abc import Iterator
from pathlib import Path

import pandas as pd
import pyarrow as pa
import pytest

import comity
from comity.node.client import CodedReason
from comity.steps.enforcement.restriction import restrict_table
from comity.steps.storage.disk import large_files
from comity.steps.tables import batches, csv_batches, parquet_batches
from comity.steps.tables.arrow import serialize_table
from comity.steps.tables.open_file import OpenFile
from permits import build_permitted_output
from study_coalitions import build_policy_toml
from warehouse_clinic import open_step, run_warehouse_clinic

pytestmark = [pytest.mark.slow_file, pytest.mark.xdist_group("streamed_outputs")]
VENDOR = """outgoing
keep = ["note", "amount"]
pseudonymize = ["id"]
mask = { name = "hidden" }
without_listed = { id = "lists/withdrawals" }
"""
ENTRIES = {
    "*/vendor/**": VENDOR,
    "*/copies/**": 'outgoing\nkeep = ["reference"]\npseudonymize = ["id"]',
    "*/**": "internal",
}
BATCH_ROWS = 500


def make_people(start: int, rows: int) -> pa.Table:
    numbers = range(start, start + rows)
    return pa.table(
        {
            "id": [f"C{number * 7919:09}" for number in numbers],
            "name": [f"Name {number}" for number in numbers],
            "note": [f"note {number} " + "x" * 500 for number in numbers],
            "amount": [number / 4 for number in numbers],
            "new": numbers,
        }
    )


def to_stream(table: pa.Table) -> pa.RecordBatchReader:
    return table.to_reader(max_chunksize=BATCH_ROWS)


@pytest.fixture(scope="module")
def node():
    with run_warehouse_clinic('closed = ["outgoing"]\n' + build_policy_toml(ENTRIES), "") as north:
        withdrawals = comity.Asset("lists/withdrawals", subject="id")
        with open_step(north, outputs=[withdrawals], store=north.home / "data") as step:
            step.write(withdrawals.name, make_people(0, 3_000).select(["id"]).take([0, 700, 2_999]))
        yield north


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(batches, "LARGE_TABLE_BYTES", 100_000)
    monkeypatch.setattr(batches, "EVEN_BATCH_ROWS", BATCH_ROWS)
    monkeypatch.setattr(csv_batches, "EVEN_BATCH_ROWS", BATCH_ROWS)
    monkeypatch.setattr(csv_batches, "READ_CHUNK_BYTES", 100_000)
    monkeypatch.setattr(large_files, "LARGE_FILE_BYTES", 1_000)


def write(node, name: str, file: Path, table: object, source: str = "") -> comity.Version:
    outputs = [comity.Asset(name, file=file)]
    with open_step(
        node, inputs=[source] if source else [], outputs=outputs, store=node.home / "data"
    ) as step:
        if source:
            step.read(source)
        step.write(name, table)
    return step.versions[0]


@pytest.mark.parametrize("file_format", ["csv", "parquet"])
def test_stream_is_stored_like_the_whole_table(node, tmp_path, monkeypatch, file_format):
    table = make_people(0, 3_000)
    name = f"vendor/{file_format}"
    file = tmp_path / f"streamed.{file_format}"
    version = write(node, name, file, to_stream(table))
    assert (version.rows, version.rows_withheld, version.columns_withheld) == (2_997, 3, ("new",))
    with open_step(node, inputs=[comity.Asset(name, file=file)]) as step:
        assert step.read(name)["amount"].tolist()[:2] == [0.25, 0.5]
    monkeypatch.setattr(batches, "LARGE_TABLE_BYTES", 10**9)
    write(node, name, unstreamed_path := tmp_path / f"whole.{file_format}", table)
    assert file.read_bytes() == unstreamed_path.read_bytes()


@pytest.mark.parametrize("file_format", ["csv", "parquet"])
def test_stream_is_not_held_in_memory(node, tmp_path, monkeypatch, file_format):
    monkeypatch.setattr(parquet_batches, "ROW_GROUP_BYTES", 500_000)
    allocations = []

    def iter_batches() -> Iterator[pa.RecordBatch]:
        for start in range(0, 20_000, BATCH_ROWS):
            allocations.append(pa.total_allocated_bytes())
            # A new column name makes the node ask for a profile.
            yield from make_people(start, BATCH_ROWS).rename_columns(schema.names).to_batches()

    schema = make_people(0, 1).rename_columns({"new": f"new_{file_format}"}).schema
    stream = pa.RecordBatchReader.from_batches(schema, iter_batches())
    assert write(node, "vendor/large", tmp_path / f"large.{file_format}", stream).rows == 19_997
    assert max(allocations) - allocations[0] < 5_000_000


def test_ordered_categories_are_streamed_to_a_csv_file(node, tmp_path, monkeypatch):
    monkeypatch.setattr(batches, "LARGE_TABLE_BYTES", 1_000)
    table = make_people(0, 3_000)
    notes = table["note"].combine_chunks().dictionary_encode()
    ordered = pa.DictionaryArray.from_arrays(notes.indices, notes.dictionary, ordered=True)
    sizes = []

    def iter_batches() -> Iterator[pa.RecordBatch]:
        yield from categorical_table.to_batches(BATCH_ROWS)
        sizes.extend(file.stat().st_size for file in tmp_path.rglob("*") if file.is_file())

    categorical_table = table.set_column(2, "note", ordered)
    stream = pa.RecordBatchReader.from_batches(categorical_table.schema, iter_batches())
    write(node, "vendor/ordered", tmp_path / "a.csv", stream)
    assert sum(sizes) > 0
    write(node, "vendor/ordered", tmp_path / "b.csv", table)
    assert (tmp_path / "a.csv").read_bytes() == (tmp_path / "b.csv").read_bytes()


def test_rows_with_contact_data_never_reach_the_disk(node, tmp_path):
    table = make_people(0, 3_000)
    notes = table["note"].to_pylist()
    notes[1_200] = "ada@mail.example"
    notes[2_500] = "bob@mail.example"
    table = table.set_column(2, "note", pa.array(notes))
    on_disk = []

    def iter_batches() -> Iterator[pa.RecordBatch]:
        yield from table.to_batches(BATCH_ROWS)
        on_disk.extend(file.read_bytes() for file in tmp_path.rglob("*") if file.is_file())

    with pytest.raises(comity.WriteRefused, match="2 email addresses"):
        write(
            node,
            "vendor/pii",
            tmp_path / "a.csv",
            pa.RecordBatchReader.from_batches(table.schema, iter_batches()),
        )
    assert b"note 1 " in b"".join(on_disk)
    assert b"@" not in b"".join(on_disk)
    assert not any(file.is_file() for file in tmp_path.rglob("*"))


def test_copy_is_detected_in_a_stream_that_is_sorted_by_person(node, tmp_path):
    people = make_people(0, 30)["id"].to_pylist()
    with open_step(node, outputs=["sample"], store=node.home / "data") as step:
        step.write("sample", pa.table({"id": people}))
    ids = sorted(people * 10_000)
    file = tmp_path / "a.csv"
    write(node, "copies/whole", file, to_stream(pa.table({"id": ids, "reference": ids})), "sample")

    assert pd.read_csv(file)["reference"].str.startswith("p_").all()


def test_rounded_subject_ids_are_refused_in_a_streamed_csv_file(node, tmp_path):
    asset = comity.Asset("decisions", file=tmp_path / "a.csv", subject="id")
    ids = pa.array([*range(30_000), None, 2**24], pa.float32())
    with pytest.raises(comity.WriteRefused, match="rounded"), open_step(node, outputs=[asset]) as step:
        step.write("decisions", to_stream(pa.table({"id": ids})))


@pytest.mark.parametrize("seed", range(10))
def test_row_filters_and_minimum_counts_give_the_same_result_in_batches(monkeypatch, seed):
    rng = random.Random(seed)
    table = pa.table(
        {name: [rng.choice([None, 0, 0, 2, 9]) for _ in range(40)] for name in ("flag", "n", "size")}
    )
    obligations = [
        CodedReason("without_flagged", {"column": "flag"}),
        CodedReason("min_count", {"column": "n", "least": 2}),
        CodedReason("coarser", {"columns": "size", "step": 5}),
    ]
    permitted = build_permitted_output("t", ["n", "size"], rng.sample(obligations, rng.randint(1, 3)))
    full_result = restrict_table(table, permitted)
    monkeypatch.setattr(batches, "LARGE_TABLE_BYTES", 1)
    streamed_result = restrict_table(table.to_reader(max_chunksize=rng.choice([1, 7])), permitted)
    assert isinstance(streamed_result.table, batches.BatchedTable)
    assert serialize_table(batches.collect_table(streamed_result.table), "parquet") == serialize_table(
        full_result.table, "parquet"
    )
    assert list(streamed_result.withheld) == list(full_result.withheld)


def test_large_file_that_changes_after_it_was_hashed_is_not_loaded(tmp_path):
    (path := tmp_path / "a.csv").write_bytes(b"a\n1\n")
    opened = OpenFile(path)
    file = large_files.LargeFile(path, opened, opened.compute_digest())
    assert file.data == b"a\n1\n"
    path.write_bytes(b"a\n2\n")
    os.utime(path, ns=(opened.mtime_ns, opened.mtime_ns))
    with pytest.raises(OSError, match="modified"):
        _ = file.data
