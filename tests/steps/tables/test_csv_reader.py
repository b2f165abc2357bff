"""Tests that the streaming CSV reader returns each cell's text, and refuses what `normalize_csv` refuses."""

from __future__ import annotations

import codecs
import csv
import io
import random
from typing import Any

import pytest

from comity.steps.tables import csv_cells, csv_normalization, csv_reader, csv_text
from comity.steps.tables.arrow import parse_written_table, serialize_table
from comity.steps.tables.csv_normalization import normalize_csv
from comity.steps.tables.csv_reader import open_csv_reader
from comity.steps.tables.formats import CsvSettings, UnwritableError

ROWS = "id,ward,days\n" + "".join(f"{number},north,{number % 7}\n" for number in range(150))
"""A header and enough rows that the rest of a file isn't part of the sample."""
PIECES = [
    "a",
    "Zoë",
    "日本",
    "😀",
    " ",
    '"',
    '""',
    ",",
    ";",
    "\t",
    "|",
    "\n",
    "\r\n",
    "\r",
    "\\",
    "\ufeff",
    "007",
]
DAMAGE = [
    *PIECES,
    "\0",
    "\n\n",
    "\n,,\n",
    "\n;;\n",
    "\n* note,,\n",
    "\nx,,\n",
    "\n---,---,---\n",
    ".",
    "\n\x1a",
]


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(csv_reader, "BLOCK_CHARS", 200)


def read_table(text: str | bytes, **settings: Any) -> Any:
    data = text.encode() if isinstance(text, str) else text
    return open_csv_reader(io.BytesIO(data), **settings).read_all()


def list_rows(table: Any) -> list[list[str]]:
    columns = [column.fill_null("").to_pylist() for column in table.columns]
    return [table.column_names, *map(list, zip(*columns, strict=True))]


def read_both_ways(data: bytes, **settings: Any) -> list[list[list[str]] | str]:
    """Return the rows or the error message of the streaming reader, and then of the reader for written files."""
    results: list[list[list[str]] | str] = []
    for read in (
        lambda: read_table(data, **settings),
        lambda: parse_written_table(normalize_csv(data, CsvSettings(**settings)), "csv"),
    ):
        try:
            results.append(list_rows(read()))
        except UnwritableError as exc:
            results.append(str(exc))
    return results


@pytest.mark.parametrize("line_ending", ["", "\n"], ids=["fast", "strict"])
def test_cells_keep_their_text_and_empty_strings_differ_from_nulls(line_ending: str) -> None:
    cells = {
        **{text: text for text in ("007", "1.10", "NA", "null", "12345678901234567890", "  x ")},
        '"two\r\nlines"': "two\r\nlines",
        '"say ""hi"""': 'say "hi"',
        '""': "",
        "": None,
    }
    text = "id,note\n" + "".join(f"1,{cell}\n" for cell in ["a", *cells])
    table = read_table(text + line_ending)
    assert table["note"].to_pylist() == ["a", *cells.values()]
    assert serialize_table(table, "csv") == text.encode()


@pytest.mark.parametrize(
    "rest",
    [
        "1,secret,x,2\n",
        "1,secret\n",
        '1,north,"2\n2,secret,3\n',
        '1,"north,2\n2,"secret",3\n',
        '1,"secret"x,2\n',
        "\nSource: secret\n",
    ],
)
@pytest.mark.parametrize("line_ending", ["\n", "\r\n", "\r"])
def test_late_fault_is_refused_with_its_line_and_no_value(rest: str, line_ending: str) -> None:
    text = (ROWS.replace("77,north", '77,"two\nlines"') + rest).replace("\n", line_ending)
    streamed_result, file_result = read_both_ways(text.encode())
    assert streamed_result == file_result
    assert "Line 153 " in streamed_result or "Line 154 " in streamed_result
    assert "secret" not in streamed_result


@pytest.mark.parametrize(
    ("data", "settings", "is_refused"),
    [
        (ROWS.encode() + b"1,Zo\xeb,2\n", {}, True),
        (ROWS.encode() + b"1,Zo\xeb,2\n", {"encoding": "cp1252"}, False),
        (ROWS.encode("utf-16"), {}, False),
        (codecs.BOM_UTF8 + ROWS.encode(), {}, False),
        (ROWS.encode() + b",,\nsparse,,\n", {}, False),
        (ROWS.replace("\n", ",\n").encode(), {}, False),
        (ROWS.replace("\n", ",\n").encode() + b"1,north,2,secret\n", {}, True),
        (ROWS.replace(",", ", ").encode(), {}, False),
        (ROWS.replace(",", "§").encode(), {"separator": "§"}, False),
        (ROWS.replace(",", ";").encode() + b"1;north;1,5\n", {}, True),
        (ROWS.replace(",", ";").encode() + b"1;north;1.001,5\n", {"decimal": ","}, False),
        (ROWS.replace(",", ";").replace(";3\n", ";1,5\n").encode() + b"1;north;text\n", {}, False),
        (b"code;n\n" + b"100.200;1,5\n" * 150, {"decimal": ","}, True),
        (b"code;n\n" + b'"100.200";1,5\n' * 150, {"decimal": ","}, False),
        (b"Report\n\n" + ROWS.encode(), {}, True),
        (b"Report\n\n" + ROWS.encode(), {"header": 3}, False),
        (ROWS.replace("\n", "\n-,-,d\n", 1).encode(), {"units": True}, False),
        (ROWS.removeprefix("id").encode(), {}, False),
        (ROWS.replace("ward", "id").encode(), {}, True),
        (ROWS.partition("\n")[2].encode(), {}, True),
        (b"ana@example.org,Ana Lee\nbo@example.org,Bo Chen\n", {}, True),
        (b"id,ward", {}, False),
        (b'"id";"ward"\n', {}, False),
        (b"", {}, True),
    ],
    ids=lambda value: str(len(value)) if isinstance(value, bytes) else None,
)
def test_dialects_are_read_as_in_written_files(
    data: bytes, settings: dict[str, Any], *, is_refused: bool
) -> None:
    streamed_result, file_result = read_both_ways(data, **settings)
    assert streamed_result == file_result
    assert isinstance(streamed_result, str) == is_refused


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be", "utf-32", "cp850", "mac_roman"])
def test_encoding_setting_accepts_pythons_codec_names(encoding: str) -> None:
    text = f"{ROWS}1,Zoë,2\n"
    assert read_table(text.encode(encoding), encoding=encoding) == read_table(text)


