"""Tests that returned values of any type reach the next step unchanged, or raise an error if they can't."""

from __future__ import annotations

import datetime as dt
import io
import subprocess
import sys
from decimal import Decimal
from pathlib import Path
from typing import Any

import dagster as dg
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.dagster_bridge import GovernedDuckDBIOManager, GovernedFilesIOManager
from comity.node.client.step_schemas import CodedReason, PermittedOutput
from comity.steps.enforcement import restriction
from comity.steps.tables.arrow import convert_to_arrow, parse_table, serialize_table
from comity.steps.tables.data_frames import ARROW, RequestedTableType
from comity.steps.tables.formats import FileFormat, UnwritableError
from dagster_runs import get_step_failure, materialize
from fake_node import FakeNode, decide_execute, make_restrict_decider

pytestmark = pytest.mark.filterwarnings("ignore::dagster.BetaWarning")

ID = 7205759403792793601
"""As a float it is another number."""
INTEGER_DTYPES = [*(f"Int{bits}" for bits in (8, 16, 32, 64)), *(f"UInt{bits}" for bits in (8, 16, 32, 64))]


def round_trip(table: object, file_format: FileFormat = "parquet", *, as_arrow: bool = False) -> Any:
    """A table as the next step gets it."""
    return parse_table(serialize_table(convert_to_arrow(table), file_format), file_format, as_arrow=as_arrow)


def build_all_types_frame() -> pd.DataFrame:
    """A column of each type that pandas has for itself, with a gap and without, and those of numpy."""
    numpy_dtypes = ["int8", "uint8", "int64", "uint64", "float32", "float64", "bool"]
    array: Any = pd.array
    gaps = [
        *INTEGER_DTYPES,
        "Float32",
        "Float64",
        "boolean",
        "int64[pyarrow]",
        "double[pyarrow]",
        "bool[pyarrow]",
    ]
    columns: dict[str, Any] = {f"{kind} whole": array([1, 0], dtype=kind) for kind in (*numpy_dtypes, *gaps)}
    columns |= {f"{kind} gap": array([1, None], dtype=kind) for kind in gaps}
    return pd.DataFrame(
        {
            **columns,
            "id": pd.array([ID, None], dtype="Int64"),
            "largest": pd.array([2**64 - 1, None], dtype="UInt64"),
            "text": pd.array(["a", None], dtype="string"),
            "float": [1.0, None],
            "truth": pd.Series([True, None], dtype=object),
            "time": pd.to_datetime(pd.Series(["2026-01-01", None])),
            "span": pd.to_timedelta(pd.Series(["1 days", None])),
            "month": pd.period_range("2026-01", periods=2, freq="M"),
            "between": pd.interval_range(0, 2),
        }
    )


@pytest.mark.slow
def test_every_pandas_dtype_round_trips_through_parquet() -> None:
    pd.testing.assert_frame_equal(round_trip(build_all_types_frame()), build_all_types_frame())
    assert serialize_table(convert_to_arrow(build_all_types_frame()), "parquet") == serialize_table(
        convert_to_arrow(build_all_types_frame()), "parquet"
    )


@pytest.mark.slow
def test_fresh_process_reads_period_and_interval_dtypes(tmp_path: Path) -> None:
    """Steps run in processes of their own, and pandas tells Arrow of its types when it first needs them."""
    (tmp_path / "table").write_bytes(
        serialize_table(convert_to_arrow(build_all_types_frame()[["month", "between"]]), "parquet")
    )
    program = (
        "import sys, pathlib; from comity.steps.tables.arrow import parse_table;"
        "frame = parse_table(pathlib.Path(sys.argv[1]).read_bytes(), 'parquet', as_arrow=False);"
        "print(*frame.dtypes, sep=';')"
    )
    read = subprocess.run(
        [sys.executable, "-c", program, str(tmp_path / "table")], capture_output=True, text=True, check=True
    )
    assert read.stdout.strip() == "period[M];interval[int64, right]"


