"""Tests that a permit has the same effect on a streamed CSV file as on a CSV file that a step wrote."""

from __future__ import annotations

import io
from dataclasses import replace
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from comity.libraries.data_subjects.subject_index import LIST_HASH_BYTES, hash_subject
from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.permit_values import FilterListValues, PermitValues
from comity.steps.enforcement.restriction import restrict_table
from comity.steps.storage.declared_columns import DeclaredColumns
from comity.steps.storage.files.store import Files
from comity.steps.storage.interfaces import AssetPartition, WrittenFile
from comity.steps.tables import batches, csv_reader
from comity.steps.tables.arrow import parse_written_table
from comity.steps.tables.csv_reader import open_csv_reader
from comity.steps.tables.formats import FileFormat, UnwritableError
from permits import build_permitted_output

SOURCE = b'''id,ward,born,amount,zip,visits,flag,note
4711,north,1984-03-12,1.10,01067,9,no,"a, b"
4711.0,north,1984-03-12 08:30:00,19,01069,9,0,NA
007,north,2001-12-31T23:30:00-02:00,-3,10115,2,,null
7,south,,,,,false,
12345678901234567890,south,1999-01-01,1e3,20095,12,yes,""
NA,south,1999-01-02,250,20095,5,N,  x
\\N,west,1999-01-03,7,20095,5,1,"two
lines"
,west,1999-01-04,8,20095,5,no,007
8,west,1999-01-05,9,20095,5,no,"say ""hi"""
"",,1999-01-06,10,20095,5,no,x
9,,"","","",6,"",x
10,"",1999-01-07,1,20095,"",no,x
11,"",1999-01-08,1,20095,7,no,x
'''
_LISTED = b"".join(hash_subject(b"k", subject)[:LIST_HASH_BYTES] for subject in ("4711", "007"))
VALUES = PermitValues({"own": b"o" * 32}, {"people": FilterListValues(b"k", _LISTED)})
OBLIGATIONS = {
    "pseudonym": CodedReason("pseudonym", {"column": "id"}),
    "mask": CodedReason("fixed", {"column": "note", "value": "hidden"}),
    "mask with null": CodedReason("fixed", {"column": "amount"}),
    "year": CodedReason("coarser", {"column": "born", "to": "year"}),
    "month": CodedReason("coarser", {"column": "born", "to": "month"}),
    "rounding": CodedReason("coarser", {"column": "amount", "step": 10}),
    "prefix": CodedReason("coarser", {"column": "zip", "first": 2}),
    "flag": CodedReason("without_flagged", {"column": "flag"}),
    "opt-out list": CodedReason("without_listed", {"column": "id", "list": "people"}),
    "consent list": CodedReason("only_listed", {"column": "id", "list": "people"}),
    "group size": CodedReason("min_group_rows", {"column": "ward", "rows": 2}),
    "people per group": CodedReason("min_group_rows", {"column": "ward", "rows": 2, "distinct": "id"}),
    "count": CodedReason("min_count", {"column": "visits", "least": 5}),
}


def stage_and_verify(storage: Any, prepared: Any, permitted: PermittedOutput) -> bytes:
    slot = AssetPartition.from_name("t", "")
    staged = storage.stage(slot, prepared)
    try:
        storage.verify(staged, permitted, DeclaredColumns())
        return staged.staging_path.read_bytes()
    finally:
        storage.discard(staged)


def restrict_written(folder: Path, data: bytes, permitted: PermittedOutput) -> Any:
    path = folder / "written.csv"
    path.write_bytes(data)
    storage = replace(Files(folder / "written", format="csv").primary_storage, restricts_written=True)
    prepared = storage.import_written_table(WrittenFile(path), permitted)
    return parse_written_table(stage_and_verify(storage, prepared, permitted), "csv")


def restrict_streamed(
    folder: Path, data: bytes, permitted: PermittedOutput, file_format: FileFormat
) -> bytes:
    storage = Files(folder / "streamed", format=file_format).primary_storage
    restriction = restrict_table(open_csv_reader(io.BytesIO(data)), permitted)
    return stage_and_verify(storage, storage.prepare(restriction.table), permitted)


def list_texts(table: Any) -> dict[str, list[str]]:
    return {name: table[name].cast(pa.string()).fill_null("").to_pylist() for name in table.column_names}


@pytest.fixture(params=["whole", "batches"])
def table_size(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "batches":
        monkeypatch.setattr(batches, "LARGE_TABLE_BYTES", 1)
        monkeypatch.setattr(csv_reader, "BLOCK_CHARS", 60)


@pytest.mark.usefixtures("table_size")
@pytest.mark.parametrize("file_format", ["csv", "parquet"])
@pytest.mark.parametrize("case", OBLIGATIONS)
def test_obligation_gives_the_same_cells(tmp_path: Path, case: str, file_format: FileFormat) -> None:
    permitted = build_permitted_output("t", [], [OBLIGATIONS[case]], VALUES)
    expected = list_texts(restrict_written(tmp_path, SOURCE, permitted))
    assert expected != list_texts(parse_written_table(SOURCE, "csv"))
    data = restrict_streamed(tmp_path, SOURCE, permitted, file_format)
    assert list_texts(parse_written_table(data, file_format)) == expected


@pytest.mark.usefixtures("table_size")
def test_allowed_cells_are_unchanged_in_both_formats(tmp_path: Path) -> None:
    permitted = build_permitted_output("t", SOURCE.decode().partition("\n")[0].split(","), [])
    assert restrict_streamed(tmp_path, SOURCE, permitted, "csv") == SOURCE
    table = pq.read_table(io.BytesIO(restrict_streamed(tmp_path, SOURCE, permitted, "parquet")))
    assert table["note"].to_pylist()[:5] == ["a, b", "NA", "null", None, ""]
    assert not table.schema.metadata


@pytest.mark.usefixtures("table_size")
def test_error_in_a_late_row_stops_the_write(tmp_path: Path) -> None:
    permitted = build_permitted_output("t", ["id"], [])
    with pytest.raises(UnwritableError, match="Line 202 "):
        restrict_streamed(tmp_path, b"id,secret\n" + b"1,x\n" * 200 + b'"2,x\n', permitted, "csv")
