"""Tests that the next step receives the values that a step returned, for every table type and store."""

from __future__ import annotations

import datetime as dt
import random
from decimal import Decimal
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

from comity.steps.storage.duckdb.storage import DuckDBStorage
from comity.steps.storage.interfaces import AssetPartition
from comity.steps.tables.arrow import convert_to_arrow, parse_table, serialize_table
from comity.steps.tables.data_frames import RequestedTableType, get_default_table_kind, with_table_kind
from comity.steps.tables.formats import UnwritableError
from comity.steps.tables.original_types import restore_original_types

BERLIN = ZoneInfo("Europe/Berlin")
SLOT = AssetPartition(("released",))
AS_RETURNED = RequestedTableType(kind=None, by_partition=False, columns=None)


def choose_values(rng: random.Random, rows: int, *values: Any) -> list[Any]:
    """Some of these values in any order, and gaps."""
    return [rng.choice([None, *values]) for _ in range(rows)]


def generate_common_columns(rng: random.Random, rows: int) -> dict[str, pa.Array]:
    """Columns of all types that each store has."""

    def build_column(kind: Any, *values: Any) -> pa.Array:
        return pa.array(choose_values(rng, rows, *values), kind)

    stages = pa.array(["low", "middle", "high", "never"])
    codes = ["NA", "01067", "1E10", "", "true", "None", "-", 'a "b", c', "line\nend", " x ", "2026-01-01"]
    dst_times = [
        dt.datetime(2023, 10, 29, 0, 30, tzinfo=dt.UTC),
        dt.datetime(2023, 10, 29, 1, 30, tzinfo=dt.UTC),
    ]
    local = [
        dt.datetime.fromisoformat(text) for text in ("1583-01-01T01:02:03.000456", "2900-12-31", "2026-01-01")
    ]
    return {
        "codes": build_column(pa.string(), *codes),
        "numbers as text": build_column(pa.string(), "007", "7"),
        "category": build_column(pa.string(), "b", "a").dictionary_encode(),
        "stage": pa.DictionaryArray.from_arrays(build_column(pa.int8(), 0, 1, 2), stages, ordered=True),
        "truth": build_column(pa.bool_(), True, False),
        "id": build_column(pa.int64(), 9_007_199_254_740_993, -1, 0),
        "large": build_column(pa.uint64(), 2**64 - 1, 1),
        "float": build_column(pa.float64(), 0.1, 1e300, -0.5, 3.0, float("inf")),
        "price": build_column(pa.decimal128(30, 2), Decimal("1.10"), Decimal("-12345678901234567890.12")),
        "day": build_column(pa.date32(), dt.date(1583, 1, 1), dt.date(2900, 1, 1), dt.date(2026, 2, 28)),
        "at": build_column(pa.timestamp("us"), *local),
        "nanoseconds": build_column(pa.timestamp("ns"), pd.Timestamp("2026-01-01 00:00:00.000000001")),
        "moment": build_column(pa.timestamp("us", "Europe/Berlin"), *dst_times),
        "clock": build_column(pa.time64("us"), dt.time(23, 59, 59, 999_999), dt.time(0)),
        "nothing": pa.nulls(rows, pa.string()),
        "null": pa.nulls(rows),
    }


def generate_parquet_columns(rng: random.Random, rows: int) -> dict[str, pa.Array]:
    """Columns of types that only Parquet has."""
    return {
        "span": pa.array(choose_values(rng, rows, dt.timedelta(days=-3, microseconds=5)), pa.duration("us")),
        "bytes": pa.array(choose_values(rng, rows, b"\x00\xff", b""), pa.binary()),
        "list": pa.array(choose_values(rng, rows, [9_007_199_254_740_993, None], []), pa.list_(pa.int64())),
        "texts": pa.array(choose_values(rng, rows, ["NA", None]), pa.list_(pa.string())),
        "record": pa.array(choose_values(rng, rows, {"a": 2**60 + 1, "b": "x"}, {"a": None, "b": None})),
    }


INTEGER_DTYPES = {pa.int64(): pd.Int64Dtype(), pa.uint64(): pd.UInt64Dtype()}
KINDS: dict[str, Any] = {
    "arrow": lambda table: table,
    "polars": pl.from_arrow,
    "pandas": lambda table: table.to_pandas(types_mapper=INTEGER_DTYPES.get, integer_object_nulls=True),
    "pandas of arrow": lambda table: table.to_pandas(types_mapper=pd.ArrowDtype),
}