def test_invalid_byte_is_reported_with_its_line(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(csv_text, "_BLOCK_BYTES", 64)
    with pytest.raises(UnwritableError, match=r"Line 152 .* not valid UTF-8\. Set `encoding`"):
        read_table(ROWS.encode() + b"1,Zo\xeb,2\n")


def test_line_longer_than_the_limit_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(csv_text, "_BLOCK_BYTES", 16)
    monkeypatch.setattr(csv_cells, "ROW_BYTES_MAX", 50)
    assert read_table(f"{ROWS}1,{'x' * 46},2\n").num_rows == 151
    with pytest.raises(UnwritableError, match=r"Line 152 .* longer"):
        read_table(f"{ROWS}1,{'x' * 47},2\n")


def test_regular_rows_are_streamed_without_the_slow_parser(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[object] = []
    parse = csv_reader._parse_strictly
    monkeypatch.setattr(csv_reader, "_parse_strictly", lambda *args: calls.append(args) or parse(*args))
    text = ROWS.replace("north", '"Zoë\n""north""\nward"')
    sizes = [batch.num_rows for batch in open_csv_reader(io.BytesIO(text.encode()))]
    assert (sum(sizes), len(calls)) == (150, 1)
    assert max(sizes) < 20


def write_random_csv(rng: random.Random, separator: str) -> tuple[str, list[list[str]]]:
    rows = [["id", "note", "more"]]
    for number in range(rng.randrange(1, 40)):
        cells = ["".join(rng.choices(PIECES, k=rng.randrange(5))) for _ in range(2)]
        rows.append([str(number), *cells])
    line_ending = rng.choice(["\n", "\r\n", "\r"])
    quoting = rng.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
    lines: list[str] = []
    for row in rows:
        line = io.StringIO()
        csv.writer(line, delimiter=separator, quoting=quoting).writerow(row)
        lines.append(line.getvalue().removesuffix("\r\n"))
    return line_ending.join(lines) + rng.choice(["", line_ending]), rows


def use_random_blocks(rng: random.Random, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(csv_reader, "BLOCK_CHARS", rng.choice([1, 7, 40, 300]))
    monkeypatch.setattr(csv_reader, "_EXTRA_LINES_MAX", rng.choice([0, 1, 50]))
    monkeypatch.setattr(csv_text, "_BLOCK_BYTES", rng.choice([3, 64]))
    monkeypatch.setattr(csv_reader, "_BUFFER_BYTES", rng.choice([1, 5, 64]))


@pytest.mark.slow
def test_random_files_from_pythons_csv_module_are_read_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in range(100):
        rng = random.Random(seed)
        use_random_blocks(rng, monkeypatch)
        separator = rng.choice(",;\t")
        text, rows = write_random_csv(rng, separator)
        data = text.encode(rng.choice(["utf-8", "utf-8-sig", "utf-16"]))
        table = read_table(data, separator=separator, header=1, units=False)
        assert list_rows(table) == rows, seed


@pytest.mark.slow
def test_randomly_damaged_files_are_read_as_written_files_are(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(csv_normalization, "SAMPLE_ROWS", 4)
    refused = 0
    for seed in range(200):
        rng = random.Random(seed)
        use_random_blocks(rng, monkeypatch)
        text, _ = write_random_csv(rng, rng.choice(",,;\t|"))
        for _ in range(rng.randrange(1, 3)):
            position = rng.choice([rng.randrange(len(text)), text.rfind("\n")])
            text = text[:position] + rng.choice(DAMAGE) + text[position + rng.randrange(2) :]
        streamed_result, file_result = read_both_ways(text.encode())
        if "totals or a footnote" in streamed_result:
            # In a file that a step wrote, a footer is data.
            assert file_result[-1][0] == "* note", seed
            continue
        assert streamed_result == file_result, seed
        refused += isinstance(streamed_result, str)
    assert 20 < refused < 180
