"""Tests that CSV is read exactly as written, rejecting extra cells and never reinterpreting strings."""

from __future__ import annotations

from datetime import date
from decimal import Decimal
from typing import Any

import pandas as pd
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.steps.tables.arrow import (
    convert_to_arrow,
    parse_table,
    parse_written_table,
    serialize_table,
    summarize_csv,
)
from comity.steps.tables.csv_cells import (
    BLOCK_BYTES,
    format_dates,
    read_csv_header,
    read_csv_strings,
    serialize_frame_to_csv,
)
from comity.steps.tables.formats import UnwritableError

NAMES = st.text(st.characters(codec="utf-8", exclude_characters="\0"), min_size=1, max_size=4)
ROWS = st.lists(st.tuples(st.text(max_size=6), st.text(max_size=6)), max_size=8)


def parse_frame(data: bytes) -> pd.DataFrame:
    table = parse_table(data, "csv", as_arrow=False)
    assert isinstance(table, pd.DataFrame)
    return table


def read_strings(data: bytes, **options: Any) -> dict[str, list[str | None]]:
    names = read_csv_header(data)
    columns: dict[str, list[str | None]] = read_csv_strings(data, names, names, **options).to_pydict()
    return columns


@pytest.mark.slow
@given(ROWS, st.lists(NAMES, min_size=2, max_size=2, unique=True))
def test_arbitrary_strings_round_trip_exactly(rows: list[tuple[str, str]], names: list[str]) -> None:
    """Line ends, quotes and commas included."""
    frame = pd.DataFrame(rows, columns=names, dtype=object)
    assert read_strings(serialize_frame_to_csv(frame)) == {
        name: [row[index] for row in rows] for index, name in enumerate(names)
    }


@pytest.mark.parametrize(
    "data",
    [
        b'"time"\n"patient-17",1\n"patient-18",2\n',
        b"time\nanna,f,1\n",
        b"time,sex\n1,1\n2\n",
        b"time,sex\n1,1,\n",
        b"time,sex\n1,1\n \n",
    ],
)
def test_ragged_rows_are_rejected_by_every_parser(data: bytes) -> None:
    for read in (
        lambda: parse_table(data, "csv", as_arrow=False),
        lambda: parse_table(data, "csv", as_arrow=True),
        lambda: parse_written_table(data, "csv"),
        lambda: summarize_csv(data, [], adopted=True),
        lambda: summarize_csv(data, ["time"]),
    ):
        with pytest.raises(UnwritableError, match="as many fields") as caught:
            read()
        assert "patient-17" not in str(caught.value)


@pytest.mark.parametrize("before", ["", "\n", "\r\n\r\n"])
def test_blank_lines_before_header_are_skipped(before: str) -> None:
    assert read_strings(f"{before}time,sex\n1,f\n".encode()) == {"time": ["1"], "sex": ["f"]}


def test_duplicate_column_names_are_rejected() -> None:
    """A permit for the name is not one for both."""
    with pytest.raises(UnwritableError, match="both named"):
        summarize_csv(b"time,time\n1,anna\n", [], adopted=True)


def test_unnamed_column_gets_pandas_placeholder_name() -> None:
    """`write.csv` of R writes the names of rows so."""
    data = b'"","time"\n"1",7\n'
    table = parse_frame(data)
    assert read_csv_header(data) == list(table.columns) == ["Unnamed: 0", "time"]
    assert summarize_csv(data, [], adopted=True).names == ("Unnamed: 0", "time")


def test_cells_are_read_verbatim_and_empty_cells_can_be_null() -> None:
    data = b"site\n007\n7\n7.0\nNA\nnull\n 7\n"
    assert read_strings(data, empty_is_none=True)["site"] == ["007", "7", "7.0", "NA", "null", " 7"]
    assert read_strings(b'a,b\n,""\n', empty_is_none=True) == {"a": [None], "b": [None]}
    assert read_strings(b'a,b\n,""\n') == {"a": [""], "b": [""]}


def test_column_name_can_contain_nul_byte() -> None:
    """Arrow loses rows if it skips such a header."""
    assert read_strings(b"a,b\0\n1,2\n3,4\n") == {"a": ["1", "3"], "b\0": ["2", "4"]}


@pytest.mark.parametrize("data", [b"a,b", b"a,b\n", b"\xef\xbb\xbfa,b\r\n"])
def test_header_only_file_is_empty_table(data: bytes) -> None:
    assert read_strings(data) == {"a": [], "b": []}


