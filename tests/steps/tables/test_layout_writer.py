"""Tests the bytes that a layout produces, the values that it refuses, and its settings."""

import io
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal

import pyarrow as pa
import pytest

from comity.node.cli.running.export_layout import parse_layout
from comity.node.client.file_layout import resolve_layout
from comity.protocol.errors import ConfigError
from comity.steps.tables.batches import EVEN_BATCH_ROWS, to_batches
from comity.steps.tables.csv_batches import write_large_csv
from comity.steps.tables.csv_cells import STREAMED_CELLS_METADATA
from comity.steps.tables.formats import UnwritableError
from comity.steps.tables.layout_writer import LayoutWriter
from comity.steps.tables.stable_types import UNCONSTRAINED_DECIMAL, cast_to_stable_types

MOMENT = datetime.fromisoformat("2027-01-08 16:05:09.250")
TABLE = pa.table(
    {
        "text": ["a,b", "", None],
        "day": [date(2027, 1, 8), None, date(1999, 12, 31)],
        "amount": pa.array([Decimal(0), Decimal("-0.00000001"), None], pa.decimal128(12, 8)),
        "flag": [True, False, None],
    }
)


def write(table, *settings, columns=(), name="file.csv"):
    layout = resolve_layout(parse_layout(settings, columns), name)
    return b"".join(LayoutWriter(to_batches(table), layout).iter_chunks())


def write_column(values, *settings):
    """Write a column called `v` next to another one, and return its cells."""
    table = pa.table({"v": values, "n": [1] * len(values)})
    lines = write(table, "separator=|", "header=false", *settings, columns=["v", "n"]).decode().splitlines()
    return [line.removesuffix("|1") for line in lines]


def test_default_layout_is_the_stored_csv_without_type_marks():
    stored = io.BytesIO()
    write_large_csv(to_batches(TABLE), stored)
    rows = b'"a,b",2027-01-08,0.00000000,True\n"",,-0.00000001,False\n,1999-12-31,,\n'

    assert write(TABLE) == b"text,day,amount,flag\n" + rows
    assert stored.getvalue() == b'text,"day","amount",flag\n' + rows


@pytest.mark.parametrize(
    ("values", "settings", "cells"),
    [
        (["a", "b|c", 'd"', "", None], ["quoting=minimal"], ["a", '"b|c"', '"d"""', '""', ""]),
        (['5" disk', "", None], ["quoting=none", r"null=\N"], ['5" disk', "", r"\N"]),
        (["", None], ["quoting=none", "empty_as_null=true"], ["", ""]),
        ([True, False, None], ["true=Y", "false=N", "null=U"], ["Y", "N", "U"]),
        ([date(2027, 3, 8), None], ["date_format=%d-%b-%y %%"], ["08-Mar-27 %", ""]),
        ([date(1, 3, 1)], ["date_format=%Y%m"], ["000103"]),
        (pa.array([None], pa.date32()), ["date_format=%Y%m%d"], [""]),
        ([MOMENT], ["timestamp_format=%Y%m%dT%H%M%S.%3f"], ["20270108T160509.250"]),
        ([MOMENT], ["date_format=%Y%m%d"], ["2027-01-08 16:05:09.250000"]),
        (
            [datetime(2027, 1, 1, tzinfo=timezone(timedelta(hours=2)))],
            ["timestamp_format=%Y-%m-%d %H:%M:%S.%fZ"],
            ["2026-12-31 22:00:00.000000Z"],
        ),
        ([datetime(2027, 1, 8, tzinfo=UTC)], ["v.date_format=%m/%d/%Y"], ["01/08/2027"]),
        (["2027-01-08", "", None], ["v.date_format=%m/%d/%Y"], ["01/08/2027", "", ""]),
        ([Decimal("1.500"), Decimal(-2), None], ["decimal_places=2"], ["1.50", "-2.00", ""]),
        ([1e-7, 1e16], ["decimal_places=7"], ["0.0000001", "10000000000000000.0000000"]),
        ([20.0], ["decimal_places=0"], ["20"]),
        ([1.5], ["decimal_separator=,"], ["1,5"]),
        ([7], ["decimal_places=2"], ["7"]),
        (["7", "1.5"], ["v.decimal_places=2", "decimal_separator=,"], ["7,00", "1,50"]),
        (["1.5"], ["decimal_separator=,"], ['"1.5"']),
    ],
)
def test_values_are_spelled_as_specified(values, settings, cells):
    assert write_column(values, *settings) == cells


