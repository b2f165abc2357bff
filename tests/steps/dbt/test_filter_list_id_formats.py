"""Tests that filter lists match an ID in any format and engine, and that types leak no filtered values."""

from __future__ import annotations

import hashlib
import io
from dataclasses import replace
from pathlib import Path
from typing import Any
from uuid import UUID

import duckdb
import pandas as pd
import pyarrow as pa
import pyarrow.csv
import pytest

from comity.libraries.data_subjects.subject_index import SubjectSet, build_subject_index, canonicalize_subject
from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.permit_values import PermitValues
from comity.node.node_dir.data_keys import derive_data_key, ensure_data_secret
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.subject_indexes import load_filter_list_values, search_subject_index
from comity.protocol.errors import ConfigError
from comity.steps.dbt.restricting import restrict_model_query
from comity.steps.enforcement.restriction import restrict_table
from comity.steps.storage.files.storage import read_written_cells
from comity.steps.tables.data_frames import convert_to_kind, get_default_table_kind
from dbt_adapter import FakeDbtAdapter
from permits import build_permitted_output

SAMPLE_UUID = UUID("5b1f0c3e-7a2d-4e9b-8c41-d06fa3be92c7")
SPELLINGS = [
    [
        "4712",
        "4.712e+03",
        "4.712E+03",
        "+4712",
        "4712.0",
        "4,712",
        "4,712.00",
        "4 712",
        "4712,0",
        "\uff14\uff17\uff11\uff12",
    ],
    ["'0815", "0815", '="0815"', "'0815'"],
    ["1234567", "1,234,567", "1'234'567", "1.234567E6", "+1,234,567.0"],
    [str(SAMPLE_UUID), str(SAMPLE_UUID).upper(), SAMPLE_UUID.hex, f"{{{SAMPLE_UUID}}}", SAMPLE_UUID.urn],
    ["Ada@Example.org", "ADA@EXAMPLE.ORG", "\u00a0ada@example.org\t", "\ufeffada@example.org"],
    ["J\u00f6rg Strau\u00df", "JO\u0308RG  STRAUSS"],
    ["\u0130lkay", "ilkay", "ILKAY", "\u0131lkay"],
]
OTHERS = ["04713", "47120", "-4712", "4712.5", "4713", "jorg strauss", "12e3", "NA"]


def index_filter_list(
    directory: Path, values: list[str], *, is_old: bool = False
) -> tuple[NodeDirectory, bytes]:
    home = NodeDirectory(directory)
    home.keys.mkdir(exist_ok=True)
    ensure_data_secret(home)
    index = build_subject_index(
        SubjectSet("id", set(map(canonicalize_subject, values))), "00", derive_data_key(home, "00")
    )
    index = index.replace(b',"spellings":true', b"") if is_old else index
    path = home.get_subject_index_path(digest := hashlib.sha256(index).digest())
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(index)
    return home, digest


def list_retained_ids(code: str, values: PermitValues, ids: list[str]) -> list[str]:
    """The ids that stay, which have to be the same in Arrow, in CSV and in a database."""
    table = pa.table({"id": ids})
    lines = io.BytesIO()
    terms = [CodedReason(code, {"column": "id", "list": "them"})]
    permitted = PermittedOutput(
        "t", "", "restrict", ["id"], all_columns=True, obligations=terms, values=values
    )
    retained_ids = restrict_table(table, permitted).table["id"].to_pylist()
    pyarrow.csv.write_csv(table, lines)
    # Without quotes in the header, the quotes of `"NA"` mark it as text.
    data = lines.getvalue().replace(b'"id"', b"id", 1)
    assert restrict_table(read_written_cells(data, "csv"), permitted).table["id"].to_pylist() == retained_ids
    with duckdb.connect(config={"threads": 1}) as database:
        database.register("given", table)
        restrict_model_query(
            model := FakeDbtAdapter("duckdb", database).create_model("from given"), permitted
        )
        assert sorted(subject_id for (subject_id,) in database.sql(model.sql).fetchall()) == sorted(
            retained_ids
        )
    return retained_ids