def test_row_can_exceed_block_size() -> None:
    long_text = "x" * (BLOCK_BYTES + 1)
    assert read_strings(f'a,b\n1,2\n"{long_text}",4\n'.encode()) == {"a": ["1", long_text], "b": ["2", "4"]}


def test_numeric_types_are_inferred_as_in_pandas() -> None:
    table = parse_frame(b"n,share,ok,large\n7,NA,TRUE,18446744073709551615\n8,1e+05,False,\n")
    assert (table["n"].sum(), table["share"].isna().tolist(), table["ok"].sum()) == (15, [True, False], 1)
    assert table["large"][0] == 2**64 - 1


def test_numeric_looking_codes_remain_strings() -> None:
    """Codes of countries, postcodes and articles."""
    written = b"country,postcode,code,day\nNA,01067,1E10,2024-03-05\nDE,10115,22,\n"
    table = parse_frame(written)
    assert table.fillna("").to_numpy().tolist() == [
        ["NA", "01067", "1E10", "2024-03-05"],
        ["DE", "10115", "22", ""],
    ]


@pytest.mark.parametrize("as_arrow", [False, True])
def test_string_columns_round_trip_without_type_inference(*, as_arrow: bool) -> None:
    """Whatever they look like, and whether a row above them is empty."""
    read_strings = {
        "whole": [None, "10115", "7"],
        "missing": ["NA", None, "null"],
        "truth": ["True", "false", None],
        "share": ["1.50", "-2", "1e5"],
        "a, b": ["x", "NA", "\r"],
    }
    others = {"n": [1, 2, 3], "gap": [None, 1.5, 2.5], "ok": [True, False, True]}
    frame = pd.DataFrame(read_strings | others)
    table: Any = parse_table(serialize_table(convert_to_arrow(frame), "csv"), "csv", as_arrow=as_arrow)
    rows = (
        table.to_pylist() if as_arrow else table.astype(object).where(table.notna(), None).to_dict("records")
    )
    assert rows == frame.astype(object).where(frame.notna(), None).to_dict("records")


def test_unquoted_na_from_r_is_read_as_null() -> None:
    """R writes names and texts in quotes, and `NA` without quotes."""
    table = parse_frame(b'"","site"\n"1","a"\n"2",NA\n')
    assert table["site"].isna().tolist() == [False, True]


@pytest.mark.parametrize("others", [{}, {"id": [1, 2, 3]}, {"day": [date(2024, 1, 1)] * 3}])
@pytest.mark.parametrize("name", ["amount", "amount, EUR", 'the "amount"'])
@pytest.mark.parametrize(
    "values", [[None, Decimal("0.10"), Decimal("-0.30")], [date(2024, 3, 5), None, date(2024, 3, 6)]]
)
def test_decimals_and_dates_keep_their_type_under_any_name(
    others: dict[str, Any], name: str, values: list[Any]
) -> None:
    data = serialize_table(convert_to_arrow(pd.DataFrame({**others, name: values})), "csv")
    assert convert_to_arrow(parse_frame(data))[name].to_pylist() == values


@pytest.mark.parametrize(
    ("unit", "zone", "value", "text"),
    [
        ("s", "UTC", 0, "1970-01-01 00:00:00Z"),
        ("s", "Etc/UTC", 0, "1970-01-01 00:00:00+00:00"),
        ("ms", "-00:30", -1, "1969-12-31 23:29:59.999-00:30"),
        ("s", "Europe/Oslo", 1_720_000_000, "2024-07-03 11:46:40+02:00"),
        ("s", "America/New_York", 2_224_729_800, "2040-07-01 00:30:00-04:00"),
        ("ns", "America/New_York", 2_209_006_800 * 10**9, "2040-01-01 00:00:00.000000000-05:00"),
        ("s", "Europe/Oslo", 253_386_403_200, "9999-07-01 02:00:00+02:00"),
        ("s", "Europe/Oslo", 253_418_025_600, "10000-07-01 02:00:00+02:00"),
        ("s", "Africa/Monrovia", 0, "1970-01-01 00:00:00Z"),
        ("ns", "+05:30", 2**63 - 1, "2262-04-11 23:47:16.854775807Z"),
    ],
)
def test_zoned_timestamps_have_their_offset_unless_it_would_change_the_time(unit, zone, value, text):
    column = pa.array([value, None], pa.timestamp(unit, zone))

    assert format_dates(column).to_pylist() == [text, None]
