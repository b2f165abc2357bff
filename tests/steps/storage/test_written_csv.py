"""Tests that restricting a CSV file changes no other cell, and that a malformed file can't hide a withheld column."""

from __future__ import annotations

import io
import math
import random
from dataclasses import replace
from decimal import Decimal
from itertools import product
from pathlib import Path
from typing import Any

import duckdb
import pandas as pd
import pyarrow as pa
import pytest

from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.permit_values import FilterListValues, PermitValues
from comity.protocol.decision_inputs.column_classes import compute_column_key
from comity.steps.project_stores.stored_content import measure_declared_location
from comity.steps.storage.declared_columns import DeclaredColumns
from comity.steps.storage.files.store import Files
from comity.steps.storage.interfaces import AssetPartition, WrittenFile
from comity.steps.tables import batches, csv_cells
from comity.steps.tables.arrow import parse_table, serialize_table
from comity.steps.tables.csv_normalization import normalize_csv
from comity.steps.tables.data_frames import RequestedTableType
from comity.steps.tables.formats import CsvSettings, UnwritableError
from comity.steps.tables.table_inspection import inspect_table_path
from permits import build_permitted_output

WITHOUT_FLAGGED = CodedReason("without_flagged", {"column": "secret"})
DROP = replace(
    build_permitted_output("t", [], []), all_columns=False, withheld_keys=compute_column_key("secret").hex()
)
FILTER = replace(DROP, obligations=[WITHOUT_FLAGGED])


def store_file(folder: Path, text: str, permitted: PermittedOutput, **settings: Any) -> bytes:
    """Return what a CSV store saves for a file that a step wrote, after checking it against the permit."""
    path = folder / "written.csv"
    path.write_bytes(text.encode())
    storage = replace(Files(folder / "store", format="csv").primary_storage, restricts_written=True)
    prepared = storage.import_written_table(WrittenFile(path, **settings), permitted)
    staged = storage.stage(AssetPartition.from_name("t", ""), prepared)
    try:
        storage.verify(staged, permitted, DeclaredColumns())
    finally:
        storage.discard(staged)
    return prepared.data


def read_values(data: bytes) -> dict[str, list[Any]]:
    frame: Any = parse_table(data, "csv", as_arrow=False)
    return frame.astype(object).where(frame.notna(), None).to_dict("list")


@pytest.mark.parametrize("line_ending", ["\n", "\r\n"])
@pytest.mark.parametrize("is_large", [False, True])
def test_remaining_cells_keep_their_text_and_quotes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line_ending: str, *, is_large: bool
) -> None:
    if is_large:
        monkeypatch.setattr(batches, "LARGE_TABLE_BYTES", 1)
        monkeypatch.setattr(batches, "BATCH_ROWS", 2)
    rows = [
        ["\ufeffid", "secret", "country", '"amount"', "note"],
        ["1", "no", '"DE"', "12345678901234567.89", '"two\r\nlines"'],
        ["2", "no", "NA", "0.10", '5" disk'],
        ["3", "yes", '"FR"', "7.00", "gone"],
        ["4", "no", '"NA"', "", '"say ""hi"""'],
        ["", "no", '""', "1.50", " x "],
    ]
    text = "".join(",".join(row) + line_ending for row in rows)
    for permitted, retained_rows in ((DROP, rows), (FILTER, [row for row in rows if row[1] != "yes"])):
        expected = "".join(",".join([row[0], *row[2:]]) + line_ending for row in retained_rows)
        assert store_file(tmp_path, text, permitted) == expected.encode()


def test_masking_changes_only_the_masked_column_in_every_reader(tmp_path: Path) -> None:
    text = 'id,secret,note,days\n1,"a,b","two\rlines",9\n2,c,"",\n3,,x,10\n'
    mask = build_permitted_output("t", [], [CodedReason("fixed", {"column": "secret", "value": "hidden"})])
    data = store_file(tmp_path, text, mask)
    assert data == b'id,secret,note,days\n1,hidden,"two\rlines",9\n2,hidden,"",\n3,hidden,x,10\n'
    unmasked, masked = (
        pd.read_csv(io.BytesIO(file), usecols=["note", "days"]) for file in (text.encode(), data)
    )
    assert unmasked.equals(masked)
    (tmp_path / "masked.csv").write_bytes(data)
    with duckdb.connect() as database:
        days = database.read_csv(str(tmp_path / "masked.csv"), lineterminator="\\n").select("days").fetchall()
    assert days == [(9,), (None,), (10,)]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("zip,secret,n\n01067,yes,1\n10115,no,2\n", {"zip": ["10115"], "n": [2]}),
        ("country,secret,n\nDE,yes,1\nNA,no,2\n", {"country": ["NA"], "n": [2]}),
        ('"zip","secret"\n"10115",0\n"20095",0\n', {"zip": ["10115", "20095"]}),
        ('"zip","secret","n"\n"01067","yes","1"\n"10115","no","2"\n', {"zip": ["10115"], "n": [2]}),
        ('secret,"country","n"\nno,DE,1\nno,NA,2\n', {"country": ["DE", "NA"], "n": [1, 2]}),
        ('secret,name\nno,"Ana"\nno,\nno,""\nno,"NA"\n', {"name": ["Ana", None, "", "NA"]}),
        ('secret,"price"\nno,19.99\nno,\nno,0.10\n', {"price": [Decimal("19.99"), None, Decimal("0.10")]}),
        ("secret,n\nno,1\nno,\nno,3\n", {"n": [1, None, 3]}),
        ("secret,note\nno,a\nno, \n", {"note": ["a", " "]}),
        ("secret,n\nyes,1\n", {"n": []}),
    ],
)
def test_column_types_do_not_depend_on_what_was_removed(
    tmp_path: Path, text: str, expected: dict[str, list[Any]]
) -> None:
    assert read_values(store_file(tmp_path, text, FILTER)) == expected


