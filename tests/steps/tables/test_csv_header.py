"""Tests that a policy's column names identify a header, and that a list never silently loses an ID."""

from __future__ import annotations

import contextlib
import io
import random
from typing import Any

import pytest

from comity.steps.tables.csv_header import ExpectedColumns
from comity.steps.tables.csv_reader import open_csv_reader
from comity.steps.tables.formats import UnwritableError

ALLOWLIST = ExpectedColumns.from_names(["id", "region"])
LIST = ExpectedColumns.from_names(["id"], is_list=True)
TABLE = "ID,email,region\n1021,a@example.org,north\n1022,b@example.org,south\n"


def read_columns(text: str, expected: ExpectedColumns, **settings: Any) -> dict[str, list[str]]:
    return open_csv_reader(io.BytesIO(text.encode()), expected, **settings).read_all().to_pydict()


@pytest.mark.parametrize("expected", [ALLOWLIST, LIST], ids=["source", "list"])
@pytest.mark.parametrize("separator", ",;\t")
@pytest.mark.parametrize(
    "title",
    [
        "Customers\n\n",
        "Customers of 2024,,\n,,\n",
        "Exported,2024-03-05\nRows,2\n",
        "Details,Contact,Place\n",
        "# By: Ana\n",
        "sep=,\n",
    ],
)
def test_title_above_the_expected_names_is_skipped(
    title: str, separator: str, expected: ExpectedColumns
) -> None:
    assert read_columns((title + TABLE).replace(",", separator), expected) == read_columns(TABLE, expected)


@pytest.mark.parametrize(
    "text",
    [
        "1021,letter\nid,note\n1022,phone\n",
        "1021,\nid,note\n1022,phone\n",
        "1021\nid,note\n1022,phone\n",
        "1021\nid\n1022\n",
        "A21,letter\nid,note\nZ22,phone\n",
        "anna,\nid,note\nzoe,phone\n",
        "1021,id\n1022,phone\n",
        "anna@example.org,id\nzoe@example.org,phone\n",
    ],
)
def test_first_id_of_a_list_is_neither_a_title_nor_a_name(text: str) -> None:
    with pytest.raises(UnwritableError) as caught:
        read_columns(text, LIST)
    assert not any(person in str(caught.value) for person in ("1021", "A21", "anna"))


def test_row_of_data_above_the_header_is_not_a_title() -> None:
    with pytest.raises(UnwritableError, match=r"Line 1 .* data"):
        read_columns(f"1020,,west\n{TABLE}".replace(",,", ",c@example.org,"), ALLOWLIST)


@pytest.mark.parametrize(
    "footer",
    [
        "Total,,5",
        "Gesamtergebnis,,5",
        "Exported by Ana,,",
        "Source: Office,,",
        "* provisional,,",
        "© 2024 Office,,",
    ],
)
def test_last_row_with_totals_or_a_footnote_is_refused(footer: str) -> None:
    with pytest.raises(UnwritableError, match="totals or a footnote"):
        read_columns(f"id,region,amount\n1,north,5\n{footer}\n", ALLOWLIST)


@pytest.mark.parametrize("row", ["Total,5", "Sumatra,", "***42,"])
def test_last_row_without_a_label_or_an_empty_cell_is_data(row: str) -> None:
    regions = read_columns(f"region,amount\nnorth,5\n{row}\n", ALLOWLIST)["region"]
    assert regions == ["north", row.partition(",")[0]]


def test_short_list_with_a_count_below_it_is_read() -> None:
    assert read_columns("id,reason\nC1,post\nC2,phone\nTotal,2\n", LIST)["id"] == ["C1", "C2", "Total"]


