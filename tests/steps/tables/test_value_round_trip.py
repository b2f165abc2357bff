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


def chosen(rng: random.Random, rows: int, *values: Any) -> list[Any]:
    """Some of these values in any order, and gaps."""
    return [rng.choice([None, *values]) for _ in range(rows)]


def plain_columns(rng: random.Random, rows: int) -> dict[str, pa.Array]:
    """Columns of all types that each store has."""

    def column(kind: Any, *values: Any) -> pa.Array:
        return pa.array(chosen(rng, rows, *values), kind)

    stages = pa.array(["low", "middle", "high", "never"])
    codes = ["NA", "01067", "1E10", "", "true", "None", "-", 'a "b", c', "line\nend", " x ", "2026-01-01"]
    summer = [
        dt.datetime(2023, 10, 29, 0, 30, tzinfo=dt.UTC),
        dt.datetime(2023, 10, 29, 1, 30, tzinfo=dt.UTC),
    ]
    local = [
        dt.datetime.fromisoformat(each) for each in ("1583-01-01T01:02:03.000456", "2900-12-31", "2026-01-01")
    ]
    return {
        "codes": column(pa.string(), *codes),
        "numbers as text": column(pa.string(), "007", "7"),
        "category": column(pa.string(), "b", "a").dictionary_encode(),
        "stage": pa.DictionaryArray.from_arrays(column(pa.int8(), 0, 1, 2), stages, ordered=True),
        "truth": column(pa.bool_(), True, False),
        "id": column(pa.int64(), 9_007_199_254_740_993, -1, 0),
        "large": column(pa.uint64(), 2**64 - 1, 1),
        "float": column(pa.float64(), 0.1, 1e300, -0.5, 3.0, float("inf")),
        "price": column(pa.decimal128(30, 2), Decimal("1.10"), Decimal("-12345678901234567890.12")),
        "day": column(pa.date32(), dt.date(1583, 1, 1), dt.date(2900, 1, 1), dt.date(2026, 2, 28)),
        "at": column(pa.timestamp("us"), *local),
        "nanoseconds": column(pa.timestamp("ns"), pd.Timestamp("2026-01-01 00:00:00.000000001")),
        "moment": column(pa.timestamp("us", "Europe/Berlin"), *summer),
        "clock": column(pa.time64("us"), dt.time(23, 59, 59, 999_999), dt.time(0)),
        "nothing": pa.nulls(rows, pa.string()),
        "null": pa.nulls(rows),
    }


def other_columns(rng: random.Random, rows: int) -> dict[str, pa.Array]:
    """Columns of types that only Parquet has."""
    return {
        "span": pa.array(chosen(rng, rows, dt.timedelta(days=-3, microseconds=5)), pa.duration("us")),
        "bytes": pa.array(chosen(rng, rows, b"\x00\xff", b""), pa.binary()),
        "list": pa.array(chosen(rng, rows, [9_007_199_254_740_993, None], []), pa.list_(pa.int64())),
        "texts": pa.array(chosen(rng, rows, ["NA", None]), pa.list_(pa.string())),
        "record": pa.array(chosen(rng, rows, {"a": 2**60 + 1, "b": "x"}, {"a": None, "b": None})),
    }


WHOLE = {pa.int64(): pd.Int64Dtype(), pa.uint64(): pd.UInt64Dtype()}
KINDS: dict[str, Any] = {
    "arrow": lambda table: table,
    "polars": pl.from_arrow,
    "pandas": lambda table: table.to_pandas(types_mapper=WHOLE.get, integer_object_nulls=True),
    "pandas of arrow": lambda table: table.to_pandas(types_mapper=pd.ArrowDtype),
}


def passed_on(value: Any, store: str, folder: Path) -> Any:
    """A returned table as the next step gets it."""
    table = with_table_kind(convert_to_arrow(value), get_default_table_kind(value))
    if store != "duckdb":
        form: Any = store
        return AS_RETURNED.convert_table(
            parse_table(serialize_table(table, form), form, as_arrow=store == "parquet")
        )
    database = DuckDBStorage(folder / "study.duckdb")
    database.commit_version(SLOT, database.stage(SLOT, database.prepare(table)), b"")
    kept = database.load_current_table(SLOT)
    assert kept is not None
    return AS_RETURNED.convert_table(restore_original_types(kept.table, kept.types))


def meaning(value: Any) -> Any:
    """A cell, whatever type holds it."""
    if isinstance(value, dict):
        return {name: meaning(each) for name, each in value.items()}
    if isinstance(value, list):
        return [meaning(each) for each in value]
    if value is None or value != value:  # noqa: PLR0124  # NaN and NaT
        return None
    if isinstance(value, dt.datetime) and value.tzinfo is not None:
        return value.astimezone(dt.UTC)
    return value


def cells(value: Any) -> dict[str, list[Any]]:
    return {name: meaning(column) for name, column in convert_to_arrow(value).to_pydict().items()}


def types_of(value: Any) -> list[Any]:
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
            columns = plain_columns(rng, rows) | (other_columns(rng, rows) if store == "parquet" else {})
            table = pa.table(columns)
            for kind, made in KINDS.items():
                value = made(table)
                back = passed_on(value, store, tmp_path)
                assert cells(back) == cells(table), (seed, rows, kind)
                if store != "csv":
                    assert type(back) is type(value)
                if store != "csv" and (rows or kind != "pandas"):
                    assert types_of(back) == types_of(value), (seed, rows, kind)


@pytest.mark.slow
def test_single_column_csv_keeps_all_rows(tmp_path: Path) -> None:
    for name, column in plain_columns(random.Random(1), 25).items():
        if name != "price":
            back = passed_on(pa.table({name: column}), "csv", tmp_path)
            assert cells(back) == cells(pa.table({name: column}))


def test_datetime_categories_and_large_decimals_round_trip_through_csv(tmp_path: Path) -> None:
    for values in (pd.Categorical(pd.to_datetime(["2026-01-01", None])), [Decimal(10) ** 30, None]):
        frame = pd.DataFrame({"c": values})
        assert cells(passed_on(frame, "csv", tmp_path)) == cells(frame)


def test_unsupported_duckdb_type_error_reports_column_and_fix(tmp_path: Path) -> None:
    for name, column in other_columns(random.Random(1), 9).items():
        if name != "bytes":
            with pytest.raises(
                UnwritableError, match=rf"Column '{name}' has type .*\. Cast it to a primitive type"
            ):
                passed_on(pa.table({name: column}), "duckdb", tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_sparse_columns_are_read_back_as_dense(tmp_path: Path) -> None:
    frame = pd.DataFrame(
        {"n": pd.arrays.SparseArray([0, 0, 1]), "x": pd.arrays.SparseArray([1.5, None, None])}
    )
    for store in ("parquet", "csv", "duckdb"):
        back = passed_on(frame, store, tmp_path)
        pd.testing.assert_frame_equal(back, pd.DataFrame({"n": [0, 0, 1], "x": [1.5, None, None]}))
