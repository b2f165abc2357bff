"""Tests validating a staged output against the column types and partition that its definition declares."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, date, datetime
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import dagster as dg
import pandas as pd
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.dagster_bridge import GovernedFilesIOManager
from comity.libraries.phrases import format_count
from comity.steps.tables.column_checks import (
    count_rows_outside_partition,
    get_column_type_names,
    matches_declared_type,
    split_into_partitions,
)
from comity.steps.tables.formats import UnwritableError
from dagster_runs import get_step_failure, materialize
from fake_node import FakeNode, create_fake_node_directory, decide_execute, make_restrict_decider

pytestmark = [
    pytest.mark.slow_file,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

DAYS = dg.DailyPartitionsDefinition("2026-01-01", timezone="Europe/Berlin")
CLINICS = dg.StaticPartitionsDefinition(["north", "south"])


@pytest.fixture
def node() -> Iterator[FakeNode]:
    with (
        create_fake_node_directory() as home,
        FakeNode(home, default_decision=decide_execute).serve() as fake_node,
    ):
        yield fake_node


def run(
    node: FakeNode,
    tmp_path: Path,
    table: Any,
    partition: str | None = None,
    file_format: str = "parquet",
    **options: Any,
) -> dg.ExecuteInProcessResult:
    def made() -> Any:
        return table

    asset: dg.AssetsDefinition = dg.asset(made, name="released", **options)
    resources = {"io_manager": GovernedFilesIOManager(base=str(tmp_path / "own"), format=file_format)}
    return materialize(node, asset, resources=resources, partition=partition)


def get_cause_code(result: dg.ExecuteInProcessResult) -> str:
    code: str = get_step_failure(result, "released")[1]["comity/causes"][0]["code"]
    return code


def build_schema_metadata(**types: str) -> dict[str, Any]:
    columns = [dg.TableColumn(name, type=kind) for name, kind in types.items()]
    return {"dagster/column_schema": dg.TableSchema(columns=columns)}


# Types


@pytest.mark.quick
@pytest.mark.mostly_slow(4)
@pytest.mark.parametrize(
    ("declared", "is_valid"),
    [
        ({"n": "int64", "name": "string"}, True),
        ({"n": "double", "name": "string"}, False),
        # Dagster fills in `string` if nothing is declared.
        ({"n": "string", "name": "string"}, True),
        ({"n": "BIGINT", "name": "some text"}, True),
    ],
)
def test_column_must_have_declared_type(
    node: FakeNode, tmp_path: Path, declared: dict[str, str], *, is_valid: bool
) -> None:
    table = pd.DataFrame({"n": [1, 2], "name": ["a", "b"]})
    result = run(node, tmp_path, table, metadata=build_schema_metadata(**declared))
    assert result.success is is_valid
    if not is_valid:
        assert get_cause_code(result) == "staged_type_differs"
        assert "'n' has type int64" in get_step_failure(result, "released")[0]
        assert [cause.code for cause in node.discards[0].causes] == ["staged_type_differs"]


def test_csv_output_skips_type_check(node: FakeNode, tmp_path: Path) -> None:
    table = pd.DataFrame({"n": [1, 2]})
    assert run(
        node, tmp_path, table, file_format="csv", metadata=build_schema_metadata(n="timestamp[us]")
    ).success


@pytest.mark.quick
@pytest.mark.parametrize(
    ("kind", "matching_names", "other_names"),
    [
        (pa.int64(), "int INT integer BIGINT int64 int32 Int64 UInt8 long numeric", "double text bool date"),
        (
            pa.dictionary(pa.int8(), pa.string()),
            "string str TEXT VARCHAR(20) Utf8 large_string",
            "int64 date",
        ),
        (pa.large_string(), "string text", "binary integer"),
        (pa.float64(), "float double Float64 REAL DECIMAL(10,2)", "int64 boolean"),
        (pa.decimal128(10, 2), "decimal(10,2) NUMERIC decimal128(10, 2)", "string bigint"),
        (pa.bool_(), "bool BOOLEAN", "int"),
        (pa.timestamp("us"), "timestamp[us] timestamp[ns] datetime64[ns] DATE datetime", "time string"),
        (pa.timestamp("us", tz="UTC"), "TIMESTAMPTZ timestamp", "int64"),
        (pa.date32(), "date date32 date32[day]", "text"),
        (pa.large_binary(), "binary BLOB bytes", "string"),
        (pa.struct([("a", pa.int64())]), "struct", "int64"),
        # A column without any value, and a type that nobody knows.
        (pa.null(), "int64 string date", ""),
        (pa.int64(), "patient code", ""),
    ],
)
def test_equivalent_type_names_match(kind: Any, matching_names: str, other_names: str) -> None:
    (type_name,) = get_column_type_names(pa.schema([("c", kind)])).values()
    names = matching_names.replace(", ", ",").split()
    assert [matches_declared_type(type_name, name) for name in names] == [True] * len(names)
    assert [matches_declared_type(type_name, name) for name in other_names.split()] == [False] * len(
        other_names.split()
    )


# Partitions


def parse_local_time(text: str) -> datetime:
    """A time without a zone."""
    return datetime.fromisoformat(text)


def build_day_frame(*times: Any) -> pd.DataFrame:
    return pd.DataFrame({"at": list(times), "n": range(len(times))})


BERLIN = ZoneInfo("Europe/Berlin")
DAYS_AND_CLINICS = dg.MultiPartitionsDefinition({"day": DAYS, "clinic": CLINICS})
KEY = str(dg.MultiPartitionKey({"day": "2026-01-02", "clinic": "north"}))


def build_partition_options(partitions: Any, columns: Any) -> dict[str, Any]:
    return {"partitions_def": partitions, "metadata": {"partition_expr": columns}}


@pytest.mark.parametrize(
    ("table", "outside"),
    [
        (
            build_day_frame(parse_local_time("2026-01-02T00:00:00"), parse_local_time("2026-01-02T23:59:59")),
            0,
        ),
        (
            build_day_frame(parse_local_time("2026-01-02T00:00:00"), parse_local_time("2026-01-03T00:00:00")),
            1,
        ),
        (
            build_day_frame(parse_local_time("2026-01-01T23:59:59"), parse_local_time("2026-01-02T00:00:00")),
            1,
        ),
        # In the zone of the partitions the day begins at 23:00 UTC of the day before.
        (build_day_frame(datetime(2026, 1, 1, 23, tzinfo=UTC), datetime(2026, 1, 2, 22, 59, tzinfo=UTC)), 0),
        (build_day_frame(datetime(2026, 1, 2, 23, tzinfo=UTC)), 1),
        (build_day_frame(datetime(2026, 1, 2, 12, tzinfo=BERLIN)), 0),
        (build_day_frame(date(2026, 1, 2), date(2026, 1, 2)), 0),
        (build_day_frame(date(2026, 1, 2), date(2026, 1, 9), date(2026, 1, 9)), 2),
        (build_day_frame("2026-01-02", "2026-01-02T13:00:00"), 0),
        (build_day_frame("2026-01-02", "2026-01-04"), 1),
        (build_day_frame(parse_local_time("2026-01-02T00:00:00"), None), 1),
        (build_day_frame(), 0),
    ],
)
def test_rows_must_fall_within_partition_time_window(
    node: FakeNode, tmp_path: Path, table: pd.DataFrame, outside: int
) -> None:
    result = run(node, tmp_path, table, "2026-01-02", **build_partition_options(DAYS, "at"))
    assert result.success is (outside == 0), (
        get_step_failure(result, "released") if not result.success else ""
    )
    if outside:
        assert get_cause_code(result) == "staged_rows_of_another_partition"
        assert (
            f"Found {format_count(outside, 'row')} outside this partition, based on the values of 'at'"
            in get_step_failure(result, "released")[0]
        )


@pytest.mark.quick
def test_ambiguous_dst_timestamp_fits_either_hourly_partition() -> None:
    """Summer time ends on this day: after 02:59 it is 02:00 again."""
    hours = dg.HourlyPartitionsDefinition(
        "2023-10-29-00:00", end_date="2023-10-29-06:00", timezone="Europe/Berlin"
    )
    windows = {key: tuple(hours.time_window_for_partition_key(key)) for key in hours.get_partition_keys()}
    times = pa.table({"at": [parse_local_time("2023-10-29T02:30:00")]})
    inside = [
        key
        for key, (start, end) in windows.items()
        if not count_rows_outside_partition(times, "at", (start, end))
    ]
    assert inside == ["2023-10-29-02:00", "2023-10-29-02:00+0100"]
    # One table is split so that each row is in one partition.
    parts = split_into_partitions(times, {key: {"at": (start, end)} for key, (start, end) in windows.items()})
    assert [key for key, part in parts.items() if part.num_rows] == inside[:1]
    timestamp_table = pa.table(
        {"at": pa.array([datetime(2023, 10, 29, 1, 30, tzinfo=UTC)], pa.timestamp("us", "UTC"))}
    )
    assert [
        key
        for key, window in windows.items()
        if not count_rows_outside_partition(timestamp_table, "at", window)
    ] == inside[1:]


@pytest.mark.parametrize("file_format", ["parquet", "csv"])
@pytest.mark.parametrize(("clinics", "is_valid"), [(["north", "north"], True), (["north", "south"], False)])
def test_rows_must_match_static_partition_key(
    node: FakeNode, tmp_path: Path, file_format: str, clinics: list[str], *, is_valid: bool
) -> None:
    table = pd.DataFrame({"clinic": clinics})
    assert (
        run(node, tmp_path, table, "north", file_format, **build_partition_options(CLINICS, "clinic")).success
        is is_valid
    )


def test_each_partition_dimension_is_checked_against_its_column(node: FakeNode, tmp_path: Path) -> None:
    options = build_partition_options(DAYS_AND_CLINICS, {"day": "at", "clinic": "clinic"})
    table = pd.DataFrame({"at": [parse_local_time("2026-01-02T00:00:00")], "clinic": ["north"]})
    assert run(node, tmp_path, table, KEY, **options).success
    for column, value in (("at", parse_local_time("2026-01-03T00:00:00")), ("clinic", "south")):
        result = run(node, tmp_path, table.assign(**{column: value}), KEY, **options)
        assert get_cause_code(result) == "staged_rows_of_another_partition"


@pytest.mark.parametrize("partition_expr", [{"day": "at"}, "at"])
def test_reports_partition_dimension_without_column(
    node: FakeNode, tmp_path: Path, partition_expr: Any
) -> None:
    result = run(
        node,
        tmp_path,
        pd.DataFrame({"at": [1]}),
        KEY,
        **build_partition_options(DAYS_AND_CLINICS, partition_expr),
    )
    assert "for each partition dimension: clinic, day" in get_step_failure(result, "released")[0]
    assert node.materializations == []


def test_withheld_partition_column_is_not_checked(node: FakeNode, tmp_path: Path) -> None:
    node.decisions["released"] = make_restrict_decider(["n"])
    table = pd.DataFrame({"clinic": ["south"], "n": [1]})
    assert run(node, tmp_path, table, "north", **build_partition_options(CLINICS, "clinic")).success


def test_wrong_partition_column_type_fails_without_leaking_values(node: FakeNode, tmp_path: Path) -> None:
    """Whose text holds values."""
    result = run(
        node,
        tmp_path,
        pd.DataFrame({"at": [b"secret-value"]}),
        "2026-01-02",
        **build_partition_options(DAYS, "at"),
    )
    text = get_step_failure(result, "released")[0]
    assert "secret-value" not in text
    assert node.materializations == []


@given(st.lists(st.one_of(st.none(), st.integers(-3, 3)), max_size=30), st.integers(-3, 3))
def test_count_of_rows_outside_partition_matches_naive_count(
    values: list[int | None], partition_value: int
) -> None:
    table = pa.table({"n": pa.array(values, pa.int64())})
    assert count_rows_outside_partition(table, "n", str(partition_value)) == sum(
        value != partition_value for value in values
    )
    assert count_rows_outside_partition(table, "none", str(partition_value)) == 0


@pytest.mark.quick
def test_invalid_timestamp_in_partition_column_raises_error() -> None:
    with pytest.raises(UnwritableError):
        count_rows_outside_partition(
            pa.table({"at": ["yesterday"]}),
            "at",
            (parse_local_time("2026-01-01T00:00:00"), parse_local_time("2026-01-02T00:00:00")),
        )