@pytest.mark.parametrize(
    ("removed", "retained_values", "expected"),
    [
        ("x", ['""', ""], ['""', ""]),
        ("x", ['""'], ['""']),
        ("01067", ["10115", '""', ""], ['"10115"', '""', ""]),
        ("7", ['"NA"', "NA"], ['"NA"', "NA"]),
    ],
)
def test_requoting_keeps_text_distinct_from_missing_values(
    tmp_path: Path, removed: str, retained_values: list[str], expected: list[str]
) -> None:
    text = f"n,secret,note\n1,yes,{removed}\n" + "".join(f"2,no,{cell}\n" for cell in retained_values)
    assert store_file(tmp_path, text, FILTER).decode().split()[1:] == [f"2,{cell}" for cell in expected]


def test_text_that_only_requoting_could_preserve_is_not_merged(tmp_path: Path) -> None:
    with pytest.raises(UnwritableError) as caught:
        store_file(tmp_path, 'n,secret,note\n1,yes,DE\n2,no,"NA"\n3,no,NA\n', FILTER)
    assert caught.value.cause.parameters == {"column": "note"}


@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize(
    ("person", "missing"), [("7", "NA"), ("7", '"NA"'), ('"NA"', "\\N"), ("a7", "NULL"), ('"a7"', "#N/A")]
)
def test_missing_ids_are_not_people(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, person: str, missing: str, *, is_large: bool
) -> None:
    if is_large:
        monkeypatch.setattr(batches, "LARGE_TABLE_BYTES", 1)
        monkeypatch.setattr(batches, "BATCH_ROWS", 1)
    values = PermitValues({"own": bytes(32)}, {"them": FilterListValues(key=bytes(32), hashes=bytes(16))})

    def restrict(code: str, **parameters: Any) -> dict[str, list[Any]]:
        permitted = build_permitted_output("t", [], [CodedReason(code, parameters)], values)
        return read_values(store_file(tmp_path, f"id,n\n{person},1\n{missing},1\n", permitted))

    assert restrict("without_listed", column="id", list="them")["n"] == [1]
    assert list(map(bool, restrict("pseudonym", column="id")["id"])) == [True, False]
    assert restrict("min_group_rows", column="n", rows=2, distinct="id")["n"] == []


def test_sample_keeps_the_text_and_quotes_of_its_cells(tmp_path: Path) -> None:
    path = tmp_path / "written.csv"
    path.write_text(
        "n,secret,country\n" + '1,no,"NA"\n1,no,"NA"\n2,yes,""\n2,yes,""\n3,no,NA\n3,no,NA\n' * 500
    )
    prepared = Files(tmp_path, format="csv").primary_storage.prepare_written_sample(WrittenFile(path), FILTER)
    assert prepared is not None
    assert prepared.data == b"n,country\n" + b'1,"NA"\n' * 500


def test_column_that_cannot_keep_its_type_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UnwritableError) as caught:
        store_file(tmp_path, "secret,change\nyes,-3\nno,+5\n", FILTER)
    assert (caught.value.cause.code, caught.value.cause.parameters) == (
        "column_not_writable",
        {"column": "change"},
    )


COLUMN_CELLS = [
    ["1", "2", "", "NA", "9007199254740993"],
    ["01067", "10115", "", "A1"],
    ['"7"', '"NA"', "NA", '""', "", '"a,b"'],
    ['"7"', '"8"', '"07"', '""'],
    ["DE", "NA", "null", "", '5"', '"x\ry"'],
    ["TRUE", "FALSE", "NA", "maybe"],
    ["2024-03-05", "2024-11-12", "", "soon"],
    ["0.5", "1.25", "NaN", "Inf", ""],
]