def test_allowlisted_names_confirm_a_header_that_has_years() -> None:
    assert read_columns("id,region,2024\n1,north,5\n", ALLOWLIST)["2024"] == ["5"]


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ('id,note\n1020,ok\n1021,"said stop\n1022,letter\n1030,by phone 5"\n1031,ok\n', 3),
        ('id,note\n1021,"said stop\n1030,by phone 5"\n', 2),
        ('note,id\n"said stop,1021\nby phone 5",1030\n', 2),
        ('id,note,day\n1021,"said stop,Monday\n1030,by phone 5",Friday\n', 2),
        ('id,"note\n1021,said stop\n1030,by phone 5"\n1031,ok\n', 1),
        ('id\n1020\n"1021\n1030"\n', 3),
        ('id,note\nzoe,ok\nanna,"said stop\nbert,by phone 5"\n', 3),
        ('id,note\na@example.org,"said stop\nb+1030@example.org,by phone 5"\n', 2),
        ("id,note\n" + "7,ok\n" * 500 + '1021,"said stop\n1030,by phone 5"\n', 502),
    ],
    ids=lambda value: str(value)[:30],
)
@pytest.mark.parametrize(("separator", "line_ending"), [(",", "\n"), (";", "\r\n"), ("\t", "\r")])
def test_list_with_rows_inside_a_cell_is_refused(
    text: str, line: int, separator: str, line_ending: str
) -> None:
    with pytest.raises(UnwritableError, match=f"stray quote on line {line}\\.") as caught:
        read_columns(text.replace(",", separator).replace("\n", line_ending), LIST)
    assert not any(value in str(caught.value) for value in ("1021", "1030", "stop", "bert"))


@pytest.mark.parametrize(
    "note",
    [
        "said stop\nby phone",
        "called twice\nsaid stop, politely\nThanks, Bob",
        "2024-03-05, called\n2024-03-07, called again",
        "order\n55512\n\nrefunded",
        "moved to\n12 Main Street, Ulm",
    ],
)
def test_list_with_a_multi_line_note_is_read(note: str) -> None:
    assert read_columns(f'id,note\n1021,"{note}"\n1030,ok\n', LIST)["id"] == ["1021", "1030"]
    assert read_columns(f'note,id\n"{note}",1021\nok,1030\n', LIST)["id"] == ["1021", "1030"]


def test_both_edits_suggested_for_rows_inside_a_cell_keep_every_id() -> None:
    note = 'id,note\n1021,"moved to\n12, Main Street"\n1030,ok\n'
    stray = 'id,note\n1021,"said stop\n1030,by phone 5"\n'
    for text, edited in ((note, note.replace("to\n", "to ")), (stray, stray.replace('"', "", 1))):
        with pytest.raises(UnwritableError, match=r"quote on line 2.*line breaks with spaces"):
            read_columns(text, LIST)
        assert read_columns(edited, LIST)["id"] == ["1021", "1030"]


def test_ambiguous_number_stops_a_list_only_in_its_id_column() -> None:
    assert read_columns("refund;id\n12,50;1021\n1.200,00;1022\n", LIST)["id"] == ["1021", "1022"]
    ambiguous = "refund;id\n12,50;1.021\n1.200,00;1.022\n"
    with pytest.raises(UnwritableError, match="column 2"):
        read_columns(ambiguous, LIST)
    assert read_columns(ambiguous, LIST, decimal=",")["id"] == ["1021", "1022"]


def test_randomly_damaged_list_is_refused_or_keeps_every_id() -> None:
    read = 0
    for seed in range(300):
        rng = random.Random(seed)
        shape = rng.choice(["{}", "C-{}", "p{}@example.org"])
        ids = [shape.format(number) for number in range(1000, 1000 + rng.randint(2, 8))]
        names = ["id", *rng.sample(["note", "source"], rng.randint(1, 2))]
        rng.shuffle(names)
        notes = ["ok", "said stop", "", "ok", '"said stop', 'by phone 5"', '"two\nlines"', '"a, b"']
        rows = [[person if name == "id" else rng.choice(notes) for name in names] for person in ids]
        rows.insert(rng.choice([0, 0, 0, 1]), names)
        separator = rng.choice(",;\t")
        text = rng.choice(["", "", "Opt-outs\n"]) + "".join(separator.join(row) + "\n" for row in rows)
        with contextlib.suppress(UnwritableError):
            columns = read_columns(text, LIST)
            # The import refuses a file without the ID column.
            assert columns.get("id", ids) == ids, seed
            read += 1
    assert 50 < read < 250
