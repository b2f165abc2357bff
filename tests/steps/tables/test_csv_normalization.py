"""Tests that handwritten, Windows, and spreadsheet CSV files are normalized, or refused with a suggested fix."""

from __future__ import annotations

import codecs
import contextlib
import csv
import io
from typing import Any

import pandas as pd
import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.steps.tables.arrow import parse_table, summarize_csv
from comity.steps.tables.csv_normalization import normalize_csv
from comity.steps.tables.formats import CsvSettings, UnwritableError

PLAIN = """site,name,opened,share,remark
7,Zoë,2024-03-05,61.5,new
8,José,2024-11-12,80.25,
9,Ana,2024-12-01,72,"a, b"
"""
LINES = PLAIN.splitlines()
HEADER = LINES[0]
SEMICOLONS = PLAIN.replace(",", ";").replace('"a; b"', "a, b")
TABS = SEMICOLONS.replace(";", "\t")
DECIMAL_COMMAS = SEMICOLONS.replace("61.5", "1.061,5").replace("80.25", "80,25")
CELLS = st.text('a1,; \t"#.\n-', max_size=5) | st.sampled_from(["12", "1,5", "2024-03-05", "NA", "1.234"])


def normalize(text: str | bytes, **settings: object) -> str:
    data = text.encode() if isinstance(text, str) else text
    return normalize_csv(data, CsvSettings(**settings)).decode()


SAME = {
    "semicolons": SEMICOLONS,
    "tabs": TABS,
    "bars": SEMICOLONS.replace(";", "|"),
    "Excel's Unicode text": codecs.BOM_UTF16_LE + TABS.encode("utf-16-le"),
    "UTF-16 from elsewhere": codecs.BOM_UTF16_BE + PLAIN.encode("utf-16-be"),
    "empty lines above": f"\n\n{PLAIN}",
    "a line of spaces": PLAIN.replace("8,José", "   \n8,José"),
    "trailing rows of separators": PLAIN + ",,,,\n,,,,",
    "rows of quoted nothing": PLAIN + '"","","","",""\n',
    "a separator at the end": "".join(f"{line},\n" for line in LINES),
    "separators at the end of the rows alone": "\n".join([HEADER, *(f"{line},," for line in LINES[1:])]),
    "spaces after separators": PLAIN.replace(",", ", ").replace('"a,  b"', '"a, b"'),
    "spaces after separators alone": PLAIN.replace(",", ", ").replace('72, "a,  b"', '72,"a, b"'),
    "spaces around names": HEADER.replace(",", " , ") + PLAIN.removeprefix(HEADER),
    "an empty column without a name": "".join(line.replace(",", ",,", 1) + "\n" for line in LINES),
    "an empty first column": "".join(f",{line}\n" for line in LINES),
}


@pytest.mark.mostly_slow(8)
@pytest.mark.parametrize("case", SAME)
def test_unambiguous_dialects_normalize_to_same_csv(case: str) -> None:
    text = SAME[case]
    assert normalize(text) == PLAIN


SET = {
    "cp1252": (PLAIN.encode("cp1252"), {"encoding": "cp1252"}),
    "Excel's line for the separator": ("sep=,\r\n" + PLAIN, {"header": 2}),
    "comments": (f"# Exported: 2022-04-28\n# By: Zoë, Ana\n\n{PLAIN}", {"header": 4}),
    "a ruled line below the names": (PLAIN.replace("\n", "\n----,----,---,---,---\n", 1), {"units": True}),
    "a title": (f"Nilane report,,,,\n,,,,\n{PLAIN}", {"header": 3}),
    "a title without separators": (f"Nilane report\n\n{PLAIN}", {"header": 3}),
    "names of groups": (f"Details,,Values,,\n{PLAIN}", {"header": 2}),
    "units": (PLAIN.replace("\n", "\n-,,,%,\n", 1), {"units": True}),
    "another separator": (SEMICOLONS.replace(";", "~"), {"separator": "~"}),
    "decimal commas": (DECIMAL_COMMAS.replace("1.061", "61"), {"decimal": ","}),
}


@pytest.mark.parametrize("case", SET)
def test_ambiguous_file_error_suggests_working_setting(case: str) -> None:
    text, settings = SET[case]
    ((name, value),) = settings.items()
    formatted_value = str(value).lower() if isinstance(value, (bool, int)) else f'"{value}"'
    with pytest.raises(UnwritableError, match=f"{name} = {formatted_value}"):
        normalize(text)
    assert normalize(text, **settings) == PLAIN


