"""Tests that combined partitions have the writer's order of categories, or no order and a warning."""

from __future__ import annotations

import duckdb
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from comity.steps.enforcement.restriction import restrict_table
from comity.steps.tables import batches
from comity.steps.tables.arrow import parse_table, serialize_table
from comity.steps.tables.batches import collect_table
from comity.steps.tables.data_frames import RequestedTableType
from comity.steps.tables.formats import UnwritableError
from comity.steps.tables.parquet_batches import ParquetTable, write_scratch_parquet
from permits import build_permitted_output

LEVELS = ["low", "medium", "high"]
ENUM = "enum('low', 'medium', 'high')"
WRITERS = {
    "pandas": lambda values: pd.DataFrame({"level": pd.Categorical(values, LEVELS, ordered=True)}),
    "polars": lambda values: pl.DataFrame({"level": values}, {"level": pl.Enum(LEVELS)}),
    "duckdb": lambda values: duckdb.sql(f"select unnest({values})::{ENUM} as level"),
}


def export(value: object) -> bytes:
    restricted = restrict_table(value, build_permitted_output("export", ["level"], []))
    return serialize_table(collect_table(restricted.table), "parquet")


def combine(files: list[bytes], kind: type) -> tuple[object, list[str]]:
    warnings: list[str] = []
    tables = [parse_table(file, "parquet", as_arrow=True) for file in files]
    return RequestedTableType.from_annotation(kind, None).combine_partitions(
        tables, warnings.append
    ), warnings


@pytest.mark.parametrize("writer", WRITERS)
def test_overlapping_partitions_restore_the_order(writer):
    files = [export(WRITERS[writer](values)) for values in (["high", "medium"], [], ["medium", "low"])]
    frame, warnings = combine(files, pd.DataFrame)
    assert list(frame.level) == ["high", "medium", "medium", "low"]
    assert list(frame.level.cat.categories) == LEVELS
    assert combine(files, duckdb.DuckDBPyRelation)[0].max("level").fetchall() == [("high",)]
    assert not warnings


@pytest.mark.parametrize("writer", WRITERS)
def test_undetermined_order_is_dropped_with_a_warning(writer):
    files = [export(WRITERS[writer](values)) for values in (["high"], ["low", "medium"])]
    frame, (warning,) = combine(files, pd.DataFrame)
    assert "'level'" in warning
    assert list(frame.level) == ["high", "low", "medium"]
    assert not frame.level.cat.ordered
    assert combine(files, pl.DataFrame)[0].schema["level"] == pl.Categorical
    assert combine(files, duckdb.DuckDBPyRelation)[0].types == ["VARCHAR"]


def write_categories(values: list[object], categories: object, *, ordered: bool = True) -> bytes:
    return export(pd.DataFrame({"level": pd.Categorical(values, categories, ordered=ordered)}))


def test_contradictory_orders_are_dropped_with_a_warning():
    frame, warnings = combine(
        [write_categories(LEVELS, order) for order in (LEVELS, LEVELS[::-1])], pd.DataFrame
    )
    assert (frame.level.cat.ordered, len(warnings)) == (False, 1)


@pytest.mark.parametrize("order", [[30, 10, 20], list(pd.interval_range(0, 3))], ids=["numbers", "intervals"])
def test_categories_that_are_not_strings_keep_their_order_or_warn(order):
    frame, warnings = combine(
        [write_categories(part, order) for part in (order[1:], order[:2])], pd.DataFrame
    )
    assert (list(frame.level.cat.categories), frame.level.cat.ordered, warnings) == (order, True, [])
    frame, warnings = combine(
        [write_categories(part, order) for part in (order[1:], order[:1])], pd.DataFrame
    )
    assert (list(frame.level), len(warnings)) == ([*order[1:], order[0]], 1)


def test_unordered_categories_stay_sorted_and_may_outgrow_their_index_type():
    labels = [f"{number:03}" for number in range(200)]
    files = [write_categories(part, part, ordered=False) for part in (labels[100:], labels[:100])]
    frame, warnings = combine(files, pd.DataFrame)
    assert (list(frame.level.cat.categories), warnings) == (labels, [])
    assert list(frame.level) == labels[100:] + labels[:100]


@pytest.mark.parametrize(("second", "is_ordered"), [(["low", "medium"], True), (["low"], False)])
def test_nested_categories_keep_their_order_or_warn(second, is_ordered):
    def write(categories: list[str]) -> bytes:
        items = pa.array(pd.Categorical(categories, categories, ordered=True))
        lists = pa.ListArray.from_arrays([0, len(items)], items)
        return serialize_table(pa.table({"level": pa.StructArray.from_arrays([lists], ["all"])}), "parquet")

    files = [write(["medium", "high"]), write(second)]
    table, warnings = combine(files, pa.Table)
    items = table["level"].chunk(0).field("all").flatten()
    assert items.to_pylist() == ["medium", "high", *second]
    assert (items.type.ordered, not warnings) == (is_ordered, is_ordered)
    if is_ordered:
        assert items.dictionary.to_pylist() == LEVELS
        relation, _ = combine(files, duckdb.DuckDBPyRelation)
        assert relation.project("list_max(level.all)").fetchall() == [("high",), ("medium",)]


def test_large_enum_keeps_its_order_when_it_is_restricted(monkeypatch):
    monkeypatch.setattr(batches, "LARGE_TABLE_BYTES", 1)
    table = batches.convert_to_arrow(WRITERS["duckdb"](["high", "low", "medium"]))
    file = export(table.to_reader(max_chunksize=1))
    assert pq.read_table(pa.BufferReader(file))["level"].chunk(0).dictionary.to_pylist() == LEVELS


def test_temporary_copy_of_a_large_database_table_keeps_the_order():
    table = batches.convert_to_arrow(WRITERS["pandas"](["high", "low"]))
    file = pa.BufferOutputStream()
    write_scratch_parquet(batches.BatchedTable(table.schema, iter([table])), file)
    copy = ParquetTable(file.getvalue().to_pybytes()).read_all()
    assert copy["level"].chunk(0).dictionary.to_pylist() == LEVELS


def test_partition_without_values_does_not_change_the_type():
    tables = [pa.table({"id": pa.array([None], pa.float64())}), pa.table({"id": [2**53 + 1]})]
    combined = RequestedTableType.from_annotation(pa.Table, None).combine_partitions(tables)
    assert combined["id"].to_pylist() == [None, 2**53 + 1]


def test_error_names_the_column_whose_types_conflict():
    tables = [pa.table({"id": [1], "code": [code]}) for code in (1, "a")]
    with pytest.raises(UnwritableError, match="'code'"):
        RequestedTableType.from_annotation(pa.Table, None).combine_partitions(tables)
