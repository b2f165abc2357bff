"""Tests the reader that all code must use for Parquet and CSV files.

The reader preserves timestamps in the distant past or future, and identifies files in unsupported formats.
"""

from __future__ import annotations

import io
import re
import struct
from datetime import date, datetime
from pathlib import Path
from typing import Any

import pytest

from comity.protocol.errors import ConfigError
from comity.steps.pooling.offered_files import read_offered_file
from comity.steps.project_stores.stored_content import measure_declared_location
from comity.steps.tables import parquet_reader
from comity.steps.tables.arrow import ReadLimits, pa, parse_table, parse_written_table, pd, pq
from comity.steps.tables.data_frames import concat_partition_tables
from comity.steps.tables.parquet_batches import ParquetTable, to_batch_reader, to_duckdb_relation
from comity.steps.tables.table_inspection import inspect_table_path
from system_tools import ROOT

TIMES = [
    *map(
        datetime.fromisoformat, ("9999-12-31 23:59:59.999999", "0001-01-01", "2300-01-01", "1960-03-04 12:00")
    ),
    None,
]
FAR = pa.array(TIMES, pa.timestamp("us"))
FINE = pa.array([1_700_000_000_123_456_789, -1, 616, 0, None], pa.timestamp("ns"))
READS = re.compile(
    # The lookbehinds skip `read_table` of Comity's own lake snapshots, which has the same name as pyarrow's function.
    r"(?<!\blake\.)(?<!\bsnapshot\.)(?<!\._snapshot_before\.)(?<!\bdef )"
    r"\b(ParquetFile|ParquetDataset|ParquetFileFormat|CsvFileFormat|read_(table|metadata|schema|pandas)"
    r"|(read|scan|open)_(csv|parquet)|(csv\.|Dict)[rR]eader|dataset\.dataset)\("
    r"|pyarrow\.dataset|pyarrow import dataset"
)
READERS = {
    "steps/tables/parquet_reader.py": "the reader",
    "steps/tables/csv_cells.py": "the reader",
    "steps/tables/csv_normalization.py": "the reader",
    "steps/tables/csv_reader.py": "the reader",
    "steps/share_checks/uploaded_tables.py": "the node checks raw dictionary pages, and passes no value on",
    "steps/share_checks/file_metadata.py": "decodes only the footer's copy of the Arrow schema",
    "steps/tables/stable_types.py": "decodes only an Arrow schema from a table's metadata",
    "steps/agent_queries/sandbox.py": "DuckDB reads the extracts that Comity has written",
    "steps/agent_queries/table_schema.py": "DuckDB reads the extracts that Comity has written",
    "steps/dbt/discovery.py": "the first line of a seed, as dbt reads it",
}


def write_int96_parquet(table: Any, **options: Any) -> bytes:
    sink = io.BytesIO()
    pq.write_table(table, sink, use_deprecated_int96_timestamps=True, store_schema=False, **options)
    return sink.getvalue()


def read_with_all_readers(data: bytes, folder: Path) -> list[Any]:
    """The table as steps, partners, commands, offers and checks get it."""
    (file := folder / "t.parquet").write_bytes(data)
    seen = inspect_table_path(file)
    assert seen is not None
    return [
        parse_table(data, "parquet", as_arrow=True),
        parse_table(data, "parquet", as_arrow=True, bounds=ReadLimits(10**6)),
        parse_written_table(data, "parquet"),
        ParquetTable(data).read_all(),
        to_batch_reader(ParquetTable(data)).read_all(),
        read_offered_file(file),
        *seen.read_columns(seen.names),
    ]


def test_only_designated_modules_open_table_files() -> None:
    files = [
        file for package in ("steps", "node", "dagster_bridge") for file in (ROOT / package).rglob("*.py")
    ]
    reading_files = {str(file.relative_to(ROOT)) for file in files if READS.search(file.read_text())}
    assert reading_files == READERS.keys(), "use ParquetReader, or a function of csv_cells"


