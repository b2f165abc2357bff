"""Tests the preview of a result: exact values, group sizes by person, differences between versions, and limits."""

from __future__ import annotations

import hashlib
from decimal import Decimal
from pathlib import Path
from typing import Any

import msgspec
import pytest

from comity.node.client.result_preview_schemas import ResultPreviewJob, ResultPreviewSection, VersionContent
from comity.node.client.runner_pipe import JobResult, RunnerSettings
from comity.steps.agent_queries.approver_preview import CELL_CHARS, COLUMNS_SHOWN, ROWS_SHOWN, preview_result
from comity.steps.tables.arrow import pa, pq
from comity.steps.tables.formats import MEDIA_TYPES

RETAINED_VERSION = ".versions/visits.parquet.0000000000000001"


def write_version(
    directory: Path, content: Any, name: str = "visits.parquet", media_type: str = ""
) -> VersionContent:
    """Write a version: bytes, or the columns of a table."""
    file = directory / name
    file.parent.mkdir(exist_ok=True)
    if isinstance(content, bytes):
        file.write_bytes(content)
        rows = content.count(b"\n") - 1
        names = ["ward"]
    else:
        pq.write_table(table := pa.table(content), file)
        rows = len(table)
        names = table.column_names
    data = file.read_bytes()
    return VersionContent(
        1, hashlib.sha256(data).hexdigest(), len(data), media_type or MEDIA_TYPES["parquet"], rows, names
    )


def run_preview(
    directory: Path, version: VersionContent, seconds: int = 600, memory_mb: int = 64, **changes: Any
) -> JobResult:
    job = ResultPreviewJob("clinic.example/visits", "", version, None, {"ward": ["quasi_identifier"]}, [], "")
    settings = RunnerSettings("", "", [str(directory)], "", seconds, memory_mb)
    return preview_result(msgspec.structs.replace(job, **changes), settings)


def get_preview_sections(
    directory: Path, version: VersionContent, **changes: Any
) -> dict[str, ResultPreviewSection]:
    result = run_preview(directory, version, **changes)
    assert not result.code, result
    return {section.name: section for section in result.parts}


VALUES: list[tuple[Any, Any, str]] = [
    (pa.uint64(), 2**64 - 1, "18446744073709551615"),
    (pa.float64(), 0.1 + 0.2, "0.30000000000000004"),
    (pa.decimal256(50, 2), Decimal("1" * 45 + ".10"), "1" * 45 + ".10"),
    (pa.timestamp("ns"), 1, "1970-01-01 00:00:00.000000001"),
    (pa.timestamp("us", "UTC"), 1, "1970-01-01 00:00:00.000001Z"),
    (pa.bool_(), False, "false"),
    (pa.binary(), b"\0\xff", "0x00ff"),
    (pa.string(), "NULL", "NULL"),
    (pa.dictionary(pa.int32(), pa.string()), "a", "a"),
    (pa.list_(pa.int64()), [2**63 - 1, None], "[9223372036854775807, NULL]"),
    (
        pa.struct({"a": pa.list_(pa.string()), "b": pa.binary()}),
        {"a": ["x, y"], "b": b"a"},
        "{a: ['x, y'], b: 0x61}",
    ),
    (pa.map_(pa.string(), pa.bool_()), [("k", True)], "[{key: 'k', value: true}]"),
]


def test_values_of_every_type_are_shown_and_compared_exactly(tmp_path: Path) -> None:
    new = {str(n): pa.array([value, None], kind) for n, (kind, value, _) in enumerate(VALUES)}
    before = write_version(
        tmp_path, {name: column.take([1, 1]) for name, column in new.items()}, RETAINED_VERSION
    )
    parts = get_preview_sections(tmp_path, write_version(tmp_path, new), before=before)
    assert parts["rows"].rows == [[text for _, _, text in VALUES], [None] * len(VALUES)]
    assert (parts["changes"].counts, parts["changes"].rows) == (
        {"added": 1, "removed": 1},
        parts["rows"].rows[:1],
    )


def test_empty_table_has_no_groups(tmp_path: Path) -> None:
    version = write_version(tmp_path, {"ward": pa.array([], pa.string()), "patient": pa.array([], pa.null())})
    parts = get_preview_sections(tmp_path, version, grouped_by=["ward"], person="patient", before=version)
    assert [parts[name].counts for name in ("groups", "changes")] == [
        {"groups": 0},
        {"added": 0, "removed": 0},
    ]