@pytest.mark.slow
@pytest.mark.parametrize("format_index", range(10))
def test_listed_id_is_filtered_out_in_every_format(tmp_path: Path, format_index: int) -> None:
    entries = [row[format_index % len(row)] for row in SPELLINGS]
    home, digest = index_filter_list(tmp_path, entries)
    values = PermitValues(lists={"them": load_filter_list_values(home, digest, match_any_spelling=True)})
    ids = [subject_id for row in SPELLINGS for subject_id in row]
    assert list_retained_ids("without_listed", values, [*ids, *OTHERS]) == OTHERS
    exact = set(map(canonicalize_subject, entries))
    assert list_retained_ids("only_listed", values, ids) == [
        subject_id for subject_id in ids if canonicalize_subject(subject_id) in exact
    ]
    for text in map(canonicalize_subject, ids):
        assert search_subject_index(home, digest, text) == ("id", text in exact)


def test_list_from_earlier_release_must_be_rebuilt_to_match_any_format(tmp_path: Path) -> None:
    home, digest = index_filter_list(tmp_path, ["4712"], is_old=True)
    with pytest.raises(ConfigError, match="created by an earlier version of Comity"):
        load_filter_list_values(home, digest, match_any_spelling=True)
    assert load_filter_list_values(home, digest, match_any_spelling=False).hashes
    assert search_subject_index(home, digest, "4712") == ("id", True)
    assert not load_filter_list_values(
        *index_filter_list(tmp_path, [], is_old=True), match_any_spelling=True
    ).hashes


def test_enum_type_does_not_leak_values_of_filtered_rows() -> None:
    with duckdb.connect(config={"threads": 1}) as database:
        database.execute("create type who as enum ('Ada', 'O''Hara), x')")
        rows = "select n, [n] as l, {'a b': n} as s, n as e, n as w, n = 'Ada' as f"
        rows += " from unnest(['Ada', 'O''Hara), x']::who[]) t(n)"
        terms = [CodedReason("without_flagged", {"column": "f"}), CodedReason("fixed", {"column": "e"})]
        permit = replace(build_permitted_output("t", "nlsef", terms), all_columns=True)
        restrict_model_query(
            model := FakeDbtAdapter("duckdb", database).create_model(rows, indexes="w"), permit
        )
        assert "Ada" not in str(database.sql(f"describe {model.sql}").fetchall())
        quoted_name = "O'Hara), x"
        assert database.sql(model.sql).fetchall() == [
            (quoted_name, [quoted_name], {"a b": quoted_name}, None, None, False)
        ]


@pytest.mark.parametrize(
    ("column", "code", "more"),
    [
        (pd.array([4711, None], "Int64"), "pseudonym", {}),
        (pd.array([4711, None], "Float64"), "pseudonym", {}),
        (pd.array([4711, None], "int64[pyarrow]"), "pseudonym", {}),
        (pd.Categorical([4711, None]), "pseudonym", {}),
        (pd.array(["1984-03-12", None], "string"), "coarser", {"to": "year"}),
        (pd.to_datetime(["1984-03-12", None], utc=True), "coarser", {"to": "month"}),
    ],
)
def test_transformed_pandas_column_gets_its_new_dtype(column: Any, code: str, more: dict[str, str]) -> None:
    frame = pd.DataFrame({"x": column, "n": pd.array([1, 2], "Int8")})
    terms = [CodedReason(code, {"columns": "x", **more})]
    values = PermitValues({"own": bytes(32)})
    permitted = PermittedOutput("t", "", "restrict", [], all_columns=True, obligations=terms, values=values)
    table = restrict_table(frame, permitted).table
    converted_table = convert_to_kind(table, get_default_table_kind(frame))
    assert (converted_table["x"][0], pd.isna(converted_table["x"][1])) == (table["x"][0].as_py(), True)
    assert converted_table["n"].dtype == "Int8"
