"""Tests that common DataFrames round-trip through Parquet without leaking withheld data.

Withheld values must not appear in a DataFrame's index, categories, or metadata.
"""

import io
import json
from dataclasses import replace

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.export_schemas import ExportTerms
from comity.protocol.decision_inputs.column_classes import compute_column_key
from comity.steps.enforcement.restriction import restrict_table
from comity.steps.tables.arrow import ReadLimits, convert_to_arrow, parse_table, serialize_table
from comity.steps.tables.batches import BatchedTable
from comity.steps.tables.data_frames import (
    ARROW,
    PANDAS,
    POLARS,
    RELATION,
    RequestedTableType,
    convert_to_kind,
    snapshot_table,
)
from comity.steps.tables.formats import UnwritableError
from comity.steps.tables.parquet_batches import write_large_parquet
from frame_cases import FRAMES, STAYS, UNNAMED_INDEX_FRAMES, assert_frames_identical

FREE = PermittedOutput("clinic.example/released", "", "execute", [], True)
NO_IDS = replace(FREE, mode="restrict", all_columns=False, withheld_keys=compute_column_key("id").hex())
SECRET = 987654321


def write(value, permit=FREE):
    return serialize_table(restrict_table(value, permit).table, "parquet")


def read(data, kind=PANDAS):
    return convert_to_kind(parse_table(data, "parquet", as_arrow=True, bounds=ReadLimits(10**7)), kind)


def dump(data):
    table = pq.read_table(io.BytesIO(data))
    return f"{table} {table.schema.metadata}"


@pytest.mark.parametrize("name", FRAMES | UNNAMED_INDEX_FRAMES)
def test_dataframe_round_trips(name):
    frame = (FRAMES | UNNAMED_INDEX_FRAMES)[name]
    data = write(frame)
    table = convert_to_arrow(frame)
    buffer = io.BytesIO()
    assert_frames_identical(read(data), frame)
    assert_frames_identical(convert_to_kind(snapshot_table(frame), PANDAS), frame)
    assert_frames_identical(read(write(read(data, ARROW))), frame)
    assert len(read(data, RELATION)) == len(frame)
    assert len(read(data, POLARS)) == len(frame)
    write_large_parquet(BatchedTable(table.schema, iter([table[:1], table[1:]])), buffer)
    assert buffer.getvalue() == data or frame.empty


@pytest.mark.parametrize("name", FRAMES)
def test_dataframe_can_be_restricted(name):
    frame = FRAMES[name]
    actual = read(write(frame, NO_IDS))
    assert (list(actual.index), list(actual.columns)) == (list(frame.index), list(frame.columns))
    assert actual.astype(str).to_numpy().tolist() == frame.astype(str).to_numpy().tolist()
    assert_frames_identical(restrict_table(frame, NO_IDS, preserve_type=True).value, frame)


def test_plain_pandas_reads_flattened_table():
    flat_frame = pd.read_parquet(io.BytesIO(write(FRAMES["pivot by integers"])))
    assert list(flat_frame) == ["ward", "2024", "2025"]


def test_csv_error_reports_interval_column_and_working_fix():
    frame = pd.DataFrame({"n": [1, 2], "band": pd.cut([5, 99], [0, 10])})
    with pytest.raises(UnwritableError, match=r"column 'band' .* intervals.*astype\(.string.\)"):
        serialize_table(convert_to_arrow(frame), "csv")
    frame["band"] = frame["band"].astype("string")
    bands = parse_table(serialize_table(convert_to_arrow(frame), "csv"), "csv", as_arrow=False)["band"]
    assert list(bands.isna()) == [False, True]


def test_batched_write_reports_unsupported_column():
    table = pa.table({"n": [1], "span": pa.array([(1, 2, 3)], pa.month_day_nano_interval())})
    with pytest.raises(UnwritableError, match="Cannot write column 'span'"):
        write_large_parquet(BatchedTable(table.schema, iter([table])), io.BytesIO())


def test_csv_stores_index_as_columns():
    data = serialize_table(convert_to_arrow(FRAMES["pivot by integers"]), "csv")
    assert list(parse_table(data, "csv", as_arrow=False)) == ["ward", "2024", "2025"]


def test_other_readers_see_missing_intervals_as_missing():
    assert pd.read_parquet(io.BytesIO(write(FRAMES["cut"]))).value.isna().sum() == 1


def test_lists_of_enums_round_trip():
    frame = pl.DataFrame({"sizes": [["s", "l"], None]}, {"sizes": pl.List(pl.Enum(["s", "m", "l"]))})
    assert read(write(frame), POLARS).schema == frame.schema


