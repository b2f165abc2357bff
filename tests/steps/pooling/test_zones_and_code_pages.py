"""Tests that an offer's dates and text don't depend on the file format, and that assumptions are reported."""

from __future__ import annotations

import json
from datetime import datetime
from pathlib import Path
from typing import Any

import duckdb
import pytest
from msgspec.structs import replace

from comity.node.cli.membership.sample_tables import generate_table_definitions
from comity.protocol.errors import ConfigError
from comity.protocol.pooling.terms import Column, TableTerms
from comity.steps.pooling.column_conversion import convert_to_table_terms, read_offered_file
from comity.steps.tables.arrow import pa, pq
from pooling_sites import open_site

TERMS = TableTerms("visits", (Column("at", "date", key=True),), 5, 500, "id")
INSTANTS = ["2023-12-31 23:00:00+00", "2024-06-30 22:30:00.5+00", "1960-03-04 03:00:00+00"]


def convert_to_days(cells: Any, zone: str) -> list[str]:
    converted_columns = convert_to_table_terms(
        pa.table({"id": range(len(cells)), "at": cells}), TERMS, {}, {}, zone
    )
    assert (converted_columns.errors, converted_columns.zoned_columns) == ({}, ["at"])
    return converted_columns.table["at"].cast(pa.string()).to_pylist()


@pytest.mark.parametrize("source_zone", ["Europe/Berlin", "America/St_Johns"])
@pytest.mark.parametrize(
    ("zone", "expected"),
    [
        ("Europe/Berlin", ["2024-01-01", "2024-07-01", "1960-03-04"]),
        ("UTC", ["2023-12-31", "2024-06-30", "1960-03-04"]),
        ("America/New_York", ["2023-12-31", "2024-06-30", "1960-03-03"]),
    ],
)
def test_csv_and_parquet_timestamps_convert_to_same_date(
    tmp_path: Path, source_zone: str, zone: str, expected: list[str]
) -> None:
    with duckdb.connect() as database:
        database.execute(f"SET TimeZone = '{source_zone}'")
        for file in (tmp_path / "t.csv", tmp_path / "t.parquet"):
            database.execute(f"COPY (SELECT unnest({INSTANTS})::TIMESTAMPTZ AS \"at\") TO '{file}'")
            assert convert_to_days(read_offered_file(file)["at"], zone) == expected
    assert (
        convert_to_days(read_offered_file(file)["at"].cast(pa.timestamp("us", source_zone)), zone) == expected
    )


def test_conversion_skips_naive_timestamps_and_sentinel_dates() -> None:
    texts = {
        "2023-12-31T23:30Z": "2024-01-01",
        "31.12.2023 23:30:00 UTC": "2024-01-01",
        "2024-01-01 02:00:00,25 +0530": "2023-12-31",
        "2023-12-31 23:30": "2023-12-31",
        "2023-12-31": "2023-12-31",
        "9999-12-31 23:59:59+00": "9999-12-31",
        "0001-01-01 00:00:00+09": "0001-01-01",
        "NA": None,
    }
    assert convert_to_days(list(texts), "Europe/Berlin") == list(texts.values())


def test_spark_timestamps_are_treated_as_time_zone_aware(tmp_path: Path) -> None:
    notes = {
        "org.apache.spark.sql.parquet.row.metadata": json.dumps(
            {"fields": [{"name": "at", "type": "timestamp"}]}
        )
    }
    table = pa.table({"id": range(5), "at": [datetime.fromisoformat("2023-12-31 23:00")] * 5}, metadata=notes)
    pq.write_table(table, tmp_path / "t.parquet", use_deprecated_int96_timestamps=True)
    with open_site(tmp_path / "memory") as site:
        site.offer(read_offered_file(tmp_path / "t.parquet"), TERMS, zone="Europe/Berlin")
        assert site.query_cells("count(*)", 'year("at") = 2024') == ["5"]


def query_visits_by_month() -> Any:
    """One visit is in the last hour of January in UTC, and eight are in that of February."""
    times = [f"2024-0{month}-15 12:00:00+00" for month in (1, 2, 3)] * 20
    times += ["2024-01-31 23:30:00+00", *["2024-02-29 23:30:00+00"] * 8]
    return pa.table({"id": range(len(times)), "at": times})


@pytest.mark.parametrize("name", ["visits", "renamed"])
@pytest.mark.parametrize("first", ["", "UTC"])
def test_counts_become_ranges_after_time_zone_change_moves_rows(
    tmp_path: Path, first: str, name: str
) -> None:
    """In Berlin, February and March together have one visit more. An offer of Comity 0.4 has no zone."""
    with open_site(tmp_path / "memory") as site:
        site.offer(query_visits_by_month(), TERMS, zone=first)
        assert "--time-zone" in site.table.assumptions[0]
        assert site.query_cells("count(*)", group_by='month("at")') == ["21", "28", "20"]
        site.offer(query_visits_by_month(), replace(TERMS, name=name), zone="Europe/Berlin")
        assert site.table.is_unrecognized
        assert "Earlier responses used dates" in site.table.assumptions[1]
        assert site.query_cells("count(*)", group_by='month("at")') == ["20 to 25", "20 to 25", "25 to 30"]
        site.offer(query_visits_by_month(), TERMS, zone="Europe/London")
        assert site.query_cells("count(*)", group_by='month("at")') == ["21", "28", "20"]


def test_time_zone_can_be_corrected_before_first_response(tmp_path: Path) -> None:
    with open_site(tmp_path / "memory") as site:
        site.offer(query_visits_by_month(), TERMS, zone="UTC")
        site.history.save_draft(
            "waits", site.draft_response('SELECT month("at"), count(*) FROM visits GROUP BY ALL').entry
        )
        site.offer(query_visits_by_month(), TERMS, zone="Europe/Berlin")
        assert site.query_cells("count(*)", group_by='month("at")') == ["20", "21", "28"]
        assert not site.history.commit_draft("waits")


def test_encoding_option_applies_unless_the_file_has_a_byte_order_mark(tmp_path: Path) -> None:
    text = "id;town;kg\n" + "".join(f"{n};{('Łódź', 'Kraków')[n % 2]};{60 + n},5\n" for n in range(20))
    file = tmp_path / "t.csv"
    for encoding in ("cp1250", "utf-8-sig", "utf-16"):
        file.write_text(text, encoding)
        table = read_offered_file(file, "cp1250")
        assert table["town"][0].as_py() == "Łódź"
        terms, guesses = generate_table_definitions([str(file)], ["id"], "", "cp1250")
        assert ("Łódź" in terms, guesses) == (True, [])


@pytest.mark.parametrize("encoding", ["", "utf-8", "ascii"])
def test_decoding_error_suggests_encoding_option(tmp_path: Path, encoding: str) -> None:
    (file := tmp_path / "t.csv").write_text("id,town\n1,Šaštín\n2,Piešťany\n", "cp1250")
    with pytest.raises(ConfigError, match=r"Line 2 .*--encoding"):
        read_offered_file(file, encoding)
