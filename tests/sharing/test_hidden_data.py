"""Tests that the full share check finds leftover bytes and stale metadata, and accepts what common writers produce."""

import base64
import io
import json
from dataclasses import replace

import duckdb
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from comity.node.client import PermittedOutput
from comity.node.client.export_schemas import ExportTerms
from comity.node.client.runner_pipe import FileCheckJob
from comity.steps.share_checks.file_checks import run_check_job
from comity.steps.share_checks.thrift import decode_struct
from comity.steps.tables.arrow import convert_to_arrow, serialize_table
from comity.steps.tables.pandas_types import STORED_METADATA_KEYS
from direct_uploads import to_parquet
from frame_cases import FRAMES

REJECTED = "staged_values_not_permitted"
SECRET = "Ann Smith"
FRAME = pd.DataFrame({"ward": ["north", "south", None] * 20, "days": range(60)})
TABLE = pa.Table.from_pandas(FRAME).replace_schema_metadata()
PERMIT = PermittedOutput(
    "north.example/released", "", "restrict", [], False, [], export=ExportTerms("listed")
)
SPARK_KEY = "org.apache.spark.sql.parquet.row.metadata"
PAGE_INDEX = {"write_page_index": True, "data_page_size": 1, "write_batch_size": 10}


@pytest.fixture
def check(tmp_path):
    """Return the cause for which a file is rejected under a permit that allows exactly its columns."""

    def run(data, **terms):
        (path := tmp_path / "upload").write_bytes(data)
        permit = replace(PERMIT, **{"columns": pq.read_schema(path).names, **terms})
        return run_check_job(FileCheckJob(str(path), permit, True, False)).code

    return run


def write_with_polars(frame, **options):
    sink = io.BytesIO()
    frame.write_parquet(sink, **options)
    return sink.getvalue()


def write_with_duckdb(folder, options=""):
    with duckdb.connect() as connection:
        connection.register("rows", TABLE)
        connection.sql(
            f"COPY (SELECT *, INTERVAL 1 DAY AS stay FROM rows) TO '{folder}/duck' (FORMAT parquet{options})"
        )
    return (folder / "duck").read_bytes()


def write_with_footer(entries):
    sink = io.BytesIO()
    with pq.ParquetWriter(sink, TABLE.schema, store_schema=False) as writer:
        writer.write_table(TABLE)
        writer.add_key_value_metadata(entries)
    return sink.getvalue()


def describe_for_spark(*names, **metadata):
    fields = [{"name": name, "type": "string", "nullable": True, "metadata": metadata} for name in names]
    return {SPARK_KEY: json.dumps({"type": "struct", "fields": fields}), "org.apache.spark.version": "4.0.1"}


WRITERS = {
    "pyarrow": lambda _: to_parquet(FRAME, row_group_size=25),
    "pyarrow with a page index": lambda _: to_parquet(FRAME, row_group_size=25, **PAGE_INDEX),
    "pyarrow with version 2 pages": lambda _: to_parquet(FRAME, data_page_version="2.0", **PAGE_INDEX),
    "pyarrow without rows": lambda _: to_parquet(TABLE.slice(0, 0), **PAGE_INDEX),
    "pyarrow with long statistics": lambda _: to_parquet(FRAME.assign(ward="x" * 2_000)),
    "Polars": lambda _: write_with_polars(pl.from_arrow(TABLE), row_group_size=25),
    "DuckDB": write_with_duckdb,
    "DuckDB with field IDs": lambda folder: write_with_duckdb(folder, ", FIELD_IDS 'auto'"),
    "Spark's metadata": lambda _: write_with_footer(describe_for_spark("ward", "days")),
}


def split_footer(data):
    start = len(data) - 8 - int.from_bytes(data[-8:-4], "little")
    return data[:start], decode_struct(data[start:])[0]