def test_nullable_arrow_integers_stay_integers_and_others_use_numpy() -> None:
    table = pa.table({"gap": [ID, None], "whole": [ID, 2], "float": [1.0, None], "lists": [[ID, None], None]})
    restored_table = round_trip(table)
    assert restored_table.dtypes.astype(str).tolist() == ["Int64", "int64", "float64", "object"]
    assert (restored_table["gap"][0], restored_table["whole"][0], restored_table["lists"][0].tolist()) == (
        ID,
        ID,
        [ID, None],
    )
    mixed_table = round_trip(pd.DataFrame({"id": pd.Series([ID, None], dtype=object)}))
    assert mixed_table["id"].tolist() == [ID, pd.NA]


def test_reads_parquet_written_by_other_programs() -> None:
    """As every file that was written before there were any, and those of other programs."""
    sink = io.BytesIO()
    pq.write_table(pa.table({"id": pa.array([ID, None], pa.int64()), "n": [1, 2]}), sink)
    restored_table: Any = parse_table(sink.getvalue(), "parquet", as_arrow=False)
    assert (restored_table["id"][0], str(restored_table["n"].dtype)) == (ID, "int64")
    # Of another program's file the index comes back, too.
    frame = pd.DataFrame({"id": pd.array([ID, None], "Int64")}, index=pd.date_range("2026-01-01", periods=2))
    sink = io.BytesIO()
    frame.to_parquet(sink)
    read: Any = parse_table(sink.getvalue(), "parquet", as_arrow=False)
    pd.testing.assert_frame_equal(read, frame, check_freq=False)


def test_polars_categoricals_are_preserved() -> None:
    """Polars hands them over as a dictionary of string views, which no Parquet file and no cast of Arrow takes."""
    frame = pl.DataFrame(
        {
            "sex": pl.Series(["f", None, "m"], dtype=pl.Categorical),
            "stage": pl.Series(["II", "I", None], dtype=pl.Enum(["I", "II"])),
        }
    )
    views = pa.table(frame)
    assert "string_view" in str(views.schema)
    for table in (frame, views, frame[:0], frame.to_arrow()):
        for file_format in ("parquet", "csv"):
            restored_table = round_trip(table, file_format)
            assert restored_table["sex"].dropna().tolist() == (["f", "m"] if len(table) else [])
            assert restored_table["stage"].dropna().tolist() == (["II", "I"] if len(table) else [])
    assert str(round_trip(frame)["sex"].dtype) == "category"


def test_cast_column_ignores_stale_pandas_metadata() -> None:
    """Its table still says what it was before."""
    table = pa.Table.from_pandas(pd.DataFrame({"id": pd.array([ID, None], "Int64")}))
    table = table.set_column(0, "id", table.column("id").cast(pa.string()))
    assert round_trip(table)["id"][0] == str(ID)


def test_restricted_table_keeps_dtypes_and_leaks_no_withheld_data() -> None:
    min_rows_obligation = CodedReason("min_group_rows", {"column": "site", "rows": 2})
    output = PermittedOutput("clinic.example/released", "", "restrict", ["id"], False, [min_rows_obligation])
    frame = pd.DataFrame(
        {
            "id": pd.array([ID, None, 5], "Int64"),
            "site": pd.array(["a", "a", "SECRET"], "string"),
            "SECRET": pd.array([1, 2, None], "Int64"),
        }
    )
    for file_format in ("parquet", "csv"):
        data = serialize_table(restriction.restrict_table(frame, output).table, file_format)
        restored_table: Any = parse_table(data, file_format, as_arrow=False)
        assert restored_table["id"].tolist() == [ID, pd.NA]
        assert b"SECRET" not in data
        assert b"site" not in data


