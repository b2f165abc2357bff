"""Tests reading real-world files and converting their columns to an offer's table definition."""

from __future__ import annotations

import re
from datetime import date, datetime
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from comity.protocol.errors import ConfigError
from comity.protocol.pooling.terms import Column, ColumnType, TableTerms
from comity.steps.pooling.column_conversion import ConvertedColumns, convert_to_table_terms, read_offered_file
from comity.steps.tables.pandas_types import pa

build_terms = partial(TableTerms, least_group=5, questions_per_day=500, name="t")


def convert_cells(
    kind: ColumnType, cells: Any, listed: tuple[str, ...] = (), **mapping: str
) -> ConvertedColumns:
    terms = build_terms(columns=(Column(name="a", type=kind, key=True, places=2, values=listed),))
    return convert_to_table_terms(pa.table({"A": cells}), terms, {}, {"a": mapping})


@pytest.mark.parametrize(
    ("kind", "cells", "expected"),
    [
        ("integer", [3.0, float("nan")], [3, None]),
        ("integer", ["3.0", "NA", "1e+05", "9007199254740993"], [3, None, 100_000, 2**53 + 1]),
        ("decimal", ["1,5", "-1.234,25"], [Decimal("1.5"), Decimal("-1234.25")]),
        ("decimal", [0.1, 19.99], [Decimal("0.1"), Decimal("19.99")]),
        ("float", [None], [None]),
        ("date", [datetime.fromisoformat("1960-03-04 23:30")], [date(1960, 3, 4)]),
        ("date", [datetime.fromisoformat("2024-03-04 00:30+02:00")], [date(2024, 3, 4)]),
        ("date", ["1/2/2024", "1/13/2024 8:30"], [date(2024, 1, 2), date(2024, 1, 13)]),
        ("boolean", ["TRUE", "0", ""], [True, False, None]),
        ("text", pa.array(["007", "NA"]).dictionary_encode(), ["007", "NA"]),
    ],
)
def test_values_are_cast_to_declared_type(kind: ColumnType, cells: Any, expected: list[Any]) -> None:
    assert convert_cells(kind, cells).table.to_pydict() == {"a": expected}


@pytest.mark.parametrize(
    ("kind", "cells", "message"),
    [
        ("integer", [3.5], "requires integers"),
        ("integer", ["1,234"], "numbers such as"),
        ("integer", [[1]], "has type list"),
        ("decimal", ["1.234"], "at most 2 decimal places"),
        ("float", [float("inf")], "`--value a:inf=`"),
        ("date", ["01/02/2024"], "day-first or month-first"),
        ("date", ["2023-02-29"], "a date that does not exist"),
    ],
)
def test_type_mismatch_is_explained_with_fix(kind: ColumnType, cells: Any, message: str) -> None:
    result = convert_cells(kind, cells)
    assert not result.sources
    assert message in result.errors["a"]
    assert "`--without a`" in result.errors["a"]


def test_unlisted_values_need_a_mapping() -> None:
    cells = ["F", "male", "U", None]
    listed = ("female", "male")
    assert "`--value a:F=female` `--value a:U=THEIRS`" in convert_cells("text", cells, listed).errors["a"]
    assert convert_cells("text", cells, listed, F="female", U="").table["a"].to_pylist() == [
        "female",
        "male",
        None,
        None,
    ]


def parse_suggested_mapping(get_advice: str) -> dict[str, str]:
    """The mapping of the last options that some advice names."""
    return dict(re.findall(r"--value a:(\S+)=([^\s`]*)", re.findall("`--value .*?`", get_advice)[-1]))


@pytest.mark.parametrize(
    ("cells", "expected"),
    [
        ([2, 1, None], [1, 0, None]),
        ([2.0, 1.0], [1, 0]),
        (["02", "01", "1.0", "NA"], [1, 0, 0, None]),
        ([-1, 0], [0, 1]),
        ([0, 1, 9, 99], [0, 1, None, None]),
    ],
)
def test_suggested_code_mapping_works_when_pasted(cells: Any, expected: list[Any]) -> None:
    get_advice = convert_cells("integer", cells, ("0", "1")).errors["a"]
    assert (
        convert_cells("integer", cells, ("0", "1"), **parse_suggested_mapping(get_advice))
        .table["a"]
        .to_pylist()
        == expected
    )


def test_ambiguous_codes_get_placeholder_mapping_suggestions() -> None:
    def get_advice(cells: Any, **mapping: str) -> str:
        return convert_cells("integer", cells, ("0", "1"), **mapping).errors["a"]

    assert parse_suggested_mapping(get_advice([1, 2, 9])) == dict.fromkeys(["1", "2", "9"], "THEIRS")
    assert parse_suggested_mapping(get_advice([1, 2, 9], **{"9": ""})) == {"1": "0", "2": "1"}
    assert "`--value a:2=THEIRS`" in get_advice([1, 2], **{"1": "0"})
    assert "the table definition requires one of '0', '1'" in get_advice(["F", "M"])


def test_title_above_the_defined_columns_is_skipped(tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text("Visits,\n\nID,town\n7,Ulm\n")
    assert read_offered_file(tmp_path / "t.csv", names=["id"]).to_pydict() == {"ID": ["7"], "town": ["Ulm"]}


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
@pytest.mark.parametrize(
    "text", ["id;town;x\r\n007;Köln;1,5\r\n008;;\r\n", '"id","town","x"\n"007","Köln",1.5\n"008",NA,NA\n']
)
def test_reads_common_csv_dialects_and_encodings(tmp_path: Path, text: str, encoding: str) -> None:
    (tmp_path / "t.csv").write_bytes(text.encode(encoding))
    terms = build_terms(
        person="id", columns=(Column(name="city", type="text"), Column(name="x", type="float"))
    )
    offered = read_offered_file(tmp_path / "t.csv", "cp1252" if encoding == "cp1252" else "")
    table = convert_to_table_terms(offered, terms, {"city": "TOWN"}, {}).table
    assert table.to_pydict() == {"id": ["007", "008"], "city": ["Köln", None], "x": [1.5, None]}


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"PAR1",
        b"a,b\nx,2\ny,3\nTotal,5\n",
        b"a,b\nx,2\nSource: Office,\n",
        b"a;b\n1;1.234\n2;5\n",
        b"a,b\n1,2\n3,4\n5,6,7\n",
    ],
)
def test_ambiguous_or_malformed_file_is_refused(tmp_path: Path, data: bytes) -> None:
    (tmp_path / "t.csv").write_bytes(data)
    with pytest.raises(ConfigError) as refusal:
        read_offered_file(tmp_path / "t.csv")
    assert "set `" not in str(refusal.value).lower()