def test_partitions_with_different_labels_and_categories_are_joined():
    frames = [pd.DataFrame({year: [1.0], "grade": pd.Categorical([year])}) for year in (2024, 2025)]
    tables = [parse_table(write(frame), "parquet", as_arrow=True) for frame in frames]
    assert_frames_identical(
        RequestedTableType.from_annotation(pd.DataFrame, None).combine_partitions(tables),
        pd.concat(frames, ignore_index=True),
    )


def test_withheld_levels_and_labels_are_not_written():
    frame = STAYS.assign(id=SECRET).set_index(["id", "ward"]).rename(columns={"cost": SECRET})
    frame = frame.rename_axis(columns=str(SECRET))
    for value in (frame, read(write(frame), ARROW)):
        data = write(value, replace(FREE, columns=["ward", "days"]))
        assert str(SECRET) not in dump(data)
        assert_frames_identical(read(data), STAYS.set_index("ward")[["days"]])


@pytest.mark.parametrize(
    "grades",
    [
        pd.Categorical([1, 1, 2, 2, SECRET], [2, SECRET, 1], ordered=True),
        pd.cut([2, 2, 1, 1, 9], [0, 1, 2, SECRET]),
    ],
)
def test_categories_of_withheld_rows_are_not_written(grades):
    permit = replace(FREE, obligations=[CodedReason("min_group_rows", {"column": "grade", "rows": 2})])
    frame = pd.DataFrame({"grade": grades, "n": 1}).set_index("grade")
    data = write(frame, permit)
    assert str(SECRET) not in dump(data)
    assert list(read(data).index.categories) == [grades[2], grades[0]]
    stored = pq.read_table(io.BytesIO(write(frame)))
    assert str(SECRET) not in str(restrict_table(stored, permit, preserve_type=True).value.schema.metadata)


def test_export_has_no_pii_in_index_or_unused_categories():
    permit = replace(FREE, columns=["to", "n"], export=ExportTerms("listed"))
    frame = pd.DataFrame({"to": pd.Categorical(["nobody", "ada@mail.example"]), "n": 1}).set_index("to")
    assert "ada@" not in dump(write(frame[:1], permit))
    lists = pa.ListArray.from_arrays([0, 1], pa.array(frame.index))
    assert "ada@" not in dump(write(pa.table({"to": lists}), permit))
    with pytest.raises(UnwritableError, match="1 email address"):
        write(frame, permit)


@pytest.mark.parametrize(
    "frame",
    [
        *UNNAMED_INDEX_FRAMES.values(),
        STAYS.assign(id=SECRET).pivot_table("days", "ward", "id"),
        STAYS.assign(id=SECRET).groupby("ward").agg({"id": ["first"]}),
    ],
)
def test_labels_that_could_bypass_the_permit_are_refused(frame):
    for value, keeps_class in ((frame, False), (frame, True), (convert_to_arrow(frame), False)):
        with pytest.raises(UnwritableError, match="policy") as raised:
            restrict_table(value, NO_IDS, preserve_type=keeps_class)
        assert str(SECRET) not in str(raised.value)


@pytest.mark.parametrize("key", ["comity.layout", "comity.types"])
def test_invalid_metadata_is_ignored(key):
    table = pa.table({"n": [1, 2], "at": pa.array([1, 2], pa.timestamp("ms"))})
    labels = (["other"], [], [["period", 10**30, "?"]], [["timestamp", "2026-01-01T00:00Z", "../x"]], [[]])
    categories = ([["1"]], [["1", "2", "2"]], [["1", "2", None]], [["x"]], [["1"], ["2"]], [[]])
    documents = [
        {"index": ["missing"], "axes": ["a", "b"]},
        {"at": {"in_seconds": True}},
        *({"labels": {"n": label}} for label in labels),
        *({"n": {"categories": listed}} for listed in categories),
    ]
    for text in (b"\xff", b"[]", b'{"n":{"x":' + b"[" * 100_000, *map(json.dumps, documents)):
        assert_frames_identical(
            convert_to_kind(table.replace_schema_metadata({key: text}), PANDAS), table.to_pandas()
        )


def test_dictionary_counts_once_against_size_limit():
    frame = pd.DataFrame(
        {"n.label": pd.Categorical.from_codes(np.arange(200_000) % 999, [f"{n:01000}" for n in range(999)])}
    )
    data = write(frame := frame.assign(n=1))
    assert_frames_identical(read(data), frame)
    with pytest.raises(UnwritableError, match="partner_bytes_max"):
        parse_table(write(frame[:999]), "parquet", as_arrow=True, bounds=ReadLimits(500_000))