DAY = dt.date(2026, 5, 4)
TIME = dt.datetime(2026, 5, 5, 14, 30)  # noqa: DTZ001  # people's times have no zone
ZONED = TIME.replace(tzinfo=dt.UTC)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        (
            [DAY, TIME],
            r"date, datetime\)\. Convert the column to a single type with pd.to_datetime\(df\['begins'\]\)",
        ),
        ([TIME, DAY], r"date, datetime\)\. .*pd.to_datetime"),
        ([None, DAY, pd.Timestamp(TIME)], r"Timestamp, date\)\. .*pd.to_datetime"),
        (
            [pd.Timestamp("2026-05-05 00:00:00.000000001"), TIME],
            r"with nanoseconds, datetime\)\. .*pd.to_datetime",
        ),
        ([TIME, ZONED], r"datetime, datetime with a time zone\)\. .*all time zone-aware or all naive"),
        ([ZONED, TIME], "all time zone-aware"),
        ([dt.time(5, tzinfo=dt.UTC)], "time with a time zone"),
        ([DAY, 5], r"date, int\)\. .*to strings"),
        ([dt.timedelta(1), 5], r"int, timedelta\)\. .*to strings"),
        (["a", b"b"], r"bytes, str\)\. .*to strings"),
        ([[DAY], [TIME]], r"list\)\. .*to strings"),
        ([{"day": DAY}, {"day": TIME}], r"dict\)\. .*to strings"),
        ([np.datetime64("2026-05-05T14:30")], r"datetime64\)\. .*pd.to_datetime"),
        ([1, "a"], r"int, str\)\. .*to strings"),
        ([2**70], r"int\)\. .*to strings"),
        (["cut \ud83d"], r"half of a truncated emoji.*df\['begins'\].str.encode"),
    ],
    ids=str,
)
def test_mixed_type_column_is_rejected_instead_of_coerced(values: list[object], message: str) -> None:
    frame = pd.DataFrame({"n": 1, "begins": pd.Series(values, dtype=object)})
    with pytest.raises(UnwritableError, match=f"Cannot write column 'begins', .*{message}") as raised:
        convert_to_arrow(frame)
    assert raised.value.cause.parameters == {"column": "begins"}


@pytest.mark.parametrize(
    "values",
    [
        [DAY, None, DAY],
        [DAY, pd.Timestamp(DAY)],
        [TIME, pd.NaT, pd.Timestamp(TIME)],
        [ZONED, ZONED.astimezone(dt.timezone(dt.timedelta(hours=2)))],
        [1, 2.5, None],
        [1, Decimal("2.5")],
        [[DAY], None, []],
        [{"day": DAY}, {}, {"day": None, "n": 1}],
        [np.datetime64("2026-05-05T14:30", "ns"), np.datetime64("2026-05-05T14:31", "ns")],
    ],
    ids=str,
)
def test_object_column_with_common_type_is_converted(values: list[object]) -> None:
    column = convert_to_arrow(pd.DataFrame({"begins": pd.Series(values, dtype=object)})).column(0)
    assert len(column) == len(values)
    for value, stored_value in zip(values, column.to_pylist(), strict=True):
        assert stored_value in (value, None) or isinstance(value, dict) or pd.Timestamp(stored_value) == value


def test_column_name_can_contain_control_characters() -> None:
    """People write them into the cells of spreadsheets."""
    output = PermittedOutput("clinic.example/released", "", "execute", [], True, [])
    names = ["Größe\n(cm)", "n\0", "a\tb", "x" * 4096]
    assert (
        restriction.restrict_table(pd.DataFrame([[1] * 4], columns=names), output).table.column_names == names
    )


@pytest.mark.mostly_slow(4)
@pytest.mark.parametrize(
    ("names", "message"),
    [
        ([""], "Column 1 has no name"),
        (["n", "\n" * 600], "Column 2 has a name of 4200 characters"),
        (["x" * 4097], "4097 characters"),
        (["n", "n"], "Columns 1 and 2 are both named 'n'"),
        (["n", b"x"], r"Column 2 has the name b'x', which is of type bytes instead of a string.* df.columns"),
        (["\ud83d"], "UTF-8"),
        ([f"n{number}" for number in range(10_001)], "10001 columns"),
    ],
    ids=lambda parameter: str(parameter)[:30],
)
def test_invalid_column_name_is_rejected_before_write(names: list[object], message: str) -> None:
    output = PermittedOutput("clinic.example/released", "", "execute", [], True, [])
    with pytest.raises(UnwritableError, match=message) as raised:
        restriction.restrict_table(
            pd.DataFrame([[1] * len(names)], columns=pd.Index(names, dtype=object)), output
        )
    assert raised.value.cause.code == "columns_not_named"


# CSV, which holds no types