REFUSED = {
    "a row that is too long": (PLAIN.replace("new", "new,x"), "Line 2 .* has 6 fields"),
    "a row that is too short": (PLAIN.replace(",new", ""), "Line 2 .* has 4 fields"),
    "the same after a cell of two lines": (
        PLAIN.replace("new", '"a\nb"').replace("72,", ""),
        "Line 5 .* has 4 fields",
    ),
    "names of rows": ('"time"\n"patient-17",1\n"patient-18",2\n', "row.names = FALSE"),
    "a damaged letter": (PLAIN.encode().replace(b"Ana", b"An\xe1"), "Line 4 .*not valid UTF-8"),
    "a quote that is not closed": (PLAIN.replace('b"', "b"), "Line 4 .*quote"),
    "a quote after a backslash": ('"n"\t"note"\n1\t"x"\n2\t"say \\"hi\\""\n', "Line 3 .*qmethod"),
    "a column without a name": (
        "a,,c\n1,2,3\n",
        "line 1 of the CSV file: column 2 contains values but has no name",
    ),
    "two separators": ("a;b,c\n1;2,3\n", "separator"),
    "a comment or names": ("# sites, all\nname,town\nanna,ulm\n", "header = 2"),
    "umlauts in the names": ("Fall;Größe\n7;170\n".encode("cp1252"), "Line 1 .*encoding = "),
    "an umlaut in the title": (
        "Übersicht\nFall;n\n7;170\n".encode("cp1252"),
        "Line 1 .*encoding = ",
    ),
    "one space between the cells": ("case days\n4711 5\n", '`separator = " "`'),
    "columns of spaces": ("case    days\n4711    5\n", "appear to be separated by"),
    "two equal names": ("n;n\n1;2\n", "columns 1 and 2 have the same name"),
    "no names": (PLAIN.removeprefix(f"{HEADER}\n"), "Line 1 .* data instead of column names"),
    "no bytes": ("", "empty"),
    "a fence": (f"{PLAIN}```\n", "Line 5 .* has 1 field"),
    "UTF-16 without a mark": ("id,town\n".encode("utf-16-le"), '`encoding = "utf-16-le"`'),
    "UTF-32": (PLAIN.encode("utf-32"), "set `encoding`"),
    "a workbook": (b"PK\3\4\x14\0", "Export the table as CSV"),
    "separated by spaces": ('"a" "b"\n"1" 2\n', "Line 1 .*quote"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_malformed_file_error_reports_location_without_values(case: str) -> None:
    text, message = REFUSED[case]
    with pytest.raises(UnwritableError, match=message) as caught:
        normalize(text)
    assert caught.value.cause.code == "not_a_table"
    assert "patient-17" not in str(caught.value)


@pytest.mark.parametrize(
    "rows",
    [
        "4711;Erika Muster;I21.4 4712;Max Beispiel;J18.9 4713;Ute Probe;E11.9",
        "4711;Erika Muster;I21.4",
        "4711 4712 4713",
        "Erika_Muster Max_Beispiel Ute_Probe",
        "Erika_Muster;Berlin Max_Beispiel;Bonn",
        "Erika_Muster;I21.4 Max_Beispiel;J18.9",
        "A-17;new A-18;new",
        "erika@clinic.example;yes max@clinic.example;no",
        "m;single f;single m;married",
        "1;2;Anna 2;1;Bert 3;2;Carl",
        "ulm;5;12 bonn;7;9",
        "food;22.2;44.5;59.6;73.2;86.8 household;10.5;15.5;29;36.5;46.2",
        "Anna;1957;2023 Bert;1964;2024",
        "4711;k.A.;I21.4 4712;170;J18.9",
        "January;112 February;98",
        "12.03.1957;anna 01.11.1964;bert",
    ],
)
def test_first_row_of_headerless_file_is_not_used_as_header(rows: str) -> None:
    for separator in ";,\t":
        text = rows.replace(";", separator).replace(" ", "\n").replace("_", " ") + "\n"
        with pytest.raises(
            UnwritableError, match=r"Line 1 .* data instead of column names.*`header = 1`"
        ) as caught:
            normalize(text)
        assert "Erika" not in str(caught.value)
        assert normalize(text, header=1).count("\n") == text.count("\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    "rows",
    [
        "ICD10;text I21.4;infarct J18.9;pneumonia",
        "id;Q1;Q2 1;A1;A2 2;A2;A1",
        "Name;Town Anna;Ulm Bert;Bonn",
        "First_Name;Last_Name Anna;Muster Bert;Probe",
        "ward;days A;- B;12",
        "ward;days A;k.A. B;12",
        "ward;days A;unknown B;12 C;unknown",
        "name;dose anna; bert; carl;12",
    ],
)
def test_names_of_text_are_accepted_as_the_header(rows: str) -> None:
    text = rows.replace(" ", "\n").replace("_", " ") + "\n"
    assert normalize(text) == text.replace(";", ",")
    assert normalize(text.replace(";", ",")) == text.replace(";", ",")


MONTHS = "month;births\nJanuary;112\nFebruary;98\n"


@pytest.mark.parametrize(
    ("text", "settings", "message"),
    [
        (f"as of;31.03.2026\n{MONTHS}", {"header": 2}, "set `header` to"),
        (f"source;Office\n{MONTHS}", {"header": 2}, "Set `header = 2`, or `units"),
        (f"report;births\nas of;March\n{MONTHS}", {"header": 3}, "set `header` to"),
        (f"births\n{MONTHS}", {"header": 2}, "set `header = 2`"),
        (f"{MONTHS}source: Office\n", {}, "Line 4 .* has 1 field .*Remove the line if it is a note"),
        (f"{MONTHS}month;births\nMarch;90\n", {}, "Line 4 .* repeats line 1"),
        (MONTHS.replace("\n", "\n;-\n", 1), {"units": True}, "Set `units = true`"),
    ],
)
def test_preamble_and_footer_lines_are_not_read_as_rows(
    text: str, settings: dict[str, Any], message: str
) -> None:
    with pytest.raises(UnwritableError, match=message):
        normalize(text)
    if settings:
        assert normalize(text, **settings) == MONTHS.replace(";", ",")


def test_two_row_header_is_refused_with_actionable_advice() -> None:
    text = "ward;2025;;2026;\n;cases;days;cases;days\nheart;204;913;311;1009\n"
    for settings, message in (
        ({}, "column 3 contains values but has no name"),
        ({"header": 2}, "columns 2 and 4 have the same name"),
        ({"units": True}, "column 3 contains values but has no name"),
    ):
        with pytest.raises(UnwritableError, match=message):
            normalize(text, **settings)


@pytest.mark.mostly_slow(35)
@pytest.mark.parametrize(
    "other_values", ["01.2026 10.2026", "07.45 10.30", "1.10 2.3", "-1.5 2.25", "61.5 7"]
)
@pytest.mark.parametrize(
    "number", ["3.412", "3,412", "3'412", "3 412", "3\u00a0412", "3.412.100", "3,412,100"]
)
def test_thousands_separator_is_not_inferred_from_other_columns(other_values: str, number: str) -> None:
    first, second = other_values.split(" ")
    text = f"x;days;phone\n{first};{number};+49 711 123 456\n{second};-;0711 123 456\n"
    with pytest.raises(UnwritableError, match=r"line 2, column 2 \('days'\) .*Set `decimal = "):
        normalize(text)
    decimal = "." if "," in number else ","
    plain = "3412100" if number.endswith("100") else "3412"
    assert normalize(text, decimal=decimal) == (
        f"x,days,phone\n{first},{plain},+49 711 123 456\n{second},-,0711 123 456\n"
    )


def test_decimal_separator_is_converted_only_in_numeric_columns() -> None:
    text = "a;b;c;d\n1.234,5;1,2;05.03.2024;1.234\n-7;x;06.03.2024;NA\n;1,2;;2.000.000\n"
    assert normalize(text, decimal=",") == (
        'a,b,c,d\n1234.5,"1,2",05.03.2024,1234\n-7,x,06.03.2024,NA\n,"1,2",,2000000\n'
    )
    assert normalize('a,b\n"1,234.50","1,2"\n61.25,3\n', decimal=".") == 'a,b\n1234.50,"1,2"\n61.25,3\n'


@pytest.mark.parametrize(
    ("numbers", "is_sure"),
    [
        ("12.000 250", False),
        ("12\u00a0000 250", False),
        ("1,5 2", False),
        ("1,5 2.5", True),
        ("1.5 12.000", True),
        ("0.125 12.125", True),
        ("01.02.2024 3", True),
    ],
)
def test_ambiguous_decimal_separator_is_refused(numbers: str, *, is_sure: bool) -> None:
    text = "n;town\n" + "".join(f"{number};ulm\n" for number in numbers.split(" "))
    if is_sure:
        assert normalize(text).count("\n") == 3
    else:
        with pytest.raises(UnwritableError, match=r"line 2, column 1 .*Set `decimal"):
            normalize(text)


@pytest.mark.parametrize(
    "text",
    [
        PLAIN,
        PLAIN.replace("\n", "\r\n"),
        PLAIN.replace("\n", "\r"),
        "\ufeff" + PLAIN,
        PLAIN.removesuffix("\n"),
        "".join(",".join(f'"{cell}"' for cell in line) + "\n" for line in ("ab", "12")),
        '"","time"\n"1",7\n',
        '"size\n(cm)",time\n1,7\n',
        "# a,b\n1,2\n",
        "#tag,town\n#a,ulm\n#b,bonn\n",
        "#tag,n\n#a,3\nb,4\n",
        "site,n\nulm,1\nSource: Office,\n",
        "country,code\nNA,01067\nDE,1E10\n",
        'a,b\n"x\ny","1,5"\n 7,\n',
        'a\n\n1\n""\n',
        "name,town\nanna,ulm\nbert,bonn\n",
        "n,m\nNA,NA\n1,2\n",
        "a,b\n",
        "a,b",
    ],
)
def test_standard_csv_is_left_unchanged(text: str) -> None:
    assert normalize(text) == text


@given(
    st.lists(st.text("abc", min_size=1), min_size=2, max_size=4, unique=True).flatmap(
        lambda names: st.lists(st.lists(CELLS, min_size=len(names), max_size=len(names))).map(
            lambda rows: [names, *rows]
        )
    ),
    st.sampled_from(",;\t|"),
    st.sampled_from([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]),
)
def test_normalization_never_silently_changes_cells(
    rows: list[list[str]], separator: str, quoting: Any
) -> None:
    """Rows without any value may be left out at the end of the file."""
    text = io.StringIO()
    csv.writer(text, delimiter=separator, quoting=quoting, lineterminator="\n").writerows(rows)
    with contextlib.suppress(UnwritableError):
        actual_rows = list(csv.reader(io.StringIO(normalize(text.getvalue()), newline="")))
        while not any(map(str.strip, rows[-1])):
            rows = rows[:-1]
        assert actual_rows == rows


@pytest.mark.parametrize("separator", ",;\t")
@pytest.mark.parametrize("end", ["", ",\n"])
def test_rows_of_empty_cells_are_kept_before_the_last_value(separator: str, end: str) -> None:
    text = 'id,note\n,\n1,"a"\n,\n"",\n3,b\n'
    data = (text + end).replace(",", separator).encode()
    assert normalize(data) == text
    assert normalize_csv(data, CsvSettings(), is_offer=True) == b'id,note\n1,"a"\n3,b\n'


@pytest.mark.parametrize("code", ["100.200", "10.100.200.100", "123 456 789"])
def test_codes_that_resemble_grouped_numbers_are_not_converted(code: str) -> None:
    with pytest.raises(UnwritableError, match="'sku'"):
        normalize(f"amount;sku\n1.234,50;{code}\n2;NA\n", decimal=",")
    quoted = f'amount;sku\n1.234,50;"{code}"\n2;NA\n'
    assert normalize(quoted, decimal=",") == f'amount,sku\n1234.50,"{code}"\n2,NA\n'


def test_empty_string_differs_from_null_if_all_values_are_quoted() -> None:
    assert normalize('n;note\n"1";""\n"2";\n') == 'n,note\n1,""\n2,\n'


def test_wrong_separator_setting_is_refused() -> None:
    with pytest.raises(UnwritableError, match="appear to be separated by ','"):
        normalize(PLAIN, separator=";")


@pytest.mark.parametrize("text", ["7,61.5\n1,2\n", "site,2023,2024\nulm,1.5,2\n"])
def test_header_setting_allows_numeric_column_names(text: str) -> None:
    with pytest.raises(UnwritableError, match="`header = 1`"):
        normalize(text)
    assert normalize(text, header=1) == text


@pytest.mark.slow
def test_normalization_preserves_cell_contents() -> None:
    long_text = "x" * 200_000
    text = f'a;b;c\nNA;01067;"1\r\n2"\n1E10;" 7";"{long_text}"\n'
    data = normalize(text).encode()
    frame = pd.read_csv(io.BytesIO(data), dtype=str, keep_default_na=False)
    assert frame.to_numpy().tolist() == [["NA", "01067", "1\r\n2"], ["1E10", " 7", long_text]]
    assert summarize_csv(data, [], adopted=True).rows == 2


def test_normalized_numbers_are_parsed_as_numeric() -> None:
    table = parse_table(normalize(SEMICOLONS).encode(), "csv", as_arrow=False)
    assert isinstance(table, pd.DataFrame)
    assert table["share"].tolist() == [61.5, 80.25, 72.0]
