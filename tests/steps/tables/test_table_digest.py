"""Tests that the table digest in `docs/spec/table.md` depends on content and not on memory layout."""

from __future__ import annotations

import datetime as dt
import decimal
import math
import re
import struct
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

import hypothesis.strategies as st
import pyarrow as pa
import pytest
from hypothesis import given

from comity.steps.tables.digest import cast_to_canonical_types, compute_table_digest, iter_canonical_bytes
from comity.steps.tables.formats import UnwritableError

PAGE = Path(__file__).parents[3] / "docs" / "spec" / "table.md"


def compute_digest(table: Any) -> str:
    return compute_table_digest(table).digest


# The golden vector


def build_all_types_table() -> Any:
    """A table with a column of every type of the page, with missing values, and with those that are easily lost."""
    utc = dt.UTC
    moment = dt.datetime.fromisoformat("2024-02-29T12:30:15.250")
    before = dt.datetime.fromisoformat("1969-12-31")
    kinds: dict[str, tuple[Any, list[Any]]] = {
        "bool": (pa.bool_(), [True, None, False]),
        **{f"int{n}": (getattr(pa, f"int{n}")(), [-(2 ** (n - 1)), None, 7]) for n in (8, 16, 32, 64)},
        **{f"uint{n}": (getattr(pa, f"uint{n}")(), [2**n - 1, None, 7]) for n in (8, 16, 32, 64)},
        "float": (pa.float32(), [-0.0, math.nan, None]),
        "double": (pa.float64(), [-0.0, math.nan, None]),
        "decimal": (pa.decimal128(20, 2), [decimal.Decimal("-12.34"), None, decimal.Decimal("0.01")]),
        "text": (pa.string(), ["é", None, ""]),
        "bytes": (pa.binary(), [b"\x00\xff", None, b""]),
        "date": (pa.date32(), [moment.date(), None, dt.date(1969, 12, 31)]),
        "time": (pa.time64("us"), [moment.time(), None, dt.time()]),
        "s": (pa.timestamp("s"), [moment.replace(microsecond=0), None, before]),
        **{unit: (pa.timestamp(unit), [moment, None, before]) for unit in ("ms", "us", "ns")},
        "instant": (
            pa.timestamp("us", "UTC"),
            [moment.replace(tzinfo=utc), None, dt.datetime(1970, 1, 1, tzinfo=utc)],
        ),
    }
    return pa.table(
        {name: pa.array(values, kind, from_pandas=False) for name, (kind, values) in kinds.items()}
    )


def test_digest_matches_golden_vector() -> None:
    result = compute_table_digest(build_all_types_table())
    assert (result.size, result.digest) == (GOLDEN_SIZE, GOLDEN)


GOLDEN_SIZE = 727
GOLDEN = "c2a7bf543bb5908f7879e020a8c6ba68c67bef612959024e4cb7cf4d57008f75"


def test_digest_matches_spec_example() -> None:
    text = PAGE.read_text(encoding="utf-8").partition("## Example")[2].partition("## 1.")[0]
    lines = re.findall(r"^    ((?:[0-9a-f]{2} ?)+)$", text, re.MULTILINE)
    table = pa.table({"n": pa.array([1, None, -2], pa.int16()), "s": pa.array(["a", None, "é"])})
    assert [bytes(part).hex(" ") for part in iter_canonical_bytes(table)] == lines
    result = compute_table_digest(table)
    assert f"SHA-256   {result.digest}\n" in text
    assert f"has {result.size} bytes" in text


def encode_as_specified(table: Any) -> bytes:
    """The form by what the page says, cell by cell, without Arrow's buffers."""
    import msgpack

    header = ["comity-table-1", table.num_rows, [[name, PAGE_TYPES[name]] for name in table.column_names]]
    out = [msgpack.packb(header, use_bin_type=True)]
    for name in table.column_names:
        cells = [
            cell.value if cell.is_valid and hasattr(cell, "value") else cell.as_py() for cell in table[name]
        ]
        out.append(pack_bits([cell is not None for cell in cells]))
        kind = PAGE_TYPES[name]
        if kind == "bool":
            out.append(pack_bits([bool(cell) for cell in cells]))
        elif kind in ("text", "bytes"):
            values = [cell.encode() if isinstance(cell, str) else cell or b"" for cell in cells]
            out += [struct.pack("<q", sum(map(len, values[: row + 1]))) for row in range(len(values))]
            out += values
        elif kind.startswith("decimal"):
            out += [int((cell or 0) * 100).to_bytes(16, "little", signed=True) for cell in cells]
        else:
            numbers = [0 if cell is None else cell for cell in cells]
            out += [
                NAN[kind] if math.isnan(number) else struct.pack(PAGE_PACKED[kind], number)
                for number in numbers
            ]
    return b"".join(out)