def test_csv_integers_with_nulls_stay_integers() -> None:
    frame = pd.DataFrame(
        {
            "id": pd.array([ID, None, 5], "Int64"),
            "largest": pd.array([None, 5, 2**64 - 1], "UInt64"),
            "float": [1.0, None, 2.0],
            "none": [None, None, None],
            "whole": [1, 2, 3],
        }
    )
    for as_arrow in (False, True):
        restored_table = round_trip(frame, "csv", as_arrow=as_arrow)
        restored_table = restored_table.to_pandas() if as_arrow else restored_table
        assert restored_table["id"].tolist() == [ID, pd.NA, 5]
        assert restored_table["largest"].tolist() == [pd.NA, 5, 2**64 - 1]
        assert restored_table.dtypes.astype(str)[["float", "whole"]].tolist() == ["float64", "int64"]


@pytest.mark.parametrize(
    ("cells", "kind"),
    [
        (["1", "", "3"], "Int64"),
        ([f" {ID}", "NA", "3"], "Int64"),
        (["1.0", "", "3"], "float64"),
        (["1e3", "", "3"], "float64"),
        (["", "", ""], "float64"),
        (["1", "2", "3"], "int64"),
        (["-1", "", str(2**64 - 1)], None),
        (["1", "", str(2**70)], None),
    ],
)
def test_csv_infers_integer_dtype_only_for_integers(cells: list[str], kind: str | None) -> None:
    """In a column of two of one name, too."""
    data = "n,n\n" + "".join(f"{cell},x\n" for cell in cells)
    actual: Any = parse_table(data.encode(), "csv", as_arrow=False)
    inferred_frame = pd.read_csv(io.StringIO(data))
    assert str(actual.dtypes.iloc[0]) == (kind or str(inferred_frame.dtypes.iloc[0]))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("last", "kind"), [(2**64 - 1, "uint64"), ("", "Int64"), ("x", str(pd.Series(["x"]).dtype))]
)
def test_late_csv_value_does_not_round_earlier_ids(last: object, kind: str) -> None:
    """pandas guesses the type of each part of a large file."""
    data = "id,n\n" + f"{ID},1\n" * 30_000 + f"{last},1\n"
    actual: Any = parse_table(data.encode(), "csv", as_arrow=False)
    assert (str(actual["id"].dtype), str(actual["id"][0]), str(actual["id"][29_999])) == (
        kind,
        str(ID),
        str(ID),
    )


@pytest.mark.parametrize(
    ("first_values", "second_values", "is_joined"),
    [
        ([Decimal("1.123456789012345678")], [1.5], False),
        ([Decimal("1.25")], [1.5], True),
        (["a"], [b"b"], False),
        ([DAY], [TIME], False),
        ([TIME], [ZONED], False),
        ([1], [1.5], True),
        ([ID], [1.5], False),
        ([None], [1], True),
    ],
    ids=str,
)
def test_partitions_are_concatenated_only_if_lossless(
    first_values: list[object], second_values: list[object], *, is_joined: bool
) -> None:
    requested_type = RequestedTableType(ARROW, by_partition=False, columns=None)
    tables = [pa.table({"x": first_values}), pa.table({"x": second_values})]
    if is_joined:
        joined: Any = requested_type.combine_partitions(tables)
        assert joined.column("x").to_pylist() == [*first_values, *second_values]
    else:
        with pytest.raises(UnwritableError, match="type differs between them"):
            requested_type.combine_partitions(tables)


@pytest.mark.slow
@given(st.lists(st.floats(allow_nan=False, allow_infinity=False), min_size=1))
def test_floats_round_trip_exactly_through_csv(values: list[float]) -> None:
    assert round_trip(pd.DataFrame({"n": values}), "csv")["n"].tolist() == values


def test_long_list_is_not_truncated_in_csv() -> None:
    text = round_trip(pd.DataFrame({"n": [list(range(2_000))]}), "csv")["n"][0]
    assert text == str(list(range(2_000)))


def test_csv_write_rejects_empty_column_name() -> None:
    with pytest.raises(UnwritableError, match="column name is empty"):
        round_trip(pd.DataFrame({"": [1]}), "csv")


# The index


@pytest.mark.parametrize(
    "index",
    [
        pd.date_range("2026-01-01", periods=2),
        pd.date_range("2026-01-01", periods=2, tz="Europe/Berlin"),
        pd.timedelta_range("1 days", periods=2),
        pd.period_range("2026-01", periods=2, freq="M"),
        pd.interval_range(0, 2),
        pd.CategoricalIndex(["a", "b"]),
        pd.Index(["a", "b"]),
        pd.Index([0.5, 1.5]),
        pd.RangeIndex(2, name="patient"),
    ],
    ids=lambda index: type(index).__name__,
)
def test_index_with_data_is_restored(index: pd.Index) -> None:
    pd.testing.assert_index_equal(round_trip(pd.DataFrame({"n": [1, 2]}, index=index)).index, index)