@pytest.mark.mostly_slow(4)
@pytest.mark.parametrize("seed", range(20))
def test_random_file_reads_back_as_it_does_without_the_rule(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(10):
        separator, quote = rng.choice(",,;\t"), rng.choice(['"', ""])
        flags = rng.choices(["no", rng.choice(["no", "yes"])], k=4)
        columns = [[f"{quote}{cell}{quote}" for cell in ("secret", *flags)]]
        for name in "abc"[: rng.randint(1, 3)]:
            header = rng.choice([name, f'"{name}"'])
            columns.append([header, *rng.choices(rng.choice(COLUMN_CELLS), k=len(flags))])
        rng.shuffle(columns)
        text = "".join(separator.join(row) + "\n" for row in zip(*columns, strict=True))
        settings = {"header": 1, "units": False, "decimal": "."}
        all_values = read_values(normalize_csv(text.encode(), CsvSettings(**settings)))
        for name, values in read_values(store_file(tmp_path, text, FILTER, **settings)).items():
            assert values == [
                value for value, flag in zip(all_values[name], flags, strict=True) if flag == "no"
            ], text


@pytest.mark.parametrize("separator", ";\t")
def test_conversion_to_commas_preserves_meaningful_quotes(separator: str) -> None:
    text = '"id";"country";"note"\n1;"NA";"a\rb"\n2;NA;""\n'.replace(";", separator)
    values = read_values(normalize_csv(text.encode(), CsvSettings()))
    assert values == {"id": [1, 2], "country": ["NA", None], "note": ["a\rb", ""]}


MALFORMED = {
    "stray quote": 'ward;secret;note\nnorth;asthma;"Fine" today\nsouth;gout;none\n',
    "unclosed quote": 'ward;secret;note\nnorth;asthma;"Fine\nsouth;gout;none\n',
    "ragged rows": "ward;secret;note\nnorth;asthma\nsouth;gout;a;b\neast\nwest;flu;a;b;c\n",
    "late stray quote": "ward;secret\n" + "north;asthma\n" * 200 + 'south;"gout" now\n',
    "short rows first": "ward;secret\n" + "north\n" * 200 + "south;asthma\n",
    "title": 'Report\nward;secret\nnorth;"asthma" now\nsouth;gout\n',
    "a short row with a comma": "name, first;secret\nA, B;asthma\nC, D\nE, F;gout\n",
    "commas in every row": 'ward;secret;name, first\nnorth;"asthma" now;A, B\nsouth;gout;C, D\n',
}


@pytest.mark.parametrize(
    ("case", "separator"), [*product(MALFORMED, ";\t|"), *product(["ragged rows"], "\x1f~")]
)
def test_malformed_file_is_never_read_as_merged_columns(tmp_path: Path, case: str, separator: str) -> None:
    text = MALFORMED[case].replace(";", separator)
    with pytest.raises(UnwritableError) as caught:
        normalize_csv(text.encode(), CsvSettings())
    assert caught.value.cause.code == "not_a_table"
    assert "asthma" not in str(caught.value)
    path = tmp_path / "rows.csv"
    path.write_text(text)
    assert inspect_table_path(path) is None
    assert measure_declared_location(path, "")[0].columns == ()


@pytest.mark.parametrize("title", ["Report\n", "Report,\n,\n", "# Made by Ana\n"])
def test_title_above_a_withheld_column_is_skipped(tmp_path: Path, title: str) -> None:
    assert store_file(tmp_path, f"{title}ward,secret\nnorth,asthma\n", DROP) == b"ward\nnorth\n"


@pytest.mark.parametrize("title", ["source,Office\n", "secret,report\n", "source,Office\nyear,2024\n"])
def test_title_that_could_be_the_header_cannot_hide_a_withheld_column(tmp_path: Path, title: str) -> None:
    with pytest.raises(UnwritableError, match="header"):
        store_file(tmp_path, f"{title}ward,secret\nnorth,asthma\n", DROP)


def test_value_that_equals_a_withheld_name_is_data(tmp_path: Path) -> None:
    text = "ward,level\nnorth,secret\nsouth,open\nwest,secret\n"
    assert store_file(tmp_path, text, DROP) == text.encode()


def test_written_filter_list_with_rows_inside_a_cell_is_refused(tmp_path: Path) -> None:
    permitted = replace(build_permitted_output("t", [], []), is_filter_list=True)
    honest = 'id,note\n1021,"said stop\nby phone, twice"\n'
    assert store_file(tmp_path, honest, permitted) == honest.encode()
    with pytest.raises(UnwritableError, match="stray quote on line 2"):
        store_file(tmp_path, 'id,note\n1021,"said stop\n1030,by phone 5"\n', permitted)


def test_decimals_under_a_name_with_a_comma_survive_a_filter(tmp_path: Path) -> None:
    data = store_file(tmp_path, 'secret,n,"sum, EUR"\nyes,1,"0.10"\nno,2,0.20\nno,3,0.30\n', FILTER)
    assert read_values(data)["sum, EUR"] == [Decimal("0.20"), Decimal("0.30")]


@pytest.mark.parametrize(
    "text", ["ward secret\nnorth asthma\n", "Report\nMarch\nall\nsites\nward;secret\nnorth;asthma\n"]
)
def test_single_column_that_contains_a_withheld_column_is_refused(tmp_path: Path, text: str) -> None:
    with pytest.raises(UnwritableError) as caught:
        store_file(tmp_path, text, DROP, header=1)
    assert caught.value.cause.code == "not_a_table"
    assert store_file(tmp_path, text, DROP, header=1, separator=",") == text.encode()


@pytest.mark.parametrize(
    "text",
    [
        "note\nfine; stable\nok\nbetter; went home\n",
        'tags\n"a;b"\n"c;d"\n',
        "weight/kg\n61\n80\n",
        "secret santa\nAna\nBo\n",
        "id,codes (a;b)\n1,x;y;z\n2,x\n3,y\n",
    ],
)
def test_punctuation_in_an_ordinary_file_is_not_a_separator(tmp_path: Path, text: str) -> None:
    assert store_file(tmp_path, text, DROP) == text.encode()


@pytest.mark.parametrize(
    "text",
    [
        'ward,note\nnorth,"Fine" today\n',
        "ward, note\nnorth, ok\n",
        "ward,note\nnorth,ok,\n",
        "ward\tnote\nnorth\tok\n",
    ],
)
def test_inspection_finds_the_columns_that_other_readers_find(tmp_path: Path, text: str) -> None:
    path = tmp_path / "rows.csv"
    path.write_text(text)
    table = inspect_table_path(path)
    assert table is not None
    assert list(table.names) == ["ward", "note"]
    assert [part["ward"].to_pylist() for part in table.read_columns(["ward"])] == [["north"]]


def test_inspection_finds_a_column_that_appended_rows_lack(tmp_path: Path) -> None:
    path = tmp_path / "rows.csv"
    path.write_text("ward,days,secret\nnorth,1,asthma\n" + "south,2\n" * 5)
    table = inspect_table_path(path)
    assert table is not None
    assert list(table.names) == ["ward", "days", "secret"]


def test_nan_stays_distinct_from_null(tmp_path: Path) -> None:
    store = Files(tmp_path, format="csv")
    slot = AssetPartition.from_name("t", "")
    store.write_ungoverned({slot: pa.table({"x": [1.5, math.nan, None], "n": [1, None, 3]})})
    table: Any = store.parse_version(store.primary_storage.read_current(slot, "t"), partners=False)
    assert str(table.to_pydict()) == str({"x": [1.5, math.nan, None], "n": [1, None, 3]})


def test_table_with_only_decimals_keeps_their_type() -> None:
    prices = {"price": [None, Decimal("19.99"), Decimal("0.10")]}
    assert read_values(serialize_table(pa.table(prices), "csv")) == prices


def test_partition_with_only_nulls_does_not_change_the_other_partitions() -> None:
    table = pa.table({"id": [2**53 + 1, None], "price": [Decimal("0.10"), None], "zip": ["10115", None]})
    parts = [
        parse_table(serialize_table(table.slice(row, 1), "csv"), "csv", as_arrow=False) for row in (1, 0)
    ]
    joined: Any = RequestedTableType.from_annotation(pa.Table, None).combine_partitions(parts)
    assert joined.to_pylist() == table.to_pylist()[::-1]


def test_error_for_calendar_intervals_identifies_the_column() -> None:
    table = pa.table({"n": [1], "wait": pa.array([(1, 2, 3)], pa.month_day_nano_interval())})
    with pytest.raises(UnwritableError) as caught:
        serialize_table(table, "csv")
    assert caught.value.cause.parameters == {"column": "wait"}


def test_numbers_that_r_writes_as_words_are_read() -> None:
    assert read_values(b'"x","y"\n1.5,Inf\nNaN,2\n') == {"x": [1.5, None], "y": [math.inf, 2]}


@pytest.mark.slow
def test_error_for_a_huge_cell_reports_the_limit() -> None:
    size = 3 * csv_cells.ROW_BYTES_MAX
    for read in (
        lambda: normalize_csv(b'a,b\n1,"' + b"x" * size + b'"\n', CsvSettings()),
        lambda: normalize_csv(b'a,b\n1,"' + (b"x" * 1023 + b"\n") * (size // 2048) + b'"\n', CsvSettings()),
        lambda: serialize_table(pa.table({"a": ["x" * size]}), "csv"),
    ):
        with pytest.raises(UnwritableError, match="64 MiB"):
            read()
