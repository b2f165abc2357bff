"""Tests that codes, phone numbers, fractions without a leading zero, and maps survive a round trip."""

from __future__ import annotations

from datetime import date, datetime
from typing import Any

import pandas as pd
import pyarrow as pa
import pytest

from comity.node.client import PermittedOutput
from comity.steps.enforcement.restriction import restrict_table
from comity.steps.storage.files.storage import read_written_cells
from comity.steps.tables.arrow import convert_to_arrow, parse_table, serialize_table
from comity.steps.tables.csv_normalization import normalize_csv
from comity.steps.tables.formats import CsvSettings, UnwritableError

CODES = ["250.1", "250.10"]


def read_column_x(data: bytes) -> list[Any]:
    frame: Any = parse_table(data, "csv", as_arrow=False)
    return [None if pd.isna(value) else value for value in frame["x"]]


@pytest.mark.mostly_slow(8)
@pytest.mark.parametrize(
    ("text", "decimal", "values"),
    [
        ("n,x\n1,+4922147800\n2,\n3,22147800\n", "", ["+4922147800", None, "22147800"]),
        ("n;x\n1,5;+49 221 478\n2;+49 301 234\n", ",", ["+49 221 478", "+49 301 234"]),
        ("n,x\n1,+3\n2,-2\n", "", [3, -2]),
        ("n;x\n1;,5\n2;-,25\n3;+1.234,5\n4;\u22121,5\n", ",", [0.5, -0.25, 1234.5, -1.5]),
        ("n;x\n1;.5\n2;1,234.5\n", ".", [0.5, 1234.5]),
        ('n,x\n1,"250.1"\n2,"250.10"\n', "", CODES),
        ('n;x\r\n1,5;"250.1"\r\n\r\n2;"250.10"\r\n', ",", CODES),
        ('"n","x"\n"1","250.1"\n"2","250.10"\n', "", CODES),
        ('"n"\t"x"\n"1"\t"250.1"\n"2"\t"250.10"\n', "", CODES),
        ('"","n","x"\n"1",1,"250.1"\n"2",2,"250.10"\n"3",3,NA\n', "", [*CODES, None]),
        ('n;x\n"1";"7"\n"2";"8"\n', "", [7, 8]),
        ('n,x\n1,"61,5"\n2,"72,0"\n', ",", [61.5, 72.0]),
    ],
)
def test_cell_values_are_preserved_when_csv_is_rewritten(text: str, decimal: str, values: Any) -> None:
    data = normalize_csv(text.encode(), CsvSettings(decimal=decimal))
    assert read_column_x(data) == values
    only_x = PermittedOutput("a.example/t", "", "restrict", ["x"], False, [])
    assert (
        read_column_x(serialize_table(restrict_table(read_written_cells(data, "csv"), only_x).table, "csv"))
        == values
    )


def test_fraction_without_leading_zero_requires_decimal_setting() -> None:
    with pytest.raises(UnwritableError, match=r"line 2, column 2 \('x'\).*Set `decimal"):
        normalize_csv(b"n;x\n1;,5\n2;3\n", CsvSettings())


@pytest.mark.parametrize(
    ("rows", "item"),
    [
        ([[("I21.4", 2)], None, [], [("J18.9", None), ("E11.9", 3)]], pa.int64()),
        ([[("I21.4", date(2026, 1, 2))]], pa.date32()),
        ([[("ward", [("I21.4", 2)])]], pa.map_(pa.string(), pa.int64())),
    ],
)
def test_map_column_round_trips_through_pandas(rows: Any, item: Any) -> None:
    maps = pa.array(rows, pa.map_(pa.string(), item))
    frame = pa.table({"n": range(len(rows)), "x": maps}).to_pandas()
    restored_frame: Any = parse_table(
        serialize_table(convert_to_arrow(frame), "parquet"), "parquet", as_arrow=True
    )
    assert (restored_frame.column_names, restored_frame["x"].to_pylist()) == (["n", "x"], rows)


@pytest.mark.parametrize(
    ("cell", "message"),
    [
        ([("a", 1), ("b", "Ada")], "lists of key-value pairs"),
        ([("a", 1), ("a", 2)], "lists of key-value pairs"),
        (
            [("a", date(2026, 1, 2)), ("b", datetime.fromisoformat("2026-01-02 03:04"))],
            "lists of key-value pairs",
        ),
        ([1, "Ada"], "Use a single type for the nested values"),
    ],
)
def test_unwritable_list_error_describes_contents_without_values(cell: Any, message: str) -> None:
    with pytest.raises(UnwritableError, match=f"Cannot write column 'x', .*{message}") as raised:
        convert_to_arrow(pd.DataFrame({"x": [cell]}))
    assert "Ada" not in str(raised.value)