def pack_bits(values: list[bool]) -> bytes:
    number = sum(1 << row for row, value in enumerate(values) if value)
    return number.to_bytes(-(-len(values) // 8), "little")


NAN = {"float": bytes.fromhex("0000c07f"), "double": bytes.fromhex("000000000000f87f")}
PAGE_PACKED = {
    **{f"{sign}int{n}": f"<{letter}" for sign, letters in (("", "bhiq"), ("u", "BHIQ"))
       for n, letter in zip((8, 16, 32, 64), letters, strict=True)},
    "float": "<f", "double": "<d", "date": "<i", "time": "<q", "instant": "<q",
    **{f"timestamp[{unit}]": "<q" for unit in ("s", "ms", "us", "ns")},
}  # fmt: skip
PAGE_TYPES = {
    **{name: name for name in ("bool", "text", "bytes", "date", "time", "instant", "float", "double")},
    **{f"{sign}int{n}": f"{sign}int{n}" for sign in ("", "u") for n in (8, 16, 32, 64)},
    "decimal": "decimal(20,2)",
    **{unit: f"timestamp[{unit}]" for unit in ("s", "ms", "us", "ns")},
}


def test_encoding_matches_independent_implementation_of_spec() -> None:
    assert b"".join(
        bytes(part) for part in iter_canonical_bytes(build_all_types_table())
    ) == encode_as_specified(build_all_types_table())


# Laws

CELLS: dict[str, tuple[Any, st.SearchStrategy[Any]]] = {
    "bool": (pa.bool_(), st.booleans()),
    "int16": (pa.int16(), st.integers(-(2**15), 2**15 - 1)),
    "uint64": (pa.uint64(), st.integers(0, 2**64 - 1)),
    "float": (pa.float32(), st.floats(width=32)),
    "double": (pa.float64(), st.floats()),
    "decimal": (pa.decimal128(9, 2), st.decimals(-1000, 1000, places=2)),
    "text": (pa.string(), st.text(max_size=5)),
    "bytes": (pa.binary(), st.binary(max_size=5)),
    "date": (pa.date32(), st.dates()),
    "time": (pa.time64("us"), st.times()),
    "us": (pa.timestamp("us"), st.datetimes()),
    "instant": (pa.timestamp("us", "UTC"), st.datetimes(timezones=st.just(dt.UTC))),
}


@st.composite
def columns(draw: st.DrawFn, rows_min: int = 0) -> dict[str, Any]:
    rows = draw(st.integers(rows_min, 20))
    kinds = draw(st.lists(st.sampled_from(sorted(CELLS)), min_size=1, max_size=4, unique=True))
    return {
        kind: pa.array(
            draw(st.lists(st.none() | CELLS[kind][1], min_size=rows, max_size=rows)),
            CELLS[kind][0],
            from_pandas=False,
        )
        for kind in kinds
    }


@given(columns(), st.lists(st.integers(0, 20), max_size=4))
@pytest.mark.slow
def test_digest_ignores_chunking_and_slicing(table_columns: dict[str, Any], cuts: list[int]) -> None:
    table = pa.table(table_columns)
    ends = sorted({0, *(cut for cut in cuts if cut < len(table)), len(table)})
    pieces = [table.slice(start, end - start) for start, end in pairwise(ends)]
    padded_table = pa.concat_tables([*pieces[:1], *pieces, *pieces[-1:]]) if pieces else table
    chunked_table = padded_table.slice(len(pieces[0]), len(table)) if pieces else table
    assert compute_digest(chunked_table) == compute_digest(table)


@pytest.mark.parametrize("cells", [
    pa.array([1, 2, 3]), pa.array([1.5, 2.5, 3.5]), pa.array(["one", "two", "three"]), pa.array([True, True, True]),
    pa.array([decimal.Decimal(1), decimal.Decimal(2), decimal.Decimal(3)]), pa.array([dt.date(2024, 1, 1)] * 3),
])  # fmt: skip
def test_digest_ignores_buffer_contents_under_nulls(cells: Any) -> None:
    mask = pa.array([True, False, True]).buffers()[1]
    masked_array = pa.Array.from_buffers(cells.type, len(cells), [mask, *cells.buffers()[1:]])
    assert masked_array.null_count == 1
    plain_array = pa.array([cells[0], None, cells[2]], cells.type)
    assert (
        compute_digest(pa.table({"a": masked_array}))
        == compute_digest(pa.table({"a": plain_array}))
        != compute_digest(pa.table({"a": cells}))
    )


@pytest.mark.slow
@given(columns(rows_min=1), st.data())
def test_changing_cell_changes_digest(table_columns: dict[str, Any], data: st.DataObject) -> None:
    table = pa.table(table_columns)
    name = data.draw(st.sampled_from(sorted(table_columns)))
    row = data.draw(st.integers(0, table.num_rows - 1))
    cells = table_columns[name].to_pylist()
    value = data.draw(st.none() | CELLS[name][1])
    if is_same_cell(cells[row], value, is_single_precision=name == "float"):
        return
    changed = pa.array([*cells[:row], value, *cells[row + 1 :]], table_columns[name].type, from_pandas=False)
    assert compute_digest(pa.table({**table_columns, name: changed})) != compute_digest(table)


def is_same_cell(first: Any, second: Any, *, is_single_precision: bool) -> bool:
    """Whether two cells hold the same, with the sign of zero, and all that is not a number as one."""
    if isinstance(first, float) and isinstance(second, float):
        if math.isnan(first) or math.isnan(second):
            return math.isnan(first) and math.isnan(second)
        struct_format = "<f" if is_single_precision else "<d"
        return struct.pack(struct_format, first) == struct.pack(struct_format, second)
    return bool(first == second) and (first is None) == (second is None)


@pytest.mark.slow
@given(columns(rows_min=2))
def test_digest_depends_on_column_and_row_order(table_columns: dict[str, Any]) -> None:
    table = pa.table(table_columns)
    reordered_table = pa.table(dict(reversed(table_columns.items())))
    assert (compute_digest(reordered_table) == compute_digest(table)) == (len(table_columns) == 1)
    reversed_table = table.take(list(reversed(range(len(table)))))
    is_palindrome = list(iter_canonical_bytes(reversed_table)) == list(iter_canonical_bytes(table))
    cells = [column.to_pylist() for column in table.columns]
    cells_match = all(
        is_same_cell(first, second, is_single_precision=False)
        for column_cells in cells
        for first, second in zip(column_cells, reversed(column_cells), strict=True)
    )
    assert is_palindrome == cells_match
    assert (compute_digest(reversed_table) == compute_digest(table)) == cells_match


@pytest.mark.slow
@given(columns())
def test_renaming_columns_or_adding_row_changes_digest(table_columns: dict[str, Any]) -> None:
    table = pa.table(table_columns)
    assert compute_digest(
        table.rename_columns([f"{name}_" for name in table.column_names])
    ) != compute_digest(table)
    longer_table = pa.concat_tables(
        [table, pa.table({name: pa.nulls(1, c.type) for name, c in table_columns.items()})]
    )
    assert compute_digest(longer_table) != compute_digest(table)


@pytest.mark.parametrize(("first", "second"), [
    (pa.int32(), pa.int64()), (pa.int32(), pa.uint32()), (pa.float32(), pa.float64()),
    (pa.string(), pa.binary()), (pa.timestamp("us"), pa.timestamp("us", "UTC")),
    (pa.timestamp("s"), pa.timestamp("ms")),
    (pa.decimal128(9, 2), pa.decimal128(9, 3)), (pa.decimal128(9, 2), pa.decimal128(10, 2)),
    (pa.date32(), pa.int32()), (pa.time64("us"), pa.int64()),
])  # fmt: skip
def test_changing_column_type_changes_digest(first: Any, second: Any) -> None:
    assert compute_digest(pa.table({"a": pa.nulls(3, first)})) != compute_digest(
        pa.table({"a": pa.nulls(3, second)})
    )


def build_string_table(cast: Callable[[Any], Any]) -> Any:
    return pa.table({"a": cast(pa.array(["x", None, "y", "x"]))})


@pytest.mark.parametrize("cast", [
    lambda a: a.cast(pa.large_string()), lambda a: a.dictionary_encode(), lambda a: a.cast(pa.string_view()),
])  # fmt: skip
def test_digest_ignores_arrow_string_representation(cast: Callable[[Any], Any]) -> None:
    assert compute_digest(build_string_table(cast)) == compute_digest(build_string_table(lambda a: a))


def test_digest_ignores_display_time_zone() -> None:
    times = pa.array([0, None, 1_700_000_000_000_000], pa.timestamp("us", "UTC"))
    zurich_times = times.cast(pa.timestamp("us", "Europe/Zurich"))
    assert compute_digest(pa.table({"a": zurich_times})) == compute_digest(pa.table({"a": times}))


@pytest.mark.parametrize("column", [
    pa.array([[1]]), pa.array([{"a": 1}]), pa.array([dt.timedelta(1)]), pa.array([1], pa.float16()),
    pa.array([decimal.Decimal(1)], pa.decimal256(60, 2)), pa.array([1], pa.time64("ns")),
    pa.array([1], pa.timestamp("ns", "UTC")), pa.array([[("a", 1)]], pa.map_(pa.string(), pa.int64())),
])  # fmt: skip
def test_unsupported_column_types_are_refused(column: Any) -> None:
    with pytest.raises(UnwritableError) as caught:
        cast_to_canonical_types(pa.table({"a": column}))
    assert caught.value.cause.code == "column_not_writable"
    with pytest.raises(UnwritableError):
        compute_table_digest(pa.table({"a": column}))