@pytest.mark.parametrize(
    ("values", "settings", "remedy"),
    [
        (["qz|x"], ["quoting=none"], "quoting=minimal"),
        (["qz\rx"], ["quoting=none"], "quoting=minimal"),
        (['"qz'], ["quoting=none"], "quoting=minimal"),
        ([1.5], ["quoting=none", "separator=,", "decimal_separator=,"], "quoting=minimal"),
        ([""], ["quoting=none"], "empty_as_null=true"),
        ([""], ["quoting=all", 'null=""'], "empty_as_null=true"),
        (["qz"], ["null=qz"], "null=other"),
        ([-77], ["null=-77"], "null=other"),
        (["qz\u0142"], ["encoding=cp1252"], "encoding=utf-8"),
        # This codec would write a backslash without an error.
        (["qz\u00a5"], ["encoding=shift_jis"], "encoding=utf-8"),
        ([Decimal("77.125")], ["decimal_places=2"], "decimal_places=3"),
        ([0.1 + 0.2], ["decimal_places=2"], "decimal_places=17"),
        ([float("nan")], ["decimal_places=2"], ""),
        (["qz"], ["v.decimal_places=2"], ""),
        (["qz"], ["v.date_format=%Y%m%d"], ""),
        ([77], ["v.date_format=%Y%m%d"], ""),
        ([MOMENT], ["v.date_format=%Y%m%d"], "v.date_format=%Y%m%d%H%M%S%f"),
        ([MOMENT], ["timestamp_format=%Y%m%d%H%M%S"], "timestamp_format=%Y%m%d%H%M%S%3f"),
        (pa.array([1], pa.timestamp("ns")), ["timestamp_format=%Y%m%d%H%M%S%f"], ""),
        ([date(1977, 1, 2)], ["date_format=%Y%m"], "date_format=%Y%m%d"),
        ([date(1968, 12, 31)], ["date_format=%y%m%d"], "date_format=%Y%m%d"),
        ([date(2069, 1, 1)], ["date_format=%y%m%d"], "date_format=%Y%m%d"),
        (pa.array([4_000_000], pa.date32()), ["date_format=%Y%m%d"], ""),
        (pa.array([2**31 - 1], pa.date32()), [], ""),
    ],
)
def test_unrepresentable_value_is_refused_by_its_column(values, settings, remedy):
    with pytest.raises(UnwritableError) as caught:
        write_column(values, *settings)

    assert (caught.value.cause.code, caught.value.cause.parameters) == (
        "column_not_writable",
        {"column": "v"},
    )
    assert not any(value in str(caught.value) for value in ("qz", "77", "2027"))
    if remedy:
        assert write_column(values, *settings, remedy)


def test_later_batches_are_checked_and_have_no_byte_order_mark():
    values = ["a"] * EVEN_BATCH_ROWS + ["\u00e9"]
    table = pa.table({"v": values})

    assert write(table, "encoding=utf-16", "quoting=none").decode("utf-16").split() == ["v", *values]
    with pytest.raises(UnwritableError):
        write(table, "encoding=ascii")


def test_only_column_never_produces_a_line_that_readers_skip():
    table = pa.table({"v": [None, " ", "", "\\."]})

    assert write(table, "quoting=minimal", "null=NULL") == b'v\nNULL\n" "\n""\n"\\."\n'
    with pytest.raises(UnwritableError):
        write(table, "quoting=minimal")


def test_header_is_quoted_like_the_values():
    table = pa.table({"a|b": [1], "c": [2]})

    assert write(table, name="file.psv.gz") == b'"a|b"|c\n1|2\n'
    assert write(table, "quoting=all", name="FILE.TSV") == b'"a|b"\t"c"\n"1"\t"2"\n'
    with pytest.raises(UnwritableError):
        write(table, "quoting=none", name="file.psv")


@pytest.mark.parametrize(
    "setting", ["date_format=%Y%m%d", "true=Y", "decimal_places=2", "decimal_separator=,"]
)
def test_setting_for_a_type_is_not_ignored_for_a_csv_source(setting):
    table = pa.table({"v": ["2027-01-08"]}, metadata=STREAMED_CELLS_METADATA)

    with pytest.raises(UnwritableError):
        write(table, setting)
    assert write(table, "v.date_format=%Y%m%d", columns=["v"]) == b"v\n20270108\n"


@pytest.mark.parametrize(
    ("settings", "columns", "name"),
    [
        *(
            ([setting], [], "file.txt")
            for setting in (
                "separator=||",
                'separator="',
                "seperator=|",
                "quoting",
                "quoting=some",
                "header=false",
                "encoding=unicode_escape",
                "encoding=none",
                "null=a,b",
                "true=False",
                "date_format=YYYYMMDD",
                "date_format=%Y%D",
                "decimal_places=-1",
                "v.decimal_places=2",
            )
        ),
        ([], ["a=x", "b=x"], "file.txt"),
        ([], ["a"], "file.parquet"),
        *(([], [], name) for name in ("a.xlsx", "a.json.gz", "a.parquet.gz", "a.csv.comity", "a.duckdb")),
    ],
)
def test_invalid_layout_is_refused(settings, columns, name):
    with pytest.raises(ConfigError):
        resolve_layout(parse_layout(settings, columns), name)


@pytest.mark.parametrize("text", ["NaN", "1" * 21, "1" * 40, "1" * 59, "1" * 90, "0." + "1" * 19])
def test_stable_type_never_changes_a_number(text):
    with pytest.raises(UnwritableError):
        cast_to_stable_types(pa.table({"v": [text]}), {"v": UNCONSTRAINED_DECIMAL})