def encode_number(number):
    return bytes([number]) if number < 128 else bytes([number % 128 + 128]) + encode_number(number // 128)


def replace_in_footer(data, old, new):
    """Replace the last occurrence of some bytes in the footer, and correct the footer's length."""
    body, _ = split_footer(data)
    before, separator, after = data[len(body) : -8].rpartition(old)
    assert separator
    footer = before + new + after
    return body + footer + len(footer).to_bytes(4, "little") + b"PAR1"


def insert_before_footer(data, extra):
    body, _ = split_footer(data)
    return body + extra + data[len(body) :]


@pytest.mark.parametrize("writer", WRITERS)
def test_honest_file_is_accepted_until_it_has_leftovers(check, tmp_path, writer):
    data = WRITERS[writer](tmp_path)
    assert check(data) == ""
    assert check(insert_before_footer(data, b"\0")) == REJECTED
    # The second file's footer refers to the first file's identical pages.
    assert check(data + data) == REJECTED
    body, _ = split_footer(data)
    padded_footer = data[len(body) : -8] + SECRET.encode()
    assert check(body + padded_footer + len(padded_footer).to_bytes(4, "little") + b"PAR1") == REJECTED


@pytest.mark.parametrize("position", range(3))
def test_row_group_that_the_footer_omits_is_found_before_between_and_after_the_others(check, position):
    data = to_parquet(TABLE, row_group_size=20, **PAGE_INDEX)
    # These bytes start a list of three row groups, the first of which has two columns.
    start = data.rindex(b"\x19\x3c\x19\x2c") + 2
    parts = []
    for _ in range(3):
        parts.append(data[start : start + decode_struct(data[start:])[1]])
        start += len(parts[-1])
    remaining_bytes = b"".join(part for number, part in enumerate(parts) if number != position)
    assert check(replace_in_footer(data, b"\x3c" + b"".join(parts), b"\x2c" + remaining_bytes)) == REJECTED


def test_lengths_in_the_footer_cannot_cover_leftovers(check):
    column = TABLE.select(["days"])
    indexed_file = to_parquet(column, **PAGE_INDEX)
    plain = to_parquet(column)
    (index_chunk,) = split_footer(indexed_file)[1][4][0][1]
    (chunk,) = split_footer(plain)[1][4][0][1]
    lengths = (
        (indexed_file, b"\x16" + encode_number(index_chunk[4] * 2) + b"\x15", index_chunk[5]),
        (plain, b"\x16" + encode_number(chunk[3][6] * 2) + b"\x16", chunk[3][7]),
    )
    for data, prefix, length in lengths:
        old, new = (prefix + encode_number(number * 2) for number in (length, length + len(SECRET)))
        assert check(replace_in_footer(insert_before_footer(data, SECRET.encode()), old, new)) == REJECTED


def test_values_beyond_the_last_row_are_found(check):
    data = to_parquet(TABLE.select(["days"]))
    # The last of these counts is the row group's, and the one before it is the column's.
    old, new = (b"\x16" + encode_number(rows * 2) for rows in (60, 59))
    fewer_rows = replace_in_footer(data, old, new)
    assert check(fewer_rows) == check(replace_in_footer(fewer_rows, old, new)) == REJECTED


def test_bloom_filter_with_more_bits_than_its_values_can_set_is_rejected(check, tmp_path):
    with duckdb.connect() as connection:
        connection.sql(f"COPY (SELECT 'north' AS ward FROM range(20)) TO '{tmp_path}/duck' (FORMAT parquet)")
    data = (tmp_path / "duck").read_bytes()
    body, footer = split_footer(data)
    start = footer[4][0][1][0][3][14]
    size = decode_struct(data[start:])[0][1]
    assert check(data) == ""
    assert check(body[:-size] + b"\xff" * size + data[len(body) :]) == REJECTED


def write_without(frame, name):
    return to_parquet(pa.Table.from_pandas(frame).drop_columns(name))


def edit_pandas_metadata(**column):
    metadata = pa.Table.from_pandas(FRAME).schema.pandas_metadata
    metadata["columns"][0].update(column)
    return to_parquet(TABLE.replace_schema_metadata({"pandas": json.dumps(metadata)}))


def embed_schema(schema, extra=b""):
    return write_with_footer({"ARROW:schema": base64.b64encode(schema.serialize().to_pybytes() + extra)})


def with_entry(key, value):
    return to_parquet(TABLE.replace_schema_metadata({key: json.dumps(value)}))


def build_stale_files():
    wide_frame = FRAME.assign(**{SECRET: 1})
    annotated_frame = FRAME.copy()
    annotated_frame.attrs["patient"] = SECRET
    numbered = pa.Table.from_pandas(
        FRAME.set_axis(pd.RangeIndex(1_001, 1_061, name="days")).drop(columns="days")
    )
    other = pa.schema([("ward", pa.string())])
    return {
        "dropped column": write_without(wide_frame, SECRET),
        "dropped index": write_without(wide_frame.set_index(SECRET), SECRET),
        "name of an index": with_entry("pandas", {"index_columns": [SECRET]}),
        "name of the labels": to_parquet(FRAME.rename_axis(columns=SECRET)),
        "attributes": to_parquet(annotated_frame),
        "unknown pandas entry": with_entry("pandas", {SECRET: None}),
        "original name": edit_pandas_metadata(name=SECRET),
        "dropped field": edit_pandas_metadata(numpy_type="struct<email: string>[pyarrow]"),
        "options of a type": edit_pandas_metadata(metadata={"categories": [SECRET]}),
        "time zone": edit_pandas_metadata(metadata={"timezone": SECRET}),
        "range of removed rows": to_parquet(numbered.slice(0, 2)),
        "embedded column": embed_schema(TABLE.schema.append(pa.field(SECRET, pa.int8()))),
        "embedded metadata": embed_schema(other.with_metadata({"note": SECRET})),
        "embedded field metadata": embed_schema(pa.schema([other.field(0).with_metadata({"note": SECRET})])),
        "Polars Enum": to_parquet(
            pa.table(
                [["north"]], pa.schema([other.field(0).with_metadata({"_PL_ENUM_VALUES2": "5;north3;Ann"})])
            )
        ),
        "bytes after the embedded schema": embed_schema(TABLE.schema, SECRET.encode()),
        "repeated key": replace_in_footer(
            write_with_footer({"comity.tabl_": SECRET, "comity.table": "pyarrow.Table"}), b"tabl_", b"table"
        ),
        "Spark column": write_with_footer(describe_for_spark("ward", "days", SECRET)),
        "Spark comment": write_with_footer(describe_for_spark("ward", "days", comment=SECRET)),
        "Comity's Arrow columns": with_entry("comity.arrow_columns", [SECRET]),
        "Comity's DuckDB types": with_entry("comity.duckdb_types", {SECRET: ["UUID"]}),
        "Comity's labels": with_entry("comity.layout", {"labels": {"1001": [1001]}}),
        "Comity's name of the labels": with_entry("comity.layout", {"axes": [SECRET]}),
    }


STALE_FILES = build_stale_files()


@pytest.mark.parametrize("name", STALE_FILES)
def test_metadata_about_anything_but_the_columns_is_rejected(check, name):
    assert check(STALE_FILES[name], columns=["ward", "days"]) == REJECTED


@pytest.mark.filterwarnings("ignore:The DataFrame has column names of mixed type")
@pytest.mark.parametrize("name", FRAMES)
def test_pandas_metadata_of_everyday_frames_is_accepted(check, name):
    frame = FRAMES[name].rename_axis(columns=[None] * FRAMES[name].columns.nlevels)
    try:
        table = pa.Table.from_pandas(frame.reset_index(drop=True))
        data = to_parquet(table)
    except (pa.ArrowException, OSError):
        # Arrow itself can't write this frame.
        return
    # Without any metadata, the file shows whether the check objects to its rows or categories.
    assert check(data) == check(to_parquet(table.replace_schema_metadata()))


def test_harmless_differences_in_pandas_metadata_are_accepted(check):
    pivot = FRAME.dropna().pivot_table(columns="ward", values="days").reset_index(drop=True)
    assert check(to_parquet(pivot), columns=["north", "south", "ward"]) == ""
    assert check(write_without(FRAME.iloc[[2, 0, 1]], "__index_level_0__")) == ""
    zoned_table = pa.Table.from_pandas(FRAME.assign(days=pd.Timestamp("2026-01-01", tz="Europe/Berlin")))
    assert check(to_parquet(zoned_table.set_column(1, "days", TABLE["days"]))) == ""


def test_every_entry_that_comity_stores_is_accepted_under_a_permit_that_changes_nothing(check):
    frame = pd.DataFrame({1: pd.Categorical(["b", "a"], ["b", "a"]), 2: pd.Categorical([1, 2])})
    frame = frame.assign(count=pd.array([1, None], "Int64"), size=pd.array([1, 2], "int8[pyarrow]"))
    table = convert_to_arrow(frame.rename_axis(columns="month"))
    table = table.replace_schema_metadata({**table.schema.metadata, b"comity.table": b"pyarrow.Table"})
    data = serialize_table(table, "parquet")
    assert pq.read_schema(io.BytesIO(data)).metadata.keys() == STORED_METADATA_KEYS
    assert check(data, mode="execute", export=None) == ""


@pytest.mark.parametrize("is_list", [False, True])
@pytest.mark.parametrize("kind", [pl.Categorical, pl.Enum(["north", "south", SECRET])])
def test_polars_categories_are_accepted_only_if_the_rows_use_them(check, kind, is_list):
    wards = ["north", "south", SECRET] * 2
    frame = pl.DataFrame({"ward": [[ward] for ward in wards] if is_list else wards})
    frame = frame.cast(pl.List(kind) if is_list else kind)
    for rows in (2, 6):
        assert check(write_with_polars(frame, row_group_size=rows)) == ""
    data = write_with_polars(frame.head(2), compression="uncompressed")
    has_leftover = SECRET.encode() in data or isinstance(kind, pl.Enum)
    assert check(data) == (REJECTED if has_leftover else "")