def test_csv_cells_are_shown_verbatim_as_strings(tmp_path: Path) -> None:
    version = write_version(tmp_path, b'ward,"a\nb"\n007,""\nNA,\n', "visits.csv", "text/csv")
    parts = get_preview_sections(tmp_path, version)
    assert parts["rows"].rows == [["007", ""], ["NA", None]]
    assert parts["columns"].rows == [["ward", "string", "quasi_identifier"], ["a\nb", "string", ""]]


def test_truncated_rows_columns_and_cells_are_indicated(tmp_path: Path) -> None:
    wide_columns = {str(n): ["x" * (CELL_CHARS + 7)] * 25 for n in range(COLUMNS_SHOWN + 1)}
    parts = get_preview_sections(tmp_path, write_version(tmp_path, wide_columns))
    first = parts["rows"]
    assert (len(first.rows), len(first.rows[0]), len(parts["columns"].rows)) == (ROWS_SHOWN, 100, 101)
    assert first.notes == ["Showing 20 of 25 rows.", "Showing the first 100 of 101 columns."]
    assert first.rows[0][0] == "x" * CELL_CHARS + "... (7 more characters)"


def test_groups_are_ranked_by_distinct_persons_instead_of_rows(tmp_path: Path) -> None:
    visits = {"ward": ["a"] * 2 + ["b"] * 5 + [None], "patient": ["1", "2", "3", " 3", "3", "", None, None]}
    version = write_version(tmp_path, visits)
    persons = get_preview_sections(tmp_path, version, grouped_by=["ward"], person="patient")["groups"]
    assert persons.columns == ["persons", "rows", "ward"]
    assert persons.rows == [["0", "1", None], ["1", "5", "b"], ["2", "2", "a"]]
    assert get_preview_sections(tmp_path, version, grouped_by=["ward"])["groups"].rows == [
        ["1", None],
        ["2", "a"],
        ["5", "b"],
    ]
    assert "No groups are shown" in get_preview_sections(tmp_path, version)["groups"].notes[0]


def test_diff_counts_removed_rows_without_showing_them(tmp_path: Path) -> None:
    before = write_version(
        tmp_path,
        {"name": ["withdrawn", "a", "b"], "n": pa.array([1, 2, 3], pa.int32()), "x": [0] * 3},
        RETAINED_VERSION,
    )
    version = write_version(tmp_path, {"name": ["b", "a", "a", "c"], "n": [3, 2, 2, 4], "y": [0] * 4})
    parts = get_preview_sections(tmp_path, version, before=before)
    changes = parts["changes"]
    assert (changes.counts, changes.rows) == ({"added": 2, "removed": 1}, [["a", "2", "0"], ["c", "4", "0"]])
    assert changes.notes[1:4] == ["New columns: y.", "Removed columns: x.", "Columns whose type changed: n."]
    assert "withdrawn" not in str(parts)
    (tmp_path / RETAINED_VERSION).unlink()
    change_section = get_preview_sections(tmp_path, version, before=before)["changes"]
    assert (change_section.counts, change_section.rows) == ({}, [])
    assert change_section.notes[1:] == [
        *changes.notes[1:3],
        "The rows cannot be compared, because the file for the earlier version is no longer available.",
    ]


@pytest.mark.parametrize("bound", ["seconds", "memory_mb"])
def test_table_over_resource_limit_shows_first_rows_and_setting_to_increase(
    tmp_path: Path, bound: str
) -> None:
    version = write_version(tmp_path, {"ward": [1]})
    parts = get_preview_sections(tmp_path, version, grouped_by=["ward"], before=version, **{bound: -1})
    assert parts["rows"].rows == [["1"]]
    for name in ("groups", "changes"):
        assert not parts[name].counts
        assert f"Increase `{bound}`" in parts[name].notes[-1]


def test_file_that_differs_from_record_is_not_shown(tmp_path: Path) -> None:
    version = write_version(tmp_path, b"ward\nnorth\n", "visits.csv", "text/csv")
    (tmp_path / "visits.csv").write_bytes(b"ward\nsouth\n")
    result = run_preview(tmp_path, version)
    assert (result.code, result.parts) == ("data_unreadable", [])


def test_parse_error_leaks_no_values_and_non_table_file_is_reported(tmp_path: Path) -> None:
    result = run_preview(tmp_path, write_version(tmp_path, b"a,b\nsecret\n", "visits.csv", "text/csv"))
    assert result.code == "data_unreadable"
    assert "secret" not in str(result)
    (note,) = get_preview_sections(
        tmp_path, write_version(tmp_path, b"%PDF\n", "visits.csv", "application/pdf")
    )["file"].notes
    assert note.startswith("The file is not a table")