@pytest.mark.parametrize(
    "index",
    [
        pd.MultiIndex.from_product([["a"], [1, 2]]),
        pd.Index([ID, ID + 1]),
        pd.Index([-1, 0]),
        pd.Index([1, 2], name="n"),
    ],
)
def test_index_that_cannot_become_columns_raises_error(index: pd.Index) -> None:
    with pytest.raises(UnwritableError, match=r"reset_index\(\)") as raised:
        round_trip(pd.DataFrame({"n": [1, 2]}, index=index))
    assert raised.value.cause.code == "index_named"


def test_positional_index_is_dropped_after_filter_concat_or_sort() -> None:
    frame = pd.DataFrame({"n": [3, 1, 2]})
    filtered = [frame[1:], frame[:0], frame[frame["n"] > 1], frame.convert_dtypes().dropna()]
    empty = pd.DataFrame(columns=["n"])
    joined = [pd.concat([first, frame]) for first in (frame, empty)]
    for table in (*filtered, *joined, frame.sort_values("n"), empty):
        restored_table = round_trip(table.copy())
        assert restored_table["n"].tolist() == table["n"].tolist()
        assert restored_table.index.equals(pd.RangeIndex(len(restored_table)))


# Through Dagster


def pass_to_next_step(node: FakeNode, frame: pd.DataFrame, manager: dg.ConfigurableIOManager) -> pd.DataFrame:
    """What the next step gets of a table, which is what a check of it gets, too."""
    seen: list[pd.DataFrame] = []

    @dg.asset
    def released() -> pd.DataFrame:
        return frame

    @dg.asset
    def matched(released: pd.DataFrame) -> pd.DataFrame:
        seen.append(released)
        return released

    @dg.asset_check(asset=released)
    def looked_at(released: pd.DataFrame) -> dg.AssetCheckResult:
        seen.append(released)
        return dg.AssetCheckResult(passed=True)

    checks: Any = [looked_at]
    result = materialize(node, released, matched, *checks, resources={"io_manager": manager})
    assert result.success, get_step_failure(result, "matched")
    pd.testing.assert_frame_equal(seen[0], seen[1])
    return seen[0]


@pytest.mark.slow
@pytest.mark.parametrize("store", ["parquet", "csv", "duckdb"])
def test_large_nullable_id_reaches_next_step_unchanged(node: FakeNode, tmp_path: Path, store: str) -> None:
    manager = (
        GovernedDuckDBIOManager(database=str(tmp_path / "study.duckdb"))
        if store == "duckdb"
        else GovernedFilesIOManager(base=str(tmp_path), format=store)
    )
    frame = pd.DataFrame({"patient": pd.array([ID, None], "Int64"), "n": [1, 2], "note": [None, None]})
    for decide in (decide_execute, make_restrict_decider(["patient", "n", "note"])):
        node.default_decision = decide
        seen = pass_to_next_step(node, frame, manager)
        assert seen["patient"].tolist() == [ID, pd.NA]
        assert seen["n"].dtype == np.dtype("int64")
        # Nothing says that it holds whole numbers, which no text can be filled into.
        assert str(seen["note"].dtype) in ("float64", "object")


@pytest.mark.slow
def test_ids_in_unnamed_index_fail_write_in_every_store(node: FakeNode, tmp_path: Path) -> None:
    frame = pd.DataFrame({"close": [1.0, 2.0]}, index=[ID, ID + 1])

    @dg.asset
    def prices() -> pd.DataFrame:
        return frame

    node.default_decision = decide_execute
    for manager in (
        GovernedFilesIOManager(base=str(tmp_path / "files")),
        GovernedDuckDBIOManager(database=str(tmp_path / "study.duckdb")),
    ):
        text, metadata = get_step_failure(
            materialize(node, prices, resources={"io_manager": manager}), "prices"
        )
        assert "reset_index()" in text
        assert metadata["comity/causes"][0]["code"] == "index_named"
    assert (node.materializations, list(tmp_path.iterdir())) == ([], [])