@pytest.mark.parametrize("columns", [{"far": FAR}, {"fine": FINE}, {"n": range(5), "fine": FINE, "a.b": FAR}])
def test_int96_timestamps_are_read_unchanged(tmp_path: Path, columns: dict[str, Any]) -> None:
    table = pa.table(columns)
    data = write_int96_parquet(table, row_group_size=2)
    for read in (*read_with_all_readers(data, tmp_path), pa.table(to_duckdb_relation(ParquetTable(data)))):
        assert read.equals(table)
    last = table.column_names[-1]
    assert ParquetTable(data).select([last]).read_all().equals(table.select([last]))


def test_dataframe_preserves_year_9999() -> None:
    frame: Any = parse_table(write_int96_parquet(pa.table({"far": FAR})), "parquet", as_arrow=False)
    assert list(frame["far"].dt.year[:2]) == [9999, 1]


def test_in_range_int96_timestamps_keep_default_pyarrow_type(tmp_path: Path) -> None:
    data = write_int96_parquet(pa.table({"near": FAR[3:]}))
    assert all(read.equals(pq.read_table(io.BytesIO(data))) for read in read_with_all_readers(data, tmp_path))


def test_detects_out_of_range_timestamps_in_nested_fields_and_late_rows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parquet_reader, "_SCAN_ROWS", 2)
    times = TIMES[::-1]
    table = pa.table(
        {
            "list": [[time] for time in times],
            "struct": [{"n": 1, "at": time} for time in times],
            "map": pa.array([[("k", time)] for time in times], pa.map_(pa.string(), pa.timestamp("us"))),
        }
    )
    for read in read_with_all_readers(write_int96_parquet(table), tmp_path):
        assert read.to_pylist() == table.to_pylist()


@pytest.mark.parametrize("first", [0, 3])
def test_reads_int96_with_negative_time_of_day(first: int) -> None:
    data = write_int96_parquet(pa.table({"at": FAR[first:]}), compression="none", use_dictionary=False)
    noon = 12 * 3_600 * 10**9
    day = date(1960, 3, 4).toordinal() + 1_721_425
    older_data = data.replace(struct.pack("<qi", noon, day), struct.pack("<qi", -noon, day + 1))
    assert older_data != data
    assert parse_written_table(older_data, "parquet")["at"].to_pylist() == TIMES[first:]


def test_concatenates_partitions_with_and_without_extreme_timestamps() -> None:
    parts = [
        parse_written_table(write_int96_parquet(pa.table({"at": part})), "parquet")
        for part in (FAR[:3], FAR[3:])
    ]
    assert concat_partition_tables(parts)["at"].to_pylist() == TIMES
    with pytest.raises(pa.ArrowInvalid):
        concat_partition_tables([parts[0], pa.table({"at": FINE})])


@pytest.mark.parametrize(("separator", "encoding"), [(";", "utf-8"), ("\t", "utf-16")])
def test_output_checks_detect_columns_in_other_csv_dialects(
    tmp_path: Path, separator: str, encoding: str
) -> None:
    (file := tmp_path / "t.csv").write_text("email;kg\na@b.example;61,5\n".replace(";", separator), encoding)
    seen = inspect_table_path(file)
    assert seen is not None
    assert [part.to_pylist() for part in seen.read_columns(seen.names)] == [
        [{"email": "a@b.example", "kg": "61,5"}]
    ]
    assert measure_declared_location(file, "")[0].columns == ("email", "kg")


def write_stata(version: int) -> bytes:
    pd.DataFrame({"id": [1, 2], "kg": [61.5, 70.1]}).to_stata(sink := io.BytesIO(), version=version)
    return sink.getvalue()


@pytest.mark.parametrize(
    "data",
    [write_stata(114), write_stata(118), b"PK\3\4\x14\0", b"Obj\x01\x04\x14avro\0\x81\x8d"],
    ids=["old Stata", "Stata", "Excel", "Avro"],
)
@pytest.mark.parametrize("encoding", ["", "cp1250"])
def test_binary_file_is_refused(tmp_path: Path, data: bytes, encoding: str) -> None:
    (tmp_path / "t").write_bytes(data)
    with pytest.raises(ConfigError, match="export the table as CSV"):
        read_offered_file(tmp_path / "t", encoding)