def round_trip(value: Any, store: str, folder: Path) -> Any:
    """A returned table as the next step gets it."""
    table = with_table_kind(convert_to_arrow(value), get_default_table_kind(value))
    if store != "duckdb":
        file_format: Any = store
        return AS_RETURNED.convert_table(
            parse_table(serialize_table(table, file_format), file_format, as_arrow=store == "parquet")
        )
    database = DuckDBStorage(folder / "study.duckdb")
    database.commit_version(SLOT, database.stage(SLOT, database.prepare(table)), b"")
    stored_version = database.load_current_table(SLOT)
    assert stored_version is not None
    return AS_RETURNED.convert_table(restore_original_types(stored_version.table, stored_version.types))


def normalize_cell(value: Any) -> Any:
    """A cell, whatever type holds it."""
    if isinstance(value, dict):
        return {name: normalize_cell(item) for name, item in value.items()}
    if isinstance(value, list):
        return [normalize_cell(item) for item in value]
    if value is None or value != value:  # noqa: PLR0124  # NaN and NaT
        return None
    if isinstance(value, dt.datetime) and value.tzinfo is not None:
        return value.astimezone(dt.UTC)
    return value


def read_cells(value: Any) -> dict[str, list[Any]]:
    return {name: normalize_cell(column) for name, column in convert_to_arrow(value).to_pydict().items()}


def list_column_types(value: Any) -> list[Any]:
    """pandas has no type for categories of nothing, as in a column of gaps or without rows."""
    types = convert_to_arrow(value).schema.types
    if not isinstance(value, pd.DataFrame):
        return types
    return [
        pa.null() if pa.types.is_dictionary(kind) and pa.types.is_null(kind.value_type) else kind
        for kind in types
    ]


@pytest.mark.slow
@pytest.mark.parametrize("store", ["parquet", "csv", "duckdb"])
def test_values_round_trip_for_every_table_type_and_store(
    tmp_path: Path, store: str, *, thorough: bool
) -> None:
    for seed in range(8 if thorough else 1):
        rng = random.Random(seed)
        for rows in (25, 1, 0):
            columns = generate_common_columns(rng, rows) | (
                generate_parquet_columns(rng, rows) if store == "parquet" else {}
            )
            table = pa.table(columns)
            for kind, convert in KINDS.items():
                value = convert(table)
                restored_table = round_trip(value, store, tmp_path)
                assert read_cells(restored_table) == read_cells(table), (seed, rows, kind)
                if store != "csv":
                    assert type(restored_table) is type(value)
                if store != "csv" and (rows or kind != "pandas"):
                    assert list_column_types(restored_table) == list_column_types(value), (seed, rows, kind)


@pytest.mark.slow
def test_single_column_csv_keeps_all_rows(tmp_path: Path) -> None:
    for name, column in generate_common_columns(random.Random(1), 25).items():
        if name != "price":
            restored_table = round_trip(pa.table({name: column}), "csv", tmp_path)
            assert read_cells(restored_table) == read_cells(pa.table({name: column}))


def test_datetime_categories_and_large_decimals_round_trip_through_csv(tmp_path: Path) -> None:
    for values in (pd.Categorical(pd.to_datetime(["2026-01-01", None])), [Decimal(10) ** 30, None]):
        frame = pd.DataFrame({"c": values})
        assert read_cells(round_trip(frame, "csv", tmp_path)) == read_cells(frame)


def test_unsupported_duckdb_type_error_reports_column_and_fix(tmp_path: Path) -> None:
    for name, column in generate_parquet_columns(random.Random(1), 9).items():
        if name != "bytes":
            with pytest.raises(
                UnwritableError, match=rf"Column '{name}' has type .*\. Cast it to a primitive type"
            ):
                round_trip(pa.table({name: column}), "duckdb", tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_sparse_columns_are_read_back_as_dense(tmp_path: Path) -> None:
    frame = pd.DataFrame(
        {"n": pd.arrays.SparseArray([0, 0, 1]), "x": pd.arrays.SparseArray([1.5, None, None])}
    )
    for store in ("parquet", "csv", "duckdb"):
        restored_table = round_trip(frame, store, tmp_path)
        pd.testing.assert_frame_equal(restored_table, pd.DataFrame({"n": [0, 0, 1], "x": [1.5, None, None]}))
